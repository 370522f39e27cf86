//! The text of a join token: `C1<SHA-256 of the CA's certificate>::<id>.<secret>`.

use coracle_credentials::tls::fingerprint;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

/// The first letters, which say the version.
pub const VERSION: &str = "C1";
/// The length of a token's public id.
pub const ID_CHARS: usize = 6;
/// The length of a token's secret.
pub const SECRET_CHARS: usize = 16;

/// A token, taken apart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    /// The SHA-256 of the authority's certificate, in hexadecimal.
    pub ca: String,
    /// The secret that a joining machine presents.
    pub credential: String,
}

impl JoinToken {
    /// Takes a text apart; none when it is no such token.
    pub fn parse(text: &str) -> Option<Self> {
        let (ca, credential) = text.trim().strip_prefix(VERSION)?.split_once("::")?;
        let (id, secret) = credential.split_once('.')?;
        let plain = |text: &str, length| {
            text.len() == length && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
        };
        let sound = plain(ca, 64) && plain(id, ID_CHARS) && plain(secret, SECRET_CHARS);
        sound.then(|| Self {
            ca: ca.to_owned(),
            credential: credential.to_owned(),
        })
    }
}

/// The hash by which a token pins an authority.
pub fn ca_hash(certificate: &str) -> Option<String> {
    let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
    Some(fingerprint(&der))
}
