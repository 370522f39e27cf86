//! The side of a transfer that has the checkpoint.

use bytes::Bytes;
use coracle_raft::{self as raft, SnapshotMark};

use super::{REQUEST_BLOCKS_MAX, RETRY_DELAY, Timers};
use crate::Block;
use crate::copy::VolumeCopy;
use crate::copy::message::{Body, Offer};
use crate::copy::task::{Encoded, Snapshot, Work};
use crate::placement::CopyId;

/// The most requests for blocks that wait for the disk. Further ones count as lost.
const READS_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct Outgoing {
    snapshot: Snapshot,
    encoded: Option<Encoded>,
    /// The Raft message that installs the snapshot, and the term in which this copy made the offer.
    /// An offer for repair has no message.
    install: Option<raft::Message>,
    term: u64,
    /// The highest block that the receiver has asked for.
    last_wanted: Option<Block>,
    timers: Timers,
}

impl Outgoing {
    pub(super) fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    pub(super) fn timers(&self) -> Timers {
        self.timers
    }

    fn offer(&self) -> Option<Body> {
        let encoded = self.encoded.as_ref()?;
        Some(Body::Offer(Offer {
            mark: self.snapshot.mark,
            length: encoded.bytes.len() as u64,
            digest: encoded.digest,
            install: self.install.clone().map(Box::new),
        }))
    }
}

impl VolumeCopy {
    /// Offers the latest checkpoint, which is also the one that Raft knows.
    pub(in crate::copy) fn offer(&mut self, to: CopyId, install: Option<raft::Message>) {
        let snapshot = self.checkpoints.stable().clone();
        self.start(Work::Encode(snapshot.clone()));
        let outgoing = Outgoing {
            snapshot,
            encoded: None,
            install,
            term: self.member.term(),
            last_wanted: None,
            timers: Timers::starting(self.now.mono),
        };
        if self.transfers.outgoing.insert(to, outgoing).is_some() {
            self.checkpoints.request_collection();
        }
    }

    pub(in crate::copy) fn snapshot_wanted(&mut self, by: CopyId, after: u64) {
        if self.checkpoints.stable().mark.index <= after {
            // This copy has no newer checkpoint yet, so take one. The other copy will ask again.
            self.checkpoints.request();
        } else if !self.transfers.outgoing.contains_key(&by) {
            self.offer(by, None);
        }
    }

    pub(in crate::copy) fn encoded(&mut self, mark: SnapshotMark, encoded: Option<&Encoded>) {
        for outgoing in self.transfers.outgoing.values_mut() {
            if outgoing.snapshot.mark == mark && outgoing.encoded.is_none() {
                outgoing.encoded = encoded.cloned();
                outgoing.timers = Timers::starting(self.now.mono);
                outgoing.timers.retry_at = self.now.mono;
            }
        }
    }

    pub(super) fn drive_outgoing(&mut self) {
        let now = self.now.mono;
        let mut offers = Vec::new();
        let mut failed = Vec::new();
        for (to, outgoing) in &mut self.transfers.outgoing {
            let is_deposed = !self.member.is_leader() || self.member.term() != outgoing.term;
            if outgoing.timers.expires <= now || (outgoing.install.is_some() && is_deposed) {
                failed.push((*to, outgoing.snapshot.mark));
            } else if outgoing.timers.retry_at <= now {
                outgoing.timers.retry_at = now + RETRY_DELAY;
                offers.extend(outgoing.offer().map(|offer| (*to, offer)));
            }
        }
        for (to, offer) in offers {
            self.send(to, offer);
        }
        for (to, mark) in failed {
            self.transfer_ended(to, mark, false);
        }
    }

    pub(in crate::copy) fn transfer_ended(
        &mut self,
        to: CopyId,
        mark: SnapshotMark,
        is_complete: bool,
    ) {
        let outgoing = self.transfers.outgoing.get(&to);
        let Some(outgoing) = outgoing.filter(|outgoing| outgoing.snapshot.mark == mark) else {
            return;
        };
        let is_for_raft = outgoing.install.is_some();
        self.transfers.outgoing.remove(&to);
        self.checkpoints.request_collection();
        if is_for_raft {
            self.raft(raft::Input::SnapshotSent(to.into(), is_complete));
        }
    }

    pub(in crate::copy) fn chunk_wanted(&mut self, by: CopyId, mark: SnapshotMark, offset: u64) {
        if let Some(outgoing) = self.transfers.outgoing.get_mut(&by)
            && outgoing.snapshot.mark == mark
            && let Some(Encoded { bytes, .. }) = &outgoing.encoded
            && offset < bytes.len() as u64
        {
            let start = offset as usize;
            let bytes = bytes.slice(start..bytes.len().min(start + self.limits.chunk_bytes));
            outgoing.timers = Timers::starting(self.now.mono);
            self.send(
                by,
                Body::Chunk {
                    mark,
                    offset,
                    bytes,
                },
            );
        }
    }

    pub(in crate::copy) fn blocks_wanted(&mut self, by: CopyId, blocks: Vec<Block>) {
        if blocks.is_empty() {
            if let Some(outgoing) = self.transfers.outgoing.get_mut(&by) {
                outgoing.timers = Timers::starting(self.now.mono);
            }
        } else if blocks.len() <= REQUEST_BLOCKS_MAX && self.transfers.reads < READS_MAX {
            self.note_progress(by, &blocks);
            self.transfers.reads += 1;
            self.start(Work::Read { to: by, blocks });
        }
    }

    /// Extends the deadlines of the writer's calls while a copy is catching up, because the
    /// majority may need that copy.
    ///
    /// The receiver asks for blocks in ascending order, and asks for more only after it has stored
    /// some. A request for a higher block therefore proves progress.
    fn note_progress(&mut self, by: CopyId, wanted: &[Block]) {
        let last = wanted.last().copied();
        if let Some(outgoing) = self.transfers.outgoing.get_mut(&by)
            && outgoing.last_wanted < last
            && std::mem::replace(&mut outgoing.last_wanted, last).is_some()
        {
            self.extend_deadlines();
        }
    }

    pub(in crate::copy) fn blocks_read(
        &mut self,
        to: CopyId,
        found: Vec<Bytes>,
        missing: Vec<Block>,
    ) {
        self.transfers.reads -= 1;
        if let Some(outgoing) = self.transfers.outgoing.get_mut(&to) {
            if !found.is_empty() {
                outgoing.timers = Timers::starting(self.now.mono);
            }
            self.found_damage(missing);
        }
        for bytes in found {
            self.send(to, Body::Block(bytes));
        }
    }
}
