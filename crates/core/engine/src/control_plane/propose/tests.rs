//! Tests a single member and its disk: transactions that wait while the disk hangs, and snapshot
//! timing.

use coracle_api::resources::CONFIG_MAPS;
use coracle_api::{Attributes, ObjectKey, Response, canonical_json};
use coracle_raft::{Config, PersistId};
use coracle_store::{StoreOptions, Write};
use serde_json::json;

use super::*;
use crate::{AutopilotOptions, ControlPlaneOptions, FEATURE_LEVEL, Input, SNAPSHOT_AFTER_BYTES};

struct Alone {
    plane: ControlPlane,
    now: Now,
    /// Whether the disk hangs, and the batches that it has not confirmed.
    hangs: bool,
    unconfirmed: Option<PersistId>,
    outcomes: BTreeMap<u64, ProposalOutcome>,
    snapshots: usize,
}

impl Alone {
    fn new() -> Self {
        let options = ControlPlaneOptions {
            raft: Config::single(MemberId(1)),
            server: std::sync::Arc::default(),
            store: StoreOptions::default(),
            controllers: |_, _| Vec::new(),
            seed: 1,
            autopilot: AutopilotOptions::default(),
            snapshot_after: SNAPSHOT_AFTER_BYTES,
            feature_level: FEATURE_LEVEL,
        };
        let now = Now::default();
        let plane = ControlPlane::new(now, options, None);
        let mut alone = Self {
            plane,
            now,
            hangs: false,
            unconfirmed: None,
            outcomes: BTreeMap::new(),
            snapshots: 0,
        };
        while !alone.plane.is_leading() {
            alone.wake();
        }
        alone
    }

    /// Advances time to the control plane's next wakeup.
    fn wake(&mut self) {
        let due = self.plane.next_wakeup().expect("something is due");
        self.now = self.now.after(due.saturating_since(self.now.mono));
        self.step(Input::Tick);
    }

    /// Writes a 1 MiB object.
    fn write(&mut self, number: u64) {
        let name = number.to_string();
        let body = json!({"metadata": {"name": name}, "data": {"a": "b".repeat(1 << 20)}});
        let key = ObjectKey::new(CONFIG_MAPS, "default", &name);
        let put = Write::Put {
            key,
            body: canonical_json(&body).into(),
            attributes: Attributes::new(),
        };
        self.step(Input::Submit(
            ProposalId(number),
            Transaction {
                writes: vec![put],
                ..Transaction::default()
            },
        ));
    }

    fn step(&mut self, input: Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            for output in self.plane.step(self.now, input) {
                match output {
                    Output::Persist(id, _) if self.hangs => self.unconfirmed = Some(id),
                    Output::Persist(id, _) => inputs.push(Input::Persisted(id)),
                    Output::Outcome(id, outcomes) => drop(self.outcomes.insert(id.0, outcomes)),
                    Output::SaveSnapshot { .. } => self.snapshots += 1,
                    Output::Prepare { id, .. } => {
                        inputs.push(Input::Responded(id, Response::text(500, "not here")));
                    }
                    _ => {}
                }
            }
        }
    }

    /// The number of proposals rejected as busy.
    fn refused(&self) -> usize {
        self.outcomes
            .values()
            .filter(|outcomes| **outcomes == ProposalOutcome::Busy)
            .count()
    }
}

#[test]
fn pending_proposals_are_limited_in_bytes_and_fail_when_the_disk_hangs() {
    let mut alone = Alone::new();
    alone.hangs = true;
    (0..100).for_each(|number| alone.write(number));
    let waiting = PENDING_BYTES_MAX >> 20;
    assert_eq!(
        alone.refused(),
        100 - BATCHES_IN_FLIGHT_MAX - waiting,
        "the others would take too much memory"
    );
    let before = alone.now.mono;
    // The batches that the disk already has may still commit.
    while alone.refused() < 100 - BATCHES_IN_FLIGHT_MAX {
        alone.wake();
        assert!(
            alone.now.mono.saturating_since(before) < Duration::from_secs(10),
            "sooner than clients give up"
        );
    }
    alone.write(100);
    assert_eq!(alone.outcomes[&100], ProposalOutcome::Busy);
    alone.hangs = false;
    let unconfirmed = alone
        .unconfirmed
        .take()
        .expect("the disk was given something");
    alone.step(Input::Persisted(unconfirmed));
    alone.write(101);
    for number in [0, 1, 101] {
        assert!(
            matches!(alone.outcomes[&number], ProposalOutcome::Applied(Ok(_))),
            "{number}"
        );
    }
}

#[test]
fn a_log_that_grows_slowly_gets_a_snapshot_before_it_is_full() {
    let mut alone = Alone::new();
    alone.plane.options.snapshot_after = 3 << 20;
    alone.write(0);
    let outputs = alone.plane.step(
        alone.now.after(crate::control_plane::SNAPSHOT_EARLY_AFTER),
        Input::Tick,
    );
    assert!(
        outputs
            .iter()
            .any(|output| matches!(output, Output::SaveSnapshot { .. }))
    );
}

#[test]
fn waiting_transactions_do_not_use_the_reserve_of_a_disk_that_has_just_filled() {
    let mut alone = Alone::new();
    alone.hangs = true;
    (0..5).for_each(|number| alone.write(number));
    alone.step(Input::Reserve(90));
    alone.write(5);
    let refused = alone
        .outcomes
        .iter()
        .filter(|(_, outcomes)| **outcomes == ProposalOutcome::DiskFull);
    assert_eq!(
        refused.map(|(number, _)| *number).collect::<Vec<_>>(),
        [2, 3, 4, 5]
    );
    alone.hangs = false;
    let unconfirmed = alone
        .unconfirmed
        .take()
        .expect("the disk was given something");
    alone.step(Input::Persisted(unconfirmed));
    alone.step(Input::Reserve(100));
    alone.write(6);
    assert!(matches!(
        alone.outcomes[&6],
        ProposalOutcome::Applied(Ok(_))
    ));
}

#[test]
fn an_unreadable_last_snapshot_is_saved_again_even_without_a_new_entry() {
    let mut alone = Alone::new();
    let (index, term) = alone.plane.applied();
    alone.step(Input::SnapshotSaved { index, term });
    let mut saves = |unreadable| {
        let outputs = alone
            .plane
            .step(alone.now, Input::SnapshotUnreadable(unreadable));
        outputs
            .iter()
            .any(|output| matches!(output, Output::SaveSnapshot { .. }))
    };
    assert!(!saves(index - 1), "a later snapshot has replaced that one");
    assert!(saves(index));
    assert!(!saves(index), "the new one is on its way");
}

#[test]
fn an_idle_leader_frees_a_window_that_is_mostly_history_after_75_seconds() {
    let mut alone = Alone::new();
    (0..5).for_each(|number| alone.write(number));
    let delete = |number: u64| Write::Delete {
        key: ObjectKey::new(CONFIG_MAPS, "default", &number.to_string()),
    };
    let deletions = Transaction {
        writes: (0..5).map(delete).collect(),
        ..Transaction::default()
    };
    alone.step(Input::Submit(ProposalId(5), deletions));
    let deleted = alone.now.mono;
    while alone.plane.view().window_bytes() > 0 {
        alone.wake();
    }
    assert_eq!(alone.now.mono.saturating_since(deleted).as_secs(), 76);
    assert_eq!(alone.snapshots, 1);
}

#[test]
fn an_idle_leader_frees_a_large_watch_window_and_its_log_once() {
    let mut alone = Alone::new();
    (0..5).for_each(|number| alone.write(number));
    let wait = |alone: &mut Alone, minutes| {
        alone.now = alone.now.after(Duration::from_mins(minutes));
        alone.step(Input::Tick);
    };
    wait(&mut alone, 4);
    assert!(alone.plane.view().window_bytes() > 5 << 20);
    assert_eq!(alone.snapshots, 0);
    wait(&mut alone, 2);
    assert_eq!(alone.plane.view().window_bytes(), 0);
    assert_eq!(alone.snapshots, 1);
    let applied = alone.plane.applied();
    wait(&mut alone, 60);
    assert_eq!(alone.plane.applied(), applied);
}
