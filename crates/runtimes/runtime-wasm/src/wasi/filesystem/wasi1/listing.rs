//! The entries of a directory that a module reads in several calls.
//!
//! wasmtime lists the whole directory again for each call of `fd_readdir`, and so does the
//! function for virtual time. Go's buffer holds about 200 entries. So a listing that does not fit is
//! taken once, and later calls are answered from it. As in POSIX, they need not show changes since
//! the first call.

use crate::memory::Held;

/// The most bytes of a listing that are kept, which is about 100,000 entries. A longer one is taken
/// again where they end.
pub(super) const LISTING_BYTES_MAX: u32 = 4 << 20;
/// The size of a `dirent`, which its name follows, and the offset of that name's length.
const HEADER_BYTES: usize = 24;
const NAME_LENGTH_AT: usize = 16;

/// What `fd_readdir` has written into a buffer of [`LISTING_BYTES_MAX`].
pub(super) struct Listing {
    first_cookie: u64,
    bytes: Vec<u8>,
    /// Where each entry begins, and where the last whole one ends.
    offsets: Vec<usize>,
    /// The memory's charge to the container.
    pub(super) held: Option<Held>,
}

impl Listing {
    pub(super) fn new(first_cookie: u64, bytes: Vec<u8>) -> Self {
        let next = |offset: &usize| {
            let length = bytes.get(offset + NAME_LENGTH_AT..)?.first_chunk()?;
            let end = offset + HEADER_BYTES + u32::from_le_bytes(*length) as usize;
            (end <= bytes.len()).then_some(end)
        };
        let offsets = std::iter::successors(Some(0), next).collect();
        Self {
            first_cookie,
            bytes,
            offsets,
            held: None,
        }
    }

    pub(super) fn size(&self) -> usize {
        self.bytes.len() + size_of_val(&*self.offsets)
    }

    /// Returns what a call would write into a buffer, or `None` if that is not all here.
    pub(super) fn read(&self, cookie: u64, capacity: u32) -> Option<&[u8]> {
        let index = usize::try_from(cookie.checked_sub(self.first_cookie)?).ok()?;
        let rest = &self.bytes[*self.offsets.get(index)?..];
        // A buffer that is not full tells the guest that the directory ends.
        let is_whole = self.bytes.len() < LISTING_BYTES_MAX as usize;
        rest.get(..capacity as usize).or(is_whole.then_some(rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns this many bytes of entries, each of which takes 32.
    fn listing(length: usize) -> Listing {
        let mut entry = [0; 32];
        entry[NAME_LENGTH_AT] = 8;
        Listing::new(2, entry.repeat(length / 32))
    }

    #[test]
    fn only_a_whole_listing_can_end_a_directory() {
        let read = |listing: &Listing, cookie| listing.read(cookie, 40).map(<[u8]>::len);
        let whole = listing(96);
        let lengths = [1, 2, 4, 5, 6].map(|cookie| read(&whole, cookie));
        assert_eq!(lengths, [None, Some(40), Some(32), Some(0), None]);

        let cut = listing(LISTING_BYTES_MAX as usize);
        let last = u64::from(LISTING_BYTES_MAX / 32) + 1;
        assert_eq!([read(&cut, last - 1), read(&cut, last)], [Some(40), None]);
    }
}
