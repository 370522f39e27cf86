//! The shared address. Every step also checks that at most one machine has it.

use std::time::Duration;

use coracle_swarm::Side::All;
use coracle_swarm::{Class, LinkSpeed, MemberId, NetworkConditions, TestCluster};

use crate::{mins, secs};

/// Runs a scenario with a holder that leads, and with one that follows.
fn with_each_holder(scenario: impl Fn(&mut TestCluster, MemberId)) {
    for leads in [true, false] {
        let mut c = TestCluster::members(3).seed(1).build();
        c.share_address();
        let holder = c.address_holder().unwrap();
        let leader = c
            .member_ids()
            .into_iter()
            .find(|id| (*id == holder) == leads);
        c.transfer_lead(leader.unwrap());
        c.run_for(secs(10));
        assert_eq!(c.leader_of(All), leader);
        scenario(&mut c, holder);
    }
}

fn moves_within(c: &mut TestCluster, from: MemberId, most: Duration) {
    c.run_until_within(most, |c| c.address_holder().is_some_and(|it| it != from));
}

#[test]
fn the_address_leaves_a_killed_cut_off_or_frozen_member_within_three_seconds() {
    let faults: [fn(&mut TestCluster, MemberId); 3] = [
        TestCluster::crash,
        |c, holder| c.cut(holder, All),
        |c, holder| c.pause(holder, secs(8)),
    ];
    for fault in faults {
        with_each_holder(|c, holder| {
            fault(c, holder);
            moves_within(c, holder, secs(3));
            c.heal();
            c.run_for(secs(5));
            assert_eq!(c.totals().of(Class::AddressLeases), 2);
        });
    }
}

#[test]
fn a_holder_that_withdraws_is_replaced_at_once() {
    with_each_holder(|c, holder| {
        c.set_address_candidate(holder, false);
        moves_within(c, holder, Duration::from_millis(200));
    });
}

#[test]
fn the_address_moves_to_the_member_with_the_fewest_closed_ports_and_stays_there() {
    with_each_holder(|c, holder| {
        let mut others = c.member_ids();
        others.retain(|id| *id != holder);
        c.set_closed_ports(holder, 2);
        c.set_closed_ports(others[0], 1);
        c.run_until_within(secs(25), |c| c.address_holder() == Some(others[1]));
        c.set_closed_ports(holder, 0);
        c.run_for(mins(1));
        assert_eq!(c.address_holder(), Some(others[1]));
    });
}

#[test]
fn a_port_that_fails_on_one_member_after_the_other_does_not_move_the_address() {
    with_each_holder(|c, holder| {
        c.set_closed_ports(holder, 1);
        c.run_for(secs(2));
        for member in c.member_ids() {
            c.set_closed_ports(member, 1);
        }
        c.run_for(mins(1));
        assert_eq!(c.totals().of(Class::AddressLeases), 1);
    });
}

#[test]
fn an_outranked_holder_takes_the_address_back_if_no_successor_does() {
    with_each_holder(|c, holder| {
        c.set_closed_ports(holder, 1);
        c.run_until_within(secs(15), |c| c.address_holder().is_none());
        for other in c.member_ids().into_iter().filter(|id| *id != holder) {
            c.set_address_candidate(other, false);
        }
        c.run_until_within(secs(5), |c| c.address_holder() == Some(holder));
    });
}

#[test]
fn a_gap_of_a_second_does_not_move_the_address() {
    with_each_holder(|c, holder| {
        c.cut(holder, All);
        c.run_for(secs(1));
        c.heal();
        c.run_for(secs(10));
        assert_eq!(c.address_holder(), Some(holder));
    });
}

#[test]
fn a_holder_on_a_slow_link_takes_long_leases_and_then_keeps_the_address_without_writes() {
    with_each_holder(|c, holder| {
        c.set_link_speed(LinkSpeed::SLOWEST);
        c.run_until_within(secs(2), |c| c.address_holder().is_none());
        c.run_until_within(secs(2), |c| c.address_holder() == Some(holder));
        c.run_for(secs(1));
        let leases = c.totals().of(Class::AddressLeases);
        let before = c.view().revision();
        c.run_for(mins(1));
        assert_eq!(c.view().revision(), before);
        assert_eq!(c.totals().of(Class::AddressLeases), leases);
        c.crash(holder);
        moves_within(c, holder, secs(8));
    });
}

#[test]
fn a_holder_that_has_stalled_returns_to_short_leases_and_is_never_replaced_too_early() {
    for later in [2, 10, 11, 12, 14, 15, 17].map(secs) {
        with_each_holder(|c, holder| {
            c.pause(holder, Duration::from_millis(1200));
            c.run_for(later);
            assert_eq!(c.address_holder(), Some(holder));
            c.crash(holder);
            let most = if later > secs(15) { secs(3) } else { secs(7) };
            moves_within(c, holder, most);
        });
    }
}

#[test]
fn a_connected_member_has_the_address_three_seconds_into_each_gap_of_a_poor_link() {
    let mut c = TestCluster::members(3).seed(1).build();
    c.share_address();
    c.set_link_speed(LinkSpeed::WIRELESS);
    c.set_network(NetworkConditions {
        loss: 20,
        ..NetworkConditions::default()
    });
    for gap in (3..=7).map(secs) {
        for member in c.member_ids() {
            c.run_for(secs(20));
            c.cut(member, All);
            c.run_for(secs(3));
            assert!(c.address_holder().is_some_and(|it| it != member));
            c.run_for(gap.saturating_sub(secs(3)));
            c.heal();
        }
    }
}

#[test]
fn holding_the_address_writes_nothing() {
    with_each_holder(|c, _| {
        let before = c.view().revision();
        c.run_for(mins(1));
        assert_eq!(c.view().revision(), before);
        assert_eq!(c.totals().of(Class::AddressLeases), 1);
    });
}
