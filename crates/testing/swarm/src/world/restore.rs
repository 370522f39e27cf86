//! Restarts a cluster with one member, from a backup or from a survivor's disk.
//!
//! A recovery can leave two clusters running. The simulator observes one of them. The other's
//! members count as outside, so no client uses them and no invariant compares their state.

use std::collections::BTreeMap;

use coracle_engine::Restored;
use coracle_engine::recovery::{self, FIRST_MEMBER, NewCluster, SurvivorId};
use coracle_raft::{HardState, SnapshotMark};
use coracle_store::{Store, View};

use super::{Event, World};
use crate::invariants::journals::Journal;
use crate::invariants::worker_side::Incarnation;
use crate::{Class, Mutation};

/// A snapshot and its position in the log.
#[derive(Clone, Debug)]
pub struct Backup {
    mark: SnapshotMark,
    state: Vec<u8>,
    /// The contents of the replicated volumes, by their names.
    archives: BTreeMap<String, Journal>,
}

impl World {
    /// Takes a backup of a member's state.
    #[track_caller]
    pub(crate) fn back_up(&self, m: usize) -> Backup {
        let plane = self.members[m].plane().expect("the member runs");
        let (index, term) = plane.applied();
        Backup {
            mark: SnapshotMark { index, term },
            state: plane.view().snapshot(),
            archives: self.archives(plane.view()),
        }
    }

    /// Loses every member, and restores a backup to the disk of the first one. Returns that
    /// member, which does not run yet.
    pub(crate) fn restore(&mut self, backup: &Backup) -> usize {
        for m in 0..self.members.len() {
            if self.members[m].is_running() {
                self.crash_member(m);
            }
        }
        // The restored member stands for a new machine, which gets no message sent to the old one.
        self.events
            .retain(|_, event| !matches!(event, Event::Peer { .. } | Event::State { .. }));
        if let Some(links) = &mut self.network.links {
            links.disconnect_all();
        }

        let options = self.settings.store.clone();
        let read = || Store::restore(options.clone(), &backup.state).expect("a backup is intact");
        let mut store = read();
        self.restore_archives(&mut store, &backup.archives);
        let now = self.now.wall;
        let mut cluster = recovery::restore(store, backup.mark, &self.machines.rng.uuid(), now);
        if self.has_mutation(Mutation::RevisionReused) {
            cluster.store = read();
        }
        let m = self.index_of(FIRST_MEMBER);
        let view = self.begin_incarnation(m, cluster);
        self.observe_only(m, view);
        self.totals.add(Class::Restores, 1);
        m
    }

    /// Runs `coracle recover --force-new-cluster` on the disk of a stopped member. The member is
    /// then outside the observed cluster. Returns its new state.
    #[track_caller]
    pub(crate) fn recover(&mut self, m: usize) -> View {
        let member = &self.members[m];
        assert!(!member.is_running(), "a recovery needs a stopped member");
        let (store, raft) = member
            .disk
            .restored(&self.settings.store)
            .expect("the survivor has a log");
        let incarnation = self.machines.rng.uuid();
        let data = Restored { store, raft };
        let now = self.time_of(m).wall;
        let recovery = recovery::recover(member.id, data, SurvivorId::Kept, &incarnation, now)
            .expect("the disk damages nothing");
        self.begin_incarnation(m, recovery.cluster)
    }

    /// Writes a new cluster to a member's disk, and returns its state.
    fn begin_incarnation(&mut self, m: usize, cluster: NewCluster) -> View {
        let NewCluster { mut store, pointer } = cluster;
        self.lose_removal_marks(&mut store);
        let mark = pointer.mark;
        let log = coracle_raft::Restored {
            hard_state: HardState {
                term: mark.term,
                vote: 0,
                commit: mark.index,
            },
            snapshot: pointer,
            base: mark,
            entries: Vec::new(),
        };
        let view = store.view();
        self.machines.newest = Incarnation(self.machines.newest.0 + 1);
        let member = &mut self.members[m];
        member.disk.replace(log, view.snapshot());
        // A new incarnation loses the latest writes on purpose.
        member.lost = None;
        member.is_outside = true;
        if let Some(machine) = &mut member.machine {
            machine.incarnation = self.machines.newest;
        }
        view
    }

    /// Switches to observing the newest incarnation, which has this member and this state.
    pub(crate) fn observe_only(&mut self, m: usize, view: View) {
        for (index, member) in self.members.iter_mut().enumerate() {
            member.is_outside = index != m;
        }
        self.machines.observed = self.machines.newest;
        // The new log reuses indexes and terms of the lost one.
        let agreement = std::mem::take(&mut self.agreement);
        self.totals
            .add(Class::Elections, agreement.elections() as u64);
        for follower in &mut self.followers {
            follower.topic.begins_again(view.revision());
        }
        self.seen = view;
    }
}
