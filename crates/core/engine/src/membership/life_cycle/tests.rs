//! Tests of the order of a stop, with drivers that do nothing but report.

use coracle_api::annotations::compose::{DEPENDS_ON, PROJECT_LABEL, SERVICE_LABEL};
use coracle_api::resources::PODS;
use coracle_api::{ObjectKey, canonical_json};
use coracle_base::Timestamp;
use coracle_node::ShutdownScope;
use coracle_store::{Entry, Store, StoreOptions, Transaction, View, Write};
use serde_json::json;

use super::StopStep::{
    AwaitDependents, FlushVolumes, HandOverCopies, MovePods, PassLeadership, PassLeadershipAgain,
    ReleaseAddress, StopPodsOfProcess, StopPodsWithData, StopRemainingPods, StopWriting,
    WarnIfMajorityEnds,
};
use super::*;

fn no_pods() -> View {
    Store::new(StoreOptions::default()).view()
}

/// The Compose service `web` runs on the node `a`, and depends on `db` on the node `b`.
fn web_and_database() -> View {
    let pod = |service: &str, node: &str, dependencies: &str| {
        let metadata = json!({
            "name": service,
            "namespace": "default",
            "uid": service,
            "labels": {PROJECT_LABEL: "shop", SERVICE_LABEL: service},
            "annotations": {DEPENDS_ON: dependencies},
        });
        let pod = json!({"metadata": metadata, "spec": {"nodeName": node}});
        Write::Put {
            key: ObjectKey::new(PODS, "default", service),
            body: canonical_json(&pod).into(),
            attributes: [("spec.nodeName".to_owned(), node.to_owned())]
                .into_iter()
                .collect(),
        }
    };
    let transaction = Transaction {
        writes: vec![pod("web", "a", "db"), pod("db", "b", "")],
        ..Transaction::default()
    };
    let entry = Entry {
        transactions: vec![transaction],
        ..Entry::at(Timestamp::EPOCH)
    };
    let mut store = Store::new(StoreOptions::default());
    store.apply(1, &entry).remove(0).unwrap();
    store.view()
}

/// The stop of the member `a`.
struct Stopping {
    stop: MemberStop,
    view: View,
}

impl Stopping {
    /// A handover whose next step to finish is [`ReleaseAddress`].
    fn handover(view: View) -> Self {
        let (stop, first) = MemberStop::start(Preparation::HandOver, "a");
        let mut stopping = Self { stop, view };
        assert_eq!(first, WarnIfMajorityEnds);
        assert_eq!(stopping.after(first), [PassLeadership]);
        assert_eq!(stopping.after(PassLeadership), [ReleaseAddress]);
        stopping
    }

    fn after(&mut self, step: StopStep) -> Vec<StopStep> {
        self.stop.finish(step, Vec::new(), &self.view)
    }

    fn after_losing(&mut self, step: StopStep, claim: &str) -> Vec<StopStep> {
        self.stop.finish(step, vec![lost(claim)], &self.view)
    }
}

fn lost(claim: &str) -> Unsaved {
    let claim = claim.to_owned();
    Unsaved::Changes { claim }
}

#[test]
fn pods_save_while_others_move_and_the_copies_leave_after_both() {
    let mut stop = Stopping::handover(no_pods());
    let at_once = [MovePods, StopPodsWithData, AwaitDependents];
    assert_eq!(stop.after(ReleaseAddress), at_once);
    assert_eq!(stop.after(StopPodsWithData), [StopWriting]);
    assert_eq!(stop.after(StopWriting), []);
    assert_eq!(stop.after(AwaitDependents), []);
    assert_eq!(stop.after(MovePods), [StopRemainingPods]);
    assert_eq!(stop.after(StopRemainingPods), [HandOverCopies]);
    assert_eq!(stop.after(HandOverCopies), [PassLeadershipAgain]);
    assert_eq!(stop.after(PassLeadershipAgain), []);
}

#[test]
fn pods_with_data_keep_running_until_a_service_with_dependencies_has_moved() {
    let mut stop = Stopping::handover(web_and_database());
    assert_eq!(stop.after(ReleaseAddress), [MovePods]);
    assert_eq!(stop.after(MovePods), [StopPodsWithData, AwaitDependents]);
    assert_eq!(stop.after(AwaitDependents), []);
    assert_eq!(stop.after(StopPodsWithData), [StopWriting]);
    assert_eq!(stop.after(StopWriting), [StopRemainingPods]);
}

#[test]
fn a_stop_goes_on_after_a_loss_and_reports_each_once_in_a_fixed_order() {
    let mut stop = Stopping::handover(no_pods());
    stop.after(ReleaseAddress);
    stop.after(MovePods);
    stop.after_losing(AwaitDependents, "of others");
    stop.after_losing(StopPodsWithData, "killed");
    assert_eq!(
        stop.after_losing(StopWriting, "unflushed"),
        [StopRemainingPods]
    );
    stop.after_losing(StopRemainingPods, "killed");
    let expected = ["killed", "unflushed", "of others"].map(lost);
    assert_eq!(stop.stop.into_unsaved(), expected);
}

#[test]
fn volumes_are_flushed_after_their_pods_have_exited_unless_they_end_with_the_cluster() {
    let (mut stop, first) = MemberStop::start(Preparation::SaveClaims, "a");
    assert_eq!(first, StopPodsOfProcess(ShutdownScope::Data));
    assert_eq!(stop.finish(first, Vec::new(), &no_pods()), [FlushVolumes]);
    assert_eq!(stop.finish(FlushVolumes, Vec::new(), &no_pods()), []);

    let (mut stop, first) = MemberStop::start(Preparation::SaveDataOutsideCluster, "a");
    assert_eq!(first, StopPodsOfProcess(ShutdownScope::DataOutsideCluster));
    assert_eq!(stop.finish(first, Vec::new(), &no_pods()), []);
}

#[test]
fn a_process_hands_over_only_if_other_members_may_outlive_it() {
    let machine = StoppingProcess {
        is_in_memory: false,
        can_hand_over: true,
    };
    let several_members = StoppingProcess {
        can_hand_over: false,
        ..machine
    };
    let in_memory = StoppingProcess {
        is_in_memory: true,
        ..machine
    };
    assert_eq!(
        StopRequest::Process.preparation(machine),
        Preparation::HandOver
    );
    assert_eq!(
        StopRequest::Cluster.preparation(machine),
        Preparation::SaveClaims
    );
    assert_eq!(several_members.preparation(), Preparation::SaveClaims);
    assert_eq!(in_memory.preparation(), Preparation::SaveDataOutsideCluster);
}

#[test]
fn only_the_stop_that_takes_the_last_spare_vote_from_running_members_ends_the_majority() {
    let [a, b, c, worker] = [1, 2, 3, 4].map(MemberId);
    let voters = [a, b, c];
    assert!(!ends_majority(a, &voters, &[b, c]));
    assert!(ends_majority(a, &voters, &[b]));
    assert!(!ends_majority(a, &voters, &[worker]), "it has ended before");
    assert!(!ends_majority(worker, &voters, &[b]));
    assert!(!ends_majority(a, &[a], &[]), "nobody keeps running");
}

fn members() -> [MemberRecord; 3] {
    [(1, "a"), (2, "b"), (3, "c")].map(|(id, name)| MemberRecord {
        name: name.into(),
        ..MemberRecord::voter(MemberId(id))
    })
}

/// The stop of the cluster that `a` leads, in the round in which the members save.
fn saving_cluster(view: &View) -> ClusterStop {
    let mut stop = ClusterStop::new(MemberId(1), members().into(), view);
    assert!(matches!(next_round(&mut stop), Round::HoldServices(_)));
    assert!(matches!(next_round(&mut stop), Round::SaveClaims { .. }));
    stop
}

fn next_round(stop: &mut ClusterStop) -> Round {
    stop.next_round(|_| false).unwrap()
}

#[test]
fn no_member_of_a_cluster_ends_before_all_have_saved_and_stopped_their_pods() {
    let [a, b, c] = members();
    let peers = vec![b.clone(), c.clone()];
    let holding = vec![a.clone(), b.clone()];
    let mut stop = ClusterStop::new(a.id, members().into(), &web_and_database());
    assert_eq!(next_round(&mut stop), Round::HoldServices(holding.clone()));
    let saving = Round::SaveClaims {
        peers: peers.clone(),
        holding: holding.clone(),
    };
    assert_eq!(next_round(&mut stop), saving);
    stop.report_saved(&c, Ok(vec!["a pod was killed".into()]));
    stop.report_saved(&b, Ok(Vec::new()));
    assert_eq!(next_round(&mut stop), Round::HoldServices(holding));
    assert_eq!(next_round(&mut stop), Round::StopPods(peers.clone()));
    assert_eq!(next_round(&mut stop), Round::End(peers));
    stop.report_running(&b, &PeerError::Running);
    assert_eq!(stop.next_round(|_| false), None);
    let problems = [
        "c: a pod was killed",
        "b may still be running: it keeps responding",
    ];
    assert_eq!(stop.into_problems(), problems);
}

#[test]
fn a_silent_member_is_left_out_and_is_a_problem_unless_it_has_shut_down() {
    let [_, b, c] = members();
    let mut stop = saving_cluster(&no_pods());
    stop.report_saved(&b, Err(PeerError::Silent));
    stop.report_saved(&c, Err(PeerError::Silent));
    next_round(&mut stop);
    let round = stop.next_round(|node| node == "b");
    assert_eq!(round, Some(Round::StopPods(Vec::new())));
    let problems = ["c may still be running: it does not respond"];
    assert_eq!(stop.into_problems(), problems);
}

#[test]
fn a_service_is_held_for_a_member_that_has_not_begun_to_stop_but_not_for_a_silent_one() {
    let [a, b, _] = members();
    let mut stop = saving_cluster(&web_and_database());
    stop.report_needed(&a, Ok(None));
    assert_eq!(stop.held_on(&b).len(), 1);
    stop.report_needed(&a, Err(PeerError::Silent));
    assert_eq!(stop.held_on(&b), []);
}

#[test]
fn a_client_may_not_stop_the_last_running_member_of_a_process() {
    let [a, b, _] = members().map(|member| member.id);
    assert_eq!(check_is_not_last(a, &members(), |id| id == b), Ok(()));
    let refusal = check_is_not_last(a, &members(), |id| id == a);
    assert_eq!(refusal, Err(LastMember { member: a }));
}

#[test]
fn only_a_stopped_member_of_a_running_process_may_restart() {
    let stopped = Restart {
        has_process_stopped: false,
        is_running: false,
        has_log: true,
    };
    let running = Restart {
        is_running: true,
        ..stopped
    };
    let too_late = Restart {
        has_process_stopped: true,
        ..running
    };
    assert_eq!(stopped.check(), Ok(()));
    assert_eq!(running.check(), Err(RestartRefusal::Running));
    assert_eq!(too_late.check(), Err(RestartRefusal::ProcessStopped));
}
