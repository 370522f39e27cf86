//! Copies without a vote, files that were put back, and writers that cannot commit.

use super::*;

impl Group {
    /// Changes who votes, and records the resulting roster as the controller does.
    fn set_primary(&mut self, primary: Option<CopyId>) {
        self.placement.primary = primary;
        self.placement.generation += 1;
        for node in 0..3 {
            self.step(node, Input::Placement(self.placement.clone()));
        }
        self.advance(3);
        self.placement.roster = self.copies[0].report().roster;
    }

    /// Restarts a copy from a log that has no checkpoint.
    fn restart(&mut self, node: usize, log: Restored) {
        self.disks[node].log = log.clone();
        let saved = Saved {
            log,
            snapshot: None,
        };
        let old = &self.copies[node];
        let placement = self.placement.clone();
        let rng = Rng::seeded(self.now.mono.as_nanos());
        self.copies[node] =
            VolumeCopy::new(self.now, old.identity, placement, saved, old.limits, rng).unwrap();
        self.advance(3);
    }

    fn lost_nodes(&self) -> Vec<usize> {
        let is_lost = |node: &usize| self.copies[*node].report().state == CopyState::Lost;
        (0..3).filter(is_lost).collect()
    }
}

#[test]
fn a_primary_commits_alone_and_the_others_catch_up() {
    let (mut group, session) = Group::with_file();
    group.set_primary(Some(CopyId(1)));
    group.isolate(Some(0));
    group.commit(session, 0, 1);
    group.call(0, session, Input::Confirm).unwrap();
    group.isolate(None);
    group.advance(3);
    assert_eq!(group.version(1), 2);
    assert_eq!(group.copies[1].report().state, CopyState::Current);
}

#[test]
fn a_follower_that_was_put_back_is_lost() {
    let (mut group, session) = Group::with_file();
    let earlier = group.disks[2].log.clone();
    group.commit(session, 0, 1);
    group.restart(2, earlier);
    assert_eq!(group.lost_nodes(), [2]);
}

#[test]
fn a_copy_that_was_put_back_does_not_commit_entries_that_were_overwritten() {
    let (mut group, session) = Group::with_file();
    group.isolate(Some(0));
    for value in 0..2 {
        group.write(session, 0, value).unwrap();
        group.step(0, Input::Sync(WaitId(100 + value), session));
    }
    let earlier = group.disks[0].log.clone();
    group.restart(0, earlier.clone());
    group.advance(5);
    group.isolate(None);
    group.advance(3);
    group.restart(0, earlier);
    assert_eq!(group.version(0), 1);
    assert_eq!(group.lost_nodes(), [0]);
}

#[test]
fn a_copy_that_was_put_back_to_when_it_voted_alone_does_not_serve_its_old_files() {
    let (mut group, session) = Group::with_file();
    group.set_primary(Some(CopyId(1)));
    let earlier = group.disks[0].log.clone();
    group.set_primary(None);
    group.commit(session, 0, 1);
    group.restart(0, earlier);
    assert_eq!(group.mount(0), Err(OpenError::NotWriter));
    assert_eq!(group.lost_nodes(), [0]);
}

#[test]
fn the_learners_of_a_primary_that_was_put_back_are_lost_instead_of_diverging() {
    let (mut group, _) = Group::with_file();
    group.set_primary(Some(CopyId(1)));
    let earlier = group.disks[0].log.clone();
    let mut restart_and_write = |value| {
        group.restart(0, earlier.clone());
        let session = group.mount(0).unwrap();
        group.commit(session, 0, value);
        group.lost_nodes()
    };
    assert!(restart_and_write(1).is_empty());
    assert_eq!(restart_and_write(2), [1, 2]);
}

#[test]
fn a_disk_that_hangs_is_not_taken_for_a_full_one() {
    let (mut group, session) = Group::with_file();
    group.set_primary(Some(CopyId(1)));
    group.disks[0].is_stuck = true;
    group.write(session, 0, 1).unwrap();
    assert_eq!(
        group.call(0, session, Input::Sync),
        Err(FileError::DiskHangs)
    );
    assert!(!group.copies[0].report().full);
    group.step(0, Input::DiskFull);
    assert_eq!(group.call(0, session, Input::Sync), Err(FileError::Full));
    assert!(group.copies[0].report().full);
}

#[test]
fn a_writer_reports_changes_that_do_not_commit_even_if_nobody_syncs_them() {
    let (mut group, session) = Group::with_file();
    group.isolate(Some(0));
    group.advance(60);
    group.write(session, 0, 1).unwrap();
    group.advance(29);
    assert!(!group.copies[0].report().blocked);
    group.advance(2);
    assert!(group.copies[0].report().blocked);
    group.isolate(None);
    group.advance(10);
    assert!(!group.copies[0].report().blocked);
}

#[test]
fn a_writer_reports_mounts_that_keep_failing_until_nobody_tries_any_more() {
    let mut group = Group::new();
    group.isolate(Some(0));
    group.advance(60);
    for _ in 0..6 {
        assert!(!group.copies[0].report().blocked);
        group.mount(0).unwrap_err();
    }
    assert!(group.copies[0].report().blocked);
    group.advance(60);
    assert!(!group.copies[0].report().blocked);
}
