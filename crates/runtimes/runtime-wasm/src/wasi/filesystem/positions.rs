//! Recognizes a write that wasi-libc sends to the wrong place.
//!
//! On WASI 0.2, wasi-libc keeps a read stream and a write stream for each descriptor. It opens each
//! at the descriptor's position when it is first needed, but advances neither when the other is
//! used. So a write that follows a write and a read overwrites what was read.
//!
//! WASI defines streams as independent, and a program may rely on that. The node therefore only
//! warns, and only if one stream was opened exactly where the other had advanced to.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// The position that a descriptor would have under POSIX. Its streams share it.
#[derive(Debug)]
pub(crate) struct SharedPosition {
    start: u64,
    current: AtomicU64,
}

impl SharedPosition {
    /// Returns the position for a stream that is opened at `offset`. `latest` belongs to the
    /// descriptor, and refers to the position of its last stream.
    pub(super) fn for_stream(latest: &mut Weak<Self>, offset: u64) -> Arc<Self> {
        let continued = latest.upgrade().filter(|position| {
            position.start != offset && position.current.load(Ordering::Relaxed) == offset
        });
        let position = continued.unwrap_or_else(|| {
            Arc::new(Self {
                start: offset,
                current: AtomicU64::new(offset),
            })
        });
        *latest = Arc::downgrade(&position);
        position
    }

    /// Counts bytes that were read or written, and returns the position before them.
    pub(super) fn advance(&self, length: usize) -> u64 {
        self.current.fetch_add(length as u64, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_that_rewrite_a_file_in_place_do_not_share_a_position() {
        for read_before in [0, 4] {
            let mut latest = Weak::new();
            let reader = SharedPosition::for_stream(&mut latest, 0);
            reader.advance(read_before);
            let writer = SharedPosition::for_stream(&mut latest, 0);
            reader.advance(4);
            assert_eq!(writer.advance(4), 0);
        }
    }
}
