//! Keeps a node's imported images in line with the cluster's list, and gives each image a second
//! copy.
//!
//! [`ImageCopies`] decides when a node fetches an image that none of its pods needs. The tasks of
//! [`NodeImage`] do the work; the driver also runs one for each import, and before each pull.

mod entry;
mod room;
mod task;
mod unused;

use std::time::Duration;

use coracle_api::cluster::images::{
    ClusterImage, IMAGES, IMAGES_MAX, ImageCopy, ImageVersion, REMOVE_IMAGES,
};
use coracle_api::resources::NODES;
use coracle_api::typed::Node;
use coracle_api::{Attributes, Object, ObjectKey, Revision, canonical_json};
use coracle_base::{Instant, LookupMap};
use coracle_controllers::Watch;
use coracle_scheduler::NodeRuntimes;
use coracle_store::{Precondition, Transaction, View, Write};
use serde_json::json;

use super::{
    Context, DriverError, MemberController, Requeue, Step, member_names, trusted_nodes, workers,
};
use crate::MEMBERS;

pub use self::entry::{ReconcileImage, RemoveImage, StoreCall, StoreResult};
pub use self::room::{DisplacedImage, ImageSpace, UploadedImage, displaced_images};
pub use self::task::{ImageError, ImageSource, ImageTask, NodeImage, Resume};
pub use self::unused::{
    Import, ImportTimes, Imports, PluginImages, RemoveUnusedImages, needing_image, prunable_imports,
};

/// The delay between one node and the next in making a missing copy. A later node steps in only if
/// the nodes before it have failed.
const STAGGER: Duration = Duration::from_secs(30);
/// The wait after a failure. A transfer may be large, so it is longer than the queue's back-off.
const RETRY: Duration = Duration::from_secs(10);
/// How often a node compares a container image with the list. Docker Engine does not tell the node
/// when a user removes or rebuilds one.
const CONTAINER_INTERVAL: Duration = Duration::from_mins(5);

/// The image that a node has under a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalImage {
    pub version: ImageVersion,
    /// Whether the image may have come from a registry.
    pub is_pulled: bool,
}

/// Why a node compares an image with the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    /// The list or a node has changed.
    Watch,
    /// A pod on any node needs the image. Only then does an image from the node's Docker Engine
    /// enter the list.
    Pull,
    /// A user has just imported the image on this node.
    Import,
    /// The node has fetched the image from the cluster, and still has the note that
    /// [`ImageTask::NoteFetch`] wrote.
    Fetch,
}

/// The result of [`compare_image`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ImageStep {
    /// The list describes the node correctly.
    Nothing,
    /// Replaces the list's entry, or deletes it.
    Write(Option<Box<ClusterImage>>),
    /// Removes the node's copy. Then the node compares again.
    Remove,
}

/// Returns the cluster's entry for a canonical image name, unless it is marked as removed.
pub fn listed_image(view: &View, name: &str) -> Option<ClusterImage> {
    ClusterImage::of(view.object(&ClusterImage::key(name))?).filter(|image| !image.is_removed)
}

/// Compares a node's image of a canonical name with the cluster's list, and decides what must
/// change: the list's entry, the node's copy, or nothing.
pub(super) fn compare_image(
    context: Context<'_>,
    name: &str,
    node: &str,
    local: Option<&LocalImage>,
    trigger: Trigger,
) -> ImageStep {
    let before = context
        .view
        .object(&ClusterImage::key(name))
        .and_then(|object| ClusterImage::of(object));
    let mut entry = before.clone();
    let recorded = before.as_ref().and_then(|entry| entry.copies.get(node));
    // The list's record of this node's copy is valid only while the node still has those contents.
    let valid_copy =
        recorded.filter(|copy| local.is_some_and(|local| local.version.checksum == copy.checksum));
    if let Some(entry) = entry.as_mut().filter(|_| valid_copy.is_none()) {
        entry.copies.remove(node);
    }
    if let Some(LocalImage { version, is_pulled }) = local {
        let is_wasm = version.architecture.is_none();
        // A container image that appears without an import or a fetch was put into Docker Engine by
        // a user. A copy that is recorded as a user's is not removed with the cluster's image.
        let is_users = !is_wasm && matches!(trigger, Trigger::Watch | Trigger::Pull);
        let copy = ImageCopy {
            checksum: version.checksum.clone(),
            is_users,
        };
        let is_same = before
            .as_ref()
            .is_some_and(|entry| entry.version.checksum == version.checksum);
        // Docker Engine holds many unrelated images, so one enters the list only when a pod needs
        // it.
        let may_enter = is_wasm || trigger == Trigger::Pull;
        // A worker must not choose what other nodes run.
        let is_worker = workers(context.view).iter().any(|worker| worker == node);
        // Decide whether the node's image is a new version for the whole cluster, or just an
        // outdated copy. If the list records another checksum for this node, the image was replaced
        // here, so it is new. If the list has no record for this node, only the dates can tell.
        let is_new = match &before {
            _ if is_worker => false,
            _ if trigger == Trigger::Import => true,
            _ if *is_pulled || trigger == Trigger::Fetch => false,
            None => may_enter,
            Some(entry) if entry.is_removed && !is_wasm => {
                may_enter && valid_copy.is_none_or(|copy| copy.is_users)
            }
            Some(entry) if entry.is_removed => {
                version.created > entry.since && valid_copy.is_none()
            }
            Some(entry) => {
                !is_same
                    && valid_copy.is_none()
                    && (recorded.is_some() || version.created > entry.since)
            }
        };
        match &mut entry {
            _ if is_new => {
                let mut copies = entry.take().map_or_default(|entry| entry.copies);
                copies.insert(node.to_owned(), copy);
                let since = if is_users {
                    version.created
                } else {
                    context.now.wall
                };
                entry = Some(ClusterImage {
                    version: version.clone(),
                    since,
                    is_built: is_users,
                    is_removed: false,
                    copies,
                });
            }
            Some(entry) if entry.is_removed => {
                let is_clusters = trigger == Trigger::Fetch || (is_same && !is_pulled && !is_users);
                if valid_copy.map_or(is_clusters, |copy| !copy.is_users) {
                    return ImageStep::Remove;
                }
                entry.copies.remove(node);
            }
            // The user has pushed the image, so its registry serves it from now on.
            Some(entry)
                if !is_worker
                    && entry.is_built
                    && *is_pulled
                    && is_same
                    && is_users
                    && valid_copy.is_none_or(|copy| copy.is_users) =>
            {
                entry.is_removed = true;
            }
            Some(entry) if valid_copy.is_none() && (is_same || trigger == Trigger::Fetch) => {
                entry.copies.insert(node.to_owned(), copy);
            }
            // The image was removed before the node could list its copy.
            None if trigger == Trigger::Fetch && !is_worker => return ImageStep::Remove,
            _ => {}
        }
    }
    if let Some(removed) = entry.as_mut().filter(|entry| entry.is_removed) {
        let members = member_names(context.view, node);
        removed.copies.retain(|node, _| members.contains(node));
    }
    // A removed entry stays until every node has dropped its copy.
    let entry = entry.filter(|entry| !entry.is_removed || !entry.copies.is_empty());
    if entry == before {
        ImageStep::Nothing
    } else {
        ImageStep::Write(entry.map(Box::new))
    }
}

/// The cluster's list of images has no room for another entry.
#[derive(Debug, thiserror::Error)]
#[error("the cluster has {IMAGES_MAX} imported images already; {REMOVE_IMAGES}")]
pub(crate) struct TooManyImages;

/// The transaction that writes or deletes the entry of a canonical name, unless it has changed
/// since the view.
///
/// # Errors
///
/// Fails if the list is full.
pub(crate) fn write_image(
    view: &View,
    name: &str,
    entry: Option<&ClusterImage>,
) -> Result<Transaction, TooManyImages> {
    let key = ClusterImage::key(name);
    let precondition = match view.object(&key) {
        Some(before) => Precondition::At(key.clone(), before.revision()),
        None if view.count(&IMAGES, None) < IMAGES_MAX => Precondition::Absent(key.clone()),
        None => return Err(TooManyImages),
    };
    let write = match entry {
        Some(entry) => {
            let body =
                canonical_json(&json!({"metadata": {"name": &*key.name}, "spec": entry})).into();
            Write::Put {
                key,
                body,
                attributes: Attributes::new(),
            }
        }
        None => Write::Delete { key },
    };
    Ok(Transaction {
        preconditions: vec![precondition],
        writes: vec![write],
        ..Transaction::default()
    })
}

/// The driver's job for one image: run [`NodeImage::maintain`], and report the reason if it fails.
#[derive(Debug, PartialEq, Eq)]
pub struct ImageCall {
    /// The canonical name.
    pub name: String,
    /// Whether the node then fetches the current contents, if it lacks them.
    pub fetch: bool,
    /// Whether the entry has changed, so that the node's waiting containers pull again.
    pub wake: bool,
}

/// The controller of one node's copies.
#[derive(Debug)]
pub struct ImageCopies {
    node: String,
    /// For each entry, the revision at its last reconcile, and since when this node has been
    /// waiting to fetch it.
    seen: LookupMap<ObjectKey, (Revision, Option<Instant>)>,
}

impl ImageCopies {
    /// How many ready nodes keep each image, so that it survives the loss of one.
    pub const WANTED: usize = 2;

    /// The controller of the node with this name.
    pub fn new(node: String) -> Self {
        Self {
            node,
            seen: LookupMap::default(),
        }
    }

    /// Returns how long an image may lack a copy before this node fetches it, or `None` if this
    /// node need not.
    fn fetch_delay(&self, view: &View, entry: &ClusterImage) -> Option<Duration> {
        let able = trusted_nodes(view, &self.node)
            .into_iter()
            .filter(|(_, runtimes)| runtimes.runs(&entry.version));
        let (holders, others): (Vec<_>, Vec<_>) =
            able.partition(|(node, _)| entry.holders().any(|one| one == node));
        let rank = others
            .iter()
            .position(|(node, _)| *node == self.node)
            .filter(|_| !entry.is_removed)?;
        if entry
            .copies
            .get(&self.node)
            .is_some_and(|outdated| !outdated.is_users)
        {
            return Some(Duration::ZERO);
        }
        let missing = Self::WANTED
            .checked_sub(holders.len())
            .filter(|missing| *missing > 0)?;
        // The first `missing` nodes fetch at once. The rest wait their turn, in case those fail.
        Some(STAGGER * (rank + 1).saturating_sub(missing) as u32)
    }
}

fn all_images(view: &View) -> Vec<ObjectKey> {
    view.list(&IMAGES, None)
        .map(|image| image.key().clone())
        .collect()
}

/// Whether an update of a Node may change which nodes should keep an image. Most do not, and the
/// list may have thousands of images.
fn affects_copies(old: &Object, new: &Object) -> bool {
    let is_ready = |node: &Object| Node(&node.value(None)).is_ready();
    let runtimes = NodeRuntimes::of(new);
    NodeRuntimes::of(old) != runtimes || (runtimes.is_some() && is_ready(old) != is_ready(new))
}

impl MemberController for ImageCopies {
    const NAME: &'static str = "image-copies";
    type Call = ImageCall;
    type CallResult = Result<(), DriverError>;

    fn watches() -> Vec<Watch> {
        let nodes = Watch::of(NODES, |view, node| {
            // Thousands of fake nodes may change at once, and they keep no images.
            if view.count(&IMAGES, None) > 0 && NodeRuntimes::of(node).is_some() {
                all_images(view)
            } else {
                Vec::new()
            }
        });
        vec![
            Watch::own(IMAGES),
            Watch::of(MEMBERS, |view, _| all_images(view)),
            nodes.when(affects_copies),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Step<Self> {
        let before = self.seen.remove(key);
        let now = context.now.mono;
        let mut wait = None;
        let mut wake = false;
        let mut is_container = false;
        if let Some(object) = context.view.object(key) {
            let entry = ClusterImage::of(object);
            let entry = entry.as_ref();
            let fetch_delay = entry.and_then(|entry| self.fetch_delay(context.view, entry));
            let since = fetch_delay.map(|_| before.and_then(|(_, since)| since).unwrap_or(now));
            wait = fetch_delay
                .zip(since)
                .map(|(fetch_delay, since)| (since + fetch_delay).saturating_since(now));
            is_container = entry.is_some_and(|entry| entry.version.architecture.is_some());
            let is_held = entry.is_some_and(|entry| entry.holders().any(|it| it == self.node));
            wake = match before {
                Some((revision, _)) => revision != object.revision(),
                // This is the first reconcile of the entry. If the node holds the image, it either
                // had it at its start, or the import has already woken the waiting containers.
                // Waking looks at all pods, so a start must not do it for every image.
                None => is_container || !is_held,
            };
            self.seen.insert(key.clone(), (object.revision(), since));
        }
        let requeue = match wait {
            // A fetch succeeds even if the node cannot list its copy, so look again.
            Some(wait) if wait.is_zero() => Requeue::After(STAGGER),
            Some(wait) => Requeue::After(wait),
            None if is_container => Requeue::After(CONTAINER_INTERVAL),
            None => Requeue::OnChange,
        };
        let name = ClusterImage::name_in(key);
        let call = ImageCall {
            name: name.clone(),
            fetch: wait == Some(Duration::ZERO),
            wake,
        };
        Step::<Self>::call(call, move |_, _, result| match result {
            Ok(()) => Step::end(requeue),
            Err(error) => {
                tracing::info!(
                    image = name,
                    %error,
                    "the node's copy of an image is not up to date"
                );
                Step::end(Requeue::After(RETRY))
            }
        })
    }
}
