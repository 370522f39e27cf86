//! Serves the clients that ask a member to stop or start: itself, another one, or the cluster.

use std::sync::Arc;

use coracle_api::workload::shutdown::STOP_TIME_MAX;
use coracle_api::{Status, UserInfo};
use coracle_engine::MemberRecord;
use coracle_engine::membership::life_cycle::{
    LastMember, StopRequest, StoppingProcess, check_is_not_last,
};
use coracle_member_handle::ClusterResult;
use coracle_member_handle::supervisor::Supervisor;
use coracle_os::task::spawn;
use coracle_raft::MemberId;
use coracle_routes::types::{HeldServices, NeededServices, StopReport};
use coracle_server::life_cycle::LifeCycle;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::peers::{PeerStop, hold_own_services};
use super::steps::{Stopper, messages};

/// A message for everything that a stopping member could not save, or the refusal to stop it.
pub(crate) type StopOutcome = Result<Vec<String>, LastMember>;

/// A command to the embedding program about one of its members.
#[derive(Debug)]
pub(crate) enum MemberCommand {
    /// Stop a member. The channel gets the outcome before the member ends.
    Stop(MemberId, oneshot::Sender<StopOutcome>),
    /// Restart a member unless it runs. The channel gets the outcome.
    Start(MemberId, oneshot::Sender<ClusterResult<()>>),
}

/// One member's side of the routes that stop and start members.
#[derive(Clone, Debug)]
pub(crate) struct Requests {
    pub(crate) stopper: Arc<Stopper>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) process: StoppingProcess,
    /// Tells all members of the process that it has begun to stop.
    pub(crate) process_stopping: CancellationToken,
    /// The queue of commands to the embedding program.
    pub(crate) orders: mpsc::Sender<MemberCommand>,
}

impl LifeCycle for Requests {
    fn prepare<'a>(
        &'a self,
        request: StopRequest,
        user: &'a UserInfo,
    ) -> BoxFuture<'a, Result<StopReport, Status>> {
        log_request(user);
        Box::pin(self.prepare_then_stop(request, user))
    }

    fn shut_down(&self, user: &UserInfo) {
        log_request(user);
        self.stop_in_background();
    }

    fn hold_services(&self, request: HeldServices) -> BoxFuture<'_, NeededServices> {
        Box::pin(hold_own_services(&self.stopper.api, request))
    }

    fn stop_member<'a>(
        &'a self,
        member: &'a MemberRecord,
        user: &'a UserInfo,
    ) -> BoxFuture<'a, Result<StopReport, Status>> {
        Box::pin(async move {
            let Some(peers) = PeerStop::new(&self.stopper, user) else {
                return self.stop_in_this_process(member.id).await;
            };
            log_request(user);
            if !peers.is_own(member) {
                return peers.stop_one(member).await;
            }
            let report = self.prepare_then_stop(StopRequest::Process, user).await;
            self.stop_in_background();
            report
        })
    }

    fn start_member<'a>(&'a self, member: &'a MemberRecord) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if self.stopper.api.peers().network().is_some() {
                return Err(Status::bad_request(format!(
                    "member {} runs on another machine; run `coracle up` on {}",
                    member.id.0, member.name
                )));
            }
            self.start_in_this_process(member.id).await
        })
    }

    fn is_stopping(&self) -> bool {
        self.stopper.is_stopping()
    }
}

impl Requests {
    /// Serves a request in a task of its own, so that the process stops even if the client leaves.
    async fn prepare_then_stop(
        &self,
        request: StopRequest,
        user: &UserInfo,
    ) -> Result<StopReport, Status> {
        self.process_stopping.cancel();
        let (reply, report) = oneshot::channel();
        let this = self.clone();
        let user = user.clone();
        spawn(async move {
            let problems = this.serve(request, &user).await;
            let mut report = this.stopper.report();
            report.problems.extend(problems);
            // The client may have gone away.
            let _ = reply.send(report);
            let _ = timeout(request.wait_max(), this.supervisor.process.cancelled()).await;
            this.end_process().await;
        });
        report
            .await
            .map_err(|_| Status::internal("the member has failed while it was stopping"))
    }

    /// Does what must happen before the response to a request, and returns the problems.
    async fn serve(&self, request: StopRequest, user: &UserInfo) -> Vec<String> {
        let preparation = request.preparation(self.process);
        if request == StopRequest::Cluster
            && let Some(peers) = PeerStop::new(&self.stopper, user)
        {
            return peers.stop_all(preparation).await;
        }
        let unsaved = self.stopper.prepare(preparation).await;
        if request == StopRequest::StopPods {
            self.stopper.stop_remaining_pods().await;
        }
        messages(&unsaved)
    }

    fn stop_in_background(&self) {
        self.process_stopping.cancel();
        let this = self.clone();
        spawn(async move {
            this.stopper.prepare(this.process.preparation()).await;
            this.end_process().await;
        });
    }

    /// Stops a prepared process. Its host notices that, and calls `MemberSet::shutdown`.
    async fn end_process(&self) {
        self.stopper.finish().await;
        self.supervisor.stop_process();
    }

    /// Asks the embedding program to stop one of its members, and waits for the handover.
    async fn stop_in_this_process(&self, member: MemberId) -> Result<StopReport, Status> {
        let api = &self.stopper.api;
        let members = MemberRecord::all(&api.replica().view());
        let responds = |other| !api.peers().is_member_unresponsive(other);
        let refused = |refusal: LastMember| Status::bad_request(refusal.to_string());
        check_is_not_last(member, &members, responds).map_err(refused)?;
        let (reply, problems) = oneshot::channel();
        self.send_order(MemberCommand::Stop(member, reply))?;
        match timeout(STOP_TIME_MAX, problems).await {
            Ok(Ok(outcome)) => Ok(StopReport {
                problems: outcome.map_err(refused)?,
                ..StopReport::default()
            }),
            _ => Err(Status::bad_request(
                "the host process has not stopped the member",
            )),
        }
    }

    /// Asks the embedding program to start one of its members, and waits until that runs.
    async fn start_in_this_process(&self, member: MemberId) -> Result<(), Status> {
        let (reply, outcome) = oneshot::channel();
        self.send_order(MemberCommand::Start(member, reply))?;
        match timeout(STOP_TIME_MAX, outcome).await {
            Ok(Ok(outcome)) => outcome.map_err(|error| Status::bad_request(error.to_string())),
            _ => Err(Status::bad_request(
                "the host process has not started the member",
            )),
        }
    }

    fn send_order(&self, order: MemberCommand) -> Result<(), Status> {
        // The command's turn would come after this member's end, so it could not respond.
        if self.is_stopping() {
            return Err(Status::bad_request(
                "the member that has received this request is stopping; try again when it has stopped",
            ));
        }
        self.orders
            .try_send(order)
            .map_err(|_| Status::bad_request("the host process does not stop or start its members"))
    }
}

fn log_request(user: &UserInfo) {
    tracing::info!(user = user.name, "asked to stop");
}
