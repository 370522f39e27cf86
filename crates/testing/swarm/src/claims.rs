//! Scenario commands for replicated claims on the members' machines, and the checks of their
//! copies.

use coracle_api::ObjectKey;
use coracle_api::resources::{NODES, PERSISTENT_VOLUMES};
use coracle_api::storage::{MOVE, MOVE_FAILED, Move};
use coracle_raft::MemberId;
use coracle_volume::placement::{COPIES, NodeState, Observed};
use coracle_volume::{ReplicatedVolume, placement_annotations};
use serde_json::json;

use crate::invariants::journals::Journal;
use crate::{Class, TestCluster, Ticket};

impl TestCluster {
    /// Like [`Self::install_machines`], with nodes that hold copies of replicated volumes.
    pub fn install_machines_with_copies(&mut self) {
        self.world.replication.is_enabled = true;
        self.install_machines();
        for m in 0..self.world.members.len() {
            self.world.start_volume_host(m);
        }
    }

    /// Shuts down members of a healthy cluster, one after another. What their programs write on
    /// their stop signal must then be as safe as a synced write.
    pub(crate) fn shut_down_without_loss(&mut self, members: &[MemberId]) {
        let indexes = members.iter().map(|member| self.world.index_of(*member));
        let claims: Vec<String> = indexes
            .flat_map(|m| self.world.replication.claims_written_on(m))
            .collect();
        self.world.replication.saves.clear();
        for member in members {
            self.shut_down(*member);
        }
        for claim in claims {
            match self.world.replication.saves.get(&claim).cloned() {
                Some(Ok(written)) => self.world.promise(&claim, written),
                other => panic!("a program cannot save to {claim} during a shutdown: {other:?}"),
            }
            self.count(Class::ShutdownSaves);
        }
    }

    /// The records that a claim has acknowledged.
    pub(crate) fn journal(&self, claim: &str) -> &[u64] {
        let promised = self.world.replication.promises.get(claim);
        promised.map_or(&[], |promised| &promised.journal)
    }

    pub(crate) fn replicated_volume(&self, claim: &str) -> Option<ReplicatedVolume> {
        ReplicatedVolume::stored(self.volume_of(claim)?)
    }

    fn observe(&self, volume: &ReplicatedVolume) -> Observed {
        let node = |name: &str| self.view().object(&ObjectKey::new(NODES, "", name));
        volume.observe(|name| NodeState::stored(node(name)?))
    }

    /// The nodes whose copies of a claim vote.
    pub(crate) fn voting_nodes(&self, claim: &str) -> Vec<String> {
        let volume = self.replicated_volume(claim).unwrap_or_default();
        let observed = self.observe(&volume);
        let roster = volume.placement.roster(&observed);
        let voters = roster.into_iter().flat_map(|roster| &roster.voters);
        let copies = voters.filter_map(|voter| volume.placement.copy(*voter));
        copies.map(|copy| copy.node.clone()).collect()
    }

    /// Whether a claim has as many healthy copies as the machines allow, each with these records.
    pub(crate) fn is_replicated(&self, claim: &str, records: &[u64]) -> bool {
        let volume = self.replicated_volume(claim).unwrap_or_default();
        let observed = self.observe(&volume);
        let placement = &volume.placement;
        let members = self.member_ids();
        let wanted = members.len().min(COPIES);
        let holders = members.into_iter().filter(|member| {
            let copy = placement.copy_on(&self.node_of(*member));
            let m = self.world.index_of(*member);
            let journal = self.world.replication.journal_on(m, &volume.handle);
            copy.is_some_and(|copy| placement.is_healthy(copy, &observed))
                && journal.is_some_and(|journal| journal.starts_with(records))
        });
        // Fewer copies survive no loss, however many of them vote.
        let has_voters = wanted < COPIES || placement.availability(&observed).survives_a_loss();
        has_voters && placement.copies.len() == wanted && holders.count() == wanted
    }

    /// Whether every copy on the members' disks is one that a placement lists.
    pub(crate) fn has_only_placed_copies(&self) -> bool {
        let volumes = self.view().list(&PERSISTENT_VOLUMES, None);
        let volumes: Vec<_> = volumes
            .filter_map(|it| ReplicatedVolume::stored(it))
            .collect();
        self.member_ids().into_iter().all(|member| {
            let node = self.node_of(member);
            let placed = volumes
                .iter()
                .filter(|it| it.placement.copy_on(&node).is_some());
            let m = self.world.index_of(member);
            let mut stored = self.world.replication.stored_volumes(m);
            stored.sort();
            placed.map(|volume| &volume.handle).eq(&stored)
        })
    }

    /// Runs `coracle volume revive` without waiting. It does nothing if the rules refuse.
    pub(crate) fn revive(&mut self, claim: &str, from: MemberId) {
        let volume = self.replicated_volume(claim).unwrap_or_default();
        let observed = self.observe(&volume);
        let Ok(revived) = volume.placement.revive(&self.node_of(from), &observed) else {
            return;
        };
        if let Some(promised) = self.world.replication.promises.get_mut(claim) {
            promised.revived();
        }
        self.count(Class::Revivals);
        self.annotate_volume(from, claim, &placement_annotations(&revived));
    }

    /// Runs `coracle volume restore` on a member, without waiting.
    pub(crate) fn restore_claim(
        &mut self,
        claim: &str,
        to: MemberId,
        archive: Journal,
    ) -> Option<Ticket> {
        let request = Move {
            id: self.world.replication.next_number().to_string(),
            to: self.node_of(to),
            restores: true,
            converts: false,
            force: false,
        };
        self.world
            .replication
            .uploads
            .insert(request.id.clone(), archive);
        let annotations = json!({MOVE: json!(request).to_string(), MOVE_FAILED: null});
        self.annotate_volume(to, claim, &annotations)
    }
}
