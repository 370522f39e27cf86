//! Stops this process, another member or the whole cluster at a client's request.
//!
//! A client that wants to know the outcome sends two requests, because a process that exits may not
//! deliver its last response. The first one cannot be undone: the process stops even if its client
//! goes away.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use coracle_api::workload::shutdown::{REMAINING_PODS_TIME_MAX, STOP_TIME_MAX};
use coracle_api::{Status, UserInfo};
use coracle_engine::MemberRecord;
use coracle_engine::membership::stop_order::StopOrder;
use coracle_member_handle::supervisor::Supervisor;
use coracle_node_driver::node::ShutdownScope;
use coracle_os::task::spawn;
use coracle_peers::Network;
use coracle_raft::MemberId;
use coracle_routes::Operation;
use coracle_routes::table::{
    HoldServices, JSON_BYTES_MAX, PrepareShutdown, SaveClaims, Shutdown, StopPods,
};
use coracle_routes::types::{HeldServices, NeededServices, StopReport};
use coracle_volume_driver::{Unsaved, has_reported_shutdown};
use futures_util::future::{BoxFuture, join, join_all};
use http::StatusCode;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::api_server::ApiServer;

/// How long a prepared process waits for its client's second request.
const CLIENT_WAIT: Duration = Duration::from_secs(5);
/// How often a member that is preparing its stop must show that it is still running.
const SILENCE_WAIT: Duration = Duration::from_mins(1);
/// How long a prepared member may keep responding. It still has to terminate its remaining pods.
const EXIT_WAIT: Duration = REMAINING_PODS_TIME_MAX.saturating_add(Duration::from_secs(25));
const EXIT_POLL: Duration = Duration::from_millis(50);
/// How long a member may take to say which services it needs, before no other waits for it.
const HOLD_WAIT: Duration = Duration::from_secs(10);
const HOLD_POLL: Duration = Duration::from_millis(100);

/// Why a step of another member's stop has failed.
#[derive(Debug, thiserror::Error)]
enum PeerError {
    #[error("it does not respond")]
    Silent,
    #[error("it responds with {0}")]
    Refused(StatusCode),
    #[error("its response cannot be read")]
    Malformed,
    #[error("it keeps responding")]
    Running,
}

/// A client's request for a stop.
#[derive(Clone, Debug)]
pub(crate) struct Stop {
    pub(crate) api: Arc<ApiServer>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) is_in_memory: bool,
    pub(crate) user: UserInfo,
}

impl Stop {
    /// Stops this process in the background, so that the client gets its response first.
    pub(crate) fn begin(self) {
        spawn(async move {
            self.prepare_process().await;
            self.finish().await;
        });
    }

    /// Stops a prepared process. Its last pods exit first, while they still have their network.
    async fn finish(&self) {
        let nodes = &self.api.nodes;
        nodes.stop_pods_everywhere(ShutdownScope::All).await;
        self.supervisor.stop_process();
    }

    /// Handles [`PrepareShutdown`].
    pub(crate) async fn prepare(&self) -> Result<StopReport, Status> {
        self.then_stop(|stop| Box::pin(stop.prepare_process()), CLIENT_WAIT)
            .await
    }

    /// Handles [`SaveClaims`]. The member keeps voting for as long as the others may take to save.
    pub(crate) async fn save(&self) -> Result<StopReport, Status> {
        self.then_stop(|stop| Box::pin(stop.save_own()), STOP_TIME_MAX)
            .await
    }

    /// Handles [`HoldServices`].
    pub(crate) async fn hold(&self, request: HeldServices) -> NeededServices {
        let node = &self.api.data_plane.node;
        let needed = self.api.nodes.hold_services(node, request.held).await;
        NeededServices { needed }
    }

    /// Handles [`StopPods`].
    pub(crate) async fn stop_pods(&self) -> Result<StopReport, Status> {
        self.then_stop(|stop| Box::pin(stop.stop_own_pods()), STOP_TIME_MAX)
            .await
    }

    /// Stops all other members, after the pods of every member have exited.
    pub(crate) async fn prepare_cluster(&self) -> Result<StopReport, Status> {
        self.then_stop(|stop| Box::pin(stop.stop_others()), CLIENT_WAIT)
            .await
    }

    /// Stops a member on another machine.
    pub(crate) async fn stop_peer(
        &self,
        network: &Network,
        peer: &MemberRecord,
    ) -> Result<StopReport, Status> {
        let failed = |error| Status::bad_request(not_stopped(peer, &error));
        match self.call(network, peer.id, PrepareShutdown).await {
            // The user's role may allow only the second route.
            Err(error @ PeerError::Refused(_)) => {
                let mut report = self
                    .call(network, peer.id, Shutdown)
                    .await
                    .map_err(failed)?;
                report.problems.push(format!(
                    "the member does not report whether its pods have saved their data: {error}"
                ));
                Ok(report)
            }
            prepared => {
                let report = prepared.map_err(failed)?;
                self.end(network, peer.id).await.map_err(failed)?;
                Ok(report)
            }
        }
    }

    /// Runs `steps` in a task of their own, and stops the process at most `wait` after them.
    async fn then_stop(
        &self,
        steps: fn(&Self) -> BoxFuture<'_, Vec<String>>,
        wait: Duration,
    ) -> Result<StopReport, Status> {
        let (reply, report) = oneshot::channel();
        let stop = self.clone();
        spawn(async move {
            let problems = steps(&stop).await;
            let mut report = stop.api.handover_report.lock().clone();
            report.problems.extend(problems);
            // The client may have gone away.
            let _ = reply.send(report);
            let _ = timeout(wait, stop.supervisor.process.cancelled()).await;
            stop.finish().await;
        });
        report
            .await
            .map_err(|_| Status::internal("the member has failed while it was stopping"))
    }

    async fn prepare_process(&self) -> Vec<String> {
        if self.supervisor.is_single && !self.is_in_memory {
            messages(&self.api.hand_over().await)
        } else {
            self.save_own().await
        }
    }

    async fn save_own(&self) -> Vec<String> {
        if self.is_in_memory {
            let scope = ShutdownScope::DataOutsideCluster;
            return messages(&self.api.nodes.stop_pods_everywhere(scope).await);
        }
        messages(&self.api.save_claims().await)
    }

    async fn stop_own_pods(&self) -> Vec<String> {
        let problems = self.save_own().await;
        let nodes = &self.api.nodes;
        nodes.stop_pods_everywhere(ShutdownScope::All).await;
        problems
    }

    async fn stop_others(&self) -> Vec<String> {
        let Some(network) = self.api.peers.network() else {
            return self.save_own().await;
        };
        let members = self.api.member_records();
        let mut peers = members.clone();
        peers.retain(|peer| peer.id != network.me);

        let order = StopOrder::new(&self.api.replica.local_view());
        let mut involved = members;
        involved.retain(|member| order.involves(&member.name));
        let order = &Mutex::new(order);
        // No member may signal a service before it knows that another one needs it.
        join_all(involved.iter().map(|it| self.hold_on(network, it, order))).await;
        let holding = involved
            .iter()
            .map(|it| self.keep_holding(network, it, order));
        let holding = async {
            join_all(holding).await;
            std::future::pending::<Infallible>().await
        };
        let saving = peers.iter().map(|peer| async move {
            let outcome = self.call(network, peer.id, SaveClaims).await;
            order.lock().report(&peer.name, &[]);
            outcome
        });
        let (mut problems, outcomes) = tokio::select! {
            biased;
            saved = join(self.save_own(), join_all(saving)) => saved,
            never = holding => match never {},
        };
        // The last round may have come before the last exit.
        join_all(involved.iter().map(|it| self.hold_on(network, it, order))).await;

        let mut saved = Vec::new();
        for (peer, outcome) in peers.iter().zip(outcomes) {
            let name = &peer.name;
            match outcome {
                Ok(StopReport { problems: own, .. }) => {
                    problems.extend(own.iter().map(|problem| format!("{name}: {problem}")));
                    saved.push(peer);
                }
                Err(PeerError::Silent)
                    if has_reported_shutdown(&self.api.replica.local_view(), name) => {}
                Err(error) => problems.push(not_stopped(peer, &error)),
            }
        }

        // The remaining pods may need any member until they have exited, for a connection or for
        // the majority. A member that fails here terminates them when it is ended.
        let stopping = saved.iter().map(|it| self.call(network, it.id, StopPods));
        let own = self.api.nodes.stop_pods_everywhere(ShutdownScope::All);
        join(own, join_all(stopping)).await;
        let ending = saved.into_iter().map(|peer| async move {
            let error = self.end(network, peer.id).await.err()?;
            Some(not_stopped(peer, &error))
        });
        problems.extend(join_all(ending).await.into_iter().flatten());
        problems
    }

    async fn keep_holding(
        &self,
        network: &Network,
        member: &MemberRecord,
        order: &Mutex<StopOrder>,
    ) {
        loop {
            sleep(HOLD_POLL).await;
            self.hold_on(network, member, order).await;
        }
    }

    /// Tells a member which of its services the others need, and records which it needs itself.
    async fn hold_on(&self, network: &Network, member: &MemberRecord, order: &Mutex<StopOrder>) {
        let held = order.lock().held_on(&member.name);
        let request = HeldServices { held };
        let asking = async {
            if member.id == network.me {
                return Ok(self.hold(request).await);
            }
            let body = serde_json::json!(request).to_string().into();
            self.exchange(network, member.id, HoldServices, body).await
        };
        let needed = match timeout(HOLD_WAIT, asking).await {
            Ok(Ok(NeededServices { needed })) => needed,
            // The member is down, or its version is too old to take part.
            Ok(Err(_)) | Err(_) => Some(Vec::new()),
        };
        if let Some(needed) = needed {
            order.lock().report(&member.name, &needed);
        }
    }

    /// Stops a prepared member, and waits until it no longer responds.
    async fn end(&self, network: &Network, peer: MemberId) -> Result<(), PeerError> {
        let ending = async {
            // The member may exit before it has responded.
            let _ = self.call(network, peer, Shutdown).await;
            while self.api.peers.report(peer).await.is_some() {
                sleep(EXIT_POLL).await;
            }
        };
        timeout(EXIT_WAIT, ending)
            .await
            .map_err(|_| PeerError::Running)
    }

    /// Calls a route of another member as the client.
    fn exchange<'a, T: DeserializeOwned + 'static>(
        &'a self,
        network: &'a Network,
        peer: MemberId,
        operation: impl Operation<Parameters = ()>,
        body: Body,
    ) -> BoxFuture<'a, Result<T, PeerError>> {
        let request = http::Request::post(operation.target(&())).body(());
        let (mut parts, ()) = request.expect("a route's path is valid").into_parts();
        Box::pin(async move {
            let sending = network.proxy_request(peer, &self.user, &mut parts, body, ());
            let response = sending.await.map_err(|_| PeerError::Silent)?;
            if !response.status().is_success() {
                return Err(PeerError::Refused(response.status()));
            }
            let body = axum::body::to_bytes(response.into_body(), JSON_BYTES_MAX).await;
            let answer = body.ok().and_then(|it| serde_json::from_slice(&it).ok());
            answer.ok_or(PeerError::Malformed)
        })
    }

    /// Waits for a step of another member's stop, and returns its report.
    fn call<'a>(
        &'a self,
        network: &'a Network,
        peer: MemberId,
        operation: impl Operation<Parameters = ()>,
    ) -> BoxFuture<'a, Result<StopReport, PeerError>> {
        let sending = self.exchange(network, peer, operation, Body::empty());
        let exchange = async move {
            let mut report: StopReport = sending.await?;
            // A worker must not control the client's terminal.
            for message in report.problems.iter_mut().chain(&mut report.warnings) {
                message.retain(|letter| !letter.is_control());
            }
            Ok(report)
        };
        Box::pin(async move {
            tokio::select! {
                biased;
                outcome = exchange => outcome,
                _ = timeout(STOP_TIME_MAX, self.until_silent(peer)) => Err(PeerError::Silent),
            }
        })
    }

    /// Returns when a member has stopped responding. Its pods may take long to save, so the time
    /// that a call takes does not show that.
    async fn until_silent(&self, peer: MemberId) {
        loop {
            sleep(SILENCE_WAIT).await;
            if self.api.peers.report(peer).await.is_none() {
                return;
            }
        }
    }
}

fn messages(unsaved: &[Unsaved]) -> Vec<String> {
    unsaved.iter().map(ToString::to_string).collect()
}

fn not_stopped(peer: &MemberRecord, error: &PeerError) -> String {
    format!("{} may still be running: {error}", peer.name)
}
