//! The TLS settings of the clients that call webhooks, aggregated API servers and the servers of guests.

use std::sync::{Arc, LazyLock};

use base64::Engine as _;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use serde_json::Value;

/// The end of the explanation for a certificate that no trusted authority signed.
pub(crate) const UNKNOWN_AUTHORITY: &str = "certificate signed by unknown authority";

/// The remedy for an algorithm that ring lacks.
const ALGORITHMS: &str = "use RSA, Ed25519, or ECDSA on P-256 or P-384 with SHA-256 or SHA-384";

/// The machine's authorities, read at their first use.
static MACHINE: LazyLock<Arc<Authorities>> =
    LazyLock::new(|| Authorities::of(rustls_native_certs::load_native_certs().certs));

/// A set of trusted certificates.
#[derive(Debug)]
pub(crate) struct Authorities {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl Authorities {
    fn of(certificates: Vec<CertificateDer<'static>>) -> Arc<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Arc::new(Self { certificates, roots })
    }

    pub(crate) fn of_machine() -> Arc<Self> {
        Arc::clone(&MACHINE)
    }

    pub(crate) fn of_pem(bundle: &[u8]) -> Result<Arc<Self>, String> {
        let found = Self::of(CertificateDer::pem_slice_iter(bundle).map_while(Result::ok).collect());
        if found.roots.is_empty() {
            return Err("unable to load root certificates: unable to parse bytes as PEM block".into());
        }
        Ok(found)
    }
}

/// The decoded value of a key of a Secret.
pub(crate) fn secret_field(secret: &Value, name: &str) -> Result<Vec<u8>, String> {
    let text = secret["data"][name].as_str().ok_or_else(|| format!("it has no {name}"))?;
    base64::engine::general_purpose::STANDARD.decode(text).map_err(|error| format!("{name}: {error}"))
}

/// The certificate chain and the key of a Secret of type `kubernetes.io/tls`.
pub(crate) fn certified_key(secret: &Value, provider: &CryptoProvider) -> Result<CertifiedKey, String> {
    let (certificate, key) = (secret_field(secret, "tls.crt")?, secret_field(secret, "tls.key")?);
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&certificate).collect();
    let chain = chain.map_err(|error| format!("tls.crt: {error}"))?;
    if chain.is_empty() {
        return Err("tls.crt holds no certificate".into());
    }
    let key = PrivateKeyDer::from_pem_slice(&key).map_err(|error| format!("tls.key: {error}"))?;
    CertifiedKey::from_der(chain, key, provider).map_err(|error| match error {
        Error::General(_) => format!("tls.key is damaged or has another algorithm, such as P-521; {ALGORITHMS}"),
        error => format!("key and certificate: {error}"),
    })
}

/// The settings of a client that offers HTTP/1.1. Without `authorities` it accepts any certificate.
pub(crate) fn config(
    provider: &Arc<CryptoProvider>,
    authorities: Option<Vec<Arc<Authorities>>>,
    identity: Option<Arc<CertifiedKey>>,
) -> Result<ClientConfig, String> {
    let verifier = Verifier { authorities, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// A failed handshake in Go's words, where users search for them.
pub(crate) fn explain(error: &std::io::Error) -> String {
    match error.get_ref().and_then(|source| source.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            format!("tls: failed to verify certificate: x509: {UNKNOWN_AUTHORITY}")
        }
        Some(Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { signature_algorithm_id: id, .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { signature_algorithm_id: id, .. },
        )) => format!("tls: Coracle cannot verify a certificate that is signed by {}; {ALGORITHMS}", algorithm(id)),
        // rustls has no variant for this error of webpki.
        Some(Error::InvalidCertificate(CertificateError::Other(why))) if why.to_string() == "CaUsedAsEndEntity" => {
            "tls: failed to verify certificate: it has CA:TRUE; issue it without that, or trust this very certificate"
                .into()
        }
        Some(Error::AlertReceived(rustls::AlertDescription::HandshakeFailure)) => {
            format!(
                "tls: handshake failure: the server may have a key on P-521 or want a client certificate; {ALGORITHMS}"
            )
        }
        Some(Error::InvalidCertificate(why)) => format!("tls: failed to verify certificate: x509: {why}"),
        Some(Error::InvalidMessage(_)) => "tls: first record does not look like a TLS handshake".into(),
        _ => format!("tls: {error}"),
    }
}

/// The name of a signature algorithm, from the DER of its identifier.
fn algorithm(id: &[u8]) -> String {
    use x509_parser::objects::{oid_registry, oid2sn};
    use x509_parser::prelude::FromDer as _;

    let Ok((_, oid)) = x509_parser::oid_registry::Oid::from_der(id) else { return "an unknown algorithm".into() };
    format!("{} with this key", oid2sn(&oid, oid_registry()).unwrap_or(&oid.to_id_string()))
}

#[derive(Debug)]
struct Verifier {
    /// `None` for `insecureSkipTLSVerify`.
    authorities: Option<Vec<Arc<Authorities>>>,
    algorithms: WebPkiSupportedAlgorithms,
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
        let Some(authorities) = &self.authorities else { return Ok(ServerCertVerified::assertion()) };
        let parsed = ParsedCertificate::try_from(shown)?;
        // Go accepts a certificate that is itself in the bundle, as `openssl req -x509` makes it. webpki refuses that one.
        if authorities.iter().flat_map(|set| &set.certificates).any(|trusted| trusted.as_ref() == shown.as_ref()) {
            let (_, own) = x509_parser::parse_x509_certificate(shown).map_err(|_| CertificateError::BadEncoding)?;
            let (validity, now) = (own.validity(), now.as_secs() as i64);
            if now < validity.not_before.timestamp() {
                return Err(CertificateError::NotValidYet.into());
            }
            if now > validity.not_after.timestamp() {
                return Err(CertificateError::Expired.into());
            }
        } else {
            let mut verified = Err(CertificateError::UnknownIssuer.into());
            for set in authorities {
                // Another error, such as an expired certificate, comes from the right set and says more.
                if let Err(Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature,
                )) = verified
                {
                    verified = verify_server_cert_signed_by_trust_anchor(
                        &parsed,
                        &set.roots,
                        intermediates,
                        now,
                        self.algorithms.all,
                    );
                }
            }
            verified?;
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
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_that_ring_cannot_verify_is_named_with_a_remedy() {
        let why = CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: vec![6, 8, 42, 134, 72, 206, 61, 4, 3, 4],
            supported_algorithms: Vec::new(),
        };
        let text = explain(&std::io::Error::other(Error::InvalidCertificate(why)));
        assert!(text.contains("ecdsa-with-SHA512") && text.ends_with(ALGORITHMS), "{text}");
    }
}
