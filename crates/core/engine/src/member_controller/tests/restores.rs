//! When the restore of a namespace is rolled back, and by whom.

use coracle_api::cluster::settings::FEATURE_FAST_FAILOVER;
use coracle_api::workload::taint::UNREACHABLE;
use coracle_raft::MemberId;

use super::*;
use crate::recovery::namespace::Existing;
use crate::recovery::namespace::record::{Failure, Phase, Restore, Subject};
use crate::recovery::namespace::requests::{ChangeRestore, RestoreAction, RestoreRequest};

const NAMESPACE: &str = "shop";

/// The controller of the leader `a`, in a cluster that also has the members `b` and `c`.
struct Leader(Driver<Restores>);

impl Leader {
    /// `asked` is the member that works on the restore.
    fn with_restore(asked: &str, phase: Phase) -> Self {
        let mut leader = Self(Driver::new(Restores::new("a".into())));
        let subject = Subject::Namespace {
            existing: Existing::Replace,
            saved_at: String::new(),
        };
        leader.ask(asked, RestoreAction::Begin(subject));
        leader.commit(leader.restore().save(&leader.view(), |it| it.phase = phase));
        for (id, name) in [(1, "a"), (2, "b"), (3, "c")] {
            let member = MemberRecord {
                name: name.into(),
                ..MemberRecord::voter(MemberId(id))
            };
            leader.commit(member.create(&leader.view()).unwrap());
            leader.put_node(
                name,
                &json!([{"type": "Ready", "status": "True"}]),
                &json!([]),
            );
        }
        leader
    }

    fn view(&self) -> View {
        self.0.store.view()
    }

    fn restore(&self) -> Restore {
        Restore::find(&self.view(), NAMESPACE).unwrap()
    }

    fn commit(&mut self, transaction: Transaction) {
        let entry = Entry {
            time: self.0.now.wall,
            transactions: vec![transaction],
        };
        self.0.store.apply(1, &entry).remove(0).unwrap();
    }

    fn ask(&mut self, member: &str, action: RestoreAction) {
        let id = "first".to_owned();
        let change = ChangeRestore {
            namespace: NAMESPACE.to_owned(),
            request: RestoreRequest { id, action },
            member: member.to_owned(),
            quota: u64::MAX,
        };
        self.commit(change.transaction(&self.view()).unwrap().unwrap());
    }

    fn put_node(&mut self, name: &str, conditions: &Value, taints: &Value) {
        let status = json!({"conditions": conditions, "declaredFeatures": [FEATURE_FAST_FAILOVER]});
        let node = json!({"spec": {"taints": taints}, "status": status});
        self.0.put(&ObjectKey::new(NODES, "", name), node, &[]);
    }

    /// Makes a node suspect. `ready` is the status of that condition.
    fn silence(&mut self, name: &str, ready: &str) {
        let taints = json!([{"key": UNREACHABLE, "effect": "NoSchedule"}]);
        self.put_node(name, &json!([{"type": "Ready", "status": ready}]), &taints);
    }

    /// Commits what the controller decides next, and returns the record.
    fn reconcile(&mut self) -> Restore {
        if let Some(output) = self.0.step(Input::Wake).pop() {
            let Job::Call(RestoreCall::Commit(transaction)) = output.job else {
                panic!("no transaction: {output:?}")
            };
            self.commit(transaction);
        } else {
            self.0.sleep();
        }
        self.restore()
    }
}

fn failure(message: &str) -> Failure {
    Failure::Step(message.to_owned())
}

#[test]
fn a_restore_is_rolled_back_when_its_member_is_lost_and_not_while_it_is_suspect() {
    let mut leader = Leader::with_restore("b", Phase::Writing);
    let before = leader.restore();
    leader.silence("b", "True");
    assert_eq!(leader.reconcile(), before);

    leader.silence("b", "Unknown");
    let after = leader.reconcile();
    assert_eq!((after.phase, &*after.member), (Phase::RollingBack, "a"));
    assert_eq!(after.failure, Some(failure("the member b is away")));
}

#[test]
fn a_restore_whose_outcome_is_decided_waits_for_no_absent_member() {
    for phase in [Phase::Finishing, Phase::RollingBack, Phase::Cleaning] {
        let mut leader = Leader::with_restore("b", phase);
        leader.silence("b", "True");
        let after = leader.reconcile();
        assert_eq!((after.phase, &*after.member), (phase, "a"));

        leader.ask("c", RestoreAction::Cancel);
        let after = leader.restore();
        assert_eq!((after.phase, &*after.member), (phase, "c"));
        assert_eq!(after.failure, None);
    }
}
