//! The steps of an orderly stop, and of a sleep, that concern a node's copies. `MemberStop` and
//! `MemberSleep` decide their order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::TryRecvError;
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_engine::membership::dependents::{Awaited, Dependent, StoppingNode, was_killed};
use coracle_engine::membership::life_cycle::{COPIES_WAIT, DEMOTION_WAIT, FLUSH_WAIT, Unsaved};
use coracle_engine::membership::needed_votes::needed_votes;
use coracle_member_handle::replica::Replica;
use coracle_volume::ReplicatedVolume;
use coracle_volume::copy::{Input, Output};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::VolumeHost;
use crate::VolumeHosts;
use crate::running::RunningCopy;
use crate::status::ask;

/// How often a stopping node looks whether what it waits for has happened.
const STOP_POLL: Duration = Duration::from_millis(5);
/// How often it looks if that takes a pass over all volumes in its view.
const VIEW_POLL: Duration = Duration::from_millis(50);

impl VolumeHost {
    /// Waits, for a limited time, until a majority has the changes that were not synced.
    pub(crate) async fn flush(&self) -> Vec<Unsaved> {
        let results = join_all(self.all().into_iter().map(flush)).await;
        results.into_iter().filter_map(Result::err).collect()
    }

    /// Flushes the volumes that this node writes, and gives them up. Call it once their pods have
    /// exited.
    pub async fn stop_writing(&self) -> Vec<Unsaved> {
        let unsaved = self.flush().await;
        for copy in self.all() {
            if copy.is_writer() && copy.reaches_another() {
                copy.step(Input::Stop);
            }
        }
        unsaved
    }

    /// Announces the stop, and waits for the pods on other nodes that could not save afterward.
    pub async fn wait_for_dependents(
        &self,
        replica: &Replica,
        hosts: &VolumeHosts,
    ) -> Vec<Unsaved> {
        let started = Instant::now();
        let mut saving = BTreeSet::new();
        loop {
            let copies = self.linked();
            if copies.is_empty() {
                return Vec::new();
            }
            // This is repeated, because a copy may have been opened again.
            for copy in &copies {
                copy.step(Input::AnnounceStop);
            }
            let node = StoppingNode {
                name: &self.node,
                unreachable: self.all().iter().flat_map(|it| it.unreachable()).collect(),
                waited: started.elapsed(),
            };
            let dependents = node.dependents(&replica.local_view());
            saving.extend(dependents.iter().flat_map(|it| it.saving.clone()));
            let wait_max = dependents.iter().map(|it| it.wait_max).max();
            let checks = dependents.into_iter().map(|it| self.unsaved(it, hosts));
            let mut unsaved: Vec<Unsaved> = join_all(checks).await.into_iter().flatten().collect();
            if unsaved.is_empty() || Some(node.waited) >= wait_max {
                let view = replica.local_view();
                let killed = saving.into_iter().filter(|pod| was_killed(&view, pod));
                unsaved.extend(killed.map(|pod| Unsaved::Killed { pod }));
                return unsaved;
            }
            tokio::time::sleep(VIEW_POLL).await;
        }
    }

    async fn unsaved(&self, dependent: Dependent, hosts: &VolumeHosts) -> Option<Unsaved> {
        let Dependent {
            volume,
            claim,
            writer,
            awaited,
            ..
        } = dependent;
        if awaited == Awaited::Commit
            && let Some((_, copies)) = ask(writer.clone(), hosts, &self.peers).await
            && !copies
                .iter()
                .any(|copy| copy.volume == volume && copy.pending_bytes > 0)
        {
            return None;
        }
        Some(Unsaved::OtherPods { claim, writer })
    }

    /// Tells the cluster to go on without this node, so that nobody waits for a timeout.
    pub async fn hand_over(&self) {
        self.is_handing_over.store(true, Ordering::SeqCst);
        for copy in self.all() {
            copy.step(Input::Stop);
        }
        // This is best effort. Otherwise the others notice the silence a few seconds later.
        until(COPIES_WAIT, || {
            self.linked().iter().all(|copy| copy.has_handed_over())
        })
        .await;
    }

    /// Fails the calls that wait for a majority which is out of reach, until this is dropped.
    pub async fn fail_blocked_calls(&self) -> ! {
        loop {
            tokio::time::sleep(VIEW_POLL).await;
            for copy in self.all() {
                copy.step(Input::StopWaitingIfCutOff);
            }
        }
    }

    /// Passes on the leadership of the volumes that this node does not write. The copies go on.
    pub async fn pass_leadership(&self, replica: &Replica) {
        let view = replica.local_view();
        // A copy may not have seen the placement that takes its role away.
        let is_writer = |volume: &str| {
            let object = view.object(&ObjectKey::new(PERSISTENT_VOLUMES, "", volume));
            let volume = object.and_then(|object| ReplicatedVolume::stored(object));
            volume.is_some_and(|volume| volume.epoch_on(&self.node).is_some())
        };
        let mut copies = self.copies.lock().clone();
        copies.retain(|volume, copy| !is_writer(volume) && copy.reaches_another());
        until(COPIES_WAIT, || {
            copies.retain(|_, copy| copy.can_pass_leadership());
            // This is repeated, because a group that was idle knows of no active voter at first.
            for copy in copies.values() {
                copy.step(Input::PassLeadership);
            }
            copies.is_empty()
        })
        .await;
    }

    /// Waits, after [`Self::hand_over`], until primaries have taken over this node's votes.
    ///
    /// Returns the claims, as `NAMESPACE/NAME`, that may still need them.
    pub async fn wait_for_demotions(&self, replica: &Replica) -> Vec<String> {
        let deadline = Instant::now() + DEMOTION_WAIT;
        let responds = |member| !self.peers.is_member_unresponsive(member);
        loop {
            let needed = needed_votes(&self.node, &replica.local_view(), responds);
            if !needed.iter().any(|vote| vote.is_awaited) || Instant::now() >= deadline {
                return needed.into_iter().map(|vote| vote.claim).collect();
            }
            tokio::time::sleep(VIEW_POLL).await;
        }
    }

    /// Makes a copy that has just been opened join a handover that has begun. Otherwise the copy of
    /// a new claim could become the writer in the node's last moments.
    pub(super) fn stop_if_handing_over(&self, copy: &Arc<RunningCopy>) {
        if self.is_handing_over.load(Ordering::SeqCst) {
            copy.step(Input::Stop);
        }
    }

    /// Returns the running copies that another node can hear.
    fn linked(&self) -> Vec<Arc<RunningCopy>> {
        let mut copies = self.all();
        copies.retain(|copy| !copy.has_ended() && copy.reaches_another());
        copies
    }
}

async fn flush(copy: Arc<RunningCopy>) -> Result<(), Unsaved> {
    let has_changes = copy.status().is_some_and(|it| it.pending_bytes > 0);
    let Some(sync) = copy.flush().filter(|_| has_changes) else {
        return Ok(());
    };
    let mut response = Err(TryRecvError::Empty);
    let latest = &mut response;
    until(FLUSH_WAIT, move || {
        *latest = sync.response.try_recv();
        !matches!(latest, Err(TryRecvError::Empty))
    })
    .await;
    match response {
        Ok(Output::Done(_, Ok(()))) => Ok(()),
        _ => Err(Unsaved::Changes {
            claim: copy.claim(),
        }),
    }
}

/// Waits until a condition holds, or the time has run out.
async fn until(limit: Duration, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + limit;
    while !holds() && Instant::now() < deadline {
        tokio::time::sleep(STOP_POLL).await;
    }
}
