//! The side of a transfer that needs the checkpoint.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_raft::{self as raft, SnapshotMark};

use super::{REQUEST_BLOCKS_MAX, RETRY_DELAY, Timers, Transfers};
use crate::copy::message::{Body, Offer};
use crate::copy::task::{Inspection, Snapshot, Work};
use crate::copy::{VolumeCopy, WriteFailed};
use crate::placement::CopyId;
use crate::{BLOCK_BYTES, Block, Digest};

/// The size limit of an encoded snapshot. It is enough for a volume with the maximum number of
/// inodes and more than a TiB of blocks.
const SNAPSHOT_BYTES_MAX: u64 = 2 << 30;

#[derive(Debug)]
pub(super) struct Incoming {
    source: CopyId,
    offer: Offer,
    step: Step,
    timers: Timers,
}

#[derive(Debug)]
enum Step {
    Downloading(Vec<u8>),
    Inspecting(Bytes),
    Fetching(Fetch),
    Saving,
    /// The snapshot and its blocks are durable.
    Saved,
}

/// The blocks that a received snapshot still lacks. Each is in exactly one of the three sets.
#[derive(Debug)]
struct Fetch {
    snapshot: Bytes,
    unrequested: BTreeSet<Block>,
    requested: BTreeSet<Block>,
    storing: BTreeSet<Block>,
}

impl Fetch {
    fn in_flight(&self) -> usize {
        self.requested.len() + self.storing.len()
    }
}

impl Incoming {
    pub(super) fn timers(&self) -> Timers {
        self.timers
    }
}

impl Transfers {
    /// Whether the leader is sending a snapshot because this copy is too far behind.
    pub(in crate::copy) fn is_catching_up(&self) -> bool {
        let incoming = self.incoming.as_ref();
        incoming.is_some_and(|incoming| incoming.offer.install.is_some())
    }

    /// Whether the transfer relies on a block or a snapshot that no known tree refers to, so that a
    /// garbage collection would delete it.
    pub(in crate::copy) fn forbids_collection(&self) -> bool {
        let step = self.incoming.as_ref().map(|incoming| &incoming.step);
        matches!(step, Some(Step::Inspecting(_) | Step::Saving | Step::Saved))
    }

    pub(in crate::copy) fn missing_blocks(&self) -> usize {
        match self.incoming.as_ref().map(|incoming| &incoming.step) {
            Some(Step::Fetching(fetch)) => fetch.unrequested.len() + fetch.in_flight(),
            _ => 0,
        }
    }

    fn current(&mut self, transfer: u64) -> Option<&mut Incoming> {
        self.incoming.as_mut().filter(|_| transfer == self.started)
    }
}

impl VolumeCopy {
    pub(in crate::copy) fn offered(&mut self, source: CopyId, offer: Offer) {
        let mark = offer.mark;
        let described = offer
            .install
            .as_ref()
            .map(|message| message.snapshot_mark());
        if offer.length > SNAPSHOT_BYTES_MAX || described.is_some_and(|other| other != Some(mark)) {
            return;
        }
        if !self.needs(&offer) {
            let is_complete = true;
            return self.send(source, Body::EndTransfer { mark, is_complete });
        }
        if let Some(incoming) = &mut self.transfers.incoming {
            if incoming.offer.digest == offer.digest && incoming.offer.mark == mark {
                if offer.install.is_some() {
                    incoming.source = source;
                    incoming.offer.install = offer.install;
                }
                // Tell the source that the transfer is still going on. With a slow link or disk, it
                // would otherwise give up between two requests.
                if incoming.source == source {
                    self.send(source, Body::WantBlocks(Vec::new()));
                }
                return;
            }
            // Only an offer from the leader replaces a running transfer, and only if that transfer
            // is for repair or has an older snapshot.
            let is_better =
                incoming.offer.install.is_none() || mark.index > incoming.offer.mark.index;
            if offer.install.is_none() || !is_better {
                return;
            }
            self.end_transfer(false);
        }
        if self.checkpoints.may_write(self.now) {
            if offer.install.is_some() {
                // Take a checkpoint first, which turns the data in this copy's log into blocks.
                // Tasks run in order, so the inspection finds those blocks, and they need not be
                // fetched.
                self.checkpoints.request();
            }
            self.transfers.started += 1;
            self.transfers.incoming = Some(Incoming {
                source,
                offer,
                step: Step::Downloading(Vec::new()),
                timers: Timers::starting(self.now.mono),
            });
            self.send(source, Body::WantChunk { mark, offset: 0 });
        }
    }

    fn needs(&self, offer: &Offer) -> bool {
        if offer.install.is_some() {
            offer.mark.index > self.applied.index
        } else {
            offer.mark.index > self.checkpoints.stable().mark.index
                && !self.repair.damaged().is_empty()
        }
    }

    pub(in crate::copy) fn chunk_received(
        &mut self,
        from: CopyId,
        mark: SnapshotMark,
        offset: u64,
        chunk: &[u8],
    ) {
        let Some(incoming) = &mut self.transfers.incoming else {
            return;
        };
        let Step::Downloading(bytes) = &mut incoming.step else {
            return;
        };
        let is_next = offset == bytes.len() as u64 && !chunk.is_empty();
        if from != incoming.source || mark != incoming.offer.mark || !is_next {
            return;
        }
        bytes.extend_from_slice(chunk);
        incoming.timers = Timers::starting(self.now.mono);
        let offset = bytes.len() as u64;
        if offset < incoming.offer.length {
            return self.send(from, Body::WantChunk { mark, offset });
        }
        if Digest::of(bytes) != incoming.offer.digest {
            return self.end_transfer(false);
        }
        let bytes = Bytes::from(std::mem::take(bytes));
        incoming.step = Step::Inspecting(bytes.clone());
        self.start(Work::Inspect {
            transfer: self.transfers.started,
            bytes,
            own: self.checkpoints.stable().state.tree.clone(),
            damaged: self.repair.damaged().clone(),
        });
    }

    pub(in crate::copy) fn inspected(&mut self, transfer: u64, result: Option<Inspection>) {
        let Some(incoming) = self.transfers.current(transfer) else {
            return;
        };
        let Step::Inspecting(snapshot) = &incoming.step else {
            return;
        };
        let result = result.filter(|found| found.state.header.incarnation == self.incarnation);
        let Some(Inspection { state, missing }) = result else {
            return self.end_transfer(false);
        };
        incoming.step = Step::Fetching(Fetch {
            snapshot: snapshot.clone(),
            unrequested: missing,
            requested: BTreeSet::new(),
            storing: BTreeSet::new(),
        });
        incoming.timers = Timers::starting(self.now.mono);
        let mark = incoming.offer.mark;
        self.transfers.fetched = Some(Snapshot { mark, state });
        self.checkpoints.request_collection();
    }

    /// Stores a block if this copy has asked for one with that digest.
    pub(in crate::copy) fn block_received(&mut self, bytes: Bytes) {
        if bytes.len() > BLOCK_BYTES {
            return;
        }
        let block = Block::of(&bytes);
        let is_repair = self.repair.damaged().contains(&block);
        let mut is_wanted = is_repair;
        if let Some(incoming) = &mut self.transfers.incoming
            && let Step::Fetching(fetch) = &mut incoming.step
            && fetch.requested.remove(&block)
        {
            fetch.storing.insert(block);
            incoming.timers = Timers::starting(self.now.mono);
            is_wanted = true;
        }
        if is_wanted {
            self.start(Work::Store {
                block,
                bytes,
                is_repair,
            });
        }
    }

    pub(in crate::copy) fn stored(
        &mut self,
        block: Block,
        is_repair: bool,
        result: Result<(), WriteFailed>,
    ) {
        if result.is_err() {
            self.checkpoints.write_failed(self.now);
            return self.end_transfer(false);
        }
        if is_repair {
            self.repaired(block);
        }
        if let Some(incoming) = &mut self.transfers.incoming
            && let Step::Fetching(fetch) = &mut incoming.step
        {
            fetch.storing.remove(&block);
        }
    }

    pub(in crate::copy) fn saved(&mut self, transfer: u64, result: Result<(), WriteFailed>) {
        if result.is_err() {
            self.checkpoints.write_failed(self.now);
            self.end_transfer(false);
        } else if let Some(incoming) = self.transfers.current(transfer) {
            incoming.step = Step::Saved;
            incoming.timers = Timers::starting(self.now.mono);
        }
    }

    pub(super) fn drive_incoming(&mut self) {
        self.request_blocks();
        self.use_saved_snapshot();
        self.repeat_requests();
        let stable = self.checkpoints.stable().mark;
        let is_passed = |fetched: &mut Snapshot| fetched.mark.index <= stable.index;
        if self.transfers.incoming.is_none() && self.transfers.fetched.take_if(is_passed).is_some()
        {
            self.checkpoints.request_collection();
        }
    }

    fn request_blocks(&mut self) {
        let Some(incoming) = &mut self.transfers.incoming else {
            return;
        };
        let Step::Fetching(fetch) = &mut incoming.step else {
            return;
        };
        if fetch.unrequested.is_empty() && fetch.in_flight() == 0 {
            let work = Work::Save {
                transfer: self.transfers.started,
                mark: incoming.offer.mark,
                bytes: fetch.snapshot.clone(),
            };
            incoming.step = Step::Saving;
            self.start(work);
        } else if !fetch.unrequested.is_empty() && fetch.in_flight() <= REQUEST_BLOCKS_MAX / 2 {
            let room = REQUEST_BLOCKS_MAX - fetch.in_flight();
            let next = std::iter::from_fn(|| fetch.unrequested.pop_first());
            let blocks: Vec<Block> = next.take(room).collect();
            fetch.requested.extend(&blocks);
            let source = incoming.source;
            self.send(source, Body::WantBlocks(blocks));
        }
    }

    fn repeat_requests(&mut self) {
        let now = self.now.mono;
        let Some(incoming) = &mut self.transfers.incoming else {
            return;
        };
        if now < incoming.timers.retry_at {
            return;
        }
        incoming.timers.retry_at = now + RETRY_DELAY;
        let source = incoming.source;
        let mark = incoming.offer.mark;
        match &incoming.step {
            // A slow disk is no reason to start again.
            Step::Inspecting(_) | Step::Saving => {}
            Step::Fetching(fetch) if fetch.requested.is_empty() => {}
            _ if incoming.timers.expires <= now => self.end_transfer(false),
            Step::Downloading(bytes) => {
                let offset = bytes.len() as u64;
                self.send(source, Body::WantChunk { mark, offset });
            }
            // The source's block may be damaged, so ask every copy.
            Step::Fetching(fetch) => {
                let blocks = fetch.requested.iter().copied().collect();
                self.broadcast(&Body::WantBlocks(blocks));
            }
            Step::Saved => {}
        }
    }

    fn use_saved_snapshot(&mut self) {
        let incoming = self.transfers.incoming.as_ref();
        let Some(incoming) = incoming.filter(|incoming| matches!(incoming.step, Step::Saved))
        else {
            return;
        };
        let SnapshotMark { index, term } = incoming.offer.mark;
        if index > self.applied.index {
            // The snapshot is ahead of this copy's log, so only Raft can install it. An offer for
            // repair has no Raft message, and waits until the log has caught up.
            if let Some(message) = incoming.offer.install.clone() {
                self.raft(raft::Input::Snapshot(incoming.source.into(), *message));
                self.end_transfer(index <= self.applied.index);
            }
        } else if !self.checkpoints.is_running() {
            let is_useful =
                index > self.checkpoints.stable().mark.index && term <= self.applied.term;
            if is_useful && let Some(snapshot) = self.transfers.fetched.take() {
                self.adopt(snapshot);
                self.raft(raft::Input::SnapshotSaved { index, term });
            }
            self.end_transfer(true);
        }
    }

    /// Replaces the state, because Raft has accepted the saved snapshot.
    pub(in crate::copy) fn install(&mut self, mark: SnapshotMark) {
        let snapshot = self.transfers.fetched.take();
        let snapshot = snapshot.filter(|snapshot| snapshot.mark == mark);
        self.adopt(snapshot.expect("Raft gets only the message of a saved snapshot"));
    }

    fn end_transfer(&mut self, is_complete: bool) {
        if let Some(incoming) = self.transfers.incoming.take() {
            let mark = incoming.offer.mark;
            self.send(incoming.source, Body::EndTransfer { mark, is_complete });
            self.checkpoints.request_collection();
        }
    }
}
