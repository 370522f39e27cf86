//! A member's API server without its transport: it steps a [`RequestHandler`] for each request, and makes the handler's callouts.

use std::sync::{Arc, Mutex};

use coracle_api::scale_to_zero::{IDLE_TIMES_PATH, IdleTimes};
use coracle_api::{Request, Response, Status};
use coracle_apiserver::{Callout, Heartbeats, ServerOptions, TunnelSpec};
use coracle_base::Rng;
use coracle_engine::{Answer, Published, RequestHandler, Step, Waited};
use coracle_network::DataPlane;
use coracle_network::traffic::ServiceTraffic;
use futures_util::future::BoxFuture;

use crate::auth::Authenticator;
use crate::extensions::Extensions;
use crate::http::fair::Turn;
use crate::key_values::KeyValues;
use crate::node::Nodes;
use crate::peers::Peers;
use crate::replica::Replica;

/// Answers the requests of clients, nodes and controllers.
#[derive(Debug)]
pub(crate) struct ApiServer {
    pub(crate) replica: Arc<Replica>,
    pub(crate) options: Arc<ServerOptions>,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) rng: Arc<Mutex<Rng>>,
    pub(crate) authenticator: Authenticator,
    /// The client for webhooks and aggregated API servers, and the ways to their pods.
    pub(crate) extensions: Extensions,
    pub(crate) data_plane: Arc<DataPlane>,
    pub(crate) key_values: Arc<KeyValues>,
    /// The sources of the metrics API.
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) peers: Arc<Peers>,
}

impl ApiServer {
    /// A generator of its own for one request or task.
    pub(crate) fn fork_rng(&self) -> Rng {
        self.rng.lock().expect("nothing panics while it draws").fork()
    }

    /// Takes a request to its end, or to the stream that it turns into. `turn` is the slot that a client over a socket holds.
    pub(crate) async fn answer(&self, request: Request, turn: Option<&mut Turn>) -> Answer {
        self.answer_from(&*self.replica, request, None, turn).await
    }

    /// The same over the views of `member`. A request with a `term` is one of the control plane.
    pub(crate) async fn answer_from(
        &self,
        member: &(impl Published + Sync),
        request: Request,
        term: Option<u64>,
        mut turn: Option<&mut Turn>,
    ) -> Answer {
        let (replica, server) = (&*self.replica, (&self.options, &self.heartbeats));
        let (mut handler, mut step) =
            RequestHandler::start(member, server, replica.now(), request, term, self.fork_rng());
        loop {
            let waited = match step {
                Step::Done(answer) => return answer,
                Step::Wait(wait) => replica.wait(wait).await,
                Step::Call(Callout::Usage) => Waited::Called(Ok(self.usage().await)),
                Step::Call(Callout::Webhooks(calls)) => match self.call_webhooks(&calls, turn.as_deref_mut()).await {
                    Ok(outcomes) => Waited::Webhooks(outcomes),
                    Err(status) => return Answer::Response(status.into()),
                },
                Step::Call(callout) => Waited::Called(self.authenticator.answer(callout)),
            };
            step = handler.resume(member, replica.now(), waited);
        }
    }

    /// The usage of the cluster's nodes, this process's first.
    async fn usage(&self) -> serde_json::Value {
        let mut usages = self.nodes.usage.all();
        usages.extend(self.peers.usage().await);
        serde_json::json!(usages)
    }

    /// Answers a request that must end in a whole response: those of nodes.
    ///
    /// The box keeps the request's large future out of each caller, an embedding program included.
    pub(crate) fn respond(&self, request: Request) -> BoxFuture<'_, Response> {
        Box::pin(async move { self.answer(request, None).await.into_response() })
    }

    /// The same for a request of the control plane: its transactions count in the term of its lead only.
    pub(crate) async fn respond_in_term(&self, request: Request, term: u64) -> Response {
        if request.path == IDLE_TIMES_PATH {
            return self.idle_times().await;
        }
        let read = (request.method == coracle_api::Method::Get).then(|| request.clone());
        match (self.answer_from(&*self.replica, request, Some(term), None).await, read) {
            (Answer::Tunnel(TunnelSpec::Aggregated { backend, .. }), Some(read)) => {
                self.read_aggregated(backend, &read).await
            }
            (answer, _) => answer.into_response(),
        }
    }

    /// The traffic through all members, and whether every living member has answered.
    pub(crate) async fn traffic(&self) -> (Vec<ServiceTraffic>, bool) {
        let others = self.peers.traffic().await;
        let is_complete = others.iter().all(Option::is_some);
        (others.into_iter().flatten().flatten().chain(self.data_plane.traffic.report()).collect(), is_complete)
    }

    /// Answers the controller of scale to zero with [`IdleTimes`]. 503 if a living member does not answer; then nothing stops.
    async fn idle_times(&self) -> Response {
        let (reports, true) = self.traffic().await else {
            return Status::failure(503, None, "a member did not report its traffic").into();
        };
        let mut times = IdleTimes::new();
        for ServiceTraffic { namespace, name, idle, .. } in reports {
            let least = times.entry(namespace).or_default().entry(name).or_insert(idle);
            *least = idle.min(*least);
        }
        Response::json(200, serde_json::json!(times).to_string())
    }
}
