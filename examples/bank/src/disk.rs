//! What a replica must remember after a crash.
//!
//! The state is one record, which is overwritten in place. It fits into a sector of the disk, so a
//! crash leaves either the old record or the new one. The first record is an append, which a crash
//! can tear, so the file gets its name only once that record is on the disk.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};

use crate::Bug;
use crate::account::Account;

const DIRECTORY: &str = "/data";
const FILE: &str = "/data/state";
const NEW_FILE: &str = "/data/state.new";
/// Each record is padded to this many bytes, so that it covers the previous one.
const RECORD_LENGTH: usize = 128;

#[derive(Clone, Copy, Default)]
pub struct State {
    /// The replica ignores ballots below this one.
    pub promised: u64,
    pub account: Account,
}

pub fn load() -> io::Result<State> {
    match fs::read_to_string(FILE) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(State::default()),
        Err(error) => Err(error),
        Ok(record) => parse(&record).ok_or_else(|| io::Error::other(format!("{FILE} is damaged"))),
    }
}

fn parse(record: &str) -> Option<State> {
    let words: Vec<&str> = record.trim_end().split(' ').collect();
    let (promised, account) = words.split_first()?;
    Some(State {
        promised: promised.parse().ok()?,
        account: Account::parse(account)?,
    })
}

/// Stores the state durably. After an error, the disk may have the old state or the new one.
pub fn save(state: State, bug: Option<Bug>) -> io::Result<()> {
    let text = format!("{} {}", state.promised, state.account);
    let record = format!("{text:RECORD_LENGTH$}");
    if !fs::exists(FILE)? {
        let mut file = File::create(NEW_FILE)?;
        file.write_all(record.as_bytes())?;
        file.sync_all()?;
        fs::rename(NEW_FILE, FILE)?;
    }
    let mut file = File::options().write(true).open(FILE)?;
    file.write_all(record.as_bytes())?;
    if bug == Some(Bug::NoFsync) {
        return Ok(());
    }
    file.sync_all()?;
    // If the file is new, a crash can remove it until its directory is synced.
    File::open(DIRECTORY)?.sync_all()
}
