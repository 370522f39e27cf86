//! A pod as its worker reads it.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_api::pod::{self, CONTAINER_LISTS};
use coracle_api::resources::PODS;
use coracle_api::{Attributes, Fields, Metadata, Object, ObjectKey, Quantity, Revision, Uid};
use coracle_runtime::{Course, PodMetadata};
use serde_json::Value;

use crate::restart::RestartPolicy;
use crate::typed::{Container, PodSpec};

/// `terminationGracePeriodSeconds` where a pod names none.
const DEFAULT_GRACE: Duration = Duration::from_secs(30);

/// The priority of `system-cluster-critical`.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// The longest Linux hostname, and the longest DNS label.
const FQDN_MAX: usize = 64;
const HOSTNAME_MAX: usize = 63;

/// A container's role in its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Runs to its end before the next one.
    Init,
    /// An init container with `restartPolicy: Always`: runs beside the others from then on.
    Sidecar,
    /// One of `spec.containers`.
    Main,
    /// One of `spec.ephemeralContainers`, which come while the others run: it runs once, and nothing waits for it.
    Ephemeral,
}

impl Role {
    /// The course of a container in a pod with this policy.
    pub(crate) fn course(self, policy: RestartPolicy) -> Course {
        match self {
            Self::Init => Course::Prepares,
            Self::Sidecar | Self::Ephemeral => Course::Accompanies,
            Self::Main if policy == RestartPolicy::Always => Course::Serves,
            Self::Main => Course::Completes,
        }
    }

    /// Whether it is one of `spec.initContainers`.
    pub(crate) const fn is_init(self) -> bool {
        matches!(self, Self::Init | Self::Sidecar)
    }
}

/// The fields to read of a pod. Managed fields are larger than all the rest, and no node reads owners or tolerations.
const READ: Fields = Fields::Except(&[
    ("metadata", Fields::Except(&[("managedFields", Fields::Nothing), ("ownerReferences", Fields::Nothing)])),
    ("spec", Fields::Except(&[("tolerations", Fields::Nothing)])),
]);

/// The annotations, which [`Metadata`] lacks.
const ANNOTATED: (&str, Fields) = ("metadata", Fields::Only(&[("annotations", Fields::All)]));
pub(crate) const ANNOTATIONS: Fields = Fields::Only(&[ANNOTATED]);
/// The fields to read of a pod whose spec has not changed.
const OUTLINE: Fields = Fields::Only(&[ANNOTATED, ("status", Fields::Only(&[("conditions", CONDITION)]))]);
const CONDITION: Fields = Fields::Only(&[("type", Fields::All), ("status", Fields::All)]);

/// A pod, decoded on demand. The decoded forms are many times larger than the object, which the node shares with the store.
#[derive(Debug)]
pub(crate) struct PodView {
    pub(crate) key: ObjectKey,
    pub(crate) uid: Uid,
    pub(crate) revision: Revision,
    pub(crate) object: Arc<Object>,
    /// The digest of the annotations, which outlasts the decoded forms.
    annotations: u64,
    value: OnceLock<Value>,
    typed: OnceLock<Arc<PodSpec>>,
}

/// The JSON of a pod, as far as a node reads it.
pub(crate) fn value_of(pod: &Object) -> Value {
    let mut value = pod.fields(READ);
    value["metadata"]["resourceVersion"] = pod.revision().to_string().into();
    value
}

/// The object of a pod's JSON; `None` when it has no uid.
pub(crate) fn object_of(pod: Value) -> Option<Arc<Object>> {
    let text = |name: &str| pod["metadata"][name].as_str().unwrap_or_default();
    if text("uid").is_empty() {
        return None;
    }
    let key = ObjectKey::new(PODS, text("namespace"), text("name"));
    let revision = Revision::parse(text("resourceVersion")).unwrap_or_default();
    Some(Arc::new(Object::new(key, revision, pod, Attributes::new())))
}

impl PodView {
    /// Reads a pod; `None` when it has no uid or its spec is invalid. A pod of the same generation as `known` has the same
    /// spec, which is not decoded again: most changes are of the status.
    pub(crate) fn new(object: Arc<Object>, known: Option<&Self>) -> Option<Self> {
        let (uid, generation) = (object.metadata().uid.clone()?, object.metadata().generation);
        let (key, revision) = (object.key().clone(), object.revision());
        let value = value_of(&object);
        let annotations = digest(&value["metadata"]["annotations"]);
        let pod =
            Self { key, uid, revision, object, annotations, value: OnceLock::from(value), typed: OnceLock::new() };
        let same = known.filter(|known| known.uid == pod.uid && known.metadata().generation == generation);
        let typed = match same.filter(|known| generation > 0 && known.is_sized_as(pod.value())) {
            Some(known) => known.typed.clone(),
            None => OnceLock::from(pod.decode()?),
        };
        Some(Self { typed, ..pod })
    }

    /// A later state of this pod, if only its status differs. The value is that status, with only the types and states of its conditions.
    pub(crate) fn with_status_of(&self, object: &Arc<Object>) -> Option<(Self, Value)> {
        if object.revision() < self.revision || self.metadata().generation == 0 || object.metadata() != self.metadata()
        {
            return None;
        }
        let mut outline = object.fields(OUTLINE);
        if digest(&outline["metadata"]["annotations"]) != self.annotations {
            return None;
        }
        let pod = Self {
            key: object.key().clone(),
            uid: self.uid.clone(),
            revision: object.revision(),
            object: Arc::clone(object),
            annotations: self.annotations,
            value: OnceLock::new(),
            typed: self.typed.clone(),
        };
        Some((pod, outline["status"].take()))
    }

    /// Reads a pod from its JSON.
    pub(crate) fn of_value(value: Value) -> Option<Self> {
        Self::new(object_of(value)?, None)
    }

    fn decode(&self) -> Option<Arc<PodSpec>> {
        let failed = |error: &serde_json::Error| tracing::error!(key = %self.key, %error, "the pod does not decode");
        PodSpec::decode(&self.value()["spec"]).inspect_err(failed).ok().map(Arc::new)
    }

    pub(crate) fn spec(&self) -> &PodSpec {
        self.typed.get_or_init(|| self.decode().unwrap_or_default())
    }

    pub(crate) fn value(&self) -> &Value {
        self.value.get_or_init(|| value_of(&self.object))
    }

    pub(crate) fn metadata(&self) -> &Metadata {
        self.object.metadata()
    }

    /// Drops the decoded forms until their next use.
    pub(crate) fn rest(&mut self) {
        self.value.take();
        self.typed.take();
    }

    /// Whether another state of this pod has the same resources.
    pub(crate) fn is_sized_as(&self, other: &Value) -> bool {
        let (own, other) = (&self.value()["spec"], &other["spec"]);
        let mut pairs = pod::containers(own).zip(pod::containers(other)).chain([(own, other)]);
        pairs.all(|(own, other)| own["resources"] == other["resources"])
    }

    /// This pod with the resources of another state of it.
    pub(crate) fn sized_as(&self, other: &Value) -> Option<Self> {
        let mut value = Value::clone(self.value());
        let (own, other) = (&mut value["spec"], &other["spec"]);
        own["resources"] = other["resources"].clone();
        for (list, _) in CONTAINER_LISTS {
            for (index, own) in own.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten().enumerate() {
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

    /// `name_namespace(uid)`, as back-off messages name a pod.
    pub(crate) fn full_name(&self) -> String {
        format!("{}_{}({})", self.name(), self.namespace(), self.uid)
    }

    /// Whether the parts that programs see equal those of an earlier state: labels, annotations and container resources.
    pub(crate) fn is_told_as(&self, before: &Self) -> bool {
        let (now, then) = (&self.value()["metadata"], &before.value()["metadata"]);
        self.metadata().generation == before.metadata().generation
            && ["labels", "annotations"].iter().all(|map| now[*map] == then[*map])
    }

    /// The metadata that the pod's programs may read on this node.
    pub(crate) fn told_metadata(&self, node: &str) -> PodMetadata {
        let meta = &self.value()["metadata"];
        let texts = |map: &Value| -> BTreeMap<String, String> {
            let pairs = map.as_object().into_iter().flatten();
            pairs.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
        };
        PodMetadata { node: node.into(), labels: texts(&meta["labels"]), annotations: texts(&meta["annotations"]) }
    }

    pub(crate) fn service_account(&self) -> &str {
        self.spec().service_account_name.as_deref().unwrap_or("default")
    }

    /// The name that the pod's containers see as their host's.
    ///
    /// # Errors
    ///
    /// With `setHostnameAsFQDN`, when the whole name is longer than Linux lets a hostname be.
    pub(crate) fn hostname(&self, cluster_domain: &str) -> Result<String, String> {
        let full = self.full_hostname(cluster_domain).filter(|_| self.spec().set_hostname_as_fqdn == Some(true));
        let Some(full) = full else { return Ok(self.short_hostname().to_owned()) };
        if full.len() > FQDN_MAX {
            let length = full.len();
            return Err(format!(
                "failed to construct FQDN from pod hostname and cluster domain, FQDN {full} is too long \
                 ({FQDN_MAX} characters is the max, {length} characters requested)"
            ));
        }
        Ok(full)
    }

    /// The names of its own address in its hosts file: the first is the one that `hostname -f` shows.
    pub(crate) fn host_names(&self, cluster_domain: &str) -> Vec<String> {
        self.full_hostname(cluster_domain).into_iter().chain([self.short_hostname().to_owned()]).collect()
    }

    fn hostname_override(&self) -> Option<&str> {
        self.value()["spec"]["hostnameOverride"].as_str().filter(|name| !name.is_empty())
    }

    fn short_hostname(&self) -> &str {
        if let Some(name) = self.hostname_override() {
            return name;
        }
        let name = self.spec().hostname.as_deref().filter(|name| !name.is_empty()).unwrap_or(self.name());
        let short = name.char_indices().nth(HOSTNAME_MAX).map_or(name, |(end, _)| &name[..end]);
        short.trim_end_matches(['-', '.'])
    }

    /// The hostname below the pod's subdomain, where it has one.
    fn full_hostname(&self, cluster_domain: &str) -> Option<String> {
        let subdomain = self.spec().subdomain.as_deref().filter(|subdomain| !subdomain.is_empty())?;
        let full = || format!("{}.{subdomain}.{}.svc.{cluster_domain}", self.short_hostname(), self.namespace());
        self.hostname_override().is_none().then(full)
    }

    /// The runtime that the pod asks for: the class by name, and the handler of crun's annotations.
    pub(crate) fn runtime(&self) -> (Option<&str>, Option<&str>) {
        let class = self.spec().runtime_class_name.as_deref().filter(|class| !class.is_empty());
        let annotations = &self.value()["metadata"]["annotations"];
        let variant = annotations["module.wasm.image/variant"].as_str();
        let by_variant = variant.filter(|variant| variant.starts_with("compat")).map(|_| "wasm");
        (class, annotations["run.oci.handler"].as_str().or(by_variant))
    }

    pub(crate) fn restart_policy(&self) -> RestartPolicy {
        RestartPolicy::parse(self.spec().restart_policy.as_deref())
    }

    /// The grace of the spec.
    pub(crate) fn grace(&self) -> Duration {
        self.spec().termination_grace_period_seconds.map_or(DEFAULT_GRACE, seconds)
    }

    /// The grace period of a deletion: the deletion's own, or else the spec's.
    pub(crate) fn deletion_grace(&self) -> Duration {
        self.metadata().deletion_grace_period_seconds.map_or_else(|| self.grace(), seconds)
    }

    /// Whether a node under pressure admits the pod, and never evicts it.
    pub(crate) fn is_critical(&self) -> bool {
        self.spec().priority.is_some_and(|priority| priority >= CRITICAL_PRIORITY)
    }

    /// Whether the API server has it as ended.
    pub(crate) fn is_terminal(&self) -> bool {
        matches!(self.value()["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
    }

    /// Its containers with their roles, init containers first, ephemeral ones last.
    pub(crate) fn containers(&self) -> impl Iterator<Item = (Role, &Container)> {
        let init = self.spec().init_containers.iter().flatten().map(|container| {
            let sidecar = container.restart_policy.as_deref() == Some("Always");
            (if sidecar { Role::Sidecar } else { Role::Init }, container)
        });
        let mains = self.spec().containers.iter().map(|container| (Role::Main, container));
        let ephemeral = self.spec().ephemeral_containers.iter().flatten().map(|container| (Role::Ephemeral, container));
        init.chain(mains).chain(ephemeral)
    }

    /// `status.qosClass`: the API server's value, else worked out from the containers' resources.
    pub(crate) fn qos_class(&self) -> &str {
        if let Some(class) = self.value()["status"]["qosClass"].as_str() {
            return class;
        }
        let mut any = false;
        let mut guaranteed = true;
        for (_, container) in self.containers() {
            for name in ["cpu", "memory"] {
                let (request, limit) = (amount(container, "requests", name), amount(container, "limits", name));
                any |= request.or(limit).is_some_and(|amount| !amount.is_zero());
                guaranteed &= limit.is_some() && request.is_none_or(|request| Some(request) == limit);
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

/// A whole number of seconds of an object; negative counts as none.
pub(crate) fn seconds(number: i64) -> Duration {
    Duration::from_secs(u64::try_from(number).unwrap_or(0))
}

/// `resources.limits` or `resources.requests` of one resource; an invalid quantity counts as absent.
pub(crate) fn amount(container: &Container, list: &str, resource: &str) -> Option<Quantity> {
    let resources = container.resources.as_ref()?;
    let map = if list == "limits" { resources.limits.as_ref() } else { resources.requests.as_ref() };
    map?.get(resource)?.0.parse().ok()
}
