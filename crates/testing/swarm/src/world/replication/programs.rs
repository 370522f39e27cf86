//! The users of replicated claims. Containers and databases append records to their claim's
//! journal, and sync most of them. A container writes one more on its stop signal, as Redis does.
//!
//! A container ignores errors, so it stays stuck unless the cluster gives it a working mount.

use std::time::Duration;

use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_api::{ObjectKey, Uid};
use coracle_runtime::{ContainerId, RuntimeError, RuntimeEvent};
use coracle_volume::copy::{Input, Output, SubmitError};
use coracle_volume::{
    BlockStore as _, FileError, InodeId, Name, NewInode, OpenError, Operation, OwnedName,
    Permissions, Piece, Tree,
};
use serde_json::Value;

use super::{CopyRun, Mount, Pods, Replication, RunningCopy};
use crate::Class;
use crate::invariants::journals::{Journal, Written};
use crate::world::World;
use crate::world::task::Process;

const JOURNAL: Name<'static> = Name {
    directory: InodeId::ROOT,
    name: b"journal",
};
/// The longest pause between two writes of a program.
const PAUSE_MICROS_MAX: u64 = 3_000_000;
/// How long after its stop signal a container saves. Its script must let it live that long.
const SAVE_DELAY: Duration = Duration::from_millis(990);

impl Replication {
    /// The committed records of a member's running copy.
    pub(crate) fn journal_on(&self, m: usize, volume: &str) -> Option<Journal> {
        let copy = &self.running[&self.run_of(m, volume)?];
        Some(self.read_journal(copy, copy.machine.committed_tree()))
    }

    /// The claims to which a member's containers write.
    pub(crate) fn claims_written_on(&self, m: usize) -> Vec<String> {
        let Some(Pods { mounts, writing }) = self.pods.get(&m) else {
            return Vec::new();
        };
        let used = writing.iter().filter_map(|id| mounts.get(&id.pod));
        used.map(|mount| mount.claim.clone()).collect()
    }

    fn read_journal(&self, copy: &RunningCopy, tree: &Tree) -> Journal {
        let Ok(file) = tree.lookup(JOURNAL) else {
            return Journal::new();
        };
        let blocks = &self.files[&copy.report.identity.store].disk.blocks;
        let mut bytes = vec![0; file.length as usize];
        let pieces = tree.read(file.inode, 0, bytes.len()).expect("it is a file");
        let read = |block, offset, buffer: &mut [u8]| blocks.read(block, offset, buffer);
        Piece::assemble(&pieces, &mut bytes, read).expect("a tree's blocks are on the disk");
        let (records, _) = bytes.as_chunks();
        records.iter().copied().map(u64::from_le_bytes).collect()
    }

    fn working_tree(&self, mount: &Mount) -> Result<&Tree, FileError> {
        let copy = self.running.get(&mount.run).ok_or(FileError::Fenced)?;
        copy.machine.working_tree(mount.session)
    }

    /// The mount of a container that is still running.
    fn mount_of(&self, m: usize, id: &ContainerId) -> Option<Mount> {
        let pods = self.pods.get(&m).filter(|pods| pods.writing.contains(id))?;
        pods.mounts.get(&id.pod).cloned()
    }
}

// The file system.
impl World {
    pub(super) fn mount_volume(
        &mut self,
        m: usize,
        volume: &str,
        epoch: u64,
        then: impl FnOnce(&mut Self, Result<Mount, OpenError>) + Send + 'static,
    ) {
        let Some(run) = self.replication.run_of(m, volume) else {
            return then(self, Err(OpenError::NoCopy));
        };
        let input = |wait| Input::Mount { wait, epoch };
        self.ask_copy(run, input, move |world, response| {
            let copy = world.replication.running.get_mut(&run);
            let (Some(copy), Some(Output::Mounted(_, session))) = (copy, response) else {
                return then(world, Err(OpenError::NoCopy));
            };
            let mount = session.map(|session| {
                copy.session = Some(session);
                Mount {
                    claim: copy.claim().to_owned(),
                    volume: copy.volume.clone(),
                    run,
                    session,
                    epoch,
                }
            });
            then(world, mount);
        });
    }

    fn change_files(&mut self, mount: &Mount, operation: Operation) -> Result<(), SubmitError> {
        let copy = self.replication.running.get_mut(&mount.run);
        let RunningCopy {
            machine, placed, ..
        } = copy.ok_or(FileError::Fenced)?;
        machine.submit(self.now, mount.session, operation, placed.capacity)?;
        self.set_copy_timer(mount.run);
        Ok(())
    }

    pub(super) fn remove_journal(&mut self, mount: &Mount) -> Result<(), SubmitError> {
        let name = journal_name();
        match self.change_files(mount, Operation::Unlink { name }) {
            Err(SubmitError::File(FileError::NotFound)) => Ok(()),
            result => result,
        }
    }

    pub(super) fn append(
        &mut self,
        mount: &Mount,
        records: &[u64],
    ) -> Result<Written, SubmitError> {
        if self
            .replication
            .working_tree(mount)?
            .lookup(JOURNAL)
            .is_err()
        {
            let create = Operation::Create {
                name: journal_name(),
                inode: NewInode::File,
                permissions: Permissions {
                    mode: 0o644,
                    uid: 0,
                    gid: 0,
                },
            };
            self.change_files(mount, create)?;
        }
        let file = self.replication.working_tree(mount)?.lookup(JOURNAL)?;
        let write = Operation::Write {
            inode: file.inode,
            offset: file.length,
            bytes: records.iter().copied().flat_map(u64::to_le_bytes).collect(),
        };
        self.change_files(mount, write)?;
        let copy = &self.replication.running[&mount.run];
        let tree = self.replication.working_tree(mount)?;
        Ok(Written {
            epoch: mount.epoch,
            journal: self.replication.read_journal(copy, tree),
        })
    }

    pub(super) fn sync_journal(
        &mut self,
        mount: &Mount,
        then: impl FnOnce(&mut Self, Result<(), FileError>) + Send + 'static,
    ) {
        let input = |wait| Input::Sync(wait, mount.session);
        self.ask_copy(mount.run, input, |world, response| match response {
            Some(Output::Done(_, result)) => then(world, result),
            _ => then(world, Err(FileError::Fenced)),
        });
    }
}

// The programs.
impl World {
    /// Mounts a volume for a pod, as a runtime does.
    pub(in crate::world) fn mount_for_pod(
        &mut self,
        m: usize,
        pod: Uid,
        volume: &str,
        epoch: u64,
        then: impl FnOnce(&mut Self, Result<(), RuntimeError>) + Send + 'static,
    ) {
        self.mount_volume(m, volume, epoch, move |world, mount| {
            let pods = world.replication.pods.entry(m).or_default();
            let result = mount.map(|mount| drop(pods.mounts.insert(pod, mount)));
            then(world, result.map_err(RuntimeError::new));
        });
    }

    /// Starts and stops the writes of the containers that have a replicated claim.
    pub(in crate::world) fn follow_programs(&mut self, m: usize, event: &RuntimeEvent) {
        let Some(pods) = self.replication.pods.get_mut(&m) else {
            return;
        };
        match event {
            RuntimeEvent::ContainerStarted { id, result: Ok(()) } => {
                pods.writing.insert(id.clone());
                self.run_program(self.process(m), id.clone());
            }
            RuntimeEvent::ContainerExited { id, .. } => drop(pods.writing.remove(id)),
            RuntimeEvent::SandboxRemoved { pod } => drop(pods.mounts.remove(pod)),
            _ => {}
        }
    }

    /// Lets a container write its last record. It leaves the sync to the node.
    pub(in crate::world) fn signal_program(&mut self, m: usize, id: &ContainerId) {
        if self.replication.mount_of(m, id).is_none() {
            return;
        }
        let id = id.clone();
        let due = self.now.mono + SAVE_DELAY;
        self.sleep_until(self.process(m), due, format!("saves {id}"), move |world| {
            if let Some(mount) = world.replication.mount_of(m, &id) {
                let record = world.replication.next_number();
                let saved = world.append(&mount, &[record]);
                world.replication.saves.insert(mount.claim, saved);
            }
        });
    }

    fn run_program(&mut self, process: Process, id: ContainerId) {
        if let Some(mount) = self.replication.mount_of(process.member, &id) {
            self.write_to_journal(&mount);
            self.after_a_pause(process, move |world| world.run_program(process, id));
        }
    }

    /// A database has no pod. Whichever node is its writer mounts it for each statement.
    pub(super) fn use_databases_later(&mut self, process: Process) {
        self.after_a_pause(process, move |world| {
            for run in world.replication.runs_on(process.member) {
                world.use_database(run);
            }
            world.use_databases_later(process);
        });
    }

    fn use_database(&mut self, run: CopyRun) {
        let copy = &self.replication.running[&run];
        let m = copy.process.member;
        let placement = &copy.placed.placement;
        let Some(view) = self.members[m].serving_view() else {
            return;
        };
        if placement.writer != Some(copy.report.identity.copy) {
            return;
        }
        let key = ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, "default", copy.claim());
        let claim = view.typed::<Value>(&key).unwrap_or_default();
        let key = ObjectKey::new(PERSISTENT_VOLUMES, "", &copy.volume);
        let volume = view.typed::<Value>(&key).unwrap_or_default();
        let is_open = PersistentVolume(&volume).unavailable_reason().is_none();
        if PersistentVolumeClaim(&claim).is_database() && is_open {
            self.mount_volume(m, &key.name, placement.epoch, |world, mount| {
                if let Ok(mount) = mount {
                    world.write_to_journal(&mount);
                }
            });
        }
    }

    fn after_a_pause(&mut self, process: Process, then: impl FnOnce(&mut Self) + Send + 'static) {
        let pause = Duration::from_micros(self.replication.rng.below(PAUSE_MICROS_MAX));
        self.sleep_until(process, self.now.mono + pause, "runs a program", then);
    }

    fn write_to_journal(&mut self, mount: &Mount) {
        let record = self.replication.next_number();
        let Ok(written) = self.append(mount, &[record]) else {
            return;
        };
        if self.replication.rng.below(4) == 0 {
            return;
        }
        let Mount { claim, volume, .. } = mount.clone();
        self.sync_journal(mount, move |world, synced| {
            if synced.is_ok() && !world.replication.replaced.contains(&volume) {
                world.totals.add(Class::ReplicatedSyncs, 1);
                world.promise(&claim, written);
            }
        });
    }

    /// Checks a write that must never be lost from now on.
    pub(crate) fn promise(&mut self, claim: &str, written: Written) {
        let promised = self.replication.promises.entry(claim.to_owned());
        if let Err(broken) = promised.or_default().acknowledge(claim, written) {
            panic!("{broken}");
        }
    }
}

fn journal_name() -> OwnedName {
    OwnedName {
        directory: JOURNAL.directory,
        name: JOURNAL.name.to_vec().into(),
    }
}
