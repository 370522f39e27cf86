//! Tests of three copies whose disks and links take no time. The faults are in `coracle-swarm`.

mod outages;
mod scarcity;
mod thrift;

use std::collections::BTreeSet;

use super::state::Command;
use super::*;
use crate::placement::{PlacedCopy, StoreId};
use crate::{
    BLOCK_BYTES, Block, FileError, InodeId, NewInode, OpenError, Operation, OwnedName, Permissions,
    Piece,
};

const FILE: InodeId = InodeId(2);

#[derive(Default)]
struct Disk {
    log: Restored,
    /// Whether writes to the log never finish.
    is_stuck: bool,
    /// Whether they finish without being reported.
    is_unconfirmed: bool,
    blocks: BTreeMap<Block, Bytes>,
    /// The number of blocks and batches that were written.
    block_writes: usize,
    log_writes: usize,
}

impl Storage for Disk {
    fn read_block(&self, block: Block) -> Option<Bytes> {
        self.blocks.get(&block).cloned()
    }

    fn write_block(&mut self, block: Block, bytes: Bytes, _: &[Piece]) -> Result<(), WriteFailed> {
        self.block_writes += 1;
        self.blocks.insert(block, bytes);
        Ok(())
    }

    fn sync_blocks(&mut self) -> Result<(), WriteFailed> {
        Ok(())
    }

    fn save_snapshot(&mut self, _: SnapshotMark, _: &[u8]) -> Result<(), WriteFailed> {
        Ok(())
    }

    fn extend_snapshot(
        &mut self,
        _: SnapshotMark,
        _: SnapshotMark,
        _: &[u8],
    ) -> Option<Result<(), WriteFailed>> {
        Some(Ok(()))
    }

    fn retain(&mut self, trees: &[Tree], _: SnapshotMark) {
        let blocks: BTreeSet<Block> = trees.iter().flat_map(Tree::blocks).collect();
        self.blocks.retain(|block, _| blocks.contains(block));
    }
}

/// Nodes are named by their positions.
struct Group {
    now: Now,
    placement: Placement,
    copies: Vec<VolumeCopy>,
    disks: Vec<Disk>,
    isolated: Option<usize>,
    /// If this is set, blocks wait here instead of being delivered.
    delayed_blocks: Option<VecDeque<(usize, Input)>>,
    /// Every message, with its sender and its receiver.
    sent: Vec<(usize, usize, Message)>,
    responses: BTreeMap<WaitId, Output>,
    last_wait: u64,
}

impl Group {
    fn new() -> Self {
        let placed = |node: u64| PlacedCopy {
            id: CopyId(node + 1),
            node: node.to_string(),
            incarnation: 1,
            store: Some(StoreId(0)),
            leaving: None,
        };
        let placement = Placement {
            generation: 3,
            incarnation: 1,
            founder: Some(CopyId(1)),
            copies: (0..3).map(placed).collect(),
            epoch: 1,
            writer: Some(CopyId(1)),
            ..Placement::default()
        };
        let limits = Limits {
            pending_bytes: 2000,
            checkpoint_bytes: 4000,
            tail_entries: 0,
            ..Limits::default()
        };
        let now = Now::default().after(Duration::from_secs(1));
        let start = |copy: &PlacedCopy| {
            let identity = Identity {
                copy: copy.id,
                store: StoreId(0),
            };
            let rng = Rng::seeded(copy.id.0);
            VolumeCopy::new(
                now,
                identity,
                placement.clone(),
                Saved::default(),
                limits,
                rng,
            )
            .unwrap()
        };
        let mut group = Self {
            now,
            copies: placement.copies.iter().map(start).collect(),
            placement,
            disks: (0..3).map(|_| Disk::default()).collect(),
            isolated: None,
            delayed_blocks: None,
            sent: Vec::new(),
            responses: BTreeMap::new(),
            last_wait: 0,
        };
        group.advance(3);
        assert_eq!(group.copies[2].report().roster.voters.len(), 3);
        group
    }

    /// A group whose first node has created [`FILE`] in the returned session.
    fn with_file() -> (Self, SessionId) {
        let mut group = Self::new();
        let session = group.mount(0).unwrap();
        let create = Operation::Create {
            name: OwnedName {
                directory: InodeId::ROOT,
                name: Bytes::from_static(b"file"),
            },
            inode: NewInode::File,
            permissions: Permissions {
                mode: 0o644,
                uid: 0,
                gid: 0,
            },
        };
        group.copies[0]
            .submit(group.now, session, create, u64::MAX)
            .unwrap();
        group.call(0, session, Input::Sync).unwrap();
        (group, session)
    }

    fn step(&mut self, node: usize, input: Input) {
        let mut inputs = VecDeque::from([(node, input)]);
        while let Some((node, input)) = inputs.pop_front() {
            for output in self.copies[node].step(self.now, input) {
                match output {
                    Output::Persist(..) if self.disks[node].is_stuck => {}
                    Output::Persist(id, batch) => {
                        self.disks[node].log.write(batch);
                        self.disks[node].log_writes += 1;
                        if !self.disks[node].is_unconfirmed {
                            inputs.push_back((node, Input::Persisted(id)));
                        }
                    }
                    Output::Task(task) => {
                        inputs.push_back((node, Input::Finished(task.run(&mut self.disks[node]))));
                    }
                    Output::Send { node: to, message } => {
                        inputs.extend(self.carry(node, to.parse().unwrap(), message));
                    }
                    Output::Mounted(id, _) | Output::Pinned(id, _) | Output::Done(id, _) => {
                        self.responses.insert(id, output);
                    }
                    _ => {}
                }
            }
        }
    }

    fn carry(&mut self, from: usize, to: usize, message: Message) -> Option<(usize, Input)> {
        if self.isolated.is_some_and(|node| node == from || node == to) {
            return None;
        }
        self.sent.push((from, to, message.clone()));
        let is_block = matches!(message.body, Body::Block(_));
        let node = from.to_string();
        let delivery = (to, Input::Message { node, message });
        match &mut self.delayed_blocks {
            Some(delayed) if is_block => {
                delayed.push_back(delivery);
                None
            }
            _ => Some(delivery),
        }
    }

    /// Runs the next timer, unless it is after `end`.
    fn tick(&mut self, end: Instant) -> bool {
        let timers = (0..3).filter_map(|node| Some((self.copies[node].next_wakeup()?, node)));
        let Some((time, node)) = timers.min().filter(|(time, _)| *time <= end) else {
            return false;
        };
        self.now = self.now.after(time.saturating_since(self.now.mono));
        self.step(node, Input::Tick);
        true
    }

    fn advance(&mut self, seconds: u64) {
        let end = self.now.after(Duration::from_secs(seconds));
        while self.tick(end.mono) {}
        self.now = end;
    }

    fn request(&mut self, node: usize, input: impl FnOnce(WaitId) -> Input) -> Output {
        self.last_wait += 1;
        let id = WaitId(self.last_wait);
        self.step(node, input(id));
        let end = self.now.mono + Duration::from_mins(1);
        while !self.responses.contains_key(&id) {
            assert!(self.tick(end), "the request gets a response");
        }
        self.responses.remove(&id).unwrap()
    }

    fn mount(&mut self, node: usize) -> Result<SessionId, OpenError> {
        let epoch = self.placement.epoch;
        match self.request(node, |wait| Input::Mount { wait, epoch }) {
            Output::Mounted(_, result) => result,
            other => panic!("{other:?}"),
        }
    }

    fn call(
        &mut self,
        node: usize,
        session: SessionId,
        input: fn(WaitId, SessionId) -> Input,
    ) -> Result<(), FileError> {
        match self.request(node, |wait| input(wait, session)) {
            Output::Done(_, result) => result,
            other => panic!("{other:?}"),
        }
    }

    /// Writes a number at the start of a block of the file, on the first node.
    fn write(&mut self, session: SessionId, block: u64, value: u64) -> Result<(), SubmitError> {
        let operation = Operation::Write {
            inode: FILE,
            offset: block * BLOCK_BYTES as u64,
            bytes: Bytes::copy_from_slice(&value.to_le_bytes()),
        };
        self.copies[0].submit(self.now, session, operation, u64::MAX)?;
        Ok(())
    }

    fn commit(&mut self, session: SessionId, block: u64, value: u64) {
        self.write(session, block, value).unwrap();
        self.call(0, session, Input::Sync).unwrap();
    }

    fn isolate(&mut self, isolated: Option<usize>) {
        let changed = isolated.or(self.isolated).unwrap();
        let reachable = isolated.is_none();
        self.isolated = isolated;
        for other in (0..3).filter(|other| *other != changed) {
            self.step(
                other,
                Input::Link {
                    node: changed.to_string(),
                    reachable,
                },
            );
            self.step(
                changed,
                Input::Link {
                    node: other.to_string(),
                    reachable,
                },
            );
        }
    }

    /// Makes the second node the writer. An isolated node does not learn of it.
    fn move_writer(&mut self) {
        self.placement.epoch += 1;
        self.placement.writer = Some(CopyId(2));
        for node in 0..3 {
            if self.isolated != Some(node) {
                self.step(node, Input::Placement(self.placement.clone()));
            }
        }
    }

    fn version(&self, node: usize) -> u64 {
        self.copies[node].committed_tree().version()
    }
}

#[test]
fn a_large_write_enters_the_log_only_as_its_first_batches_commit() {
    let (mut group, session) = Group::with_file();
    group.copies[0].limits = Limits {
        batch_bytes: 1,
        ..Limits::default()
    };
    for offset in 0..40 {
        let write = Operation::Write {
            inode: FILE,
            offset,
            bytes: Bytes::from_static(b"x"),
        };
        group.copies[0]
            .submit(group.now, session, write, u64::MAX)
            .unwrap();
    }
    let earlier = group.disks[0].log_writes;
    group.isolated = Some(0);
    group.step(0, Input::Tick);
    assert_eq!(group.disks[0].log_writes - earlier, 16);
    group.isolated = None;
    group.call(0, session, Input::Sync).unwrap();
}

#[test]
fn a_commit_needs_no_timer_and_one_write_on_each_copy() {
    let (mut group, session) = Group::with_file();
    let writes = |group: &Group| {
        group
            .disks
            .iter()
            .map(|disk| disk.log_writes)
            .sum::<usize>()
    };
    let before = writes(&group);
    let started = group.now;
    group.write(session, 0, 1).unwrap();
    group.commit(session, 0, 2);
    group.call(0, session, Input::Confirm).unwrap();
    assert_eq!(writes(&group) - before, 3);
    assert_eq!(group.now, started);
}

#[test]
fn an_idle_volume_writes_nothing_sends_nothing_and_holds_no_log() {
    let (mut group, session) = Group::with_file();
    group.commit(session, 0, 1);
    group.advance(60);
    let activity = |group: &Group| {
        let writes = group
            .disks
            .iter()
            .map(|disk| disk.log_writes + disk.block_writes);
        writes.sum::<usize>() + group.sent.len()
    };
    let before = activity(&group);
    group.advance(7 * 24 * 3600);
    assert_eq!(activity(&group), before);
    assert!(
        group
            .copies
            .iter()
            .all(|copy| copy.progress().log_bytes == 0)
    );
}

#[test]
fn without_a_majority_writes_block_and_then_fail_but_may_commit_later() {
    let (mut group, session) = Group::with_file();
    group.isolate(Some(0));
    let accepted = (0..100)
        .take_while(|value| group.write(session, 0, *value).is_ok())
        .count();
    assert_eq!(group.write(session, 0, 0), Err(SubmitError::Busy));
    assert_eq!(
        group.call(0, session, Input::AwaitRoom),
        Err(FileError::NoMajority)
    );
    assert_eq!(
        group.call(0, session, Input::Sync),
        Err(FileError::NoMajority)
    );
    group.isolate(None);
    assert_eq!(group.call(0, session, Input::Sync), Ok(()));
    group.advance(1);
    assert_eq!(group.version(2), 1 + accepted as u64);
}

#[test]
fn a_writer_that_was_cut_off_is_fenced_and_rolled_back() {
    let (mut group, session) = Group::with_file();
    group.isolate(Some(0));
    group.write(session, 0, 1).unwrap();
    group.advance(5);
    assert_eq!(group.copies[1].report().unreachable, [CopyId(1)]);
    group.move_writer();
    group.mount(1).unwrap();
    group.isolate(None);
    assert_eq!(
        group.call(0, session, Input::Confirm),
        Err(FileError::Fenced)
    );
    assert_eq!(group.mount(0), Err(OpenError::NotWriter));
    group.advance(5);
    assert_eq!(group.version(0), 1);
}

#[test]
fn a_writer_is_confirmed_before_its_changes_commit_but_never_after_it_was_replaced() {
    let (mut group, session) = Group::with_file();
    group.write(session, 0, 1).unwrap();
    assert_eq!(group.call(0, session, Input::ConfirmWriter), Ok(()));
    assert_eq!(group.version(0), 1);

    group.isolate(Some(0));
    group.advance(5);
    group.move_writer();
    group.mount(1).unwrap();
    assert_eq!(
        group.call(0, session, Input::ConfirmWriter),
        Err(FileError::NoMajority)
    );
    group.isolate(None);
    assert_eq!(
        group.call(0, session, Input::ConfirmWriter),
        Err(FileError::Fenced)
    );
}

#[test]
fn an_orderly_move_keeps_unsynced_writes_and_needs_no_timer() {
    let (mut group, session) = Group::with_file();
    group.write(session, 0, 1).unwrap();
    let started = group.now;
    group.move_writer();
    group.mount(1).unwrap();
    assert_eq!(group.version(1), 2);
    assert_eq!(group.now, started);
}

#[test]
fn a_copy_that_was_away_fetches_only_the_changed_blocks() {
    let (mut group, session) = Group::with_file();
    for block in 0..50 {
        group.commit(session, block, block);
    }
    group.advance(60);
    group.isolate(Some(2));
    group.commit(session, 3, 1000);
    group.commit(session, 4, 1001);
    group.advance(60);
    let before = group.disks[2].block_writes;
    group.isolate(None);
    group.advance(5);
    assert_eq!(group.disks[2].block_writes - before, 2);
    assert_eq!(group.disks[2].blocks, group.disks[0].blocks);
}

#[test]
fn a_copy_that_was_away_does_not_fetch_what_its_log_holds() {
    let (mut group, session) = Group::with_file();
    // Like a node that is switched off, it takes no checkpoint while it is away.
    group.copies[2].limits.idle_time = Duration::from_hours(1);
    for block in 0..10 {
        group.commit(session, block, block);
    }
    group.advance(1);
    group.isolate(Some(2));
    group.commit(session, 3, 1000);
    group.advance(60);
    group.isolate(None);
    group.advance(5);
    let bodies = group.sent.iter().map(|(_, _, message)| &message.body);
    let fetched = bodies.filter(|body| matches!(body, Body::Block(_)));
    assert_eq!(fetched.count(), 1);
    assert_eq!(group.disks[2].blocks, group.disks[0].blocks);
}

#[test]
fn a_slow_receiver_gets_its_snapshot_although_the_source_replaces_every_block() {
    let (mut group, session) = Group::with_file();
    group.isolate(Some(2));
    for block in 0..4 {
        group.commit(session, block, block);
    }
    group.advance(60);
    let offered = group.version(0);
    group.delayed_blocks = Some(VecDeque::new());
    group.isolate(None);
    group.advance(1);
    for round in 1..=4 {
        // The source takes a checkpoint for each block that arrives, and only new responses arrive.
        for value in 0..30 {
            group.commit(session, value % 4, round * 100 + value);
        }
        group.delayed_blocks = Some(VecDeque::new());
        group.advance(2);
        let (node, block) = group.delayed_blocks.as_mut().unwrap().pop_front().unwrap();
        group.step(node, block);
    }
    assert_eq!(group.version(2), offered);
}

#[test]
fn a_scrub_finds_a_damaged_block_and_another_copy_replaces_it() {
    let (mut group, session) = Group::with_file();
    group.commit(session, 0, 1);
    group.advance(60);
    *group.disks[1].blocks.values_mut().next().unwrap() = Bytes::from_static(b"damaged!");
    let before = group.disks[1].block_writes;
    group.advance(24 * 3600);
    assert_eq!(group.disks[1].block_writes - before, 1);
    assert_eq!(group.disks[1].blocks, group.disks[0].blocks);
}

#[test]
fn a_message_counts_only_from_its_copys_node_and_incarnation() {
    let (mut group, _) = Group::with_file();
    let mut ask = |node: &str, incarnation| {
        let message = Message {
            incarnation,
            from: CopyId(2),
            to: CopyId(1),
            body: Body::WantLead { epoch: 1 },
        };
        group.step(
            0,
            Input::Message {
                node: node.to_owned(),
                message,
            },
        );
        group.copies[1].progress().is_leader
    };
    assert!(!ask("2", 1));
    assert!(!ask("1", 2));
    assert!(ask("1", 1));
}

#[test]
fn corrupted_messages_cause_no_panic() {
    let (mut group, session) = Group::with_file();
    group.isolate(Some(2));
    group.commit(session, 0, 1);
    group.advance(60);
    group.isolate(None);
    group.advance(2);
    let mut rng = Rng::seeded(1);
    for (from, to, message) in std::mem::take(&mut group.sent) {
        for _ in 0..4 {
            let mut bytes = message.clone().encode().concat().to_vec();
            let position = rng.below(bytes.len() as u64) as usize;
            bytes[position] = rng.next_u64() as u8;
            if let Ok(message) = Message::decode(&bytes.into()) {
                let node = from.to_string();
                group.copies[to].step(group.now, Input::Message { node, message });
            }
        }
    }
}

#[test]
fn an_entry_of_an_unknown_format_is_not_skipped() {
    let result = State::default().apply(1, &Bytes::from_static(&[2, 0, 1]));
    assert!(matches!(result, Err(EntryError::Unreadable(_))));
}

#[test]
fn other_bytes_need_a_new_format_version() {
    assert_eq!(*Command::Attach { epoch: 7 }.encode(&[]), [1, 0, 7]);
    let batch = Command::Batch {
        session: 5,
        sequence: 6,
    };
    assert_eq!(*batch.encode(&[]), [1, 1, 5, 6]);
    let roster = crate::placement::Roster {
        incarnation: 2,
        version: 3,
        generation: 4,
        voters: vec![CopyId(5)],
        learners: vec![CopyId(6)],
    };
    assert_eq!(
        *Command::Roster(roster).encode(&[]),
        [1, 2, 2, 3, 4, 1, 5, 1, 6]
    );
    let mark = SnapshotMark { index: 5, term: 6 };
    let message = Message {
        incarnation: 2,
        from: CopyId(3),
        to: CopyId(4),
        body: Body::EndTransfer {
            mark,
            is_complete: true,
        },
    };
    assert_eq!(*message.encode().concat(), [1, 2, 3, 4, 9, 5, 6, 1]);
}
