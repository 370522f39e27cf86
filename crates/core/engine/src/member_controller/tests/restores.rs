//! When the restore of a namespace is rolled back, and by whom.

use coracle_api::cluster::settings::FEATURE_FAST_FAILOVER;
use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PODS};
use coracle_api::storage::{MOVE, Move, REPLICATED_DRIVER, STAGING_NAMESPACE, STAGING_PREFIX};
use coracle_api::workload::taint::UNREACHABLE;
use coracle_raft::MemberId;
use coracle_volume::ReplicatedVolume;
use coracle_volume::placement::CopyState;

use super::*;
use crate::recovery::namespace::record::{self, Failure, Phase, Restore, Subject};
use crate::recovery::namespace::requests::{ChangeRestore, RestoreAction, RestoreRequest};
use crate::recovery::namespace::{Existing, Filling, Plan};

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

    /// Plans that a node fills the claim `data` from the upload `files`.
    fn plan_filling(&mut self, node: &str) {
        let filling = Filling {
            claim: "data".into(),
            node: node.into(),
            part: 0,
            source: "files".into(),
            replaces_files: true,
        };
        self.put_plan(&Plan {
            claims: vec![filling],
            ..Plan::default()
        });
    }

    fn put_plan(&mut self, plan: &Plan) {
        self.commit(Transaction {
            writes: vec![record::put(self.restore().plan_key(), plan)],
            ..Transaction::default()
        });
    }

    /// Has a restore whose new volume the node `a` is filling, or has filled.
    fn staging(volume: &ReplicatedVolume, is_filled: bool) -> Self {
        let mut leader = Self::with_restore("a", Phase::Staging);
        leader.plan_filling("a");
        let name = format!("{STAGING_PREFIX}first-0");
        let claim = ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, STAGING_NAMESPACE, &name);
        let body = json!({"metadata": {"namespace": STAGING_NAMESPACE}});
        leader.0.put(&claim, body, &[(attribute::VOLUME, "new")]);

        let mut annotations = volume.annotations();
        if !is_filled {
            let request = Move {
                id: "files".into(),
                to: "a".into(),
                restores: true,
                converts: false,
                force: false,
            };
            annotations[MOVE] = json!(request).to_string().into();
        }
        let spec = json!({
            "claimRef": {"namespace": STAGING_NAMESPACE, "name": name},
            "csi": {"driver": REPLICATED_DRIVER, "volumeHandle": "new"},
        });
        let body = json!({"metadata": {"annotations": annotations}, "spec": spec});
        leader
            .0
            .put(&ObjectKey::new(PERSISTENT_VOLUMES, "", "new"), body, &[]);
        leader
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

fn no_room_on(node: &str) -> Failure {
    failure(&format!(
        "cannot restore persistentvolumeclaim/data: node {node} has no room for its new files beside the present ones"
    ))
}

#[test]
fn a_restore_is_rolled_back_if_one_copy_of_a_new_volume_does_not_fit() {
    let mut volume = ReplicatedVolume::example(&["a", "b", "c"]);
    assert_eq!(Leader::staging(&volume, false).reconcile().failure, None);

    let report = volume.reports.get_mut("c").unwrap();
    report.state = CopyState::Stalled;
    report.full = true;
    for is_filled in [false, true] {
        let restore = Leader::staging(&volume, is_filled).reconcile();
        assert_eq!(restore.failure, Some(no_room_on("c")));
    }
}

#[test]
fn a_restore_is_rolled_back_if_its_node_gets_no_copy_of_a_new_volume() {
    let volume = ReplicatedVolume::example(&["b", "c"]);
    let mut leader = Leader::staging(&volume, false);
    let conditions = ["Ready", "DiskPressure"].map(|it| json!({"type": it, "status": "True"}));
    leader.put_node("a", &json!(conditions), &json!([]));
    assert_eq!(leader.reconcile().failure, Some(no_room_on("a")));

    let mut leader = Leader::staging(&volume, false);
    let found = (0..2_000).find_map(|_| leader.reconcile().failure);
    let message = "cannot restore persistentvolumeclaim/data: node a provides no volume for it";
    assert_eq!(found, Some(failure(message)));
}

#[test]
fn each_member_removes_its_own_uploads_of_a_failed_restore() {
    for (node, is_own) in [("a", true), ("b", false)] {
        let mut leader = Leader::with_restore("c", Phase::Ended);
        leader.plan_filling(node);
        let cancel = |it: &mut Restore| it.failure = Some(Failure::Canceled);
        leader.commit(leader.restore().save(&leader.view(), cancel));
        let job = leader.0.step(Input::Wake).pop().map(|it| it.job);
        let removes =
            matches!(job, Some(Job::Call(RestoreCall::RemoveUploads(ids))) if ids == ["files"]);
        assert_eq!(removes, is_own);
    }
}

#[test]
fn a_pod_that_is_gone_before_its_deletion_does_not_fail_the_restore() {
    let mut leader = Leader::with_restore("a", Phase::Stopping);
    let pod = json!({"metadata": {"uid": "pod"}});
    leader
        .0
        .put(&ObjectKey::new(PODS, NAMESPACE, "web"), pod, &[]);
    leader.put_plan(&Plan {
        pods: ["pod".into()].into(),
        ..Plan::default()
    });
    let deletion = leader.0.call(Input::Wake);
    assert!(matches!(deletion, RestoreCall::Request(it, _) if it.method == Method::Delete));

    let gone = Err(Status::failure(404, None, "not found"));
    let next = leader
        .0
        .call(Input::CallFinished(Restore::key(NAMESPACE), gone));
    let RestoreCall::Commit(transaction) = next else {
        panic!("no transaction: {next:?}")
    };
    leader.commit(transaction);
    assert_eq!(leader.restore().phase, Phase::Stopping);
}
