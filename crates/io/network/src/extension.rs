//! The API server as a client of the servers that extend it: webhooks and aggregated API servers.
//!
//! The client speaks HTTP/1.1 over TLS, through the Dialer. It does not follow redirects, and
//! leaves it to the caller to interpret a response.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use coracle_api::resources::{ENDPOINT_SLICES, SERVICES};
use coracle_api::typed::SERVICE_NAME_LABEL;
use coracle_api::{Endpoint, ObjectKey, Revision, Status, UserInfo};
use coracle_http::body;
use coracle_http::client::{Http1Sender, http1};
use coracle_http::headers::{append_forwarded_for, requested_upgrade};
use coracle_outbound::{
    Alpn, BundleError, CaCertificates, CertifiedKey, HandshakeError, TlsClient, Trust,
};
use coracle_runtime::{ByteStream, OpenError};
use coracle_store::View;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::upgrade::OnUpgrade;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;
use tokio_util::compat::{FuturesAsyncReadCompatExt as _, TokioAsyncReadCompatExt as _};

use crate::DataPlane;
use crate::dialer::{self, ServicePort};
use crate::scale_to_zero::is_scaled;
use crate::tunnel::{StreamPermit, proxy};

/// The maximum number of idle connections in the pool.
const IDLE_MAX: usize = 64;
/// How long after it was opened a connection may be reused.
const REUSE_FOR: Duration = Duration::from_mins(1);
/// The lifetime of a connection. The last call on it has finished by then, because a call's timeout
/// is at most 30 seconds.
const CLOSE_AFTER: Duration = Duration::from_secs(95);
/// How long an aggregated API server may take to start its response. This is Kubernetes' request
/// timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);

/// Why a webhook or an aggregated API server sent no usable response.
#[derive(Debug, thiserror::Error)]
pub enum ExtensionError {
    #[error("service {0:?} not found")]
    ServiceNotFound(String),
    #[error("no service port {port} found for service {service:?}")]
    PortNotFound { service: String, port: u16 },
    #[error("no endpoints available for service {0:?}")]
    NoEndpoints(String),
    #[error(transparent)]
    InvalidHost(#[from] header::InvalidHeaderValue),
    #[error(transparent)]
    CaBundle(#[from] BundleError),
    #[error(transparent)]
    Dial(#[from] OpenError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("{0}")]
    Body(body::BoxError),
    #[error("the response is larger than {bytes_max} bytes")]
    TooLarge { bytes_max: usize },
}

/// A server, and how both sides authenticate.
#[derive(Clone, Debug)]
pub struct Server {
    pub endpoint: Endpoint,
    /// The CAs to trust, in PEM. An empty bundle means the host's CAs, and `None` accepts any
    /// certificate.
    pub ca_bundle: Option<Bytes>,
    /// The front proxy's client certificate, which is only presented to aggregated API servers.
    pub identity: Option<Arc<CertifiedKey>>,
}

impl Server {
    fn is(&self, other: &Self) -> bool {
        let identity = |server: &Self| server.identity.as_ref().map(Arc::as_ptr);
        self.endpoint == other.endpoint
            && self.ca_bundle == other.ca_bundle
            && identity(self) == identity(other)
    }

    /// Whether to call a webhook without TLS, which a `wasi:http` component cannot serve. Both
    /// sides must opt in: the configuration has no CA bundle, and the Service port has
    /// `appProtocol: http`.
    fn is_plain(&self, view: &View) -> bool {
        let Endpoint::Service {
            namespace,
            name,
            port,
        } = &self.endpoint
        else {
            return false;
        };
        let is_http = |service: Arc<Value>| {
            let mut ports = service["spec"]["ports"].as_array().into_iter().flatten();
            ports.any(|found| {
                found["port"] == *port
                    && found["protocol"] == "TCP"
                    && found["appProtocol"] == "http"
            })
        };
        self.identity.is_none()
            && self.ca_bundle.as_ref().is_some_and(Bytes::is_empty)
            && view
                .typed(&ObjectKey::new(SERVICES, namespace, name))
                .is_some_and(is_http)
    }
}

#[derive(Debug)]
struct Connection {
    server: Server,
    sender: Http1Sender,
    opened: Instant,
    /// The value of [`routes`] when the connection was opened.
    routes: Vec<Revision>,
}

/// Returns the revisions of a Service and its EndpointSlices. Once they change, a pooled connection
/// may lead to a pod that is no longer an endpoint.
fn routes(view: &View, endpoint: &Endpoint) -> Vec<Revision> {
    let Endpoint::Service {
        namespace, name, ..
    } = endpoint
    else {
        return Vec::new();
    };
    let slices = view.list(&ENDPOINT_SLICES, Some(namespace));
    let slices =
        slices.filter(|slice| slice.metadata().labels.get(SERVICE_NAME_LABEL) == Some(name));
    slices
        .chain(view.object(&ObjectKey::new(SERVICES, namespace, name)))
        .map(|object| object.revision())
        .collect()
}

/// Whether a pooled connection would keep an idle Deployment from scaling to zero.
fn scales_to_zero(plane: &DataPlane, endpoint: &Endpoint) -> bool {
    let Endpoint::Service {
        namespace, name, ..
    } = endpoint
    else {
        return false;
    };
    is_scaled(plane, &ObjectKey::new(SERVICES, namespace, name))
}

/// A request to proxy to an aggregated API server.
#[derive(Debug)]
pub struct ClientRequest<'a> {
    /// The client's address, for `X-Forwarded-For`.
    pub address: Option<std::net::IpAddr>,
    pub parts: &'a Parts,
    pub body: Bytes,
}

/// A member's client, with its connection pool.
#[derive(Debug, Default)]
pub struct Client {
    idle: Mutex<Vec<Connection>>,
}

impl Client {
    /// Sends a request and reads the whole response. The caller must apply a timeout of at most 30
    /// seconds.
    ///
    /// # Errors
    ///
    /// Fails if there is no response, or if its body is larger than `bytes_max`.
    pub fn fetch<'a>(
        &'a self,
        plane: &'a Arc<DataPlane>,
        server: &'a Server,
        mut request: Request<Bytes>,
        bytes_max: usize,
    ) -> BoxFuture<'a, Result<coracle_api::Response, ExtensionError>> {
        Box::pin(async move {
            let host = HeaderValue::from_str(&server.endpoint.authority())?;
            request.headers_mut().insert(header::HOST, host);
            let routes = routes(&plane.view(), &server.endpoint);
            let request = &request;
            let send = |mut connection: Connection| async move {
                connection.sender.ready().await?;
                let response = connection
                    .sender
                    .send_request(request.clone().map(body::full))
                    .await?;
                Ok::<_, hyper::Error>((connection, response))
            };
            // A server may close an idle connection at any moment, so a failure there says nothing
            // about the server.
            let reused = match self.take(server, &routes) {
                Some(connection) => send(connection).await.ok(),
                None => None,
            };
            let (connection, response) = match reused {
                Some(result) => result,
                None => send(open(plane, server, routes).await?).await?,
            };
            let status = response.status().as_u16();
            let body = Limited::new(response.into_body(), bytes_max)
                .collect()
                .await
                .map_err(|error| {
                    if error.is::<LengthLimitError>() {
                        ExtensionError::TooLarge { bytes_max }
                    } else {
                        ExtensionError::Body(error)
                    }
                })?;
            if !scales_to_zero(plane, &server.endpoint) {
                let mut idle = self.idle.lock();
                if idle.len() == IDLE_MAX {
                    idle.remove(0);
                }
                idle.push(connection);
            }
            Ok(coracle_api::Response::json(status, body.to_bytes()))
        })
    }

    /// Proxies a request to an aggregated API server as `user`, and streams the response back.
    ///
    /// # Errors
    ///
    /// Returns 503 if the server is unreachable. Returns 502 if it redirects, because the client
    /// would send its credentials to the new location.
    pub fn proxy_request<'a>(
        &'a self,
        plane: &'a Arc<DataPlane>,
        server: &'a Server,
        user: &'a UserInfo,
        request: ClientRequest<'a>,
        permit: StreamPermit,
    ) -> BoxFuture<'a, Result<Response<Body>, Status>> {
        Box::pin(async move {
            let ClientRequest {
                address,
                parts,
                body,
            } = request;
            let (protocol, upgrade) = requested_upgrade(&parts.headers)
                .zip(parts.extensions.get::<OnUpgrade>().cloned())
                .unzip();
            let host = server.endpoint.authority();
            let mut request = proxy::request(
                parts,
                parts.uri.path(),
                &host,
                protocol.as_ref(),
                body.into(),
            )?;
            if let Some(address) = address {
                append_forwarded_for(request.headers_mut(), address);
            }
            add_user_headers(request.headers_mut(), user).map_err(|_| {
                Status::bad_request(
                    "the name, groups or extras of the user do not fit into headers",
                )
            })?;
            let exchange = async {
                let stream = connect(plane, server)
                    .await
                    .map_err(|error| proxy::unreachable(&error.to_string()))?;
                proxy::send(Box::new(stream.compat()), request).await
            };
            let late = |_| proxy::unreachable("context deadline exceeded");
            let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange)
                .await
                .map_err(late)??;
            if response.status().is_redirection()
                && response.headers().contains_key(header::LOCATION)
            {
                return Err(Status::failure(
                    502,
                    None,
                    "the backend attempted to redirect this request, which is not permitted",
                ));
            }
            proxy::relay(plane, response, upgrade, permit)
        })
    }

    fn take(&self, server: &Server, routes: &[Revision]) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|pooled| {
            let is_outdated = pooled.server.endpoint == server.endpoint && pooled.routes != routes;
            !is_outdated && !pooled.sender.is_closed() && pooled.opened.elapsed() < REUSE_FOR
        });
        let found = idle.iter().rposition(|pooled| pooled.server.is(server))?;
        Some(idle.remove(found))
    }
}

async fn open(
    plane: &Arc<DataPlane>,
    server: &Server,
    routes: Vec<Revision>,
) -> Result<Connection, ExtensionError> {
    let stream = Box::new(connect(plane, server).await?.compat());
    let (sender, connection) = http1(stream).await?;
    coracle_os::task::spawn(
        plane
            .shutdown
            .clone()
            .run_until_cancelled_owned(tokio::time::timeout(CLOSE_AFTER, connection)),
    );
    Ok(Connection {
        server: server.clone(),
        sender,
        opened: Instant::now(),
        routes,
    })
}

async fn connect(plane: &Arc<DataPlane>, server: &Server) -> Result<ByteStream, ExtensionError> {
    let stream = dial(plane, &server.endpoint).await?;
    if server.is_plain(&plane.view()) {
        return Ok(stream);
    }
    let trust = match server.ca_bundle.as_deref() {
        None => Trust::Any,
        Some([]) => Trust::machine(),
        Some(bundle) => Trust::CaCertificates(vec![CaCertificates::from_pem(bundle)?]),
    };
    let tls = TlsClient {
        trust,
        identity: server.identity.clone(),
        alpn: Alpn::Http1,
    };
    let name = server.endpoint.server_name();
    let secured = tls.connect(&name, stream.compat()).await?;
    Ok(Box::pin(secured.compat()))
}

async fn dial(plane: &Arc<DataPlane>, endpoint: &Endpoint) -> Result<ByteStream, ExtensionError> {
    let (service, port) = match endpoint {
        Endpoint::Host { host, port } => {
            return dialer::dial_host(plane, host, *port)
                .await
                .map_err(ExtensionError::Dial);
        }
        Endpoint::Service {
            namespace,
            name,
            port,
        } => (ObjectKey::new(SERVICES, namespace, name), *port),
    };
    let view = plane.view();
    let name = service.name.to_string();
    if view.object(&service).is_none() {
        return Err(ExtensionError::ServiceNotFound(name));
    }
    if let Some(host) = dialer::external_name(&view, &service) {
        return dialer::dial_host(plane, &host, port)
            .await
            .map_err(ExtensionError::Dial);
    }
    if dialer::service_port(&view, &service, Some(&port.to_string())).is_none() {
        return Err(ExtensionError::PortNotFound {
            service: name,
            port,
        });
    }
    let to = ServicePort::for_api_server(service, port);
    if !dialer::has_endpoints(plane, &to) {
        return Err(ExtensionError::NoEndpoints(name));
    }
    dialer::dial_service(plane, to)
        .await
        .map_err(ExtensionError::Dial)
}

/// Adds the user's identity in the headers that the `extension-apiserver-authentication` ConfigMap
/// lists.
///
/// # Errors
///
/// Fails if a value contains a control character, or if there are too many headers.
pub fn add_user_headers(headers: &mut HeaderMap, user: &UserInfo) -> Result<(), http::Error> {
    let mut add = |name: &str, value: &String| {
        headers.try_append(
            HeaderName::try_from(name)?,
            HeaderValue::from_bytes(value.as_bytes())?,
        )?;
        Ok::<_, http::Error>(())
    };
    add("x-remote-user", &user.name)?;
    if !user.uid.is_empty() {
        add("x-remote-uid", &user.uid)?;
    }
    user.groups
        .iter()
        .try_for_each(|group| add("x-remote-group", group))?;
    for (key, values) in &user.extra {
        // Header names are case-insensitive and allow few characters, so percent-encode the key.
        let escaped = key.bytes().map(|byte| match byte {
            b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' => char::from(byte).to_string(),
            other => percent_encoding::percent_encode_byte(other).to_owned(),
        });
        let name = format!("x-remote-extra-{}", escaped.collect::<String>());
        values.iter().try_for_each(|value| add(&name, value))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
