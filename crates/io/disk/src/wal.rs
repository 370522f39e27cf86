//! The write-ahead log. A dedicated thread appends to a single file, with one fsync for all pending
//! batches.
//!
//! The log reports a batch only after it is durable. Snapshots are separate files next to the log.
//! Each is written, synced and renamed before the log references it. Every record and snapshot is
//! encrypted and tied to its position.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{fmt, io};

use bytes::Bytes;
use coracle_raft::{
    HardState, MemberId, PersistId, Restored, SnapshotMark, SnapshotPointer, WalBatch,
};

use crate::data_directory::{DataDirectory, Life, MARK};
use crate::error::Advised;
use crate::files::{Files, UNFINISHED, create_directories, directory_of};
use crate::{Error, ErrorKind, Remedy};

mod file;
mod frame;

pub(crate) use file::CommitError;
pub(crate) use file::salvage::SalvagedLog;
use file::{Contents, FORMAT, Head, ReadError};
pub use file::{LogFile, LogLock};

/// The name of the snapshot directory.
pub(crate) const SNAPSHOTS: &str = "snapshots";
/// The maximum number of batches in one commit.
const BATCHES_PER_COMMIT: usize = 256;
/// A commit that takes this long is logged, at most once per `SLOW_LOG_INTERVAL`.
const SLOW_COMMIT: Duration = Duration::from_millis(100);
const SLOW_LOG_INTERVAL: Duration = Duration::from_secs(1);
/// How often the log checks for free space while the disk is full.
const SPACE_INTERVAL: Duration = Duration::from_millis(250);

/// An event from the log's threads to the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Every batch up to this one is durable.
    Persisted(PersistId),
    /// The log cannot be written, and no later batch will become durable. The message gives the
    /// operator the reason and a remedy.
    Failed(String),
    /// The remaining percentage of the log's reserved space has changed. It starts at 100, and is
    /// lower only while the disk is full. At 0, a batch is waiting for space.
    Reserve(u8),
    /// A snapshot is durable.
    SnapshotSaved {
        /// The index of the last entry in the snapshot.
        index: u64,
        /// The term of that entry.
        term: u64,
    },
    /// A snapshot could not be saved. The log continues without it.
    SnapshotFailed,
}

/// The duration of an operation on one of the log's threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timed {
    /// Writing and syncing the pending batches.
    Commit(Duration),
    /// Encoding, writing and syncing a snapshot.
    Snapshot(Duration),
}

/// A request to save a snapshot.
pub struct Saving {
    /// The index of the last entry in the snapshot.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// Encodes the state. This runs on the snapshot thread, because it can take seconds.
    pub state: Box<dyn FnOnce() -> Vec<u8> + Send>,
}

impl fmt::Debug for Saving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Saving")
            .field("index", &self.index)
            .field("term", &self.term)
            .finish_non_exhaustive()
    }
}

/// A handle to the threads that write the log and save snapshots. They are separate so that writes
/// never wait for a large snapshot. The driver limits both queues: it has only a few batches and
/// one snapshot in flight.
#[derive(Debug)]
pub struct Wal {
    directory: DataDirectory,
    batches: Sender<(PersistId, WalBatch)>,
    snapshots: Sender<Saving>,
    threads: [JoinHandle<()>; 2],
}

/// Reads and writes a log's snapshots for transfers between members.
#[derive(Debug)]
pub struct Snapshots {
    pub(crate) directory: DataDirectory,
}

impl Snapshots {
    /// Reads the snapshot at `index`, or returns `None` if a newer one has replaced it.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is damaged or cannot be read.
    pub fn read(&self, index: u64) -> Result<Option<Bytes>, Error> {
        Ok(self.directory.read(&snapshot_file(index))?.map(Bytes::from))
    }

    /// Stores a snapshot received from another member. It takes effect once the log references it.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot cannot be written or synced.
    pub fn write(&self, index: u64, state: &[u8]) -> std::io::Result<()> {
        self.directory.write(&snapshot_file(index), state)
    }
}

/// The stored state of a restarting member.
#[derive(Debug)]
pub struct Found {
    /// The encoded snapshot, or `None` if the log reaches back to the creation of the cluster.
    pub state: Option<Bytes>,
    /// The log and the hard state, validated with [`Restored::check`].
    pub raft: Restored,
}

/// The result of opening a log.
#[derive(Debug)]
pub struct Opened {
    /// The log, for [`Wal::start`].
    pub log: LogFile,
    /// The member that owns the log, or `None` if the log was never written.
    pub member: Option<MemberId>,
    /// The log's contents, or `None` if the member has never started.
    pub found: Option<Found>,
}

impl Wal {
    /// Starts the threads, which report durability to the driver. `on_event` and `timed` run on those
    /// threads, so a slow callback stalls them.
    ///
    /// # Errors
    ///
    /// Fails if a thread cannot be spawned.
    pub fn start(
        directory: DataDirectory,
        mut log: LogFile,
        on_event: impl Fn(Event) + Clone + Send + 'static,
        timed: impl Fn(Timed) + Clone + Send + 'static,
    ) -> Result<Self, Error> {
        let (batches, to_write) = channel();
        let (snapshots, to_save) = channel();
        let writer = directory.clone();
        let saver = directory.clone();
        let saved = on_event.clone();
        let on_writer_exit = on_event.clone();
        let on_saver_exit = on_event.clone();
        let also_timed = timed.clone();
        let writer = thread("coracle-wal", on_writer_exit, move || {
            run(&writer, &mut log, &to_write, &timed, &on_event);
        })?;
        let saver = thread("coracle-snapshots", on_saver_exit, move || {
            save(&saver, &to_save, &also_timed, &saved);
        })?;
        Ok(Self {
            directory,
            batches,
            snapshots,
            threads: [writer, saver],
        })
    }

    /// Queues a batch. After [`Event::Failed`], batches are silently dropped.
    pub fn write(&self, id: PersistId, batch: WalBatch) {
        let _ = self.batches.send((id, batch));
    }

    /// Queues a snapshot to be saved.
    pub fn save(&self, saving: Saving) {
        let _ = self.snapshots.send(saving);
    }

    pub fn snapshots(&self) -> Snapshots {
        Snapshots {
            directory: self.directory.clone(),
        }
    }

    /// Writes the queued batches unless the disk has no space for them, closes the file, and blocks
    /// until both threads have exited. This waits for a snapshot in progress, because the next
    /// start may save another.
    pub fn close(self) {
        // Closing the channels tells the threads to exit.
        drop((self.batches, self.snapshots));
        for thread in self.threads {
            // A panic has already been reported as `Event::Failed`.
            let _ = thread.join();
        }
    }
}

/// Spawns a thread that reports a panic to the driver as [`Event::Failed`]. Otherwise the member
/// would wait forever for a dead thread while looking healthy.
fn thread(
    name: &'static str,
    on_event: impl Fn(Event) + Send + 'static,
    work: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, Error> {
    let watched = move || {
        if catch_unwind(AssertUnwindSafe(work)).is_err() {
            on_event(Event::Failed(format!(
                "the thread {name} panicked; the log has the location"
            )));
        }
    };
    let started = std::thread::Builder::new().name(name.into()).spawn(watched);
    started.map_err(|source| {
        Error::new(
            ErrorKind::Unusable,
            format!("cannot start the thread {name}"),
        )
        .because(source)
    })
}

/// Locks the log's file against other processes.
///
/// # Errors
///
/// Fails if another process holds the lock, or if the directory cannot be written.
pub fn lock(directory: &DataDirectory) -> Result<LogFile, Error> {
    let files = directory.files();
    let path = directory.log_path();
    create_directories(&**files, directory_of(&path))
        .map_err(|source| Error::file("open", &path, source))?;
    let lock = lock_at(&**files, &path)?;
    Ok(LogFile::new(files, &path, lock, directory.owner()))
}

/// Locks the log at `path` without reading it, so no keys are needed.
pub(crate) fn lock_at(files: &dyn Files, path: &Path) -> Result<LogLock, Error> {
    let locked = LogLock::take(files, path).map_err(|source| Error::file("open", path, source))?;
    locked.ok_or_else(|| {
        let message = format!(
            "{} is in use by another process",
            directory_of(path).display()
        );
        Error::new(ErrorKind::Unusable, message)
    })
}

/// Reads a whole log, or returns `None` if its file does not exist.
fn contents(log: &mut LogFile, directory: &DataDirectory) -> Result<Option<Contents>, Error> {
    let path = directory.log_path();
    log.read(directory.sealer()).map_err(|source| match source {
        ReadError::Format(format) => {
            let age = if format > FORMAT {
                "a newer"
            } else {
                "an unreleased"
            };
            let message = format!(
                "{} was written by {age} version of Coracle (format {format})",
                path.display()
            );
            Error::new(ErrorKind::Corrupt, message).advise(Remedy::OtherVersion)
        }
        ReadError::Io(source) => Error::file("read", &path, source),
        ReadError::Damaged(_) | ReadError::Truncated(_) => {
            let error = Error::new(
                ErrorKind::Corrupt,
                format!("cannot read {}", path.display()),
            );
            error.because(source).advise(directory.remedy_for_log())
        }
    })
}

/// Re-encrypts the log with the newest key.
pub(crate) fn reseal(directory: &DataDirectory, log: &mut LogFile) -> Result<(), Error> {
    let Some(contents) = contents(log, directory)? else {
        return Ok(());
    };
    log.reseal(directory.sealer(), contents).map_err(|source| {
        let message = format!("cannot re-encrypt {}", directory.log_path().display());
        Error::new(ErrorKind::Unusable, message).because(source)
    })
}

/// Creates a member's log in a new directory. In any other directory, checks that the log exists
/// and is readable.
///
/// # Errors
///
/// Fails if the log or the directory's keys are missing or damaged, or if the log cannot be
/// written.
pub fn prepare(directory: &DataDirectory, member: MemberId, life: Life) -> Result<(), Error> {
    let path = directory.log_path();
    if life == Life::Known && !directory.files().exists(&path) {
        let message = format!("{} is missing", path.display());
        return Err(Error::new(ErrorKind::Corrupt, message).advise(directory.remedy_for_log()));
    }
    let mut log = lock(directory)?;
    let contents = contents(&mut log, directory)?;
    match life {
        // The directory only looks new because its marker is lost. Starting over would erase a log
        // that has been used.
        Life::New
            if contents
                .as_ref()
                .is_some_and(|contents| contents.head.hard_state.is_some()) =>
        {
            let keys = directory.path().join(MARK);
            let message = format!(
                "{} has a log, but its keys are missing: put {} back from its copy",
                directory.path().display(),
                keys.display()
            );
            Err(Error::new(ErrorKind::Corrupt, message))
        }
        Life::Known => Ok(()),
        Life::New => {
            let begun = log.begin(
                directory.sealer(),
                Head {
                    member: Some(member),
                    ..Head::default()
                },
            );
            begun.map_err(|source| Error::file("write", &path, source))
        }
    }
}

/// Resets a log that is not in use so that it starts from a snapshot. The snapshot is written
/// first, and then the log is replaced with one that references it.
///
/// # Errors
///
/// Fails if the snapshot or the log cannot be written.
pub fn reset_to_snapshot(
    directory: &DataDirectory,
    log: &mut LogFile,
    pointer: SnapshotPointer,
    state: &[u8],
) -> Result<(), Error> {
    let SnapshotMark { index, term } = pointer.mark;
    let file = directory.snapshot_path(index);
    directory
        .write(&snapshot_file(index), state)
        .map_err(|source| Error::file("write", &file, source))?;
    let member = pointer.membership.voters.first().copied();
    let hard_state = Some(HardState {
        term,
        vote: 0,
        commit: index,
    });
    let head = Head {
        member,
        hard_state,
        base: pointer.mark,
        snapshot: pointer,
    };
    log.begin(directory.sealer(), head)
        .map_err(|source| Error::file("write", &directory.log_path(), source))?;
    let named = snapshot_name(index);
    remove_snapshots(directory, |name| name != named);
    Ok(())
}

/// Opens and reads the log of a data directory. If `member` is given, the log must belong to that
/// member. Everything returned is durable.
///
/// # Errors
///
/// Fails if the log is in use, is damaged, or belongs to another member or version. Also fails if
/// its snapshot is missing or damaged, or on an I/O error.
pub fn open(directory: &DataDirectory, member: Option<MemberId>) -> Result<Opened, Error> {
    let path = directory.log_path();
    let corrupt =
        |what: String| Error::new(ErrorKind::Corrupt, format!("{} {what}", path.display()));
    let mut log = lock(directory)?;
    let Some(Contents { head, log: raft }) = contents(&mut log, directory)? else {
        return Ok(Opened {
            log,
            member: None,
            found: None,
        });
    };
    if let (Some(expected), Some(found)) = (member, head.member)
        && expected != found
    {
        let message = format!(
            "is the log of member {}, not of member {}: directories were mixed up",
            found.0, expected.0
        );
        return Err(
            corrupt(message).because(io::Error::other("move each directory back to its member"))
        );
    }
    let member = head.member;
    if head.hard_state.is_none() {
        remove_snapshots(directory, |name| name.ends_with(UNFINISHED));
        return Ok(Opened {
            log,
            member,
            found: None,
        });
    }
    raft.check().map_err(|cause| {
        corrupt("is damaged".into())
            .because(cause)
            .advise(directory.remedy_for_log())
    })?;
    let state = match raft.snapshot.mark.index {
        0 => None,
        index => Some(
            load_snapshot(directory, index)
                .map_err(|error| error.advise(directory.remedy_for_log()))?,
        ),
    };
    log.make_durable()
        .map_err(|source| Error::file("write", &path, source))?;
    // No snapshot is being saved now, so any other file was left by a process that exited before
    // the log referenced it.
    let named = snapshot_name(log.snapshot());
    remove_snapshots(directory, |name| name != named);
    Ok(Opened {
        log,
        member,
        found: Some(Found { state, raft }),
    })
}

pub(crate) fn run(
    directory: &DataDirectory,
    log: &mut LogFile,
    queue: &Receiver<(PersistId, WalBatch)>,
    timed: &impl Fn(Timed),
    on_event: &impl Fn(Event),
) {
    let mut writer = Writer {
        directory,
        log,
        timed,
        on_event,
        reserve: 100,
        next_warning: Instant::now(),
    };
    if let Err(error) = writer.write_all(queue) {
        // After a failed write no later batch may be reported as durable, so the thread exits.
        let cause = Advised(error);
        on_event(Event::Failed(format!(
            "{} cannot be written: {cause}",
            directory.log_path().display()
        )));
    }
}

/// The state of the log's thread.
struct Writer<'a> {
    directory: &'a DataDirectory,
    log: &'a mut LogFile,
    timed: &'a dyn Fn(Timed),
    on_event: &'a dyn Fn(Event),
    /// The percentage last reported with [`Event::Reserve`].
    reserve: u8,
    next_warning: Instant,
}

impl Writer<'_> {
    /// Commits batches until the queue closes. If the disk is full, batches wait for space, which
    /// Raft treats as a stalled disk.
    fn write_all(&mut self, queue: &Receiver<(PersistId, WalBatch)>) -> io::Result<()> {
        let mut ids = VecDeque::new();
        let mut batches = Vec::new();
        let mut is_full = false;
        loop {
            let reserve = self.log.replenish()?;
            self.report(if is_full { 0 } else { reserve });
            // Do not block while there are batches to commit. Otherwise wait for the next batch,
            // waking up periodically to look for free space if the reserve is short.
            let first = if !batches.is_empty() && !is_full {
                None
            } else {
                let wait = if self.reserve < 100 {
                    SPACE_INTERVAL
                } else {
                    Duration::MAX
                };
                match queue.recv_timeout(wait) {
                    Ok(first) => Some(first),
                    Err(RecvTimeoutError::Timeout) => None,
                    Err(RecvTimeoutError::Disconnected) => return Ok(()),
                }
            };
            for (id, batch) in first
                .into_iter()
                .chain(queue.try_iter().take(BATCHES_PER_COMMIT))
            {
                ids.push_back(id);
                batches.push(batch);
            }
            let count = batches.len().min(BATCHES_PER_COMMIT);
            if count == 0 {
                continue;
            }
            is_full = match self.commit(ids[count - 1], &batches[..count]) {
                Ok(()) => {
                    ids.drain(..count);
                    batches.drain(..count);
                    false
                }
                Err(CommitError::Full) => true,
                Err(CommitError::Io(error)) => return Err(error),
            };
        }
    }

    fn commit(&mut self, last: PersistId, batches: &[WalBatch]) -> Result<(), CommitError> {
        let began = Instant::now();
        self.log.commit(self.directory.sealer(), batches)?;
        let took = began.elapsed();
        (self.timed)(Timed::Commit(took));
        // Report the reserve first: the driver must know about a full disk before it sends the next
        // batch.
        let reserve = self.log.replenish()?;
        self.report(reserve);
        (self.on_event)(Event::Persisted(last));
        if took >= SLOW_COMMIT && began + took >= self.next_warning {
            self.next_warning = began + took + SLOW_LOG_INTERVAL;
            let bytes: usize = batches.iter().map(WalBatch::size).sum();
            let compacts = batches
                .iter()
                .any(|batch| batch.restart || batch.compact_to.is_some());
            let path = self.directory.log_path();
            tracing::info!(path = %path.display(), ?took, bytes, compacts, "a sync of the log was slow");
        }
        if batches.iter().any(|batch| batch.snapshot.is_some()) {
            remove_snapshots_before(self.directory, self.log.snapshot());
        }
        Ok(())
    }

    fn report(&mut self, reserve: u8) {
        let before = std::mem::replace(&mut self.reserve, reserve);
        if before == reserve {
            return;
        }
        let path = self.directory.path().display();
        match (before, reserve) {
            (_, 0) => {
                tracing::error!(%path, "the disk is full and the log's reserve is used up; free up space on that disk");
            }
            (100, _) => {
                tracing::warn!(%path, "the disk is full, so the member refuses most writes; deletions work");
            }
            (_, 100) => {
                tracing::warn!(%path, "the disk has room again, and the member accepts all writes");
            }
            _ => {}
        }
        (self.on_event)(Event::Reserve(reserve));
    }
}

pub(crate) fn save(
    directory: &DataDirectory,
    queue: &Receiver<Saving>,
    timed: &impl Fn(Timed),
    on_event: &impl Fn(Event),
) {
    while let Ok(Saving { index, term, state }) = queue.recv() {
        let began = Instant::now();
        let written = directory.write(&snapshot_file(index), &state());
        timed(Timed::Snapshot(began.elapsed()));
        on_event(match written {
            Ok(()) => Event::SnapshotSaved { index, term },
            Err(error) => {
                tracing::error!(%error, "a snapshot cannot be saved; the log grows until the next try");
                Event::SnapshotFailed
            }
        });
    }
}

/// Returns a snapshot's path relative to the member's directory. The path is also the purpose that
/// the snapshot is encrypted for.
pub(crate) fn snapshot_file(index: u64) -> String {
    format!("{SNAPSHOTS}/{}", snapshot_name(index))
}

/// Returns a snapshot's file name, zero-padded so that names sort by index.
fn snapshot_name(index: u64) -> String {
    format!("{index:020}.snapshot")
}

/// The inverse of [`snapshot_name`].
pub(crate) fn snapshot_index(name: &str) -> Option<u64> {
    name.strip_suffix(".snapshot")?.parse().ok()
}

/// Removes the snapshots that are older than the one that the log references. A newer one may be
/// about to be referenced.
pub(crate) fn remove_snapshots_before(directory: &DataDirectory, referenced: u64) {
    let named = snapshot_name(referenced);
    remove_snapshots(directory, |name| name < named.as_str());
}

/// Removes the snapshots, finished or not, whose names match. The durable log must no longer
/// reference them, because a member whose snapshot is missing cannot start.
fn remove_snapshots(directory: &DataDirectory, is_left_behind: impl Fn(&str) -> bool) {
    let snapshots_dir = directory.path().join(SNAPSHOTS);
    let names = match directory.files().list(&snapshots_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        listed => listed,
    };
    let removed = names.and_then(|names| {
        // The owner may have taken the directory for a place for `coracle snapshot save`.
        let own = names.iter().filter(|name| is_snapshot(name));
        let mut obsolete = own.filter(|name| is_left_behind(name));
        obsolete.try_for_each(|name| directory.files().remove(&snapshots_dir.join(name)))
    });
    if let Err(error) = removed {
        tracing::warn!(%error, "an old snapshot cannot be removed, and uses space until the next attempt");
    }
}

/// Returns whether a file in [`SNAPSHOTS`] is a snapshot, finished or not.
fn is_snapshot(name: &str) -> bool {
    snapshot_index(crate::durable::final_name(name)).is_some()
}

fn load_snapshot(directory: &DataDirectory, index: u64) -> Result<Bytes, Error> {
    let found = directory.read(&snapshot_file(index))?;
    let missing = || {
        Error::new(
            ErrorKind::Corrupt,
            format!("{} is missing", directory.snapshot_path(index).display()),
        )
    };
    found.map(Bytes::from).ok_or_else(missing)
}

#[cfg(test)]
mod tests;
