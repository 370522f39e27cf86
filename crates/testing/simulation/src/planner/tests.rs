use std::collections::BTreeSet;

use super::*;
use crate::roster::Start;
use crate::trigger::Call;

const WINDOW: Duration = Duration::from_secs(12);

fn plans(kinds: &[FaultKind], topology: &Topology) -> Vec<Plan> {
    let options = Options {
        kinds: kinds.to_vec(),
        updates: vec!["update db:1 to db:2".parse().unwrap()],
        ..Options::default()
    };
    let group = &topology.pods[0].group;
    let profile = Profile {
        calls: [(
            group.clone(),
            [Call::SyncStart, Call::Rename, Call::Send].into(),
        )]
        .into(),
        transports: [Transport::Udp].into(),
        peers: [(group.clone(), [group.clone()].into())].into(),
        first_starts: vec![Start {
            pod: topology.pods[0].successor(),
            calls: [(Call::CommitStart, 2)].into(),
        }],
        ..Profile::default()
    };
    draw_all(&options, topology, &profile)
}

fn draw_all(options: &Options, topology: &Topology, profile: &Profile) -> Vec<Plan> {
    let choices = Choices {
        options,
        topology,
        profile,
        window: WINDOW,
    };
    let whole =
        |seed| draw(seed, choices).preceded_by(draw_startup(seed, choices).faults().to_vec());
    (1..=500).map(whole).collect()
}

fn words_of(plans: &[Plan]) -> Vec<String> {
    let faults = plans.iter().flat_map(Plan::faults);
    faults.map(|planned| planned.fault.to_string()).collect()
}

#[test]
fn a_plan_is_valid_begins_within_the_window_and_survives_being_printed() {
    let topology = Topology::example();
    for plan in plans(FaultKind::ALL, &topology) {
        assert_eq!(plan.to_string().parse(), Ok(plan.clone()));
        assert!(!plan.faults().is_empty(), "{plan}");
        assert!(plan.faults().iter().all(|one| one.at < WINDOW), "{plan}");
    }
}

#[test]
fn a_plan_depends_on_its_seed_but_not_on_the_order_of_the_kinds() {
    let topology = Topology::example();
    let forward = plans(&[FaultKind::Crash, FaultKind::Pause], &topology);
    let backward = plans(&[FaultKind::Pause, FaultKind::Crash], &topology);
    assert_eq!(forward, backward);
    assert!(forward.iter().collect::<BTreeSet<_>>().len() > 490);
}

#[test]
fn every_kind_is_drawn_and_only_the_chosen_ones() {
    let topology = Topology::example();
    let variants = |kinds: &[FaultKind]| {
        let mut variants = Vec::new();
        for plan in plans(kinds, &topology) {
            for planned in plan.faults() {
                let variant = planned.fault.clone();
                if !variants.iter().any(|known| variant.is_same_kind(known)) {
                    variants.push(variant);
                }
            }
        }
        variants.len()
    };
    assert_eq!(variants(FaultKind::ALL), FaultKind::ALL.len());
    assert_eq!(variants(&[FaultKind::Reset]), 1);
    assert_eq!(variants(&[]), 0);
    assert_eq!(variants(&[FaultKind::LostNames]), 0);
}

#[test]
fn only_the_network_of_a_check_suffers() {
    let topology = Topology::example();
    let plans = plans(FaultKind::ALL, &topology);
    for plan in &plans {
        assert_eq!(topology.check(plan), Ok(()), "{plan}");
    }
    let words = words_of(&plans);
    let has = |fault: &str| words.iter().any(|other| other == fault);
    assert!(has("partition verify-x from all others"));
    assert!(has("crash node/b"));
    assert!(!has("crash node/a") && !has("pause verify-x"));
}

#[test]
fn disk_faults_go_only_to_pods_with_a_volume() {
    let mut topology = Topology::example();
    topology.pods[0].has_volume = false;
    let words = words_of(&plans(&[FaultKind::DiskFull], &topology));
    assert_eq!(
        words.iter().map(String::as_str).collect::<BTreeSet<_>>(),
        BTreeSet::from(["fill the disk of db-1", "fill the disk of db-2"])
    );
    topology.pods.truncate(1);
    let plan = plans(&[FaultKind::DiskFull], &topology).remove(0);
    assert_eq!(plan, Plan::default());
}

/// A missing sync needs the first, and a lease that trusts the clock needs the second.
#[test]
fn one_seed_in_twenty_crashes_all_replicas_at_once_or_skews_a_clock_for_seconds() {
    let plans = plans(FaultKind::ALL, &Topology::example());
    let crashes_all = |plan: &&Plan| {
        plan.faults().windows(3).any(|three| {
            three.iter().all(|one| {
                one.at == three[0].at
                    && matches!(one.fault, Disruption::Fault(WorkloadFault::Crash(_)))
            })
        })
    };
    let skews = |plan: &&Plan| {
        plan.faults().iter().any(|one| {
            one.duration >= Duration::from_secs(2)
                && matches!(
                    one.fault,
                    Disruption::Fault(WorkloadFault::ClockSkew { millis, .. })
                    if millis.abs() >= 1_000
                )
        })
    };
    assert!(plans.iter().filter(crashes_all).count() >= plans.len() / 20);
    assert!(plans.iter().filter(skews).count() >= plans.len() / 20);
}

#[test]
fn a_duration_is_rounded_to_two_digits() {
    for (millis, expected) in [(0, 0), (7, 7), (99, 99), (678, 670), (12_345, 12_000)] {
        assert_eq!(rounded(Duration::from_millis(millis)).as_millis(), expected);
    }
}

#[test]
fn seeds_range_from_no_incident_to_several_a_second_and_most_have_latency() {
    let plans = plans(FaultKind::ALL, &Topology::example());
    let incidents = |plan: &Plan| {
        let times = plan.faults().iter().map(|planned| planned.at);
        times
            .filter(|at| !at.is_zero())
            .collect::<BTreeSet<_>>()
            .len()
    };
    assert_eq!(plans.iter().map(incidents).min(), Some(0));
    assert!(plans.iter().map(incidents).max() > Some(60));
    let is_slow = |plan: &&Plan| {
        let first = &plan.faults()[plan.at_startup().len()];
        first.to_string().starts_with("delay traffic")
    };
    assert!(plans.iter().filter(is_slow).count() > 375);
}

#[test]
fn crashes_aim_at_the_calls_that_the_program_makes_and_at_its_recovery() {
    let plans = plans(&[FaultKind::Crash], &Topology::example());
    let has = |words: &str| plans.iter().any(|plan| plan.to_string().contains(words));
    assert!(has("on rename 1 of"));
    assert!(has("on sync-start 1, start 1, sync-end 1 of"));
    assert!(!has("truncate"));
}

#[test]
fn the_pods_of_a_deployment_go_by_its_name_and_a_new_version_is_aimed_at() {
    let mut topology = Topology::example();
    for pod in &mut topology.pods {
        pod.role = pod.group.clone();
    }
    let plans = plans(FaultKind::ALL, &topology);
    for plan in &plans {
        assert_eq!(plan.to_string().parse(), Ok(plan.clone()));
        assert_eq!(topology.check(plan), Ok(()), "{plan}");
    }
    let has = |words: &str| plans.iter().any(|plan| plan.to_string().contains(words));
    assert!(!has("db-"));
    assert!(has("on start 1, commit-end 2 of statefulset/db"));
    assert!(has("at startup on commit-start 2 of statefulset/db"));
}

/// Returns the plans for replicas that share a store, and talk only to a check.
fn web_plans(kinds: &[FaultKind], duration: Option<Duration>) -> Vec<Plan> {
    let topology = Topology::example();
    let group = &topology.pods[0].group;
    let options = Options {
        kinds: kinds.to_vec(),
        jobs: vec!["job/verify".to_owned()],
        duration,
        ..Options::default()
    };
    let profile = Profile {
        calls: [(group.clone(), [Call::Receipt, Call::CommitEnd].into())].into(),
        transports: [Transport::Tcp].into(),
        store_users: [group.clone()].into(),
        ..Profile::default()
    };
    draw_all(&options, &topology, &profile)
}

#[test]
fn most_plans_are_extended_unless_the_user_has_set_the_duration() {
    let is_extended = |plan: &&Plan| plan.faults().iter().any(|one| one.at >= WINDOW);
    let plans = web_plans(FaultKind::ALL, None);
    assert!(plans.iter().filter(is_extended).count() > plans.len() / 2);
    for plan in &plans {
        assert_eq!(plan.to_string().parse(), Ok(plan.clone()));
        let mut ends = plan.faults().iter().map(PlannedFault::end);
        assert!(ends.all(|end| end <= WINDOW + DURATION_MAX), "{plan}");
    }
    let plans = web_plans(FaultKind::ALL, Some(WINDOW));
    assert_eq!(plans.iter().find(is_extended), None);
}

#[test]
fn few_faults_come_between_replicas_that_never_talk() {
    let words = words_of(&web_plans(&[FaultKind::Silence], None));
    let in_vain = words
        .iter()
        .filter(|fault| fault.matches("db-").count() == 2);
    assert!(in_vain.count() < words.len() / 3);
}

#[test]
fn some_seeds_lose_the_response_after_a_commit_again_and_again() {
    let is_aimed = |planned: &&PlannedFault| {
        let words = planned.to_string();
        words.starts_with("reset") && words.ends_with("of statefulset/db for 2ms")
    };
    let repeats = |plan: &&Plan| plan.faults().iter().filter(is_aimed).count() >= 10;
    let plans = web_plans(FaultKind::ALL, None);
    assert!(plans.iter().filter(repeats).count() >= plans.len() / 20);
}
