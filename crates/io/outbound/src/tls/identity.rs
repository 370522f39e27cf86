//! A user's certificate and its private key, for an Ingress or a client.

use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_SIG_ED25519,
};
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

use super::error::name_of;
use super::{NoProvider, try_provider};

/// The sizes of the RSA keys that ring signs with.
const RSA_BITS: [usize; 3] = [2048, 3072, 4096];

/// PEM data, with a name for error messages.
#[derive(Clone, Copy)]
pub struct Pem<'a> {
    /// The name in error messages, such as `tls.crt`.
    pub name: &'static str,
    pub text: &'a [u8],
}

/// Omits the contents, which may be a private key.
impl std::fmt::Debug for Pem<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pem")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Why a certificate and a key cannot be used. The first string names the [`Pem`] at fault.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// There is no PEM block of a certificate.
    #[error("{0} holds no certificate")]
    NoCertificate(&'static str),
    /// A PEM block is malformed, or the first one is not an X.509 certificate.
    #[error("{0} is damaged; check it with `openssl x509 -noout -text`")]
    DamagedCertificate(&'static str),
    /// There is no PEM block of a private key.
    #[error("{0} holds no private key")]
    NoKey(&'static str),
    /// The key needs a password.
    #[error("{0} is encrypted; decrypt it with `openssl pkey`")]
    EncryptedKey(&'static str),
    /// ring cannot sign with this kind of key.
    #[error(
        "{0} is {1}, which Coracle's TLS library cannot sign with; issue the certificate for a key of \
         `openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256`, or use P-384, Ed25519, or RSA with 2048, 3072 or 4096 bits"
    )]
    Algorithm(&'static str, String),
    /// ring rejects the key, although it supports the certificate's algorithm.
    #[error(
        "{0} is damaged, lacks its public part, or has an RSA exponent below 65537; \
         check it with `openssl pkey -check`, or issue the certificate for a new key"
    )]
    DamagedKey(&'static str),
    /// The key belongs to another certificate.
    #[error(
        "{0} does not belong to the first certificate in {1}; the CAs' certificates come after that one"
    )]
    Mismatch(&'static str, &'static str),
    #[error(transparent)]
    NoProvider(#[from] NoProvider),
}

/// Reads a certificate chain and the private key of its first certificate.
///
/// The certificate may be of any X.509 version. Only the other side interprets it, and rustls' own
/// loader parses it just to compare the keys.
///
/// # Errors
///
/// Fails if either input is malformed, ring cannot sign with the key, or the key does not match the
/// certificate.
pub fn certified_key(certificates: Pem<'_>, key: Pem<'_>) -> Result<CertifiedKey, IdentityError> {
    let damaged = || IdentityError::DamagedCertificate(certificates.name);
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificates.text).collect();
    let chain = chain.map_err(|_| damaged())?;
    let first = chain
        .first()
        .ok_or(IdentityError::NoCertificate(certificates.name))?;
    let (_, first) = x509_parser::parse_x509_certificate(first).map_err(|_| damaged())?;
    let public_key = first.public_key();

    let private_key = PrivateKeyDer::from_pem_slice(key.text).map_err(|error| match error {
        // The word is in the label of PKCS #8, and in a header of OpenSSL's older format.
        _ if String::from_utf8_lossy(key.text).contains("ENCRYPTED") => {
            IdentityError::EncryptedKey(key.name)
        }
        pem::Error::NoItemsFound => IdentityError::NoKey(key.name),
        _ => IdentityError::DamagedKey(key.name),
    })?;
    // ring does not say why it rejects a key, but the certificate names the algorithm.
    let signer = try_provider()?
        .key_provider
        .load_private_key(private_key)
        .map_err(|_| match missing_algorithm(public_key) {
            Some(algorithm) => IdentityError::Algorithm(key.name, algorithm),
            None => IdentityError::DamagedKey(key.name),
        })?;
    if signer
        .public_key()
        .is_none_or(|own| own.as_ref() != public_key.raw)
    {
        return Err(IdentityError::Mismatch(key.name, certificates.name));
    }
    Ok(CertifiedKey::new(chain, signer))
}

/// The size of an RSA key, rounded up to whole bytes. `None` for another algorithm.
pub(super) fn rsa_bits(key: &SubjectPublicKeyInfo<'_>) -> Option<usize> {
    let Ok(PublicKey::RSA(rsa)) = key.parsed() else {
        return None;
    };
    // DER pads the modulus with a leading zero to keep it positive.
    Some(8 * rsa.modulus.iter().skip_while(|byte| **byte == 0).count())
}

/// Returns the name of a key's algorithm if ring cannot sign with it.
fn missing_algorithm(key: &SubjectPublicKeyInfo<'_>) -> Option<String> {
    if let Some(bits) = rsa_bits(key) {
        return (!RSA_BITS.contains(&bits)).then(|| format!("RSA with {bits} bits"));
    }
    let algorithm = &key.algorithm.algorithm;
    if *algorithm != OID_KEY_TYPE_EC_PUBLIC_KEY {
        return (*algorithm != OID_SIG_ED25519)
            .then(|| format!("a key for {}", name_of(algorithm)));
    }
    match key
        .algorithm
        .parameters
        .as_ref()
        .and_then(|curve| curve.as_oid().ok())
    {
        Some(curve) if curve == OID_EC_P256 || curve == OID_NIST_EC_P384 => None,
        Some(curve) if curve == OID_NIST_EC_P521 => Some("ECDSA on P-521".into()),
        Some(curve) => Some(format!("ECDSA on the curve {}", name_of(&curve))),
        None => Some("ECDSA with explicit parameters".into()),
    }
}
