//! The containers on the members' nodes. Each appends records to its pod's volume for as long as it
//! runs, and syncs the volume after some of them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use coracle_api::Uid;
use coracle_runtime::{ContainerId, RuntimeCommand, RuntimeError, RuntimeEvent, VolumeSource};

use super::{IoError, enforce};
use crate::data_directory::DataDirectory;
use crate::invariants::volume_writers;
use crate::world::World;
use crate::world::task::Process;
use crate::{Class, Mutation};

/// The longest pause between two writes of a container.
const PAUSE_MICROS_MAX: u64 = 1_500_000;

/// The mounts and the running containers of all members.
#[derive(Debug, Default)]
pub(super) struct Writers {
    /// The directory that each pod has mounted.
    mounts: BTreeMap<Uid, PathBuf>,
    running: BTreeMap<ContainerId, Writer>,
}

#[derive(Clone, Debug)]
struct Writer {
    process: Process,
    volume: String,
    /// The directory that the container opened at its start.
    inode: u64,
}

impl Writers {
    pub(super) fn stop_all(&mut self, member: usize) {
        self.running
            .retain(|_, writer| writer.process.member != member);
    }
}

impl World {
    /// Mounts a directory for a pod on a member's node. Returns the runtime's event if that fails.
    pub(in crate::world) fn mount(
        &mut self,
        node: &str,
        command: &RuntimeCommand,
    ) -> Option<RuntimeEvent> {
        let RuntimeCommand::WriteVolume {
            pod,
            volume,
            source: VolumeSource::HostPath { path, .. },
        } = command
        else {
            return None;
        };
        let path = PathBuf::from(path);
        // Only data directories are simulated. Any other path exists on every machine.
        if !path.starts_with(DataDirectory::root("")) {
            return None;
        }
        let directory = self.storage.directories.get(node)?;
        if directory.volumes.contains_key(&path) {
            self.storage.writers.mounts.insert(pod.clone(), path);
            return None;
        }
        Some(RuntimeEvent::VolumeWritten {
            pod: pod.clone(),
            volume: volume.clone(),
            result: Err(RuntimeError::new(IoError::NotFound)),
        })
    }

    /// Starts and stops the writes of the containers on a member's node.
    pub(in crate::world) fn follow_containers(&mut self, node: &str, event: &RuntimeEvent) {
        let Some(m) = self.member_with(node) else {
            return;
        };
        self.follow_programs(m, event);
        match event {
            RuntimeEvent::ContainerStarted { id, result: Ok(()) } => self.start_writer(m, id),
            _ if self.has_mutation(Mutation::ExitReportedEarly) => {}
            RuntimeEvent::ContainerExited { id, .. } => {
                self.storage.writers.running.remove(id);
            }
            RuntimeEvent::SandboxRemoved { pod } => {
                self.storage.writers.mounts.remove(pod);
                self.storage.writers.running.retain(|id, _| id.pod != *pod);
            }
            _ => {}
        }
    }

    fn start_writer(&mut self, m: usize, id: &ContainerId) {
        let Some(path) = self.storage.writers.mounts.get(&id.pod).cloned() else {
            return;
        };
        let inode = self.directory_of(m).volumes.get(&path).map(|d| d.inode);
        let (Some(inode), Some(volume)) = (inode, path.file_name()) else {
            return;
        };
        let writer = Writer {
            process: self.process(m),
            volume: volume.display().to_string(),
            inode,
        };
        self.write_later(writer.process, id.clone());
        self.storage.writers.running.insert(id.clone(), writer);
    }

    fn write_later(&mut self, process: Process, id: ContainerId) {
        let pause = Duration::from_micros(self.storage.rng.below(PAUSE_MICROS_MAX));
        let label = format!("runs {id}");
        self.sleep_until(process, self.now.mono + pause, label, |world| {
            world.write_record(id);
        });
    }

    fn write_record(&mut self, id: ContainerId) {
        let Some(writer) = self.storage.writers.running.get(&id).cloned() else {
            return;
        };
        let m = writer.process.member;
        let directories = &self.storage.directories;
        let checked = volume_writers::check(&self.seen, directories, &writer.volume, writer.inode);
        enforce(checked);
        let record = self.storage.next_number();
        let syncs = self.storage.rng.below(2) == 0;
        let mut volumes = self.directory_of(m).volumes.values_mut();
        if let Some(directory) = volumes.find(|directory| directory.inode == writer.inode) {
            directory.records.push(record);
            if syncs {
                directory.synced = directory.records.len();
            }
            self.totals.add(Class::VolumeWrites, 1);
            self.storage.volume_copies.written(&writer.volume, record);
            if syncs {
                self.storage.volume_copies.synced(&writer.volume);
            }
        }
        self.write_later(writer.process, id);
    }
}
