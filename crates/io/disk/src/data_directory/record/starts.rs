//! Recognizes the copy that stays behind when a data directory is moved.
//!
//! Nothing in such a copy shows that it is old, and a member would serve its old rows. But all
//! copies share one key file. So each start is counted twice: in the directory, and in a record
//! that is named after the key file. A copy with fewer starts than the record has missed some.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::data_directory::shared_key_file;
use crate::{Error, ErrorKind, durable};

/// The file in the data directory with the number of its starts.
const COUNT: &str = "starts";
/// The extension of a record.
const LAST_START: &str = "last-start";

/// The starts of the member in one directory.
#[derive(Debug)]
pub(super) struct Starts {
    /// The path without symbolic links.
    directory: PathBuf,
    records: PathBuf,
}

/// The contents of a record: a number, a space and a path.
struct LastStart {
    count: u64,
    directory: PathBuf,
}

impl LastStart {
    fn read(record: &Path) -> Option<Self> {
        let text = fs::read_to_string(record).ok()?;
        let (count, directory) = text.strip_suffix('\n')?.split_once(' ')?;
        Some(Self {
            count: count.parse().ok()?,
            directory: directory.into(),
        })
    }
}

impl Starts {
    pub(super) fn new(directory: &Path, records: PathBuf) -> Self {
        // This drops a final separator.
        let directory = directory.components().collect();
        Self { directory, records }
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        let Some(record) = self.record() else {
            return Ok(());
        };
        // Whoever puts an earlier state back in the same place means to start from it.
        let is_newer =
            |last: &LastStart| last.directory != self.directory && last.count > self.own_count();
        let Some(last) = LastStart::read(&record).filter(is_newer) else {
            return Ok(());
        };
        let message = format!(
            "{} is an old copy: its member has since run in {}, so use that directory; \
             to continue from the old copy and give up all later changes, delete {}",
            self.directory.display(),
            last.directory.display(),
            record.display()
        );
        Err(Error::new(ErrorKind::Unusable, message))
    }

    pub(super) fn count(&self) -> io::Result<()> {
        let Some(record) = self.record() else {
            return Ok(());
        };
        let recorded = LastStart::read(&record).map_or(0, |last| last.count);
        let count = self.own_count().max(recorded).saturating_add(1);
        // The directory comes first. After a crash in between, it must not look old.
        durable::write_file(&self.directory.join(COUNT), format!("{count}\n").as_bytes())?;
        let text = format!("{count} {}\n", self.directory.display());
        durable::write_file(&record, text.as_bytes())
    }

    /// Returns the records that name this directory. Its data need not exist any more.
    pub(super) fn records_of_directory(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.records).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.path())
            .filter(|path| path.extension() == Some(LAST_START.as_ref()))
            .filter(|path| LastStart::read(path).is_some_and(|it| it.directory == self.directory))
            .collect()
    }

    fn own_count(&self) -> u64 {
        let text = fs::read_to_string(self.directory.join(COUNT)).unwrap_or_default();
        text.trim().parse().unwrap_or(0)
    }

    /// Returns `None` if the directory has no key yet, or has its key inside it.
    fn record(&self) -> Option<PathBuf> {
        let key_file = shared_key_file(&self.directory).ok()??;
        let name = Path::new(key_file.file_name()?).with_extension(LAST_START);
        Some(self.records.join(name))
    }
}
