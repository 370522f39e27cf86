//! A function's view of its container and pod.

use std::collections::BTreeMap;
use std::future::poll_fn;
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

use crate::error::ExecError;
use crate::exec::ExecHandler;
use crate::instance::{Instance, owner_of};
use crate::ports::{Unreported, exited_error};
use crate::{BoxError, Connection, HttpClient, Listener, connection, http_client, server};

/// The delay before a failed connection attempt returns. Without it a retry loop would never yield,
/// so nothing could stop it or advance a paused clock.
const REFUSAL_WAIT: Duration = Duration::from_millis(10);

/// A handle to a function's container: its arguments, environment, files, log, network and
/// termination signal. Clones refer to the same container.
///
/// `std::env`, `std::fs`, `println!` and tokio's sockets still act on the host process. Only the
/// methods of this type act on the pod.
#[derive(Clone)]
pub struct Context(pub(crate) Arc<Instance>);

impl fmt::Debug for Context {
    /// Omits the environment, which may contain secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("pod", &self.pod_name())
            .field("container", &self.container_name())
            .finish()
    }
}

impl Context {
    /// Returns the container's `command` and `args`. If there is no `command`, the first element is
    /// the container's name, because argument parsers expect a program name.
    pub fn args(&self) -> &[String] {
        &self.0.args
    }

    /// Returns one of the container's environment variables. The host's variables are not visible.
    pub fn env(&self, name: &str) -> Option<&str> {
        self.envs()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value)
    }

    /// Iterates over the container's environment variables, including `HOSTNAME` and the variables
    /// for Services.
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

    /// The labels that the pod had when the container started.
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

    /// Reads a whole file from a volume or from the container's private root. A relative path is
    /// resolved against `workingDir`.
    ///
    /// # Errors
    ///
    /// Fails if the path is not a regular file, escapes its volume through a link, or is protected.
    /// The error includes the path.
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
    /// Fails in the same cases as [`Self::read`], and if the file is not valid UTF-8.
    pub async fn read_to_string(&self, path: &str) -> io::Result<String> {
        let invalid =
            |error| io::Error::new(io::ErrorKind::InvalidData, format!("{path}: {error}"));
        String::from_utf8(self.read(path).await?).map_err(invalid)
    }

    /// Creates a file in an existing directory, or replaces the file's contents. In a replicated
    /// volume, it returns when they are durable.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::read`], and with `ReadOnlyFilesystem` if the mount or
    /// root is read-only.
    pub async fn write(&self, path: &str, contents: impl Into<Vec<u8>>) -> io::Result<()> {
        let contents = contents.into();
        self.with_file(path, move |mounts, path| {
            match mounts.locate(path, Access::Follow)? {
                found if found.read_only => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
                found => found.write(&contents),
            }
        })
        .await
    }

    /// Translates a path in the container to a path on the host, for `std::fs` and for libraries
    /// that take a path.
    ///
    /// The result is valid while the container runs. Access through it bypasses `readOnly` and the
    /// protected paths, so do not use it to walk a `hostPath` volume.
    ///
    /// # Errors
    ///
    /// Fails if the parent directory is missing, or if the path currently escapes its volume or is
    /// protected. Returns `Unsupported` in a replicated volume, whose files have no such path.
    pub fn host_path(&self, path: &str) -> io::Result<PathBuf> {
        self.0
            .files
            .mounts
            .host_path(&self.absolute(path)?)
            .map_err(|error| named(path, &error))
    }

    fn absolute(&self, path: &str) -> io::Result<PathBuf> {
        if self.0.exited.is_cancelled() {
            return Err(exited_error());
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
        let absolute_path = self.absolute(path)?;
        let owner = owner_of(&self.0.sandbox);
        let entered = poll_fn(|cx| self.0.gate.poll_enter(cx.waker())).await;
        // The call outlives a poll, so it takes the permission to its thread.
        let call = move || {
            let _entered = entered;
            work(&mounts, &absolute_path)
        };
        self.0
            .environment
            .blocking(&owner, call)
            .await?
            .map_err(|error| named(path, &error))
    }

    /// Listens on a TCP port of the pod; 0 picks a free one. Two pods may use the same port.
    ///
    /// Without a readiness probe, the container is ready once it waits for a connection on one of
    /// its `containerPort`s.
    ///
    /// # Errors
    ///
    /// Returns `AddrInUse` if a container of this pod is already listening on the port.
    pub fn listen(&self, port: u16) -> io::Result<Listener> {
        let Instance {
            ports,
            spec,
            exited,
            environment,
            ..
        } = &*self.0;
        let mut listener = ports.listen(&spec.id, exited, port)?;
        // Only a declared `containerPort` counts toward readiness.
        if spec.ports.contains(&port) {
            listener.unreported = Some(Unreported {
                host: Arc::clone(&environment.host),
                id: spec.id.clone(),
            });
        }
        Ok(listener)
    }

    /// Serves a tower service, such as an axum router, on a port of the pod: HTTP/1.1 with
    /// upgrades, and HTTP/2 without TLS.
    ///
    /// On the termination signal, this closes the port, finishes the requests in flight and
    /// returns. Each request's extensions contain this context and axum's
    /// `ConnectInfo<SocketAddr>`. If the service fails or panics, the client gets a 500 and the
    /// error is logged.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::listen`].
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
        // Register for the termination signal before the first client can connect.
        self.0.termination();
        server::serve(self.clone(), self.listen(port)?, server::boxed(service)).await;
        Ok(())
    }

    /// Opens a TCP connection from the pod to a Service, a pod, `localhost` or an external host.
    /// NetworkPolicies apply.
    ///
    /// # Errors
    ///
    /// Fails if the name does not resolve, a policy forbids the connection, or the other end
    /// refuses it (`ConnectionRefused`), has no route (`HostUnreachable`) or does not respond
    /// (`TimedOut`).
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<Connection> {
        let Instance {
            environment,
            spec,
            exited,
            ..
        } = &*self.0;
        let dialing = async {
            environment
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
        let dialed = exited
            .run_until_cancelled(dialing)
            .await
            .ok_or_else(exited_error);
        let connected = dialed.and_then(|dialed| connection(dialed, exited));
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
    /// Once it has called this method, the function gets the pod's grace period to return after the
    /// signal. The node then drops it, with exit code 137. A function that never calls this method
    /// is terminated immediately, with exit code 143.
    pub fn termination(&self) -> impl Future<Output = ()> + Send + use<> {
        let requested = self.0.termination().clone();
        let exited = self.0.exited.clone();
        // Also complete when the container exits, or a task outside it would wait forever.
        exited
            .run_until_cancelled_owned(requested.cancelled_owned())
            .map(drop)
    }

    /// Reports whether the container is ready, in addition to its probes. The default is `true`.
    pub fn set_ready(&self, ready: bool) {
        let mut reported_ready = self.0.is_ready.lock();
        if std::mem::replace(&mut *reported_ready, ready) != ready {
            self.0
                .environment
                .host
                .event(RuntimeEvent::ReadinessReported {
                    id: self.0.spec.id.clone(),
                    ready,
                });
        }
    }

    /// Spawns a task as part of the container. The task is dropped when the container exits, and a
    /// panic in the task crashes the container.
    ///
    /// Prefer this to `tokio::spawn`, whose tasks outlive the container.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(Box::pin(task));
    }

    /// Sets the handler for `kubectl exec` and for `exec` probes and hooks, all of which fail
    /// without one. A later call replaces the handler.
    ///
    /// The handler receives the command and its arguments. `Ok` becomes standard output with exit
    /// code 0, and `Err` becomes standard error with exit code 1.
    pub fn on_exec<F, E>(&self, handler: impl Fn(Vec<String>) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: fmt::Display,
    {
        let failed = |error: E| ExecError::Handler(format!("{error:#}"));
        let mut handler = Some(ExecHandler(Arc::new(move |command| {
            let running = handler(command);
            Box::pin(async move { running.await.map_err(failed) })
        })));
        let mut current = self.0.exec.lock();
        // A handler stored after the exit would never be removed, and could keep the instance alive
        // through a context that it owns.
        if !self.0.exited.is_cancelled() {
            std::mem::swap(&mut *current, &mut handler);
        }
    }
}

fn named(path: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{path}: {error}"))
}

/// A container's standard output or standard error, for use with `writeln!` or a logging library.
/// Writes never wait for a reader, and never fail.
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
