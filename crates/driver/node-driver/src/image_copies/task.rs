//! Performs the I/O for an [`ImageTask`], which decides whether a node fetches an image and from
//! where.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use coracle_api::cluster::images::ImageVersion;
use coracle_engine::member_controller::{DriverError, ImageSource, ImageTask, Resume};
use coracle_peers::transfer;
use coracle_runtime::budget::Guard;

use super::store::{Store, Work};
use super::{ImageReplicator, Node, Progress, ReplicationError, Requester, restored_file};

/// A fetch in progress.
struct Fetch<'a> {
    version: ImageVersion,
    store: &'a dyn Store,
    /// The archive that an import or a restore left for this version.
    backup: Option<PathBuf>,
    _slot: Guard,
}

impl ImageReplicator {
    /// Runs a task to completion. The caller must hold the name's lock.
    pub(super) async fn run_task(
        &self,
        name: &str,
        mut task: ImageTask,
        requester: &Requester,
    ) -> Result<(), ReplicationError> {
        let node = self.nodes.get(&self.link.node)?;
        let fetch = OnceLock::new();
        let begun = || fetch.get().expect("the task has begun a fetch");
        // The store of the node's current image, and the future that names the received one.
        let mut old_store = None;
        let mut naming = None;
        loop {
            task = match task {
                ImageTask::Done(result) => return result.map_err(ReplicationError::Task),
                ImageTask::Reconcile(update, resume) => {
                    self.resume(resume, self.run_reconcile(None, name, *update).await)
                }
                ImageTask::Verify(resume) => self.resume(resume, self.verify(name).await),
                ImageTask::Find(resume) => {
                    let found = self.find(&self.link.node, name).await;
                    let local = found.map(|found| {
                        let (store, local) = found.unzip();
                        old_store = store;
                        local
                    });
                    self.resume(resume, local)
                }
                ImageTask::BeginFetch(version, resume) => {
                    let new = Fetch::begin(&node, *version, requester).await;
                    let has_backup = new.map(|new| fetch.get_or_init(|| new).backup.is_some());
                    self.resume(resume, has_backup)
                }
                ImageTask::Receive(source, resume) => {
                    // The transfer is the only long step, and has changed nothing when it stops.
                    let receiving = self.receive(name, begun(), source);
                    let received = requester.owner.run(receiving).await?;
                    self.resume(resume, received.map(|work| naming = Some(work)))
                }
                ImageTask::NoteFetch(resume) => {
                    let checksum = begun().version.checksum.clone();
                    let noted = self
                        .with_notes(name, move |notes, name| notes.write(name, &checksum))
                        .await;
                    self.resume(resume, noted)
                }
                ImageTask::Install(resume) => {
                    let naming = naming.take().expect("the task has received the contents");
                    let installed = begun().install(name, naming, old_store.take()).await;
                    self.resume(resume, installed)
                }
            };
        }
    }

    fn resume<A>(&self, resume: Resume<A>, result: Result<A, ReplicationError>) -> ImageTask {
        resume.with(&self.link.replica.view(), result.map_err(DriverError::new))
    }

    /// Reads and verifies the contents, and returns the future that points the name at them.
    async fn receive<'a>(
        &self,
        name: &str,
        fetch: &'a Fetch<'_>,
        source: ImageSource,
    ) -> Result<Work<'a, ()>, ReplicationError> {
        let contents = match source {
            ImageSource::Node(node) => self.contents(&node, name, &fetch.version.checksum).await?,
            ImageSource::Backup => {
                let file = fetch.backup.clone().ok_or(ReplicationError::NotInBackup)?;
                transfer::written_by(|out| std::io::copy(&mut fs::File::open(file)?, out).map(drop))
            }
        };
        fetch.store.receive(&fetch.version, contents).await
    }
}

impl<'a> Fetch<'a> {
    /// Waits until the node may fetch one more image.
    async fn begin(
        node: &'a Node,
        version: ImageVersion,
        requester: &Requester,
    ) -> Result<Self, ReplicationError> {
        let store = node.store_for(&version).ok_or(ReplicationError::NoDocker)?;
        let on_queue = |queue| (requester.report)(Progress::Queued(queue));
        let slots = node.slots_for(&version);
        let slot = slots.slot(&requester.owner, version.size, on_queue).await?;
        let backup = node
            .directory
            .as_deref()
            .map(|directory| restored_file(directory, &version.checksum))
            .filter(|file| file.exists());
        Ok(Self {
            version,
            store: &**store,
            backup,
            _slot: slot,
        })
    }

    async fn install(
        &self,
        name: &str,
        naming: Work<'_, ()>,
        old_store: Option<Arc<dyn Store>>,
    ) -> Result<(), ReplicationError> {
        naming.await?;
        // The node looks for WebAssembly first, so an old module would hide a container image.
        if let Some(old_store) = old_store
            && self.store.stores_containers()
            && !old_store.stores_containers()
        {
            old_store.remove(name).await?;
        }
        Ok(())
    }
}
