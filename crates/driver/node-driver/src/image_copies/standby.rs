//! The I/O of [`StandbyImages`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::resources::NODES;
use coracle_api::typed::Node as NodeObject;
use coracle_engine::member_controller::{
    DriverError, ImageCall, StandbyCall, StandbyImage, StandbyImages,
};
use coracle_member_handle::reconciler::Reconciler;
use coracle_runtime::budget::Owner;
use coracle_runtime::{
    ImageError, PullId, PullPolicy, Runtime, RuntimeCommand, RuntimeEvent, RuntimeKind,
    canonical_image_name,
};
use futures_util::{TryFutureExt as _, stream};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::{ImageNodes, ImageReplicator, Node, ReplicationError};

/// The free space below which a node fetches no image that its own pods don't need. It is above the
/// level at which the node removes unused images.
const FREE_BYTES_MIN: u64 = 5 << 30;
/// How long a pull may keep the other images waiting. A later attempt reuses its complete layers.
const PULL_TIMEOUT: Duration = Duration::from_mins(30);
/// How long after a pod has left a node its replacement may still be starting.
const FAILOVER_WINDOW: Duration = Duration::from_mins(3);

/// A node's pulls for the pods of other nodes.
#[derive(Debug, Default)]
pub(super) struct Standby {
    pulls: u64,
    pending: Option<PendingPull>,
    /// The pulled images, by canonical name.
    pulled: BTreeMap<String, Pulled>,
}

#[derive(Debug)]
struct PendingPull {
    id: PullId,
    /// Takes the image's ID.
    reply: oneshot::Sender<Result<String, ImageError>>,
}

#[derive(Debug)]
struct Pulled {
    id: String,
    /// When each other node was last seen running this version.
    users: BTreeMap<String, Instant>,
}

impl Standby {
    fn note_users(&mut self, images: &[StandbyImage]) {
        self.pulled.retain(|name, pulled| {
            pulled
                .users
                .retain(|_, seen| seen.elapsed() < FAILOVER_WINDOW);
            let same = images
                .iter()
                .filter(|it| it.name == *name && is_same(&it.id, &pulled.id));
            let nodes = same.flat_map(|image| &image.nodes);
            pulled
                .users
                .extend(nodes.map(|node| (node.clone(), Instant::now())));
            !pulled.users.is_empty()
        });
    }
}

/// Compares the digests of two image IDs. Their repositories may be spelled differently.
fn is_same(a: &str, b: &str) -> bool {
    a.rsplit('@').next() == b.rsplit('@').next()
}

impl ImageNodes {
    /// Finishes a standby pull if this is its result. The node's agent ignores such events.
    pub(crate) fn observe(&self, node: &str, event: &RuntimeEvent) {
        if let RuntimeEvent::ImageReady { pull, result, .. } = event
            && let Ok(node) = self.get(node)
            && let Some(pending) = node.standby.lock().pending.take_if(|it| it.id == *pull)
        {
            // The receiver is gone if the pull has timed out.
            let _ = pending.reply.send(result.clone().map(|info| info.id));
        }
    }
}

impl Node {
    /// Returns the image's ID.
    async fn pull(
        &self,
        runtime: &dyn Runtime,
        image: &StandbyImage,
        policy: PullPolicy,
    ) -> Result<String, ReplicationError> {
        let (reply, result) = oneshot::channel();
        let pull = {
            let mut standby = self.standby.lock();
            standby.pulls += 1;
            // The agent counts its own pulls up from zero.
            let id = PullId(u64::MAX - standby.pulls);
            standby.pending = Some(PendingPull { id, reply });
            id
        };
        let owner = Owner::pod(&image.pod.key().namespace, &image.pod.key().name);
        runtime.command(RuntimeCommand::PullImage {
            pull,
            owner: owner.clone(),
            image: image.name.clone(),
            policy,
            logins: image.logins.clone(),
            runtime: Some(image.runtime),
        });
        let result = timeout(PULL_TIMEOUT, result).await;
        owner.end();
        let cause = match result {
            Ok(Ok(Ok(id))) => return Ok(id),
            Ok(Ok(Err(ImageError::Pull(cause) | ImageError::OtherKind(_, cause)))) => cause,
            _ => "the pull did not finish".to_owned(),
        };
        Err(ReplicationError::Pull(cause))
    }

    fn is_low_on_disk(&self) -> bool {
        let directories = self.stores.iter().filter_map(|store| store.directory());
        directories
            .chain(self.directory.clone())
            .filter_map(|directory| coracle_os::disk::space(&directory).ok())
            .any(|space| space.bytes.available < FREE_BYTES_MIN.min(space.bytes.capacity / 4))
    }
}

impl ImageReplicator {
    /// Keeps the images of the other members' pods, until this member stops. `runtime` returns that
    /// of its node.
    pub async fn run_standby(
        self,
        reconciler: Reconciler,
        runtime: impl Fn() -> Option<Arc<dyn Runtime>>,
    ) {
        let controller = StandbyImages::new(self.link.node.clone());
        let call = |call| self.standby_call(call, runtime()).map_err(DriverError::new);
        reconciler.run(controller, stream::empty(), call).await;
    }

    /// Whether this node has the version of an image that ran on a node that has just been lost, or
    /// is stopping. A replacement starts with that version, without asking the registry.
    pub(crate) fn is_failing_over(&self, image: &str) -> bool {
        let (Ok(node), Ok(name)) = (self.nodes.get(&self.link.node), canonical_image_name(image))
        else {
            return false;
        };
        let view = self.link.replica.view();
        let is_down = |user: &str| {
            self.link.remote.is_unresponsive(user)
                || view
                    .object(&ObjectKey::new(NODES, "", user))
                    .is_none_or(|node| {
                        let node = node.value(None);
                        !NodeObject(&node).is_ready() || NodeObject(&node).is_stopping()
                    })
        };
        let standby = node.standby.lock();
        let mut users = standby
            .pulled
            .get(&name)
            .into_iter()
            .flat_map(|it| &it.users);
        users.any(|(user, seen)| seen.elapsed() < FAILOVER_WINDOW && is_down(user))
    }

    async fn standby_call(
        &self,
        call: StandbyCall,
        runtime: Option<Arc<dyn Runtime>>,
    ) -> Result<BTreeSet<String>, ReplicationError> {
        let node = self.nodes.get(&self.link.node)?;
        match call {
            StandbyCall::Keep(images) => keep(&node, &images).await,
            StandbyCall::Fetch(image) => {
                let runtime = runtime.ok_or(ReplicationError::NodeNotRunning)?;
                self.fetch_ahead(&node, &*runtime, &image).await?;
                Ok(BTreeSet::new())
            }
        }
    }

    async fn fetch_ahead(
        &self,
        node: &Arc<Node>,
        runtime: &dyn Runtime,
        image: &StandbyImage,
    ) -> Result<(), ReplicationError> {
        let measured = Arc::clone(node);
        let is_low = self.blocking(move || measured.is_low_on_disk()).await?;
        if is_low && self.find(&self.link.node, &image.name).await?.is_none() {
            return Err(ReplicationError::LowDisk);
        }
        let Some(policy) = image.policy else {
            let copy = ImageCall {
                name: image.name.clone(),
                fetch: true,
                wake: false,
            };
            return self.call(copy).await;
        };
        let mut id = node.pull(runtime, image, PullPolicy::IfNotPresent).await?;
        if policy == PullPolicy::Always && !is_same(&id, &image.id) && !is_low {
            id = node.pull(runtime, image, policy).await?;
        }
        let users = BTreeMap::new();
        node.standby
            .lock()
            .pulled
            .insert(image.name.clone(), Pulled { id, users });
        Ok(())
    }
}

/// Pins and compiles the images that the node has, and returns the names of the others.
async fn keep(node: &Node, images: &[StandbyImage]) -> Result<BTreeSet<String>, ReplicationError> {
    node.standby.lock().note_users(images);
    let mut missing = BTreeSet::new();
    for store in &node.stores {
        let mut digests = BTreeSet::new();
        for image in images {
            if store.stores_containers() != (image.runtime == RuntimeKind::Container) {
                continue;
            }
            match store.find(&image.name).await? {
                Some(found) => {
                    digests.insert(found.version.digest);
                    store.prepare(&image.name).await?;
                }
                None => _ = missing.insert(image.name.clone()),
            }
        }
        store.pin(digests).await?;
    }
    Ok(missing)
}
