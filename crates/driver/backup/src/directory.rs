//! The directory of a schedule, which has one restic repository for each key and incarnation.
//!
//! One repository would not do. Its master key never changes, so a stolen machine could open what
//! is saved after `keys replace`. And several clusters may share a directory.
//!
//! Only the schedule relies on their names. The owner's copies may have any.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fmt, fs, io};

use coracle_member_handle::Error;

const PREFIX: &str = "restic-";
/// How many digits of a cluster, a key, an incarnation or a backup are shown. restic shows as many.
const DIGITS: usize = 8;

/// The file in a repository with the path at which its member has the key file. A backup file has
/// that in its header.
pub(crate) const KEY_PATH: &str = "coracle-key-path";

/// A backup in the directory of a schedule.
#[derive(Clone, Debug)]
pub struct ScheduledBackup {
    /// The ID of the restic snapshot.
    pub id: String,
    pub saved_at: SystemTime,
    pub is_complete: bool,
    pub repository: PathBuf,
}

impl ScheduledBackup {
    pub fn short_id(&self) -> &str {
        self.id.get(..DIGITS).unwrap_or(&self.id)
    }
}

/// The name of a repository, in which each part is the start of a hexadecimal text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Name {
    pub(crate) cluster: String,
    /// From the key's digest.
    pub(crate) key: String,
    /// It is empty before the first restore or recovery.
    pub(crate) incarnation: String,
}

impl Name {
    pub(crate) fn new(cluster: &str, key: &str, incarnation: &str) -> Self {
        let start = |text: &str| format!("{text:.DIGITS$}");
        Self {
            cluster: start(cluster),
            key: start(key),
            incarnation: start(incarnation),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix(PREFIX)?.split('-');
        let name = Self::new(
            parts.next()?,
            parts.next()?,
            parts.next().unwrap_or_default(),
        );
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-{}", self.cluster, self.key)?;
        if self.incarnation.is_empty() {
            return Ok(());
        }
        write!(f, "-{}", self.incarnation)
    }
}

/// Whether the creation of a repository has finished, and it has not lost the file that says so.
pub(crate) fn has_config(repository: &Path) -> io::Result<bool> {
    repository.join("config").try_exists()
}

fn has_snapshots(repository: &Path) -> io::Result<bool> {
    match fs::read_dir(repository.join("snapshots")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        entries => Ok(entries?.next().is_some()),
    }
}

/// A directory that has a restic repository.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) path: PathBuf,
    /// `None` unless it has the name that a schedule gives.
    pub(crate) name: Option<Name>,
}

impl Place {
    fn at(path: PathBuf) -> io::Result<Option<Self>> {
        let name = path.file_name().and_then(|it| Name::parse(it.to_str()?));
        let place = Self { path, name };
        let path = &place.path;
        let is_repository = if place.is_from_schedule() {
            // One that has lost its configuration counts too, because it may have the latest backup.
            path.is_dir() && (has_config(path)? || has_snapshots(path)?)
        } else {
            let has_directory = |name| path.join(name).is_dir();
            path.join("config").is_file() && ["keys", "snapshots"].into_iter().all(has_directory)
        };
        Ok(is_repository.then_some(place))
    }

    /// Whether a schedule has created it, or the one whose files were copied. Of any other
    /// repository, only the key tells whether it has backups.
    pub(crate) fn is_from_schedule(&self) -> bool {
        self.name.is_some() || self.path.join(KEY_PATH).is_file()
    }
}

pub(crate) fn repositories_in(directory: &Path) -> io::Result<Vec<Place>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        found.extend(Place::at(entry?.path())?);
    }
    Ok(found)
}

/// The scheduled backups that a user's path names.
#[cfg_attr(
    not(feature = "scheduled-backups"),
    expect(dead_code, reason = "this build only refuses them")
)]
pub(crate) struct Location {
    pub(crate) directory: PathBuf,
    /// There is at least one.
    pub(crate) repositories: Vec<Place>,
    /// The start of one backup's ID.
    pub(crate) id: Option<String>,
}

impl Location {
    /// Recognizes the directory of a schedule or any restic repository, and an ID below either.
    pub(crate) fn of(path: &Path) -> Result<Option<Self>, Error> {
        let name = path.file_name().and_then(|name| name.to_str());
        let is_id = |it: &&str| it.len() >= DIGITS && it.bytes().all(|it| it.is_ascii_hexdigit());
        let id = name.filter(|name| is_id(name) && !path.exists());
        let directory = match id {
            Some(_) => path
                .parent()
                .filter(|it| !it.is_empty())
                .unwrap_or(Path::new(".")),
            None => path,
        };
        if !directory.is_dir() {
            return Ok(None);
        }
        let repositories = directory
            .canonicalize()
            .and_then(Place::at)
            .and_then(|own| own.map_or_else(|| repositories_in(directory), |own| Ok(vec![own])));
        let repositories = repositories.map_err(|source| Error::file("read", directory, source))?;
        Ok((!repositories.is_empty()).then(|| Self {
            directory: directory.to_owned(),
            repositories,
            id: id.map(str::to_owned),
        }))
    }
}

/// Whether a path names backups of a schedule, and not a file or a directory of other files.
pub fn has_scheduled_backups(path: &Path) -> Result<bool, Error> {
    Ok(Location::of(path)?.is_some_and(|location| {
        // The files of a claim may well include somebody's restic repository.
        location.id.is_some()
            || has_config(path).unwrap_or_default()
            || location.repositories.iter().any(Place::is_from_schedule)
    }))
}
