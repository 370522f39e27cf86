//! The log file: a sequence of records, each of which is durable before the next is written.
//! Compaction copies the records that are still needed into a new file.
//!
//! Each record is encrypted together with its sequence number, so it cannot be modified, moved or
//! substituted. Zeros are written ahead of the last record, because a write that does not extend
//! the file syncs faster. A crash can leave the last record incomplete. Such a record was never
//! reported as durable, and is skipped. This module does not interpret the entries.
//!
//! The file also holds a reserve: space allocated after the last record, which other users of the
//! disk cannot take.

use std::collections::VecDeque;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_base::wire;
use coracle_raft::{HardState, MemberId, Restored, SnapshotMark, SnapshotPointer, WalBatch};
use serde::{Deserialize, Serialize};

use super::frame::{SECTOR, Scan, frame, framed, unmark, write_frame};
use crate::data_directory::Owner;
use crate::files::{Access, File, Files, Lock, UNFINISHED, directory_of, is_full};
use crate::seal::Sealer;

pub(super) mod salvage;

/// The first bytes of the file, before its format number.
const MAGIC: [u8; 7] = *b"coracle";
/// The format version of the file, whose records are a [`Head`] followed by lists of [`WalBatch`].
/// Other versions are rejected, because no earlier one was released.
pub(super) const FORMAT: u8 = 7;
/// The number of zero bytes written ahead at a time. All writes wait for them, and every member of
/// a group reaches that point at the same entry. A quarter of a MiB takes about a millisecond, and
/// larger steps are no cheaper.
const AHEAD: u64 = 256 << 10;
/// The number of bytes kept allocated after the last record. This is enough for the two entries
/// that may be in flight when the disk fills up, and for about a thousand pod deletions.
#[cfg(not(test))]
const RESERVE: u64 = 8 << 20;
/// Smaller in tests, whose simulated disk is in memory and copies whole files.
#[cfg(test)]
const RESERVE: u64 = 64 << 10;
/// The same for a copy of a volume, of which a node may have hundreds. It is enough for votes and
/// membership changes.
const VOLUME_RESERVE: u64 = 64 << 10;
/// A copy's log is rewritten only if it is this many times as long as the records that stay. A busy
/// volume would otherwise write most records twice, and its commits would wait for that.
const VOLUME_SHRINK_MIN: u64 = 4;

/// A log's owner and state before its first batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    /// The member that owns the log.
    pub(super) member: Option<MemberId>,
    /// `None` before the member's first start.
    pub(super) hard_state: Option<HardState>,
    /// The snapshot that the state is loaded from.
    pub(super) snapshot: SnapshotPointer,
    /// The entry that precedes the log's first entry.
    pub(super) base: SnapshotMark,
}

impl Head {
    fn empty_log(&self) -> Restored {
        Restored {
            hard_state: self.hard_state.unwrap_or_default(),
            snapshot: self.snapshot.clone(),
            base: self.base,
            entries: Vec::new(),
        }
    }
}

/// Why batches were not written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommitError {
    /// The disk is full, and the batches do not fit in the reserve. The log is unchanged, so the
    /// caller may retry.
    #[error("the disk is full")]
    Full,
    /// The disk has failed. Nothing more may be written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Why a log cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The log is damaged. The message says how and where.
    #[error("{0}")]
    Damaged(String),
    /// The file ends at an offset that no crash can explain.
    #[error("it was truncated to {0} bytes, so it may lack acknowledged writes")]
    Truncated(u64),
    /// The log has another format.
    #[error("its format is {0}")]
    Format(u8),
}

/// The contents of a log.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) head: Head,
    pub(super) log: Restored,
}

/// The contents to copy into the next file.
enum Retained<'a> {
    Nothing,
    /// The records listed in `positions`, copied verbatim.
    Records,
    /// A single batch that holds all entries.
    Batch(&'a WalBatch),
}

/// A record in the file.
#[derive(Clone, Copy, Debug)]
struct Position {
    number: u64,
    offset: u64,
    /// The highest entry index in the record, or zero if it has no entries.
    last: u64,
}

/// The lock on a member's log. No other start, recovery or deletion can use the member's directory
/// until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct LogLock {
    _file: Arc<Lock>,
}

impl LogLock {
    /// Locks the log at `path`, whose directory must exist. Returns `None` if the log is in use.
    pub(crate) fn take(files: &dyn Files, path: &Path) -> io::Result<Option<Self>> {
        Ok(files.lock(&path.with_extension("lock"))?.map(|file| Self {
            _file: Arc::new(file),
        }))
    }
}

/// The log's file, locked against other processes.
#[derive(Debug)]
pub struct LogFile {
    files: Arc<dyn Files>,
    path: PathBuf,
    /// The lock is on a separate file, because compaction replaces the log file itself.
    lock: LogLock,
    owner: Owner,
    out: Option<Box<dyn File>>,
    head: Head,
    positions: VecDeque<Position>,
    /// The offset and framed bytes of the last record read, which is not yet known to be durable.
    unsynced: Option<(u64, Vec<u8>)>,
    /// The sequence number of the next record. It will be written at `end`, and the zeros reach up
    /// to `ahead`.
    next: u64,
    end: u64,
    ahead: u64,
    /// The end of the file's allocated space.
    length: u64,
    /// How many bytes of a torn record follow `end`, until the log is made durable.
    torn: u64,
    /// The first index of each term and the term itself, used to find the base of a compacted log.
    terms: VecDeque<(u64, u64)>,
}

/// A file that has replaced the log. Its contents are durable, but the rename is not yet.
struct New {
    file: Box<dyn File>,
    /// The sequence number of the head record.
    number: u64,
    /// The offset of the first record after the head.
    begin: u64,
    end: u64,
}

impl LogFile {
    /// Wraps the locked file at `path`, which need not exist.
    pub(super) fn new(files: &Arc<dyn Files>, path: &Path, lock: LogLock, owner: Owner) -> Self {
        Self {
            files: Arc::clone(files),
            path: path.to_owned(),
            lock,
            owner,
            out: None,
            head: Head::default(),
            positions: VecDeque::new(),
            unsynced: None,
            next: 1,
            end: 0,
            ahead: 0,
            length: 0,
            torn: 0,
            terms: VecDeque::new(),
        }
    }

    /// Returns the lock, for work in the member's directory that outlives the log.
    pub fn lock(&self) -> LogLock {
        self.lock.clone()
    }

    /// Reads the whole log, or returns `None` if it does not exist. Later writes append to it.
    pub(super) fn read(&mut self, sealer: &Sealer) -> Result<Option<Contents>, ReadError> {
        let file = match self.files.open(&self.path, Access::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let (mut scan, first) = Scan::begin(file)?;
        let number = preamble(&first)?;
        let is_sealed = |bytes: &[u8]| sealer.has_sealed(bytes);
        let Some((_, sealed)) = scan.next(is_sealed)? else {
            return Err(damaged("it has no head"));
        };
        let head = open(sealer, &head_purpose(number), &sealed, "its head")?;
        let head: Head = wire::decode(&head)
            .map_err(|cause| damaged(format!("its head cannot be read: {cause}")))?;
        let mut log = head.empty_log();
        let mut has_state = head.hard_state.is_some();
        self.positions.clear();
        self.terms = VecDeque::from([(head.base.index, head.base.term)]);
        self.head = head.clone();
        self.next = number + 1;
        let mut last = None;
        while let Some((offset, sealed)) = scan.next(is_sealed)? {
            let what = format!("record {}", self.next);
            let plain = open(sealer, &purpose(self.next), &sealed, &what)?;
            let batches: Vec<WalBatch> = wire::decode(&plain)
                .map_err(|cause| damaged(format!("{what} cannot be read: {cause}")))?;
            self.note(offset, &batches);
            for batch in batches {
                has_state |= batch.hard_state.is_some();
                restore(&mut log, batch);
            }
            last = Some((offset, sealed));
        }
        self.end = scan.at;
        self.length = scan.length;
        self.torn = scan.written - scan.at;
        self.unsynced = last
            .map(|(offset, sealed)| frame(&sealed).map(|frame| (offset, frame)))
            .transpose()?;
        let head = Head {
            member: head.member,
            hard_state: has_state.then_some(log.hard_state),
            snapshot: log.snapshot.clone(),
            base: log.base,
        };
        self.head = head.clone();
        Ok(Some(Contents { head, log }))
    }

    /// Makes everything that was read durable, because the member will tell its peers that it has
    /// those entries.
    ///
    /// The previous process may have been killed between a write and its sync, or the sync may have
    /// failed. After a failed sync, the kernel still caches the last record but considers it clean.
    /// The record must therefore be rewritten before a sync persists it.
    pub(super) fn make_durable(&mut self) -> io::Result<()> {
        let mut file = self.files.open(&self.path, Access::Change)?;
        // A failed sync may have lost the length, too. A shorter file would give the reserve away.
        file.set_length(self.length)?;
        if let Some((offset, record)) = &self.unsynced {
            file.seek(SeekFrom::Start(*offset))?;
            file.write_all(record)?;
        }
        // Any bytes after the end belong to a record that was never durable.
        let mut torn = Vec::new();
        let mut input = self.files.open(&self.path, Access::Read)?;
        input.seek(SeekFrom::Start(self.end))?;
        input.take(self.torn).read_to_end(&mut torn)?;
        unmark(&mut torn);
        file.seek(SeekFrom::Start(self.end))?;
        file.write_all(&torn)?;
        file.sync()?;
        // A copied file may be sparse where its reserve should be.
        match file.allocate(self.end, self.reserve()) {
            Err(error) if !is_full(&error) => return Err(error),
            _ => self.length = file.length()?,
        }
        self.ahead = self.end;
        self.torn = 0;
        self.out = Some(file);
        // The previous process may have been killed right after renaming the file.
        self.files.sync_directory(directory_of(&self.path))?;
        self.unsynced = None;
        Ok(())
    }

    /// Refills the reserve as far as the disk allows, and returns how full it is, from 1 to 100
    /// percent.
    pub(super) fn replenish(&mut self) -> io::Result<u8> {
        if self.end == 0 {
            // The first commit creates the file with its reserve.
            return Ok(100);
        }
        if self.out.is_none() {
            self.make_durable()?;
        }
        let reserve = self.reserve();
        self.grow(self.end + reserve)?;
        // Never return 0, which is reserved for a batch that is waiting for space.
        Ok(((self.length - self.end).min(reserve) * 100 / reserve).max(1) as u8)
    }

    fn reserve(&self) -> u64 {
        match self.owner {
            Owner::Member | Owner::SharingMember => RESERVE,
            Owner::Volume => VOLUME_RESERVE,
        }
    }

    /// Allocates the file up to an offset, or until the disk is full. Small steps let it use the
    /// last of the free space.
    fn grow(&mut self, until: u64) -> io::Result<()> {
        while self.length < until {
            let from = self.length;
            match self.out()?.allocate(from, AHEAD) {
                Ok(()) => self.length += AHEAD,
                Err(error) if is_full(&error) => {
                    self.length = self.out()?.length()?;
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes the batches as a single record. They are durable when the call returns.
    pub(crate) fn commit(
        &mut self,
        sealer: &Sealer,
        batches: &[WalBatch],
    ) -> Result<(), CommitError> {
        if self.end == 0 {
            self.begin(sealer, self.head.clone())?;
        } else if self.out.is_none() {
            self.make_durable()?;
        }
        let length = batches.iter().map(encoded_length_estimate).sum();
        let encode = |out: &mut Vec<u8>| wire::append(out, &batches);
        let sealed = sealer.seal_appended(&purpose(self.next), length, encode);
        let offset = self.end;
        let end = offset + framed(sealed.len()) as u64;
        self.grow(end + self.reserve())?;
        // A spare sector after the last record distinguishes a complete log from a truncated one.
        let needed = end + SECTOR as u64;
        if needed > self.length {
            return Err(CommitError::Full);
        }
        self.reach(needed)?;
        let out = self.out()?;
        out.seek(SeekFrom::Start(offset))?;
        write_frame(out, &sealed)?;
        out.sync()?;
        self.end = end;
        self.note(offset, batches);
        if batches
            .iter()
            .any(|batch| batch.restart || batch.compact_to.is_some())
        {
            self.remove_obsolete(sealer)?;
        }
        Ok(())
    }

    /// Returns the index of the snapshot that the log references.
    pub(crate) fn snapshot(&self) -> u64 {
        self.head.snapshot.mark.index
    }

    /// Discards the contents and writes a new head.
    pub(super) fn begin(&mut self, sealer: &Sealer, head: Head) -> io::Result<()> {
        self.positions.clear();
        self.terms = VecDeque::from([(head.base.index, head.base.term)]);
        self.head = head;
        let new = self.replace(sealer, Retained::Nothing)?;
        self.resume(new)
    }

    /// Rewrites the log, encrypted with the newest key.
    pub(super) fn reseal(&mut self, sealer: &Sealer, contents: Contents) -> io::Result<()> {
        let Contents { head, log } = contents;
        self.positions.clear();
        self.head = head;
        let batch = WalBatch {
            entries: log.entries,
            ..WalBatch::default()
        };
        let new = self.replace(sealer, Retained::Batch(&batch))?;
        self.next = new.number + 1;
        self.note(new.begin, &[batch]);
        self.resume(new)
    }

    /// Updates the head, terms and positions for a written record. Compaction builds the next file
    /// from them.
    fn note(&mut self, offset: u64, batches: &[WalBatch]) {
        let mut last = 0;
        for batch in batches {
            if let Some(pointer) = &batch.snapshot {
                self.head.snapshot = pointer.clone();
                if batch.restart {
                    self.head.base = pointer.mark;
                    self.terms = VecDeque::from([(pointer.mark.index, pointer.mark.term)]);
                    // Nothing before this record is needed.
                    self.positions.clear();
                    last = 0;
                }
            }
            // A batch overwrites the log from its first index onward, including the terms there.
            if let Some(first) = batch.entries.first() {
                while self.terms.len() > 1
                    && self
                        .terms
                        .back()
                        .is_some_and(|(from, _)| *from >= first.index)
                {
                    self.terms.pop_back();
                }
            }
            for entry in &batch.entries {
                if self
                    .terms
                    .back()
                    .is_none_or(|(_, term)| *term != entry.term)
                {
                    self.terms.push_back((entry.index, entry.term));
                }
                last = last.max(entry.index);
            }
            self.head.hard_state = batch.hard_state.or(self.head.hard_state);
            if let Some(index) = batch
                .compact_to
                .filter(|index| *index > self.head.base.index)
            {
                while self.terms.get(1).is_some_and(|(from, _)| *from <= index) {
                    self.terms.pop_front();
                }
                let term = self.terms.front().map_or(0, |(_, term)| *term);
                self.head.base = SnapshotMark { index, term };
            }
        }
        self.positions.push_back(Position {
            number: self.next,
            offset,
            last,
        });
        self.next += 1;
    }

    /// Compacts the log by rewriting the file from the first record that is still needed.
    ///
    /// If the rewrite fails, for example on a full disk, the existing file stays in use. Its
    /// contents are already durable.
    fn remove_obsolete(&mut self, sealer: &Sealer) -> io::Result<()> {
        let base = self.head.base.index;
        while self
            .positions
            .front()
            .is_some_and(|position| position.last <= base)
        {
            self.positions.pop_front();
        }
        let first = self
            .positions
            .front()
            .map_or(self.end, |position| position.offset);
        if self.owner == Owner::Volume && self.end < VOLUME_SHRINK_MIN * (self.end - first) {
            return Ok(());
        }
        let new = match self.replace(sealer, Retained::Records) {
            Ok(new) => new,
            Err(error) => {
                tracing::warn!(%error, "the log cannot be compacted, and grows until the next attempt");
                return Ok(());
            }
        };
        for position in &mut self.positions {
            position.offset = position.offset - first + new.begin;
        }
        self.resume(new)
    }

    /// Replaces the log with a new file that holds the head and the kept contents. On error, the
    /// log is unchanged.
    fn replace(&mut self, sealer: &Sealer, retained: Retained<'_>) -> io::Result<New> {
        let path = self.path.with_extension(UNFINISHED);
        let written = self.write_new(&path, sealer, retained);
        // Not every Windows file system can replace an open file.
        let was_closed = cfg!(windows) && self.out.take().is_some();
        let replaced = written.and_then(|new| self.files.rename(&path, &self.path).map(|()| new));
        if replaced.is_err() {
            // On a full disk, the leftover would take space that the log needs.
            let _ = self.files.remove(&path);
            if was_closed {
                self.out = Some(self.files.open(&self.path, Access::Change)?);
            }
        }
        replaced
    }

    fn write_new(&self, path: &Path, sealer: &Sealer, retained: Retained<'_>) -> io::Result<New> {
        // Copied records are encrypted for their sequence numbers and must keep them, so the head
        // takes the number just before the first one.
        let number = self
            .positions
            .front()
            .map_or(self.next, |position| position.number - 1);
        let mut file = self.files.open(path, Access::New)?;
        let mut first = [&MAGIC[..], &[FORMAT], &number.to_le_bytes()].concat();
        first.resize(SECTOR, 0);
        first.extend(frame(
            &sealer.seal(&head_purpose(number), &wire::encode(&self.head)),
        )?);
        file.write_all(&first)?;
        let begin = first.len() as u64;
        let mut end = begin;
        match retained {
            Retained::Nothing => {}
            Retained::Records => {
                if let Some(Position { offset, .. }) = self.positions.front() {
                    let mut old = self.files.open(&self.path, Access::Read)?;
                    old.seek(SeekFrom::Start(*offset))?;
                    end += self.end - offset;
                    if io::copy(&mut old.take(self.end - offset), &mut file)? < self.end - offset {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
            }
            Retained::Batch(batch) => {
                let frame = frame(&sealer.seal(
                    &purpose(number + 1),
                    &wire::encode(&std::slice::from_ref(batch)),
                ))?;
                file.write_all(&frame)?;
                end += frame.len() as u64;
            }
        }
        // Allocate room for the next records now, so that a full disk fails here and the old log
        // stays in use.
        file.write_zeros(AHEAD as usize)?;
        file.allocate(end + AHEAD, self.reserve())?;
        file.sync()?;
        Ok(New {
            file,
            number,
            begin,
            end,
        })
    }

    /// Makes the rename durable and switches to the new file.
    fn resume(&mut self, new: New) -> io::Result<()> {
        self.files.sync_directory(directory_of(&self.path))?;
        self.next = self
            .positions
            .back()
            .map_or(new.number, |position| position.number)
            + 1;
        self.ahead = new.end + AHEAD;
        self.end = new.end;
        self.out = Some(new.file);
        self.unsynced = None;
        self.length = self.ahead + self.reserve();
        self.torn = 0;
        Ok(())
    }

    /// Durably writes zeros up to at least `until`, which must be within the allocated space.
    fn reach(&mut self, until: u64) -> io::Result<()> {
        if until <= self.ahead {
            return Ok(());
        }
        if self.owner == Owner::Volume && until - self.end > AHEAD {
            // Zeros would double the writes of a large record. The allocated space has no marked
            // sectors either, so only the file's length must be durable first.
            self.out()?.sync()?;
            self.ahead = until;
            return Ok(());
        }
        let from = self.ahead;
        let length = (until - from)
            .next_multiple_of(AHEAD)
            .min(self.length - from);
        let zeros = usize::try_from(length).unwrap_or(usize::MAX);
        let out = self.out()?;
        out.seek(SeekFrom::Start(from))?;
        out.write_zeros(zeros)?;
        out.sync()?;
        self.ahead = from + zeros as u64;
        Ok(())
    }

    fn out(&mut self) -> io::Result<&mut Box<dyn File>> {
        self.out
            .as_mut()
            .ok_or_else(|| io::Error::other("the log is not open"))
    }
}

/// Adds a batch that was read from the file.
fn restore(log: &mut Restored, mut batch: WalBatch) {
    let begins = batch.entries.first().map(|entry| entry.index);
    if !batch.restart && begins.is_some_and(|first| first <= log.base.index) {
        // The record was kept for its later entries. The entries that it overwrote must be dropped,
        // even if all of its own have been compacted.
        log.entries.clear();
        batch.entries.retain(|entry| entry.index > log.base.index);
    }
    log.write(batch);
}

/// Returns a length that a batch's encoding rarely exceeds.
fn encoded_length_estimate(batch: &WalBatch) -> usize {
    /// More than the numbers of an entry, or those of the rest of a batch, usually take.
    const NUMBERS: usize = 64;
    let data: usize = batch.entries.iter().map(|entry| entry.data.len()).sum();
    data + NUMBERS * (batch.entries.len() + 1)
}

/// Checks the first sector and returns the sequence number of the head record.
fn preamble(first: &[u8; SECTOR]) -> Result<u64, ReadError> {
    let (magic, rest) = first.split_at(MAGIC.len());
    if magic != MAGIC {
        return Err(damaged("it does not begin like a log"));
    }
    match rest.split_first() {
        Some((&FORMAT, rest)) => Ok(rest
            .first_chunk()
            .map_or(0, |number| u64::from_le_bytes(*number))),
        Some((&other, _)) => Err(ReadError::Format(other)),
        None => Err(damaged("it is too short to be a log")),
    }
}

/// Returns the purpose that a record is encrypted for, which prevents substituting one record for
/// another.
fn purpose(number: u64) -> String {
    format!("log record {number}")
}

fn head_purpose(number: u64) -> String {
    format!("log head {number}")
}

fn open(sealer: &Sealer, purpose: &str, sealed: &[u8], what: &str) -> Result<Vec<u8>, ReadError> {
    sealer
        .open(purpose, sealed)
        .map_err(|cause| damaged(format!("{what} cannot be opened: {cause}")))
}

fn damaged(what: impl Into<String>) -> ReadError {
    ReadError::Damaged(what.into())
}
