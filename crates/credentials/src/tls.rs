//! The cluster's certificate authority and the certificate that the API server shows.
//!
//! Keys come from the operating system's randomness, never from the seeded generator.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_api::{Revision, UserInfo};
use coracle_base::Timestamp;
pub use coracle_outbound::provider;
use coracle_replica::Error;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SanType,
};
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

/// The names that every API server answers to, beside its addresses.
const NAMES: [&str; 6] = [
    "localhost",
    "coracle",
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
];

/// For how long a server's certificate is valid.
pub const CERTIFICATE_DAYS: i64 = 365;
/// A certificate is signed anew when less than this remains of it.
const RENEW_BEFORE: Duration = Duration::from_hours(24 * 335);
/// 2026-12-01, in seconds. This program is younger, so a clock that shows an earlier time is wrong.
const CLOCK_MIN: i64 = 1_796_083_200;
/// How many former authorities still verify the API server. rustls accepts six certificates between
/// a server's and a trusted one.
pub(crate) const LINKS_MAX: usize = 4;
/// The length of a user's serial number: a one, a revision, and random bytes.
const SERIAL_BYTES: usize = 18;
/// Why locks are not poisoned.
const UNBROKEN: &str = "nothing panics while it holds the lock";

/// A certificate authority: its certificate and its private key, both PEM.
#[derive(Clone, Deserialize, Serialize)]
pub struct Authority {
    pub certificate: String,
    pub key: String,
    /// This authority as its predecessor signed it, then the predecessor's own links; PEM. The API
    /// server shows them, so a program that has read a former authority once still connects. The
    /// former authority gets no trust from them.
    pub(crate) links: Vec<String>,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").finish_non_exhaustive()
    }
}

impl Authority {
    /// A new authority of this name, valid for ten years from now.
    pub fn generate(common_name: &str) -> Result<Self, Error> {
        let key = new_key()?;
        let certificate = authority_params(common_name)
            .self_signed(&key)
            .map_err(Error::certificate)?;
        Ok(Self {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
            links: Vec::new(),
        })
    }

    /// An authority that only verifies.
    pub fn without_key(certificate: String) -> Self {
        Self {
            certificate,
            key: String::new(),
            links: Vec::new(),
        }
    }

    /// A new authority of this name that replaces this one.
    pub(crate) fn successor(&self, common_name: &str) -> Result<Self, Error> {
        let new = Self::generate(common_name)?;
        let key = KeyPair::from_pem(&new.key).map_err(Error::certificate)?;
        let link = authority_params(common_name)
            .signed_by(&key, &self.issuer()?)
            .map_err(Error::certificate)?;
        let links = std::iter::once(link.pem())
            .chain(self.links.iter().cloned())
            .take(LINKS_MAX)
            .collect();
        Ok(Self { links, ..new })
    }

    /// Whether the certificate is whole and about the key: both come from files.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let key = KeyPair::from_pem(&self.key).map_err(Error::certificate)?;
        let der = CertificateDer::from_pem_slice(self.certificate.as_bytes())
            .map_err(|e| Error::tls(&e))?;
        let (_, certificate) =
            x509_parser::parse_x509_certificate(&der).map_err(|e| Error::tls(&e))?;
        if certificate.signature_algorithm != certificate.tbs_certificate.signature {
            return Err(Error::tls("the certificate names two algorithms"));
        }
        let signed = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key.public_key_raw()).verify(
            certificate.tbs_certificate.as_ref(),
            &certificate.signature_value.data,
        );
        signed.map_err(|_| Error::tls("the certificate was not signed with the key"))
    }

    /// Signs a certificate for a user: the request's key, this name, and a group. The request's own
    /// names are left out.
    pub fn sign_user(
        &self,
        request: &str,
        (user, group): (&str, Option<&str>),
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
        request.params = params;
        let certificate = request
            .signed_by(&self.issuer()?)
            .map_err(Error::certificate)?;
        Ok(UserCertificate {
            certificate: certificate.pem(),
            expires,
        })
    }

    /// Signs a certificate about a public key, for as many days. Returns PEM.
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

    /// The same about a key of one's own.
    pub fn sign_own(
        &self,
        key: &KeyPair,
        params: CertificateParams,
        days: i64,
    ) -> Result<CertifiedKey, Error> {
        certified(&self.sign(key, params, days)?, key)
    }

    /// A root store that trusts only this authority.
    pub fn roots(&self) -> Result<Arc<RootCertStore>, Error> {
        let mut roots = RootCertStore::empty();
        let certificate = CertificateDer::from_pem_slice(self.certificate.as_bytes())
            .map_err(|e| Error::tls(&e))?;
        roots.add(certificate).map_err(|e| Error::tls(&e))?;
        Ok(Arc::new(roots))
    }

    /// When its certificate ends.
    pub fn expires(&self) -> Option<Timestamp> {
        end_of(&CertificateDer::from_pem_slice(self.certificate.as_bytes()).ok()?)
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, Error> {
        let key = KeyPair::from_pem(&self.key).map_err(Error::certificate)?;
        Issuer::from_ca_cert_pem(&self.certificate, key).map_err(Error::certificate)
    }
}

/// A certificate in PEM together with its key.
pub fn certified(certificate: &str, key: &KeyPair) -> Result<CertifiedKey, Error> {
    let private = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes())
        .map_err(|e| Error::tls(&e))?;
    let chain =
        vec![CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(|e| Error::tls(&e))?];
    CertifiedKey::from_der(chain, private, &provider()).map_err(|e| Error::tls(&e))
}

fn authority_params(common_name: &str) -> CertificateParams {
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

/// The certificate that an API server shows. It is signed anew before it ends, and when the
/// machine's addresses or the authority change.
#[derive(Debug)]
pub struct ServerCertificate(Mutex<Shown>);

#[derive(Debug)]
struct Shown {
    authority: Authority,
    names: Vec<SanType>,
    addresses: Vec<IpAddr>,
    certificate: Arc<CertifiedKey>,
    config: Arc<rustls::ServerConfig>,
}

impl Shown {
    fn new(authority: Authority, names: &[SanType], addresses: &[IpAddr]) -> Result<Self, Error> {
        let certificate = Arc::new(server_certificate(&authority, names, addresses)?);
        let config = server_config(
            authority.roots()?,
            Arc::new(SingleCertAndKey::from(Arc::clone(&certificate))),
        )?;
        Ok(Self {
            authority,
            names: names.to_vec(),
            addresses: addresses.to_vec(),
            certificate,
            config,
        })
    }
}

impl ServerCertificate {
    /// A certificate for the names of every API server, these further names, and the machine's
    /// present addresses.
    pub fn new(
        authority: Authority,
        names: &[SanType],
        addresses: &[IpAddr],
    ) -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self(Mutex::new(Shown::new(
            authority, names, addresses,
        )?))))
    }

    /// When the present one ends.
    pub fn expires(&self) -> Option<Timestamp> {
        end_of(self.0.lock().expect(UNBROKEN).certificate.cert.first()?)
    }

    /// Whether it needs [`Self::renew`] at this time.
    pub fn is_due(&self, now: Timestamp) -> bool {
        is_due(&self.0.lock().expect(UNBROKEN).certificate, now)
    }

    /// Shows a new one from now on.
    pub fn renew(&self, addresses: &[IpAddr]) -> Result<(), Error> {
        let mut shown = self.0.lock().expect(UNBROKEN);
        *shown = Shown::new(shown.authority.clone(), &shown.names, addresses)?;
        Ok(())
    }

    /// The TLS configuration of the API server under this authority. A client certificate of the
    /// authority is optional.
    pub fn config(&self, authority: &Authority) -> Result<Arc<rustls::ServerConfig>, Error> {
        let mut shown = self.0.lock().expect(UNBROKEN);
        if shown.authority.certificate != authority.certificate {
            *shown = Shown::new(authority.clone(), &shown.names, &shown.addresses)?;
        }
        Ok(Arc::clone(&shown.config))
    }
}

/// The TLS configuration of an API server. A client certificate of one of these authorities is
/// optional.
pub fn server_config(
    clients: Arc<RootCertStore>,
    shown: Arc<dyn ResolvesServerCert>,
) -> Result<Arc<rustls::ServerConfig>, Error> {
    let verifier = WebPkiClientVerifier::builder_with_provider(clients, provider())
        .allow_unauthenticated()
        .build()
        .map_err(|e| Error::tls(&e))?;
    let mut config = rustls::ServerConfig::builder_with_provider(server_provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| Error::tls(&e))?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(shown);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// A serial number that states the store's revision at the signing. That orders a certificate and a
/// revocation without any clock.
pub(crate) fn serial_at(revision: Revision) -> Result<[u8; SERIAL_BYTES], Error> {
    let mut serial = [1; SERIAL_BYTES];
    serial[1..9].copy_from_slice(&revision.0.to_be_bytes());
    provider()
        .secure_random
        .fill(&mut serial[9..])
        .map_err(|_| Error::randomness())?;
    Ok(serial)
}

/// The revision in a serial number of [`serial_at`]; zero for any other certificate.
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

/// The end of a certificate's validity. A date after the year 2262 becomes the last [`Timestamp`].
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

/// Whether a certificate of [`CERTIFICATE_DAYS`] needs renewal. The wall clock decides, because
/// only it runs while a machine sleeps.
pub fn is_due(certificate: &CertifiedKey, now: Timestamp) -> bool {
    certificate
        .cert
        .first()
        .and_then(|der| end_of(der))
        .is_none_or(|end| end.saturating_since(now) < RENEW_BEFORE)
}

/// An IP address, a DNS name or `*.DOMAIN` as a name in a certificate. `None` for any other text.
pub fn alternative_name(text: &str) -> Option<SanType> {
    if let Ok(address) = text.parse() {
        return Some(SanType::IpAddress(address));
    }
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    DnsName::try_from(name.strip_prefix("*.").unwrap_or(&name)).ok()?;
    name.try_into().ok().map(SanType::DnsName)
}

fn server_certificate(
    authority: &Authority,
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
    let mut signed = authority.sign_own(&key, params, CERTIFICATE_DAYS)?;
    for link in &authority.links {
        signed
            .cert
            .push(CertificateDer::from_pem_slice(link.as_bytes()).map_err(|e| Error::tls(&e))?);
    }
    Ok(signed)
}

/// A certificate of this host that no authority has signed, and its key.
pub fn self_signed(host: &str) -> Result<CertifiedKey, Error> {
    let key = new_key()?;
    let params = CertificateParams::new([host.to_owned()]).map_err(Error::certificate)?;
    let certificate = params.self_signed(&key).map_err(Error::certificate)?;
    let private = PrivateKeyDer::try_from(key.serialize_der()).map_err(Error::tls)?;
    CertifiedKey::from_der(vec![certificate.der().clone()], private, &provider())
        .map_err(|e| Error::tls(&e))
}

/// A new private key, of the curve that tokens are signed with and that every certificate here is
/// checked for. The library's own default is another one, and has changed before.
pub fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(Error::certificate)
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

/// A certificate of a user.
#[derive(Debug)]
pub struct UserCertificate {
    /// PEM.
    pub certificate: String,
    /// When it ends.
    pub expires: Timestamp,
}

/// A private key and a certificate signing request for it, both PEM.
pub struct CertificateRequest {
    /// The private key. It must not leave its owner's machine.
    pub key: String,
    /// The request.
    pub text: String,
}

impl std::fmt::Debug for CertificateRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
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
    /// When the operating system gives no randomness.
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

/// The SHA-256 of a certificate's public key, in hexadecimal: it stays when the certificate is
/// signed anew.
pub fn fingerprint_of(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(fingerprint(certificate.public_key().raw))
}

/// The hash by which a join token pins a CA. `None` if `certificate` is not PEM.
pub fn ca_hash(certificate: &str) -> Option<String> {
    let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
    Some(fingerprint(&der))
}

/// The SHA-256 of some bytes, in hexadecimal.
pub fn fingerprint(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// The user that a verified client certificate is about: its common name, in the groups of its
/// organizations.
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

/// A validity of `days` from now.
fn validity(days: i64) -> (OffsetDateTime, OffsetDateTime) {
    validity_from(OffsetDateTime::now_utc(), days)
}

/// The validity begins in 1970, because the signer's clock may be ahead and the verifier's behind.
/// A later beginning protects nothing.
fn validity_from(now: OffsetDateTime, days: i64) -> (OffsetDateTime, OffsetDateTime) {
    let earliest = OffsetDateTime::UNIX_EPOCH + time::Duration::seconds(CLOCK_MIN);
    (
        OffsetDateTime::UNIX_EPOCH,
        now.max(earliest) + time::Duration::days(days),
    )
}

/// 256 bits of the operating system's randomness, in hexadecimal: bearer tokens.
pub fn random_token() -> Result<String, Error> {
    let mut bytes = [0_u8; 32];
    provider()
        .secure_random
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

    /// Connects a client to a server, and returns the group of their key exchange and the course of
    /// their handshake.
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
    async fn keys_are_exchanged_by_the_curve_that_costs_least() {
        let groups: Vec<_> = provider()
            .kx_groups
            .iter()
            .map(|group| group.name())
            .collect();
        assert_eq!((groups.len(), groups[0]), (3, NamedGroup::X25519));
        let authority = Authority::generate("coracle-ca").unwrap();
        let client = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap();
        let client = client
            .with_root_certificates(authority.roots().unwrap())
            .with_no_client_auth();
        let server = ServerCertificate::new(authority.clone(), &[], &[])
            .unwrap()
            .config(&authority)
            .unwrap();
        let agreed = handshake(Arc::new(client), "localhost".try_into().unwrap(), server).await;
        assert_eq!(agreed, (NamedGroup::X25519, HandshakeKind::Full));
    }

    #[tokio::test]
    async fn a_client_that_trusts_one_of_the_last_authorities_still_verifies_the_server() {
        let mut authorities = vec![Authority::generate("ca-0").unwrap()];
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
    fn a_certificate_for_a_thousand_years_ends_at_the_last_timestamp() {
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
        Authority::generate("coracle-ca").unwrap().check().unwrap();
    }

    #[test]
    fn a_users_certificate_says_what_was_asked_for_and_nothing_of_the_request() {
        let authority = Authority::generate("coracle-ca").unwrap();
        let request = CertificateRequest::generate().unwrap();
        let signed = authority
            .sign_user(&request.text, ("jane", Some("team")), 30, Revision(7))
            .unwrap();
        let der = CertificateDer::from_pem_slice(signed.certificate.as_bytes()).unwrap();
        let user = user_of(&der).unwrap();
        assert_eq!(
            (user.name.as_str(), user.groups),
            ("jane", vec!["team".into(), "system:authenticated".into()])
        );
        assert!(
            authority
                .sign_user("no request", ("jane", None), 30, Revision(7))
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
        let certificate =
            ServerCertificate::new(Authority::generate("coracle-ca").unwrap(), &[], &[]).unwrap();
        let after = |days: u64| {
            coracle_replica::clock::Clock::system().now().wall + Duration::from_hours(24 * days)
        };
        assert_eq!(
            [29, 31].map(|days| certificate.is_due(after(days))),
            [false, true]
        );
    }
}
