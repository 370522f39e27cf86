//! Stops this process, another member or the whole cluster at a client's request.
//!
//! A client that wants to know the outcome sends two requests, because a process that exits may not
//! deliver its last response. The first one cannot be undone: the process stops even if its client
//! goes away.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use coracle_api::workload::shutdown::{REMAINING_PODS_TIME_MAX, STOP_TIME_MAX};
use coracle_api::{Status, UserInfo};
use coracle_engine::MemberRecord;
use coracle_member_handle::supervisor::Supervisor;
use coracle_node_driver::node::ShutdownScope;
use coracle_os::task::spawn;
use coracle_peers::Network;
use coracle_raft::MemberId;
use coracle_routes::Operation;
use coracle_routes::table::{JSON_BYTES_MAX, PrepareShutdown, SaveClaims, Shutdown};
use coracle_routes::types::StopReport;
use coracle_volume_driver::{Unsaved, has_reported_shutdown};
use futures_util::future::{BoxFuture, join, join_all};
use http::StatusCode;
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

    /// Stops all other members, after the pods of every member have saved.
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
            // An earlier version, or the user's role, may have only the second route.
            Err(error @ PeerError::Refused(status)) => {
                let mut report = self
                    .call(network, peer.id, Shutdown)
                    .await
                    .map_err(failed)?;
                if status != StatusCode::NOT_FOUND {
                    report.problems.push(format!(
                        "the member does not report whether its pods have saved their data: {error}"
                    ));
                }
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

    async fn stop_others(&self) -> Vec<String> {
        let Some(network) = self.api.peers.network() else {
            return self.save_own().await;
        };
        let mut peers = self.api.member_records();
        peers.retain(|peer| peer.id != network.me);
        let mut saving = Vec::new();
        for peer in &peers {
            saving.push(self.call(network, peer.id, SaveClaims));
        }
        let (mut problems, outcomes) = join(self.save_own(), join_all(saving)).await;
        let mut ending = Vec::new();
        for (peer, outcome) in peers.iter().zip(outcomes) {
            let name = &peer.name;
            match outcome {
                Ok(StopReport { problems: own, .. }) => {
                    problems.extend(own.iter().map(|problem| format!("{name}: {problem}")));
                    ending.push(async move {
                        let error = self.end(network, peer.id).await.err()?;
                        Some(not_stopped(peer, &error))
                    });
                }
                Err(PeerError::Silent)
                    if has_reported_shutdown(&self.api.replica.local_view(), name) => {}
                Err(error) => problems.push(not_stopped(peer, &error)),
            }
        }
        problems.extend(join_all(ending).await.into_iter().flatten());
        problems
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

    /// Calls a route of another member as the client, and returns its report.
    fn call<'a>(
        &'a self,
        network: &'a Network,
        peer: MemberId,
        operation: impl Operation<Parameters = ()>,
    ) -> BoxFuture<'a, Result<StopReport, PeerError>> {
        let request = http::Request::post(operation.target(&())).body(());
        let (mut parts, ()) = request.expect("a route's path is valid").into_parts();
        let exchange = async move {
            let sending = network.proxy_request(peer, &self.user, &mut parts, Body::empty(), ());
            let response = sending.await.map_err(|_| PeerError::Silent)?;
            if !response.status().is_success() {
                return Err(PeerError::Refused(response.status()));
            }
            let body = axum::body::to_bytes(response.into_body(), JSON_BYTES_MAX).await;
            let report = body.ok().and_then(|it| serde_json::from_slice(&it).ok());
            let mut report: StopReport = report.ok_or(PeerError::Malformed)?;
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
