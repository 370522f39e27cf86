use super::*;

fn pod(name: &str, node: &str) -> Party {
    Party::Pod {
        namespace: "default".into(),
        name: name.into(),
        node: node.into(),
    }
}

/// The path from the pod `a` on the node `one` to the pod `b` on the node `two`.
pub(in crate::faults) fn path() -> Path {
    Path {
        client: pod("a", "one"),
        server: pod("b", "two"),
    }
}

/// Creates rules from the words of faults. Their IDs count from 0.
pub(in crate::faults) fn rules(seed: u64, faults: &[&str]) -> Rules {
    let mut rules = Rules::new(Rng::seeded(seed), ActivityFeed::default());
    for (id, words) in (0..).map(FaultId).zip(faults) {
        rules.add(id, words.parse().unwrap());
    }
    rules
}

fn is_cut(fault: &str, from: &Party, to: &Party) -> bool {
    rules(1, &[fault]).is_cut(Route { from, to })
}

#[test]
fn a_partition_cuts_both_directions_unless_it_is_one_way() {
    let Path { client, server } = path();
    assert!(is_cut("partition a from b", &client, &server));
    assert!(is_cut("partition a from b", &server, &client));
    assert!(is_cut("block traffic from a to b", &client, &server));
    assert!(!is_cut("block traffic from a to b", &server, &client));
    assert!(!is_cut("partition a from c", &client, &server));
    assert!(!is_cut("partition shop/pod/a from b", &client, &server));
}

#[test]
fn an_isolated_node_keeps_only_the_traffic_inside_it() {
    let fault = "partition node/one from all others";
    let inside = pod("a", "one");
    for outside in [Party::Host, Party::Node("two".into()), pod("b", "two")] {
        assert!(is_cut(fault, &inside, &outside), "{outside}");
        assert!(is_cut(fault, &outside, &inside), "{outside}");
    }
    assert!(!is_cut(fault, &inside, &pod("c", "one")));
    assert!(!is_cut(fault, &inside, &Party::Node("one".into())));
    assert!(!is_cut(fault, &Party::Host, &pod("b", "two")));
}

#[test]
fn a_link_from_a_node_to_itself_covers_the_traffic_between_its_pods() {
    let fault = "partition node/one from node/one";
    assert!(is_cut(fault, &pod("a", "one"), &pod("c", "one")));
    assert!(!is_cut(fault, &pod("a", "one"), &pod("b", "two")));
}

#[test]
fn a_caller_has_the_faults_of_the_host_and_of_its_node() {
    let caller = Party::Caller { node: "one".into() };
    let local = pod("a", "one");
    let remote = pod("b", "two");
    assert!(is_cut(
        "partition node/one from all others",
        &caller,
        &local
    ));
    assert!(is_cut("partition node/one from node/two", &caller, &remote));
    assert!(!is_cut("partition node/one from node/two", &caller, &local));
}

#[test]
fn a_route_stays_cut_until_every_overlapping_fault_is_healed() {
    let path = path();
    let route = path.route(Side::Client);
    let mut rules = rules(1, &["partition a from b", "partition a from all others"]);
    rules.remove(FaultId(0));
    assert!(rules.is_cut(route));
    rules.remove(FaultId(1));
    assert!(!rules.is_cut(route));
}

#[test]
fn delays_add_up_and_their_jitter_follows_the_seed() {
    let faults = [
        "delay traffic from a to b by 10ms",
        "delay traffic from node/one to all others by 5ms to 7ms",
    ];
    let path = path();
    let delays = |seed| {
        let mut rules = rules(seed, &faults);
        [(); 64].map(|()| rules.delay(path.route(Side::Client)).as_millis())
    };
    assert_eq!(BTreeSet::from(delays(1)), BTreeSet::from([15, 16, 17]));
    assert_eq!(delays(1), delays(1));
    assert_ne!(delays(1), delays(2));
    let back = rules(1, &faults).delay(path.route(Side::Server));
    assert_eq!(back, Duration::ZERO);
}

#[test]
fn only_faults_of_streams_affect_a_connection() {
    for (fault, is_affected) in [
        ("block traffic from b to a", true),
        ("delay traffic from b to a by 1ms", true),
        ("reset connections from a to b", true),
        ("reset connections from b to a", false),
        ("lose 50% of the datagrams between a and b", false),
        ("partition a from c", false),
    ] {
        let actual = rules(1, &[fault]).affects_connection(&path());
        assert_eq!(actual, is_affected, "{fault}");
    }
}
