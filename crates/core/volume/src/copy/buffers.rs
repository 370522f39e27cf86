//! Reuses the memory of large log entries, whether this copy has encoded or received them.
//!
//! A checkpoint frees many entries at once, so the allocator would return their memory to the
//! system. Each page of the following entries would then cost a page fault.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::Instant;

use super::VolumeCopy;
use super::state::Command;
use crate::{Change, PAGE_BYTES};

/// The size from which an entry gets a reused buffer. Smaller entries are left to the allocator.
const BUFFER_BYTES_MIN: usize = 128 << 10;
/// An upper bound on the encoded size of the command that starts an entry.
const COMMAND_BYTES: usize = 32;
/// How long the buffers are kept after the last large entry.
const KEEP_TIME: Duration = Duration::from_secs(1);

/// The buffers of the latest large entries, oldest first. A new buffer is added only if the oldest
/// is still in use, and replaces it otherwise.
#[derive(Debug, Default)]
pub(super) struct Buffers {
    entries: VecDeque<Bytes>,
    bytes: usize,
    used_at: Instant,
}

impl Buffers {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn expires(&self) -> Option<Instant> {
        (self.bytes > 0).then_some(self.used_at + KEEP_TIME)
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Gives up the oldest buffers until the others have at most this many bytes.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some(oldest) = self.entries.pop_front()
        {
            self.bytes -= oldest.len();
        }
    }

    pub(super) fn encode(&mut self, now: Instant, command: &Command, changes: &[Change]) -> Bytes {
        let size = COMMAND_BYTES + changes.iter().map(Change::size).sum::<usize>();
        let Some(buffer) = self.allocate(size) else {
            return command.encode(changes);
        };
        let entry = command.encode_in(buffer, changes);
        self.keep(now, entry.clone());
        entry
    }

    /// Returns an empty buffer, or `None` if the size is too small to be worth it.
    fn allocate(&mut self, size: usize) -> Option<Vec<u8>> {
        // The sizes of full batches differ by a few bytes.
        let new = || Vec::with_capacity(size.next_multiple_of(PAGE_BYTES));
        (size >= BUFFER_BYTES_MIN).then(|| self.take(size).unwrap_or_else(new))
    }

    fn keep(&mut self, now: Instant, entry: Bytes) {
        self.bytes += entry.len();
        self.entries.push_back(entry);
        self.used_at = now;
    }

    fn take(&mut self, size: usize) -> Option<Vec<u8>> {
        let unused = self.entries.pop_front_if(|entry| entry.is_unique())?;
        self.bytes -= unused.len();
        let mut unused = unused.try_into_mut().ok()?;
        unused.clear();
        // The memory accounting sees only an entry's length, so the spare capacity of a much larger
        // buffer would go uncounted.
        let fits = (size..size + size / 8).contains(&unused.capacity());
        fits.then(|| unused.into())
    }
}

impl VolumeCopy {
    /// Returns an empty buffer in which to receive a message, or `None` if that is short.
    pub fn message_buffer(&mut self, length: usize) -> Option<Vec<u8>> {
        self.buffers.allocate(length)
    }

    /// Lets [`Self::message_buffer`] return the memory of a received message once nothing else uses
    /// it. Call this before the step that handles the message.
    pub fn reuse_message(&mut self, now: Instant, encoded: &Bytes) {
        if encoded.len() >= BUFFER_BYTES_MIN {
            self.buffers.keep(now, encoded.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::Timestamp;

    use super::*;
    use crate::{InodeId, Operation};

    #[test]
    fn a_buffer_is_used_again_only_after_its_last_reader_is_gone() {
        let mut buffers = Buffers::default();
        let mut encode = |byte| {
            let changes = [Change {
                time: Timestamp::EPOCH,
                new_inode: None,
                operation: Operation::Write {
                    inode: InodeId(2),
                    offset: 0,
                    bytes: vec![byte; BUFFER_BYTES_MIN].into(),
                },
            }];
            let command = Command::Batch {
                session: 1,
                sequence: 0,
            };
            let entry = buffers.encode(Instant::ZERO, &command, &changes);
            assert!(entry == command.encode(&changes));
            entry
        };
        let part = encode(1).slice(..100);
        let address = part.as_ptr();
        assert_ne!(encode(2).as_ptr(), address);
        drop(part);
        assert_eq!(encode(3).as_ptr(), address);
        assert_eq!(buffers.entries.len(), 2);
    }

    #[test]
    fn beyond_the_limit_only_the_oldest_buffers_are_lost() {
        let mut buffers = Buffers::default();
        let addresses = [1, 2, 3].map(|extra| {
            let mut buffer = buffers.allocate(BUFFER_BYTES_MIN + extra).unwrap();
            buffer.resize(BUFFER_BYTES_MIN + extra, 0);
            let message = Bytes::from(buffer);
            buffers.keep(Instant::ZERO, message.clone());
            message
        });
        let addresses = addresses.map(|message| message.as_ptr());
        buffers.shrink_to(3 * BUFFER_BYTES_MIN);
        for address in &addresses[1..] {
            let buffer = buffers.allocate(BUFFER_BYTES_MIN + 9).unwrap();
            assert!(buffer.is_empty() && buffer.as_ptr() == *address);
        }
        assert_eq!(buffers.bytes(), 0);
    }
}
