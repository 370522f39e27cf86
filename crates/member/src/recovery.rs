//! A cluster that lost its majority for good: one survivor becomes the whole of it.
//!
//! Nothing here runs a member; the directory is changed while no process uses it, and then started
//! as usual.

use std::path::{Path, PathBuf};

use coracle_api::cluster::images::{ClusterImage, IMAGES};
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::storage::attribute;
use coracle_credentials::tls::random_token;
use coracle_disk::{DataDirectory, LogFile, MARK, Remedy, begin_anew, lock};
use coracle_engine::{MemberRecord, Wants, found_anew};
use coracle_node_driver::volumes;
use coracle_peers::removal;
use coracle_raft::{EntryKind, MemberId, Membership, Restored, SnapshotMark, SnapshotPointer};
use coracle_replica::{Error, ErrorKind};
use coracle_store::{Entry, Store, StoreOptions, View};

use crate::restart;

/// The result of a recovery.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::Cluster;
/// # let temporary = tempfile::tempdir()?;
/// # let folder = temporary.path();
/// let data = folder.join("data");
/// Cluster::builder().members(3).nodes(0).data_dir(&data).start().await?.shutdown().await;
/// let recovered = coracle::recover(&data, Some(2))?;
/// assert_eq!(recovered.member, 2);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovered {
    /// The id of the surviving member.
    pub member: u64,
    /// The survivor's last log index. Later entries are lost.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// The survivor's commit index. Recovery also keeps the later entries, because the cluster may
    /// have acknowledged some of them.
    pub commit: u64,
    /// The time of the last entry, RFC 3339: later writes are lost.
    pub time: String,
    /// The revision that the cluster begins with.
    pub revision: u64,
    /// The folder to which recovery moved the other members of the same directory.
    pub aside: Option<PathBuf>,
    /// Members of the same directory whose data could not be read, and why.
    pub unreadable: Vec<String>,
    /// The claims whose only copy is on a lost member, each as `NAMESPACE/NAME (on NODE)`.
    pub stranded: Vec<String>,
    /// The imported images that only lost members have, by their canonical names.
    pub stranded_images: Vec<String>,
    /// The names of the other full members, which are removed.
    pub removed: Vec<String>,
    /// The names of the workers, which stay members and keep their volumes.
    pub workers: Vec<String>,
}

/// One member's data.
struct Survivor {
    folder: String,
    id: MemberId,
    directory: DataDirectory,
    log: LogFile,
    store: Option<Store>,
    raft: Restored,
}

/// Turns a data directory into a cluster with one full member. Recovery applies the whole log and
/// removes every other full member, so the next start deletes their Nodes and replaces their pods.
/// Workers stay. The cluster gets a new incarnation, and its revision jumps, so clients list again.
/// In a shared directory the survivor is `member`, or the member with the newest log.
///
/// Never start the removed members with their old data: they would continue the old cluster.
///
/// # Errors
///
/// When the directory is in use, is not a cluster's, or cannot be read or written. A failure loses
/// nothing, and you can try again.
pub fn recover(directory: &Path, member: Option<u64>) -> Result<Recovered, Error> {
    Recovery::prepare(directory, member)?.commit()
}

/// A recovery that has written nothing yet. It holds the lock of the survivor's log.
#[derive(Debug)]
pub struct Recovery {
    whole: DataDirectory,
    /// The survivor's subdirectory; empty unless several members share the directory.
    folder: String,
    log: LogFile,
    store: Store,
    pointer: SnapshotPointer,
    /// The names of the survivor's volumes.
    volumes: Vec<String>,
    outcome: Recovered,
}

impl Recovery {
    /// Reads the directory, and computes the result of [`recover`] in memory.
    ///
    /// # Errors
    ///
    /// When the directory is in use, is not a cluster's, or cannot be read.
    pub fn prepare(directory: &Path, member: Option<u64>) -> Result<Self, Error> {
        if !directory.join(MARK).exists() {
            let message = format!("{} is not a cluster's data directory", directory.display());
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        coracle_replica::member_file::MemberFile::check_is_full(
            directory,
            "it has no state to recover",
        )?;
        let whole = DataDirectory::open(directory, None)?;
        let mut survivors = Vec::new();
        let mut unreadable = Vec::new();
        for folder in whole.member_folders()? {
            match read(&whole, &folder) {
                Ok(survivor) => survivors.push(survivor),
                Err(error) if error.kind() == ErrorKind::Corrupt && !folder.is_empty() => {
                    unreadable.push(format!("{folder}: {error}"));
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(member) = member {
            survivors.retain(|survivor| survivor.id.0 == member);
        }
        let newest = survivors.into_iter().max_by_key(Survivor::last);
        let none = || {
            Error::new(
                ErrorKind::Invalid,
                format!("{} has no member to recover", directory.display()),
            )
        };
        plan(whole, newest.ok_or_else(none)?, unreadable)
    }

    /// What [`Self::commit`] will return, apart from [`Recovered::aside`].
    pub fn outcome(&self) -> &Recovered {
        &self.outcome
    }

    /// Writes the new state, where a cluster of one member has its log.
    ///
    /// # Errors
    ///
    /// When the directory cannot be written. A failure loses nothing.
    pub fn commit(self) -> Result<Recovered, Error> {
        let Self {
            whole,
            folder,
            mut log,
            store,
            pointer,
            volumes,
            mut outcome,
        } = self;
        let is_shared = !folder.is_empty();
        if is_shared {
            // The member's name loses its number, so its new node must take the volumes over.
            let own = whole.path().join(&folder);
            for volume in &volumes {
                volumes::mark_restored(&own, volume)
                    .map_err(|source| Error::file("write", &own, source))?;
            }
            // The survivor's own log stays until the new one is complete, so that a crash loses
            // nothing.
            log = lock(&whole)?;
        }
        begin_anew(&whole, &mut log, pointer, &store.view().snapshot())?;
        drop(log);
        if is_shared {
            outcome.aside =
                whole.move_up(&folder, &format!("before-recovery-{}", outcome.revision))?;
        }
        Ok(outcome)
    }
}

fn read(whole: &DataDirectory, folder: &str) -> Result<Survivor, Error> {
    let directory = whole.folder(folder);
    let opened = restart::open(&directory, None, &StoreOptions::default())?;
    let nothing = || {
        let message = format!(
            "cannot recover the member in {}",
            directory.path().display()
        );
        Error::new(ErrorKind::Corrupt, message)
            .because(Remedy::Replace.after("its log is missing or empty"))
    };
    let (id, coracle_engine::Restored { store, raft }) =
        opened.member.zip(opened.restored).ok_or_else(nothing)?;
    Ok(Survivor {
        folder: folder.to_owned(),
        id,
        log: opened.log,
        store,
        raft,
        directory,
    })
}

impl Survivor {
    /// Term and index of the last entry: the log whose last entry has the highest is the newest
    /// (Raft, section 5.4.1).
    fn last(&self) -> (u64, u64) {
        let base = (self.raft.base.term, self.raft.base.index);
        self.raft
            .entries
            .last()
            .map_or(base, |entry| (entry.term, entry.index))
    }
}

/// Applies all that the survivor's log has, and removes the other full members.
fn plan(
    whole: DataDirectory,
    survivor: Survivor,
    unreadable: Vec<String>,
) -> Result<Recovery, Error> {
    let (last_term, index) = survivor.last();
    let Survivor {
        folder,
        directory,
        log,
        store,
        raft,
        id,
    } = survivor;
    let mut store = store.unwrap_or_else(|| Store::new(StoreOptions::default()));
    for entry in raft
        .entries
        .iter()
        .filter(|entry| entry.index > raft.snapshot.mark.index)
    {
        if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
            let unreadable = |source| {
                let message = format!(
                    "entry {} of {} cannot be applied",
                    entry.index,
                    directory.path().display()
                );
                Error::new(ErrorKind::Corrupt, message).because(Remedy::Replace.after(source))
            };
            store.apply(entry.term, &Entry::decode(&entry.data).map_err(unreadable)?);
        }
    }
    let view = store.view();
    let term = raft.hard_state.term.max(last_term) + 1;
    let known = MemberRecord::find(&view, id);
    let others = MemberRecord::all(&view)
        .into_iter()
        .filter(|other| other.id != id && other.wants != Wants::Removed);
    let (lost, workers): (Vec<_>, Vec<_>) = others.partition(|other| other.wants.is_full());
    removal::remove_offline(&mut store, term, &lost);
    // A machine's own member keeps its id. The survivor of a shared directory becomes member 1, so
    // its old self is removed, too.
    let mut first = id;
    if !folder.is_empty() {
        first = MemberId(1);
        removal::remove_offline(&mut store, term, known.as_slice());
    }
    let volumes = known
        .iter()
        .flat_map(|known| view.indexed(&PERSISTENT_VOLUMES, attribute::NODE, &known.name));
    let volumes = volumes
        .map(|volume| volume.key().name.to_string())
        .collect();
    let record = known.map_or(MemberRecord::voter(first), |known| MemberRecord {
        id: first,
        wants: Wants::Voter,
        ..known
    });
    found_anew(&mut store, term, &record, &random_token()?);
    let mark = SnapshotMark {
        index: index + 1,
        term,
    };
    let pointer = SnapshotPointer {
        mark,
        membership: Membership::of_voters(&[first]),
    };
    let outcome = Recovered {
        member: id.0,
        index,
        term: last_term,
        commit: raft.hard_state.commit.max(raft.snapshot.mark.index),
        time: view.time().rfc3339(),
        revision: store.view().revision().0,
        aside: None,
        unreadable,
        stranded: claims_on(&view, &lost),
        stranded_images: images_only_on(&view, &lost),
        removed: lost.into_iter().map(|member| member.name).collect(),
        workers: workers.into_iter().map(|worker| worker.name).collect(),
    };
    Ok(Recovery {
        whole,
        folder,
        log,
        store,
        pointer,
        volumes,
        outcome,
    })
}

/// The names of the imported images that no other node than those of these members has.
fn images_only_on(view: &View, members: &[MemberRecord]) -> Vec<String> {
    let is_lost = |node: &str| members.iter().any(|member| member.name == node);
    let is_stranded = |image: ClusterImage| !image.is_removed && image.holders().all(is_lost);
    let stranded = view
        .list(&IMAGES, None)
        .filter(|object| ClusterImage::of(object).is_some_and(is_stranded));
    stranded
        .map(|object| ClusterImage::name_in(object.key()))
        .collect()
}

/// The claims of the local volumes on these members.
fn claims_on(view: &View, members: &[MemberRecord]) -> Vec<String> {
    let mut claims = Vec::new();
    for MemberRecord { name, .. } in members {
        let volumes = view.indexed(&PERSISTENT_VOLUMES, attribute::NODE, name);
        claims.extend(
            volumes.map(|volume| format!("{} (on {name})", volume.attribute(attribute::CLAIM))),
        );
    }
    claims.sort();
    claims
}

/// Generates a new key for a data directory, encrypts everything with it, and deletes the old keys.
/// The cluster must not run.
///
/// # Errors
///
/// When the directory is not a cluster's, is in use, or cannot be read or written. You can try
/// again: the file keeps the old and new keys until everything is encrypted anew.
pub fn rotate_keys(directory: &Path) -> Result<(), Error> {
    coracle_disk::rotate_keys(directory).map_err(Error::from)
}

/// Deletes a cluster's data directory and its keys. It refuses any other directory.
///
/// # Errors
///
/// When the directory is not a cluster's, is in use, or cannot be deleted.
pub fn delete_data(directory: &Path) -> Result<(), Error> {
    coracle_disk::delete_data(directory).map_err(Error::from)
}

/// Deletes the files that containers left in a cluster's data directory. They may belong to other
/// users, so the Docker Engine at this socket deletes them. The cluster must not run.
///
/// # Errors
///
/// When the directory is missing or in use, or when the Engine is unreachable or fails to delete a
/// file.
#[cfg(feature = "docker")]
pub async fn delete_container_files(directory: &Path, socket: &Path) -> Result<(), Error> {
    let _locks = coracle_disk::lock_members(directory)?;
    for folder in ["docker", coracle_node_driver::claims::VOLUMES] {
        let removed =
            coracle_runtime_docker::remove_files(socket.to_owned(), directory.join(folder)).await;
        removed.map_err(|why| {
            Error::new(
                ErrorKind::DataDirectory,
                format!("the files of containers stay: {why}"),
            )
        })?;
    }
    Ok(())
}
