//! A member's API server without its transport: it steps a [`RequestHandler`] for each request, and
//! makes the handler's callouts.

#[cfg(feature = "sqlite")]
pub mod databases;
#[cfg(not(feature = "sqlite"))]
#[path = "api_server/databases/absent.rs"]
pub mod databases;
pub mod extensions;
pub mod faults;

use std::sync::{Arc, Weak};

use coracle_api::annotations::scale_to_zero::{IDLE_TIMES_PATH, IdleTimes};
use coracle_api::{Request, Response, Status};
use coracle_apiserver::{Callout, Heartbeats, ServerOptions, TunnelSpec};
use coracle_base::Rng;
use coracle_credentials::auth::Authenticator;
use coracle_credentials::identity::Identity;
use coracle_credentials::keyring::{Client, Credential, Keyring, TokenPublisher, Trust};
use coracle_engine::credentials::KeyHolder;
use coracle_engine::update::{Guarded, Update};
use coracle_engine::worker::{Call, is_own_pod};
use coracle_engine::{
    Published, QuorumLoss, Readiness, Reply, RequestHandler, Requester, Step, Wait, Waited,
};
use coracle_manifest::caller::Batch;
use coracle_member_handle::replica::{Replica, no_calls};
use coracle_network::DataPlane;
use coracle_network::traffic::ServiceTraffic;
use coracle_node_driver::image_copies::ImageReplicator;
use coracle_node_driver::key_values::KeyValues;
use coracle_node_driver::node::{MemberApi, Nodes};
use coracle_node_driver::volumes::Volumes;
use coracle_peers::Peers;
use coracle_peers::transfer::Link;
use coracle_raft::{MemberId, Membership};
use coracle_routes::types::VolumeList;
use coracle_store::View;
use coracle_volume_driver::{VolumeHost, list_volumes};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::api_server::databases::Databases;
use crate::api_server::extensions::Extensions;
use crate::api_server::faults::WebhookFaults;
use crate::fair::Turn;

/// Serves the requests of clients, nodes and controllers.
#[derive(Debug)]
pub struct ApiServer {
    pub(crate) replica: Arc<Replica>,
    pub(crate) options: Arc<ServerOptions>,
    pub(crate) heartbeats: Heartbeats,
    rng: Arc<Mutex<Rng>>,
    pub(crate) keyring: Arc<Keyring>,
    pub(crate) authenticator: Authenticator,
    pub(crate) extensions: Extensions,
    pub(crate) data_plane: Arc<DataPlane>,
    pub(crate) key_values: Arc<KeyValues>,
    pub(crate) databases: Databases,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) peers: Arc<Peers>,
}

/// What an [`ApiServer`] gets from its member and its process.
#[derive(Debug)]
pub struct ApiServerParts {
    pub replica: Arc<Replica>,
    pub options: Arc<ServerOptions>,
    /// The member's generator, which it shares with its data plane.
    pub rng: Arc<Mutex<Rng>>,
    pub keyring: Arc<Keyring>,
    pub authenticator: Authenticator,
    /// The client for webhooks and aggregated API servers.
    pub extensions: Extensions,
    /// The nodes of the process, with their pods, images and volumes.
    pub nodes: Arc<Nodes>,
    pub peers: Arc<Peers>,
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
    /// Creates the server. It owns its data plane, which needs a reference back to it, so
    /// `data_plane` builds that from a weak one.
    pub fn new(
        parts: ApiServerParts,
        data_plane: impl FnOnce(&Weak<Self>) -> DataPlane,
    ) -> Arc<Self> {
        let ApiServerParts {
            replica,
            options,
            rng,
            keyring,
            authenticator,
            extensions,
            nodes,
            peers,
        } = parts;
        Arc::new_cyclic(|api| Self {
            data_plane: Arc::new(data_plane(api)),
            databases: Databases::new(api, &nodes),
            key_values: Arc::new(KeyValues::new(Arc::clone(&replica), Arc::clone(&options))),
            heartbeats: Heartbeats::default(),
            replica,
            options,
            rng,
            keyring,
            authenticator,
            extensions,
            nodes,
            peers,
        })
    }

    pub fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    pub fn options(&self) -> &Arc<ServerOptions> {
        &self.options
    }

    pub fn heartbeats(&self) -> &Heartbeats {
        &self.heartbeats
    }

    pub fn keyring(&self) -> &Arc<Keyring> {
        &self.keyring
    }

    pub fn data_plane(&self) -> &Arc<DataPlane> {
        &self.data_plane
    }

    pub fn key_values(&self) -> &Arc<KeyValues> {
        &self.key_values
    }

    pub fn databases(&self) -> &Databases {
        &self.databases
    }

    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    pub fn peers(&self) -> &Peers {
        &self.peers
    }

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
        U: Update<Self, Call = !>,
    {
        let client = self.client(credential);
        let update = Guarded { client, update };
        self.replica.run_update(self, update, no_calls).await
    }

    /// Runs a request until it completes or turns into a stream. `turn` is the concurrency slot
    /// held by a client that connected over a socket.
    pub(crate) async fn answer(&self, request: Request, turn: Option<&mut Turn>) -> Reply {
        self.answer_from(self, request, Requester::Unconditional, turn, None, None)
            .await
    }

    /// Like [`Self::answer`], but for a client, whose writes take effect only while the cluster
    /// accepts its credential.
    pub(crate) fn answer_client(
        &self,
        credential: Option<&Credential>,
        request: Request,
        turn: Option<&mut Turn>,
        batch: Option<&Batch>,
    ) -> impl Future<Output = Reply> {
        self.answer_from(self, request, requester(credential), turn, None, batch)
    }

    /// Like [`Self::answer`], but uses the views of `member`.
    pub(crate) async fn answer_from(
        &self,
        member: &(impl KeyHolder + Sync),
        request: Request,
        requester: Requester,
        mut turn: Option<&mut Turn>,
        faults: Option<&WebhookFaults>,
        batch: Option<&Batch>,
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
        if let (Some(batch), Step::Wait(Wait::Submit { .. })) = (batch, &step) {
            batch.until_started().await;
        }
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
            self.answer_client(credential, request, None, None)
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
            self.answer_from(self, request, Requester::Leader { term }, None, None, None)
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
                .chain(self.data_plane.traffic_report())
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
            self.answer_from(self, request, Requester::NodeOf(member), None, None, None)
                .await
                .into_response()
        })
    }
}
