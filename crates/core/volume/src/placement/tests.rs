//! Tests of the placement rules, with nodes that do at once what the placement asks.

use super::*;

#[derive(Default)]
struct Cluster {
    placement: Placement,
    observed: Observed,
}

const READY: NodeState = NodeState {
    ready: true,
    suspect: false,
    eligible: true,
    leaving: false,
    copies: 0,
    joined: None,
};

impl Cluster {
    /// A volume whose pod runs on the first node.
    fn of(nodes: &[&str]) -> Self {
        let mut cluster = Self::default();
        cluster.observed.demand = Demand::Node(nodes[0].to_owned());
        for node in nodes {
            cluster.observed.nodes.insert((*node).to_owned(), READY);
        }
        cluster.settle();
        cluster
    }

    fn reconcile(&mut self) {
        self.placement = self.placement.reconcile(&self.observed);
    }

    /// Lets the group match the placement until nothing changes.
    fn settle(&mut self) {
        for _ in 0..10 {
            self.reconcile();
            let created = self.placement.staying().filter(|copy| copy.store.is_some());
            let (voters, learners) = created
                .map(|copy| copy.id)
                .partition(|id| self.placement.should_vote(*id));
            let roster = Roster {
                incarnation: self.placement.incarnation,
                version: self.placement.generation,
                generation: self.placement.generation,
                voters,
                learners,
            };
            for copy in self.placement.staying() {
                let identity = Identity {
                    copy: copy.id,
                    store: StoreId(copy.id.0),
                };
                let mut report = Report::new(identity, CopyState::Current);
                report.roster = roster.clone();
                self.observed.reports.insert(copy.node.clone(), report);
            }
        }
        assert_eq!(self.placement.reconcile(&self.observed), self.placement);
    }

    fn nodes(&self) -> Vec<&str> {
        self.placement
            .copies
            .iter()
            .map(|copy| &*copy.node)
            .collect()
    }

    fn holders(&self) -> Vec<&str> {
        let holders = self.placement.holders();
        holders.iter().map(|copy| &*copy.node).collect()
    }

    fn voting_nodes(&self) -> Vec<&str> {
        let voters = self.placement.roster.voters.iter();
        voters
            .map(|id| &*self.placement.copy(*id).unwrap().node)
            .collect()
    }

    /// Adds a node that is younger than all others.
    fn join(&mut self, node: &str) {
        let joined = Some(Timestamp::from_nanos(self.observed.nodes.len() as i64));
        self.observed
            .nodes
            .insert(node.to_owned(), NodeState { joined, ..READY });
    }

    fn demand(&mut self, demand: Demand) {
        self.observed.demand = demand;
        self.settle();
    }

    fn report(&mut self, node: &str) -> &mut Report {
        self.observed.reports.get_mut(node).unwrap()
    }

    fn close(&mut self, node: &str) {
        self.observed.nodes.get_mut(node).unwrap().ready = false;
    }
}

#[test]
fn one_copy_grows_to_three_as_members_join() {
    let mut cluster = Cluster::of(&["a"]);
    assert_eq!(cluster.placement.writer_node(), Some("a"));
    assert!(
        !cluster
            .placement
            .availability(&cluster.observed)
            .survives_a_loss()
    );
    for node in ["b", "c", "d"] {
        cluster.observed.nodes.insert(node.to_owned(), READY);
        cluster.settle();
    }
    assert_eq!(cluster.nodes(), ["a", "b", "c"]);
    assert_eq!(cluster.placement.epoch, 1);
    assert!(
        cluster
            .placement
            .availability(&cluster.observed)
            .survives_a_loss()
    );
}

#[test]
fn the_second_copy_votes_only_while_there_is_a_current_third() {
    let mut cluster = Cluster::of(&["desk"]);
    cluster.join("air");
    cluster.settle();
    assert_eq!(cluster.nodes(), ["desk", "air"]);
    assert_eq!(cluster.voting_nodes(), ["desk"]);
    cluster.join("shed");
    cluster.reconcile();
    assert!(cluster.placement.primary.is_some());
    cluster.settle();
    assert_eq!(cluster.voting_nodes(), ["desk", "air", "shed"]);
    cluster.observed.nodes.remove("shed");
    cluster.settle();
    cluster.close("air");
    assert_eq!(cluster.placement.outage(&cluster.observed), None);
    assert_eq!(cluster.placement.epoch, 1);
}

#[test]
fn the_second_copy_votes_while_pods_use_it() {
    let mut cluster = Cluster::of(&["a", "b"]);
    cluster.demand(Demand::Node("b".to_owned()));
    assert_eq!(cluster.voting_nodes(), ["a", "b"]);
    cluster.demand(Demand::Nowhere);
    assert_eq!(cluster.voting_nodes(), ["a"]);
}

#[test]
fn a_database_on_two_machines_moves_to_the_older_one() {
    let mut cluster = Cluster::default();
    for node in ["desk", "air", "shed"] {
        cluster.join(node);
    }
    cluster.demand(Demand::Anywhere);
    assert_eq!(cluster.placement.writer_node(), Some("air"));
    cluster.observed.nodes.remove("shed");
    cluster.settle();
    assert_eq!(cluster.placement.writer_node(), Some("desk"));
    assert_eq!(cluster.voting_nodes(), ["desk"]);
}

#[test]
fn a_second_copy_that_stops_is_missed_only_if_it_could_not_give_up_its_vote() {
    let mut cluster = Cluster::of(&["b", "a"]);
    cluster.report("b").state = CopyState::Stopping;
    cluster.reconcile();
    assert_eq!(cluster.placement.writer, None);
    assert_eq!(cluster.placement.outage(&cluster.observed), None);
    cluster.report("a").leaderless = true;
    let outage = Outage::NoMajority {
        healthy: 1,
        voters: 2,
    };
    assert_eq!(cluster.placement.outage(&cluster.observed), Some(outage));
}

#[test]
fn a_copy_that_hears_no_leader_does_not_become_the_writer() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    cluster.observed.demand = Demand::Anywhere;
    cluster.report("b").leaderless = true;
    cluster.close("a");
    cluster.reconcile();
    assert_eq!(cluster.placement.writer_node(), Some("c"));
}

#[test]
fn an_absent_node_keeps_its_copy_and_a_removed_one_does_not() {
    let mut cluster = Cluster::of(&["a", "b", "c", "d"]);
    cluster.close("c");
    cluster.settle();
    assert_eq!(cluster.nodes(), ["a", "b", "c"]);
    cluster.observed.nodes.remove("c");
    cluster.settle();
    assert_eq!(cluster.nodes(), ["a", "b", "d"]);
}

#[test]
fn files_stay_until_the_group_has_recorded_that_their_copy_left() {
    let mut cluster = Cluster::of(&["a", "b", "c", "d"]);
    let files = cluster.report("c").identity;
    cluster.observed.nodes.get_mut("c").unwrap().leaving = true;
    cluster.reconcile();
    cluster.reconcile();
    assert_eq!(cluster.placement.duty("c", &[files]), Duty::Run(files));
    assert!(!cluster.placement.is_obsolete(files));
    cluster.settle();
    assert!(cluster.placement.is_obsolete(files));
}

#[test]
fn the_last_copies_leave_only_when_another_node_can_take_over() {
    for nodes in [&["a"][..], &["a", "b", "c"]] {
        let mut cluster = Cluster::of(nodes);
        for node in cluster.observed.nodes.values_mut() {
            node.leaving = true;
        }
        cluster.demand(Demand::Nowhere);
        assert_eq!(cluster.placement.staying().count(), nodes.len());
        assert_eq!(cluster.placement.writer_node(), Some("a"));

        cluster.join("d");
        cluster.settle();
        assert_eq!(cluster.nodes(), ["d"]);
    }
}

#[test]
fn a_leaving_copy_holds_the_files_until_it_has_lost_its_vote() {
    let mut cluster = Cluster::of(&["a"]);
    cluster.observed.demand = Demand::Nowhere;
    cluster.join("b");
    cluster.observed.nodes.get_mut("a").unwrap().leaving = true;
    cluster.reconcile();
    assert_eq!(cluster.holders(), ["b", "a"]);

    // The replacement is removed before it has received anything.
    cluster.observed.nodes.remove("b");
    cluster.reconcile();
    assert_eq!(cluster.placement.staying().count(), 0);
    assert_eq!(cluster.holders(), ["a"]);
}

#[test]
fn the_copies_that_a_revival_gives_up_do_not_hold_the_files() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    cluster.close("a");
    cluster.close("b");
    cluster.placement = cluster.placement.revive("c", &cluster.observed).unwrap();
    assert_eq!(cluster.holders(), ["c"]);
}

#[test]
fn a_copy_that_lost_its_files_gets_a_new_id() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    let old = cluster.report("b").identity;
    assert_eq!(
        cluster.placement.duty("b", &[]),
        Duty::Report(old, CopyState::Lost)
    );
    cluster.report("b").state = CopyState::Lost;
    cluster.settle();
    assert_eq!(cluster.nodes(), ["a", "c", "b"]);
    assert!(cluster.report("b").identity.copy > old.copy);
}

#[test]
fn a_founder_that_lost_its_files_cannot_found_again_with_any_view() {
    let mut cluster = Cluster::of(&["a"]);
    let first = Placement::default().reconcile(&Observed {
        reports: BTreeMap::new(),
        ..cluster.observed.clone()
    });
    let copy = cluster.report("a").identity.copy;
    assert_eq!(first.duty("a", &[]), Duty::Create(copy));
    let new = Identity {
        copy,
        store: StoreId(99),
    };
    assert_eq!(
        first.duty("a", &[new]),
        Duty::Report(new, CopyState::Created)
    );

    *cluster.report("a") = Report::new(new, CopyState::Created);
    let before = cluster.placement.clone();
    cluster.reconcile();
    assert_eq!(cluster.placement, before);
    assert!(matches!(
        before.duty("a", &[new]),
        Duty::Report(_, CopyState::Lost)
    ));
}

#[test]
fn an_old_view_does_not_delete_a_newer_copy() {
    let mut cluster = Cluster::of(&["a"]);
    let old = cluster.placement.clone();
    cluster.observed.nodes.insert("b".to_owned(), READY);
    cluster.settle();
    assert!(!old.is_obsolete(cluster.report("b").identity));
}

#[test]
fn the_writer_is_lost_only_if_a_majority_cannot_reach_it() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    let writer = cluster.report("a").identity.copy;
    cluster.report("b").unreachable = vec![writer];
    assert!(!cluster.placement.is_writer_lost(&cluster.observed));
    cluster.report("c").unreachable = vec![writer];
    assert!(cluster.placement.is_writer_lost(&cluster.observed));

    cluster.observed.demand = Demand::Anywhere;
    cluster.reconcile();
    assert_eq!(cluster.placement.writer_node(), Some("b"));
    assert_eq!(cluster.placement.epoch, 2);
}

#[test]
fn a_copy_moves_to_a_pod_on_a_fourth_node() {
    let mut cluster = Cluster::of(&["a", "b", "c", "d"]);
    cluster.observed.demand = Demand::Node("d".to_owned());
    cluster.settle();
    assert_eq!(cluster.nodes().len(), COPIES);
    assert_eq!(cluster.placement.writer_node(), Some("d"));
}

#[test]
fn nothing_is_replaced_without_a_majority_until_the_volume_is_revived() {
    let mut cluster = Cluster::of(&["a", "b", "c", "d"]);
    let revive = |cluster: &Cluster, node| cluster.placement.revive(node, &cluster.observed);
    assert_eq!(revive(&cluster, "c"), Err(ReviveError::Available));
    cluster.report("a").state = CopyState::Lost;
    cluster.close("b");
    let before = cluster.placement.clone();
    cluster.reconcile();
    assert_eq!(cluster.placement, before);
    assert_eq!(revive(&cluster, "a"), Err(ReviveError::NoData));
    assert_eq!(revive(&cluster, "b"), Err(ReviveError::NotReady));
    assert_eq!(revive(&cluster, "d"), Err(ReviveError::NoCopy));

    cluster.placement = revive(&cluster, "c").unwrap();
    cluster.reconcile();
    let absent = cluster.report("b").identity;
    assert!(
        !cluster.placement.is_obsolete(absent),
        "the revived copy has not started"
    );
    cluster.settle();
    assert_eq!(cluster.nodes(), ["c", "a", "d"]);
}

#[test]
fn a_group_without_a_leader_can_be_revived_whatever_its_roster_says() {
    let mut cluster = Cluster::of(&["a"]);
    cluster.report("a").leaderless = true;
    assert!(cluster.placement.revive("a", &cluster.observed).is_ok());
}

#[test]
fn a_placement_from_a_backup_moves_past_the_epoch_of_the_copies() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    cluster.report("b").epoch = 7;
    cluster.report("c").epoch = u64::MAX;
    cluster.reconcile();
    assert_eq!(cluster.placement.writer_node(), Some("a"));
    assert_eq!(cluster.placement.epoch, 8);
}

#[test]
fn a_writer_whose_copy_was_closed_and_opened_again_gets_a_new_epoch() {
    let mut cluster = Cluster::of(&["a"]);
    let report = cluster.report("a");
    *report = Report::new(report.identity, CopyState::Stalled);
    cluster.settle();
    assert_eq!(cluster.placement.writer_node(), Some("a"));
    assert_eq!(cluster.placement.epoch, 2);
}

#[test]
fn a_revival_passes_a_generation_that_only_the_copy_remembers() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    cluster.close("b");
    cluster.close("c");
    cluster.report("a").roster.generation = 100;
    let revived = cluster.placement.revive("a", &cluster.observed).unwrap();
    assert_eq!(revived.generation, 101);
}

/// Two nodes, of which "a" has the primary. No pod uses the volume.
fn primary_and_standby() -> Cluster {
    let mut cluster = Cluster::of(&["a"]);
    cluster.join("b");
    cluster.demand(Demand::Nowhere);
    cluster
}

impl Cluster {
    fn demotion_of(&self, node: &str) -> Option<Demotion> {
        self.placement.demotion_of(node, &self.observed)
    }
}

#[test]
fn a_standby_may_exit_only_once_the_controller_knows_of_its_stop() {
    let mut cluster = primary_and_standby();
    assert_eq!(cluster.demotion_of("a"), None);
    assert_eq!(cluster.demotion_of("b"), Some(Demotion::Unconfirmed));
    cluster.report("b").state = CopyState::Stopping;
    assert_eq!(cluster.demotion_of("b"), None);
}

#[test]
fn a_standby_that_was_briefly_the_writer_waits_for_a_roster_of_the_latest_generation() {
    let mut cluster = primary_and_standby();
    cluster.observed.demand = Demand::Node("b".into());
    cluster.reconcile();
    cluster.report("b").state = CopyState::Stopping;
    assert_eq!(cluster.demotion_of("b"), Some(Demotion::Pending));

    // The roster shows no vote, but the leader may be acting on the earlier placement.
    cluster.reconcile();
    assert_eq!(cluster.voting_nodes(), ["a"]);
    assert_eq!(cluster.demotion_of("b"), Some(Demotion::Unconfirmed));

    let generation = cluster.placement.generation;
    let roster = &mut cluster.report("a").roster;
    roster.version += 1;
    roster.generation = generation;
    assert_eq!(cluster.demotion_of("b"), None);
}

#[test]
fn a_standby_that_is_no_longer_the_writer_waits_until_its_vote_is_gone() {
    let mut cluster = primary_and_standby();
    cluster.demand(Demand::Node("b".into()));
    cluster.report("b").state = CopyState::Stopping;
    cluster.reconcile();
    assert_eq!(cluster.placement.writer, None);
    assert_eq!(cluster.demotion_of("b"), Some(Demotion::Pending));
}

#[test]
fn no_node_of_three_waits_for_a_demotion() {
    let cluster = Cluster::of(&["a", "b", "c"]);
    assert_eq!(cluster.demotion_of("b"), None);
}
