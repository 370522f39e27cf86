//! TLS handshake errors. When the cause is a limitation of the TLS library, the message explains it
//! and suggests a fix.
//!
//! The other messages match Go's, because users search for those.

use std::io;

use rustls::{AlertDescription, CertificateError, Error};
use x509_parser::objects::{oid_registry, oid2sn};
use x509_parser::oid_registry::Oid;
use x509_parser::prelude::FromDer as _;

use super::NoProvider;
use super::verifier::ShortKey;

/// The fix for an algorithm that ring lacks.
const ALGORITHMS: &str =
    "use RSA from 2048 bits, Ed25519, or ECDSA on P-256 or P-384, with SHA-256 or SHA-384";
const UNVERIFIED: &str = "tls: failed to verify certificate";

/// Why a TLS handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// No trusted CA signed the certificate.
    #[error("{UNVERIFIED}: x509: certificate signed by unknown authority")]
    UnknownAuthority,
    /// The server's certificate is marked as a CA, and is not itself trusted.
    #[error("{UNVERIFIED}: it has CA:TRUE; issue it without that, or trust this very certificate")]
    MarkedAsCa,
    /// A certificate of the chain is of X.509 version 1 or 2.
    #[error(
        "{UNVERIFIED}: Coracle verifies only X.509 version 3; issue it again with a subjectAltName"
    )]
    OldVersion,
    /// The certificate has no names. Like Go, webpki ignores the common name.
    #[error("{UNVERIFIED}: it has no subjectAltName; issue it again with the server's name there")]
    NoNames,
    /// A certificate of the chain has a critical extension that webpki does not know.
    #[error(
        "{UNVERIFIED}: it has a critical extension that Coracle does not know; issue it again without that"
    )]
    CriticalExtension,
    /// A certificate of the chain is signed with this algorithm, which ring lacks for the signer's
    /// key.
    #[error(
        "tls: Coracle cannot verify a certificate that is signed by {0} with this key; {ALGORITHMS}"
    )]
    Algorithm(String),
    /// The server's RSA key has only this many bits.
    #[error("tls: Coracle cannot verify a server whose RSA key has {0} bits; {ALGORITHMS}")]
    ShortKey(usize),
    /// The certificate is invalid for another reason, such as its dates or its names.
    #[error("{UNVERIFIED}: x509: {0}")]
    Certificate(CertificateError),
    /// The server found nothing acceptable in the client's offer.
    #[error(
        "tls: handshake failure: the server may have a key on P-521, lack ECDHE with AES-GCM or ChaCha20, \
         or want a client certificate; {ALGORITHMS}"
    )]
    NothingInCommon,
    /// The server speaks only TLS 1.1 or older.
    #[error("tls: the server speaks neither TLS 1.2 nor 1.3; enable one of them there")]
    OldProtocol,
    /// The server does not speak TLS.
    #[error("tls: first record does not look like a TLS handshake")]
    NotTls,
    /// The host is neither a DNS name nor an IP address.
    #[error("tls: {0:?} is not a valid name of a server")]
    Name(String),
    #[error(transparent)]
    NoProvider(#[from] NoProvider),
    /// The connection broke, or the handshake failed in another way.
    #[error("tls: {0}")]
    Io(io::Error),
}

impl HandshakeError {
    /// Whether the client rejected the server's certificate.
    pub fn is_certificate_error(&self) -> bool {
        !matches!(
            self,
            Self::NothingInCommon
                | Self::OldProtocol
                | Self::NotTls
                | Self::Name(_)
                | Self::NoProvider(_)
                | Self::Io(_)
        )
    }

    fn of_certificate(error: &CertificateError) -> Self {
        match error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                Self::UnknownAuthority
            }
            CertificateError::UnsupportedSignatureAlgorithmContext {
                signature_algorithm_id: id,
                ..
            }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
                signature_algorithm_id: id,
                ..
            } => Self::Algorithm(
                Oid::from_der(id).map_or("an unknown algorithm".into(), |(_, oid)| name_of(&oid)),
            ),
            CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => {
                Self::NoNames
            }
            // rustls has no variants for these errors.
            CertificateError::Other(other) => {
                match (other.0.downcast_ref(), other.0.downcast_ref()) {
                    (Some(webpki::Error::CaUsedAsEndEntity), _) => Self::MarkedAsCa,
                    (Some(webpki::Error::UnsupportedCertVersion), _) => Self::OldVersion,
                    (Some(webpki::Error::UnsupportedCriticalExtension), _) => {
                        Self::CriticalExtension
                    }
                    (_, Some(ShortKey(bits))) => Self::ShortKey(*bits),
                    _ => Self::Certificate(error.clone()),
                }
            }
            _ => Self::Certificate(error.clone()),
        }
    }
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        use rustls::PeerIncompatible::ServerDoesNotSupportTls12Or13;

        match error
            .get_ref()
            .and_then(|source| source.downcast_ref::<Error>())
        {
            Some(Error::InvalidCertificate(cause)) => Self::of_certificate(cause),
            Some(Error::AlertReceived(AlertDescription::HandshakeFailure)) => Self::NothingInCommon,
            Some(
                Error::AlertReceived(AlertDescription::ProtocolVersion)
                | Error::PeerIncompatible(ServerDoesNotSupportTls12Or13),
            ) => Self::OldProtocol,
            Some(Error::InvalidMessage(_)) => Self::NotTls,
            _ => Self::Io(error),
        }
    }
}

/// The usual name of an algorithm or a curve, or else its number.
pub(super) fn name_of(oid: &Oid<'_>) -> String {
    oid2sn(oid, oid_registry()).map_or_else(|_| oid.to_id_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_that_ring_cannot_verify_is_named_with_a_remedy() {
        let cause = CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: vec![6, 8, 42, 134, 72, 206, 61, 4, 3, 4],
            supported_algorithms: Vec::new(),
        };
        let text =
            HandshakeError::from(io::Error::other(Error::InvalidCertificate(cause))).to_string();
        assert!(
            text.contains("ecdsa-with-SHA512") && text.ends_with(ALGORITHMS),
            "{text}"
        );
    }
}
