//! A member's API server without its transport: it steps a [`RequestHandler`] for each request, and
//! makes the handler's callouts.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::annotations::scale_to_zero::{IDLE_TIMES_PATH, IdleTimes};
use coracle_api::{Request, Response, Status};
use coracle_apiserver::{Callout, Heartbeats, ServerOptions, TunnelSpec};
use coracle_base::Rng;
use coracle_credentials::auth::Authenticator;
use coracle_credentials::identity::Identity;
use coracle_credentials::keyring::{Client, Credential, Keyring, TokenPublisher, Trust};
use coracle_engine::credentials::KeyHolder;
use coracle_engine::membership::handover::{Handover, HandoverStep};
use coracle_engine::update::{Guarded, Update};
use coracle_engine::worker::{Call, is_own_pod};
use coracle_engine::{
    Published, QuorumLoss, Readiness, Reply, RequestHandler, Requester, Step, Waited,
};
use coracle_member_handle::replica::{Replica, no_calls};
use coracle_network::DataPlane;
use coracle_network::traffic::ServiceTraffic;
use coracle_node_driver::image_copies::ImageReplicator;
use coracle_node_driver::key_values::KeyValues;
use coracle_node_driver::node::{MemberApi, Nodes, ShutdownScope};
use coracle_node_driver::volumes::Volumes;
use coracle_peers::Peers;
use coracle_peers::transfer::Link;
use coracle_raft::{MemberId, Membership};
use coracle_routes::types::{StopReport, VolumeList};
use coracle_store::View;
use coracle_volume_driver::{Unsaved, VolumeHost, list_volumes};
use futures_util::future::{BoxFuture, join};
use parking_lot::Mutex;

use crate::databases::Databases;
use crate::extensions::Extensions;
use crate::http::fair::Turn;
use crate::http::faults::WebhookFaults;

/// How often a stopping member looks whether its pods have moved.
const HANDOVER_POLL: Duration = Duration::from_millis(20);

/// Serves the requests of clients, nodes and controllers.
#[derive(Debug)]
pub struct ApiServer {
    pub replica: Arc<Replica>,
    pub options: Arc<ServerOptions>,
    pub heartbeats: Heartbeats,
    pub rng: Arc<Mutex<Rng>>,
    pub keyring: Arc<Keyring>,
    pub authenticator: Authenticator,
    /// The client for webhooks and aggregated API servers.
    pub extensions: Extensions,
    pub data_plane: Arc<DataPlane>,
    pub key_values: Arc<KeyValues>,
    pub databases: Databases,
    /// The data sources for the metrics API.
    pub nodes: Arc<Nodes>,
    pub peers: Arc<Peers>,
    /// Set once the member is ready to stop.
    pub unsaved: tokio::sync::OnceCell<Vec<Unsaved>>,
    /// What the handover has to tell the user, apart from unsaved data.
    pub handover_report: Mutex<StopReport>,
}

/// Returns the requester for a client, whose writes depend on its credential.
pub(crate) fn requester(credential: Option<&Credential>) -> Requester {
    credential
        .cloned()
        .map_or(Requester::Unconditional, Requester::Client)
}

impl Published for ApiServer {
    fn readiness(&self) -> Readiness {
        self.replica.readiness()
    }

    fn view(&self) -> View {
        self.replica.view()
    }

    fn last_view(&self) -> View {
        self.replica.last_view()
    }

    fn quorum_loss(&self) -> Option<QuorumLoss> {
        self.replica.quorum_loss()
    }
}

impl KeyHolder for ApiServer {
    type Keys = Identity;

    fn trust(&self) -> Arc<Trust> {
        self.keyring.trust()
    }

    fn raft_group(&self) -> Membership {
        self.replica.raft_group()
    }
}

impl ApiServer {
    /// Returns an independent random number generator for one request or task.
    pub fn fork_rng(&self) -> Rng {
        self.rng.lock().fork()
    }

    fn link(&self) -> Link {
        let remote = Arc::clone(&self.peers);
        Link {
            node: self.data_plane.node.clone(),
            replica: Arc::clone(&self.replica),
            remote,
        }
    }

    /// Returns this member's handle to the cluster's imported images.
    pub fn copies(&self) -> ImageReplicator {
        ImageReplicator {
            link: self.link(),
            nodes: Arc::clone(&self.nodes.images),
        }
    }

    /// Returns this member's handle to the files of the cluster's volumes.
    pub fn volumes(&self) -> Volumes {
        Volumes {
            link: self.link(),
            nodes: Arc::clone(&self.nodes.volumes),
            replicated: Arc::clone(&self.nodes.replicated),
            pods: Arc::clone(&self.nodes),
        }
    }

    /// Returns the host of this member's copies of replicated volumes, if it can have any.
    pub fn volume_host(&self) -> Option<Arc<VolumeHost>> {
        self.nodes.replicated.of(&self.data_plane.node)
    }

    /// Lists the replicated volumes with the live state of their copies. It takes at most two
    /// seconds.
    pub fn list_volumes(&self) -> BoxFuture<'_, VolumeList> {
        let view = self.replica.view();
        Box::pin(list_volumes(view, &self.nodes.replicated, &self.peers))
    }

    /// Prepares an orderly stop while the other members keep running. They take over this member's
    /// leadership, pods and volumes.
    pub fn hand_over(&self) -> BoxFuture<'_, Vec<Unsaved>> {
        self.prepare_stop_once(Box::pin(async {
            self.warn_if_majority_ends();
            // This comes first, so that one leader sees the handover through.
            self.replica.hand_over().await;
            // The clients of the shared address must finish before pods with data stop.
            self.hand_over_address().await;
            let node = &self.data_plane.node;
            let must_move_first = Handover::must_move_first(node, &self.replica.local_view());
            let unsaved = if must_move_first {
                self.move_pods().await;
                self.release_claims().await
            } else {
                // Saving begins at once, because the machine may be about to switch off.
                join(self.move_pods(), self.release_claims()).await.1
            };
            // This repeats the killed pods with data, and adds none.
            self.nodes.stop_pods(node, ShutdownScope::All).await;
            if let Some(host) = self.volume_host() {
                host.hand_over().await;
            }
            // Another stopping member may have passed the leadership back.
            self.replica.hand_over().await;
            unsaved
        }))
    }

    /// Announces the stop, and waits for a limited time until the pods without data have moved.
    async fn move_pods(&self) {
        let node = &self.data_plane.node;
        let started = tokio::time::Instant::now();
        let next_step = || {
            let handover = Handover {
                node,
                has_lost_quorum: self.replica.quorum_loss().is_some(),
                waited: started.elapsed(),
            };
            handover.next_step(&self.replica.local_view())
        };
        if matches!(next_step(), HandoverStep::Wait(_)) && !self.nodes.announce_stop(node) {
            return;
        }
        let mut logged = None;
        while !self.replica.shutdown.is_cancelled() {
            match next_step() {
                HandoverStep::Wait(Some(progress)) if logged.as_ref() != Some(&progress) => {
                    tracing::info!(target: "coracle::handover", "{node}: {progress}");
                    logged = Some(progress);
                }
                HandoverStep::Wait(_) => tokio::time::sleep(HANDOVER_POLL).await,
                HandoverStep::Stop(None) => return,
                HandoverStep::Stop(Some(message)) => {
                    return self.warn_of_stop(format!("{node}: {message}"));
                }
                HandoverStep::GiveUp(message) => {
                    let problem = format!("{node}: {message}");
                    tracing::warn!("{problem}");
                    self.handover_report.lock().problems.push(problem);
                    return;
                }
            }
        }
    }

    fn warn_if_majority_ends(&self) {
        if !self.is_needed_for_majority() {
            return;
        }
        let shared = self.replica.view().settings().shared_address();
        let lost = shared.map(|address| format!(", not at {address}"));
        self.warn_of_stop(format!(
            "without {}, the cluster has no majority; until a voter returns, nothing can be \
             changed, and Services answer only at each machine's own address{}",
            self.data_plane.node,
            lost.unwrap_or_default()
        ));
    }

    /// Tells both the client and the log, because a stop by a signal has no client.
    fn warn_of_stop(&self, warning: String) {
        tracing::warn!("{warning}");
        self.handover_report.lock().warnings.push(warning);
    }

    /// Lets the pods that need this member save their data, and gives up the volumes that it writes.
    async fn release_claims(&self) -> Vec<Unsaved> {
        let own_pods = self
            .nodes
            .stop_pods(&self.data_plane.node, ShutdownScope::Data);
        let Some(host) = self.volume_host() else {
            return own_pods.await;
        };
        let own = async {
            let killed = own_pods.await;
            killed.into_iter().chain(host.stop_writing().await)
        };
        let others = host.wait_for_dependents(&self.replica, &self.nodes.replicated);
        let (own, of_others) = join(own, others).await;
        own.chain(of_others).collect()
    }

    /// Prepares an orderly stop of all members, in which none takes over from another.
    pub fn save_claims(&self) -> BoxFuture<'_, Vec<Unsaved>> {
        self.prepare_stop_once(Box::pin(self.nodes.save_claims()))
    }

    /// Several requests and signals may ask for one stop. All get the outcome of the first, because
    /// a repetition would find nothing left to lose.
    fn prepare_stop_once<'a>(
        &'a self,
        steps: BoxFuture<'a, Vec<Unsaved>>,
    ) -> BoxFuture<'a, Vec<Unsaved>> {
        let logged = async {
            let unsaved = steps.await;
            for problem in &unsaved {
                tracing::warn!("{problem}");
            }
            unsaved
        };
        Box::pin(async { self.unsaved.get_or_init(|| logged).await.clone() })
    }

    /// The publisher of this member's token.
    pub fn token_publisher(&self, id: MemberId) -> TokenPublisher {
        TokenPublisher {
            id,
            keyring: Arc::clone(&self.keyring),
            replica: Arc::clone(&self.replica),
        }
    }

    /// Returns the guard for the updates of a client with this credential.
    pub(crate) fn client(&self, credential: Option<&Credential>) -> Option<Client> {
        credential.map(|credential| Client {
            keyring: Arc::clone(&self.keyring),
            credential: credential.clone(),
        })
    }

    /// Runs a client's update, which takes effect only while the cluster accepts its credential.
    pub(crate) async fn update<U>(
        &self,
        credential: Option<&Credential>,
        update: U,
    ) -> Result<U::Output, Status>
    where
        U: Update<Self, Call = Infallible>,
    {
        let client = self.client(credential);
        let update = Guarded { client, update };
        self.replica.run_update(self, update, no_calls).await
    }

    /// Runs a request until it completes or turns into a stream. `turn` is the concurrency slot
    /// held by a client that connected over a socket.
    pub(crate) async fn answer(&self, request: Request, turn: Option<&mut Turn>) -> Reply {
        self.answer_from(self, request, Requester::Unconditional, turn, None)
            .await
    }

    /// Like [`Self::answer`], but for a client, whose writes take effect only while the cluster
    /// accepts its credential.
    pub(crate) fn answer_client(
        &self,
        credential: Option<&Credential>,
        request: Request,
        turn: Option<&mut Turn>,
    ) -> impl Future<Output = Reply> {
        self.answer_from(self, request, requester(credential), turn, None)
    }

    /// Like [`Self::answer`], but uses the views of `member`.
    pub(crate) async fn answer_from(
        &self,
        member: &(impl KeyHolder + Sync),
        request: Request,
        requester: Requester,
        mut turn: Option<&mut Turn>,
        faults: Option<&WebhookFaults>,
    ) -> Reply {
        let replica = &*self.replica;
        let (mut handler, mut step) = RequestHandler::start(
            member,
            &self.options,
            &self.heartbeats,
            replica.now(),
            request,
            requester,
            self.fork_rng(),
        );
        loop {
            let waited = match step {
                Step::Done(answer) => return answer,
                Step::Wait(wait) => replica.wait(wait).await,
                Step::Call(Callout::Usage) => {
                    Waited::Called(Ok(serde_json::json!(self.node_usage().await)))
                }
                Step::Call(Callout::Webhooks(calls)) => {
                    let outcomes = match faults.and_then(|faults| faults.intercept(&calls)) {
                        Some(injected) => Ok(injected),
                        None => self.call_webhooks(&calls, turn.as_deref_mut()).await,
                    };
                    match outcomes {
                        Ok(outcomes) => Waited::Webhooks(outcomes),
                        Err(status) => return Reply::Response(status.into()),
                    }
                }
                Step::Call(callout) => Waited::Called(self.authenticator.answer(callout)),
            };
            step = handler.resume(member, replica.now(), waited);
        }
    }

    /// Returns the resource usage of the cluster's nodes, starting with those in this process.
    pub(crate) async fn node_usage(&self) -> Vec<coracle_apiserver::NodeUsage> {
        let mut usages = self.nodes.usage.all();
        let mut others = self.peers.usage().await;
        coracle_node_driver::usage::retain_plausible(&mut others);
        let view = self.replica.view();
        for mut usage in others {
            // A worker must not be able to influence autoscaling by reporting on other nodes' pods.
            usage
                .containers
                .retain(|container| is_own_pod(&view, &usage.node, &container.pod));
            usages.push(usage);
        }
        usages
    }

    /// Answers a request that must end in a whole response.
    ///
    /// The future is large, so it is boxed to keep it out of every caller, including embedding
    /// programs.
    pub fn respond(&self, request: Request) -> BoxFuture<'_, Response> {
        // A worker has only part of the state, so it forwards the request to a full member.
        if self.replica.is_worker {
            return Box::pin(async move {
                let answer = self
                    .replica
                    .call::<(u16, bytes::Bytes)>(Call::Request(request.into()))
                    .await;
                answer.map_or_else(Response::from, |(code, body)| Response::json(code, body))
            });
        }
        Box::pin(async move { self.answer(request, None).await.into_response() })
    }

    /// Like [`Self::respond`], but for a client of a full member. See [`Self::answer_client`].
    pub(crate) fn respond_to_client<'a>(
        &'a self,
        credential: Option<&'a Credential>,
        request: Request,
    ) -> BoxFuture<'a, Response> {
        Box::pin(async move {
            self.answer_client(credential, request, None)
                .await
                .into_response()
        })
    }

    /// Like [`Self::respond`], but for a request from the control plane. Its transactions take
    /// effect only during the leader's `term`.
    pub async fn respond_in_term(&self, request: Request, term: u64) -> Response {
        if request.path == IDLE_TIMES_PATH {
            return self.idle_times().await;
        }
        let read = (request.method == coracle_api::Method::Get).then(|| request.clone());
        match (
            self.answer_from(self, request, Requester::Leader { term }, None, None)
                .await,
            read,
        ) {
            (Reply::Tunnel(TunnelSpec::Aggregated { backend, .. }), Some(read)) => {
                self.read_aggregated(backend, &read).await
            }
            (answer, _) => answer.into_response(),
        }
    }

    /// Returns the traffic through all members, and whether every reachable member responded.
    pub(crate) async fn traffic(&self) -> (Vec<ServiceTraffic>, bool) {
        let others = self.peers.traffic().await;
        let is_complete = others.iter().all(Option::is_some);
        (
            others
                .into_iter()
                .flatten()
                .flatten()
                .chain(self.data_plane.traffic.report())
                .collect(),
            is_complete,
        )
    }

    /// Returns [`IdleTimes`] to the scale-to-zero controller. If a reachable member does not
    /// respond, this returns 503 so that nothing is scaled down.
    async fn idle_times(&self) -> Response {
        let (reports, true) = self.traffic().await else {
            return Status::failure(503, None, "a member did not report its traffic").into();
        };
        let mut times = IdleTimes::new();
        for ServiceTraffic {
            namespace,
            name,
            idle,
            ..
        } in reports
        {
            // A Service has been idle only since its most recent traffic on any member.
            let least = times
                .entry(namespace)
                .or_default()
                .entry(name)
                .or_insert(idle);
            *least = idle.min(*least);
        }
        Response::json(200, serde_json::json!(times).to_string())
    }
}

impl MemberApi for ApiServer {
    fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    fn copies(&self) -> ImageReplicator {
        self.copies()
    }

    fn fork_rng(&self) -> Rng {
        self.fork_rng()
    }

    fn respond(&self, member: MemberId, request: Request) -> BoxFuture<'_, Response> {
        // The full member that takes a worker's request refuses a removed worker.
        if self.replica.is_worker {
            return self.respond(request);
        }
        Box::pin(async move {
            self.answer_from(self, request, Requester::NodeOf(member), None, None)
                .await
                .into_response()
        })
    }
}
