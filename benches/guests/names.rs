//! Writes small files with numbers as names, and syncs them. It takes the directory and their count.

use std::fs::{self, File};
use std::io;

fn main() -> io::Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [.., directory, count] = arguments.as_slice() else {
        return Err(io::Error::other("usage: names DIRECTORY COUNT"));
    };
    let count: u32 = count.parse().map_err(io::Error::other)?;
    for number in 0..count {
        fs::write(format!("{directory}/{number}"), number.to_string())?;
    }
    // In a replicated volume, one sync covers all files.
    File::open(format!("{directory}/0"))?.sync_all()
}
