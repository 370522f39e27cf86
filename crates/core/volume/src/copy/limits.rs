//! The sizes and times that govern a copy.

use std::time::Duration;

/// The size at which a batch of changes is proposed without waiting for more.
///
/// A blocked call sees progress only when a whole batch commits, so the slowest link must carry
/// several batches within [`BLOCKING_TIME_MAX`].
const BATCH_BYTES: usize = 256 << 10;
/// The limit on a writer's uncommitted changes. It is below Raft's limit on uncommitted entries.
const PENDING_BYTES_MAX: usize = 16 << 20;
/// The size of the applied log at which a checkpoint starts.
const CHECKPOINT_BYTES: usize = 16 << 20;
/// By how much a volume must shrink to get a checkpoint for that reason alone.
const RECLAIM_BYTES: u64 = 8 << 20;
/// How many entries stay in the log after a checkpoint, for a copy that lags slightly.
const TAIL_ENTRIES: u64 = 10_000;
/// The size of one piece of a snapshot.
const CHUNK_BYTES: usize = 256 << 10;
/// How long a call blocks without any progress. It outlasts an election and a restart of a node.
const BLOCKING_TIME_MAX: Duration = Duration::from_secs(30);
/// How long a volume must be unchanged before it moves its log into a checkpoint.
const IDLE_TIME: Duration = Duration::from_secs(30);
/// The time between two checks of all blocks.
const SCRUB_INTERVAL: Duration = Duration::from_hours(24);

/// The limits of a copy. Nodes use the defaults. Simulations use small values, so that a short run
/// reaches them.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The size at which a batch is proposed without waiting for more changes.
    pub batch_bytes: usize,
    /// The limit on a writer's uncommitted changes, and on entries that wait for the disk.
    pub pending_bytes: usize,
    /// The size of the applied log at which a checkpoint starts. If checkpoints lag, writes block
    /// at twice this size, and the copy takes no more entries at three times.
    pub checkpoint_bytes: usize,
    /// The size of deleted data at which a checkpoint frees its disk space.
    pub reclaim_bytes: u64,
    /// How many entries from before a checkpoint a busy volume keeps.
    pub tail_entries: u64,
    /// The size of one piece of a snapshot.
    pub chunk_bytes: usize,
    /// The interval of a busy leader's heartbeats. An election starts after six to twelve of them.
    pub heartbeat: Duration,
    /// How long a call blocks without progress before it fails.
    pub blocking_time: Duration,
    /// How long a volume must be unchanged before it frees its log.
    pub idle_time: Duration,
    /// The time between two checks of all blocks.
    pub scrub_interval: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            batch_bytes: BATCH_BYTES,
            pending_bytes: PENDING_BYTES_MAX,
            checkpoint_bytes: CHECKPOINT_BYTES,
            reclaim_bytes: RECLAIM_BYTES,
            tail_entries: TAIL_ENTRIES,
            chunk_bytes: CHUNK_BYTES,
            heartbeat: Duration::from_millis(100),
            blocking_time: BLOCKING_TIME_MAX,
            idle_time: IDLE_TIME,
            scrub_interval: SCRUB_INTERVAL,
        }
    }
}
