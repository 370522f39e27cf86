//! Limits the work of parsing DWARF.
//!
//! Debug information is untrusted, and its size does not bound the time, memory or stack that a
//! parser needs. So the parser reads through a [`Reader`] that fails once a budget is used up.

use std::borrow::Cow;
use std::cell::Cell;
use std::time::Duration;

use addr2line::gimli::{EndianSlice, Error, LittleEndian, Reader, ReaderOffsetId, Result};
use coracle_os::thread::cpu_nanos;

/// The most bytes that one lookup reads, including repeated reads. This also limits its memory.
const READ_BYTES_MAX: usize = 16 << 20;
/// The most stack that one lookup uses, in bytes.
const STACK_BYTES_MAX: usize = 512 << 10;
/// The most CPU time of one lookup.
const CPU_TIME_MAX: Duration = Duration::from_secs(5);
/// How many bytes are read between two checks of the CPU time, which take a system call each.
const BYTES_PER_TIME_CHECK: usize = 256;

/// What one lookup has used.
#[derive(Debug)]
pub(super) struct ReadLimit {
    read_bytes: Cell<usize>,
    is_overdue: Cell<bool>,
    first_stack_address: usize,
    first_cpu_nanos: u64,
}

impl ReadLimit {
    pub(super) fn new() -> Self {
        Self {
            read_bytes: Cell::new(0),
            is_overdue: Cell::new(false),
            first_stack_address: stack_address(),
            first_cpu_nanos: cpu_nanos(),
        }
    }

    pub(super) fn reader<'a>(&'a self, section: &'a [u8]) -> LimitedReader<'a> {
        LimitedReader {
            bytes: EndianSlice::new(section, LittleEndian),
            budget: self,
        }
    }

    fn charge(&self, bytes: usize) -> Result<()> {
        let before = self.read_bytes.get();
        let after = before.saturating_add(bytes);
        self.read_bytes.set(after);
        if before / BYTES_PER_TIME_CHECK != after / BYTES_PER_TIME_CHECK {
            let used = Duration::from_nanos(cpu_nanos().saturating_sub(self.first_cpu_nanos));
            self.is_overdue.set(used > CPU_TIME_MAX);
        }
        let stack_bytes = self.first_stack_address.abs_diff(stack_address());
        if after > READ_BYTES_MAX || stack_bytes > STACK_BYTES_MAX || self.is_overdue.get() {
            return Err(Error::TooManyIterations);
        }
        Ok(())
    }
}

/// Returns an address near the top of this thread's stack.
fn stack_address() -> usize {
    let local = 0_u8;
    (&raw const local).addr()
}

/// A part of a section that charges its reads to a [`ReadLimit`].
#[derive(Clone, Debug)]
pub(super) struct LimitedReader<'a> {
    bytes: EndianSlice<'a, LittleEndian>,
    budget: &'a ReadLimit,
}

// `EndianSlice` has inherent methods with some of these names, so the calls name the trait.
impl Reader for LimitedReader<'_> {
    type Endian = LittleEndian;
    type Offset = usize;

    fn endian(&self) -> LittleEndian {
        LittleEndian
    }

    fn len(&self) -> usize {
        Reader::len(&self.bytes)
    }

    fn empty(&mut self) {
        Reader::empty(&mut self.bytes);
    }

    fn truncate(&mut self, len: usize) -> Result<()> {
        Reader::truncate(&mut self.bytes, len)
    }

    fn offset_from(&self, base: &Self) -> usize {
        Reader::offset_from(&self.bytes, &base.bytes)
    }

    fn offset_id(&self) -> ReaderOffsetId {
        Reader::offset_id(&self.bytes)
    }

    fn lookup_offset_id(&self, id: ReaderOffsetId) -> Option<usize> {
        Reader::lookup_offset_id(&self.bytes, id)
    }

    fn find(&self, byte: u8) -> Result<usize> {
        let found = Reader::find(&self.bytes, byte);
        self.budget.charge(found.unwrap_or(self.len()))?;
        found
    }

    fn skip(&mut self, len: usize) -> Result<()> {
        Reader::skip(&mut self.bytes, len)
    }

    fn split(&mut self, len: usize) -> Result<Self> {
        Ok(Self {
            bytes: Reader::split(&mut self.bytes, len)?,
            budget: self.budget,
        })
    }

    fn to_slice(&self) -> Result<Cow<'_, [u8]>> {
        self.budget.charge(self.len())?;
        Reader::to_slice(&self.bytes)
    }

    fn to_string(&self) -> Result<Cow<'_, str>> {
        self.budget.charge(self.len())?;
        Reader::to_string(&self.bytes)
    }

    fn to_string_lossy(&self) -> Result<Cow<'_, str>> {
        self.budget.charge(self.len())?;
        Reader::to_string_lossy(&self.bytes)
    }

    fn read_slice(&mut self, buf: &mut [u8]) -> Result<()> {
        self.budget.charge(buf.len())?;
        Reader::read_slice(&mut self.bytes, buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_the_same_bytes_again_uses_up_the_budget() {
        let section = vec![0; READ_BYTES_MAX / 2];
        let budget = ReadLimit::new();
        let reader = budget.reader(&section);
        let reads = [(); 3].map(|()| reader.to_slice().is_ok());
        assert_eq!(reads, [true, true, false]);
    }

    #[test]
    fn a_read_fails_before_the_stack_overflows() {
        const FRAME_BYTES: usize = 8 << 10;
        fn depth_of_failure(reader: &LimitedReader<'_>) -> usize {
            let frame = std::hint::black_box([0_u8; FRAME_BYTES]);
            if reader.to_slice().is_err() {
                return 0;
            }
            let depth = depth_of_failure(reader) + 1;
            std::hint::black_box(&frame);
            depth
        }
        let budget = ReadLimit::new();
        let depth = depth_of_failure(&budget.reader(&[0]));
        assert!((1..=STACK_BYTES_MAX / FRAME_BYTES).contains(&depth));
    }
}
