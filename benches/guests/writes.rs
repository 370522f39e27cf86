//! Writes to a file in one of several ways, and syncs it. It takes the path and the workload.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};

const PAGE: usize = 4096;
/// The pages of a large write, which make 256 MiB.
const PAGES: u64 = 65_536;
const PAGES_PER_WRITE: usize = 256;

/// Appends to a file of whole pages.
fn large(file: &mut File) -> io::Result<()> {
    let mut buffer = vec![0x5a; PAGES_PER_WRITE * PAGE];
    let end = file.seek(SeekFrom::End(0))? / PAGE as u64;
    for first in (end..end + PAGES).step_by(PAGES_PER_WRITE) {
        // Each page gets its own contents, so that no store can share blocks.
        for (page, bytes) in (first..).zip(buffer.chunks_mut(PAGE)) {
            bytes[..8].copy_from_slice(&page.to_le_bytes());
        }
        file.write_all(&buffer)?;
    }
    Ok(())
}

fn scattered(file: &mut File) -> io::Result<()> {
    for number in 0..10_000 {
        // An odd step visits no page twice.
        let page = number * 40_503 % PAGES;
        file.seek(SeekFrom::Start(page * PAGE as u64))?;
        file.write_all(&page.to_le_bytes().repeat(PAGE / 8))?;
    }
    Ok(())
}

fn syncs(file: &mut File) -> io::Result<()> {
    file.seek(SeekFrom::End(0))?;
    for _ in 0..2_000 {
        file.write_all(&[0x5a; 100])?;
        file.sync_all()?;
    }
    Ok(())
}

fn main() -> io::Result<()> {
    let usage = || io::Error::other("usage: writes PATH nothing|large|gibibyte|scattered|syncs");
    let arguments: Vec<String> = std::env::args().collect();
    let [.., path, workload] = arguments.as_slice() else {
        return Err(usage());
    };
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    match workload.as_str() {
        "nothing" => {}
        "large" => large(&mut file)?,
        "gibibyte" => (0..4).try_for_each(|_| large(&mut file))?,
        "scattered" => scattered(&mut file)?,
        "syncs" => syncs(&mut file)?,
        _ => return Err(usage()),
    }
    file.sync_all()
}
