//! Certificates and keys in Secrets.

use base64::Engine as _;
use coracle_outbound::{CertifiedKey, IdentityError, Pem};
use serde_json::Value;

/// Why a Secret cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SecretError {
    #[error("it has no {0}")]
    Missing(&'static str),
    #[error("{0}: {1}")]
    Encoding(&'static str, base64::DecodeError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// The decoded value of a key of a Secret.
pub(crate) fn field(secret: &Value, name: &'static str) -> Result<Vec<u8>, SecretError> {
    let text = secret["data"][name]
        .as_str()
        .ok_or(SecretError::Missing(name))?;
    base64::engine::general_purpose::STANDARD
        .decode(text)
        .map_err(|error| SecretError::Encoding(name, error))
}

/// The certificate chain and the key of a Secret of type `kubernetes.io/tls`.
pub(crate) fn certified_key(secret: &Value) -> Result<CertifiedKey, SecretError> {
    let certificates = Pem {
        name: "tls.crt",
        text: &field(secret, "tls.crt")?,
    };
    let key = Pem {
        name: "tls.key",
        text: &field(secret, "tls.key")?,
    };
    Ok(coracle_outbound::certified_key(certificates, key)?)
}
