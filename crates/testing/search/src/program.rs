//! A controller in another process. Each start gets its own socket and kubeconfig, so the server
//! knows which process a request comes from.

use std::fs::OpenOptions;
use std::io::{self, BufRead as _, BufReader, PipeReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api::{Method, Request, UserInfo};
use coracle_member::config::ClusterConfig;
use coracle_member::member_set::TestListener;
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_os::process::ProcessGroup;
use coracle_server::fault::injector::{Injector, Record, Recorded};
use futures_util::FutureExt as _;
use serde_json::json;
use tempfile::TempDir;
use tokio::time::sleep;

use super::controller::{Instance, Link, Start};
use super::pace::Pace;
use super::plans::is_bookkeeping;
use super::run::{Scenario, StartCluster};

/// In an argument, these stand for the path of the kubeconfig and for a free port.
const KUBECONFIG: &str = "{kubeconfig}";
const PORT: &str = "{port}";
/// Where clients look for a kubeconfig in the home directory.
const KUBECONFIG_IN_HOME: &str = ".kube/config";
/// The variables that would lead a client to another cluster, or to the user's settings. If the
/// search itself runs in a pod, clients would prefer that pod's cluster.
const REMOVED_VARIABLES: [&str; 7] = [
    "KUBERNETES_SERVICE_HOST",
    "KUBERNETES_SERVICE_PORT",
    "KUBERNETES_MASTER",
    "XDG_CONFIG_HOME",
    "XDG_DATA_HOME",
    "HOMEDRIVE",
    "HOMEPATH",
];

/// How long the last lines of a process may take to arrive.
const OUTPUT_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of lines that are kept of one process, and the length at which one is split.
const LINES_MAX: usize = 5_000;
const LINE_BYTES_MAX: u64 = 1_000;
/// How long the token of a ServiceAccount is valid: one day, which is longer than any run.
const TOKEN_SECONDS: u32 = 86_400;

/// A program that finds its cluster through a kubeconfig.
#[derive(Debug)]
pub struct Program {
    pub path: String,
    pub arguments: Vec<String>,
    /// How long a search waits for a new process to begin its work.
    pub start_timeout: Duration,
    /// Gets each line as soon as the program prints it.
    pub echo: Option<fn(&str)>,
}

/// A running program.
struct Process {
    group: ProcessGroup,
    /// The thread that records the program's output.
    reader: JoinHandle<()>,
}

impl Program {
    /// Creates a scenario without steps, on the real clock.
    pub fn into_scenario(self, fake_nodes: usize) -> Scenario {
        let start_cluster: StartCluster = Box::new(move |seed| {
            let config = ClusterConfig {
                nodes: Some(0),
                fake_nodes,
                seed: Some(seed),
                ..ClusterConfig::default()
            };
            coracle_member::start::start(config).boxed_local()
        });
        // The cluster is not quiet while a process starts, and a step can have three starts: the
        // first one, and one after each of two faults.
        let mut pace = Pace::REAL;
        pace.quiet_wait = pace.quiet_wait.max(self.start_timeout.saturating_mul(3));
        let program = Arc::new(self);
        let start: Start = Arc::new(move |instance| Arc::clone(&program).run(instance).boxed());
        Scenario::new(pace, start_cluster, start)
    }

    async fn run(self: Arc<Self>, instance: Instance) -> ClusterResult<String> {
        let link = &instance.link;
        let listener = link.connector.listen(instance.info())?;
        let token = token(link).await?;
        let home = make_home(&listener, &token, link.namespace())
            .map_err(|source| failure("cannot write a kubeconfig", &source))?;
        let place = link.injector.end();
        let Process { mut group, reader } = self
            .spawn(home.path(), &link.injector)
            .map_err(|source| failure(&format!("cannot start {}", self.path), &source))?;
        let status = tokio::select! {
            biased;
            status = exit_of(&mut group) => status,
            Err(error) = self.await_start(&instance, place) => return Err(error),
            () = listener.serving => return Err(Error::new(ErrorKind::Stopped, "the cluster has stopped")),
        };
        let status = status.map_err(|source| failure("cannot wait for the program", &source))?;
        // The output ends only once the program's children are gone too.
        drop(group);
        let rest = async move {
            while !reader.is_finished() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(OUTPUT_WAIT, rest).await;
        let words = match status.code() {
            Some(code) => format!("exits with {code}"),
            None => format!("is terminated ({status})"),
        };
        // No fault can have happened yet, so the program would fail in the same way again.
        if !has_any_request(&link.injector) {
            let message = format!("{} {words} before its first request", self.path);
            return Err(Error::new(ErrorKind::Failed, message));
        }
        Ok(words)
    }

    /// Keeps the cluster from counting as quiet until a new process has begun its work. `place` is
    /// the position in the journal at which it started.
    async fn await_start(&self, instance: &Instance, place: usize) -> ClusterResult<()> {
        let injector = &instance.link.injector;
        tokio::select! {
            biased;
            () = first_request(instance, place) => return Ok(()),
            () = injector.wait(self.start_timeout) => {}
        }
        let message = format!(
            "{} has not begun its work within {:?}; if it needs longer, raise --start-timeout",
            self.path, self.start_timeout
        );
        if !has_any_request(injector) {
            return Err(Error::new(ErrorKind::Timeout, message));
        }
        // A fault may be the reason, so the comparison decides whether this is a bug.
        injector.note(message);
        Ok(())
    }

    fn spawn(&self, home: &Path, injector: &Arc<Injector>) -> io::Result<Process> {
        let (output, writer) = io::pipe()?;
        let mut command = Command::new(&self.path);
        for name in REMOVED_VARIABLES {
            command.env_remove(name);
        }
        if let Some(packages) = python_user_base() {
            command.env("PYTHONUSERBASE", packages);
        }
        let kubeconfig = home.join(KUBECONFIG_IN_HOME);
        command
            .args(expand(&self.arguments, &kubeconfig)?)
            .env("KUBECONFIG", &kubeconfig)
            // A program that ignores that variable must not find the user's real cluster.
            .env("HOME", home)
            .env("USERPROFILE", home)
            // Python buffers its output to a pipe, and would lose it in a crash.
            .env("PYTHONUNBUFFERED", "1")
            .stdin(Stdio::null())
            .stdout(writer.try_clone()?)
            .stderr(writer);
        let group = ProcessGroup::spawn(&mut command)?;
        let injector = Arc::clone(injector);
        let echo = self.echo;
        let reader = std::thread::Builder::new()
            .name("program-output".into())
            .spawn(move || record_output(output, &injector, echo))?;
        Ok(Process { group, reader })
    }
}

/// Returns where `pip install --user` has put packages, which Python derives from the home
/// directory on Linux.
fn python_user_base() -> Option<PathBuf> {
    if !cfg!(target_os = "linux") || std::env::var_os("PYTHONUSERBASE").is_some() {
        return None;
    }
    Some(std::env::home_dir()?.join(".local"))
}

fn failure(what: &str, source: &io::Error) -> Error {
    Error::new(ErrorKind::Runtime, format!("{what}: {source}"))
}

/// Returns a bearer token for the link's user.
async fn token(link: &Link) -> ClusterResult<String> {
    let server = link.connector.server();
    let Some(account) = &link.account else {
        return Ok(server.api.keyring().identity().token.clone());
    };
    let path = format!(
        "/api/v1/namespaces/{}/serviceaccounts/{}/token",
        account.namespace, account.name
    );
    let body = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "spec": {"expirationSeconds": TOKEN_SECONDS},
    });
    let request = Request::new(Method::Post, path, UserInfo::admin("admin")).json(body);
    let response = server.api.respond(request).await;
    if let Some(status) = response.failure() {
        return Err(status.into());
    }
    let issued = response.value();
    let token = issued["status"]["token"].as_str().unwrap_or_default();
    Ok(token.to_owned())
}

/// Creates a home directory with a kubeconfig that only this user can read.
fn make_home(listener: &TestListener, token: &str, namespace: &str) -> io::Result<TempDir> {
    let cluster = json!({
        "server": format!("https://{}", listener.address),
        "certificate-authority-data": STANDARD.encode(&listener.ca),
    });
    let context = json!({"cluster": "search", "user": "controller", "namespace": namespace});
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "search", "cluster": cluster}],
        "users": [{"name": "controller", "user": {"token": token}}],
        "contexts": [{"name": "search", "context": context}],
        "current-context": "search",
    });
    let home = TempDir::with_prefix("coracle-home-")?;
    let path = home.path().join(KUBECONFIG_IN_HOME);
    std::fs::create_dir(home.path().join(".kube"))?;
    let mut file = coracle_os::private::open(OpenOptions::new().write(true), &path)?;
    file.write_all(format!("{config:#}\n").as_bytes())?;
    Ok(home)
}

/// Replaces the placeholders in arguments. Each placeholder for a port gets a different one.
fn expand(arguments: &[String], kubeconfig: &Path) -> io::Result<Vec<String>> {
    // The system could hand out a port again as soon as its socket is closed.
    let mut reserved = Vec::new();
    let mut expanded = Vec::new();
    for argument in arguments {
        let mut argument = argument.clone();
        while argument.contains(PORT) {
            let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            let port = socket.local_addr()?.port();
            argument = argument.replacen(PORT, &port.to_string(), 1);
            reserved.push(socket);
        }
        expanded.push(argument.replace(KUBECONFIG, &kubeconfig.to_string_lossy()));
    }
    Ok(expanded)
}

fn has_any_request(injector: &Injector) -> bool {
    let (journal, _) = injector.journal(0);
    journal.iter().any(|record| record.exchange().is_some())
}

/// Waits until the journal, from `place` on, shows that an instance has begun its work.
async fn first_request(instance: &Instance, mut place: usize) {
    let injector = &instance.link.injector;
    // A restarted leader first waits for its own Lease to expire. Among several replicas, however,
    // one may never do anything else.
    let is_one_of_several = instance.replica.is_some();
    loop {
        let (records, end) = injector.journal(place);
        place = end;
        let has_begun = records.iter().filter_map(Record::exchange).any(|exchange| {
            exchange.replica == instance.replica
                && (is_one_of_several || !is_bookkeeping(&exchange.subject))
        });
        if has_begun {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn exit_of(group: &mut ProcessGroup) -> io::Result<ExitStatus> {
    loop {
        if let Some(status) = group.try_wait()? {
            return Ok(status);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Copies a process's output to the journal. It keeps reading beyond the limit, because a full pipe
/// would block the process.
fn record_output(output: PipeReader, injector: &Injector, echo: Option<fn(&str)>) {
    let mut output = BufReader::new(output);
    let mut count = 0;
    loop {
        let mut bytes = Vec::new();
        let mut limited = (&mut output).take(LINE_BYTES_MAX);
        if !matches!(limited.read_until(b'\n', &mut bytes), Ok(1..)) {
            return;
        }
        let line = String::from_utf8_lossy(&bytes).trim_end().to_owned();
        if let Some(echo) = echo {
            echo(&line);
        }
        count += 1;
        if count <= LINES_MAX {
            injector.record(Recorded::Output(line));
        } else if count == LINES_MAX + 1 {
            let notice = format!("(only the first {LINES_MAX} lines of a process are kept)");
            injector.record(Recorded::Output(notice));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_placeholder_gets_the_kubeconfig_or_its_own_port() {
        let arguments = ["--config={kubeconfig}", "{port},{port}"].map(String::from);
        let expanded = expand(&arguments, Path::new("config")).unwrap();
        assert_eq!(expanded[0], "--config=config");
        let (one, other) = expanded[1].split_once(',').unwrap();
        assert_ne!(one.parse::<u16>().unwrap(), other.parse::<u16>().unwrap());
    }
}
