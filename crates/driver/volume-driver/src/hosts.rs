//! The volume hosts of a process's nodes.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_engine::membership::life_cycle::Unsaved;
use coracle_member_handle::reconciler::Reconciler;
use coracle_volume::Volumes;
use parking_lot::{Mutex, RwLock};
use tempfile::TempDir;

use crate::{VirtualVolumes, VolumeHost};

/// Lets other parts of the process look up each node's host by the node's name.
#[derive(Debug, Default)]
pub struct VolumeHosts {
    hosts: RwLock<BTreeMap<String, Arc<VolumeHost>>>,
    /// Holds the copies of a cluster in memory. Like its log, they outlast a member's restart.
    temporary: Mutex<Option<TempDir>>,
    /// Empty unless time is virtual.
    pub virtual_time: Arc<VirtualVolumes>,
}

impl VolumeHosts {
    /// Returns the host of a running node of this process. A worker has none, and neither has a
    /// node under virtual time.
    pub fn of(&self, node: &str) -> Option<Arc<VolumeHost>> {
        self.hosts.read().get(node).cloned()
    }

    /// Returns the volumes of a running node of this process, on either clock.
    pub fn volumes_of(&self, node: &str) -> Option<Arc<dyn Volumes>> {
        match self.of(node) {
            Some(host) => Some(host),
            None => Some(self.virtual_time.of(node)?),
        }
    }

    /// Returns a directory on the disk that has those volumes.
    pub fn directory_of(&self, node: &str) -> Option<PathBuf> {
        match self.of(node) {
            Some(host) => Some(host.directory()),
            None => Some(self.virtual_time.of(node)?.directory()),
        }
    }

    /// Waits, for a limited time, until the changes that were not synced are durable. Call it
    /// before an orderly stop of all members.
    pub async fn flush(&self) -> Vec<Unsaved> {
        let hosts: Vec<Arc<VolumeHost>> = self.hosts.read().values().cloned().collect();
        let mut unsaved = Vec::new();
        for host in hosts {
            unsaved.extend(host.flush().await);
        }
        unsaved
    }

    /// Registers a host at once, and returns the task that runs it until its member stops.
    pub fn run(
        self: &Arc<Self>,
        host: Arc<VolumeHost>,
        reconciler: Reconciler,
    ) -> impl Future<Output = ()> + Send + use<> {
        let node = host.node.clone();
        self.hosts.write().insert(node, Arc::clone(&host));
        let registration = Registration {
            hosts: Arc::clone(self),
            host,
        };
        async move {
            registration.host.run(reconciler).await;
            drop(registration);
        }
    }

    /// Returns the directory that takes the place of a data directory for a cluster in memory.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created.
    pub fn temporary_directory(&self) -> io::Result<PathBuf> {
        let mut temporary = self.temporary.lock();
        let directory = match temporary.take() {
            Some(directory) => directory,
            None => TempDir::with_prefix("coracle-replicated-")?,
        };
        Ok(temporary.insert(directory).path().to_owned())
    }

    /// Deletes the copies of a cluster in memory. Call it after all members have stopped.
    pub fn remove_temporary_directory(&self) {
        let temporary = self.temporary.lock().take();
        if let Some(Err(error)) = temporary.map(TempDir::close) {
            tracing::warn!(%error, "cannot remove the temporary copies of volumes");
        }
    }
}

/// Ends a host's copies and unregisters it, also if its task is dropped or panics.
struct Registration {
    hosts: Arc<VolumeHosts>,
    host: Arc<VolumeHost>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.host.end();
        let mut hosts = self.hosts.hosts.write();
        // The node may have started again with another host.
        hosts.retain(|_, host| !Arc::ptr_eq(host, &self.host));
    }
}
