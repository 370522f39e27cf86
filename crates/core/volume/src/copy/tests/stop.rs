//! When a copy beside a primary may be closed.

use super::*;

const STOPPING: Option<CopyState> = Some(CopyState::Stopping);

impl Group {
    /// A group whose first copy is the primary and the writer.
    fn with_primary() -> Self {
        let mut group = Self::new();
        group.set_primary(Some(CopyId(1)));
        group
    }

    /// Moves the writer to or from a standby. That changes who votes, so it needs a generation.
    fn assign_writer(&mut self, writer: CopyId) {
        self.placement.generation += 1;
        self.placement.epoch += 1;
        self.placement.writer = Some(writer);
    }

    fn show_placement(&mut self, node: usize) {
        self.step(node, Input::Placement(self.placement.clone()));
    }
}

#[test]
fn a_standby_is_needed_until_the_controller_knows_of_its_stop() {
    let mut group = Group::with_primary();
    group.step(1, Input::Stop);
    assert!(group.copies[1].is_needed_by_primary(Some(CopyState::Current)));
    assert!(!group.copies[1].is_needed_by_primary(STOPPING));
}

#[test]
fn a_standby_that_was_briefly_the_writer_is_needed_until_no_leader_can_promote_it() {
    let mut group = Group::with_primary();
    group.step(1, Input::Stop);
    group.assign_writer(CopyId(2));
    let outdated = group.placement.clone();
    group.show_placement(1);
    assert!(group.copies[1].is_needed_by_primary(STOPPING));

    // The roster still shows no vote, but the leader has yet to act on the earlier placement.
    group.assign_writer(CopyId(1));
    group.show_placement(1);
    assert!(group.copies[1].is_needed_by_primary(STOPPING));
    group.step(0, Input::Placement(outdated));
    group.advance(3);
    assert_eq!(group.copies[1].kind(), MemberKind::Voter);
    assert!(group.copies[1].is_needed_by_primary(STOPPING));

    group.show_placement(0);
    group.advance(3);
    assert!(!group.copies[1].is_needed_by_primary(STOPPING));
    group.isolate(Some(0));
    group.mount(0).unwrap();
}

#[test]
fn a_standby_that_lags_learns_from_the_placement_that_it_is_not_needed() {
    let mut group = Group::new();
    group.isolate(Some(1));
    group.set_primary(Some(CopyId(1)));
    group.step(1, Input::Stop);
    assert!(group.copies[1].is_needed_by_primary(STOPPING));
    group.show_placement(1);
    assert!(!group.copies[1].is_needed_by_primary(STOPPING));
}
