//! A connection to a running cluster: in the process, or over HTTPS as the kubeconfig or the data
//! directory says.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use http::header::USER_AGENT;
use http::{Method, Request};
use http_body_util::BodyExt as _;
use kube::Client;
use kube::client::Body;
use kube::config::{AuthInfo, Config};
use serde_json::Value;

use crate::args::Which;
use crate::kubeconfig::{
    Entry, {self},
};
use crate::terminal::note;
use crate::{caller, server_file};

/// macOS has other data folders, also for root.
const MACOS: bool = cfg!(target_os = "macos");
/// This program's user agent. A member without a majority answers its reads, because a person sent
/// them.
const AGENT: &str = concat!("coracle/", env!("CARGO_PKG_VERSION"));

/// A client of a cluster: of the member that is named, and of the others where that one does not
/// answer.
#[derive(Clone)]
pub(crate) struct Connection {
    clients: Vec<Client>,
    /// The URL of each; none in the process.
    servers: Vec<String>,
    /// Which of them answered last.
    last: Arc<AtomicUsize>,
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
    let folder = of_root
        .or_else(dirs::data_local_dir)
        .context("this user has no data directory; name one with --data-dir")?;
    Ok(folder.join("coracle"))
}

/// Refuses a data directory whose path is not UTF-8, because the kubeconfig and the volumes record
/// that path as text.
pub(crate) fn check_data_dir(directory: &Path) -> Result<()> {
    if let Ok(directory) = std::path::absolute(directory)
        && directory.to_str().is_none()
    {
        bail!(
            "the path {} is not UTF-8; name another directory with --data-dir",
            directory.display()
        );
    }
    Ok(())
}

/// Where the keys to new data directories are kept: not with the data.
pub(crate) fn key_dir() -> Option<PathBuf> {
    let of_root = caller::home_of_root().map(|home| {
        home.join(if MACOS {
            "Library/Application Support"
        } else {
            ".config"
        })
    });
    // macOS and Windows have one folder for settings and data, so `coracle/keys` would be inside
    // the data directory.
    let name = if cfg!(target_os = "linux") {
        "coracle/keys"
    } else {
        "coracle-keys"
    };
    Some(of_root.or_else(dirs::config_local_dir)?.join(name))
}

/// How to reach the member that runs on a data directory.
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

/// A client of the cluster that a command is about.
pub(crate) async fn connect(which: &Which) -> Result<Connection> {
    Connection::to(&entry(which).await?)
}

/// The entry of a command's cluster. A named data directory or kubeconfig comes first, then the
/// kubeconfig's context. If that cluster does not answer, the default data directory counts.
pub(crate) async fn entry(which: &Which) -> Result<Entry> {
    if let Some(entry) = known_entry(which).await? {
        return Ok(entry);
    }
    if let Some(data_dir) = &which.data_dir {
        bail!(
            "no cluster runs on {}; start it with `coracle up --data-dir`",
            data_dir.display()
        );
    }
    let path = kubeconfig::path(which.kubeconfig.as_deref())?;
    bail!(
        "{} has no context {:?}; start a cluster with `coracle up`",
        path.display(),
        kubeconfig::CONTEXT
    )
}

/// [`entry`], with `None` where the files name no cluster. A damaged file is an error.
pub(crate) async fn known_entry(which: &Which) -> Result<Option<Entry>> {
    if let Some(data_dir) = &which.data_dir {
        return entry_of(data_dir);
    }
    let path = kubeconfig::path(which.kubeconfig.as_deref())?;
    let context = kubeconfig::find(&path)?.into_iter().next();
    if which.kubeconfig.is_none()
        && let Ok(data_dir) = default_data_dir()
        && let Some(here) = entry_of(&data_dir)?
    {
        let is_other = context
            .as_ref()
            .is_none_or(|(_, entry)| !entry.is_same(&here));
        let answers = match &context {
            Some((_, entry)) if is_other => Connection::to(entry)?.is_alive().await,
            _ => false,
        };
        if is_other && !answers && Connection::to(&here)?.is_alive().await {
            let why = match &context {
                Some((name, _)) => format!("the context {name:?} does not answer"),
                None => format!("{} has no context of Coracle", path.display()),
            };
            note(&format!(
                "{why}: using the cluster of {}, at {}",
                data_dir.display(),
                here.server
            ));
            return Ok(Some(here));
        }
    }
    Ok(context.map(|(_, entry)| entry))
}

impl Connection {
    /// A client in the process.
    pub(crate) fn inside(client: Client) -> Self {
        Self {
            clients: vec![client],
            servers: Vec::new(),
            last: Arc::default(),
        }
    }

    /// A client over HTTPS, of whichever member answers. Nothing is sent yet.
    pub(crate) fn to(entry: &Entry) -> Result<Self> {
        let others = entry
            .servers
            .iter()
            .filter(|server| **server != entry.server);
        let servers: Vec<String> = std::iter::once(&entry.server)
            .chain(others)
            .cloned()
            .collect();
        let clients = servers
            .iter()
            .map(|server| client(server, entry))
            .collect::<Result<Vec<_>>>()?;
        Ok(Self {
            clients,
            servers,
            last: Arc::default(),
        })
    }

    /// A client of the one member that the entry names.
    pub(crate) fn to_one(entry: &Entry) -> Result<Self> {
        Self::to(&Entry {
            servers: Vec::new(),
            ..entry.clone()
        })
    }

    /// The URL of the member that answered last.
    pub(crate) fn server(&self) -> &str {
        self.servers
            .get(self.last.load(Ordering::Relaxed))
            .map_or("", String::as_str)
    }

    /// The host of that member, where its node ports are open.
    pub(crate) fn host(&self) -> &str {
        host_of(self.server())
    }

    /// A member's explanation of an object.
    pub(crate) async fn why(
        &self,
        kind: &str,
        namespace: &str,
        name: &str,
    ) -> Result<coracle::why::Explanation> {
        let [kind, namespace, name] = [kind, namespace, name].map(encode);
        let answer = self
            .get(&format!(
                "/coracle/v1/why?kind={kind}&namespace={namespace}&name={name}"
            ))
            .await?;
        serde_json::from_value(answer).context("the server's answer is not an explanation")
    }

    /// Sends a request to the member that answered last. Tries another if the connection fails,
    /// because then nothing was sent.
    async fn ask(
        &self,
        request: impl Fn() -> Result<Request<Body>>,
    ) -> Result<http::Response<Body>> {
        let first = self.last.load(Ordering::Relaxed);
        let mut failed = None;
        for offset in 0..self.clients.len() {
            let at = (first + offset) % self.clients.len();
            match self.clients[at].send(request()?).await {
                Ok(response) => {
                    self.last.store(at, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(error) => {
                    let unsent = is_unsent(&error);
                    failed.get_or_insert(error);
                    if !unsent {
                        break;
                    }
                }
            }
        }
        Err(failed.map_or_else(|| anyhow!("the cluster has no address"), unreachable))
    }

    /// Whether the process answers, ready or not.
    pub(crate) async fn is_alive(&self) -> bool {
        let asked = self.send(Method::GET, "/livez", None, Vec::new());
        matches!(
            tokio::time::timeout(Duration::from_secs(2), asked).await,
            Ok(Ok((200, _)))
        )
    }

    /// Whether the cluster answers, with the name that its certificate must have.
    pub(crate) async fn is_ready(&self) -> bool {
        let asked = self.send(Method::GET, "/readyz", None, Vec::new());
        matches!(
            tokio::time::timeout(Duration::from_secs(2), asked).await,
            Ok(Ok((200, _)))
        )
    }

    /// A request and its whole answer: the code and the body.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        content_type: Option<&str>,
        body: Vec<u8>,
    ) -> Result<(u16, Vec<u8>)> {
        // An image may be large, and the request is made again for each member that is tried.
        let body = Bytes::from(body);
        let request = || {
            let mut request = Request::builder()
                .method(method.clone())
                .uri(path)
                .header(USER_AGENT, AGENT);
            if path.starts_with("/coracle/") {
                request = request.header(http::header::ACCEPT, "application/json");
            }
            if let Some(content_type) = content_type {
                request = request.header(http::header::CONTENT_TYPE, content_type);
            }
            request
                .body(Body::from(body.clone()))
                .context("cannot build the request")
        };
        let response = self.ask(request).await?;
        let code = response.status().as_u16();
        let body = response
            .into_body()
            .collect()
            .await
            .context("the server's answer is incomplete")?;
        Ok((code, body.to_bytes().to_vec()))
    }

    /// The same for JSON; a failure is the message of its Status.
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
        Ok((code, answer(code, &body)?))
    }

    /// An object or a list.
    pub(crate) async fn get(&self, path: &str) -> Result<Value> {
        Ok(self
            .json(Method::GET, path, "application/json", &Value::Null)
            .await?
            .1)
    }

    /// An answer that is streamed, piece by piece, until `take` says that it is enough.
    pub(crate) async fn stream(
        &self,
        path: &str,
        mut take: impl FnMut(&[u8]) -> bool,
    ) -> Result<()> {
        let request = || {
            let request = Request::builder().uri(path).header(USER_AGENT, AGENT);
            request
                .body(Body::empty())
                .context("cannot build the request")
        };
        let mut take_all = |data: &[u8]| Ok(take(data));
        self.receive(request, &mut take_all).await
    }

    /// Sends a JSON body and streams the whole response to `take`.
    pub(crate) async fn download(
        &self,
        path: &str,
        body: &Value,
        mut take: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let request = || {
            let request = Request::builder().method(Method::POST).uri(path);
            request
                .body(Body::from(body.to_string().into_bytes()))
                .context("cannot build the request")
        };
        let mut take_all = |data: &[u8]| take(data).map(|()| true);
        self.receive(request, &mut take_all).await
    }

    async fn receive(
        &self,
        request: impl Fn() -> Result<Request<Body>>,
        take: &mut impl FnMut(&[u8]) -> Result<bool>,
    ) -> Result<()> {
        let response = self.ask(request).await?;
        let code = response.status().as_u16();
        let mut body = response.into_body();
        if code != 200 {
            let bytes = body
                .collect()
                .await
                .context("the server's answer is incomplete")?
                .to_bytes();
            answer(code, &bytes)?;
            return Ok(());
        }
        while let Some(frame) = body.frame().await {
            let frame = frame.context("the server's answer is incomplete")?;
            if let Some(data) = frame.data_ref()
                && !take(data)?
            {
                break;
            }
        }
        Ok(())
    }
}

/// The host in a server's URL, an IPv6 address with its brackets.
pub(crate) fn host_of(server: &str) -> &str {
    let address = server.trim_start_matches("https://");
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// A client of one member.
fn client(server: &str, entry: &Entry) -> Result<Client> {
    let uri = server
        .parse()
        .with_context(|| format!("{server:?} is not a valid server URL"))?;
    let mut config = Config::new(uri);
    config.root_cert = Some(certificates(&entry.ca_certificate)?);
    config.auth_info = AuthInfo {
        token: Some(entry.token.clone().into()),
        ..AuthInfo::default()
    };
    config.connect_timeout = Some(Duration::from_secs(5));
    // kube would repeat a refused request for minutes, also a write whose outcome is unknown. The
    // user needs the reason at once.
    config.default_retry = false;
    Client::try_from(config).context("cannot create an HTTP client")
}

/// Whether a request failed before anything of it was sent.
fn is_unsent(error: &kube::Error) -> bool {
    let mut cause: Option<&dyn std::error::Error> = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<hyper_util::client::legacy::Error>() {
            return error.is_connect();
        }
        cause = error.source();
    }
    false
}

fn unreachable(error: kube::Error) -> anyhow::Error {
    let mut cause: &dyn std::error::Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    anyhow!("the cluster cannot be reached: {cause}")
}

/// The value of a successful answer, or the message of a failure.
pub(crate) fn answer(code: u16, body: &[u8]) -> Result<Value> {
    let value: Value = serde_json::from_slice(body).unwrap_or(Value::Null);
    if (200..300).contains(&code) {
        return Ok(value);
    }
    match value["message"].as_str() {
        Some(message) => bail!("{message}"),
        None => bail!("the server answered {code}"),
    }
}

/// The DER bytes of PEM certificates.
fn certificates(pem: &str) -> Result<Vec<Vec<u8>>> {
    use base64::Engine as _;
    let mut found = Vec::new();
    for block in pem.split("-----BEGIN CERTIFICATE-----").skip(1) {
        let text: String = block
            .split("-----END")
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .collect();
        let der = base64::engine::general_purpose::STANDARD
            .decode(text)
            .context(
                "the cluster's certificate is damaged; `coracle up` writes the context again",
            )?;
        found.push(der);
    }
    Ok(found)
}

/// Percent-encodes a query's value.
pub(crate) fn encode(text: &str) -> String {
    coracle::api::codec::percent::encode(text, "-._~/:")
}
