//! TLS client settings: which servers to trust, and which certificate to present.

mod error;
mod identity;
mod provider;
mod verifier;

use std::sync::{Arc, LazyLock};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub use error::HandshakeError;
pub use identity::{IdentityError, Pem, certified_key};
pub use provider::{NoProvider, provider, try_provider};
use verifier::Verifier;

/// The host's CAs, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`, loaded on first use.
static MACHINE: LazyLock<Arc<CaCertificates>> =
    LazyLock::new(|| CaCertificates::of(rustls_native_certs::load_native_certs().certs));

/// A bundle has no usable certificate. The message matches Kubernetes'.
#[derive(Debug, thiserror::Error)]
#[error("unable to load root certificates: unable to parse bytes as PEM block")]
pub struct BundleError;

/// A set of trusted certificates.
#[derive(Debug)]
pub struct CaCertificates {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl CaCertificates {
    fn of(certificates: Vec<CertificateDer<'static>>) -> Arc<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Arc::new(Self {
            certificates,
            roots,
        })
    }

    /// The machine's CAs.
    pub fn from_system() -> Arc<Self> {
        Arc::clone(&MACHINE)
    }

    /// The certificates of a PEM bundle, up to the first malformed block.
    ///
    /// # Errors
    ///
    /// Fails if there is no usable certificate.
    pub fn from_pem(bundle: &[u8]) -> Result<Arc<Self>, BundleError> {
        let found = Self::of(
            CertificateDer::pem_slice_iter(bundle)
                .map_while(Result::ok)
                .collect(),
        );
        if found.roots.is_empty() {
            Err(BundleError)
        } else {
            Ok(found)
        }
    }
}

/// The servers that a client accepts.
#[derive(Clone, Debug)]
pub enum Trust {
    /// Servers with a currently valid certificate for their name that is in one of these sets, or
    /// signed by a CA in them.
    CaCertificates(Vec<Arc<CaCertificates>>),
    /// Any server that holds its certificate's private key.
    Any,
}

impl Trust {
    /// The servers that the machine trusts.
    pub fn machine() -> Self {
        Self::CaCertificates(vec![CaCertificates::from_system()])
    }
}

/// The application protocols that a client offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alpn {
    /// No offer.
    None,
    /// HTTP/1.1.
    Http1,
    /// HTTP/2, with HTTP/1.1 as the fallback.
    Http2OrHttp1,
}

/// The TLS settings of a client.
#[derive(Clone, Debug)]
pub struct TlsClient {
    pub trust: Trust,
    /// The client certificate, which is presented if the server asks for one.
    pub identity: Option<Arc<CertifiedKey>>,
    pub alpn: Alpn,
}

impl TlsClient {
    /// A client that accepts every certificate, as the kubelet's probes do.
    pub fn unverified() -> Self {
        Self {
            trust: Trust::Any,
            identity: None,
            alpn: Alpn::None,
        }
    }

    /// Builds the rustls configuration. The build must have a [`provider()`].
    pub fn config(&self) -> ClientConfig {
        let provider = provider();
        let verifier = Verifier {
            trust: self.trust.clone(),
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("both providers have ciphers for TLS 1.2 and 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match self.identity.clone() {
            Some(identity) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = match self.alpn {
            Alpn::None => Vec::new(),
            Alpn::Http1 => vec![b"http/1.1".to_vec()],
            Alpn::Http2OrHttp1 => vec![b"h2".to_vec(), b"http/1.1".to_vec()],
        };
        config
    }

    /// Performs the handshake with a server, given its DNS name or IP address. The caller must
    /// apply a timeout.
    ///
    /// # Errors
    ///
    /// Fails if the server is not trusted, or the two sides have no protocol or algorithm in
    /// common.
    pub async fn connect<S>(&self, host: &str, stream: S) -> Result<TlsStream<S>, HandshakeError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        try_provider()?;
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| HandshakeError::Name(host.to_owned()))?;
        TlsConnector::from(Arc::new(self.config()))
            .connect(name, stream)
            .await
            .map_err(HandshakeError::from)
    }
}
