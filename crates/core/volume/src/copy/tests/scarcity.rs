//! Copies whose node is short of memory or disk space.

use super::*;
use crate::SetAttributes;

impl Group {
    /// A group with the real limits, whose file has ten blocks in a checkpoint.
    fn with_blocks() -> (Self, SessionId) {
        let (mut group, session) = Self::with_file();
        for copy in &mut group.copies {
            copy.limits = Limits::default();
        }
        for block in 0..10 {
            group.commit(session, block, block);
        }
        group.advance(60);
        (group, session)
    }

    fn empty_file(&mut self, session: SessionId) -> Result<(), FileError> {
        let changes = SetAttributes {
            length: Some(0),
            ..SetAttributes::default()
        };
        let operation = Operation::SetAttributes {
            inode: FILE,
            changes,
        };
        self.copies[0]
            .submit(self.now, session, operation, u64::MAX)
            .unwrap();
        self.call(0, session, Input::Sync)
    }
}

#[test]
fn copies_stay_within_their_allowance_even_if_a_disk_hangs_or_the_majority_is_away() {
    let (mut group, session) = Group::with_blocks();
    for copy in &mut group.copies {
        copy.allow(Allowance {
            memory_bytes: 3000,
            is_disk_short: false,
        });
    }
    group.disks[2].is_stuck = true;
    for value in 0..200 {
        group.commit(session, 0, value);
    }
    group.advance(1);
    group.isolate(Some(0));
    assert!((0..100).any(|value| group.write(session, 0, value) == Err(SubmitError::Busy)));
    assert!(group.copies[0].memory_bytes() <= 3000);
    assert!(group.copies[1].memory_bytes() <= 3000);
    assert!(!group.copies[2].takes_entries());
}

#[test]
fn deleted_data_leaves_every_disk_although_the_volume_never_rests() {
    let (mut group, session) = Group::with_blocks();
    for copy in &mut group.copies {
        copy.limits.reclaim_bytes = 20_000;
    }
    group.empty_file(session).unwrap();
    for value in 0..10 {
        group.commit(session, 0, value);
        group.advance(1);
    }
    assert!(group.disks.iter().all(|disk| disk.blocks.len() == 1));
    assert!(group.copies.iter().all(|copy| !copy.reclaim.is_active()));
}

#[test]
fn on_a_nearly_full_disk_a_write_waits_and_fails_but_a_deletion_frees_its_blocks() {
    let (mut group, session) = Group::with_blocks();
    group.copies[0].allow(Allowance {
        is_disk_short: true,
        ..Allowance::default()
    });
    assert_eq!(group.write(session, 0, 1), Err(SubmitError::Busy));
    assert_eq!(
        group.call(0, session, Input::AwaitRoom),
        Err(FileError::Full)
    );
    assert!(group.copies[0].report().full);

    group.empty_file(session).unwrap();
    group.advance(5);
    assert!(group.disks[0].blocks.is_empty());
    group.copies[0].allow(Allowance::default());
    group.commit(session, 0, 1);
    assert_eq!(group.copies[0].report().state, CopyState::Current);
}

#[test]
fn a_deletion_that_both_other_disks_have_no_room_for_fails_its_sync_and_destroys_nothing() {
    let (mut group, session) = Group::with_blocks();
    for node in [1, 2] {
        group.disks[node].is_stuck = true;
        group.step(node, Input::DiskFull);
    }
    group.write(session, 0, 1).unwrap();
    group.empty_file(session).unwrap_err();
    assert!(group.copies[1..].iter().all(|copy| copy.report().full));
    assert!(group.disks.iter().all(|disk| disk.blocks.len() == 10));
}
