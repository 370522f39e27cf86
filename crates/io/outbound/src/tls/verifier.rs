//! Verifies server certificates. Like Go but unlike webpki, it accepts a trusted CA certificate as
//! the server's own. With verification off, it also accepts X.509 version 1.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, SignatureScheme};
use x509_parser::x509::X509Version;

use super::identity::rsa_bits;
use super::{CaCertificates, Trust};

/// The smallest RSA key that ring verifies.
const RSA_BITS_MIN: usize = 2048;

/// A server's RSA key has only this many bits. ring would report a wrong signature, which looks
/// like an unknown CA.
#[derive(Debug, thiserror::Error)]
#[error("an RSA key of {0} bits")]
pub(super) struct ShortKey(pub(super) usize);

#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) trust: Trust,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn verify_chain(
        &self,
        sets: &[Arc<CaCertificates>],
        shown: &ParsedCertificate<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        for set in sets {
            match verify_server_cert_signed_by_trust_anchor(
                shown,
                &set.roots,
                intermediates,
                now,
                self.algorithms.all,
            ) {
                Err(Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature,
                )) => {}
                // Any other error, such as an expired certificate, comes from the right set and is
                // more informative.
                verified => return verified,
            }
        }
        Err(CertificateError::UnknownIssuer.into())
    }
}

fn check_validity(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|_| CertificateError::BadEncoding)?;
    let now = now.as_secs() as i64;
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

fn check_key_size(certificate: &CertificateDer<'_>) -> Result<(), CertificateError> {
    let parsed = x509_parser::parse_x509_certificate(certificate).ok();
    match parsed.and_then(|(_, parsed)| rsa_bits(parsed.public_key())) {
        Some(bits) if bits < RSA_BITS_MIN => Err(CertificateError::Other(OtherError(Arc::new(
            ShortKey(bits),
        )))),
        _ => Ok(()),
    }
}

/// The public key of a certificate of version 1, which webpki does not parse.
fn version_1_key(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    (parsed.version() == X509Version::V1).then(|| parsed.public_key().raw.to_vec().into())
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check_key_size(shown)?;
        let Trust::CaCertificates(sets) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        let parsed = ParsedCertificate::try_from(shown)?;
        // `openssl req -x509` marks its self-signed certificate as a CA, and webpki rejects a CA as
        // a server certificate.
        if sets
            .iter()
            .flat_map(|set| &set.certificates)
            .any(|trusted| trusted.as_ref() == shown.as_ref())
        {
            check_validity(shown, now)?;
        } else {
            self.verify_chain(sets, &parsed, intermediates, now)?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(key) = version_1_key(certificate) else {
            return verify_tls12_signature(message, certificate, signed, &self.algorithms);
        };
        // rustls can verify with a raw key only in TLS 1.3. In TLS 1.2, a scheme maps to one
        // algorithm per curve, so try them all.
        let key = webpki::RawPublicKeyEntity::try_from(&key)
            .map_err(|_| CertificateError::BadEncoding)?;
        let of_scheme = self
            .algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = of_scheme.flat_map(|(_, algorithms)| *algorithms);
        if algorithms.any(|algorithm| {
            key.verify_signature(*algorithm, message, signed.signature())
                .is_ok()
        }) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match version_1_key(certificate) {
            Some(key) => {
                verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
            }
            None => verify_tls13_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
