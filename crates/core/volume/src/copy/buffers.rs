//! Reuses the memory of large log entries.
//!
//! A checkpoint frees many entries at once, so the allocator would return their memory to the
//! system. Each page of the following entries would then cost a page fault.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::Instant;

use super::state::Command;
use crate::Change;

/// The size from which an entry gets a reused buffer. Smaller entries are left to the allocator.
const BUFFER_BYTES_MIN: usize = 128 << 10;
/// An upper bound on the encoded size of the command that starts an entry.
const COMMAND_BYTES: usize = 32;
/// How long the buffers are kept after the last large entry was encoded.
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

    pub(super) fn encode(&mut self, now: Instant, command: &Command, changes: &[Change]) -> Bytes {
        let size = COMMAND_BYTES + changes.iter().map(Change::size).sum::<usize>();
        if size < BUFFER_BYTES_MIN {
            return command.encode(changes);
        }
        let buffer = self.take(size).unwrap_or_else(|| Vec::with_capacity(size));
        let entry = command.encode_in(buffer, changes);
        self.bytes += entry.len();
        self.entries.push_back(entry.clone());
        self.used_at = now;
        entry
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
}
