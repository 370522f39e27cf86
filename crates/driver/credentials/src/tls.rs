//! The cluster's CA and the API server's serving certificate.
//!
//! Keys come from the operating system's randomness, except for those of a cluster under virtual
//! time, which has no socket and no disk.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::{Revision, UserInfo};
use coracle_base::Timestamp;
use coracle_member_handle::Error;
pub use coracle_outbound::{provider, try_provider};
use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SanType,
};
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer};
use rustls::server::{ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{NamedGroup, RootCertStore};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use time::OffsetDateTime;

/// The names that every API server certificate covers, in addition to its addresses.
const NAMES: [&str; 6] = [
    "localhost",
    "coracle",
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
];

/// How long a server certificate is valid.
pub const CERTIFICATE_DAYS: i64 = 365;
/// A certificate is renewed when its remaining lifetime drops below this.
const RENEW_BEFORE: Duration = Duration::from_hours(24 * 335);
/// 2026-12-01 as a Unix timestamp. This code was written later, so a clock that shows an earlier
/// time is wrong.
const CLOCK_MIN: i64 = 1_796_083_200;
/// How many former CAs can still verify the API server. rustls accepts six intermediate
/// certificates between a server certificate and a trusted root.
pub(crate) const LINKS_MAX: usize = 4;
/// How long a seeded CA is valid, counted from [`CLOCK_MIN`].
const SEEDED_CA_DAYS: i64 = 100 * 365;
/// What precedes the 32 bytes of an Ed25519 private key in PKCS #8 (RFC 8410, section 7).
const ED25519_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
/// The length of a user certificate's serial number: the byte 1, a revision, and random bytes.
const SERIAL_BYTES: usize = 18;

/// A certificate authority: its certificate and its private key, both PEM.
#[derive(Clone, Deserialize, Serialize)]
pub struct CertificateAuthority {
    pub certificate: String,
    pub key: String,
    /// This CA cross-signed by its predecessor, followed by the predecessor's own links, in PEM
    /// format. The API server presents them so that clients that only know a former CA can still
    /// connect. They grant no trust to the former CA.
    pub(crate) links: Vec<String>,
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateAuthority")
            .finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Generates a CA that is valid for ten years from now.
    pub fn generate(common_name: &str) -> Result<Self, Error> {
        Self::self_signed(&ca_params(common_name), &new_key()?)
    }

    /// Derives a CA from a seed. It does not depend on today's date either.
    pub(crate) fn seeded(common_name: &str, seed: u64) -> Result<Self, Error> {
        let mut params = ca_params(common_name);
        (params.not_before, params.not_after) =
            validity_from(OffsetDateTime::UNIX_EPOCH, SEEDED_CA_DAYS);
        Self::self_signed(&params, &seeded_key(common_name, seed)?)
    }

    fn self_signed(params: &CertificateParams, key: &KeyPair) -> Result<Self, Error> {
        let certificate = params.self_signed(key).map_err(Error::certificate)?;
        Ok(Self {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
            links: Vec::new(),
        })
    }

    /// Creates a CA that can verify but not sign.
    pub fn without_key(certificate: String) -> Self {
        Self {
            certificate,
            key: String::new(),
            links: Vec::new(),
        }
    }

    /// Generates the CA that replaces this one, and cross-signs it.
    pub(crate) fn successor(&self, common_name: &str) -> Result<Self, Error> {
        let new = Self::generate(common_name)?;
        let key = KeyPair::from_pem(&new.key).map_err(Error::certificate)?;
        let link = ca_params(common_name)
            .signed_by(&key, &self.issuer()?)
            .map_err(Error::certificate)?;
        let links = std::iter::once(link.pem())
            .chain(self.links.iter().cloned())
            .take(LINKS_MAX)
            .collect();
        Ok(Self { links, ..new })
    }

    /// Checks that the certificate is intact and matches the key, since both are read from files.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let key = KeyPair::from_pem(&self.key).map_err(Error::certificate)?;
        let der = CertificateDer::from_pem_slice(self.certificate.as_bytes())
            .map_err(|e| Error::tls(&e))?;
        let (_, certificate) =
            x509_parser::parse_x509_certificate(&der).map_err(|e| Error::tls(&e))?;
        // The signature does not cover the outer algorithm field, so verifying it would miss damage
        // there.
        if certificate.signature_algorithm != certificate.tbs_certificate.signature {
            return Err(Error::tls("the certificate names two algorithms"));
        }
        let signed = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key.public_key_raw()).verify(
            certificate.tbs_certificate.as_ref(),
            &certificate.signature_value.data,
        );
        signed.map_err(|_| Error::tls("the certificate was not signed with the key"))
    }

    /// Signs a user certificate for the request's key, with the given name and group. Any names in
    /// the request itself are ignored.
    pub fn sign_user(
        &self,
        request: &str,
        user: &str,
        group: Option<&str>,
        days: i64,
        revision: Revision,
    ) -> Result<UserCertificate, Error> {
        let mut request =
            CertificateSigningRequestParams::from_pem(request).map_err(Error::certificate)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = name(user, group);
        params.serial_number = Some(serial_at(revision)?.to_vec().into());
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        (params.not_before, params.not_after) = validity(days);
        let expires = Timestamp::from_secs(params.not_after.unix_timestamp());
        // Keep only the public key, so that the requester cannot choose its own subject or
        // extensions.
        request.params = params;
        let certificate = request
            .signed_by(&self.issuer()?)
            .map_err(Error::certificate)?;
        Ok(UserCertificate {
            certificate: certificate.pem(),
            expires,
        })
    }

    /// Signs a certificate for a public key, valid for `days` days, and returns it in PEM format.
    pub fn sign(
        &self,
        key: &impl rcgen::PublicKeyData,
        mut params: CertificateParams,
        days: i64,
    ) -> Result<String, Error> {
        params.key_usages = vec![
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::KeyEncipherment,
        ];
        (params.not_before, params.not_after) = validity(days);
        Ok(params
            .signed_by(key, &self.issuer()?)
            .map_err(Error::certificate)?
            .pem())
    }

    /// Like [`Self::sign`], but for a key pair that the caller holds.
    pub fn sign_key_pair(
        &self,
        key: &KeyPair,
        params: CertificateParams,
        days: i64,
    ) -> Result<CertifiedKey, Error> {
        certified(&self.sign(key, params, days)?, key)
    }

    /// A root store that trusts only this CA.
    pub fn roots(&self) -> Result<Arc<RootCertStore>, Error> {
        let mut roots = RootCertStore::empty();
        let certificate = CertificateDer::from_pem_slice(self.certificate.as_bytes())
            .map_err(|e| Error::tls(&e))?;
        roots.add(certificate).map_err(|e| Error::tls(&e))?;
        Ok(Arc::new(roots))
    }

    /// Returns when the CA's certificate expires.
    pub fn expires(&self) -> Option<Timestamp> {
        end_of(&CertificateDer::from_pem_slice(self.certificate.as_bytes()).ok()?)
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, Error> {
        let key = KeyPair::from_pem(&self.key).map_err(Error::certificate)?;
        Issuer::from_ca_cert_pem(&self.certificate, key).map_err(Error::certificate)
    }
}

/// Pairs a PEM-encoded certificate with its private key.
pub fn certified(certificate: &str, key: &KeyPair) -> Result<CertifiedKey, Error> {
    let private = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes())
        .map_err(|e| Error::tls(&e))?;
    let chain =
        vec![CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(|e| Error::tls(&e))?];
    let provider = try_provider().map_err(|e| Error::tls(&e))?;
    CertifiedKey::from_der(chain, private, &provider).map_err(|e| Error::tls(&e))
}

fn ca_params(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = name(common_name, None);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    (params.not_before, params.not_after) = validity(10 * 365);
    params
}

/// An API server's serving certificate. It is reissued before it expires, and when the machine's
/// addresses or the CA change.
#[derive(Debug)]
pub struct ServerCertificate(Mutex<Served>);

#[derive(Debug)]
struct Served {
    ca: CertificateAuthority,
    names: Vec<SanType>,
    addresses: Vec<IpAddr>,
    certificate: Arc<CertifiedKey>,
    config: Arc<rustls::ServerConfig>,
}

impl Served {
    fn new(
        ca: CertificateAuthority,
        names: &[SanType],
        addresses: &[IpAddr],
    ) -> Result<Self, Error> {
        let certificate = Arc::new(server_certificate(&ca, names, addresses)?);
        let config = server_config(
            ca.roots()?,
            Arc::new(SingleCertAndKey::from(Arc::clone(&certificate))),
        )?;
        Ok(Self {
            ca,
            names: names.to_vec(),
            addresses: addresses.to_vec(),
            certificate,
            config,
        })
    }
}

impl ServerCertificate {
    /// Issues a certificate for the standard API server names, the additional `names`, and the
    /// machine's current addresses.
    pub fn new(
        ca: CertificateAuthority,
        names: &[SanType],
        addresses: &[IpAddr],
    ) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self(Mutex::new(Served::new(
            ca, names, addresses,
        )?))))
    }

    /// Returns when the current certificate expires.
    pub fn expires(&self) -> Option<Timestamp> {
        end_of(self.0.lock().certificate.cert.first()?)
    }

    /// Returns whether it is time to call [`Self::renew`].
    pub fn is_due(&self, now: Timestamp) -> bool {
        is_due(&self.0.lock().certificate, now)
    }

    /// Issues a new certificate and serves it from now on.
    pub fn renew(&self, addresses: &[IpAddr]) -> Result<(), Error> {
        let mut served = self.0.lock();
        *served = Served::new(served.ca.clone(), &served.names, addresses)?;
        Ok(())
    }

    /// Returns the API server's TLS configuration, reissuing the certificate if the CA has changed.
    /// Clients may present a certificate signed by this CA, but do not have to.
    pub fn config(&self, ca: &CertificateAuthority) -> Result<Arc<rustls::ServerConfig>, Error> {
        let mut served = self.0.lock();
        if served.ca.certificate != ca.certificate {
            *served = Served::new(ca.clone(), &served.names, &served.addresses)?;
        }
        Ok(Arc::clone(&served.config))
    }
}

/// Builds the TLS configuration of an API server. Clients may present a certificate signed by one
/// of the CAs in `clients`, but do not have to.
pub fn server_config(
    clients: Arc<RootCertStore>,
    served: Arc<dyn ResolvesServerCert>,
) -> Result<Arc<rustls::ServerConfig>, Error> {
    let verifier = WebPkiClientVerifier::builder_with_provider(clients, provider())
        .allow_unauthenticated()
        .build()
        .map_err(|e| Error::tls(&e))?;
    let mut config = rustls::ServerConfig::builder_with_provider(server_provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| Error::tls(&e))?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(served);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Generates a serial number that embeds the store's revision at signing time. This orders
/// certificates relative to revocations without relying on a clock.
pub(crate) fn serial_at(revision: Revision) -> Result<[u8; SERIAL_BYTES], Error> {
    // The leading 1 keeps the DER integer positive and its length fixed, which `signed_at` relies
    // on.
    let mut serial = [1; SERIAL_BYTES];
    serial[1..9].copy_from_slice(&revision.0.to_be_bytes());
    SystemRandom::new()
        .fill(&mut serial[9..])
        .map_err(|_| Error::randomness())?;
    Ok(serial)
}

/// Returns the revision that `serial_at` embedded in a certificate's serial number, or zero for
/// any other certificate.
pub fn signed_at(der: &[u8]) -> Revision {
    let revision = x509_parser::parse_x509_certificate(der)
        .ok()
        .and_then(|(_, certificate)| {
            let serial =
                Some(certificate.raw_serial()).filter(|serial| serial.len() == SERIAL_BYTES)?;
            serial.strip_prefix(&[1])?.first_chunk().copied()
        });
    Revision(revision.map_or(0, u64::from_be_bytes))
}

/// Returns when a certificate expires. Dates after the year 2262 saturate to the largest
/// [`Timestamp`].
pub fn end_of(der: &[u8]) -> Option<Timestamp> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(Timestamp::from_nanos(
        certificate
            .validity()
            .not_after
            .timestamp()
            .saturating_mul(1_000_000_000),
    ))
}

/// What a user must be told about the end of a client certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// The certificate expires soon, at this time.
    Soon(Timestamp),
    /// The certificate expired at this time.
    Past(Timestamp),
}

impl Expiry {
    /// How long before the end the user is warned.
    const NOTICE: Duration = Duration::from_hours(14 * 24);

    /// Returns `None` if the end is not near, or if the certificate cannot be parsed.
    pub fn of(der: &[u8], now: Timestamp) -> Option<Self> {
        let end = end_of(der)?;
        if end < now {
            return Some(Self::Past(end));
        }
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let start = certificate.validity().not_before.timestamp();
        let lifetime = Duration::from_secs(end.as_secs().abs_diff(start));
        // A short-lived certificate is usually renewed by a program, before its last tenth.
        let notice = Self::NOTICE.min(lifetime / 10);
        (end.saturating_since(now) <= notice).then_some(Self::Soon(end))
    }
}

impl fmt::Display for Expiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Soon(end) => write!(f, "your client certificate expires at {end}")?,
            Self::Past(end) => write!(f, "your client certificate expired at {end}")?,
        }
        f.write_str("; an administrator can issue a new one with `coracle user add`")
    }
}

/// Returns whether a certificate issued for [`CERTIFICATE_DAYS`] needs renewal. This uses the wall
/// clock, the only clock that advances while a machine is suspended.
pub fn is_due(certificate: &CertifiedKey, now: Timestamp) -> bool {
    certificate
        .cert
        .first()
        .and_then(|der| end_of(der))
        .is_none_or(|end| end.saturating_since(now) < RENEW_BEFORE)
}

/// Parses an IP address, a DNS name or `*.DOMAIN` as a subject alternative name. Returns `None` for
/// any other string.
pub fn alternative_name(text: &str) -> Option<SanType> {
    if let Ok(address) = text.parse() {
        return Some(SanType::IpAddress(address));
    }
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    DnsName::try_from(name.strip_prefix("*.").unwrap_or(&name)).ok()?;
    name.try_into().ok().map(SanType::DnsName)
}

fn server_certificate(
    ca: &CertificateAuthority,
    names: &[SanType],
    addresses: &[IpAddr],
) -> Result<CertifiedKey, Error> {
    let key = new_key()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = name("coracle-apiserver", None);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    for dns in NAMES {
        params.subject_alt_names.push(SanType::DnsName(
            dns.try_into().map_err(Error::certificate)?,
        ));
    }
    params
        .subject_alt_names
        .extend(addresses.iter().map(|address| SanType::IpAddress(*address)));
    for name in names {
        if !params.subject_alt_names.contains(name) {
            params.subject_alt_names.push(name.clone());
        }
    }
    let mut signed = ca.sign_key_pair(&key, params, CERTIFICATE_DAYS)?;
    for link in &ca.links {
        signed
            .cert
            .push(CertificateDer::from_pem_slice(link.as_bytes()).map_err(|e| Error::tls(&e))?);
    }
    Ok(signed)
}

/// Generates a self-signed certificate and key for `host`.
pub fn self_signed(host: &str) -> Result<CertifiedKey, Error> {
    let key = new_key()?;
    let params = CertificateParams::new([host.to_owned()]).map_err(Error::certificate)?;
    let certificate = params.self_signed(&key).map_err(Error::certificate)?;
    let private = PrivateKeyDer::try_from(key.serialize_der()).map_err(Error::tls)?;
    let provider = try_provider().map_err(|e| Error::tls(&e))?;
    CertifiedKey::from_der(vec![certificate.der().clone()], private, &provider)
        .map_err(|e| Error::tls(&e))
}

/// Generates a P-256 private key, which token signing and the certificate checks here require. The
/// curve is explicit because the library's default is different and has changed before.
pub fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(Error::certificate)
}

/// Derives the key for one purpose from a seed, so it is not secret. It is an Ed25519 key, because
/// ring adds randomness to P-256 keys and to each of their signatures.
pub(crate) fn seeded_key(purpose: &str, seed: u64) -> Result<KeyPair, Error> {
    let mut der = ED25519_PREFIX.to_vec();
    der.extend(Sha256::digest(format!("{purpose}/{seed}")));
    KeyPair::try_from(der).map_err(Error::certificate)
}

/// The provider for servers, without secp384r1. A rustls server picks that group whenever both
/// sides have it, even at the cost of a HelloRetryRequest. RFC 8446 (section 9.1) makes every
/// client support secp256r1.
pub fn server_provider() -> Arc<CryptoProvider> {
    let mut provider = Arc::unwrap_or_clone(provider());
    provider
        .kx_groups
        .retain(|group| group.name() != NamedGroup::secp384r1);
    Arc::new(provider)
}

/// A client certificate issued to a user.
#[derive(Debug)]
pub struct UserCertificate {
    /// The certificate, in PEM format.
    pub certificate: String,
    /// When the certificate expires.
    pub expires: Timestamp,
}

/// A private key and a certificate signing request for it, both PEM.
pub struct CertificateRequest {
    /// The private key. It must not leave its owner's machine.
    pub key: String,
    /// The certificate signing request.
    pub text: String,
}

impl fmt::Debug for CertificateRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateRequest")
            .field("text", &self.text)
            .finish_non_exhaustive()
    }
}

impl CertificateRequest {
    /// Generates a key and a signing request for it.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot provide randomness.
    pub fn generate() -> Result<Self, Error> {
        let key = new_key()?;
        let request = CertificateParams::default()
            .serialize_request(&key)
            .map_err(Error::certificate)?;
        Ok(Self {
            key: key.serialize_pem(),
            text: request.pem().map_err(Error::certificate)?,
        })
    }
}

/// Returns the hex-encoded SHA-256 of a certificate's public key, which stays the same when the
/// certificate is renewed.
pub fn fingerprint_of(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(fingerprint(certificate.public_key().raw))
}

/// Returns the hash that a join token uses to pin a CA, or `None` if `certificate` is not PEM.
pub fn ca_hash(certificate: &str) -> Option<String> {
    let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
    Some(fingerprint(&der))
}

/// Returns the hex-encoded SHA-256 of `bytes`.
pub fn fingerprint(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// Returns the user that a verified client certificate identifies. The common name is the user
/// name, and the organizations are the groups.
pub fn user_of(certificate: &CertificateDer<'_>) -> Option<UserInfo> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let subject = certificate.subject();
    let name = subject
        .iter_common_name()
        .next()?
        .as_str()
        .ok()
        .filter(|name| !name.is_empty())?
        .to_owned();
    let mut groups: Vec<String> = subject
        .iter_organization()
        .filter_map(|group| group.as_str().ok().map(str::to_owned))
        .collect();
    groups.push("system:authenticated".into());
    Some(UserInfo {
        name,
        groups,
        ..UserInfo::default()
    })
}

pub fn name(common: &str, organization: Option<&str>) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common);
    if let Some(organization) = organization {
        name.push(DnType::OrganizationName, organization);
    }
    name
}

/// Returns a validity period that ends `days` days from now.
fn validity(days: i64) -> (OffsetDateTime, OffsetDateTime) {
    validity_from(OffsetDateTime::now_utc(), days)
}

/// The period starts in 1970, because the signer's clock may be ahead and the verifier's behind. A
/// later start would add no security.
fn validity_from(now: OffsetDateTime, days: i64) -> (OffsetDateTime, OffsetDateTime) {
    let earliest = OffsetDateTime::UNIX_EPOCH + time::Duration::seconds(CLOCK_MIN);
    (
        OffsetDateTime::UNIX_EPOCH,
        now.max(earliest) + time::Duration::days(days),
    )
}

/// Generates a bearer token: 256 hex-encoded random bits from the operating system.
pub fn random_token() -> Result<String, Error> {
    let mut bytes = [0_u8; 32];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| Error::randomness())?;
    Ok(hex::encode(bytes))
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::ServerName;
    use rustls::{ClientConfig, HandshakeKind, ServerConfig};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// Connects a client to a server, and returns the key exchange group and the kind of handshake.
    async fn handshake(
        client: Arc<ClientConfig>,
        name: ServerName<'static>,
        server: Arc<ServerConfig>,
    ) -> (NamedGroup, HandshakeKind) {
        let (near, far) = tokio::io::duplex(64 << 10);
        let connecting = TlsConnector::from(client).connect(name, near);
        let accepting = TlsAcceptor::from(server).accept(far);
        let (_client, server) = tokio::try_join!(connecting, accepting).unwrap();
        let (_, connection) = server.get_ref();
        (
            connection.negotiated_key_exchange_group().unwrap().name(),
            connection.handshake_kind().unwrap(),
        )
    }

    #[tokio::test]
    async fn key_exchange_uses_the_cheapest_curve() {
        let groups: Vec<_> = provider()
            .kx_groups
            .iter()
            .map(|group| group.name())
            .collect();
        assert_eq!((groups.len(), groups[0]), (3, NamedGroup::X25519));
        let ca = CertificateAuthority::generate("coracle-ca").unwrap();
        let client = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap();
        let client = client
            .with_root_certificates(ca.roots().unwrap())
            .with_no_client_auth();
        let server = ServerCertificate::new(ca.clone(), &[], &[])
            .unwrap()
            .config(&ca)
            .unwrap();
        let agreed = handshake(Arc::new(client), "localhost".try_into().unwrap(), server).await;
        assert_eq!(agreed, (NamedGroup::X25519, HandshakeKind::Full));
    }

    #[tokio::test]
    async fn a_client_that_trusts_a_recent_ca_still_verifies_the_server() {
        let mut authorities = vec![CertificateAuthority::generate("ca-0").unwrap()];
        for number in 0..=LINKS_MAX {
            authorities.push(
                authorities[number]
                    .successor(&format!("ca-{}", number + 1))
                    .unwrap(),
            );
        }
        let certificate = ServerCertificate::new(authorities[0].clone(), &[], &[]).unwrap();
        let newest = &authorities[LINKS_MAX + 1];
        assert_eq!(newest.links.len(), LINKS_MAX);
        for trusted in &authorities[1..] {
            let client = ClientConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .unwrap();
            let client = client
                .with_root_certificates(trusted.roots().unwrap())
                .with_no_client_auth();
            handshake(
                Arc::new(client),
                "localhost".try_into().unwrap(),
                certificate.config(newest).unwrap(),
            )
            .await;
        }
    }

    #[test]
    fn a_certificate_for_a_thousand_years_expires_at_the_last_timestamp() {
        let mut params = CertificateParams::default();
        (params.not_before, params.not_after) = validity(365_000);
        let certificate = params.self_signed(&new_key().unwrap()).unwrap();
        assert_eq!(
            end_of(certificate.der()),
            Some(Timestamp::from_nanos(i64::MAX))
        );
    }

    #[test]
    fn every_key_is_of_the_curve_that_signatures_are_checked_for() {
        assert!(new_key().unwrap().is_compatible(&PKCS_ECDSA_P256_SHA256));
        CertificateAuthority::generate("coracle-ca")
            .unwrap()
            .check()
            .unwrap();
    }

    #[test]
    fn a_user_certificate_has_the_given_subject_and_ignores_the_one_in_the_request() {
        let ca = CertificateAuthority::generate("coracle-ca").unwrap();
        let request = CertificateRequest::generate().unwrap();
        let signed = ca
            .sign_user(&request.text, "jane", Some("team"), 30, Revision(7))
            .unwrap();
        let der = CertificateDer::from_pem_slice(signed.certificate.as_bytes()).unwrap();
        let user = user_of(&der).unwrap();
        assert_eq!(
            (user.name.as_str(), user.groups),
            ("jane", vec!["team".into(), "system:authenticated".into()])
        );
        assert!(
            ca.sign_user("no request", "jane", None, 30, Revision(7))
                .is_err()
        );
        assert_eq!(signed_at(&der), Revision(7));
    }

    #[test]
    fn a_certificate_of_a_wrong_clock_is_valid_once_the_clock_is_right() {
        let right = OffsetDateTime::UNIX_EPOCH
            + time::Duration::seconds(CLOCK_MIN)
            + time::Duration::days(25);
        for wrong in [
            OffsetDateTime::UNIX_EPOCH,
            right - time::Duration::days(400),
            right + time::Duration::hours(2),
        ] {
            let (begin, end) = validity_from(wrong, CERTIFICATE_DAYS);
            assert!((begin..end).contains(&right), "{wrong}");
        }
    }

    #[test]
    fn a_servers_certificate_is_due_after_a_month_of_the_wall_clock() {
        let certificate = ServerCertificate::new(
            CertificateAuthority::generate("coracle-ca").unwrap(),
            &[],
            &[],
        )
        .unwrap();
        let after = |days: u64| {
            coracle_member_handle::clock::Clock::system().now().wall
                + Duration::from_hours(24 * days)
        };
        assert_eq!(
            [29, 31].map(|days| certificate.is_due(after(days))),
            [false, true]
        );
    }

    #[test]
    fn a_certificate_for_ten_days_gets_a_warning_only_on_its_last_day() {
        let mut params = CertificateParams::default();
        params.not_before = OffsetDateTime::UNIX_EPOCH;
        params.not_after = params.not_before + time::Duration::days(10);
        let certificate = params.self_signed(&new_key().unwrap()).unwrap();
        let day = |day: i64| Timestamp::from_secs(day * 86_400);
        assert_eq!(
            [8, 9, 11].map(|now| Expiry::of(certificate.der(), day(now))),
            [
                None,
                Some(Expiry::Soon(day(10))),
                Some(Expiry::Past(day(10)))
            ]
        );
    }
}
