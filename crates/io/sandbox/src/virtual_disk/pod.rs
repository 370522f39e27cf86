//! One pod's use of a virtual disk. It observes the changes and syncs of the pod's containers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cap_std::fs::Metadata;
use coracle_runtime::activity::{Activity, DiskCall, DiskOperation};
use coracle_runtime::{FaultTarget, WorkloadFault};
use parking_lot::Mutex;

use super::names::FileNames;
use super::unsynced::SECTOR_BYTES;
use super::volume::{Medium, Volume};
use super::{Shared, State};
use crate::usage::{Accessed, FileChange, Meter, Observer, Perform};
use crate::volume::Location;

/// The longest time that a sync takes. tokio's timers count whole milliseconds, so the shortest
/// time is one.
const SYNC_MILLIS_MAX: u64 = 5;

/// A pod's handle to its node's disk.
#[derive(Clone, Debug)]
pub struct PodDisk(pub(super) Arc<Pod>);

#[derive(Debug)]
pub(super) struct Pod {
    pub(super) shared: Arc<Shared>,
    pub(super) node: String,
    pub(super) namespace: String,
    pub(super) name: String,
    /// The latest instance of each container.
    pub(super) containers: Mutex<BTreeMap<String, Arc<Mutex<Phase>>>>,
    /// The directories of the volumes that its containers have mounted.
    pub(super) volumes: Mutex<BTreeSet<PathBuf>>,
}

/// The state of one instance of a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// Only the node changes files, to prepare the mounts.
    #[default]
    Created,
    Running,
    Exited,
    /// It was running at a crash, so nothing that it does afterwards may reach the disk.
    Crashed,
}

/// Marks a container as running until it is dropped.
#[derive(Debug)]
pub struct Running(Arc<Mutex<Phase>>);

impl Drop for Running {
    fn drop(&mut self) {
        let mut phase = self.0.lock();
        if *phase == Phase::Running {
            *phase = Phase::Exited;
        }
    }
}

/// What a fault does to a percentage of calls.
#[derive(Clone, Copy)]
enum Mishap {
    Error,
    DroppedSync,
    ShortWrite,
}

/// Why a virtual disk fails a call.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("the container has crashed")]
    Crashed,
    #[error("an injected I/O error")]
    Io,
    #[error("no space left: an injected fault has filled the disk")]
    Full,
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Crashed | Failure::Io => Self::other(failure),
            Failure::Full => Self::new(io::ErrorKind::StorageFull, failure),
        }
    }
}

impl PodDisk {
    /// Records that the latest instance of a container starts to run.
    pub fn start(&self, container: &str) -> Running {
        let phase = self.phase_of(container);
        *phase.lock() = Phase::Running;
        Running(phase)
    }

    /// Begins a new instance of a container, and returns the meter for its root. No changes are
    /// kept for a root, because the next instance gets a new one.
    pub(crate) fn observe_root(&self, container: &str, meter: Meter) -> Meter {
        self.0.containers.lock().remove(container);
        self.observe(container, Backing::Root, meter)
    }

    /// Returns the meter through which the latest instance of a container changes a volume.
    pub(crate) fn observe_volume(
        &self,
        container: &str,
        directory: &Path,
        medium: Medium,
        meter: Meter,
    ) -> Meter {
        let pod = &self.0;
        pod.volumes.lock().insert(directory.to_owned());
        let mut state = pod.shared.state.lock();
        let State { volumes, rng, .. } = &mut *state;
        let known = volumes.entry(directory.to_owned()).or_insert_with(|| {
            let new = Volume::new(pod.node.clone(), directory.to_owned(), medium, rng.fork());
            Arc::new(new)
        });
        let volume = Arc::clone(known);
        drop(state);
        volume.set_meter(meter.clone());
        self.observe(container, Backing::Local(volume), meter)
    }

    /// Subjects a replicated volume to the pod's faults. The volume knows what it has not synced.
    pub(crate) fn observe_replicated(
        &self,
        container: &str,
        directory: PathBuf,
        meter: Meter,
    ) -> Meter {
        let mut state = self.0.shared.state.lock();
        state.replicated.retain(|_, names| names.strong_count() > 0);
        let known = state.replicated.entry(directory.clone()).or_default();
        let names = known
            .upgrade()
            .unwrap_or_else(|| Arc::new(FileNames::new(directory)));
        *known = Arc::downgrade(&names);
        drop(state);
        self.observe(container, Backing::Replicated(names), meter)
    }

    fn observe(&self, container: &str, backing: Backing, meter: Meter) -> Meter {
        meter.observed_by(Arc::new(Mount {
            pod: Arc::clone(&self.0),
            phase: self.phase_of(container),
            backing,
        }))
    }

    fn phase_of(&self, container: &str) -> Arc<Mutex<Phase>> {
        let mut containers = self.0.containers.lock();
        Arc::clone(containers.entry(container.to_owned()).or_default())
    }
}

impl Pod {
    pub(super) fn target(&self) -> FaultTarget {
        FaultTarget::pod_in(&self.namespace, &self.name)
    }

    pub(super) fn is_part_of(&self, target: &FaultTarget) -> bool {
        match target {
            FaultTarget::Pod { namespace, name } => {
                *namespace == self.namespace && *name == self.name
            }
            FaultTarget::Node(node) => *node == self.node,
            _ => false,
        }
    }

    /// Whether the pod mounts this volume and has a running container.
    pub(super) fn is_using(&self, directory: &Path) -> bool {
        let is_running = |phase: &Arc<Mutex<Phase>>| *phase.lock() == Phase::Running;
        self.volumes.lock().contains(directory) && self.containers.lock().values().any(is_running)
    }

    /// Keeps the running containers from changing any more files.
    pub(super) fn crash(&self) {
        for phase in self.containers.lock().values() {
            let mut phase = phase.lock();
            if *phase == Phase::Running {
                *phase = Phase::Crashed;
            }
        }
    }

    fn is_disk_full(&self) -> bool {
        let state = self.shared.state.lock();
        state.faults.values().any(
            |fault| matches!(fault, WorkloadFault::DiskFull(target) if self.is_part_of(target)),
        )
    }

    /// Draws the milliseconds that faults add to a sync of a replicated volume.
    fn replication_millis(&self) -> u64 {
        let mut state = self.shared.state.lock();
        let State { faults, rng, .. } = &mut *state;
        let delays = faults.values().map(|fault| match fault {
            WorkloadFault::StoreLatency { target, jitter } if self.is_part_of(target) => {
                rng.below(jitter.as_millis() as u64 + 1)
            }
            _ => 0,
        });
        delays.sum()
    }

    /// Decides whether a call has this mishap.
    fn draws(&self, mishap: Mishap) -> bool {
        let mut state = self.shared.state.lock();
        let State { faults, rng, .. } = &mut *state;
        faults.values().any(|fault| match (mishap, fault) {
            (Mishap::Error, WorkloadFault::DiskErrors { target, percent })
            | (Mishap::DroppedSync, WorkloadFault::SyncErrors { target, percent })
            | (Mishap::ShortWrite, WorkloadFault::ShortWrites { target, percent }) => {
                self.is_part_of(target) && rng.below(100) < u64::from(*percent)
            }
            _ => false,
        })
    }
}

/// A volume or the root, as one instance of a container has mounted it.
#[derive(Debug)]
struct Mount {
    pod: Arc<Pod>,
    phase: Arc<Mutex<Phase>>,
    backing: Backing,
}

#[derive(Debug)]
enum Backing {
    Root,
    Local(Arc<Volume>),
    Replicated(Arc<FileNames>),
}

impl Mount {
    fn is_replicated(&self) -> bool {
        matches!(self.backing, Backing::Replicated(_))
    }

    fn phase(&self) -> Result<Phase, Failure> {
        match *self.phase.lock() {
            Phase::Crashed => Err(Failure::Crashed),
            phase => Ok(phase),
        }
    }

    fn is_in_memory(&self) -> bool {
        matches!(&self.backing, Backing::Local(volume) if volume.medium == Medium::Memory)
    }

    fn check_faults(&self, change: FileChange<'_>) -> io::Result<()> {
        if self.pod.is_disk_full() && needs_space(change) {
            return Err(Failure::Full.into());
        }
        if matches!(change, FileChange::Write { .. }) && self.pod.draws(Mishap::Error) {
            return Err(Failure::Io.into());
        }
        Ok(())
    }

    /// Returns the volume's file names if its calls are reported.
    fn reported_names(&self) -> Option<&FileNames> {
        let is_reported = self.pod.shared.activity.is_observed()
            && !self.is_in_memory()
            && *self.phase.lock() == Phase::Running;
        match &self.backing {
            Backing::Local(volume) if is_reported => Some(&volume.names),
            Backing::Replicated(names) if is_reported => Some(names),
            _ => None,
        }
    }

    fn report(&self, file: Option<String>, operation: DiskOperation, result: &io::Result<()>) {
        let call = DiskCall {
            pod: self.pod.target(),
            file: file.unwrap_or_else(|| "a removed file".to_owned()),
            operation,
            has_failed: result.is_err(),
        };
        self.pod.shared.activity.report(|| Activity::Disk(call));
    }

    fn report_change(&self, names: &FileNames, change: FileChange<'_>, result: &io::Result<()>) {
        // Programs ask for names that exist or are missing as a matter of course.
        let routine = [io::ErrorKind::AlreadyExists, io::ErrorKind::NotFound];
        if let Err(error) = result
            && routine.contains(&error.kind())
        {
            return;
        }
        let name = |at: &Location| at.name.display().to_string();
        match change {
            FileChange::Write {
                before,
                offset,
                bytes,
                ..
            } => {
                let write = DiskOperation::Write {
                    offset,
                    bytes: bytes.len(),
                };
                self.report(names.name_of(before), write, result);
            }
            FileChange::Resize { before, length, .. } => {
                let truncation = DiskOperation::Truncate { length };
                self.report(names.name_of(before), truncation, result);
            }
            FileChange::Add(at, _) => {
                names.learn_name(at);
                self.report(Some(name(at)), DiskOperation::Create, result);
            }
            FileChange::Rename { from, to } => {
                names.learn_name(to);
                let rename = DiskOperation::Rename { to: name(to) };
                self.report(Some(name(from)), rename, result);
            }
            FileChange::Remove(at) => self.report(Some(name(at)), DiskOperation::Remove, result),
        }
    }

    fn make_change(&self, change: FileChange<'_>, perform: Perform<'_>) -> io::Result<()> {
        let is_by_node = self.phase()? == Phase::Created;
        if self.is_in_memory() {
            return perform();
        }
        if !is_by_node {
            self.check_faults(change)?;
        }
        let Backing::Local(volume) = &self.backing else {
            return perform();
        };
        volume.change(self.pod.shared.now(), change, perform)?;
        // A crash must not take away a directory that the node has just mounted.
        if is_by_node {
            volume.commit_journal();
        }
        Ok(())
    }
}

impl Observer for Mount {
    fn change(&self, change: FileChange<'_>, perform: Perform<'_>) -> io::Result<()> {
        let result = self.make_change(change, perform);
        // A replicated volume creates the machine's files on demand, with inodes that were freed.
        if let Backing::Replicated(names) = &self.backing
            && matches!(change, FileChange::Remove(_) | FileChange::Rename { .. })
        {
            names.clear();
        }
        if let Some(names) = self.reported_names() {
            self.report_change(names, change, &result);
        }
        result
    }

    fn accepted_length(&self, offset: u64, length: usize) -> usize {
        // A write within one sector stays atomic.
        let first = SECTOR_BYTES - offset % SECTOR_BYTES;
        let boundaries = (length as u64).saturating_sub(first).div_ceil(SECTOR_BYTES);
        if boundaries == 0 || self.is_in_memory() || !self.pod.draws(Mishap::ShortWrite) {
            return length;
        }
        let sectors = self.pod.shared.state.lock().rng.below(boundaries);
        (first + sectors * SECTOR_BYTES) as usize
    }

    /// The machine's disk is never synced, because the files do not outlive the process.
    fn sync(&self, file: &File, perform: Perform<'_>) -> io::Result<()> {
        self.phase()?;
        if self.is_in_memory() {
            return Ok(());
        }
        let shared = &self.pod.shared;
        let found = Metadata::from_file(file)?;
        let drops_writes = self.pod.draws(Mishap::DroppedSync);
        let result = match &self.backing {
            _ if drops_writes || self.pod.draws(Mishap::Error) => Err(Failure::Io.into()),
            Backing::Local(volume) => {
                volume.sync(shared.now(), &found);
                Ok(())
            }
            Backing::Replicated(_) => perform(),
            Backing::Root => Ok(()),
        };
        if let Some(names) = self.reported_names() {
            self.report(names.name_of(&found), DiskOperation::Sync, &result);
        }
        if drops_writes && let Backing::Local(volume) = &self.backing {
            shared.report_losses(
                &self.pod.target(),
                volume.drop_writes(shared.now(), &found)?,
            );
        }
        result
    }

    fn access_failed(&self, file: Accessed<'_>) {
        let Some(names) = self.reported_names() else {
            return;
        };
        let name = match file {
            Accessed::Name(name) => Some(name.display().to_string()),
            Accessed::Open(file) => Metadata::from_file(file)
                .ok()
                .and_then(|found| names.name_of(&found)),
        };
        self.report(name, DiskOperation::Access, &Err(Failure::Io.into()));
    }

    fn sync_delay(&self) -> Duration {
        let is_replicated = self.is_replicated();
        if self.reported_names().is_some() {
            let pod = self.pod.target();
            self.pod
                .shared
                .activity
                .report(|| Activity::Syncing { pod, is_replicated });
        }
        let mut millis = self.pod.shared.state.lock().rng.below(SYNC_MILLIS_MAX);
        if is_replicated {
            millis += self.pod.replication_millis();
        }
        Duration::from_millis(1 + millis)
    }
}

/// Returns whether a change adds a name or makes a file longer.
fn needs_space(change: FileChange<'_>) -> bool {
    match change {
        FileChange::Write {
            before,
            offset,
            bytes,
            ..
        } => {
            let end = offset.saturating_add(bytes.len() as u64);
            !bytes.is_empty() && end > before.len()
        }
        FileChange::Resize { before, length, .. } => length > before.len(),
        FileChange::Add(..) => true,
        FileChange::Rename { .. } | FileChange::Remove(_) => false,
    }
}
