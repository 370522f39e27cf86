//! Saves volumes for a backup, as a power cut would leave them.
//!
//! A database survives a power cut, but not a copy that reads its first page now and its last page
//! a second later. The same holds for a pod with its data in one claim and its log in another. So
//! the node that has the volumes does this:
//!
//! 1. It copies the local volumes while their pods run.
//! 2. It pauses the pods, copies what has changed, and pins the replicated volumes.
//! 3. It checks that nothing has written meanwhile, and resumes the pods.
//! 4. It sends an archive of each volume.
//!
//! The pause never waits for the network or for the backup's client. A replicated volume on its own
//! needs no pause, because pinning it takes one instant.

mod frames;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::Uid;
use coracle_api::resources::PODS;
use coracle_api::storage::data::{PodData, Source};
use coracle_api::typed::{PersistentVolumeClaim, Pod};
use coracle_peers::transfer::{self, CHUNKS_MAX, Chunks};
use coracle_routes::table::SnapshotVolumes;
use coracle_routes::types::TransferParameters;
use coracle_store::View;
use coracle_volume::FileSystem;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

pub(crate) use self::frames::Archives;
use self::frames::{Frame, FrameWriter};
use super::archive::snapshot::{CLOCK_TICK, Files, Reserve, Snapshot};
use super::{Directories, STAGING, VolumeError, Volumes, archive};
use crate::node::PauseError;

/// How often a node pauses the pods before it gives up. A pause fails if the node or a container
/// happens to start or exit, or if something else writes to the files.
const ATTEMPTS_MAX: u32 = 3;
const RETRY: Duration = Duration::from_secs(1);
/// How often one pause copies the changes. A write that had already begun can spoil the first round.
const ROUNDS_MAX: u32 = 2;
/// How often a node shows that it is still working, so that its transfer does not count as stalled.
const HEARTBEAT: Duration = Duration::from_secs(10);

/// A pod that has not finished, and the volumes of its claims.
pub(crate) struct User {
    pod: Uid,
    /// By name, each with whether the pod may write to it.
    pub(crate) volumes: BTreeMap<String, bool>,
}

/// Returns the pods of a node that have claims.
pub(crate) fn users_on(view: &View, node: &str) -> Vec<User> {
    let lookup = |key: &_| Some(view.object(key)?.value(None));
    let mut users = Vec::new();
    for object in view.indexed(&PODS, "spec.nodeName", node) {
        let value = object.value(None);
        if Pod(&value).is_terminal() {
            continue;
        }
        let mut volumes = BTreeMap::new();
        for data in PodData::of(Pod(&value), lookup).volumes {
            if let Source::Claim(claim) = &data.source
                && let Some(claim) = lookup(claim)
                && let Some(volume) = PersistentVolumeClaim(&claim).volume_key()
            {
                *volumes.entry(volume.name.to_string()).or_default() |= data.is_written;
            }
        }
        let pod = object.metadata().uid.clone();
        users.extend(pod.map(|pod| User { pod, volumes }));
    }
    users.retain(|user| !user.volumes.is_empty());
    users
}

impl Volumes {
    /// Returns the archives of a node's volumes, all from one instant and in the order of `names`.
    pub(crate) async fn archives(
        &self,
        node: &str,
        names: Vec<String>,
    ) -> Result<Archives, VolumeError> {
        Archives::receive(self.snapshot(node, names).await?).await
    }

    /// Streams the frames from which `Archives` reads.
    pub async fn snapshot(&self, node: &str, names: Vec<String>) -> Result<Chunks, VolumeError> {
        if self.link.remote.has(node) {
            let volumes = TransferParameters {
                node: node.to_owned(),
                name: names.join(","),
                checksum: None,
            };
            let request = self
                .link
                .request(node, SnapshotVolumes, &volumes, Bytes::new());
            return Ok(request.await?);
        }
        let directories = self.directories(node)?;
        directories.cleaned_up.cancelled().await;
        // Catch up first, because this member's view may not have the volumes' latest state yet.
        self.link.catch_up().await?;
        let mut local = BTreeMap::new();
        for name in names.iter().filter(|name| !self.is_replicated(name)) {
            let directory = self.local_directory(&directories, node, name).await?;
            local.insert(name.clone(), directory);
        }
        let job = Job {
            volumes: self.clone(),
            directories,
            node: node.to_owned(),
            names,
            local,
            tasks: Handle::current(),
            canceled: self.link.replica.shutdown.child_token(),
        };
        let (out, frames) = mpsc::channel(CHUNKS_MAX);
        let task = coracle_os::task::spawn(job.supervise(out));
        Ok(transfer::sent_by(task, frames))
    }

    /// Whether a node is known not to run, so that its pods write nothing.
    pub(crate) fn is_down(&self, node: &str) -> bool {
        if self.link.remote.has(node) {
            self.link.remote.is_unresponsive(node)
        } else {
            self.directories(node).is_err()
        }
    }
}

/// The work of saving some volumes of one node. Apart from `supervise`, its methods block.
struct Job {
    volumes: Volumes,
    directories: Arc<Directories>,
    node: String,
    names: Vec<String>,
    /// The directories of those that are local.
    local: BTreeMap<String, PathBuf>,
    tasks: Handle,
    /// Canceled when the member stops, or nobody reads the archives anymore.
    canceled: CancellationToken,
}

/// The volumes of a job as they were at one instant, by name.
#[derive(Default)]
struct Captured {
    local: BTreeMap<String, Snapshot>,
    replicated: BTreeMap<String, Arc<dyn FileSystem>>,
}

impl Job {
    async fn supervise(self, out: mpsc::Sender<Bytes>) -> io::Result<()> {
        let _cancel = self.canceled.clone().drop_guard();
        let frames = FrameWriter(out.clone());
        let mut work = tokio::task::spawn_blocking(move || self.run(frames));
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done?,
                () = out.closed() => return Ok(()),
                () = tokio::time::sleep(HEARTBEAT) => drop(out.try_send(Frame::Working.encode())),
            }
        }
    }

    fn run(&self, mut frames: FrameWriter) -> io::Result<()> {
        let mut captured = match self.capture() {
            Ok(captured) => captured,
            Err(error) => return frames.send(&Frame::Failed(error.to_string())),
        };
        frames.send(&Frame::Done)?;
        for name in &self.names {
            let mut out = BufWriter::with_capacity(frames::PAYLOAD_BYTES_MAX, &mut frames);
            let summary = match (
                captured.local.remove(name),
                captured.replicated.remove(name),
            ) {
                (Some(snapshot), _) => snapshot.pack(&mut out)?,
                (_, Some(files)) => archive::export(&*files, &mut out)?,
                (None, None) => return Err(io::Error::other("a volume is named twice")),
            };
            out.flush()?;
            drop(out);
            frames.send(&summary.error.map_or(Frame::Done, Frame::Failed))?;
        }
        Ok(())
    }

    fn capture(&self) -> Result<Captured, VolumeError> {
        let mut captured = Captured::default();
        if self.local.is_empty() && self.names.len() == 1 {
            self.pin(&mut captured)?;
        } else {
            let reserve = self.copy_ahead(&mut captured);
            let reserve = reserve.map_err(VolumeError::Snapshot)?;
            self.pause_and_finish(&mut captured, reserve)?;
        }
        for name in captured.replicated.keys() {
            self.wait_for(self.volumes.check_is_finished(name))?;
        }
        Ok(captured)
    }

    /// Copies the local volumes while their pods run. Returns what further copies must leave free.
    fn copy_ahead(&self, captured: &mut Captured) -> io::Result<Reserve> {
        let root = self.directories.root()?;
        let room = self.directories.retention.room_for_backup(&root);
        let reserve = Reserve::new(&coracle_os::disk::space(&root)?, room);

        for (name, directory) in &self.local {
            let mut snapshot = Snapshot::begin(directory.clone(), &root.join(STAGING))?;
            snapshot.copy(Files::Changing, reserve, &self.canceled)?;
            captured.local.insert(name.clone(), snapshot);
        }
        // Leave room for the files that change or appear from now on.
        let larger = reserve.with_half_of_the_rest(&coracle_os::disk::space(&root)?);
        for snapshot in captured.local.values_mut() {
            snapshot.copy(Files::Settled, larger, &self.canceled)?;
        }
        Ok(reserve)
    }

    fn pause_and_finish(
        &self,
        captured: &mut Captured,
        reserve: Reserve,
    ) -> Result<(), VolumeError> {
        let mut attempts_left = ATTEMPTS_MAX;
        loop {
            attempts_left -= 1;
            match self.attempt(captured, reserve) {
                Err(error @ VolumeError::Pause(PauseError::TooLong)) => return Err(error),
                Err(VolumeError::StillWritten | VolumeError::Pause(_)) if attempts_left > 0 => {
                    std::thread::sleep(RETRY);
                }
                outcome => return outcome,
            }
        }
    }

    fn attempt(&self, captured: &mut Captured, reserve: Reserve) -> Result<(), VolumeError> {
        // The first copy may have taken long. What has changed since need not wait for the pause.
        for snapshot in captured.local.values_mut() {
            let listed = snapshot.list();
            let copied =
                listed.and_then(|()| snapshot.copy(Files::Changing, reserve, &self.canceled));
            copied.map_err(VolumeError::Snapshot)?;
        }
        let writers = self.writers();
        let finished = if writers.is_empty() {
            self.finish(captured, reserve, &self.canceled)
        } else {
            let pods = writers.iter().cloned().collect();
            let pausing = self.volumes.pods.pause(&self.node, pods);
            let pause = self.wait_for(async { Ok(pausing.await?) })?;
            let finished = self.finish(captured, reserve, pause.over());
            self.wait_for(async { Ok(pause.end().await?) })?;
            finished
        };
        finished?;
        if self.writers().is_subset(&writers) {
            Ok(())
        } else {
            Err(VolumeError::StillWritten)
        }
    }

    /// Captures all volumes, and fails unless the local ones have stayed the same throughout.
    fn finish(
        &self,
        captured: &mut Captured,
        reserve: Reserve,
        canceled: &CancellationToken,
    ) -> Result<(), VolumeError> {
        for _ in 0..ROUNDS_MAX {
            for snapshot in captured.local.values_mut() {
                snapshot.list().map_err(VolumeError::Snapshot)?;
            }
            // From the next tick on, a write gives its file another time than the listed one.
            std::thread::sleep(CLOCK_TICK);
            for snapshot in captured.local.values_mut() {
                let copied = snapshot.copy(Files::Changing, reserve, canceled);
                copied.map_err(VolumeError::Snapshot)?;
            }
            self.pin(captured)?;
            let mut are_current = true;
            for snapshot in captured.local.values() {
                are_current &= snapshot.is_current().map_err(VolumeError::Snapshot)?;
            }
            if are_current {
                return Ok(());
            }
        }
        Err(VolumeError::StillWritten)
    }

    fn pin(&self, captured: &mut Captured) -> Result<(), VolumeError> {
        for name in self.names.iter().filter(|it| !self.local.contains_key(*it)) {
            let files = self.volumes.host(&self.node)?.point_in_time(name);
            let files = files.map_err(io::Error::other)?;
            captured.replicated.insert(name.clone(), files);
        }
        Ok(())
    }

    /// Returns the pods that may write to one of the volumes.
    fn writers(&self) -> BTreeSet<Uid> {
        let mut users = users_on(&self.volumes.link.replica.view(), &self.node);
        users.retain(|user| {
            self.names
                .iter()
                .any(|it| user.volumes.get(it) == Some(&true))
        });
        users.into_iter().map(|user| user.pod).collect()
    }

    fn wait_for<T>(
        &self,
        work: impl Future<Output = Result<T, VolumeError>>,
    ) -> Result<T, VolumeError> {
        let done = self.tasks.block_on(self.canceled.run_until_cancelled(work));
        done.unwrap_or(Err(PauseError::Stopping.into()))
    }
}
