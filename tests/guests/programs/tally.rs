//! Writes all the time, in such a way that a copy of its files shows whether it comes from one
//! instant. It runs as a guest and in a container.
//!
//! Each argument is a directory, which gets the file `tally`. A commit writes the next number at
//! the start and at the end of each file, in that order. So at any instant, the numbers never rise
//! along the way, and differ by one at most. `harness/tally.rs` checks that.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::time::Duration;

/// Reading this takes as long as several commits.
const FILE_BYTES: usize = 4 << 20;
const PLACES: [SeekFrom; 2] = [SeekFrom::Start(0), SeekFrom::End(-8)];

fn main() -> io::Result<()> {
    let directories = std::env::args().skip(1);
    let files: io::Result<Vec<File>> = directories.map(|it| open(Path::new(&it))).collect();
    let mut files = files?;
    // A power cut keeps the order of writes to different volumes only if they are synced.
    let must_sync = files.len() > 1;
    let mut first = [0; 8];
    files[0].read_exact(&mut first)?;
    println!("counting");
    // The last commit is repeated, because a kill may have interrupted it.
    for number in u64::from_be_bytes(first).. {
        for file in &mut files {
            for place in PLACES {
                file.seek(place)?;
                file.write_all(&number.to_be_bytes())?;
                if must_sync {
                    file.sync_all()?;
                }
            }
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

fn open(directory: &Path) -> io::Result<File> {
    let path = directory.join("tally");
    if !path.exists() {
        let unfinished = directory.join("tally.new");
        fs::write(&unfinished, vec![0; FILE_BYTES])?;
        fs::rename(unfinished, &path)?;
    }
    File::options().read(true).write(true).open(path)
}
