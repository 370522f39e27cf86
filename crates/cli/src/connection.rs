//! A connection to a running cluster, either in-process or over HTTPS with credentials from the
//! kubeconfig or the data directory.

mod list;
pub(crate) mod local;
mod restores;
#[cfg(test)]
pub(crate) mod testing;
mod transport;
mod upload;
mod watch;

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use clap::Args as ClapArgs;
use coracle::Cluster;
use coracle::cli::{Clock, Expiry};
use coracle_client::{Body, Client, RequestOf, ResponseOf, get, request_for};
use coracle_outbound::{Alpn, CaCertificates, TlsClient, Trust};
use coracle_routes::table::{Explain, Wait};
use coracle_routes::types::{ApplyParameters, ExplainParameters};
use coracle_routes::{Operation, Payload};
use http::header::{AUTHORIZATION, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use tower::service_fn;

use crate::endpoint::{Endpoint, bearer};
use crate::kubeconfig::{self, Entry, Owner, UserContext};
use crate::terminal::note;
use crate::{caller, server_file};
use transport::Members;

pub(crate) use coracle_client::{JSON, check, decode, encode};
pub(crate) use upload::Upload;
pub(crate) use watch::{RETRY, Watch, json_lines, list_of_one};

/// macOS uses different data directories, even for root.
const MACOS: bool = cfg!(target_os = "macos");
/// The namespace that applies if neither the command nor the kubeconfig's context names one.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";

/// The largest response that a command collects, which the list of all objects fits into.
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// How long a member may take to answer a health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// The options that select a cluster.
#[derive(Clone, Debug, Default, ClapArgs)]
#[command(next_help_heading = "Cluster selection")]
pub(crate) struct ClusterSelector {
    /// Select the cluster by its data directory instead of the kubeconfig context `coracle`
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// The kubeconfig file to use instead of $KUBECONFIG or ~/.kube/config
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
}

/// A cluster's client, with what a command knows about the cluster from its options.
#[derive(Clone)]
pub(crate) struct Connection {
    client: Client<anyhow::Error>,
    /// `None` for an in-process connection.
    members: Option<Arc<Members>>,
    default_namespace: String,
    /// Whether a suggested command, which selects no cluster, works in `default`.
    suggestions_use_default: bool,
}

impl Deref for Connection {
    type Target = Client<anyhow::Error>;

    fn deref(&self) -> &Self::Target {
        &self.client
    }
}

/// Returns a directory of root's own home under `sudo`, given its path on Linux.
fn in_home_of_root(path: &str) -> Option<PathBuf> {
    let path = if MACOS {
        "Library/Application Support"
    } else {
        path
    };
    Some(caller::home_of_root()?.join(path))
}

/// The default data directory.
pub(crate) fn default_data_dir() -> Result<PathBuf> {
    let directory = in_home_of_root(".local/share")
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
    // macOS and Windows use one directory for both settings and data, so `coracle/keys` would end
    // up inside the data directory.
    let name = if cfg!(target_os = "linux") {
        "coracle/keys"
    } else {
        "coracle-keys"
    };
    Some(
        in_home_of_root(".config")
            .or_else(dirs::config_local_dir)?
            .join(name),
    )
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
    fn new(client: Client<anyhow::Error>, members: Option<Arc<Members>>) -> Self {
        Self {
            client,
            members,
            default_namespace: DEFAULT_NAMESPACE.into(),
            suggestions_use_default: true,
        }
    }

    /// Creates an in-process client.
    pub(crate) fn in_process(cluster: &Cluster) -> Self {
        let client = coracle::cli::client::<coracle::Error>(cluster);
        let transport = service_fn(move |request| client.send(with_agent(request)));
        Self::new(Client::new(transport, RESPONSE_BYTES_MAX), None)
    }

    /// Creates an HTTPS client that uses whichever member responds. It does not connect yet.
    pub(crate) fn to(entry: &Entry) -> Result<Self> {
        let endpoints = servers_in_order(entry).map(|server| endpoint(server, entry));
        Self::to_endpoints(endpoints.collect::<Result<_>>()?)
    }

    /// Creates a client that tries these servers in order.
    pub(crate) fn to_endpoints(endpoints: Vec<Endpoint>) -> Result<Self> {
        let members = Arc::new(Members::new(endpoints)?);
        let shared = Arc::clone(&members);
        let transport = service_fn(move |request| Arc::clone(&shared).send(with_agent(request)));
        Ok(Self::new(
            Client::new(transport, RESPONSE_BYTES_MAX),
            Some(members),
        ))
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
        self.members.as_deref().map_or("", Members::last_url)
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

    /// Calls a route, and streams the response's body to `take`.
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

    /// Calls a route over the network, and streams the request's body from a file.
    pub(crate) async fn upload<O: Operation<Request: Payload<Value = Bytes>>>(
        &self,
        operation: O,
        parameters: &O::Parameters,
        file: Upload,
    ) -> Result<ResponseOf<O>> {
        let (head, _) = request_for(operation, parameters, &Bytes::new())?.into_parts();
        let response = self.send(file.request(head)).await?;
        Ok(decode::<O>(self.collect(response).await?)?)
    }

    /// Streams a response body to `take` until it ends or `take` returns `false`.
    pub(crate) async fn stream(
        &self,
        path: &str,
        mut take: impl FnMut(&[u8]) -> bool,
    ) -> Result<()> {
        self.receive(get(path)?, |data| Ok(take(data))).await
    }

    /// Fails if the member lacks the routes of this version. A command that needs them only after
    /// its first change asks beforehand. A member that has the wait refuses this empty one with 400.
    pub(crate) async fn check_is_current(&self) -> Result<()> {
        let nothing = ApplyParameters::default();
        let response = self.call_unchecked(Wait, &nothing, &Bytes::new()).await?;
        ensure!(
            !matches!(response.status().as_u16(), 403 | 404),
            "the member at {} is older than this command, so nothing was changed\n\
             Install this version on its machine and restart it there: coracle down && coracle up -d",
            self.server()
        );
        Ok(())
    }

    /// Returns whether the process responds, even if it is not ready.
    pub(crate) async fn is_alive(&self) -> bool {
        self.health("/livez").await == Some(StatusCode::OK)
    }

    /// Returns whether the process has begun to stop, or `None` if it does not respond.
    pub(crate) async fn is_stopping(&self) -> Option<bool> {
        // A failed check has this code. Any other response is no reason to wait for a stop.
        Some(self.health("/readyz/shutdown").await? == StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// Returns whether the member responds and reports that it is ready.
    pub(crate) async fn is_ready(&self) -> bool {
        self.health("/readyz").await == Some(StatusCode::OK)
    }

    async fn health(&self, path: &str) -> Option<StatusCode> {
        let response = tokio::time::timeout(HEALTH_TIMEOUT, self.fetch(get(path).ok()?));
        Some(response.await.ok()?.ok()?.status())
    }
}

/// Names the CLI as the user agent. A member without quorum still serves its reads, because they
/// come from a person.
fn with_agent(mut request: Request<Body>) -> Request<Body> {
    let agent = HeaderValue::from_static(concat!("coracle/", env!("CARGO_PKG_VERSION")));
    request.headers_mut().insert(USER_AGENT, agent);
    request
}

/// Returns the status code with which a server has refused a request.
pub(crate) fn refusal_code(error: &anyhow::Error) -> Option<u16> {
    Some(error.downcast_ref::<coracle::Error>()?.status()?.code)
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
