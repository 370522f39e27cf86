//! Notices output that Docker has deleted before the node could read it.
//!
//! Docker keeps two files of a log. A follower that is still in a file when that is deleted goes on
//! with the newest one, and is told nothing. So the reader asks now and then for the oldest chunk:
//! as long as its last position is still in the log, nothing after that can have been skipped.

use std::path::Path;
use std::time::Duration;

use coracle_base::Timestamp;
use futures_util::StreamExt as _;

use super::{chunks, stamped};

/// The size at which Docker rotates a container's log.
pub(crate) const FILE_BYTES: u64 = 10 << 20;
/// The same for a pod that awaits a client for its whole output. A container can write many times
/// as fast as Docker passes its lines on.
pub(crate) const AWAITED_FILE_BYTES: u64 = 1 << 30;
/// With more files, the oldest chunk would not tell whether a follower has skipped one.
pub(crate) const FILES: u32 = 2;
/// How often the reader checks while it reads one file.
const CHECKS_PER_FILE: u64 = 5;
/// How long a check may take. An exit waits longer for the output, so the result precedes it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The most that a file adds to the text of a chunk.
const RECORD_BYTES: u64 = 100;

/// How much of a log is known to have arrived without a gap.
#[derive(Debug)]
pub(super) struct Rotation {
    file_bytes: u64,
    /// The position at the last check, or at the start.
    checked: Option<Timestamp>,
    position: Option<Timestamp>,
    unchecked_bytes: u64,
    /// Whether the reader may be near the end of a file.
    pub(super) is_past_start: bool,
    /// When a reader that began without a position got its first chunk.
    began: Option<Timestamp>,
    /// How much had been written by then. With a whole file, an earlier one may have been deleted.
    early_bytes: u64,
}

impl Rotation {
    pub(super) fn new(file_bytes: u64, position: Option<Timestamp>) -> Self {
        Self {
            file_bytes,
            checked: position,
            position,
            unchecked_bytes: 0,
            is_past_start: position.is_some(),
            began: None,
            early_bytes: 0,
        }
    }

    /// Counts a new chunk. Returns whether a check is due.
    pub(super) fn advance(&mut self, at: Timestamp, text: &[u8]) -> bool {
        if self.checked.is_none() {
            self.checked = Some(at);
            self.began = Some(std::time::SystemTime::now().into());
        }
        let bytes = RECORD_BYTES + text.len() as u64;
        if self.began.is_some_and(|began| at < began) {
            self.early_bytes += bytes;
        }
        self.position = Some(at);
        self.unchecked_bytes += bytes;
        let is_due = self.unchecked_bytes >= self.file_bytes / CHECKS_PER_FILE;
        self.is_past_start |= is_due;
        is_due
    }

    /// Checks the chunks since the last check. If output may be missing, returns the time from which
    /// on it is complete.
    pub(super) async fn check(&mut self, socket: &Path, id: &str, tty: bool) -> Option<Timestamp> {
        if !self.is_past_start || std::mem::take(&mut self.unchecked_bytes) == 0 {
            return None;
        }
        let mut log = std::pin::pin!(chunks::request(socket, id, 0, false, tty));
        let oldest = match tokio::time::timeout(CHECK_TIMEOUT, log.next()).await {
            Ok(Some(Ok(chunk))) => stamped(&chunk.into_bytes()).0,
            _ => None,
        };
        let Some(oldest) = oldest else {
            // This may be the last check, so the followers must fail. The log keeps its lines.
            return Some(Timestamp::EPOCH);
        };
        let checked = std::mem::replace(&mut self.checked, self.position)?;
        let began_late = self.early_bytes >= self.file_bytes && self.began.take().is_some();
        (oldest > checked || began_late).then_some(oldest)
    }
}
