//! The options of a cluster's API server, the same on every member.

use std::sync::Arc;

use coracle_kinds::authorize::{Access, Authorizer};
use coracle_kinds::strategy::{Components, Ranges, X509Parser};
use coracle_store::View;

use crate::admission::index::AdmissionIndex;
use crate::discovery::openapi::OpenApi;

/// Settings of the API server.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// `gitVersion` of `/version`: semver, as in `v1.36.0+coracle.0.1.0`.
    pub git_version: String,
    /// The ranges of addresses and ports.
    pub ranges: Ranges,
    /// The parts that the cluster has.
    pub components: Components,
    /// The issuer of ServiceAccount tokens. A token for the API server also has it as its audience.
    pub issuer: String,
    /// The largest request body in bytes.
    pub max_body: usize,
    /// The size of all objects of a namespace from which the server refuses new ones. A small store
    /// lowers it ([`crate::store_quota`]).
    pub max_namespace_bytes: usize,
    /// The bytes of memory that this member has, if the driver measures them. Members may differ in
    /// it.
    pub memory: Option<u64>,
    /// The cluster CA's certificate, PEM: the content of `kube-root-ca.crt`.
    pub ca_certificate: String,
    /// The driver's X.509 parser. Without one, the server checks only the PEM framing in a
    /// CertificateSigningRequest.
    pub x509: Option<X509Parser>,
    /// The authority that signs the front proxy's certificate, PEM. Empty where the driver reaches
    /// no aggregated API server.
    pub front_proxy_ca_certificate: String,
    /// The discovery documents of aggregated API servers.
    pub documents: Arc<crate::extension::aggregator::Documents>,
    /// The public keys of the cluster's ServiceAccount tokens: a JSON Web Key Set (RFC 7517).
    pub token_keys: String,
    /// The address that clients reach the server by, as `host:port`, for discovery.
    pub advertise: String,
    /// The authorizer of requests.
    pub authorizer: Arc<Authorizer>,
    /// The webhooks and policies of the newest view, by resource.
    pub admission: Arc<AdmissionIndex>,
    /// The OpenAPI documents, and where their descriptions come from.
    pub openapi: Arc<OpenApi>,
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self {
            git_version: concat!("v1.36.0+coracle.", env!("CARGO_PKG_VERSION")).into(),
            ranges: Ranges::default(),
            components: Components::default(),
            issuer: crate::auth::service_account::ISSUER.into(),
            max_body: 3 << 20,
            max_namespace_bytes: 256 << 20,
            memory: None,
            ca_certificate: String::new(),
            x509: None,
            front_proxy_ca_certificate: String::new(),
            documents: Arc::default(),
            token_keys: r#"{"keys":[]}"#.into(),
            advertise: "127.0.0.1:6443".into(),
            authorizer: Arc::default(),
            admission: Arc::default(),
            openapi: Arc::default(),
        }
    }
}

impl ServerOptions {
    /// The permissions in a view.
    pub(crate) fn access<'a>(&'a self, view: &'a View) -> Access<'a> {
        self.authorizer.access(view)
    }
}
