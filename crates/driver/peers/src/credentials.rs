//! Credentials for connections between members. Their certificates come from the peer CA, which is
//! separate from the CA for users.
//!
//! A certificate only states an ID. The peer table decides whether that ID is a member and owns that
//! key.

use std::fmt;
use std::sync::Arc;

use coracle_base::OrderBy as _;
use coracle_credentials::tls::{self, CertificateAuthority, provider};
use coracle_disk::DataDirectory;
use coracle_member_handle::member_file::WorkerCertificates;
use coracle_member_handle::{Error, ErrorKind};
use coracle_raft::MemberId;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair, PublicKeyData, SanType};
use rustls::CipherSuite;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{ClientHello, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;

/// The ALPN protocols between members: for Raft messages, for requests, for replicated volumes, and
/// for a connection that carries one of the others.
pub const CONTROL: &[u8] = b"coracle-control/1";
pub(crate) const BULK: &[u8] = b"coracle-bulk/1";
pub(crate) const VOLUMES: &[u8] = b"coracle-volumes/1";
pub(crate) const PATH: &[u8] = b"coracle-path/1";
/// The DNS domain of the names in member certificates.
const DOMAIN: &str = "members.coracle.internal";
/// The lifetime of a member certificate, in days. The peer table handles revocation, so a shorter
/// lifetime would only lock out members whose clocks are wrong.
const DAYS: i64 = 200 * 365;

/// A member's own credentials.
pub struct Credentials {
    id: MemberId,
    key: KeyPair,
    /// Whether the member lacks the CA's key.
    pub(super) is_worker: bool,
    /// The configuration for inbound connections.
    pub server: Arc<rustls::ServerConfig>,
    control: Arc<rustls::ClientConfig>,
    bulk: Arc<rustls::ClientConfig>,
    volumes: Arc<rustls::ClientConfig>,
    path: Arc<rustls::ClientConfig>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// Loads or creates a member's private key, which is stored as PEM in its data directory.
pub fn member_key(directory: &DataDirectory) -> Result<KeyPair, Error> {
    let new = || tls::new_key().map(|key| key.serialize_pem());
    KeyPair::from_pem(&directory.read_or_create("member.key", new)?).map_err(Error::certificate)
}

/// A key's fingerprint in the member list.
pub fn identity(key: &impl PublicKeyData) -> String {
    tls::fingerprint(&key.subject_public_key_info())
}

impl Credentials {
    /// Creates a member's credentials by signing its key with the peer CA.
    pub fn new(id: MemberId, ca: &CertificateAuthority, key: KeyPair) -> Result<Self, Error> {
        Self::showing(&sign(id, ca, &key)?, id, ca, key)
    }

    /// The credentials of a worker, which cannot sign its own certificate.
    pub fn of_worker(
        id: MemberId,
        certificates: &WorkerCertificates,
        key: KeyPair,
    ) -> Result<Self, Error> {
        Self::showing(
            &certificates.own,
            id,
            &CertificateAuthority::without_key(certificates.peer_ca.clone()),
            key,
        )
    }

    fn showing(
        certificate: &str,
        id: MemberId,
        ca: &CertificateAuthority,
        key: KeyPair,
    ) -> Result<Self, Error> {
        let shown = Arc::new(SingleCertAndKey::from(tls::certified(certificate, &key)?));
        let roots = ca.roots()?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
            .build()
            .map_err(|e| Error::tls(&e))?;
        let mut server = rustls::ServerConfig::builder_with_provider(tls::server_provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|e| Error::tls(&e))?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::<SingleCertAndKey>::clone(&shown));
        server.alpn_protocols = [CONTROL, BULK, VOLUMES, PATH].map(<[u8]>::to_vec).into();
        let client = |protocol: &[u8]| {
            let mut client = rustls::ClientConfig::builder_with_provider(fastest_first())
                .with_protocol_versions(&[&rustls::version::TLS13])
                .map_err(|e| Error::tls(&e))?
                .with_root_certificates(Arc::clone(&roots))
                .with_client_cert_resolver(Arc::<SingleCertAndKey>::clone(&shown));
            client.alpn_protocols = vec![protocol.to_vec()];
            Ok::<_, Error>(Arc::new(client))
        };
        let control = client(CONTROL)?;
        let bulk = client(BULK)?;
        let volumes = client(VOLUMES)?;
        let path = client(PATH)?;
        Ok(Self {
            id,
            key,
            is_worker: ca.key.is_empty(),
            server: Arc::new(server),
            control,
            bulk,
            volumes,
            path,
        })
    }

    /// This member's fingerprint in the member list.
    pub fn identity(&self) -> String {
        identity(&self.key)
    }

    /// Returns the client configuration for connecting to another member with `protocol`.
    pub(crate) fn client(&self, protocol: &[u8]) -> Arc<rustls::ClientConfig> {
        Arc::clone(match protocol {
            CONTROL => &self.control,
            VOLUMES => &self.volumes,
            PATH => &self.path,
            _ => &self.bulk,
        })
    }
}

/// Returns the crypto provider with AES-128-GCM first, which every peer supports (RFC 8446, section
/// 9.1). The server picks the first cipher offered. With hardware AES, bulk transfers take a fifth
/// less time than with AES-256.
fn fastest_first() -> Arc<CryptoProvider> {
    let mut provider = CryptoProvider::clone(&provider());
    provider
        .cipher_suites
        .order_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// Whether the client asks for a peer protocol.
pub fn is_peer(hello: &ClientHello<'_>) -> bool {
    hello
        .alpn()
        .is_some_and(|mut protocols| protocols.any(|protocol| protocol.starts_with(b"coracle-")))
}

/// Returns the server name in a member's certificate.
pub(crate) fn server_name(id: MemberId) -> Result<ServerName<'static>, Error> {
    ServerName::try_from(dns_name(id)).map_err(|e| Error::tls(&e))
}

/// The member id and key fingerprint of a verified certificate.
pub(crate) fn peer_of(certificates: Option<&[CertificateDer<'_>]>) -> Option<(MemberId, String)> {
    let certificate = certificates?.first()?;
    let identity = tls::fingerprint_of(certificate)?;
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let name = parsed.subject().iter_common_name().next()?.as_str().ok()?;
    let id = name
        .strip_suffix(DOMAIN)?
        .strip_suffix('.')?
        .strip_prefix("member-")?
        .parse()
        .ok()?;
    Some((MemberId(id), identity))
}

fn dns_name(id: MemberId) -> String {
    format!("member-{}.{DOMAIN}", id.0)
}

/// Signs a member certificate for `key`, and returns it in PEM format.
pub fn sign(
    id: MemberId,
    ca: &CertificateAuthority,
    key: &impl PublicKeyData,
) -> Result<String, Error> {
    let name = dns_name(id);
    let mut params = CertificateParams::default();
    params.distinguished_name = tls::name(&name, None);
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let alternative = name.as_str().try_into().map_err(Error::certificate)?;
    params.subject_alt_names.push(SanType::DnsName(alternative));
    if id.0 == 0 {
        return Err(Error::new(ErrorKind::Certificate, "no member has the id 0"));
    }
    ca.sign(key, params, DAYS)
}

#[cfg(test)]
mod tests {
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    #[tokio::test]
    async fn members_exchange_keys_by_x25519_in_one_round_trip() {
        let ca = CertificateAuthority::generate("coracle-peer-ca").unwrap();
        let member = Credentials::new(MemberId(7), &ca, tls::new_key().unwrap()).unwrap();
        let (near, far) = tokio::io::duplex(64 << 10);
        let connecting =
            TlsConnector::from(member.client(BULK)).connect(server_name(member.id).unwrap(), near);
        let accepting = TlsAcceptor::from(member.server).accept(far);
        let (_client, server) = tokio::try_join!(connecting, accepting).unwrap();
        let (_, connection) = server.get_ref();
        let group = connection.negotiated_key_exchange_group().unwrap();
        assert_eq!(group.name(), rustls::NamedGroup::X25519);
        assert_eq!(
            connection.handshake_kind(),
            Some(rustls::HandshakeKind::Full)
        );
    }

    #[test]
    fn a_member_certificate_has_its_id_and_key_and_is_valid_with_a_wrong_clock() {
        use rustls::pki_types::UnixTime;

        let ca = CertificateAuthority::generate("coracle-peer-ca").unwrap();
        let key = tls::new_key().unwrap();
        let signed = tls::certified(&sign(MemberId(7), &ca, &key).unwrap(), &key).unwrap();
        assert_eq!(
            peer_of(Some(&signed.cert)),
            Some((MemberId(7), identity(&key)))
        );
        let verifier = WebPkiClientVerifier::builder_with_provider(ca.roots().unwrap(), provider());
        let verifier = verifier.build().unwrap();
        let now = UnixTime::now().as_secs();
        for seconds in [60, now - 7_200, now + 400 * 86_400] {
            let time = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
            verifier
                .verify_client_cert(&signed.cert[0], &[], time)
                .unwrap();
        }
    }
}
