//! Gives the two streams of a wasi-libc descriptor one position, as in POSIX.
//!
//! On WASI 0.2, wasi-libc keeps a read stream and a write stream for each descriptor. It opens each
//! at the descriptor's position when it is first needed, but advances neither when the other is
//! used. So a write that follows a write and a read would overwrite what was read.
//!
//! WASI defines streams as independent, and a program may rely on that. Two streams therefore share
//! a position only if they were opened as wasi-libc does it: the second goes in the other direction,
//! and starts exactly where the first has been used up to.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Read,
    Write,
}

/// The position of one stream, or of a read stream and a write stream.
#[derive(Debug)]
pub(crate) struct SharedPosition(Mutex<State>);

#[derive(Debug)]
struct State {
    offset: u64,
    /// The direction of the only stream, or `None` once there are two.
    only: Option<Direction>,
    is_used: bool,
}

impl SharedPosition {
    /// Returns the position for a stream that is opened at `offset`. `latest` belongs to the
    /// descriptor, and refers to the position of its last stream.
    pub(super) fn for_stream(
        latest: &mut Weak<Self>,
        direction: Direction,
        offset: u64,
    ) -> Arc<Self> {
        if let Some(position) = latest.upgrade()
            && position.join(direction, offset)
        {
            return position;
        }
        let position = Arc::new(Self(Mutex::new(State {
            offset,
            only: Some(direction),
            is_used: false,
        })));
        *latest = Arc::downgrade(&position);
        position
    }

    /// Adds a second stream if it continues the first, and returns whether it does.
    fn join(&self, direction: Direction, offset: u64) -> bool {
        let mut state = self.0.lock();
        let is_opposite = state.only.is_some_and(|only| only != direction);
        let continues = is_opposite && state.is_used && state.offset == offset;
        if continues {
            state.only = None;
        }
        continues
    }

    pub(super) fn offset(&self) -> u64 {
        self.0.lock().offset
    }

    /// Counts the bytes of a read or a write, which may be none.
    pub(super) fn advance(&self, length: usize) {
        let mut state = self.0.lock();
        state.offset = state.offset.saturating_add(length as u64);
        state.is_used = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens a reader at 0 and reads, and returns whether the next stream then follows it.
    fn follows(read: Option<usize>, direction: Direction, offset: u64) -> bool {
        let mut latest = Weak::new();
        let reader = SharedPosition::for_stream(&mut latest, Direction::Read, 0);
        if let Some(length) = read {
            reader.advance(length);
        }
        let second = SharedPosition::for_stream(&mut latest, direction, offset);
        reader.advance(4);
        second.offset() != offset
    }

    #[test]
    fn a_writer_that_continues_a_reader_shares_its_position() {
        assert!(follows(Some(4), Direction::Write, 4));
        assert!(follows(Some(0), Direction::Write, 0));
    }

    #[test]
    fn streams_that_rewrite_a_file_in_place_do_not_share_a_position() {
        assert!(!follows(None, Direction::Write, 0));
        assert!(!follows(Some(4), Direction::Write, 0));
    }

    #[test]
    fn two_readers_do_not_share_a_position() {
        assert!(!follows(Some(4), Direction::Read, 4));
    }
}
