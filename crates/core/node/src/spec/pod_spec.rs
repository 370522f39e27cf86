//! A worker's view of its pod.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_api::annotations::capabilities::{Capability, DENIED_CAPABILITIES};
use coracle_api::cluster::migration;
use coracle_api::resources::PODS;
use coracle_api::storage::data::PodData;
use coracle_api::typed::{Container, Pod, PodSpec, PodStatus, StringMap, seconds};
use coracle_api::well_known::PLUGIN_LABEL;
use coracle_api::workload::pod::CONTAINER_LISTS;
use coracle_api::workload::shutdown::{GRACE_WITHOUT_DATA_MAX, SHUTDOWN_GRACE_MAX};
use coracle_api::{Attributes, Fields, Metadata, Object, ObjectKey, Revision, Uid};
use coracle_base::Collect as _;
use coracle_runtime::{PodMetadata, RunMode};
use serde_json::Value;

use crate::Signal;
use crate::restart::RestartPolicy;

/// The default for `terminationGracePeriodSeconds`.
const DEFAULT_GRACE: Duration = Duration::from_secs(30);

/// The priority of `system-cluster-critical`.
const CRITICAL_PRIORITY: i64 = 2_000_000_000;

/// The maximum lengths of a Linux hostname and of a DNS label.
const FQDN_MAX: usize = 64;
const HOSTNAME_MAX: usize = 63;

/// A pod's FQDN is too long to be its hostname.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "failed to construct FQDN from pod hostname and cluster domain, FQDN {fqdn} is too long \
     ({FQDN_MAX} characters is the max, {length} characters requested)"
)]
pub(crate) struct FqdnTooLong {
    fqdn: String,
    length: usize,
}

/// A container's role in its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Runs to completion before the next container starts.
    Init,
    /// An init container with `restartPolicy: Always`, which keeps running alongside the others.
    Sidecar,
    /// One of `spec.containers`.
    Main,
    /// One of `spec.ephemeralContainers`, which are added to a running pod. It runs once, and
    /// nothing waits for it.
    Ephemeral,
}

impl Role {
    /// Returns how a container with this role is expected to run in a pod with this policy.
    pub(crate) fn run_mode(self, policy: RestartPolicy) -> RunMode {
        match self {
            Self::Init => RunMode::Init,
            Self::Sidecar | Self::Ephemeral => RunMode::Sidecar,
            Self::Main if policy == RestartPolicy::Always => RunMode::LongRunning,
            Self::Main => RunMode::ToCompletion,
        }
    }

    /// Returns whether the container is in `spec.initContainers`.
    pub(crate) const fn is_init(self) -> bool {
        matches!(self, Self::Init | Self::Sidecar)
    }
}

/// The pod fields to decode. Managed fields are larger than everything else combined, and this view
/// has no use for owners or tolerations.
const READ: Fields = Fields::Except(&[
    (
        "metadata",
        Fields::Except(&[
            ("managedFields", Fields::Nothing),
            ("ownerReferences", Fields::Nothing),
        ]),
    ),
    ("spec", Fields::Except(&[("tolerations", Fields::Nothing)])),
]);

/// The annotations, which [`Metadata`] lacks.
const ANNOTATIONS_FIELD: (&str, Fields) =
    ("metadata", Fields::Only(&[("annotations", Fields::All)]));
pub(crate) const ANNOTATIONS: Fields = Fields::Only(&[ANNOTATIONS_FIELD]);
/// The fields to decode when a pod's spec has not changed.
const OUTLINE: Fields = Fields::Only(&[
    ANNOTATIONS_FIELD,
    (
        "status",
        Fields::Only(&[("conditions", CONDITION), ("phase", Fields::All)]),
    ),
]);
const CONDITION: Fields = Fields::Only(&[("type", Fields::All), ("status", Fields::All)]);

/// A pod, decoded on demand. The decoded form is many times larger than the object, which the node
/// shares with the store.
#[derive(Debug)]
pub(crate) struct PodView {
    pub(crate) key: ObjectKey,
    pub(crate) uid: Uid,
    pub(crate) revision: Revision,
    pub(crate) object: Arc<Object>,
    /// A digest of the annotations, which is kept when the decoded form is dropped.
    annotations: u64,
    value: OnceLock<Value>,
}

/// Decodes the parts of a pod that a node reads.
pub(crate) fn value_of(pod: &Object) -> Value {
    let mut value = pod.fields(READ);
    value["metadata"]["resourceVersion"] = pod.revision().to_string().into();
    value
}

/// Builds an object from a pod's JSON, or returns `None` if the pod has no UID.
pub(crate) fn object_of(pod: Value) -> Option<Arc<Object>> {
    let metadata = Pod(&pod).metadata();
    if metadata.uid().is_empty() {
        return None;
    }
    let key = ObjectKey::new(PODS, metadata.namespace(), metadata.name());
    let revision = Revision::parse(metadata.resource_version()).unwrap_or_default();
    Some(Arc::new(Object::new(key, revision, pod, Attributes::new())))
}

impl PodView {
    /// Decodes a pod, or returns `None` if it has no UID.
    pub(crate) fn new(object: Arc<Object>) -> Option<Self> {
        let key = object.key().clone();
        let uid = object.metadata().uid.clone()?;
        let revision = object.revision();
        let value = value_of(&object);
        let annotations = digest(Pod(&value).metadata().annotations().json());
        Some(Self {
            key,
            uid,
            revision,
            object,
            annotations,
            value: OnceLock::from(value),
        })
    }

    /// Returns a view of a later revision of this pod if only its status differs, along with an
    /// outline that holds its phase, and the types and statuses of its conditions.
    pub(crate) fn with_status_of(&self, object: &Arc<Object>) -> Option<(Self, Value)> {
        // An unchanged generation proves that the spec is unchanged, unless the pod has no
        // generation at all.
        if object.revision() < self.revision
            || self.metadata().generation == 0
            || object.metadata() != self.metadata()
        {
            return None;
        }
        let outline = object.fields(OUTLINE);
        if digest(Pod(&outline).metadata().annotations().json()) != self.annotations {
            return None;
        }
        let pod = Self {
            key: object.key().clone(),
            uid: self.uid.clone(),
            revision: object.revision(),
            object: Arc::clone(object),
            annotations: self.annotations,
            value: OnceLock::new(),
        };
        Some((pod, outline))
    }

    /// Reads a pod from its JSON.
    pub(crate) fn of_value(value: Value) -> Option<Self> {
        Self::new(object_of(value)?)
    }

    pub(crate) fn spec(&self) -> PodSpec<'_> {
        Pod(self.value()).spec()
    }

    pub(crate) fn status(&self) -> PodStatus<'_> {
        Pod(self.value()).status()
    }

    pub(crate) fn annotations(&self) -> StringMap<'_> {
        Pod(self.value()).metadata().annotations()
    }

    pub(crate) fn value(&self) -> &Value {
        self.value.get_or_init(|| value_of(&self.object))
    }

    pub(crate) fn metadata(&self) -> &Metadata {
        self.object.metadata()
    }

    /// Drops the decoded form until its next use.
    pub(crate) fn rest(&mut self) {
        self.value.take();
    }

    /// Returns whether another revision of this pod has the same resources.
    pub(crate) fn has_same_resources(&self, other: &Value) -> bool {
        let own = self.spec();
        let other = Pod(other).spec();
        let mut pairs = own
            .init_and_main_containers()
            .zip(other.init_and_main_containers());
        own.resources() == other.resources()
            && pairs.all(|(own, other)| own.resources() == other.resources())
    }

    /// Returns a copy of this pod with the resources of another revision.
    pub(crate) fn with_resources_of(&self, other: &Value) -> Option<Self> {
        let mut value = Value::clone(self.value());
        let own = &mut value["spec"];
        let other = &other["spec"];
        own["resources"] = other["resources"].clone();
        for (list, _) in CONTAINER_LISTS {
            for (index, own) in own
                .get_mut(list)
                .and_then(Value::as_array_mut)
                .into_iter()
                .flatten()
                .enumerate()
            {
                own["resources"] = other[list][index]["resources"].clone();
            }
        }
        Self::of_value(value)
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.key.namespace
    }

    pub(crate) fn name(&self) -> &str {
        &self.key.name
    }

    /// Returns `name_namespace(uid)`, which is how backoff messages name a pod.
    pub(crate) fn full_name(&self) -> String {
        format!("{}_{}({})", self.name(), self.namespace(), self.uid)
    }

    /// Returns whether the parts that containers can see are the same as in an earlier revision:
    /// labels, annotations and container resources.
    pub(crate) fn exposes_same_metadata(&self, before: &Self) -> bool {
        let now = self.metadata();
        let then = before.metadata();
        now.generation == then.generation
            && now.labels == then.labels
            && self.annotations() == before.annotations()
    }

    /// Returns the metadata that the pod's containers may read on this node.
    pub(crate) fn exposed_metadata(&self, node: &str) -> PodMetadata {
        let mut annotations: BTreeMap<String, String> = self
            .annotations()
            .entries()
            .map(|(key, value)| (key.into(), value.into()))
            .collect_map();
        // A pod keeps its former names until the last member is upgraded, and in a checkpoint.
        for (former, value) in self.annotations().entries() {
            if let Some((name, value)) = migration::current_annotation(former, value) {
                annotations
                    .entry(name.into())
                    .or_insert_with(|| value.into());
            }
        }
        if self.metadata().labels.contains_key(PLUGIN_LABEL)
            && let Some(denied) = migration::plugin_denials(self.annotations())
        {
            annotations.insert(DENIED_CAPABILITIES.into(), denied);
        }
        PodMetadata {
            node: node.into(),
            labels: self.metadata().labels.clone(),
            annotations,
        }
    }

    pub(crate) fn service_account(&self) -> &str {
        non_empty(self.spec().service_account_name()).unwrap_or("default")
    }

    /// Returns the hostname that the pod's containers see.
    ///
    /// # Errors
    ///
    /// Fails if `setHostnameAsFQDN` is set and the FQDN is longer than Linux allows for a hostname.
    pub(crate) fn hostname(&self, cluster_domain: &str) -> Result<String, FqdnTooLong> {
        let full = self
            .full_hostname(cluster_domain)
            .filter(|_| self.spec().set_hostname_as_fqdn() == Some(true));
        let Some(full) = full else {
            return Ok(self.short_hostname().to_owned());
        };
        if full.len() > FQDN_MAX {
            let length = full.len();
            return Err(FqdnTooLong { fqdn: full, length });
        }
        Ok(full)
    }

    /// Returns the names for the pod's own address in its hosts file. `hostname -f` shows the first
    /// one.
    pub(crate) fn host_names(&self, cluster_domain: &str) -> Vec<String> {
        self.full_hostname(cluster_domain)
            .into_iter()
            .chain([self.short_hostname().to_owned()])
            .collect()
    }

    fn hostname_override(&self) -> Option<&str> {
        self.spec().hostname_override().and_then(non_empty)
    }

    fn short_hostname(&self) -> &str {
        if let Some(name) = self.hostname_override() {
            return name;
        }
        let name = non_empty(self.spec().hostname()).unwrap_or(self.name());
        let short = name
            .char_indices()
            .nth(HOSTNAME_MAX)
            .map_or(name, |(end, _)| &name[..end]);
        // Truncation may leave a trailing `-` or `.`, which is invalid in a hostname.
        short.trim_end_matches(['-', '.'])
    }

    /// Returns the fully qualified hostname, if the pod has a subdomain.
    fn full_hostname(&self, cluster_domain: &str) -> Option<String> {
        let subdomain = non_empty(self.spec().subdomain())?;
        let full = || {
            format!(
                "{}.{subdomain}.{}.svc.{cluster_domain}",
                self.short_hostname(),
                self.namespace()
            )
        };
        self.hostname_override().is_none().then(full)
    }

    /// Returns the runtime that the pod requests: its RuntimeClass name, and the handler from
    /// crun's annotations.
    pub(crate) fn runtime(&self) -> (Option<&str>, Option<&str>) {
        let class = self.spec().runtime_class_name().and_then(non_empty);
        let annotations = self.annotations();
        let variant = annotations.get("module.wasm.image/variant");
        let by_variant = variant
            .filter(|variant| variant.starts_with("compat"))
            .map(|_| "wasm");
        (class, annotations.get("run.oci.handler").or(by_variant))
    }

    pub(crate) fn restart_policy(&self) -> RestartPolicy {
        RestartPolicy::parse(non_empty(self.spec().restart_policy()))
    }

    /// Returns the grace period from the spec.
    pub(crate) fn grace(&self) -> Duration {
        self.spec()
            .termination_grace_period_seconds()
            .map_or(DEFAULT_GRACE, seconds)
    }

    /// Returns how long the pod has to exit when its node stops.
    pub(crate) fn grace_at_stop(&self, data: &PodData) -> Duration {
        self.grace().min(if data.needs_orderly_exit() {
            SHUTDOWN_GRACE_MAX
        } else {
            GRACE_WITHOUT_DATA_MAX
        })
    }

    /// Returns the deletion's grace period, falling back to the spec's.
    pub(crate) fn deletion_grace(&self) -> Duration {
        self.metadata()
            .deletion_grace_period_seconds
            .map_or_else(|| self.grace(), seconds)
    }

    /// Returns whether the pod is critical. A node under pressure still admits such a pod and never
    /// evicts it.
    pub(crate) fn is_critical(&self) -> bool {
        self.spec()
            .priority()
            .is_some_and(|priority| priority >= CRITICAL_PRIORITY)
    }

    /// Returns whether this is a library pod, which has no entry point and only runs when it is
    /// called.
    pub(crate) fn has_only_libraries(&self) -> bool {
        Capability::EntryPoints.is_denied_by(self.annotations().get(DENIED_CAPABILITIES))
    }

    /// Returns whether the node admits and keeps this pod despite a pressure condition.
    ///
    /// That holds for library pods. They have no processes, and their calls use only memory that
    /// the runtime can recall. Under disk pressure, the pod must also have no files or volumes.
    pub(crate) fn is_immune_to(&self, condition: &str) -> bool {
        let denied = self.annotations().get(DENIED_CAPABILITIES);
        let has_no_disk =
            Capability::Files.is_denied_by(denied) && self.spec().volumes().next().is_none();
        self.has_only_libraries() && (has_no_disk || condition != Signal::NodeDisk.condition())
    }

    /// Returns whether the pod's phase in the API is terminal.
    pub(crate) fn is_terminal(&self) -> bool {
        Pod(self.value()).is_terminal()
    }

    /// Returns the containers with their roles, init containers first and ephemeral ones last.
    pub(crate) fn containers(&self) -> impl Iterator<Item = (Role, Container<'_>)> {
        let role = |init: Container<'_>| {
            if init.is_sidecar() {
                Role::Sidecar
            } else {
                Role::Init
            }
        };
        let init = self
            .spec()
            .init_containers()
            .map(move |container| (role(container), container));
        let main_containers = self
            .spec()
            .containers()
            .map(|container| (Role::Main, container));
        let ephemeral = self
            .spec()
            .ephemeral_containers()
            .map(|container| (Role::Ephemeral, container));
        init.chain(main_containers).chain(ephemeral)
    }

    /// Returns `status.qosClass`, or computes it from the containers' resources if the API server
    /// has not set it.
    pub(crate) fn qos_class(&self) -> &str {
        if let Some(class) = non_empty(self.status().qos_class()) {
            return class;
        }
        let mut any = false;
        let mut guaranteed = true;
        for (_, container) in self.containers() {
            for name in ["cpu", "memory"] {
                let request = container.resources().requests().get(name);
                let limit = container.resources().limits().get(name);
                any |= request.or(limit).is_some_and(|amount| !amount.is_zero());
                guaranteed &=
                    limit.is_some() && request.is_none_or(|request| Some(request) == limit);
            }
        }
        match (any, guaranteed) {
            (false, _) => "BestEffort",
            (true, true) => "Guaranteed",
            (true, false) => "Burstable",
        }
    }
}

/// A digest that stands in for a value in later comparisons.
pub(crate) fn digest(value: &Value) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Treats an empty string as an unset field.
pub(crate) fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
