//! Keeps the images of other members' pods on this node, so that a failover needs no registry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::images::CONTAINER_HANDLER;
use coracle_api::events::{EventRecord, EventType};
use coracle_api::resources::{NODES, PERSISTENT_VOLUMES, PODS, SECRETS};
use coracle_api::storage::{attribute, claim_attribute};
use coracle_api::typed::{Container, Pod};
use coracle_api::well_known::PLUGIN_LABEL;
use coracle_api::{Object, ObjectKey};
use coracle_base::Instant;
use coracle_controllers::{Watch, needed_host_path, obstacle_to_replacing};
use coracle_node::pull_logins;
use coracle_runtime::{Login, PullPolicy, RuntimeKind, canonical_image_name};
use coracle_scheduler::{NodeRuntimes, allows, lasting_claims};
use coracle_store::View;

use super::{
    Context, DriverError, MemberController, Requeue, Step, event_request, listed_image,
    member_names,
};

/// The most images that a node keeps for the pods of other nodes.
const STANDBY_IMAGES_MAX: usize = 100;
/// The pause between two passes, each of which reads the pods of all members.
const PAUSE: Duration = Duration::from_secs(2);
/// How often the node looks for removed images. Docker Engine does not report them.
const INTERVAL: Duration = Duration::from_mins(1);
/// The wait after a failed pull doubles from [`INTERVAL`] to this, because registries limit pulls.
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
        // A registry may have an unrelated image under the name of one that was built on a machine,
        // or into a host program.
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

/// A node lets a pod use a private image only if it has pulled it with that pod's login.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ImageKey {
    name: String,
    logins: Vec<Login>,
}

/// The driver's jobs.
#[derive(Debug)]
pub enum StandbyCall {
    /// Protects exactly these images from removal, and answers with the names of the missing ones.
    Keep(Vec<StandbyImage>),
    /// Gets an image, and answers with no names.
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
}

impl StandbyImages {
    /// The controller of the node with this name.
    pub fn new(node: String) -> Self {
        Self {
            node,
            fetches: BTreeMap::new(),
            is_keeping: false,
        }
    }

    fn wanted(&self, view: &View) -> Option<BTreeMap<ImageKey, StandbyImage>> {
        let mut others = member_names(view, &self.node);
        others.retain(|name| *name != self.node);
        others.first()?;
        let node = view.object(&ObjectKey::new(NODES, "", &self.node))?;
        let runtimes = NodeRuntimes::of(node)?;
        let mut workloads: BTreeMap<_, Vec<&Arc<Object>>> = BTreeMap::new();
        for pod in others
            .iter()
            .flat_map(|name| view.indexed(&PODS, "spec.nodeName", name))
        {
            if let Some(owner) = pod.metadata().controller().filter(|_| is_serving(pod)) {
                workloads.entry(&owner.uid).or_default().push(pod);
            }
        }
        let mut wanted = BTreeMap::new();
        for replicas in workloads.values() {
            let object = replicas[0];
            if !can_move(view, object) || !allows(node, object) {
                continue;
            }
            let value = object.value(None);
            let pod = Pod(&value);
            let containers = pod.spec().init_and_main_containers();
            for image in
                containers.filter_map(|it| StandbyImage::of(view, object, pod, it, &runtimes))
            {
                if wanted.len() == STANDBY_IMAGES_MAX {
                    return Some(wanted);
                }
                let nodes = replicas.iter().map(|pod| pod.attribute("spec.nodeName"));
                let image: &mut StandbyImage = wanted.entry(image.key()).or_insert(image);
                image.nodes.extend(nodes.map(str::to_owned));
            }
        }
        Some(wanted)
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
        let next_image = || Step::end(Requeue::After(Duration::ZERO));
        let Some(error) = error.filter(|_| last_failure.is_none()) else {
            return next_image();
        };
        let message = format!(
            "Node {} cannot get image {} ahead of a failover: {error}",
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
            Some(request) => Step::request(request, move |_, _, _| next_image()),
            None => next_image(),
        }
    }
}

/// Whether a pod is a lasting replica. Plugins are left out: a host may have thousands, and their
/// images come from no registry.
fn is_serving(pod: &Object) -> bool {
    let owner = pod.metadata().controller();
    pod.attribute("status.phase") == "Running"
        && !pod.is_terminating()
        && owner.is_some_and(|owner| !matches!(owner.kind.as_str(), "Job" | "DaemonSet"))
        && !pod.metadata().labels.contains_key(PLUGIN_LABEL)
}

fn can_move(view: &View, pod: &Object) -> bool {
    let is_local = |claim: &ObjectKey| {
        view.indexed(
            &PERSISTENT_VOLUMES,
            attribute::CLAIM,
            &claim_attribute(claim),
        )
        .any(|volume| !volume.attribute(attribute::NODE).is_empty())
    };
    obstacle_to_replacing(view, pod).is_none()
        && needed_host_path(pod).is_none()
        && !lasting_claims(view, pod).iter().any(is_local)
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
