//! The controller's decisions.

use coracle_base::majority;

use super::{
    Availability, COPIES, CopyId, CopyState, Demand, NodeState, Observed, Outage, Pause,
    PlacedCopy, Placement, Report, ReviveError, Roster,
};

/// The limit on generations, incarnations and epochs. Real ones never come close, and a higher one
/// in a hostile annotation could overflow.
const NUMBER_MAX: u64 = u64::MAX / 2;

impl Observed {
    /// A copy's report. One about an earlier copy on the same node does not count.
    pub fn report_of(&self, copy: &PlacedCopy) -> Option<&Report> {
        self.reports.get(&copy.node).filter(|report| {
            report.identity.copy == copy.id
                && copy
                    .store
                    .is_none_or(|store| store == report.identity.store)
        })
    }

    fn state_of(&self, copy: &PlacedCopy) -> Option<CopyState> {
        self.report_of(copy).map(|report| report.state)
    }

    fn is_ready(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.ready)
    }

    fn is_suspect(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.suspect)
    }

    /// Whether there are too few nodes for a majority of the copies to survive the loss of one
    /// node.
    fn has_few_nodes(&self) -> bool {
        self.nodes.values().filter(|node| !node.leaving).count() < COPIES
    }

    /// Whether a copy must be replaced, because its files are lost or its node is removed or about
    /// to be.
    fn must_replace(&self, copy: &PlacedCopy) -> bool {
        self.nodes.get(&copy.node).is_none_or(|node| node.leaving)
            || self.state_of(copy) == Some(CopyState::Lost)
    }
}

impl NodeState {
    fn takes_copies(self) -> bool {
        self.ready && self.eligible && !self.leaving
    }
}

impl Placement {
    /// Returns the next placement, which equals this one if there is nothing to do.
    #[must_use]
    pub fn reconcile(&self, observed: &Observed) -> Self {
        let mut next = self.clone();
        if self.generation.max(self.incarnation).max(self.epoch) > NUMBER_MAX {
            return next;
        }
        next.pass_reported_numbers(observed);
        next.record_stores(observed);
        if let Some(roster) = self.roster(observed) {
            next.roster.clone_from(roster);
        }
        if next.epoch == 0 {
            next.start_over_if_stuck(observed);
        }
        next.forget_copies_that_left(observed);
        // Leave the copies alone while the group has no majority. It could not change its members,
        // and any copy may be the last one with the data. A volume that has never had a writer has
        // no data to lose.
        if next.epoch == 0 || next.availability(observed).is_available() {
            next.retire_copies(observed);
            next.add_copies(observed);
            next.choose_primary(observed);
        }
        next.release_closed_writer(observed);
        next.release_secondary_writer(observed);
        next.assign_writer(observed);
        // A change of who votes needs a new generation. Otherwise two leaders could hold different
        // placements of the same generation, and would undo each other's changes.
        if next.primary != self.primary || next.secondary_writer() != self.secondary_writer() {
            next.generation += 1;
        }
        next
    }

    /// The latest roster of this incarnation that any node has reported.
    pub fn roster<'a>(&'a self, observed: &'a Observed) -> Option<&'a Roster> {
        let rosters = observed.reports.values().map(|report| &report.roster);
        std::iter::once(&self.roster)
            .chain(rosters)
            .filter(|roster| roster.incarnation == self.incarnation && roster.version > 0)
            .max_by_key(|roster| roster.version)
    }

    /// Counts the voters, and the healthy ones among them.
    pub fn availability(&self, observed: &Observed) -> Availability {
        let voters = self.voters(observed);
        let healthy: Vec<&Report> = voters
            .iter()
            .filter_map(|voter| self.copy(*voter))
            .filter(|copy| self.is_healthy(copy, observed))
            .filter_map(|copy| observed.report_of(copy))
            .collect();
        let has_leader = healthy.iter().any(|report| !report.leaderless);
        // If there is a primary, the other copy gives up its vote before it stops, so it is not
        // counted as a missing voter. If it stops before that change commits, the primary loses the
        // leadership, and the vote does count as missing.
        let resigning = self.staying().filter(|copy| {
            has_leader
                && voters.contains(&copy.id)
                && !self.should_vote(copy.id)
                && observed.state_of(copy) == Some(CopyState::Stopping)
        });
        Availability {
            voters: voters.len().saturating_sub(resigning.count()),
            healthy: healthy.len(),
            has_leader,
        }
    }

    /// Says why the volume cannot commit. A group that has yet to start has no outage.
    pub fn outage(&self, observed: &Observed) -> Option<Outage> {
        let Availability {
            voters,
            healthy,
            has_leader,
        } = self.availability(observed);
        if voters == 0 {
            return None;
        }
        if healthy < majority(voters) {
            return Some(Outage::NoMajority { healthy, voters });
        }
        if !has_leader {
            return Some(Outage::NoLeader);
        }
        let writer = self.copy(self.writer?)?;
        let node = writer.node.clone();
        observed
            .report_of(writer)?
            .blocked
            .then_some(Outage::Blocked { node })
    }

    /// Returns the pause that the writer faces, if the shutdown of another node takes its majority
    /// away.
    pub fn pause(&self, observed: &Observed) -> Option<Pause> {
        let voters = self.voters(observed);
        let copies = || voters.iter().filter_map(|voter| self.copy(*voter));
        let healthy = || copies().filter(|copy| self.is_healthy(copy, observed));
        // Only a copy that is meant to vote takes a vote away by stopping. If there is a primary,
        // the other copy gives up its vote first.
        let takes_vote = |copy: &PlacedCopy| {
            self.writer != Some(copy.id)
                && self.should_vote(copy.id)
                && observed.report_of(copy).is_some_and(|it| it.stops_soon)
        };
        let needed = majority(voters.len());
        let remaining = healthy().filter(|copy| !takes_vote(copy)).count();
        if remaining >= needed || !copies().any(takes_vote) {
            None
        } else if healthy().count() >= needed {
            Some(Pause::Imminent)
        } else {
            Some(Pause::InEffect)
        }
    }

    /// Whether a copy's node is ready and reachable, and its files are usable.
    pub fn is_healthy(&self, copy: &PlacedCopy, observed: &Observed) -> bool {
        let is_running = matches!(
            observed.state_of(copy),
            Some(CopyState::CatchingUp | CopyState::Current)
        );
        is_running && observed.is_ready(&copy.node) && !self.is_unreachable(copy.id, observed)
    }

    /// The copies that could become the writer now. Pods should start on their nodes.
    pub fn candidates(&self, observed: &Observed) -> Vec<&PlacedCopy> {
        let voters = self.voters(observed);
        // If there is a primary, another copy gets a vote once it becomes the writer. That is a
        // membership change, so the group must be available.
        let can_promote = self.primary.is_some() && self.availability(observed).is_available();
        // A copy that hears no leader could not commit the start of its session.
        let follows = |report: &Report| report.state == CopyState::Current && !report.leaderless;
        self.staying()
            .filter(|copy| can_promote || voters.contains(&copy.id))
            .filter(|copy| self.is_healthy(copy, observed))
            .filter(|copy| observed.report_of(copy).is_some_and(follows))
            .collect()
    }

    /// Whether the writer's pods should be deleted, because they cannot go on where they are and
    /// another node can take over. A wrong answer costs a restart but no data, thanks to fencing.
    pub fn is_writer_lost(&self, observed: &Observed) -> bool {
        let Some(writer) = self.writer.and_then(|writer| self.copy(writer)) else {
            return false;
        };
        (writer.leaving.is_some() || !self.is_healthy(writer, observed))
            && self.availability(observed).is_available()
            && !self.candidates(observed).is_empty()
    }

    /// Returns a placement in which the copy on `node` starts the volume again as its only voter.
    /// Writes that this copy has not received are lost. The other copies are deleted and rebuilt,
    /// but only after the revived one has started.
    pub fn revive(&self, node: &str, observed: &Observed) -> Result<Self, ReviveError> {
        if self.availability(observed).is_available() {
            return Err(ReviveError::Available);
        }
        let survivor = self.copy_on(node).ok_or(ReviveError::NoCopy)?;
        if !observed.is_ready(node) {
            return Err(ReviveError::NotReady);
        }
        let report = observed
            .report_of(survivor)
            .filter(|report| report.state != CopyState::Lost && report.roster.version > 0)
            .ok_or(ReviveError::NoData)?;
        let mut next = self.clone();
        // A recovered cluster may have forgotten a placement that the copy has seen, and the copy
        // would not act on an earlier one.
        let latest = self.generation.max(report.roster.generation);
        next.generation = latest.saturating_add(1);
        next.incarnation = self.incarnation.saturating_add(1);
        next.founder = Some(survivor.id);
        next.primary = self.primary.and(next.founder);
        next.writer = None;
        for copy in &mut next.copies {
            copy.leaving = (copy.id != survivor.id).then_some(next.generation);
        }
        Ok(next)
    }

    fn voters<'a>(&'a self, observed: &'a Observed) -> &'a [CopyId] {
        self.roster(observed).map_or(&[], |roster| &roster.voters)
    }

    /// Whether a majority of the voters cannot reach a copy. One voter's report is not enough,
    /// because that voter may itself be the one that is cut off.
    fn is_unreachable(&self, id: CopyId, observed: &Observed) -> bool {
        let voters = self.voters(observed);
        let accusers = voters
            .iter()
            .filter_map(|voter| self.copy(*voter))
            .filter(|voter| observed.is_ready(&voter.node))
            .filter_map(|voter| observed.report_of(voter))
            .filter(|report| report.unreachable.contains(&id));
        accusers.count() >= majority(voters.len())
    }

    /// Raises the epoch and the generation to those that the copies report.
    ///
    /// If the cluster was restored from a backup, the group is ahead of the placement, and would
    /// ignore the placement's older numbers forever.
    fn pass_reported_numbers(&mut self, observed: &Observed) {
        for report in observed.reports.values() {
            if report.epoch > self.epoch && report.epoch < NUMBER_MAX {
                self.epoch = report.epoch;
                self.writer = None;
            }
        }
        if let Some(roster) = self.roster(observed)
            && roster.generation < NUMBER_MAX
            && self.availability(observed).is_available()
        {
            self.generation = self.generation.max(roster.generation);
        }
    }

    fn record_stores(&mut self, observed: &Observed) {
        for copy in self.copies.iter_mut().filter(|copy| copy.store.is_none()) {
            if let Some(report) = observed.report_of(copy) {
                copy.store = Some(report.identity.store);
                self.generation += 1;
            }
        }
    }

    /// Drops all copies if the group is stuck because it lost one of its first members. This is
    /// only for a volume that has never had a writer, and is therefore empty.
    fn start_over_if_stuck(&mut self, observed: &Observed) {
        // The copies get their votes one by one. If the second voter dies before the third is
        // promoted, the group has no majority although two nodes work.
        let lacks_majority = !self.availability(observed).is_available();
        let is_stuck = |copy: &PlacedCopy| {
            let is_needed =
                Some(copy.id) == self.founder || (lacks_majority && copy.store.is_some());
            observed.must_replace(copy) || (is_needed && !observed.is_ready(&copy.node))
        };
        if self.copies.iter().any(is_stuck) {
            self.copies.clear();
            self.generation += 1;
        }
    }

    /// Removes the copies that the group can never need again, so that their files are deleted.
    fn forget_copies_that_left(&mut self, observed: &Observed) {
        let Some(roster) = self.roster(observed).cloned() else {
            return;
        };
        let count = self.copies.len();
        self.copies.retain(|copy| {
            let is_member = roster.voters.contains(&copy.id) || roster.learners.contains(&copy.id);
            // An earlier roster may lack the copy only because it had not been added yet.
            is_member || copy.leaving.is_none_or(|since| roster.generation < since)
        });
        if self.copies.len() < count {
            self.generation += 1;
        }
    }

    fn retire_copies(&mut self, observed: &Observed) {
        // A node that is merely absent keeps its copy, unless it has not even created it.
        let must_leave = |copy: &&PlacedCopy| {
            observed.must_replace(copy) || (copy.store.is_none() && !observed.is_ready(&copy.node))
        };
        let mut retired: Vec<CopyId> = self
            .staying()
            .filter(must_leave)
            .map(|copy| copy.id)
            .collect();
        // A leaving copy never becomes the writer again, and the mark cannot be taken back. So the
        // last copies that work stay on their leaving nodes until another node can take over.
        let has_room = |node: &String| self.has_room_on(node, observed);
        let has_successor = self.staying().any(|copy| !retired.contains(&copy.id))
            || observed.nodes.keys().any(has_room);
        if !has_successor {
            let is_gone = |copy: &PlacedCopy| {
                copy.store.is_none()
                    || !observed.nodes.contains_key(&copy.node)
                    || observed.state_of(copy) == Some(CopyState::Lost)
            };
            retired.retain(|id| self.copy(*id).is_some_and(is_gone));
        }
        if retired.is_empty() {
            retired.extend(self.surplus(observed));
        }
        for copy in &mut self.copies {
            if retired.contains(&copy.id) {
                self.generation += 1;
                copy.leaving = Some(self.generation);
            }
        }
    }

    /// Chooses the copy to retire if there are too many, as there are after one was added on a
    /// pod's node. It prefers a copy that is not a healthy voter, and then one that is not the
    /// writer.
    fn surplus(&self, observed: &Observed) -> Option<CopyId> {
        if self.staying().count() <= COPIES {
            return None;
        }
        let voters = self.voters(observed);
        self.staying()
            .filter(|copy| observed.demand != Demand::Node(copy.node.clone()))
            .min_by_key(|copy| {
                let is_useful = voters.contains(&copy.id) && self.is_healthy(copy, observed);
                (is_useful, self.writer == Some(copy.id))
            })
            .map(|copy| copy.id)
    }

    fn add_copies(&mut self, observed: &Observed) {
        if let Demand::Node(node) = &observed.demand
            && self.staying().count() <= COPIES
            && self.has_room_on(node, observed)
        {
            self.add_copy(node);
        }
        while self.staying().count() < COPIES {
            let free = observed
                .nodes
                .iter()
                .filter(|(node, _)| self.has_room_on(node, observed));
            let best = if observed.has_few_nodes() {
                // Start on the oldest node, which will hold the primary, so that a new volume does
                // not wait for the other node.
                free.min_by_key(|(_, state)| state.joined)
            } else {
                free.min_by_key(|(_, state)| state.copies)
            };
            let Some((node, _)) = best else {
                return;
            };
            self.add_copy(node);
        }
    }

    /// Whether a node can take a new copy. A node runs only its newest copy, so a new one would
    /// stop a leaving copy that may still vote. It can therefore replace only one that is lost.
    fn has_room_on(&self, node: &str, observed: &Observed) -> bool {
        let is_gone = |copy: &PlacedCopy| {
            copy.leaving.is_some() && observed.state_of(copy) == Some(CopyState::Lost)
        };
        let state = observed.nodes.get(node);
        state.is_some_and(|state| state.takes_copies()) && self.copy_on(node).is_none_or(is_gone)
    }

    fn add_copy(&mut self, node: &str) {
        self.generation += 1;
        let id = CopyId(self.generation);
        if self.copies.is_empty() {
            self.incarnation += 1;
            self.founder = Some(id);
        }
        self.copies.push(PlacedCopy {
            id,
            node: node.to_owned(),
            incarnation: self.incarnation,
            store: None,
            leaving: None,
        });
    }

    /// Chooses the primary, if the volume needs one.
    ///
    /// It goes on the oldest node. In a cluster of two machines, that node is the cluster's only
    /// voter, so the volume depends on no machine that the cluster does not already depend on.
    fn choose_primary(&mut self, observed: &Observed) {
        // When a third node joins, keep the primary until all three copies are current, so that the
        // other two get their votes together. With two voters, the volume would depend on both
        // nodes for as long as the third takes to catch up.
        let is_growing =
            self.primary.is_some() && self.epoch > 0 && self.candidates(observed).len() < COPIES;
        let oldest = self.staying().min_by_key(|copy| {
            let joined = observed.nodes.get(&copy.node).and_then(|node| node.joined);
            (joined, &copy.node)
        });
        let needs_primary = observed.has_few_nodes() || is_growing;
        self.primary = oldest.map(|copy| copy.id).filter(|_| needs_primary);
    }

    /// Takes the writer's role from a copy that is not the primary, once its pods are gone or its
    /// node shuts down. While such a copy writes, it votes too, and the volume depends on both
    /// nodes.
    fn release_secondary_writer(&mut self, observed: &Observed) {
        if let Some(writer) = self.secondary_writer().and_then(|id| self.copy(id))
            && (observed.demand == Demand::Nowhere
                || observed.state_of(writer) == Some(CopyState::Stopping))
        {
            self.writer = None;
        }
    }

    /// Takes the writer's role from a copy that its node has closed, for example after a disk
    /// failure.
    ///
    /// That copy has lost its session, and the pods on its node mount the volume again only in a
    /// new epoch.
    fn release_closed_writer(&mut self, observed: &Observed) {
        let writer = self.writer.and_then(|writer| self.copy(writer));
        let report = writer.and_then(|copy| observed.report_of(copy));
        let is_closed = |it: &Report| {
            it.lacks_descriptors || *it == Report::new(it.identity, CopyState::Stalled)
        };
        if report.is_some_and(is_closed) {
            self.writer = None;
        }
    }

    /// Chooses the writer, and starts a new epoch if the writer changes.
    ///
    /// This does not wait for the old writer to stop, because its successor's `Attach` entry fences
    /// it. Safety requires only that no two copies ever get the same epoch.
    fn assign_writer(&mut self, observed: &Observed) {
        let current = self.writer.and_then(|writer| self.copy(writer));
        let is_leaving = current.is_none_or(|copy| copy.leaving.is_some());
        let candidates = self.candidates(observed);
        let primary = candidates.iter().find(|copy| Some(copy.id) == self.primary);
        let mut heard = candidates.clone();
        heard.retain(|copy| !observed.is_suspect(&copy.node));
        let is_suspect = current.is_some_and(|copy| observed.is_suspect(&copy.node));
        let can_do_without =
            self.primary.is_none() && heard.len() >= majority(self.voters(observed).len());
        let successor = match &observed.demand {
            // Pods can use only the copy on their own node, so they wait until that one is ready.
            Demand::Node(node) => candidates.iter().find(|copy| copy.node == *node),
            // Prefer the primary. A database on the other copy would depend on both nodes.
            Demand::Anywhere if primary.is_some() => primary,
            // Move away from a suspect node early, if the other nodes have a majority. The old
            // writer is fenced, so a false alarm costs only its open transactions.
            Demand::Anywhere if is_suspect && can_do_without => heard.first(),
            // A move aborts a database's transactions, so a writer that works stays.
            Demand::Anywhere if is_leaving || self.is_writer_lost(observed) => candidates.first(),
            Demand::Anywhere | Demand::Nowhere => None,
        };
        // A new epoch for the same writer would restart its pods at every reconcile.
        let successor = successor
            .map(|copy| copy.id)
            .filter(|id| self.writer != Some(*id));
        // The first epoch waits for the copies to get their votes. From then on, the volume may
        // hold data and can no longer start over.
        if successor.is_some() && (self.epoch > 0 || self.has_first_copies(observed)) {
            self.writer = successor;
            self.epoch += 1;
        } else if is_leaving && !self.has_pods_on_writer(observed) {
            // The group never removes the writer's copy, so release it once its pods are gone.
            self.writer = None;
        }
    }

    fn has_pods_on_writer(&self, observed: &Observed) -> bool {
        matches!(&observed.demand, Demand::Node(node) if self.writer_node() == Some(node))
    }

    /// Whether every copy that can vote does, so that the first write is already replicated.
    fn has_first_copies(&self, observed: &Observed) -> bool {
        let voters = self.voters(observed);
        self.staying().all(|copy| {
            voters.contains(&copy.id)
                || !self.should_vote(copy.id)
                || !observed.is_ready(&copy.node)
                || observed.state_of(copy) == Some(CopyState::Stalled)
        })
    }
}
