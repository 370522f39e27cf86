//! A connection to a running cluster, either in-process or over HTTPS with credentials from the
//! kubeconfig or the data directory.

mod restores;
#[cfg(test)]
pub(crate) mod testing;
mod transport;
mod upload;
mod watch;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use coracle::Cluster;
use coracle::cli::{Clock, Expiry};
use coracle_api::LabelSelector;
use coracle_outbound::{Alpn, CaCertificates, TlsClient, Trust};
use coracle_routes::table::Explain;
use coracle_routes::types::ExplainParameters;
use coracle_routes::{Operation, Payload};
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, Request, Response, request};
use http_body_util::BodyExt as _;
use serde_json::Value;

use crate::args::ClusterSelector;
use crate::kubeconfig::{self, Entry, Owner, UserContext};
use crate::terminal::note;
use crate::{caller, server_file};
use transport::{Body, Content, HttpClient, SendError, Transport};

pub(crate) use transport::Endpoint;
pub(crate) use upload::Upload;
pub(crate) use watch::{RETRY, Watch, list_of_one};

/// macOS uses different data directories, even for root.
const MACOS: bool = cfg!(target_os = "macos");
/// The CLI's user agent. A member without quorum still serves reads from this agent, because they
/// come from a person.
const AGENT: &str = concat!("coracle/", env!("CARGO_PKG_VERSION"));
/// The namespace that applies if neither the command nor the kubeconfig's context names one.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";

/// The decoded request body of an operation.
type RequestOf<O> = <<O as Operation>::Request as Payload>::Value;
/// The decoded response body of an operation.
type ResponseOf<O> = <<O as Operation>::Response as Payload>::Value;

/// A cluster client. It talks to the named member, and falls back to the others if that one is
/// unreachable.
#[derive(Clone)]
pub(crate) struct Connection {
    transports: Arc<[Transport]>,
    /// The URL of each transport. Empty for an in-process connection.
    servers: Vec<String>,
    /// The index of the transport that responded last.
    last: Arc<AtomicUsize>,
    default_namespace: String,
    /// Whether a suggested command, which selects no cluster, works in `default`.
    suggestions_use_default: bool,
}

/// The default data directory.
pub(crate) fn default_data_dir() -> Result<PathBuf> {
    let of_root = caller::home_of_root().map(|home| {
        home.join(if MACOS {
            "Library/Application Support"
        } else {
            ".local/share"
        })
    });
    let directory = of_root
        .or_else(dirs::data_local_dir)
        .context("this user has no data directory; specify one with --data-dir")?;
    Ok(directory.join("coracle"))
}

/// Rejects a data directory whose path is not UTF-8, because the kubeconfig and volumes store that
/// path as a string.
pub(crate) fn check_data_dir(directory: &Path) -> Result<()> {
    if let Ok(directory) = std::path::absolute(directory)
        && directory.to_str().is_none()
    {
        bail!(
            "the path {} is not UTF-8; choose another directory with --data-dir",
            directory.display()
        );
    }
    Ok(())
}

/// Returns the directory for the keys of new data directories, which is separate from the data.
pub(crate) fn key_dir() -> Option<PathBuf> {
    let of_root = caller::home_of_root().map(|home| {
        home.join(if MACOS {
            "Library/Application Support"
        } else {
            ".config"
        })
    });
    // macOS and Windows use one directory for both settings and data, so `coracle/keys` would end
    // up inside the data directory.
    let name = if cfg!(target_os = "linux") {
        "coracle/keys"
    } else {
        "coracle-keys"
    };
    Some(of_root.or_else(dirs::config_local_dir)?.join(name))
}

/// Returns the connection details of the member that is running on a data directory, if any.
pub(crate) fn entry_of(data_dir: &Path) -> Result<Option<Entry>> {
    let read = |name: &str| std::fs::read_to_string(data_dir.join(name));
    let Some(server) = server_file::read(data_dir) else {
        return Ok(None);
    };
    let what = || format!("cannot read {}", data_dir.display());
    let ca_certificate = read("ca.crt").with_context(what)?;
    let token = read("admin.token").with_context(what)?.trim().to_owned();
    Ok(Some(Entry {
        server: server.server,
        ca_certificate,
        token,
        servers: server.others,
    }))
}

/// The cluster that a command's options select.
pub(crate) struct Selected {
    /// The cluster's servers and CA. Only the administrator's entry has a token.
    pub(crate) entry: Entry,
    pub(crate) connection: Connection,
}

/// Connects to the cluster that a command's options select.
pub(crate) async fn connect(selector: &ClusterSelector) -> Result<Connection> {
    Ok(select(selector).await?.connection)
}

/// Like [`connect`], but also returns the cluster's servers and CA.
pub(crate) async fn select(selector: &ClusterSelector) -> Result<Selected> {
    match select_known(selector).await? {
        Some(selected) => Ok(selected),
        None => no_cluster(selector),
    }
}

/// Like [`select`], but returns `None` if the files name no cluster.
pub(crate) async fn select_known(selector: &ClusterSelector) -> Result<Option<Selected>> {
    // A user's kubeconfig never falls back to the data directory, which has the administrator's
    // token.
    let mut selected = if let Some(user) = user_context(selector)? {
        check_expiry(&user.endpoint)?;
        let at = |server: &String| Endpoint {
            url: server.clone(),
            ..user.endpoint.clone()
        };
        let connection = Connection::to_endpoints(servers_in_order(&user.entry).map(at).collect())?;
        let entry = user.entry;
        Selected { entry, connection }
    } else if let Some(entry) = known_entry(selector).await? {
        let connection = Connection::to(&entry)?;
        Selected { entry, connection }
    } else {
        return Ok(None);
    };
    selected.connection.default_namespace = default_namespace(selector)?;
    // The user may paste a suggestion as it is, or add this command's selection to it.
    let pasted = default_namespace(&ClusterSelector::default()).ok();
    selected.connection.suggestions_use_default = selected.connection.default_namespace
        == DEFAULT_NAMESPACE
        && pasted.is_none_or(|namespace| namespace == DEFAULT_NAMESPACE);
    Ok(Some(selected))
}

/// Returns the namespace for a command without `--namespace`. As in kubectl, that is the namespace
/// of the cluster's context, however the command selects the cluster.
pub(crate) fn default_namespace(selector: &ClusterSelector) -> Result<String> {
    let file = selector.kubeconfig.as_deref();
    let namespace = match selector.data_dir.as_deref() {
        Some(directory) => kubeconfig::namespace_for(file, &Owner::new(Some(directory))),
        None => kubeconfig::namespace(&kubeconfig::Files::select(file)?)?,
    };
    Ok(namespace.unwrap_or_else(|| DEFAULT_NAMESPACE.into()))
}

/// Warns if the user's certificate expires soon, and fails if it has expired. A member would only
/// close the connection, which looks like a problem of the network.
fn check_expiry(endpoint: &Endpoint) -> Result<()> {
    // Some commands connect several times.
    static WARNING: Once = Once::new();
    let identity = endpoint.tls.identity.as_ref();
    let certificate = identity.and_then(|identity| identity.cert.first());
    match certificate.and_then(|der| Expiry::of(der, Clock::system().now().wall)) {
        Some(expiry @ Expiry::Past(_)) => bail!("{expiry}"),
        Some(expiry) => WARNING.call_once(|| note(&format!("warning: {expiry}"))),
        None => {}
    }
    Ok(())
}

fn user_context(selector: &ClusterSelector) -> Result<Option<UserContext>> {
    if selector.data_dir.is_some() {
        return Ok(None);
    }
    kubeconfig::user_context(&kubeconfig::Files::select(selector.kubeconfig.as_deref())?)
}

/// Returns the entry's own server, followed by the other members.
fn servers_in_order(entry: &Entry) -> impl Iterator<Item = &String> {
    let others = entry
        .servers
        .iter()
        .filter(|server| **server != entry.server);
    std::iter::once(&entry.server).chain(others)
}

/// Returns the administrator's connection details for a command's cluster. An explicit data
/// directory or kubeconfig takes precedence, followed by the default kubeconfig's context. If that
/// cluster does not respond, falls back to the default data directory.
pub(crate) async fn entry(selector: &ClusterSelector) -> Result<Entry> {
    if user_context(selector)?.is_some() {
        bail!(
            "this command needs the administrator's token, which the kubeconfig does not have; run it on a member with --data-dir"
        );
    }
    match known_entry(selector).await? {
        Some(entry) => Ok(entry),
        None => no_cluster(selector),
    }
}

/// Fails with the error for options and files that name no cluster.
fn no_cluster<T>(selector: &ClusterSelector) -> Result<T> {
    if let Some(data_dir) = &selector.data_dir {
        bail!(
            "no cluster is running in {}; start it with `coracle up --data-dir`",
            data_dir.display()
        );
    }
    let files = kubeconfig::Files::select(selector.kubeconfig.as_deref())?;
    bail!(
        "{files} has no context {:?}; start a cluster with `coracle up`",
        kubeconfig::CONTEXT
    )
}

/// Like [`entry`], but returns `None` if the files have no administrator's token for any cluster. A
/// corrupt file is still an error.
pub(crate) async fn known_entry(selector: &ClusterSelector) -> Result<Option<Entry>> {
    if let Some(data_dir) = &selector.data_dir {
        return entry_of(data_dir);
    }
    let files = kubeconfig::Files::select(selector.kubeconfig.as_deref())?;
    let context = kubeconfig::find(&files)?.into_iter().next();
    // The context may be missing or stale while a cluster runs in the default data directory.
    if selector.kubeconfig.is_none()
        && let Ok(data_dir) = default_data_dir()
        && let Some(here) = entry_of(&data_dir)?
    {
        let is_other = context
            .as_ref()
            .is_none_or(|(_, entry)| !entry.is_same(&here));
        let responds = match &context {
            Some((_, entry)) if is_other => Connection::to(entry)?.is_alive().await,
            _ => false,
        };
        if is_other && !responds && Connection::to(&here)?.is_alive().await {
            let explanation = match &context {
                Some((name, _)) => format!("the context {name:?} is not responding"),
                None => format!("{files} has no Coracle context"),
            };
            note(&format!(
                "{explanation}: using the cluster in {}, at {}",
                data_dir.display(),
                here.server
            ));
            return Ok(Some(here));
        }
    }
    Ok(context.map(|(_, entry)| entry))
}

impl Connection {
    /// Creates an in-process client.
    pub(crate) fn in_process(cluster: &Cluster) -> Self {
        Self {
            transports: Arc::new([Transport::InProcess(cluster.api())]),
            servers: Vec::new(),
            last: Arc::default(),
            default_namespace: DEFAULT_NAMESPACE.into(),
            suggestions_use_default: true,
        }
    }

    /// Creates an HTTPS client that uses whichever member responds. It does not connect yet.
    pub(crate) fn to(entry: &Entry) -> Result<Self> {
        let endpoints = servers_in_order(entry).map(|server| endpoint(server, entry));
        Self::to_endpoints(endpoints.collect::<Result<_>>()?)
    }

    /// Creates a client that tries these servers in order.
    pub(crate) fn to_endpoints(endpoints: Vec<Endpoint>) -> Result<Self> {
        let servers = endpoints.iter().map(|it| it.url.clone()).collect();
        let transports = endpoints
            .into_iter()
            .map(|endpoint| Ok(Transport::Network(Box::new(HttpClient::new(endpoint)?))))
            .collect::<Result<_>>()?;
        Ok(Self {
            transports,
            servers,
            last: Arc::default(),
            default_namespace: DEFAULT_NAMESPACE.into(),
            suggestions_use_default: true,
        })
    }

    /// Returns the namespace for a command without `--namespace`.
    pub(crate) fn default_namespace(&self) -> &str {
        &self.default_namespace
    }

    /// Returns a flag such as ` -n shop` for a suggested command. It is empty only for `default`,
    /// and only if the context would not send that command to another namespace.
    pub(crate) fn namespace_flag(&self, namespace: &str) -> String {
        if namespace == DEFAULT_NAMESPACE && self.suggestions_use_default {
            return String::new();
        }
        format!(" -n {namespace}")
    }

    /// Creates a client for only the member that the entry names.
    pub(crate) fn to_one(entry: &Entry) -> Result<Self> {
        Self::to(&Entry {
            servers: Vec::new(),
            ..entry.clone()
        })
    }

    /// Returns the URL of the member that responded last.
    pub(crate) fn server(&self) -> &str {
        self.servers
            .get(self.last.load(Ordering::Relaxed))
            .map_or("", String::as_str)
    }

    /// Returns the host of the member that responded last, which is where its node ports are open.
    pub(crate) fn host(&self) -> &str {
        host_of(self.server())
    }

    /// Asks a member to explain an object's state.
    pub(crate) async fn why(
        &self,
        kind: &str,
        namespace: &str,
        name: &str,
    ) -> Result<coracle_why::Explanation> {
        let object = ExplainParameters {
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        self.call(Explain, &object, &()).await
    }

    /// Calls a route of Coracle's own API. On failure, the error is the message of the returned
    /// Status.
    pub(crate) async fn call<O: Operation>(
        &self,
        operation: O,
        parameters: &O::Parameters,
        body: &RequestOf<O>,
    ) -> Result<ResponseOf<O>> {
        let response = self.call_unchecked(operation, parameters, body).await?;
        decode::<O>(response)
    }

    /// Like [`Self::call`], but returns any response as it is.
    pub(crate) async fn call_unchecked<O: Operation>(
        &self,
        operation: O,
        parameters: &O::Parameters,
        body: &RequestOf<O>,
    ) -> Result<Response<Bytes>> {
        let request = request_for(operation, parameters, body)?;
        collect(self.dispatch(request).await?).await
    }

    /// Like [`Self::call`], but streams the response's body to `take`.
    pub(crate) async fn download<O: Operation>(
        &self,
        operation: O,
        parameters: &O::Parameters,
        body: &RequestOf<O>,
        mut take: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let request = request_for(operation, parameters, body)?;
        self.receive(request, |data| take(data).map(|()| true))
            .await
    }

    /// Like [`Self::call`], but streams the request's body from a file.
    pub(crate) async fn upload<O: Operation<Request: Payload<Value = Bytes>>>(
        &self,
        operation: O,
        parameters: &O::Parameters,
        file: Upload,
    ) -> Result<ResponseOf<O>> {
        let mut request = request_for(operation, parameters, &Bytes::new())?;
        request
            .headers_mut()
            .insert(CONTENT_LENGTH, file.length.into());
        *request.body_mut() = Content::File(file);
        decode::<O>(collect(self.dispatch(request).await?).await?)
    }

    /// Sends a request to the member that responded last. Tries another member only if connecting
    /// fails, because then nothing was sent.
    async fn dispatch(&self, request: Request<Content>) -> Result<Response<Body>> {
        let first = self.last.load(Ordering::Relaxed);
        let mut failed = None;
        for offset in 0..self.transports.len() {
            let at = (first + offset) % self.transports.len();
            // The TLS handshake makes this future large.
            match Box::pin(self.transports[at].send(request.clone())).await {
                Ok(response) => {
                    self.last.store(at, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(error) => {
                    let is_unsent = matches!(error, SendError::Connect(_));
                    failed.get_or_insert(error);
                    if !is_unsent {
                        break;
                    }
                }
            }
        }
        Err(failed.map_or_else(|| anyhow!("the cluster has no address"), Into::into))
    }

    /// Returns whether the process responds, even if it is not ready.
    pub(crate) async fn is_alive(&self) -> bool {
        let request = self.send(Method::GET, "/livez", None, Vec::new());
        matches!(
            tokio::time::timeout(Duration::from_secs(2), request).await,
            Ok(Ok((200, _)))
        )
    }

    /// Returns whether the process has begun to stop, or `None` if it does not respond.
    pub(crate) async fn is_stopping(&self) -> Option<bool> {
        let request = self.send(Method::GET, "/readyz/shutdown", None, Vec::new());
        match tokio::time::timeout(Duration::from_secs(2), request).await {
            // A failed check has this code. Any other response is no reason to wait for a stop.
            Ok(Ok((code, _))) => Some(code == 500),
            _ => None,
        }
    }

    /// Returns whether the member responds and reports that it is ready.
    pub(crate) async fn is_ready(&self) -> bool {
        let request = self.send(Method::GET, "/readyz", None, Vec::new());
        matches!(
            tokio::time::timeout(Duration::from_secs(2), request).await,
            Ok(Ok((200, _)))
        )
    }

    /// Sends a request to the Kubernetes API. Returns the status code and the whole body.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        content_type: Option<&str>,
        body: Vec<u8>,
    ) -> Result<(u16, Vec<u8>)> {
        let mut head = head(method, path);
        if let Some(content_type) = content_type {
            head = head.header(CONTENT_TYPE, content_type);
        }
        let response = collect(self.dispatch(finish(head, body.into())?).await?).await?;
        Ok((response.status().as_u16(), response.into_body().into()))
    }

    /// Like [`Self::send`], but for JSON. On failure, the error is the message of the returned
    /// Status.
    pub(crate) async fn json(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: &Value,
    ) -> Result<(u16, Value)> {
        let body = if body.is_null() {
            Vec::new()
        } else {
            body.to_string().into_bytes()
        };
        let (code, body) = self.send(method, path, Some(content_type), body).await?;
        Ok((code, parse_json(code, &body)?))
    }

    /// Fetches an object or a list.
    pub(crate) async fn get(&self, path: &str) -> Result<Value> {
        Ok(self
            .json(Method::GET, path, "application/json", &Value::Null)
            .await?
            .1)
    }

    /// Fetches a path, and returns only the response's headers.
    pub(crate) async fn headers(&self, path: &str) -> Result<HeaderMap> {
        let request = finish(head(Method::GET, path), Bytes::new())?;
        let response = collect(self.dispatch(request).await?).await?;
        check(&response)?;
        Ok(response.into_parts().0.headers)
    }

    /// Streams a response body to `take` until it ends or `take` returns `false`.
    pub(crate) async fn stream(
        &self,
        path: &str,
        mut take: impl FnMut(&[u8]) -> bool,
    ) -> Result<()> {
        let request = finish(head(Method::GET, path), Bytes::new())?;
        self.receive(request, |data| Ok(take(data))).await
    }

    async fn receive(
        &self,
        request: Request<Content>,
        mut take: impl FnMut(&[u8]) -> Result<bool>,
    ) -> Result<()> {
        let response = self.dispatch(request).await?;
        if response.status() != 200 {
            return check(&collect(response).await?);
        }
        let mut body = response.into_body();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(incomplete)?;
            if let Some(data) = frame.data_ref()
                && !take(data)?
            {
                break;
            }
        }
        Ok(())
    }
}

/// Returns the path that lists the pods that match the `spec.selector` of a workload or a Service.
pub(crate) fn selected_pods(namespace: &str, selector: &Value) -> Result<String> {
    let selector = LabelSelector::of_workload(selector)?.to_string();
    Ok(format!(
        "/api/v1/namespaces/{}/pods?labelSelector={}",
        encode(namespace),
        encode(&selector)
    ))
}

/// Returns the host of a server URL. An IPv6 address keeps its brackets.
pub(crate) fn host_of(server: &str) -> &str {
    let address = server.trim_start_matches("https://");
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Returns the endpoint of one member, with the administrator's credentials.
fn endpoint(server: &str, entry: &Entry) -> Result<Endpoint> {
    let mut cas = Vec::new();
    // An entry without a CA trusts no server, but may name one that speaks plain HTTP.
    if !entry.ca_certificate.is_empty() {
        let ca = CaCertificates::from_pem(entry.ca_certificate.as_bytes()).map_err(|_| {
            anyhow!("the cluster's certificate is damaged; `coracle up` writes the context again")
        })?;
        cas.push(ca);
    }
    Ok(Endpoint {
        url: server.to_owned(),
        tls: TlsClient {
            trust: Trust::CaCertificates(cas),
            identity: None,
            alpn: Alpn::None,
        },
        tls_server_name: None,
        headers: HeaderMap::from_iter([(AUTHORIZATION, bearer(&entry.token)?)]),
    })
}

/// The `Authorization` header for a token.
pub(crate) fn bearer(token: &str) -> Result<HeaderValue> {
    let mut value = HeaderValue::try_from(format!("Bearer {token}"))
        .context("the token contains a character that is not valid in an HTTP header")?;
    value.set_sensitive(true);
    Ok(value)
}

fn head(method: Method, target: &str) -> request::Builder {
    Request::builder()
        .method(method)
        .uri(target)
        .header(USER_AGENT, AGENT)
}

fn finish(head: request::Builder, body: Bytes) -> Result<Request<Content>> {
    head.body(Content::Bytes(body))
        .context("cannot build the request")
}

fn request_for<O: Operation>(
    operation: O,
    parameters: &O::Parameters,
    body: &RequestOf<O>,
) -> Result<Request<Content>> {
    let target = operation.target(parameters);
    let mut head = head(O::ROUTE.method.clone(), &target).header(ACCEPT, "application/json");
    if let Some(content) = O::Request::content() {
        head = head.header(CONTENT_TYPE, content.media_type);
    }
    finish(head, O::Request::encode(body))
}

async fn collect(response: Response<Body>) -> Result<Response<Bytes>> {
    let (head, body) = response.into_parts();
    let body = body.collect().await.map_err(incomplete)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

fn incomplete(error: Box<dyn std::error::Error + Send + Sync>) -> anyhow::Error {
    anyhow::Error::from_boxed(error).context("the server's response is incomplete")
}

/// Turns a failed response into the message of its Status.
pub(crate) fn check(response: &Response<Bytes>) -> Result<()> {
    if response.status().is_success() {
        return Ok(());
    }
    parse_json(response.status().as_u16(), response.body()).map(drop)
}

/// Decodes an operation's response, or returns the failure's message as an error.
pub(crate) fn decode<O: Operation>(response: Response<Bytes>) -> Result<ResponseOf<O>> {
    check(&response)?;
    O::Response::decode(response.into_body()).context("cannot read the server's response")
}

/// Parses a JSON response, or returns the failure's message as an error.
pub(crate) fn parse_json(code: u16, body: &[u8]) -> Result<Value> {
    if (200..300).contains(&code) {
        return Ok(serde_json::from_slice(body).unwrap_or(Value::Null));
    }
    let message = match serde_json::from_slice::<Failure>(body) {
        Ok(failure) => failure.message,
        Err(_) => format!("the server returned status {code}"),
    };
    Err(Refusal { code, message }.into())
}

/// The one field of a Status that webhooks and other servers can be relied on to send.
#[derive(serde::Deserialize)]
struct Failure {
    message: String,
}

/// A response that reports a failure.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Refusal {
    pub(crate) code: u16,
    message: String,
}

/// Percent-encodes a name in a path, or a query value.
pub(crate) fn encode(text: &str) -> String {
    coracle_api::codec::percent::encode(text, "-._~/:")
}
