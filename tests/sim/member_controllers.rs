//! The controllers that run on every member, under crashes and partitions.

use coracle_sim::{MemberId, TestCluster, Wants};

use crate::secs;

#[test]
fn the_node_of_a_removed_member_is_deleted_although_all_members_crash_after_the_removal() {
    let mut c = TestCluster::members(3).build();
    let leaving = c.join(Wants::Auto);
    c.apply("node/member-4");
    c.run_until_members_agree();

    c.ask(MemberId(1), leaving, Wants::Removed);
    c.run_until(|c| c.wanted(leaving) == Some(Wants::Removed));
    let running = c.running_members();
    running.iter().for_each(|member| c.crash(*member));
    assert!(c.get("node/member-4").is_some());
    running.iter().for_each(|member| c.restart(*member));

    c.run_until_within(secs(60), |c| c.get("node/member-4").is_none());
}
