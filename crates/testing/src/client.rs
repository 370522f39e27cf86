//! A client whose requests a test can inspect and disrupt, and the controller that uses it.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use coracle_member::member_set::Connector;
use coracle_replica::{ClusterResult, Error, ErrorKind};
use coracle_server::fault::injector::{Injector, Record};
use coracle_server::fault::{Fault, Subject};
use coracle_server::http::faults::{Broken, TestClientInfo};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::compare::Comparison;
use super::quiet::{self, NeverQuiet};

/// The simulated latency of each request. Without it, a loop of requests would keep a virtual clock
/// from advancing.
const LATENCY: Duration = Duration::from_millis(5);
/// The initial delay before a controller restarts. As with a kubelet, it doubles while the
/// controller keeps exiting on its own.
const RESTART_MIN: Duration = Duration::from_secs(1);
const RESTART_MAX: Duration = Duration::from_mins(5);

/// Starts a controller. The future resolves to the controller's formatted result.
pub type Start = Arc<dyn Fn(kube::Client) -> BoxFuture<'static, String> + Send + Sync>;

pub fn boxed<F>(controller: impl Fn(kube::Client) -> F + Send + Sync + 'static) -> Start
where
    F: Future<Output: fmt::Debug> + Send + 'static,
{
    Arc::new(move |client| {
        controller(client)
            .map(|result| format!("{result:?}"))
            .boxed()
    })
}

/// The message of a panic.
pub(super) fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no message")
}

/// An in-process admin client with its own [faults](Fault) and a record of its requests. Each
/// request takes 5 ms.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::{Cluster, ClusterClock, Fault};
/// # use k8s_openapi::api::core::v1::ServiceAccount;
/// # let cluster = Cluster::builder().clock(ClusterClock::Virtual).start().await?;
/// let jane = cluster.test_client("jane");
/// jane.inject(Fault::error(500).verb("list").resource("serviceaccounts"))?;
/// let accounts = kube::Api::<ServiceAccount>::default_namespaced(jane.client());
/// assert!(accounts.list(&Default::default()).await.is_err());
/// assert!(accounts.list(&Default::default()).await.is_ok());
/// assert_eq!(jane.take_requests()[0].to_string(), "list serviceaccounts: 500");
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a controller ends with its `TestClient`"]
pub struct TestClient {
    link: Link,
    /// Canceling the token stops the current run of the controller.
    controller: Option<(Arc<Mutex<CancellationToken>>, DropGuard)>,
    /// The position in the journal up to which the test has taken requests.
    taken: AtomicUsize,
}

#[derive(Clone, Debug)]
struct Link {
    connector: Connector,
    injector: Arc<Injector>,
    user: Arc<str>,
}

/// A resource request made by a [`TestClient`]. It displays as `patch deployments/status web: 200`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientRequest {
    /// The verb, as in RBAC.
    pub verb: &'static str,
    /// The plural resource name with its group and subresource, such as `deployments.apps/status`.
    pub resource: String,
    /// The namespace, or empty if the request names none.
    pub namespace: String,
    /// The object's name, or empty if the request names none.
    pub name: String,
    /// The HTTP status, or `None` if the client has not received a response.
    pub code: Option<u16>,
    /// Whether the request changed an object. Writing the values that are already stored changes
    /// nothing.
    pub has_changed: bool,
}

impl ClientRequest {
    /// Returns whether the request is a write.
    pub fn is_write(&self) -> bool {
        self.subject().is_write()
    }

    fn subject(&self) -> Subject {
        let Self {
            verb,
            resource,
            namespace,
            name,
            ..
        } = self.clone();
        Subject {
            verb,
            resource,
            namespace,
            name,
            ..Subject::default()
        }
    }
}

impl fmt::Display for ClientRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: {}",
            self.subject(),
            self.code
                .map_or_else(|| "no answer".into(), |code| code.to_string())
        )
    }
}

impl TestClient {
    /// A client that sends its requests as `user`, without a controller.
    #[doc(hidden)]
    pub fn new(connector: Connector, user: &str) -> Self {
        let link = Link {
            connector,
            injector: Arc::new(Injector::with_journal()),
            user: user.into(),
        };
        Self {
            link,
            controller: None,
            taken: AtomicUsize::new(0),
        }
    }

    #[doc(hidden)]
    pub fn running(mut self, start: Start) -> Self {
        let stop = CancellationToken::new();
        let current = Arc::new(Mutex::new(stop.child_token()));
        tokio::spawn(
            stop.clone()
                .run_until_cancelled_owned(self.link.clone().supervise(
                    start,
                    Arc::clone(&current),
                    stop.clone(),
                )),
        );
        self.controller = Some((current, stop.drop_guard()));
        self
    }

    pub(super) fn injector(&self) -> &Injector {
        &self.link.injector
    }

    /// Returns a `kube::Client` for this user. Unlike a client from a kubeconfig, it does not retry
    /// after a 429, 503 or 504.
    pub fn client(&self) -> kube::Client {
        self.link.client(None)
    }

    /// Adds a fault, which starts counting matching requests or events now. If several faults are
    /// due at once, the oldest one happens.
    ///
    /// # Errors
    ///
    /// Fails if the fault could never happen, because its resource is unknown, its verb does not
    /// apply, or it would crash a client that has no controller. Also fails beyond 256 faults.
    pub fn inject(&self, fault: Fault) -> ClusterResult<()> {
        let invalid = |message: String| Error::new(ErrorKind::Invalid, message);
        if fault.effect() == coracle_server::fault::Effect::Crash && self.controller.is_none() {
            return Err(invalid(
                "only a client of `Cluster::controller` can crash".into(),
            ));
        }
        if fault.steps.is_some() {
            return Err(invalid("only a search has steps".into()));
        }
        fault
            .checked(&self.link.connector.view().registry())
            .and_then(|fault| self.injector().inject(vec![fault]))
            .map_err(|error| invalid(error.to_string()))
    }

    /// Removes all faults, including those that currently affect watches.
    pub fn heal(&self) {
        self.injector().heal();
    }

    /// Stops the controller immediately. It restarts a second later without its in-memory state.
    /// Does nothing if there is no controller.
    pub fn restart(&self) {
        if let Some((current, _)) = &self.controller {
            current.lock().cancel();
        }
    }

    /// Returns the requests since the last call, oldest first. The client keeps the last 100,000
    /// requests and events.
    pub fn take_requests(&self) -> Vec<ClientRequest> {
        let (records, end) = self.injector().journal(self.taken.load(Ordering::Relaxed));
        self.taken.store(end, Ordering::Relaxed);
        let requests = records
            .iter()
            .filter_map(Record::exchange)
            .filter(|exchange| !exchange.subject.is_event());
        let public = requests.map(|exchange| {
            let Subject {
                verb,
                resource,
                namespace,
                name,
                ..
            } = exchange.subject.clone();
            let code = exchange.outcome.code;
            let has_changed = exchange.outcome.has_changed;
            ClientRequest {
                verb,
                resource,
                namespace,
                name,
                code,
                has_changed,
            }
        });
        public.collect()
    }

    /// Waits until `period` has passed without an object changing, a restart, or a delayed request.
    ///
    /// Events, Leases and changes that only affect timestamps do not count. Choose a period longer
    /// than the controller's retry delay.
    ///
    /// # Errors
    ///
    /// Fails if the wait takes longer than three periods plus ten minutes, or if the client repeats
    /// a request 500 times without a pause. The error names the changing objects or the request.
    pub async fn until_quiet(&self, period: Duration) -> ClusterResult<()> {
        self.until_quiet_by(period, &Comparison::default())
            .await
            .map_err(|error| Error::new(ErrorKind::Timeout, error.to_string()))
    }

    pub(super) async fn until_quiet_by(
        &self,
        period: Duration,
        comparison: &Comparison,
    ) -> Result<(), NeverQuiet> {
        quiet::wait(&self.link.connector, self.injector(), period, comparison).await
    }
}

impl Link {
    fn client(&self, controller: Option<CancellationToken>) -> kube::Client {
        let link = self.clone();
        let service = tower::service_fn(move |request| {
            link.clone().send(request, controller.clone()).boxed()
        });
        kube::Client::new(service, "default")
    }

    async fn send(
        self,
        mut request: http::Request<kube::client::Body>,
        controller: Option<CancellationToken>,
    ) -> std::io::Result<http::Response<Body>> {
        let ended = controller.clone().unwrap_or_default();
        request.extensions_mut().insert(TestClientInfo {
            injector: Arc::clone(&self.injector),
            controller,
        });
        let sent = async {
            tokio::time::sleep(LATENCY).await;
            // Once a request has arrived, the server finishes it even if the controller exits in
            // the meantime.
            if ended.is_cancelled() {
                None
            } else {
                Some(
                    self.connector
                        .send(None, &self.user, request.map(Body::new))
                        .await,
                )
            }
        };
        match sent.await.filter(|_| !ended.is_cancelled()) {
            // Hang forever, because a stopped controller's tasks must not react to errors that a
            // dead process would never see.
            None => std::future::pending().await,
            Some(response) if response.extensions().get::<Broken>().is_some() => {
                Err(std::io::ErrorKind::ConnectionReset.into())
            }
            Some(response) => Ok(response.map(|body| {
                Body::from_stream(body.into_data_stream().take_until(ended.cancelled_owned()))
            })),
        }
    }

    async fn supervise(
        self,
        start: Start,
        current: Arc<Mutex<CancellationToken>>,
        stop: CancellationToken,
    ) {
        let mut back_off = RESTART_MIN;
        loop {
            let process = current.lock().clone();
            let began = Instant::now();
            let run = AssertUnwindSafe(async { start(self.client(Some(process.clone()))).await })
                .catch_unwind();
            let ended = process.run_until_cancelled(run).await;
            // Cut off any tasks that the controller has spawned.
            process.cancel();
            // Reset the backoff after an injected crash or a long run.
            if ended.is_none() || began.elapsed() > 2 * RESTART_MAX {
                back_off = RESTART_MIN;
            }
            match ended {
                Some(Ok(result)) => self
                    .injector
                    .note(format!("the controller returns {result}")),
                Some(Err(panic)) => self
                    .injector
                    .note(format!("the controller panics: {}", panic_text(&*panic))),
                None => {}
            }
            self.injector.wait(back_off).await;
            back_off = (2 * back_off).min(RESTART_MAX);
            *current.lock() = stop.child_token();
            self.injector.note("the controller starts again".into());
        }
    }
}
