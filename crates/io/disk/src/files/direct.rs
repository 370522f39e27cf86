//! Writes that bypass Linux's page cache. Filling the cache takes most of the CPU time of a write.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};

use coracle_volume::PAGE_BYTES;
use rustix::fs::{AtFlags, OFlags, StatxFlags, fcntl_getfl, fcntl_setfl, statx};

/// The most pages in one write. They are copied to aligned memory first.
const PIECE_PAGES: usize = 256;

/// See [`super::File::write_uncached`].
pub(super) fn write(file: &mut File, pages: &[&[u8]]) -> io::Result<bool> {
    if !takes_pages(file) {
        return Ok(false);
    }
    let start = file.stream_position()?;
    let flags = fcntl_getfl(&*file)?;
    if fcntl_setfl(&*file, flags | OFlags::DIRECT).is_err() {
        return Ok(false);
    }
    let written = write_aligned(file, pages);
    fcntl_setfl(&*file, flags)?;
    match written {
        // A limit on the file's size can shorten a write to a length that is not aligned.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            file.seek(SeekFrom::Start(start)).map(|_| false)
        }
        written => written.map(|()| true),
    }
}

/// Whether the file system declares that it takes direct writes of pages.
fn takes_pages(file: &File) -> bool {
    let fits = |alignment: u32| PAGE_BYTES.is_multiple_of(alignment as usize);
    // The alignments are zero if it declares nothing.
    statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)
        .is_ok_and(|found| fits(found.stx_dio_mem_align) && fits(found.stx_dio_offset_align))
}

fn write_aligned(file: &mut File, pages: &[&[u8]]) -> io::Result<()> {
    let mut buffer: Vec<u8> = Vec::with_capacity((pages.len().min(PIECE_PAGES) + 1) * PAGE_BYTES);
    let padding = buffer.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
    for piece in pages.chunks(PIECE_PAGES) {
        buffer.resize(padding, 0);
        for page in piece {
            buffer.extend_from_slice(page);
        }
        file.write_all(&buffer[padding..])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn direct_and_cached_writes_of_one_file_see_each_other() {
        let mut file = tempfile::tempfile().unwrap();
        let length = (PIECE_PAGES + 3) * PAGE_BYTES;
        let mut expected = vec![0xff; length];
        file.write_all(&expected).unwrap();
        let new = &mut expected[PAGE_BYTES..length - PAGE_BYTES];
        for (number, byte) in new.iter_mut().enumerate() {
            *byte = (number % 251) as u8;
        }
        let pages: Vec<&[u8]> = new.chunks(PAGE_BYTES).collect();
        file.seek(SeekFrom::Start(PAGE_BYTES as u64)).unwrap();
        let is_written = write(&mut file, &pages).unwrap();
        assert_eq!(is_written, takes_pages(&file));
        if !is_written {
            file.write_all(new).unwrap();
        }
        // The file takes writes that are not aligned again.
        file.write_all(&[0xff]).unwrap();
        let mut found = vec![0; length];
        file.read_exact_at(&mut found, 0).unwrap();
        assert!(found == expected);
    }

    #[test]
    fn a_refused_write_is_left_to_the_caller() {
        let mut file = tempfile::tempfile().unwrap();
        let pages = [&[7; PAGE_BYTES][..]; PIECE_PAGES];
        let with_short_page = [&pages[..], &[&[7]]].concat();
        if !write(&mut file, &with_short_page).unwrap() {
            assert_eq!(file.stream_position().unwrap(), 0);
            file.write_all(&with_short_page.concat()).unwrap();
        }
        let length = file.metadata().unwrap().len();
        assert_eq!(length as usize, PIECE_PAGES * PAGE_BYTES + 1);
    }
}
