//! Lists the backups of a location, and finds the one that a user means.

use std::path::PathBuf;

use coracle_base::OrderBy as _;
use coracle_member_handle::{Error, ErrorKind};
use coracle_store::StoreOptions;
use rustic_core::repofile::{MasterKey, SnapshotFile};

use super::backend::Limits;
use super::layout::{COMPLETE, cluster_tag, number_of};
use super::read;
use super::store::{Store, time_of};
use super::unlock::Found;
use crate::directory::{Location, Place, ScheduledBackup};
use crate::key::BackupKey;
use crate::parts::{Opened, unusable};

/// A backup with the key of its repository, which takes time to derive.
pub(crate) struct Chosen {
    repository: PathBuf,
    master: MasterKey,
    id: String,
}

// Written by hand to keep the key out of logs.
impl std::fmt::Debug for Chosen {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Chosen").field(&self.id).finish()
    }
}

impl Chosen {
    fn new(store: &Store, snapshot: &SnapshotFile) -> Self {
        Self {
            repository: store.backend.path.clone(),
            master: store.repository.key(),
            id: snapshot.id.to_hex().to_string(),
        }
    }

    pub(crate) fn open(&self) -> Result<Opened, Error> {
        let store = Store::open(&self.repository, &self.master, Limits::default())?;
        let snapshot = store.snapshots_named(&self.id)?.pop().ok_or_else(|| {
            let message = format!("the backup {:.8} has been removed", self.id);
            Error::new(ErrorKind::NotFound, message)
        })?;
        read::open(&store, &snapshot)
    }
}

struct Candidate<'a> {
    store: &'a Store,
    snapshot: SnapshotFile,
    /// The cluster's identity, or its start.
    cluster: Option<String>,
    /// It is read only where the snapshots have no numbers.
    revision: Option<u64>,
}

impl Candidate<'_> {
    fn is_complete(&self) -> bool {
        self.snapshot.tags.contains(COMPLETE)
    }

    fn read_revision(&mut self) -> Result<(), Error> {
        let opened = read::open(self.store, &self.snapshot)?;
        let state = coracle_store::Store::restore(StoreOptions::default(), &opened.contents.state);
        let state = state.map_err(|source| unusable(&self.store.backend.path, source))?;
        self.revision = Some(state.view().revision().0);
        self.cluster = Some(opened.cluster);
        Ok(())
    }
}

/// The backups of a location, in the order in which they were saved.
struct Ordered<'a> {
    candidates: Vec<Candidate<'a>>,
    /// Why the place of some backup in that order is only a guess.
    doubt: Option<Error>,
}

impl<'a> Ordered<'a> {
    fn of(found: &'a Found<'_>) -> Result<Self, Error> {
        let mut candidates = Vec::new();
        for (place, store) in &found.opened {
            let named = place.name.as_ref().map(|name| &*name.cluster);
            candidates.extend(store.snapshots()?.into_iter().map(|snapshot| Candidate {
                store,
                cluster: cluster_tag(&snapshot).or(named).map(str::to_owned),
                snapshot,
                revision: None,
            }));
        }
        let is_numbered = |it: &Candidate<'_>| number_of(&it.snapshot).is_some();
        let mut doubt = None;
        // Those without a number are the earlier ones. Reading their states takes long, and is
        // needed only while one of them may be the latest.
        if !candidates
            .iter()
            .any(|it| is_numbered(it) && it.is_complete())
        {
            for candidate in candidates.iter_mut().filter(|it| !is_numbered(it)) {
                let read = candidate.read_revision();
                doubt = doubt.or(read.err().filter(|_| candidate.is_complete()));
            }
        }
        candidates.order_by_key(|it| (number_of(&it.snapshot), it.revision, time_of(&it.snapshot)));
        Ok(Self { candidates, doubt })
    }
}

/// Returns the backups that a key opens, in the order in which they were saved.
pub(crate) fn list(location: &Location, key: &BackupKey) -> Result<Vec<ScheduledBackup>, Error> {
    let found = Found::at(location, key)?;
    let candidates = Ordered::of(&found)?.candidates.into_iter();
    Ok(candidates
        .map(|it| it.store.describe(&it.snapshot))
        .collect())
}

/// Returns the backup that a location names, or else the complete one that was saved last.
pub(crate) fn choose(location: &Location, key: &BackupKey) -> Result<Chosen, Error> {
    let found = Found::at(location, key)?;
    let directory = location.directory.display();
    let invalid = |message: String| Error::new(ErrorKind::Invalid, message);
    if let Some(id) = &location.id {
        // This reads no other snapshot, because one of them may be damaged.
        let mut named = Vec::new();
        for (_, store) in &found.opened {
            named.extend(
                store
                    .snapshots_named(id)?
                    .iter()
                    .map(|it| Chosen::new(store, it)),
            );
        }
        let chosen = named.pop().ok_or_else(|| {
            let message = format!(
                "{directory} has no backup {id} for this key; `coracle snapshot inspect {directory}` lists the backups"
            );
            Error::new(ErrorKind::NotFound, message)
        })?;
        // A copy of a repository may lie beside it.
        if named.iter().any(|other| other.id != chosen.id) {
            return Err(invalid(format!(
                "several backups in {directory} begin with {id}"
            )));
        }
        return Ok(chosen);
    }
    let Ordered { candidates, doubt } = Ordered::of(&found)?;
    if let Some(cause) = doubt {
        let message = format!(
            "it is not known which backup in {directory} is the latest, so name one as DIRECTORY/ID"
        );
        return Err(Error::new(ErrorKind::Corrupt, message).because(cause));
    }
    let latest = candidates.iter().rfind(|it| it.is_complete());
    let latest = latest.or(candidates.last());
    let cluster = latest
        .and_then(|it| it.cluster.as_deref())
        .unwrap_or_default();
    let is_same = |other: &str| cluster.starts_with(other) || other.starts_with(cluster);
    if !candidates
        .iter()
        .filter_map(|it| it.cluster.as_deref())
        .all(is_same)
    {
        return Err(invalid(format!(
            "{directory} has the backups of several clusters, so name one as DIRECTORY/ID"
        )));
    }
    let may_be_later = |place: &&&Place| match &place.name {
        Some(name) => is_same(&name.cluster),
        None => place.is_from_schedule(),
    };
    if let Some(place) = found.locked.iter().find(may_be_later) {
        return Err(invalid(format!(
            "this key does not open {}, which may have later backups; use the newest passphrase or key file, or name a backup as DIRECTORY/ID",
            place.path.display()
        )));
    }
    let latest = latest.ok_or_else(|| {
        Error::new(
            ErrorKind::NotFound,
            format!("{directory} has no backup yet"),
        )
    })?;
    Ok(Chosen::new(latest.store, &latest.snapshot))
}
