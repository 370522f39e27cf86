//! A simulated member that issues every kind of write that Raft may request, and tracks which
//! writes were acknowledged.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{Sender, channel};

use coracle_base::{Instant, Now, Rng, Timestamp};
use coracle_raft::{
    Config, HardState, LogEntry, MemberId, Membership, PersistId, Restored, SnapshotMark,
    SnapshotPointer, WalBatch,
};

use super::FaultyDisk;
use crate::data_directory::{DataDirectory, Life, MARK};
use crate::files::UNFINISHED;
use crate::wal::{Event, Found, SNAPSHOTS, Saving, Snapshots, open, prepare, run, save};

pub(crate) const ID: MemberId = MemberId(1);
pub(crate) const HOME: &str = "/home/data";
pub(crate) const KEYS: &str = "/home/keys";

/// The simulated member. It runs until something fails, and then restarts from the disk.
pub(super) struct Member {
    rng: Rng,
    /// The number of members that share the directory.
    members: u64,
    /// The state acknowledged as durable.
    durable: Restored,
    /// The state after all requested writes.
    requested: Restored,
    batches: u64,
    /// The saved snapshots, by index.
    states: BTreeMap<u64, Vec<u8>>,
    /// The newest saved snapshot that the log does not reference yet.
    saved: Option<SnapshotMark>,
}

impl Member {
    /// Creates a member and its data directory.
    pub(super) fn new(disk: &FaultyDisk, seed: u64) -> Self {
        let directory =
            DataDirectory::open_on(disk.files(), Path::new(HOME), Some(Path::new(KEYS))).unwrap();
        let members = [1, 3][(seed % 2) as usize];
        prepare(&directory.of_member(ID, members), ID, Life::New).unwrap();
        directory.write(MARK, b"key").unwrap();
        Self {
            rng: Rng::seeded(seed),
            members,
            durable: Restored::default(),
            requested: Restored::default(),
            batches: 0,
            states: BTreeMap::new(),
            saved: None,
        }
    }

    /// Starts the member and stops it after `rounds` acknowledgments. An error holds the message
    /// that the operator would see.
    pub(super) fn live(&mut self, disk: &FaultyDisk, rounds: u64) -> Result<(), String> {
        let root = DataDirectory::open_on(disk.files(), Path::new(HOME), Some(Path::new(KEYS)))
            .map_err(line)?;
        let directory = root.of_member(ID, self.members);
        prepare(&directory, ID, Life::Known).map_err(line)?;
        let mut opened = open(&directory, Some(ID)).map_err(line)?;
        self.begin(opened.found.take());
        if disk.condition().is_none() {
            let left = disk
                .files()
                .list(&directory.path().join(SNAPSHOTS))
                .unwrap_or_default();
            assert!(
                left.len() <= 1 && !left.iter().any(|name| name.ends_with(UNFINISHED)),
                "{left:?} are left"
            );
        }
        let (sender, queue) = channel();
        if rounds > 0 {
            self.submit(&directory, &sender);
        }
        let state = RefCell::new((self, (rounds > 0).then_some(sender), rounds));
        let failed = RefCell::new(None);
        run(&directory, &mut opened.log, &queue, &drop, &|event| {
            let (member, sender, left) = &mut *state.borrow_mut();
            match event {
                Event::Persisted(id) => {
                    assert_eq!(id, PersistId(member.batches));
                    member.durable = member.requested.clone();
                    *left -= 1;
                    match sender {
                        Some(sender) if *left > 0 => member.submit(&directory, sender),
                        _ => *sender = None,
                    }
                }
                // The log would wait for space until the member stops.
                Event::Reserve(0) => *sender = None,
                Event::Reserve(_) => {}
                Event::Failed(reason) => *failed.borrow_mut() = Some(reason),
                other => panic!("the log tells {other:?}"),
            }
        });
        failed.into_inner().map_or(Ok(()), Err)
    }

    /// Checks the state found on disk and adopts it. Every acknowledged write must be present, and
    /// the unacknowledged commit must be either complete or absent.
    fn begin(&mut self, found: Option<Found>) {
        let (state, raft) = found.map_or((None, Restored::default()), |found| {
            (found.state, found.raft)
        });
        let found = comparable(&raft);
        if found != comparable(&self.durable) {
            assert_eq!(
                found,
                comparable(&self.requested),
                "what was on its way is there as a whole, if it is there"
            );
        }
        let named = raft.snapshot.mark.index;
        assert_eq!(
            state.as_deref(),
            (named > 0).then(|| self.states[&named].as_slice()),
            "the state at {named}"
        );
        self.durable = raft.clone();
        self.requested = raft.clone();
        self.saved = None;
        let now = Now {
            mono: Instant::ZERO,
            wall: Timestamp::EPOCH,
        };
        // The constructor panics if the log is not valid to start from.
        let _ = coracle_raft::Member::new(now, Config::single(ID), Some(raft), self.rng.fork());
    }

    /// Queues a few batches that are committed together, and sometimes also saves a snapshot.
    fn submit(&mut self, directory: &DataDirectory, batches: &Sender<(PersistId, WalBatch)>) {
        for _ in 0..=self.rng.below(3) {
            let batch = self.draw(directory);
            self.requested.write(batch.clone());
            self.batches += 1;
            batches.send((PersistId(self.batches), batch)).unwrap();
        }
        if self.rng.below(4) == 0 {
            self.save(directory);
        }
    }

    fn draw(&mut self, directory: &DataDirectory) -> WalBatch {
        let named = self.requested.snapshot.mark.index;
        let saved = self
            .saved
            .take_if(|_| self.rng.below(3) == 0)
            .filter(|saved| saved.index > named);
        if let Some(mark) = saved {
            let compact_to = Some(mark.index.saturating_sub(self.rng.below(4)));
            return WalBatch {
                snapshot: Some(pointer(mark)),
                compact_to,
                ..WalBatch::default()
            };
        }
        if self.rng.below(12) == 0
            && let Some(batch) = self.install(directory)
        {
            return batch;
        }
        let mut state = self.requested.hard_state;
        let mut first = self.last() + 1;
        if self.rng.below(4) == 0 {
            // Another leader replaces the uncommitted entries.
            state.term += 1;
            first -= self.rng.below(first - state.commit);
        }
        state.term = state.term.max(1);
        let entries: Vec<LogEntry> = (first..first + self.rng.below(4))
            .map(|index| self.entry(index, state.term))
            .collect();
        let last = entries.last().map_or(
            if entries.is_empty() {
                self.last()
            } else {
                first
            },
            |entry| entry.index,
        );
        state.commit += self.rng.below(last + 1 - state.commit);
        WalBatch {
            entries,
            hard_state: Some(state),
            ..WalBatch::default()
        }
    }

    fn entry(&mut self, index: u64, term: u64) -> LogEntry {
        let length = if self.rng.below(6) == 0 {
            self.rng.below(4_000)
        } else {
            self.rng.below(300)
        };
        LogEntry {
            index,
            term,
            data: vec![index as u8; length as usize].into(),
            ..LogEntry::default()
        }
    }

    /// Simulates receiving a snapshot that is ahead of the whole log.
    fn install(&mut self, directory: &DataDirectory) -> Option<WalBatch> {
        let term = self.requested.hard_state.term.max(1);
        let mark = SnapshotMark {
            index: self.last() + 1 + self.rng.below(5),
            term,
        };
        let state = self.state(mark.index);
        Snapshots {
            directory: directory.clone(),
        }
        .write(mark.index, &state)
        .ok()?;
        let hard_state = Some(HardState {
            term,
            vote: 0,
            commit: mark.index,
        });
        Some(WalBatch {
            restart: true,
            snapshot: Some(pointer(mark)),
            hard_state,
            ..WalBatch::default()
        })
    }

    fn save(&mut self, directory: &DataDirectory) {
        let named = self.requested.snapshot.mark.index;
        let commit = self.requested.hard_state.commit;
        let can_be = self
            .requested
            .entries
            .iter()
            .filter(|entry| entry.index > named && entry.index <= commit);
        let Some((index, term)) = can_be.map(|entry| (entry.index, entry.term)).last() else {
            return;
        };
        let state = self.state(index);
        let (sender, queue) = channel();
        sender
            .send(Saving {
                index,
                term,
                state: Box::new(move || state),
            })
            .unwrap();
        drop(sender);
        let saved = RefCell::new(None);
        save(directory, &queue, &drop, &|event| match event {
            Event::SnapshotSaved { index, term } => {
                *saved.borrow_mut() = Some(SnapshotMark { index, term });
            }
            Event::SnapshotFailed => {}
            other => panic!("saving tells {other:?}"),
        });
        self.saved = saved.into_inner().or(self.saved);
    }

    fn state(&mut self, index: u64) -> Vec<u8> {
        let length = 100 + self.rng.below(3_000) as usize;
        self.states
            .entry(index)
            .or_insert_with(|| vec![index as u8; length])
            .clone()
    }

    fn last(&self) -> u64 {
        self.requested
            .entries
            .last()
            .map_or(self.requested.base.index, |entry| entry.index)
    }
}

/// Normalizes a state for comparison, because the stored commit index may lag behind the snapshot.
fn comparable(raft: &Restored) -> Restored {
    let mut raft = raft.clone();
    raft.hard_state.commit = raft.hard_state.commit.max(raft.snapshot.mark.index);
    raft
}

fn pointer(mark: SnapshotMark) -> SnapshotPointer {
    SnapshotPointer {
        mark,
        membership: Membership::of_voters(&[ID]),
    }
}

/// Formats an error as the CLI prints it.
pub(super) fn line(error: crate::Error) -> String {
    let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
    format!("{error}{}", cause.unwrap_or_default())
}
