//! A member's life cycle: how it starts, stops and starts again.
//!
//! The decisions are in [`coracle_engine::membership::life_cycle`], where the simulator can run
//! them. This module carries them out.
//!
//! # A start
//!
//! 1. [`Member::begin`] reads the log and the snapshot, and starts the control loop.
//! 2. The member waits until it has found a leader and has caught up.
//! 3. [`MemberSet::complete`] starts its node, its listener and the controllers that need IO.
//! 4. Once the node is ready, [`MemberSet::start_backups`] starts the backup schedule.
//!
//! At the start of a process, [`crate::start`] first opens what the members share, and then takes
//! them through these steps together. With peers on other machines the listener opens in the first
//! step, because the member cannot find a leader without it.
//!
//! # A stop
//!
//! 1. A [`Stopper`] prepares the member: the pods save their data, and the members that keep running
//!    take over its leadership, its pods and its volumes. The engine's `MemberStop` says which step
//!    comes next, and `steps.rs` performs it.
//! 2. If the whole process stops, its remaining pods exit.
//! 3. [`Member::stop`] ends the member's tasks, and waits until its log is written.
//!
//! | who asks | for what | where it begins |
//! | --- | --- | --- |
//! | the host, or a signal | the process | [`MemberSet::shutdown`] |
//! | the host | one member of several | [`MemberSet::stop`] |
//! | a client | the process | `requests.rs`, which leaves the third step to the host |
//! | a client | one member of several | `requests.rs`, then [`MemberSet::handle_commands`] |
//! | a client | another machine, or the cluster | `requests.rs`, then `peers.rs` |
//!
//! [`MemberSet::kill`] goes straight to the third step. So does a member that has failed or was
//! removed, whose `Supervisor` cancels its tasks.
//!
//! # A sleep
//!
//! `logind.rs` hears of it, the engine's `MemberSleep` says what to do, and `sleep.rs` does it.
//!
//! # A restart
//!
//! [`MemberSet::start`] waits until the previous instance has released its port and its log, and
//! then takes the steps of a start. It needs nothing from the stop, so it also follows a crash.
//! A member that has a process to itself usually restarts with that process instead.

#[cfg(all(feature = "daemon", target_os = "linux"))]
mod logind;
mod peers;
pub(crate) mod requests;
#[cfg(all(feature = "daemon", target_os = "linux"))]
mod sleep;
pub(crate) mod steps;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use coracle_engine::MemberRecord;
use coracle_engine::membership::life_cycle::{
    CATCH_UP_WAIT, Preparation, Restart, RestartRefusal, StoppingProcess, Unsaved,
    check_is_not_last,
};
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_raft::MemberId;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use self::requests::{MemberCommand, StopOutcome};
use self::steps::{Stopper, messages};
use crate::member::Member;
use crate::member_set::{MemberSet, is_paused};
use crate::{data_plane, start};

/// What a [`MemberSet`] knows about the stops of its members.
#[derive(Default)]
pub(crate) struct Stops {
    /// The stopper of each member's latest instance, which has the outcome once that has stopped.
    stoppers: Mutex<BTreeMap<MemberId, Arc<Stopper>>>,
    /// Killed and stopped members that may still be flushing their logs or removing their
    /// containers.
    shutting_down: Mutex<BTreeMap<MemberId, JoinHandle<()>>>,
    /// What [`MemberSet::shutdown`] could not save.
    unsaved: OnceLock<Vec<Unsaved>>,
}

impl Stops {
    /// Records a member that has just started.
    pub(crate) fn register(&self, member: &Member) {
        let stopper = Arc::clone(&member.stopper);
        self.stoppers.lock().insert(member.id, stopper);
    }

    fn stopper_of(&self, id: MemberId) -> Arc<Stopper> {
        Arc::clone(&self.stoppers.lock()[&id])
    }
}

/// The messages about the claims and the pods that a stopping member has left behind.
#[derive(Default)]
struct HandoverProblems {
    unsaved: Vec<String>,
    unmoved: Vec<String>,
}

/// Starting a member.
impl MemberSet {
    /// Restarts a stopped member, and waits until it has caught up and its node is ready.
    pub async fn start(&self, id: MemberId) -> ClusterResult<()> {
        let restart = Restart {
            has_process_stopped: self.process.shutdown.is_cancelled(),
            is_running: self.server_of(id).is_ok(),
            has_log: self.process.keeps_log_of(id),
        };
        restart.check().map_err(|refusal| match refusal {
            RestartRefusal::ProcessStopped => self.why_stopped(),
            RestartRefusal::Running => Error::new(
                ErrorKind::Invalid,
                format!("member {} is already running", id.0),
            ),
            RestartRefusal::NoLog => Error::new(
                ErrorKind::Invalid,
                format!(
                    "member {} cannot restart, because the only member of a cluster in memory \
                     keeps no log; build the cluster with a `data_dir`, or with `members(3)`",
                    id.0
                ),
            ),
        })?;
        // The previous instance may still hold the port and the lock on the log.
        self.until_stopped(id).await;
        let listener = match self.address_of(id) {
            Some(address) => Some((coracle_server::http::listen::bind(address).await?, address)),
            None => None,
        };
        let member = Member::begin(&self.process, id, self.address_of(id))?;
        let replica = Arc::clone(&member.server.replica);
        let mut views = replica.views.clone();
        self.stops.register(&member);
        self.servers.set(id, &member.server);
        self.running.write().insert(id, member);
        // Drop the view right away. It holds a lock that would block the control loop for the rest
        // of the start.
        let current = async { views.wait_for(start::is_bootstrapped).await.map(drop) };
        let started = match tokio::time::timeout(CATCH_UP_WAIT, current).await {
            Ok(Ok(())) => self.complete(id, listener).await,
            Ok(Err(_)) => Err(Error::new(
                ErrorKind::Stopped,
                format!("member {} was stopped", id.0),
            )),
            Err(_) => {
                let what = format!(
                    "member {} found no leader within {} s",
                    id.0,
                    CATCH_UP_WAIT.as_secs()
                );
                Err(Error::new(ErrorKind::Timeout, what))
            }
        };
        if started.is_err() {
            // A half-started member would block the next attempt. Report the first error.
            let _ = self.stop(id).await;
        } else if let Some(node) = self.process.node_of(id) {
            start::node::until_ready(&replica, vec![node]).await;
        }
        self.start_backups(id);
        started
    }

    /// Starts the rest of a member after its control loop: the node, the listener and node ports.
    pub(crate) fn complete(
        &self,
        id: MemberId,
        listener: Option<(TcpListener, SocketAddr)>,
    ) -> BoxFuture<'_, ClusterResult<()>> {
        Box::pin(async move {
            let publisher = self
                .running
                .read()
                .get(&id)
                .map(|member| member.api.token_publisher(id));
            if let Some(publisher) = publisher {
                // Publish now, because a client may immediately use this member's token with
                // another member. If this fails, the background task retries and logs the error.
                let _ = publisher.publish().await;
            }
            self.start_node(id).await?;
            let mut members = self.running.write();
            members
                .get_mut(&id)
                .map_or(Ok(()), |member| self.start_rest(member, listener))
        })
    }

    /// Starts a member's node and Service ports, unless they are already running. Neither needs a
    /// majority.
    pub(crate) async fn start_node(&self, id: MemberId) -> ClusterResult<()> {
        // Take the member out of the map, because the lock cannot be held across an await. It is
        // put back even if the start fails.
        let Some(mut member) = self.running.write().remove(&id) else {
            return Ok(());
        };
        let starting = async {
            if member.nodes.is_none() {
                start::node::start(&self.process, &mut member).await?;
                if let Some(own) = data_plane::start(&self.process, &mut member).await? {
                    *self.dns_address.lock() = Some(own);
                }
                #[cfg(all(feature = "daemon", target_os = "linux"))]
                if self.process.settings.prepares_for_sleep && !self.process.clock.is_virtual() {
                    let following = sleep::run(Arc::clone(&member.api), self.process.is_single());
                    member.spawn("the preparation for a sleep", following);
                }
            }
            Ok(())
        };
        let started = starting.await;
        self.running.write().insert(id, member);
        started
    }

    fn start_rest(
        &self,
        member: &mut Member,
        listener: Option<(TcpListener, SocketAddr)>,
    ) -> ClusterResult<()> {
        member.spawn(
            "the publication of the administrator's token",
            member.api.token_publisher(member.id).run(),
        );
        if let Some((listener, address)) = listener {
            member.serve(&self.process, listener, address)?;
        }
        start::node::start_removals(&self.process, member);
        if self.process.settings.has_controllers() {
            start::node::start_controllers(&self.process, member);
            member.spawn(
                "the sweeps of aggregated servers",
                coracle_server::api_server::extensions::sweep(
                    Arc::clone(&member.api),
                    member.reconciler(),
                ),
            );
        }
        member.spawn(
            "the checks of APIServices",
            coracle_server::api_server::extensions::check(
                Arc::clone(&member.api),
                member.reconciler(),
            ),
        );
        Ok(())
    }

    /// Lets a member save scheduled backups, and complete restores. A backup or an undo may be due
    /// at once, so call this after the nodes have started, or it would lack their claims.
    pub(crate) fn start_backups(&self, id: MemberId) {
        let mut running = self.running.write();
        if let Some(member) = running.get_mut(&id)
            && !member.server.replica.is_worker
        {
            let server = Arc::clone(&member.server);
            let restores = coracle_server::http::run_restores(server, member.reconciler());
            member.spawn("the restores", restores);
        }
        // Neither a worker nor a cluster in memory has the key of scheduled backups.
        if let Some(member) = running.get_mut(&id)
            && let saver = member.server.saver()
            && let Some(data_dir) = &saver.data_dir
            && !member.server.replica.is_worker
        {
            let expiry = coracle_backup::restore::MemberUndo::expire(saver.clone(), data_dir);
            let schedule = coracle_backup::schedule::run(saver, id, member.reconciler());
            member.spawn("the backup schedule", async move {
                tokio::select! {
                    biased;
                    () = schedule => {}
                    () = expiry => {}
                }
            });
        }
    }
}

/// Stopping one member.
impl MemberSet {
    /// Hands over a member's volumes and leadership, stops it, and waits for it to finish.
    /// Fails if some data could not be saved, or some pods have not moved.
    pub async fn stop(&self, id: MemberId) -> ClusterResult<()> {
        let HandoverProblems { unsaved, unmoved } = self.hand_over(id).await;
        let _ = self.end(id).await;
        check_saved(&unsaved)?;
        if unmoved.is_empty() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Timeout, unmoved.join("; ")))
    }

    /// Stops and starts members at the request of clients. Never returns.
    pub async fn handle_commands(&self) {
        let mut orders = self.process.orders.1.lock().await;
        while let Some(order) = orders.recv().await {
            match order {
                MemberCommand::Stop(id, reply) => self.stop_for_client(id, reply).await,
                MemberCommand::Start(id, reply) => {
                    // The client may have gone away.
                    let _ = reply.send(self.start_for_client(id).await);
                }
            }
        }
    }

    /// Like [`Self::start`], but a client may repeat its request.
    async fn start_for_client(&self, id: MemberId) -> ClusterResult<()> {
        if self.server_of(id).is_ok() {
            return Ok(());
        }
        let started = self.start(id).await;
        started.inspect_err(|error| tracing::error!(member = id.0, %error, "cannot start a member"))
    }

    /// Like [`Self::stop`]. The reply comes early, because this member may have to deliver it.
    async fn stop_for_client(&self, id: MemberId, reply: oneshot::Sender<StopOutcome>) {
        // The others may have stopped while this command was in the queue.
        if let Ok(server) = self.server_of(id) {
            let members = MemberRecord::all(&server.replica.local_view());
            let runs = |other| self.server_of(other).is_ok();
            if let Err(refusal) = check_is_not_last(id, &members, runs) {
                let _ = reply.send(Err(refusal));
                return;
            }
        }
        let HandoverProblems { unsaved, unmoved } = self.hand_over(id).await;
        // The client may have gone away.
        let _ = reply.send(Ok([unsaved, unmoved].concat()));
        let _ = self.end(id).await;
    }

    async fn hand_over(&self, id: MemberId) -> HandoverProblems {
        if self.server_of(id).is_err() {
            return HandoverProblems::default();
        }
        let stopper = self.stops.stopper_of(id);
        let unsaved = stopper.prepare(Preparation::HandOver).await;
        HandoverProblems {
            unsaved: messages(&unsaved),
            unmoved: stopper.report().problems,
        }
    }

    /// Stops a member at once, as a crash would.
    pub fn kill(&self, id: MemberId) {
        drop(self.end(id));
    }

    /// Stops the member in a task that `Cluster::shutdown` waits for. The channel closes when the
    /// member has stopped.
    fn end(&self, id: MemberId) -> oneshot::Receiver<()> {
        let (running, stopped) = oneshot::channel();
        let member = self.running.write().remove(&id);
        if let Some(member) = member {
            member.disconnect(&self.process);
            let process = Arc::clone(&self.process);
            let shutting_down = coracle_os::task::spawn(async move {
                member.stop(&process).await;
                drop(running);
            });
            self.stops.shutting_down.lock().insert(id, shutting_down);
        }
        stopped
    }

    /// Waits until a member that was killed or stopped has finished.
    pub(crate) async fn until_stopped(&self, id: MemberId) {
        let shutting_down = self.stops.shutting_down.lock().remove(&id);
        if let Some(shutting_down) = shutting_down {
            let _ = shutting_down.await;
        }
    }
}

/// Stopping the process.
impl MemberSet {
    /// Stops all members, and waits until their logs are written and their containers removed.
    /// Returns what could not be saved.
    pub async fn shutdown(&self) -> Vec<Unsaved> {
        self.process.stopping.cancel();
        let unsaved = self.prepare_shutdown().await;
        self.stops.unsaved.get_or_init(|| unsaved.clone());
        self.process.shutdown.cancel();
        let members = std::mem::take(&mut *self.running.write());
        let stopping = members
            .into_values()
            .map(|member| member.stop(&self.process));
        join_all(stopping).await;
        let shutting_down = std::mem::take(&mut *self.stops.shutting_down.lock());
        join_all(shutting_down.into_values()).await;
        if let Some(monitor) = &self.process.directory_monitor {
            // This is the last chance to save a key whose file has just been deleted.
            monitor.check(&self.server().supervisor).await;
            monitor.release();
        }
        // This comes after the members, so that it has the spans of the requests that have drained.
        if let Some(tracer) = self.process.tracer.clone() {
            let _ = coracle_os::task::spawn_blocking(move || tracer.shutdown()).await;
        }
        self.process.images.release();
        self.process.nodes.replicated.remove_temporary_directory();
        self.remove_virtual_disks();
        unsaved
    }

    /// Lets the pods exit while the members still serve them, and other machines take over.
    async fn prepare_shutdown(&self) -> Vec<Unsaved> {
        // A cluster that has already stopped has failed, or has given the outcome to the client
        // that stopped it. The pods of a simulated one in memory leave nothing behind.
        let is_in_memory = self.process.directory.is_none();
        if self.process.shutdown.is_cancelled() || (is_in_memory && self.process.clock.is_virtual())
        {
            return Vec::new();
        }
        let server = self.server();
        let id = server.origin.id;
        // A paused member would never answer.
        let responds = self.server_of(id).is_ok() && !is_paused(&server);
        let process = StoppingProcess {
            is_in_memory,
            can_hand_over: self.process.is_single() && responds,
        };
        let stopper = self.stops.stopper_of(id);
        let unsaved = stopper.prepare(process.preparation()).await;
        stopper.finish().await;
        // The client of a stop of the cluster must learn whether the others have ended. One of them
        // may wait for this member in turn, and has then told it to end.
        let outcome = stopper.awaiting_outcome.write();
        self.process.shutdown.run_until_cancelled(outcome).await;
        unsaved
    }

    /// Returns whether the members have stopped with everything saved, whoever stopped them.
    pub fn shutdown_outcome(&self) -> ClusterResult<()> {
        if let Some(failure) = self.failure() {
            return Err(Error::new(ErrorKind::Stopped, failure));
        }
        let unsaved: Vec<Unsaved> = if self.process.directory.is_some() {
            let stoppers = self.stops.stoppers.lock();
            stoppers.values().flat_map(|it| it.unsaved()).collect()
        } else {
            // What an earlier stop of one member has lost was in claims, which end with the cluster.
            self.stops.unsaved.get().cloned().unwrap_or_default()
        };
        check_saved(&messages(&unsaved))
    }
}

fn check_saved(problems: &[String]) -> ClusterResult<()> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(Error::new(ErrorKind::Unsaved, problems.join("; ")))
}
