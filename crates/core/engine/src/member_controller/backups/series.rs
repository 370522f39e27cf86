//! The files of scheduled backups. Their names say when the next backup is due and which ones have
//! expired, so a pass that was interrupted leaves nothing to repair.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::resources::NAMESPACES;
use coracle_base::{OrderBy as _, Timestamp};
use coracle_store::View;

use super::RETRY;
use super::schedule::BackupPlace;
use crate::ClusterRecord;

const COMPLETE: &str = ".backup";
const INCOMPLETE: &str = ".incomplete.backup";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BackupFile {
    pub(super) time: Timestamp,
    pub(super) is_complete: bool,
}

/// The backups that one member has saved of one incarnation of one cluster. No other file in the
/// directory is ever touched.
#[derive(Clone, Debug)]
pub(super) struct Series {
    directory: PathBuf,
    prefix: String,
}

impl Series {
    pub(super) fn new(view: &View, place: &BackupPlace) -> Self {
        let system = view.object(&ObjectKey::new(NAMESPACES, "", "kube-system"));
        let uid = system.and_then(|system| system.metadata().uid.as_ref());
        let cluster = uid.map_or("", |uid| uid.as_str());
        let member = &place.member_name;
        // A restored copy has the UID of the original, and often the name of its member too. Only
        // the incarnation keeps it from removing the backups of an original that is still running.
        let prefix = match ClusterRecord::of(view).incarnation.as_str() {
            "" => format!("{member}-{cluster:.8}-"),
            incarnation => format!("{member}-{cluster:.8}-{incarnation:.8}-"),
        };
        Self {
            directory: PathBuf::from(&place.directory),
            prefix,
        }
    }

    /// The path at which a backup is written before it gets its final name. It is always the same,
    /// so that files left by crashes do not pile up.
    pub(super) fn unfinished(&self) -> PathBuf {
        self.directory.join(format!("{}unfinished", self.prefix))
    }

    pub(super) fn path(&self, file: BackupFile) -> PathBuf {
        // Windows and many network drives allow no colon in a name.
        let time = file.time.rfc3339().replace(':', "_");
        let suffix = if file.is_complete {
            COMPLETE
        } else {
            INCOMPLETE
        };
        self.directory
            .join(format!("{}{time}{suffix}", self.prefix))
    }

    fn parse(&self, name: &str) -> Option<BackupFile> {
        let rest = name.strip_prefix(&self.prefix)?;
        let incomplete = rest.strip_suffix(INCOMPLETE);
        let time = incomplete.or(rest.strip_suffix(COMPLETE))?;
        Some(BackupFile {
            time: Timestamp::parse(&time.replace('_', ":")).ok()?,
            is_complete: incomplete.is_none(),
        })
    }

    /// Returns the backups among a directory's names, newest first. Those from the future are
    /// ignored, so that a wrong clock neither stops the schedule nor makes it delete its newest
    /// backup.
    pub(super) fn select(&self, names: &[String], now: Timestamp) -> Vec<BackupFile> {
        let mut files: Vec<_> = names.iter().filter_map(|name| self.parse(name)).collect();
        files.retain(|file| file.time <= now);
        files.order_by_key(|file| Reverse(file.time));
        files
    }
}

pub(super) fn last_complete(newest_first: &[BackupFile]) -> Option<Timestamp> {
    Some(newest_first.iter().find(|file| file.is_complete)?.time)
}

pub(super) fn time_until_due(
    newest_first: &[BackupFile],
    every: Duration,
    now: Timestamp,
) -> Duration {
    let Some((newest, older)) = newest_first.split_first() else {
        return Duration::ZERO;
    };
    // An incomplete backup is retried soon, because other machines may only have been slow to
    // start. If the backup before it was incomplete too, the retry has already happened.
    let is_repeated = !newest.is_complete && older.first().is_none_or(|file| file.is_complete);
    let interval = if is_repeated { every.min(RETRY) } else { every };
    interval.saturating_sub(now.saturating_since(newest.time))
}

/// Returns the backups to remove, so that `keep` remain.
///
/// An incomplete backup never displaces a complete one, and no complete backup expires while the
/// newest is incomplete.
pub(super) fn expired(newest_first: &[BackupFile], keep: usize) -> Vec<BackupFile> {
    let files = newest_first.iter().copied();
    if newest_first.first().is_some_and(|file| !file.is_complete) {
        // Keep at least two files, because the second tells `time_until_due` that the backup has
        // already been retried.
        let older = files.skip(keep.max(2));
        return older.filter(|file| !file.is_complete).collect();
    }
    let complete = files.clone().filter(|file| file.is_complete).skip(keep);
    let incomplete = files.skip(keep).filter(|file| !file.is_complete);
    complete.chain(incomplete).collect()
}
