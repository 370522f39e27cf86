//! The directories of a node's copies.
//!
//! A copy's directory is named `UID.COPY.STORE`, after its PersistentVolume and its [`Identity`].
//! With the UID in the name, a new volume never gets the files of an old one of the same name.

use std::path::{Path, PathBuf};
use std::{fs, io};

use coracle_api::Uid;
use coracle_api::storage::kept::{CopyPosition, KeptCopy, KeptFiles, KeptReason, KeptSpec};
use coracle_base::Timestamp;
use coracle_disk::directories::create_private_dir;
use coracle_disk::volume::{self, Salvage};
use coracle_engine::member_controller::{CopyCall, HistoryPoint};
use coracle_volume::placement::{CopyId, Identity, StoreId};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::kept::{ID_CHARS, Kept};

/// The subdirectory of a data directory that holds the copies of replicated volumes.
pub const COPIES_DIRECTORY: &str = "replicated";
/// The file in a copy's directory that holds its [`Label`].
const LABEL: &str = "label.json";

/// Why a copy's directory cannot be listed, created or deleted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilesError {
    #[error("the volume's UID cannot be part of a file name")]
    InvalidUid,
    #[error(transparent)]
    Disk(#[from] coracle_disk::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Names the directory of one copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CopyName {
    pub(crate) uid: Uid,
    pub(crate) identity: Identity,
}

impl CopyName {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let uid = Uid::from(parts.next()?);
        let copy = CopyId(parts.next()?.parse().ok()?);
        let store = StoreId(u64::from_str_radix(parts.next()?, 16).ok()?);
        let identity = Identity { copy, store };
        let name = Self { uid, identity };
        (name.file_name() == text).then_some(name)
    }

    fn file_name(&self) -> String {
        let Identity { copy, store } = self.identity;
        format!("{}.{copy}.{:016x}", self.uid, store.0)
    }
}

/// What a copy's directory says about itself, for when the cluster no longer knows the volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Label {
    /// The name of the PersistentVolume.
    volume: String,
    /// `NAMESPACE/NAME` of its claim; empty for a free volume.
    claim: String,
    /// A point at which the volume's placement listed this copy.
    listed: HistoryPoint,
    #[serde(default)]
    spec: KeptSpec,
    #[serde(default)]
    reason: KeptReason,
    /// The nodes of the voting copies.
    #[serde(default)]
    voters: Vec<String>,
    /// The incarnation of the volume that this copy belongs to.
    #[serde(default)]
    incarnation: u64,
}

impl Label {
    fn read(directory: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(directory.join(LABEL)).ok()?).ok()
    }

    /// Whether the closed copy in `directory` has something to bring back: files, or a deleted claim.
    ///
    /// An empty copy may only be behind. The others then still keep theirs.
    fn is_worth_keeping(&self, directory: &Path) -> bool {
        self.reason == KeptReason::Deleted || !Salvage::is_empty(directory)
    }

    /// Describes the closed copy in `directory`, whose volume `uid` has been deleted.
    fn into_kept(self, directory: &Path, uid: &Uid, now: Timestamp) -> Kept {
        let position = Salvage::last_entry(directory).map(|last| CopyPosition {
            incarnation: self.incarnation,
            term: last.term,
            index: last.index,
        });
        let digits = uid.as_str().chars().filter(char::is_ascii_alphanumeric);
        let files = KeptFiles {
            id: digits.take(ID_CHARS).collect(),
            volume: self.volume,
            claim: self.claim,
            spec: self.spec,
            reason: self.reason,
            was_moved: false,
            since: now.rfc3339_micro(),
            copy: Some(KeptCopy {
                voters: self.voters,
                position,
            }),
        };
        Kept::beside(directory, files)
    }
}

/// Returns `NAMESPACE/NAME` of the claim whose copy is in a directory, if that was recorded.
pub fn claim_of_copy(directory: &Path) -> Option<String> {
    let claim = Label::read(directory)?.claim;
    (!claim.is_empty()).then_some(claim)
}

#[derive(Clone, Debug)]
struct StoredCopy {
    name: CopyName,
    /// A copy without a readable label is never deleted.
    label: Option<Label>,
}

/// The copies on one node's disk. Calls about one volume must not overlap.
#[derive(Debug)]
pub(crate) struct CopyFiles {
    pub(crate) directory: PathBuf,
    /// `None` until the directory has been read.
    stored: Mutex<Option<Vec<StoredCopy>>>,
    /// Signals that the copy of a deleted volume has been kept.
    pub(crate) has_kept: Notify,
    /// Keeping a copy reads its whole log, and a namespace takes many copies along at once.
    keeping: Mutex<()>,
}

impl CopyFiles {
    pub(crate) fn new(directory: PathBuf) -> Self {
        let is_absent = matches!(directory.try_exists(), Ok(false));
        Self {
            directory,
            stored: Mutex::new(is_absent.then(Vec::new)),
            has_kept: Notify::new(),
            keeping: Mutex::default(),
        }
    }

    pub(crate) fn path_of(&self, name: &CopyName) -> PathBuf {
        self.directory.join(name.file_name())
    }

    /// Returns whether the node is known to have no copies. This does not touch the disk.
    pub(crate) fn is_empty(&self) -> bool {
        let stored = self.stored.try_lock();
        stored.is_some_and(|stored| stored.as_ref().is_some_and(Vec::is_empty))
    }

    /// Returns the names of the volumes that have a copy here.
    pub(crate) fn volumes(&self) -> Result<Vec<String>, FilesError> {
        let stored = self.stored()?;
        let labels = stored.iter().filter_map(|copy| copy.label.as_ref());
        Ok(labels.map(|label| label.volume.clone()).collect())
    }

    pub(crate) fn identities(&self, uid: &Uid) -> Result<Vec<Identity>, FilesError> {
        let stored = self.stored()?;
        let own = stored.iter().filter(|copy| copy.name.uid == *uid);
        Ok(own.map(|copy| copy.name.identity).collect())
    }

    /// Durably creates an empty copy.
    pub(crate) fn create(&self, name: &CopyName) -> Result<(), FilesError> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        if !name.uid.as_str().bytes().all(is_plain) {
            return Err(FilesError::InvalidUid);
        }
        volume::create(&self.path_of(name), name.identity.copy.into())?;
        self.stored()?.push(StoredCopy {
            name: name.clone(),
            label: None,
        });
        // The copies hold their users' files, and are not encrypted.
        Ok(create_private_dir(&self.directory)?)
    }

    /// Records that the view of `call` lists a copy. It writes only if more than the view's
    /// revision has changed.
    pub(crate) fn label(&self, name: &CopyName, call: &CopyCall) -> Result<(), FilesError> {
        let Some(volume) = &call.volume else {
            return Ok(());
        };
        let stored = self.stored()?;
        let before = stored
            .iter()
            .find(|copy| copy.name == *name)
            .and_then(|copy| copy.label.clone());
        drop(stored);
        let placement = &volume.placement;
        let mut voters: Vec<_> = placement.staying().collect();
        voters.retain(|copy| placement.should_vote(copy.id));
        // If all copies are leaving, they keep their votes.
        if voters.is_empty() {
            voters = placement.holders();
        }
        let incarnation = match placement.copy(name.identity.copy) {
            Some(copy) if placement.founder != Some(copy.id) => copy.incarnation,
            _ => placement.incarnation,
        };
        // The claim is deleted before its volume.
        let spec = volume
            .spec
            .as_ref()
            .or(before.as_ref().map(|label| &label.spec));
        let listed = before
            .as_ref()
            .map(|label| &label.listed)
            .filter(|listed| listed.history == call.at.history);
        let label = Label {
            volume: call.name.clone(),
            claim: volume.claim.clone(),
            listed: listed.unwrap_or(&call.at).clone(),
            spec: spec.cloned().unwrap_or_default(),
            reason: volume.reason,
            voters: voters.iter().map(|copy| copy.node.clone()).collect(),
            incarnation,
        };
        if before.as_ref() == Some(&label) {
            return Ok(());
        }
        let text = serde_json::to_vec(&label).map_err(io::Error::from)?;
        coracle_disk::write_file(&self.path_of(name).join(LABEL), &text)?;
        let mut stored = self.stored()?;
        if let Some(copy) = stored.iter_mut().find(|copy| copy.name == *name) {
            copy.label = Some(label);
        }
        Ok(())
    }

    /// Deletes the copies of a volume that can never run again, or keeps them if the volume itself
    /// is gone. They must be closed.
    pub(crate) fn delete_needless(
        &self,
        call: &CopyCall,
        now: Timestamp,
    ) -> Result<(), FilesError> {
        let is_needless = |StoredCopy { name, label }: &&StoredCopy| {
            label.as_ref().is_some_and(|label| {
                label.volume == call.name
                    && call.may_delete(&name.uid, name.identity, &label.listed)
            })
        };
        let stored = self.stored()?;
        let needless = stored.iter().filter(is_needless);
        let needless: Vec<StoredCopy> = needless.cloned().collect();
        drop(stored);
        for StoredCopy { name, label } in needless {
            let path = self.path_of(&name);
            // Somebody may have deleted it by hand, or an earlier attempt has failed halfway.
            if path.try_exists()? {
                let _keeping = self.keeping.lock();
                let label = label.filter(|_| call.uid.as_ref() != Some(&name.uid));
                let is_kept = match label.filter(|it| it.is_worth_keeping(&path)) {
                    Some(label) => label.into_kept(&path, &name.uid, now).keep_if_room(&path)?,
                    None => false,
                };
                if is_kept {
                    self.has_kept.notify_one();
                } else {
                    volume::remove(&path)?;
                }
            }
            self.stored()?.retain(|copy| copy.name != name);
            let copy = name.identity.copy.0;
            tracing::info!(volume = call.name, copy, "gave up a copy of a volume");
        }
        Ok(())
    }

    /// Returns the list of copies, and reads it at the first call.
    fn stored(&self) -> Result<MappedMutexGuard<'_, Vec<StoredCopy>>, FilesError> {
        let mut stored = self.stored.lock();
        if stored.is_none() {
            let names = volume::recover_directory(&self.directory)?;
            let names = names.iter().filter_map(|name| CopyName::parse(name));
            let copies = names.map(|name| StoredCopy {
                label: Label::read(&self.path_of(&name)),
                name,
            });
            *stored = Some(copies.collect());
        }
        Ok(MutexGuard::map(stored, Option::get_or_insert_default))
    }
}
