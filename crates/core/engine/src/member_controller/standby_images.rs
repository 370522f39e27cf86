//! Keeps the images of other members' pods on this node, so that a failover needs no registry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::images::CONTAINER_HANDLER;
use coracle_api::events::{EventRecord, EventType};
use coracle_api::resources::{CRON_JOBS, NODES, PODS, SECRETS};
use coracle_api::typed::{Container, Node, Pod};
use coracle_api::well_known::PLUGIN_LABEL;
use coracle_api::{Object, ObjectKey};
use coracle_base::Instant;
use coracle_controllers::Watch;
use coracle_controllers::mobility::{Occasion, is_bound_to_data, reason_to_stay};
use coracle_node::pull_logins;
use coracle_runtime::{Login, PullPolicy, RuntimeKind, canonical_image_name};
use coracle_scheduler::{NodeRuntimes, allows};
use coracle_store::View;

use super::{
    Context, DriverError, MemberController, Requeue, Step, event_request, listed_image,
    member_names,
};

/// The most images that a node keeps for the pods of other nodes.
const STANDBY_IMAGES_MAX: usize = 100;
/// The bytes of memory that a node must have for each container image that it keeps. Protecting an
/// image takes a sleeping container, for which Docker Engine runs a process of about 10 MiB.
const MEMORY_PER_CONTAINER_IMAGE: i64 = 128 << 20;
/// The pause between two passes, each of which reads the pods of all members.
const PAUSE: Duration = Duration::from_secs(2);
/// How often the node looks for removed images. Docker Engine does not report them.
const INTERVAL: Duration = Duration::from_mins(1);
/// The longest wait after a failed pull. The wait starts at [`INTERVAL`] and doubles, because
/// registries limit the rate of pulls.
const RETRY_MAX: Duration = Duration::from_mins(30);

/// An image of a pod that could fail over to this node.
#[derive(Clone, Debug)]
pub struct StandbyImage {
    /// The canonical name.
    pub name: String,
    /// One of the pods that run it.
    pub pod: Arc<Object>,
    /// The nodes of all those pods.
    pub nodes: BTreeSet<String>,
    /// The `imageID` in the pod's status.
    pub id: String,
    /// The runtime that the pod uses for it.
    pub runtime: RuntimeKind,
    /// The pod's pull policy, or `None` if other members serve the image.
    pub policy: Option<PullPolicy>,
    /// The pod's logins for the registry.
    pub logins: Vec<Login>,
}

impl StandbyImage {
    /// Returns a container's image, unless this node cannot run it or has no source for it.
    fn of(
        view: &View,
        object: &Arc<Object>,
        pod: Pod<'_>,
        container: Container<'_>,
        own: &NodeRuntimes,
    ) -> Option<Self> {
        let name = canonical_image_name(container.image()).ok()?;
        let mut statuses = pod
            .status()
            .container_statuses()
            .chain(pod.status().init_container_statuses());
        let status = statuses.find(|status| status.name() == container.name())?;
        let (scheme, _) = status.container_id().split_once("://")?;
        let runtime = match scheme {
            CONTAINER_HANDLER if own.runs_containers() => RuntimeKind::Container,
            "wasmtime" => RuntimeKind::Wasm,
            _ => return None,
        };
        let policy = PullPolicy::of(Some(container.image_pull_policy()), container.image());
        // Pull only an image that the pod itself got from a registry. If it was built on a machine
        // or compiled into a host program, a registry may have an unrelated image of the same name.
        let is_from_registry = match runtime {
            RuntimeKind::Container => status.image_id().contains('@'),
            _ => container.image().contains('/'),
        };
        let policy = match listed_image(view, &name) {
            Some(listed) if own.runs(&listed.version) => None,
            None if is_from_registry && policy != PullPolicy::Never => Some(policy),
            _ => return None,
        };
        let namespace = &object.key().namespace;
        let secrets: Vec<_> = pod
            .spec()
            .image_pull_secrets()
            .filter_map(|secret| view.object(&ObjectKey::new(SECRETS, namespace, secret.name())))
            .collect();
        Some(Self {
            logins: pull_logins(namespace, &secrets, &name),
            name,
            pod: Arc::clone(object),
            nodes: BTreeSet::new(),
            id: status.image_id().to_owned(),
            runtime,
            policy,
        })
    }

    fn key(&self) -> ImageKey {
        ImageKey {
            name: self.name.clone(),
            logins: self.logins.clone(),
        }
    }
}

/// Identifies a standby image. The logins are part of the key, because a node lets a pod use a
/// private image only if it has pulled the image with that pod's login.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ImageKey {
    name: String,
    logins: Vec<Login>,
}

/// The images that a node should keep, within its limits.
#[derive(Debug, Default)]
struct Wanted {
    images: BTreeMap<ImageKey, StandbyImage>,
    /// How many more container images the node's memory allows.
    containers_left: i64,
    /// The first image for which there is no room.
    surplus: Option<StandbyImage>,
}

impl Wanted {
    fn on(node: Node<'_>) -> Self {
        let memory = node
            .status()
            .allocatable()
            .get("memory")
            .unwrap_or_default();
        Self {
            containers_left: memory.units() / MEMORY_PER_CONTAINER_IMAGE,
            ..Self::default()
        }
    }

    fn add(&mut self, image: StandbyImage) {
        let containers = i64::from(image.runtime == RuntimeKind::Container);
        if let Some(known) = self.images.get_mut(&image.key()) {
            known.nodes.extend(image.nodes);
        } else if self.images.len() < STANDBY_IMAGES_MAX && containers <= self.containers_left {
            self.containers_left -= containers;
            self.images.insert(image.key(), image);
        } else {
            self.surplus.get_or_insert(image);
        }
    }
}

/// The driver's jobs.
#[derive(Debug)]
pub enum StandbyCall {
    /// Protects exactly these images from removal, and answers with the names of the missing ones.
    Keep(Vec<StandbyImage>),
    /// Fetches an image. The result is an empty set.
    Fetch(Box<StandbyImage>),
}

/// The last fetch of an image.
#[derive(Debug)]
struct Fetch {
    /// The [`StandbyImage::id`] at that time.
    id: String,
    has_failed: bool,
    /// The wait before the same image is fetched again.
    backoff: Duration,
    at: Instant,
}

/// The controller of one full member's node. Its only key stands for all images.
#[derive(Debug)]
pub struct StandbyImages {
    node: String,
    fetches: BTreeMap<ImageKey, Fetch>,
    /// Whether the driver may be protecting any image.
    is_keeping: bool,
    /// The name of the last [`Wanted::surplus`] that got an Event.
    reported_surplus: Option<String>,
}

impl StandbyImages {
    /// The controller of the node with this name.
    pub fn new(node: String) -> Self {
        Self {
            node,
            fetches: BTreeMap::new(),
            is_keeping: false,
            reported_surplus: None,
        }
    }

    fn wanted(&self, view: &View) -> Option<Wanted> {
        let members = member_names(view, &self.node);
        if members.len() == 1 {
            return None;
        }
        let node = view.object(&ObjectKey::new(NODES, "", &self.node))?;
        let runtimes = NodeRuntimes::of(node)?;
        let mut workloads: BTreeMap<&ObjectKey, Vec<&Arc<Object>>> = BTreeMap::new();
        for pod in members
            .iter()
            .flat_map(|name| view.indexed(&PODS, "spec.nodeName", name))
        {
            if let Some(owner) = self.creator_of_successor(view, pod) {
                workloads.entry(owner.key()).or_default().push(pod);
            }
        }
        let mut wanted = Wanted::on(Node(&node.value(None)));
        for (owner, pods) in workloads {
            let newest = *pods
                .iter()
                .max_by_key(|pod| pod.metadata().creation_timestamp)?;
            if !may_need_another_node(view, owner, newest) || !allows(node, newest) {
                continue;
            }
            let value = newest.value(None);
            let pod = Pod(&value);
            let containers = pod.spec().init_and_main_containers();
            for mut image in
                containers.filter_map(|it| StandbyImage::of(view, newest, pod, it, &runtimes))
            {
                let nodes = pods.iter().map(|pod| pod.attribute("spec.nodeName"));
                image.nodes.extend(nodes.map(str::to_owned));
                wanted.add(image);
            }
        }
        Some(wanted)
    }

    /// Returns the controller that might create a successor of this pod on this node, and would
    /// then need the pod's images here.
    ///
    /// Plugins are left out, because a host may have thousands, and other members serve their
    /// images.
    fn creator_of_successor<'a>(&self, view: &'a View, pod: &'a Object) -> Option<&'a Object> {
        let owner = pod.metadata().controller()?;
        let phase = pod.attribute("status.phase");
        if phase == "Pending"
            || pod.is_terminating()
            || owner.kind == "DaemonSet"
            || pod.metadata().labels.contains_key(PLUGIN_LABEL)
        {
            return None;
        }
        // A CronJob counts even if its pod has finished or ran on this node, because nothing else
        // protects its images between runs.
        let workload = view.workload_of(pod);
        if workload.key().resource == CRON_JOBS {
            return Some(workload);
        }
        let owner: &Object = view.by_uid(&owner.uid)?;
        (phase == "Running" && pod.attribute("spec.nodeName") != self.node).then_some(owner)
    }

    fn is_due(&self, image: &StandbyImage, is_missing: bool, now: Instant) -> bool {
        self.fetches.get(&image.key()).is_none_or(|last| {
            let is_needed = is_missing || last.has_failed;
            last.id != image.id || (is_needed && last.at + last.backoff <= now)
        })
    }

    fn fetched(
        &mut self,
        context: Context<'_>,
        image: &StandbyImage,
        error: Option<DriverError>,
    ) -> Step<Self> {
        let last_failure = self
            .fetches
            .remove(&image.key())
            .filter(|last| last.has_failed);
        let backoff = match (&error, &last_failure) {
            (Some(_), Some(last)) => RETRY_MAX.min(last.backoff * 2),
            _ => INTERVAL,
        };
        let fetch = Fetch {
            id: image.id.clone(),
            has_failed: error.is_some(),
            backoff,
            at: context.now.mono,
        };
        self.fetches.insert(image.key(), fetch);
        match error.filter(|_| last_failure.is_none()) {
            Some(error) => self.warn(context, image, &error.to_string()),
            None => next_image(),
        }
    }

    fn warn(&self, context: Context<'_>, image: &StandbyImage, cause: &str) -> Step<Self> {
        let message = format!(
            "Node {} cannot get image {} ahead of a failover: {cause}",
            self.node, image.name
        );
        let uid = image.pod.metadata().uid.as_ref();
        let record = EventRecord::new(
            image.pod.key(),
            uid,
            EventType::Warning,
            "NoStandbyImage",
            message,
        );
        match event_request(Self::NAME, &self.node, &record, context.now) {
            Some(request) => Step::request(request, |_, _, _| next_image()),
            None => next_image(),
        }
    }
}

fn next_image() -> Step<StandbyImages> {
    Step::end(Requeue::After(Duration::ZERO))
}

fn may_need_another_node(view: &View, owner: &ObjectKey, pod: &Object) -> bool {
    // The next run of a CronJob gets a new pod, whatever becomes of this one.
    if owner.resource == CRON_JOBS {
        return !is_bound_to_data(view, pod);
    }
    let mut occasions = [Occasion::Loss, Occasion::Stop].into_iter();
    occasions.any(|occasion| reason_to_stay(view, pod, occasion).is_none())
}

impl MemberController for StandbyImages {
    const NAME: &'static str = "standby-images";
    type Call = StandbyCall;
    type CallResult = Result<BTreeSet<String>, DriverError>;

    fn watches() -> Vec<Watch> {
        [NODES, PODS]
            .map(|resource| Watch::of(resource, |_, _| vec![ObjectKey::new(PODS, "", "")]))
            .into()
    }

    fn reconcile(&mut self, context: Context<'_>, _: &ObjectKey) -> Step<Self> {
        let rest = || {
            Step::end(Requeue::Paced {
                rest: PAUSE,
                after: INTERVAL,
            })
        };
        let wanted = self.wanted(context.view).unwrap_or_default();
        if let Some(image) = &wanted.surplus
            && self.reported_surplus.as_ref() != Some(&image.name)
        {
            self.reported_surplus = Some(image.name.clone());
            let cause = format!("it keeps no more than its {} others", wanted.images.len());
            return self.warn(context, image, &cause);
        }
        let wanted = wanted.images;
        self.fetches.retain(|key, _| wanted.contains_key(key));
        if wanted.is_empty() && !self.is_keeping {
            return rest();
        }
        let keep = StandbyCall::Keep(wanted.values().cloned().collect());
        Step::<Self>::call(keep, move |this, context, missing| {
            this.is_keeping = !wanted.is_empty() || missing.is_err();
            let missing = missing.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot protect the images that a failover needs");
                BTreeSet::new()
            });
            let now = context.now.mono;
            let mut images = wanted.into_values();
            let Some(image) = images.find(|it| this.is_due(it, missing.contains(&it.name), now))
            else {
                return rest();
            };
            let fetch = StandbyCall::Fetch(Box::new(image.clone()));
            Step::<Self>::call(fetch, move |this, context, result| {
                this.fetched(context, &image, result.err())
            })
        })
    }
}
