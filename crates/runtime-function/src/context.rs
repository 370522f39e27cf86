//! What a function has of its container and its pod.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use coracle_runtime::{Destination, LogStream, RuntimeEvent};
use coracle_sandbox::invocation::absolute;
use coracle_sandbox::volume::{Access, Mounts};
use futures_util::FutureExt as _;
use http::{Request, Response};
use hyper::body::Incoming;

use crate::exec::ExecHandler;
use crate::instance::Instance;
use crate::ports::has_ended;
use crate::{BoxError, Connection, HttpClient, Listener, connection, http_client, lock, server};

/// How long a failed connection takes. A loop of retries would otherwise never yield, so nothing
/// could stop it or advance a paused clock.
const REFUSAL_WAIT: Duration = Duration::from_millis(10);

/// A function's container: its arguments, environment, files, log, network and termination signal.
/// A clone is the same container.
///
/// `std::env`, `std::fs`, `println!` and tokio's sockets still belong to the host's process. Only
/// these methods lead into the pod.
#[derive(Clone)]
pub struct Context(pub(crate) Arc<Instance>);

impl fmt::Debug for Context {
    /// Without the environment, which may have secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("pod", &self.pod_name())
            .field("container", &self.container_name())
            .finish()
    }
}

impl Context {
    /// The container's `command` and `args`. Without a `command`, the first element is the
    /// container's name, as parsers expect.
    pub fn args(&self) -> &[String] {
        &self.0.args
    }

    /// A variable of the container's environment. The host's own variables are not among them.
    pub fn env(&self, name: &str) -> Option<&str> {
        self.envs()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value)
    }

    /// The names and values of the container's environment, `HOSTNAME` and the variables of
    /// Services included.
    pub fn envs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .env
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// The container's name in its pod.
    pub fn container_name(&self) -> &str {
        &self.0.spec.id.container
    }

    /// The pod's name.
    pub fn pod_name(&self) -> &str {
        &self.0.sandbox.name
    }

    /// The pod's namespace.
    pub fn namespace(&self) -> &str {
        &self.0.sandbox.namespace
    }

    /// The name of the pod's node.
    pub fn node_name(&self) -> &str {
        &self.0.spec.pod.node
    }

    /// The pod's labels at the container's start.
    pub fn labels(&self) -> &BTreeMap<String, String> {
        &self.0.spec.pod.labels
    }

    /// The pod's address in the cluster.
    pub fn address(&self) -> IpAddr {
        self.0.sandbox.address
    }

    /// Writes one line to the container's standard output, for `kubectl logs`.
    pub fn log(&self, line: impl fmt::Display) {
        self.0
            .log(LogStream::Stdout, format!("{line}\n").as_bytes());
    }

    /// The container's standard output.
    pub fn stdout(&self) -> Log {
        Log(self.clone(), LogStream::Stdout)
    }

    /// The container's standard error.
    pub fn stderr(&self) -> Log {
        Log(self.clone(), LogStream::Stderr)
    }

    /// Reads a whole file of a volume, or of the container's private root. A relative path starts
    /// at `workingDir`.
    ///
    /// # Errors
    ///
    /// When the path is no regular file, leaves its volume through a link, or is protected. The
    /// error names the path.
    pub async fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        self.with_file(path, |mounts, path| {
            let mut bytes = Vec::new();
            io::Read::read_to_end(
                &mut mounts.locate(path, Access::Follow)?.open_file()?,
                &mut bytes,
            )?;
            Ok(bytes)
        })
        .await
    }

    /// Reads a whole file as text.
    ///
    /// # Errors
    ///
    /// As [`Self::read`], and when the file is not UTF-8.
    pub async fn read_to_string(&self, path: &str) -> io::Result<String> {
        let invalid =
            |error| io::Error::new(io::ErrorKind::InvalidData, format!("{path}: {error}"));
        String::from_utf8(self.read(path).await?).map_err(invalid)
    }

    /// Creates a file in an existing folder, or replaces its contents.
    ///
    /// # Errors
    ///
    /// As [`Self::read`], and with `ReadOnlyFilesystem` for a read-only mount or root.
    pub async fn write(&self, path: &str, contents: impl Into<Vec<u8>>) -> io::Result<()> {
        let contents = contents.into();
        self.with_file(path, move |mounts, path| {
            match mounts.locate(path, Access::Follow)? {
                found if found.read_only => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
                found => found.dir.write(found.name, contents),
            }
        })
        .await
    }

    /// The place of a container's path on this machine, for `std::fs` and for libraries that take a
    /// path.
    ///
    /// The place is valid while the container runs. Calls on it bypass `readOnly` and the protected
    /// paths, so do not walk a `hostPath`.
    ///
    /// # Errors
    ///
    /// When the path's folder is missing, or the path leaves its volume or is protected at this
    /// moment.
    pub fn host_path(&self, path: &str) -> io::Result<PathBuf> {
        self.0
            .files
            .mounts
            .host_path(&self.absolute(path)?)
            .map_err(|error| named(path, &error))
    }

    fn absolute(&self, path: &str) -> io::Result<PathBuf> {
        if self.0.ended.is_cancelled() {
            return Err(has_ended());
        }
        let start = self
            .0
            .spec
            .working_dir
            .as_deref()
            .filter(|_| !path.starts_with('/'))
            .unwrap_or_default();
        Ok(absolute(&format!("{start}/{path}")).into())
    }

    async fn with_file<T: Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(&Mounts, &Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let mounts = Arc::clone(&self.0.files.mounts);
        let whole = self.absolute(path)?;
        self.0
            .around
            .threads
            .spawn_blocking(move || work(&mounts, &whole))
            .await?
            .map_err(|error| named(path, &error))
    }

    /// Listens on a TCP port of the pod; 0 picks a free one. Two pods may use the same port.
    ///
    /// Without a readiness probe, the container is ready once it listens on one of its
    /// `containerPort`s.
    ///
    /// # Errors
    ///
    /// `AddrInUse` when a container of the pod has the port.
    pub fn listen(&self, port: u16) -> io::Result<Listener> {
        let Instance {
            ports,
            spec,
            ended,
            around,
            ..
        } = &*self.0;
        let listener = ports.listen(&spec.id, ended, port)?;
        if spec.ports.contains(&port) {
            around.host.event(RuntimeEvent::Listening {
                id: spec.id.clone(),
            });
        }
        Ok(listener)
    }

    /// Serves a tower service, such as an axum router, on a port of the pod: HTTP/1.1 with
    /// upgrades, and HTTP/2 without TLS.
    ///
    /// At the termination signal it closes the port, finishes the open requests and returns. A
    /// request's extensions have this context and axum's `ConnectInfo<SocketAddr>`. An error or a
    /// panic of the service is a 500, and a line in the log.
    ///
    /// # Errors
    ///
    /// As [`Self::listen`].
    pub async fn serve<S, B>(&self, port: u16, service: S) -> io::Result<()>
    where
        S: tower::Service<
                Request<Incoming>,
                Response = Response<B>,
                Error: Into<BoxError>,
                Future: Send,
            >,
        S: Clone + Send + 'static,
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        // The signal is handled before the first client can connect.
        self.0.termination();
        server::serve(self.clone(), self.listen(port)?, server::boxed(service)).await;
        Ok(())
    }

    /// Opens a TCP connection as the pod, to a Service, a pod, `localhost` or a host outside.
    /// NetworkPolicies apply.
    ///
    /// # Errors
    ///
    /// When nothing has the name, a policy forbids the connection, or the other end refuses it
    /// (`ConnectionRefused`).
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<Connection> {
        let Instance {
            around,
            spec,
            ended,
            ..
        } = &*self.0;
        let dialing = async {
            around
                .host
                .connect(
                    &spec.id.pod,
                    Destination {
                        host: host.to_owned(),
                        port,
                    },
                )
                .await
        };
        let dialed = ended
            .run_until_cancelled(dialing)
            .await
            .ok_or_else(has_ended);
        let connected = dialed.and_then(|dialed| connection(dialed, ended));
        if connected.is_err() {
            tokio::time::sleep(REFUSAL_WAIT).await;
        }
        connected
    }

    /// An HTTP client that connects as [`Self::connect`] does.
    pub fn http_client(&self) -> HttpClient {
        let context = self.clone();
        http_client(move |Destination { host, port }| {
            let context = context.clone();
            Box::pin(async move { context.connect(&host, port).await })
        })
    }

    /// Completes when the node asks the container to stop: the counterpart of SIGTERM.
    ///
    /// From this call on, the function has the pod's grace period to return. Then the node drops
    /// it, with exit code 137. A function that never asked for the signal ends at once, with 143.
    pub fn termination(&self) -> impl Future<Output = ()> + Send + use<> {
        let asked = self.0.termination().clone();
        let ended = self.0.ended.clone();
        // A task outside the container would otherwise wait for ever.
        ended
            .run_until_cancelled_owned(asked.cancelled_owned())
            .map(drop)
    }

    /// Reports whether the container is ready, in addition to its probes. Before any report it
    /// counts as ready.
    pub fn set_ready(&self, ready: bool) {
        let mut said = lock(&self.0.is_ready);
        if std::mem::replace(&mut *said, ready) != ready {
            self.0.around.host.event(RuntimeEvent::ReadinessSaid {
                id: self.0.spec.id.clone(),
                ready,
            });
        }
    }

    /// Runs a task as a part of the container. The container's end drops it, and its panic crashes
    /// the container.
    ///
    /// A task of `tokio::spawn` would outlive the container.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(Box::pin(task));
    }

    /// Answers `kubectl exec`, and probes and hooks of the kind `exec`. Without a handler they
    /// fail. A later call replaces the handler.
    ///
    /// The handler gets the command and its arguments. `Ok` is the output with exit code 0, and
    /// `Err` the error output with 1.
    pub fn on_exec<F, E>(&self, handler: impl Fn(Vec<String>) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: fmt::Display,
    {
        let text = |answer: Result<String, E>| answer.map_err(|error| format!("{error:#}"));
        let mut handler = Some(ExecHandler(Arc::new(move |command| {
            let running = handler(command);
            Box::pin(async move { text(running.await) })
        })));
        let mut current = lock(&self.0.exec);
        if !self.0.ended.is_cancelled() {
            std::mem::swap(&mut *current, &mut handler);
        }
    }
}

fn named(path: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{path}: {error}"))
}

/// An output of a container, for `writeln!` and for a logging library. A write never waits for a
/// reader, and never fails.
#[derive(Clone, Debug)]
pub struct Log(Context, LogStream);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.0.log(self.1, bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
