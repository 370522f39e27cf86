//! The state that a member's handlers, tasks and node share, and the path of a request through it.

use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};

use coracle_api::{Request, Response, Status};
use coracle_apiserver::{Callout, Heartbeats, ServerOptions, TunnelSpec};
use coracle_base::{Now, Rng};
use coracle_disk::{BackupPieces, BackupSource};
use coracle_engine::{Answer, RequestHandler, Step, Waited};
use coracle_network::DataPlane;
use coracle_network::services::OpenPorts;
use coracle_raft::MemberId;
use coracle_store::View;
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::attendance::Origin;
use crate::audit::AuditLog;
use crate::auth::Authenticator;
use crate::brain::Message;
use crate::clock::Clock;
use crate::extensions::Extensions;
use crate::http::dashboard::Sessions;
use crate::http::fair::{PriorityLevels, Turn};
use crate::images::Images;
use crate::join::Gate;
use crate::key_values::KeyValues;
use crate::logs::LogStore;
use crate::metrics::Metrics;
use crate::node::Nodes;
use crate::peers::Peers;
use crate::reconciler::Reconciler;
use crate::replica::{Replica, stopping};
use crate::tls::Authority;

/// An order to the embedding program about one of its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Stop it.
    Stop(MemberId),
    /// Start it again.
    Start(MemberId),
}

/// Authentication, admission and limits for clients and joining machines.
#[derive(Debug)]
pub(crate) struct Access {
    pub(crate) authenticator: Authenticator,
    pub(crate) sessions: Sessions,
    pub(crate) authority: Authority,
    /// The bounds on requests.
    pub(crate) requests: PriorityLevels,
    /// Bounds the WebAssembly images in memory, which are too large for [`crate::Limits::body_bytes`].
    pub(crate) image_uploads: Semaphore,
    /// The log of requests, where one is wanted.
    pub(crate) audit: Option<Arc<AuditLog>>,
    /// Lets other machines join, where the cluster can have more.
    pub(crate) gate: Option<Gate>,
}

/// The program that a member runs in, with all its members.
#[derive(Debug)]
pub(crate) struct Program {
    /// The queue of orders to the embedding program.
    pub(crate) orders: mpsc::Sender<Order>,
    /// Whether it has one member.
    pub(crate) is_single: bool,
    /// The ports that its members hold for Services.
    pub(crate) open_ports: Arc<OpenPorts>,
    /// The reason of the first member that failed.
    pub(crate) failure: Arc<OnceLock<String>>,
    /// Cancelled when every member stops.
    pub(crate) shutdown: CancellationToken,
}

/// The state that the parts of a member share.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) clock: Clock,
    pub(crate) origin: Origin,
    pub(crate) rng: Arc<Mutex<Rng>>,
    pub(crate) options: Arc<ServerOptions>,
    pub(crate) access: Access,
    pub(crate) backup: BackupSource,
    pub(crate) replica: Arc<Replica>,
    pub(crate) views: watch::Receiver<View>,
    /// Whether this member was removed from the cluster.
    pub(crate) removed: AtomicBool,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) peers: Arc<Peers>,
    pub(crate) nodes: Arc<Nodes>,
    /// The address of this member's node, where others reach it.
    pub(crate) node_address: watch::Sender<Option<IpAddr>>,
    /// The ways to pods and Services.
    pub(crate) data_plane: Arc<DataPlane>,
    /// The ways to webhooks and aggregated API servers.
    pub(crate) extensions: Extensions,
    pub(crate) images: Arc<Images>,
    pub(crate) logs: Arc<LogStore>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) program: Program,
    /// Cancelled when this member stops.
    pub(crate) shutdown: CancellationToken,
    /// The guests' key-value writes in flight.
    pub(crate) key_values: KeyValues,
}

impl Process {
    /// The time.
    pub(crate) fn now(&self) -> Now {
        self.clock.now()
    }

    /// The newest view.
    pub(crate) fn view(&self) -> View {
        self.views.borrow().clone()
    }

    /// A generator of its own for one request or task.
    pub(crate) fn fork_rng(&self) -> Rng {
        self.rng.lock().expect("nothing panics while it draws").fork()
    }

    /// The handles for a controller that needs IO.
    pub(crate) fn reconciler(&self) -> Reconciler {
        let (views, leads) = (self.views.clone(), self.replica.leads.clone());
        let (api, metrics) = (Arc::clone(&self.data_plane.api), Arc::clone(&self.metrics));
        Reconciler { views, leads, api, metrics, shutdown: self.shutdown.clone() }
    }

    /// Stops this member after a fatal error, and the process if it has no other member.
    pub(crate) fn fail(&self, why: String) {
        tracing::error!(why, "a member stops");
        let _ = self.program.failure.set(why);
        self.shutdown.cancel();
        if self.program.is_single {
            self.program.shutdown.cancel();
        }
    }

    /// Takes a request to its end, or to the stream that it turns into. `turn` is the slot that a client over a socket holds.
    pub(crate) async fn answer(&self, request: Request, turn: Option<&mut Turn>) -> Answer {
        self.answer_in_term(request, None, turn).await
    }

    async fn answer_in_term(&self, request: Request, term: Option<u64>, mut turn: Option<&mut Turn>) -> Answer {
        let (replica, server) = (&*self.replica, (&self.options, &self.heartbeats));
        let (mut handler, mut step) =
            RequestHandler::start(replica, server, self.now(), request, term, self.fork_rng());
        loop {
            let waited = match step {
                Step::Done(answer) => return answer,
                Step::Wait(wait) => replica.wait(wait).await,
                Step::Call(Callout::Usage) => Waited::Called(Ok(self.usage().await)),
                Step::Call(Callout::Webhooks(calls)) => match self.call_webhooks(&calls, turn.as_deref_mut()).await {
                    Ok(outcomes) => Waited::Webhooks(outcomes),
                    Err(status) => return Answer::Response(status.into()),
                },
                Step::Call(callout) => Waited::Called(self.access.authenticator.answer(callout)),
            };
            step = handler.resume(replica, self.now(), waited);
        }
    }

    /// The usage of the cluster's nodes, this process's first.
    async fn usage(&self) -> serde_json::Value {
        let mut usages = self.nodes.usage.all();
        usages.extend(self.peers.usage().await);
        serde_json::json!(usages)
    }

    /// A backup of everything that was acknowledged before now, in pieces; sealed with the keys to the data, or with a passphrase.
    pub(crate) async fn save(&self, passphrase: Option<String>) -> Result<BackupPieces, Status> {
        self.replica.read().await?;
        let (reply, state) = oneshot::channel();
        self.replica.brain.send(Message::State(reply)).await;
        let (view, place) = state.await.map_err(|_| stopping())?;
        let (source, now) = (self.backup.clone(), self.now().wall);
        let saved =
            tokio::task::spawn_blocking(move || crate::backup::save(&source, &view, place, now, passphrase.as_deref()));
        let saved = saved.await.map_err(|error| Status::internal(format!("the backup was not made: {error}")))?;
        saved.map_err(|error| Status::bad_request(error.to_string()))
    }

    /// The same for a request that must end in a whole response: those of nodes.
    ///
    /// The box keeps the request's large future out of each caller, an embedding program included.
    pub(crate) fn respond(&self, request: Request) -> BoxFuture<'_, Response> {
        Box::pin(async move { self.answer(request, None).await.into_response() })
    }

    /// The same for a request of the control plane: its transactions count in the term of its lead only.
    pub(crate) async fn respond_in_term(&self, request: Request, term: u64) -> Response {
        if request.path == coracle_api::scale_to_zero::IDLE_TIMES_PATH {
            return crate::data_plane::idle_times(self).await;
        }
        let read = (request.method == coracle_api::Method::Get).then(|| request.clone());
        match (self.answer_in_term(request, Some(term), None).await, read) {
            (Answer::Tunnel(TunnelSpec::Aggregated { backend, .. }), Some(read)) => {
                self.read_aggregated(backend, &read).await
            }
            (answer, _) => answer.into_response(),
        }
    }
}
