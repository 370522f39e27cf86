//! The addresses of webhooks and aggregated API servers.

use serde_json::Value;

const HTTPS_PORT: u16 = 443;

/// A server that the API server calls.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Endpoint {
    /// A Service of the cluster.
    Service {
        /// The Service's namespace.
        namespace: String,
        /// The Service's name.
        name: String,
        /// The Service port to connect to.
        port: u16,
    },
    /// A host that is reachable from the member's machine.
    Host {
        /// A DNS name or an IP address, without brackets.
        host: String,
        /// The TCP port.
        port: u16,
    },
}

impl Endpoint {
    /// Reads a `ServiceReference`.
    pub fn of_service(service: &Value) -> Self {
        let text = |field: &str| service[field].as_str().unwrap_or_default();
        let port = service["port"]
            .as_u64()
            .and_then(|port| u16::try_from(port).ok())
            .unwrap_or(HTTPS_PORT);
        Self::Service {
            namespace: text("namespace").into(),
            name: text("name").into(),
            port,
        }
    }

    /// The name that the server's certificate must have: `<name>.<namespace>.svc` for a Service.
    pub fn server_name(&self) -> String {
        match self {
            Self::Service {
                namespace, name, ..
            } => format!("{name}.{namespace}.svc"),
            Self::Host { host, .. } => host.clone(),
        }
    }

    /// The host and port as they appear in a URL or the `Host` header.
    pub fn authority(&self) -> String {
        let name = self.server_name();
        let host = if name.contains(':') {
            format!("[{name}]")
        } else {
            name
        };
        match self {
            Self::Host {
                port: HTTPS_PORT, ..
            } => host,
            Self::Host { port, .. } | Self::Service { port, .. } => format!("{host}:{port}"),
        }
    }
}
