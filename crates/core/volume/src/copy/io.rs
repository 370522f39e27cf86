//! A copy's inputs and outputs, and the duties of its driver.

use bytes::Bytes;
use coracle_base::wire::WireError;
use coracle_raft::{InvalidLog, PersistId, Restored, WalBatch};

use super::{Message, Task, TaskOutcome};
use crate::placement::{CopyId, Placement, Report};
use crate::{Block, FileError, OpenError, Tree};

/// Links a request to its one response. The driver chooses it, and never reuses it for one copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WaitId(pub u64);

/// Identifies a session, which is the period in which one writer may change the volume.
///
/// The ID is the index of the log entry that started the session, so later sessions of an
/// incarnation have higher IDs. It is valid only for the [`VolumeCopy`](super::VolumeCopy) that
/// returned it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// What a copy's files hold when it starts. New files hold the default value.
#[derive(Clone, Debug, Default)]
pub struct Saved {
    /// The result of all durable [`Output::Persist`] batches. A log that is missing or damaged
    /// before its end must never be passed as an empty or shorter one: the copy is lost.
    pub log: Restored,
    /// The snapshot that [`Storage`](super::Storage) has saved for the mark that the log points to,
    /// or `None` if that mark's index is zero.
    pub snapshot: Option<Bytes>,
}

/// Why a copy cannot start from its files. The driver reports it as lost.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    #[error("the placement does not name this copy's files")]
    NotPlaced,
    #[error("the log is damaged: {0}")]
    Log(#[from] InvalidLog),
    #[error("the checkpoint is damaged: {0}")]
    Snapshot(#[from] WireError),
    #[error("the checkpoint is missing")]
    NoSnapshot,
}

/// Why [`VolumeCopy::submit`](super::VolumeCopy::submit) made no change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// Wait for [`Input::AwaitRoom`], and submit the operation again.
    #[error("too many earlier changes are waiting")]
    Busy,
    #[error(transparent)]
    File(#[from] FileError),
}

/// An input to [`VolumeCopy::step`](super::VolumeCopy::step). Each one with a [`WaitId`] gets
/// exactly one response within a limited time, possibly in the same step.
#[derive(Debug)]
pub enum Input {
    /// [`VolumeCopy::next_wakeup`](super::VolumeCopy::next_wakeup) has passed.
    Tick,
    /// The node's view of the placement has changed, and its duty is still to run this copy. The
    /// view may be late, but must not go backward while the copy runs.
    Placement(Placement),
    /// A message has arrived from an authenticated node.
    Message { node: String, message: Message },
    /// A node has become unreachable, or reachable again. An idle group sends no heartbeats, so the
    /// driver must notice a silent node within a few seconds by itself, once for all volumes. It
    /// must also report `reachable: true` whenever messages to or from a node were lost and the
    /// link works again. At the start, every node counts as reachable.
    Link { node: String, reachable: bool },
    /// Every batch up to this one is durable.
    Persisted(PersistId),
    /// The next batch could not be written, because the disk is full.
    DiskFull,
    /// The result of an [`Output::Task`].
    Finished(TaskOutcome),
    /// Starts a session in this epoch, unless one is open. The response is [`Output::Mounted`].
    Mount { wait: WaitId, epoch: u64 },
    /// Waits until a majority has all changes so far. The response is [`Output::Done`].
    Sync(WaitId, SessionId),
    /// Like `Sync`, and also confirms that no later session had started before this input.
    Confirm(WaitId, SessionId),
    /// Like `Confirm`, but does not wait for the session's changes.
    ConfirmWriter(WaitId, SessionId),
    /// Waits until changes are accepted again. The response is [`Output::Done`].
    AwaitRoom(WaitId, SessionId),
    /// Replaces a block that could not be read. After [`Output::Done`] with `Ok`, read again from
    /// the current tree, which may no longer need the block.
    Repair(WaitId, Block),
    /// Asks for a tree with every write that was acknowledged before this input. The response is
    /// [`Output::Pinned`].
    Pin(WaitId),
    /// The tree that was pinned under this ID is no longer read.
    Unpin(WaitId),
    /// The node has begun to shut down. The copy reports that, and works as before.
    AnnounceStop,
    /// The machine is about to sleep. The copy hands over its leadership, and works as before.
    PassLeadership,
    /// The machine cannot sleep while a container is blocked in a call. If the copy is cut off from
    /// its majority, the waiting writes and syncs time out now.
    StopWaitingIfCutOff,
    /// The node is about to shut down. The copy sends what it can, ends its session, hands over its
    /// leadership and reports that it is stopping. Sync first, and keep stepping for a moment.
    Stop,
}

/// An output of a copy, which the driver executes.
#[derive(Debug)]
pub enum Output {
    /// Append this batch to the log atomically and in order, sync, and report
    /// [`Input::Persisted`]. Batches may share a sync. If the disk is full, report
    /// [`Input::DiskFull`] and try again until it works: the copy limits what accumulates, and
    /// reports that it is stalled. If a sync fails, drop the copy and start it again from its files.
    Persist(PersistId, WalBatch),
    /// Send a message. Loss, duplication and reordering are safe, but see [`Input::Link`]. Use an
    /// [`Outbox`](coracle_raft::link::Outbox), or a slow link causes elections and fills with retries.
    Send { node: String, message: Message },
    /// Call [`Task::run`] without holding the copy's lock, and report [`Input::Finished`]. Tasks
    /// must run one at a time and in order. They may take long, so they must not delay `Persist`.
    Task(Task),
    /// Publish this report. It replaces the previous one, and must be retried until it is stored.
    Report(Report),
    /// The response to [`Input::Mount`].
    Mounted(WaitId, Result<SessionId, OpenError>),
    /// The response to [`Input::Pin`]. The tree's blocks stay until [`Input::Unpin`].
    Pinned(WaitId, Result<Tree, OpenError>),
    /// The response to any other request.
    Done(WaitId, Result<(), FileError>),
    /// A session is over, and its uncommitted changes are gone. All calls with it now fail.
    Fenced(SessionId),
    /// The volume is being revived from this copy. Drop the copy, let its outstanding batches and
    /// tasks finish, and start it again from its files with the current placement.
    Restart,
    /// The copy has stopped, because it cannot apply a committed entry and must not skip it. Log
    /// this. The copy reports that it is stalled.
    Halted(EntryError),
    /// The copy has stopped, because its files or those of the voters were put back to an earlier
    /// state. Log this. The copy reports that it is lost.
    Lost,
}

/// Why a committed entry cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    #[error("an entry of the log cannot be read: {0}")]
    Unreadable(#[from] WireError),
    #[error("a change in the log does not fit the volume: {0}")]
    Invalid(#[from] FileError),
}

/// A copy's progress, for status pages and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    pub incarnation: u64,
    pub is_leader: bool,
    /// Whether the group's heartbeats have stopped.
    pub is_quiescent: bool,
    /// The index of the last entry that this copy has applied.
    pub applied: u64,
    /// The bytes of this node's changes that are not committed yet.
    pub pending_bytes: usize,
    /// The bytes of log entries in memory.
    pub log_bytes: usize,
    /// The blocks that this copy still has to fetch, for a snapshot or for repair.
    pub missing_blocks: usize,
    /// How many damaged blocks this copy has replaced since it started.
    pub repaired_blocks: u64,
    /// The other copies. Only the leader knows them.
    pub peers: Vec<Lag>,
}

/// How far a copy is behind the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    pub copy: CopyId,
    /// The number of log entries that the copy is not known to have.
    pub entries: u64,
    /// Whether the copy is receiving a snapshot.
    pub snapshot: bool,
}
