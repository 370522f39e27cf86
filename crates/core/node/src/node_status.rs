//! Registers the Node object and patches it when something changes.
//!
//! A heartbeat is a [`crate::Output::Heartbeat`], not a write. The agent writes only transitions.

mod events;
mod followed;
mod object;
mod registration;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coracle_api::annotations::interfaces::{self, IMAGE_IMPORTS, ImageImports};
use coracle_api::cluster::images::{CONTAINER_IMAGES, PullOutcome};
use coracle_api::events::EventType;
use coracle_api::phrases::CONTAINERS_FAIL;
use coracle_api::typed::{Condition, Node, READY};
use coracle_api::well_known::CONTAINER_RUNTIME_UNHEALTHY;
use coracle_api::{Method, Object, Request, Response, Revision, UserInfo};
use coracle_base::{Backoff, Collect as _, Instant, Timestamp};
use coracle_runtime::{
    ImageError, ImageInfo, PullId, RuntimeError, RuntimeKind, canonical_image_name,
};
use serde_json::{Value, json};

pub(crate) use self::events::warn;
use self::events::{event, record};
pub(crate) use self::object::labels;
use self::object::{stale_labels, status};
use self::registration::Registration;
use crate::admission::is_extended;
use crate::context::{Context, Purpose};
use crate::{RuntimeFeature, reasons};

/// The initial and maximum backoff between attempts to reach the API server.
const RETRY_INITIAL: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// How long a node that was unreachable waits for its deleted pods to terminate. Its other pods
/// stay unready in the meantime.
const RETURN_WAIT: Duration = Duration::from_mins(1);
/// If the agent is stepped this late during [`RETURN_WAIT`], its process was probably paused. The
/// watch may then have missed more deletions, so the wait starts over.
const LATE: Duration = Duration::from_secs(2);

/// The maximum number of container images that a node publishes. Each name is under 512 bytes.
const CONTAINER_IMAGES_MAX: usize = 128;

/// The reason and the message of a pressure condition, and the reason of its transition's Event.
type ConditionText = [&'static str; 3];

/// The pressure condition types, each with its strings for `False` and for `True`.
const PRESSURES: [(&str, [ConditionText; 2]); 3] = [
    (
        "MemoryPressure",
        [
            [
                "KubeletHasSufficientMemory",
                "kubelet has sufficient memory available",
                "NodeHasSufficientMemory",
            ],
            [
                "KubeletHasInsufficientMemory",
                "kubelet has insufficient memory available",
                "NodeHasInsufficientMemory",
            ],
        ],
    ),
    (
        "DiskPressure",
        [
            [
                "KubeletHasNoDiskPressure",
                "kubelet has no disk pressure",
                "NodeHasNoDiskPressure",
            ],
            [
                "KubeletHasDiskPressure",
                "kubelet has disk pressure",
                "NodeHasDiskPressure",
            ],
        ],
    ),
    (
        "PIDPressure",
        [
            [
                "KubeletHasSufficientPID",
                "kubelet has sufficient PID available",
                "NodeHasSufficientPID",
            ],
            [
                "KubeletHasInsufficientPID",
                "kubelet has insufficient PID available",
                "NodeHasInsufficientPID",
            ],
        ],
    ),
];

/// The part of the agent that maintains the Node object.
#[derive(Debug)]
pub(crate) struct NodeReport {
    registration: Registration,
    /// The Ready value that the API server has, or `None` if it is unknown or the status needs to
    /// be sent again.
    acknowledged: Option<bool>,
    /// The pressure conditions that are true, each with the amounts that caused it.
    pressure: BTreeMap<&'static str, String>,
    in_flight: Option<Sent>,
    backoff: Backoff,
    /// The backoff after status writes that succeeded but had no effect.
    undone: Backoff,
    retry: Option<Instant>,
    /// Whether `retry` is due to an API server outage rather than a denial of this write.
    waits_for_server: bool,
    /// The status and last transition of the conditions in the API, by type.
    observed: BTreeMap<String, (String, Timestamp)>,
    /// The revision of the last response. Earlier watch events are stale.
    revision: Revision,
    /// The revision of the last watch event.
    watched: Revision,
    returning: Option<Returning>,
    /// The absence that the node announces.
    absence: Option<Absence>,
    /// The absence that the Node in the API is marked with. The mark may be left over from before
    /// this agent started.
    observed_absence: Option<Absence>,
    /// The health of each external runtime: its version, or why it is unavailable.
    runtimes: BTreeMap<RuntimeKind, Result<String, RuntimeError>>,
    /// Whether containers can mount replicated volumes, if the runtime has said so.
    fuse: Option<Result<(), RuntimeError>>,
    /// Whether the memory limits of containers are enforced, if the runtime has said so.
    limits_memory: Option<bool>,
    /// Whether any of these three has changed since the status was last sent.
    has_runtime_news: bool,
    /// Whether the Node still has a condition about a failing container runtime, although the node
    /// now runs without Docker Engine.
    has_obsolete_failure: bool,
    /// The patch that aligns `allocatable` with `capacity` for extended resources that clients
    /// advertise.
    advertised: BTreeMap<String, Value>,
    /// The status fields that are missing from a Node that the agent [follows](NodeConfig::follow),
    /// or null if none are.
    unstated: Value,
    /// Whether the Node's labels or annotations need another update.
    has_new_metadata: bool,
    /// The canonical names of the images that pulls have shown to be container images, oldest
    /// first.
    container_images: VecDeque<(String, PullOutcome)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sent {
    Creation,
    Metadata,
    HeartbeatTime,
    Status {
        ready: bool,
    },
    /// A write that was sent before the cluster was recovered. The recovery may have undone it, so
    /// its response is ignored.
    BeforeRecovery,
}

/// The state of a node that has reconnected while its Ready condition is `Unknown`. The control
/// plane may have deleted and replaced some of its pods, and the node waits for those to terminate
/// before it reports Ready.
#[derive(Debug)]
struct Returning {
    /// The revision of the agent's first write after it reconnected. Once the watch reaches it, all
    /// earlier deletions have been delivered.
    revision: Revision,
    deadline: Instant,
    wakeup: Instant,
}

impl Default for NodeReport {
    fn default() -> Self {
        Self {
            registration: Registration::default(),
            acknowledged: None,
            pressure: BTreeMap::new(),
            fuse: None,
            limits_memory: None,
            has_runtime_news: false,
            has_obsolete_failure: false,
            in_flight: None,
            backoff: Backoff::new(RETRY_INITIAL, RETRY_MAX),
            undone: Backoff::new(RETRY_INITIAL, RETRY_MAX),
            retry: None,
            waits_for_server: false,
            observed: BTreeMap::new(),
            revision: Revision::default(),
            watched: Revision::default(),
            returning: None,
            absence: None,
            observed_absence: None,
            runtimes: BTreeMap::new(),
            advertised: BTreeMap::new(),
            unstated: Value::Null,
            has_new_metadata: false,
            container_images: VecDeque::new(),
        }
    }
}

impl NodeReport {
    pub(crate) fn next_wakeup(&self) -> Option<Instant> {
        let returning = self.returning.as_ref().filter(|_| self.in_flight.is_none());
        self.retry.or(returning.map(|returning| returning.wakeup))
    }

    /// Returns whether the node is waiting for its deleted pods before it reports Ready.
    pub(crate) fn is_returning(&self) -> bool {
        self.returning.is_some()
    }

    /// Returns whether the API server shows the Node as Ready.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_observed(READY, "True")
    }

    /// Returns whether the API server shows the Node as not Ready. The node lifecycle controller
    /// then marks each ready pod as unready.
    pub(crate) fn is_unready(&self) -> bool {
        self.observed
            .get(READY)
            .is_some_and(|(status, _)| status != "True")
    }

    fn is_observed(&self, kind: &str, status: &str) -> bool {
        self.observed
            .get(kind)
            .is_some_and(|(known, _)| known == status)
    }

    /// Emits the Event that the node is starting.
    pub(crate) fn begin(context: &mut Context<'_>) {
        event(context, reasons::STARTING, "Starting kubelet.".into());
    }

    /// Records whether an external runtime is usable.
    pub(crate) fn runtime_health(
        &mut self,
        runtime: RuntimeKind,
        result: Result<String, RuntimeError>,
        context: &mut Context<'_>,
    ) {
        let before = self.runtimes.insert(runtime, result.clone());
        if before.as_ref() == Some(&result) {
            return;
        }
        self.has_runtime_news = true;
        self.acknowledged = None;
        match result {
            Err(error) => {
                record(
                    context,
                    EventType::Warning,
                    reasons::CONTAINER_RUNTIME_UNHEALTHY,
                    error.to_string(),
                );
            }
            Ok(version) if before.is_some() => {
                event(
                    context,
                    reasons::CONTAINER_RUNTIME_IS_HEALTHY,
                    format!("{version} can be used again"),
                );
            }
            Ok(_) => {}
        }
    }

    /// Records whether containers can mount replicated volumes. The feature is never withdrawn.
    pub(crate) fn fuse_checked(
        &mut self,
        result: Result<(), RuntimeError>,
        context: &mut Context<'_>,
    ) {
        let runtimes = &mut context.shared.config.runtimes;
        if let (Ok(()), Some(info)) = (&result, runtimes.get_mut(&RuntimeKind::Container)) {
            info.features.insert(RuntimeFeature::ReplicatedVolumes);
        }
        self.fuse = Some(result);
        self.has_runtime_news = true;
        self.acknowledged = None;
    }

    /// Records whether the memory limits of containers are enforced.
    pub(crate) fn memory_limits_checked(&mut self, are_enforced: bool) {
        if self.limits_memory.replace(are_enforced) != Some(are_enforced) {
            self.has_runtime_news = true;
            self.acknowledged = None;
        }
    }

    /// Publishes the interfaces that the runtime's images import.
    pub(crate) fn image_imports(&mut self, imports: &ImageImports, context: &mut Context<'_>) {
        let annotations = &mut context.shared.config.annotations;
        let value = interfaces::annotation(imports);
        self.has_new_metadata |= annotations.remove(IMAGE_IMPORTS) != value;
        annotations.extend(value.map(|value| (IMAGE_IMPORTS.to_owned(), value)));
    }

    /// Publishes what a pull has revealed about an image, because the scheduler cannot tell a
    /// container image from WebAssembly by its name.
    pub(crate) fn pulled(
        &mut self,
        pull: PullId,
        result: &Result<ImageInfo, ImageError>,
        context: &mut Context<'_>,
    ) {
        let Some(pull) = context.shared.pulls.get(&pull) else {
            return;
        };
        let config = &mut context.shared.config;
        let is_docker_pull = config.runtimes.contains_key(&RuntimeKind::Container)
            && pull
                .runtime
                .is_none_or(|runtime| runtime == RuntimeKind::Container);
        let found = match result {
            Ok(info) => (is_docker_pull && info.runtime == RuntimeKind::Container)
                .then_some(PullOutcome::Container),
            Err(ImageError::OtherKind(RuntimeKind::Container, _)) if is_docker_pull => {
                Some(PullOutcome::OtherArchitecture)
            }
            Err(ImageError::OtherKind(RuntimeKind::Container, _)) => Some(PullOutcome::Container),
            Err(_) => return,
        };
        if found.is_none() && self.container_images.is_empty() {
            return;
        }
        let Ok(name) = canonical_image_name(&pull.image) else {
            return;
        };
        self.container_images.retain(|(known, _)| *known != name);
        self.container_images
            .extend(found.map(|found| (name, found)));
        if self.container_images.len() > CONTAINER_IMAGES_MAX {
            self.container_images.pop_front();
        }
        let all = self.container_images.iter().cloned().collect_map();
        let value = (!all.is_empty()).then(|| json!(all).to_string());
        self.has_new_metadata |= config.annotations.remove(CONTAINER_IMAGES) != value;
        config
            .annotations
            .extend(value.map(|value| (CONTAINER_IMAGES.to_owned(), value)));
    }

    /// Reports that the node has begun an orderly stop.
    pub(crate) fn announce_stop(&mut self) {
        self.announce(Some(Absence::Stop));
    }

    /// Reports whether the machine sleeps, unless the node is stopping.
    pub(crate) fn set_sleeping(&mut self, is_sleeping: bool) {
        if self.absence != Some(Absence::Stop) {
            self.announce(is_sleeping.then_some(Absence::Sleep));
        }
    }

    fn announce(&mut self, absence: Option<Absence>) {
        self.absence = absence;
        self.report_again();
        self.retry_now();
    }

    /// Marks the reported status as outdated.
    pub(crate) fn report_again(&mut self) {
        self.acknowledged = None;
    }

    /// Writes the Node again, because the cluster may have lost earlier writes.
    pub(crate) fn cluster_recovered(&mut self) {
        self.revision = Revision::default();
        self.acknowledged = None;
        self.has_new_metadata = true;
        if let Some(sent) = &mut self.in_flight {
            *sent = Sent::BeforeRecovery;
        }
    }

    /// Skips the rest of a backoff that an outage of the API server caused, because the server
    /// accepts writes again. No pod can be ready until its Node is, so the wait would delay them
    /// all.
    pub(crate) fn retry_now(&mut self) {
        if self.waits_for_server {
            self.retry = None;
        }
    }

    /// Sends pending changes, one request at a time. `must_wait` returns whether a node that was
    /// unreachable should wait for its pods.
    pub(crate) fn advance(
        &mut self,
        ready: bool,
        must_wait: impl FnOnce() -> bool,
        context: &mut Context<'_>,
    ) {
        let was_silent = self.is_observed(READY, "Unknown");
        self.returning
            .take_if(|returning| !was_silent || returning.wakeup + LATE < context.now.mono);
        if self.pressure != context.shared.pressure {
            self.pressure.clone_from(&context.shared.pressure);
            self.acknowledged = None;
        }
        if self.in_flight.is_some() || self.retry.is_some_and(|retry| retry > context.now.mono) {
            return;
        }
        self.retry = None;
        if std::mem::take(&mut self.has_new_metadata)
            && matches!(self.registration, Registration::Done)
        {
            self.registration = Registration::Found;
        }
        match self.registration {
            Registration::Missing => self.register(context),
            Registration::Found => self.update_labels(context),
            Registration::Done if was_silent => self.advance_return(ready, must_wait, context),
            Registration::Done if self.acknowledged != Some(ready) => {
                self.send_status(ready, context);
            }
            Registration::Done => {}
        }
    }

    fn advance_return(
        &mut self,
        ready: bool,
        must_wait: impl FnOnce() -> bool,
        context: &mut Context<'_>,
    ) {
        let Some(returning) = &mut self.returning else {
            // Write something harmless to learn the current revision. The watch must catch up with
            // it before the node may report Ready.
            let condition = json!({"type": READY, "lastHeartbeatTime": context.now.wall.rfc3339()});
            return self.patch_status(
                &json!({"conditions": [condition]}),
                Sent::HeartbeatTime,
                context,
            );
        };
        let is_done = ready && self.watched >= returning.revision && !must_wait();
        returning.wakeup = if is_done {
            context.now.mono
        } else {
            returning.deadline
        };
        // The watch delivers pod events after the Node's. A tick means that no input is waiting, so
        // only then have all deletions been seen.
        if returning.wakeup <= context.now.mono && context.shared.quiet {
            self.returning = None;
            self.send_status(ready, context);
        }
    }

    fn send_status(&mut self, ready: bool, context: &mut Context<'_>) {
        let config = &context.shared.config;
        let mut status = status(config, ready, self, context.now.wall);
        if config.follows_object {
            for field in followed::FIELDS {
                // An empty map changes nothing, whereas null would delete the field.
                status[field] = self.unstated.get(field).cloned().unwrap_or(json!({}));
            }
        }
        self.has_runtime_news = false;
        self.patch_status(&status, Sent::Status { ready }, context);
        self.report_transitions(ready, context);
    }

    fn patch_status(&mut self, status: &Value, sent: Sent, context: &mut Context<'_>) {
        let config = &context.shared.config;
        let path = format!("/api/v1/nodes/{}/status", config.name);
        let request = Request::new(Method::Patch, path, UserInfo::node(&config.name))
            .content_type("application/strategic-merge-patch+json")
            .json(json!({"status": status}));
        context.request(Purpose::NodeStatus, request);
        self.in_flight = Some(sent);
    }

    /// Returns the type, status and strings of each pressure condition.
    fn pressures(&self) -> impl Iterator<Item = (&'static str, &'static str, ConditionText)> {
        PRESSURES.into_iter().map(|(kind, [sufficient, short])| {
            if self.pressure.contains_key(kind) {
                (kind, "True", short)
            } else {
                (kind, "False", sufficient)
            }
        })
    }

    /// Handles a watch event for a Node.
    pub(crate) fn watch(&mut self, node: &Object, deleted: bool, context: &mut Context<'_>) {
        if *node.key().name != *context.shared.config.name {
            return;
        }
        self.watched = node.revision();
        if node.revision() < self.revision {
            return;
        }
        self.revision = node.revision();
        if deleted {
            self.registration = Registration::Missing;
            self.acknowledged = None;
            self.retry = None;
            self.observed.clear();
            self.advertised.clear();
        } else {
            context
                .shared
                .node_labels
                .clone_from(&node.metadata().labels);
            self.has_new_metadata |= stale_labels(context).next().is_some();
            self.observe(&node.value(None), context);
        }
    }

    fn observe(&mut self, node: &Value, context: &mut Context<'_>) {
        let config = &mut context.shared.config;
        if config.follows_object {
            config.follow(node);
            let own = status(config, true, self, context.now.wall);
            self.unstated = followed::unstated(&own, &node["status"]);
        }
        self.observed_absence = Absence::of(Node(node));
        let status = Node(node).status();
        let observed = |one: Condition<'_>| {
            Some((
                one.r#type().into(),
                (one.status().into(), one.last_transition_time()?),
            ))
        };
        self.observed = status.conditions().filter_map(observed).collect_map();
        let runtime = status.conditions().of_type(CONTAINER_RUNTIME_UNHEALTHY);
        self.has_obsolete_failure = runtime.message().starts_with(CONTAINERS_FAIL)
            && !config.follows_object
            && !config.runtimes.contains_key(&RuntimeKind::Container);
        // The node lifecycle controller sets the conditions of an unreachable node to `Unknown`.
        let is = |kind: &str, status: &str| {
            self.observed
                .get(kind)
                .is_some_and(|(known, _)| known == status)
        };
        let ready = self.acknowledged == Some(true);
        let same = is(READY, if ready { "True" } else { "False" })
            && self.observed_absence == self.absence.filter(|_| ready);
        let unhealthy = |unhealthy| {
            is(
                CONTAINER_RUNTIME_UNHEALTHY,
                if unhealthy { "True" } else { "False" },
            )
        };
        let runtimes =
            self.runtimes.is_empty() || unhealthy(self.runtimes.values().any(Result::is_err));
        let capacity = status.capacity().json();
        let allocatable = status.allocatable().json();
        let names = [capacity, allocatable]
            .into_iter()
            .filter_map(Value::as_object)
            .flat_map(serde_json::Map::keys);
        let differing =
            names.filter(|name| is_extended(name) && capacity[*name] != allocatable[*name]);
        self.advertised = differing
            .filter(|_| !config.follows_object)
            .map(|name| (name.clone(), capacity[name].clone()))
            .collect_map();
        let pressures = self.pressures().all(|(kind, status, _)| is(kind, status));
        let is_complete = self.advertised.is_empty() && self.unstated.is_null();
        if !same || !runtimes || !pressures || !is_complete || self.has_obsolete_failure {
            self.acknowledged = None;
        }
    }

    /// Handles the API server's response.
    pub(crate) fn handle_response(&mut self, response: &Response, context: &mut Context<'_>) {
        let Some(sent) = self.in_flight.take() else {
            return;
        };
        if sent == Sent::BeforeRecovery {
            return;
        }
        let node = response.value();
        let revision =
            Revision::parse(Node(&node).metadata().resource_version()).unwrap_or_default();
        // The watch may already have delivered a later write by someone else, which takes
        // precedence.
        let newest = revision >= self.revision;
        self.revision = self.revision.max(revision);
        // Only an accepted status resets the backoff. The other writes merely lead up to the
        // status, which may be rejected again.
        match (sent, response.status) {
            (Sent::Creation, 409) => self.registration = Registration::Found,
            (Sent::Creation | Sent::Metadata, 200..300) => {
                self.registration = Registration::Done;
                if newest {
                    self.observe(&node, context);
                }
            }
            (Sent::HeartbeatTime, 200..300) => {
                let deadline = context.now.mono + RETURN_WAIT;
                self.returning = Some(Returning {
                    revision,
                    deadline,
                    wakeup: deadline,
                });
                if newest {
                    self.observe(&node, context);
                }
            }
            (Sent::Status { ready }, 200..300) => {
                self.backoff.reset();
                if newest {
                    self.acknowledged = Some(ready);
                    self.observe(&node, context);
                    self.wait_if_undone(context.now.mono);
                }
                if self.has_runtime_news {
                    self.acknowledged = None;
                }
            }
            (_, code) => {
                // A 404 means that the Node was deleted, unless a webhook chose this code for its
                // denial. Back off in this case too, to avoid a hot loop.
                if code == 404 {
                    self.registration = Registration::Missing;
                    self.acknowledged = None;
                }
                self.refused(response, context);
            }
        }
    }

    /// Backs off if the Node still differs from the status that was just written, as when a
    /// mutating policy undoes each write.
    fn wait_if_undone(&mut self, now: Instant) {
        if self.acknowledged.is_some() {
            self.undone.reset();
            return;
        }
        let wait = self.undone.next_wait();
        // A single occurrence proves nothing, because another change may have raced with the write.
        if wait > RETRY_INITIAL {
            self.retry = Some(now + wait);
            self.waits_for_server = false;
        }
    }

    /// Backs off after a failed write, and reports a denial in an Event.
    fn refused(&mut self, response: &Response, context: &mut Context<'_>) {
        let status = response.status;
        tracing::warn!(
            node = context.shared.config.name,
            status,
            "the API server rejected the node's status update"
        );
        self.retry = Some(context.now.mono + self.backoff.next_wait());
        self.waits_for_server = status == 429 || status >= 500;
        if let Some(failure) = response
            .failure()
            .filter(|_| !self.waits_for_server && status != 404)
        {
            let message = format!(
                "The API server rejected the node's status update: {}",
                failure.message
            );
            warn(context, reasons::FAILED_NODE_UPDATE, message);
        }
    }
}

/// Why a ready node is about to fall silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Absence {
    Stop,
    Sleep,
}

impl Absence {
    fn of(node: Node<'_>) -> Option<Self> {
        let stop = node.is_stopping().then_some(Self::Stop);
        stop.or(node.is_sleeping().then_some(Self::Sleep))
    }
}
