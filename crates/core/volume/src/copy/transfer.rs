//! Moves a checkpoint from one copy to another.
//!
//! The source offers a snapshot and keeps its blocks, however many checkpoints it takes meanwhile.
//! The receiver pulls the snapshot in chunks, and then the blocks that it lacks, at its own pace.

mod receiver;
mod source;

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::Instant;

use self::receiver::Incoming;
use self::source::Outgoing;
use super::VolumeCopy;
use super::task::Snapshot;
use crate::Tree;
use crate::placement::CopyId;

/// The most blocks in one request, and in flight to one receiver.
pub(super) const REQUEST_BLOCKS_MAX: usize = 32;
/// The silence after which an offer or a request is repeated. Even the slowest link carries a block
/// in less time.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The time without progress after which either side gives up.
const SILENCE_MAX: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct Transfers {
    outgoing: BTreeMap<CopyId, Outgoing>,
    /// The number of requests for blocks that wait for the disk.
    reads: usize,
    incoming: Option<Incoming>,
    /// Numbers the incoming transfers, so that the tasks of an abandoned one are ignored.
    started: u64,
    /// The last snapshot whose blocks were fetched. Keeping it protects those blocks from garbage
    /// collection after a failed transfer, so that the next attempt can reuse them.
    fetched: Option<Snapshot>,
}

/// When one side of a transfer repeats itself, and when it gives up.
#[derive(Clone, Copy, Debug)]
struct Timers {
    retry_at: Instant,
    expires: Instant,
}

impl Timers {
    fn starting(now: Instant) -> Self {
        Self {
            retry_at: now + RETRY_DELAY,
            expires: now + SILENCE_MAX,
        }
    }
}

impl Transfers {
    pub(super) fn is_sending(&self) -> bool {
        !self.outgoing.is_empty()
    }

    pub(super) fn is_receiving(&self) -> bool {
        self.incoming.is_some()
    }

    /// The trees whose blocks must stay.
    pub(super) fn trees(&self) -> impl Iterator<Item = &Tree> {
        let offered = self.outgoing.values().map(Outgoing::snapshot);
        let snapshots = offered.chain(&self.fetched);
        snapshots.map(|snapshot| &snapshot.state.tree)
    }
}

impl VolumeCopy {
    pub(super) fn drive_transfers(&mut self) {
        self.drive_incoming();
        self.drive_outgoing();
    }

    pub(super) fn transfers_wakeup(&self) -> Option<Instant> {
        let outgoing = self.transfers.outgoing.values().map(Outgoing::timers);
        let timers = outgoing.chain(self.transfers.incoming.as_ref().map(Incoming::timers));
        timers.map(|timers| timers.retry_at).min()
    }
}
