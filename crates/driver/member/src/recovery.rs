//! Recovers a cluster that has permanently lost its majority, by turning one surviving member into
//! the whole cluster.
//!
//! Recovery works offline. It rewrites the data directory while no process is using it, and the
//! member is then started as usual.

use std::path::{Path, PathBuf};

use coracle_api::cluster::images::{ClusterImage, IMAGES};
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::storage::attribute;
use coracle_base::majority;
use coracle_credentials::tls::random_token;
use coracle_disk::{DataDirectory, LogFile, MARK, Remedy, lock, reset_to_snapshot};
use coracle_engine::recovery::{self, NewCluster, SurvivorId, UnreadableEntry};
use coracle_engine::{MemberRecord, Restored};
use coracle_member_handle::clock::Clock;
use coracle_member_handle::{Error, ErrorKind};
use coracle_node_driver::volumes;
use coracle_raft::MemberId;
use coracle_store::{StoreOptions, View};
use coracle_volume::ReplicatedVolume;

use crate::stored_state;

/// The result of a recovery.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use coracle::Cluster;
/// # let temporary = tempfile::tempdir()?;
/// # let directory = temporary.path();
/// let data = directory.join("data");
/// let cluster = Cluster::builder().members(3).nodes(0).data_dir(&data).start().await?;
/// cluster.shutdown().await?;
///
/// let recovered = coracle::recover(&data, Some(2))?;
/// assert_eq!(recovered.member, 2);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovered {
    /// The ID of the surviving member.
    pub member: u64,
    /// The survivor's last log index. Later entries are lost.
    pub index: u64,
    /// The Raft term of the survivor's last log entry.
    pub term: u64,
    /// The survivor's commit index. Recovery also keeps the later entries, because the cluster may
    /// have acknowledged some of them.
    pub commit: u64,
    /// The time of the last entry, in RFC 3339 format. Later writes are lost.
    pub time: String,
    /// The revision at which the recovered cluster starts.
    pub revision: u64,
    /// Where recovery moved the data of the other members that shared the data directory.
    pub aside: Option<PathBuf>,
    /// The members in the same data directory whose data could not be read, each with the reason.
    pub unreadable: Vec<String>,
    /// The claims whose only copy is on a lost member, each as `NAMESPACE/NAME (on NODE)`.
    pub stranded: Vec<String>,
    /// The replicated claims, as `NAMESPACE/NAME`, that have at least half of their copies on lost
    /// members. They are unavailable until they are revived.
    pub without_majority: Vec<String>,
    /// The canonical names of the imported images that exist only on lost members.
    pub stranded_images: Vec<String>,
    /// The names of the other full members, which recovery removes.
    pub removed: Vec<String>,
    /// The names of the workers, which remain members and keep their volumes.
    pub workers: Vec<String>,
}

/// One member's data.
struct Survivor {
    subdirectory: String,
    id: MemberId,
    directory: DataDirectory,
    log: LogFile,
    data: Restored,
}

/// Turns a data directory into a cluster with one full member.
///
/// Recovery applies the whole log and removes every other full member, so the next start deletes
/// their Nodes and replaces their pods. Workers remain. The cluster gets a new incarnation and its
/// revision jumps forward, which makes clients list again. If several members share the directory,
/// the survivor is `member`, or by default the member with the newest log.
///
/// Never start the removed members with their old data: they would continue the old cluster.
///
/// # Errors
///
/// Fails if the directory is in use, is not a cluster's data directory, or cannot be read or
/// written. No data is lost on failure, so you can try again.
pub fn recover(directory: &Path, member: Option<u64>) -> Result<Recovered, Error> {
    Recovery::prepare(directory, member)?.commit()
}

/// A planned recovery that has not written anything yet. It holds the lock on the survivor's log.
#[derive(Debug)]
pub struct Recovery {
    root: DataDirectory,
    /// The survivor's subdirectory; empty unless several members share the directory.
    subdirectory: String,
    log: LogFile,
    cluster: NewCluster,
    /// The names of the survivor's volumes.
    volumes: Vec<String>,
    outcome: Recovered,
}

impl Recovery {
    /// Reads the directory, and computes the result of [`recover`] in memory.
    ///
    /// # Errors
    ///
    /// Fails if the directory is in use, is not a cluster's data directory, or cannot be read.
    pub fn prepare(directory: &Path, member: Option<u64>) -> Result<Self, Error> {
        if !directory.join(MARK).exists() {
            let message = format!("{} is not a cluster's data directory", directory.display());
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        coracle_member_handle::member_file::MemberFile::check_is_full(
            directory,
            "it has no state to recover",
        )?;
        let root = DataDirectory::open(directory, None)?;
        let mut survivors = Vec::new();
        let mut unreadable = Vec::new();
        for subdirectory in root.member_directories()? {
            match read(&root, &subdirectory) {
                Ok(survivor) => survivors.push(survivor),
                // In a shared directory, another member may still be intact.
                Err(error) if error.kind() == ErrorKind::Corrupt && !subdirectory.is_empty() => {
                    unreadable.push(format!("{subdirectory}: {error}"));
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(member) = member {
            survivors.retain(|survivor| survivor.id.0 == member);
        }
        // Raft's order: the log with the higher last term is newer, and length breaks ties.
        let newest = survivors.into_iter().max_by_key(|survivor| {
            let last = recovery::last_entry(&survivor.data.raft);
            (last.term, last.index)
        });
        let none = || {
            Error::new(
                ErrorKind::Invalid,
                format!("{} has no member to recover", directory.display()),
            )
        };
        plan(root, newest.ok_or_else(none)?, unreadable)
    }

    /// Returns what [`Self::commit`] will return, except for [`Recovered::aside`].
    pub fn outcome(&self) -> &Recovered {
        &self.outcome
    }

    /// Writes the new state to the location where a single-member cluster keeps its log.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be written. No data is lost on failure.
    pub fn commit(self) -> Result<Recovered, Error> {
        let Self {
            root,
            subdirectory,
            mut log,
            cluster: NewCluster { store, pointer },
            volumes,
            mut outcome,
        } = self;
        let is_shared = !subdirectory.is_empty();
        if is_shared {
            // The member's name loses its numeric suffix, so the renamed node must adopt the
            // volumes.
            let own = root.path().join(&subdirectory);
            for volume in &volumes {
                volumes::mark_restored(&own, volume)
                    .map_err(|source| Error::file("write", &own, source))?;
            }
            // Keep the survivor's own log until the new one is complete, so that a crash loses
            // nothing.
            log = lock(&root)?;
        }
        reset_to_snapshot(&root, &mut log, pointer, &store.view().snapshot())?;
        drop(log);
        if is_shared {
            outcome.aside = root.move_up(
                &subdirectory,
                &format!("before-recovery-{}", outcome.revision),
            )?;
        }
        Ok(outcome)
    }
}

fn read(root: &DataDirectory, subdirectory: &str) -> Result<Survivor, Error> {
    let directory = root.directory(subdirectory);
    let opened = stored_state::open(&directory, None, &StoreOptions::default())?;
    let nothing = || {
        let message = format!(
            "cannot recover the member in {}",
            directory.path().display()
        );
        Error::new(ErrorKind::Corrupt, message)
            .because(Remedy::Replace.after("its log is missing or empty"))
    };
    let (id, data) = opened.member.zip(opened.restored).ok_or_else(nothing)?;
    Ok(Survivor {
        subdirectory: subdirectory.to_owned(),
        id,
        log: opened.log,
        data,
        directory,
    })
}

/// Applies the survivor's entire log in memory, and removes the other full members.
fn plan(
    root: DataDirectory,
    survivor: Survivor,
    unreadable: Vec<String>,
) -> Result<Recovery, Error> {
    let Survivor {
        subdirectory,
        directory,
        log,
        data,
        id,
    } = survivor;
    let last = recovery::last_entry(&data.raft);
    let commit = data
        .raft
        .hard_state
        .commit
        .max(data.raft.snapshot.mark.index);
    let new_id = if subdirectory.is_empty() {
        SurvivorId::Kept
    } else {
        SurvivorId::First
    };
    let corrupt = |UnreadableEntry { index, source }| {
        let path = directory.path().display();
        let message = format!("entry {index} of {path} cannot be applied");
        Error::new(ErrorKind::Corrupt, message).because(Remedy::Replace.after(source))
    };
    let now = Clock::system().now().wall;
    let recovery::Recovery {
        cluster,
        before,
        lost,
        workers,
    } = recovery::recover(id, data, new_id, &random_token()?, now).map_err(corrupt)?;
    coracle_engine::check_level(&before).map_err(|source| {
        Error::new(ErrorKind::Invalid, "this data cannot be recovered").because(source)
    })?;
    let volumes = MemberRecord::find(&before, id)
        .iter()
        .flat_map(|own| before.indexed(&PERSISTENT_VOLUMES, attribute::NODE, &own.name))
        .map(|volume| volume.key().name.to_string())
        .collect();
    let outcome = Recovered {
        member: id.0,
        index: last.index,
        term: last.term,
        commit,
        time: before.time().rfc3339(),
        revision: cluster.store.view().revision().0,
        aside: None,
        unreadable,
        stranded: claims_on(&before, &lost),
        without_majority: claims_without_majority(&before, &lost),
        stranded_images: images_only_on(&before, &lost),
        removed: lost.into_iter().map(|member| member.name).collect(),
        workers: workers.into_iter().map(|worker| worker.name).collect(),
    };
    Ok(Recovery {
        root,
        subdirectory,
        log,
        cluster,
        volumes,
        outcome,
    })
}

/// Returns the names of the imported images that exist only on these members' nodes.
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

/// Returns the claims of the local volumes on these members.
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

/// Returns the claims of the replicated volumes that have no majority without these members.
fn claims_without_majority(view: &View, members: &[MemberRecord]) -> Vec<String> {
    let is_lost = |node: &str| members.iter().any(|member| member.name == node);
    let mut claims = Vec::new();
    for object in view.list(&PERSISTENT_VOLUMES, None) {
        let Some(volume) = ReplicatedVolume::stored(object) else {
            continue;
        };
        let copies = &volume.placement.copies;
        let left = copies.iter().filter(|copy| !is_lost(&copy.node)).count();
        let claim = object.attribute(attribute::CLAIM);
        // A volume that has never had a writer starts over by itself.
        if volume.placement.epoch > 0 && left < majority(copies.len()) && !claim.is_empty() {
            claims.push(claim.to_owned());
        }
    }
    claims.sort();
    claims
}

/// Generates a new key for a data directory, and re-encrypts everything with it. The cluster must
/// not be running. In a separate key directory, the new key gets a new file. The old one stays,
/// because copies of the data directory need it.
///
/// # Errors
///
/// Fails if the directory is not a cluster's data directory, is in use, or cannot be read or
/// written. It is safe to try again, because the key file keeps both the old and the new keys until
/// everything is re-encrypted.
pub fn rotate_keys(directory: &Path) -> Result<(), Error> {
    coracle_disk::rotate_keys(directory).map_err(Error::from)
}

/// Deletes a cluster's data, and its directory unless that has other files too. Those stay, and so
/// does any key that something else may need: that of the cluster's backups, and one in a separate
/// key directory, which also decrypts copies of the data directory.
///
/// # Errors
///
/// Fails if the directory is not a cluster's data directory, is in use, or cannot be deleted.
pub fn delete_data(directory: &Path) -> Result<(), Error> {
    coracle_disk::delete_data(directory).map_err(Error::from)
}

/// Deletes the files that containers left in a cluster's data directory. The files may belong to
/// other users, so the Docker Engine at `socket` deletes them. The cluster must not be running.
///
/// # Errors
///
/// Fails if the directory is missing or in use, or if Docker Engine is unreachable or cannot delete
/// a file.
#[cfg(feature = "docker")]
pub async fn delete_container_files(directory: &Path, socket: &Path) -> Result<(), Error> {
    // Hold the locks throughout, so that no member can start during the deletion.
    let _locks = coracle_disk::lock_members(directory)?;
    for subdirectory in ["docker", coracle_node_driver::claims::VOLUMES] {
        let removed =
            coracle_runtime_docker::remove_files(socket.to_owned(), directory.join(subdirectory))
                .await;
        removed.map_err(|error| {
            Error::new(
                ErrorKind::DataDirectory,
                format!("cannot delete the files of containers: {error}"),
            )
        })?;
    }
    Ok(())
}
