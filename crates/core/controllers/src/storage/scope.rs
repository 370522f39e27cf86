//! Scopes, which determine the pods of a ServiceAccount that share keys and databases.

mod new_store;

use std::sync::Arc;

use coracle_api::annotations::outgoing::KEY_VALUE_SCOPE;
use coracle_api::resources::{
    CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS,
    STATEFUL_SETS,
};
use coracle_api::selector::{is_dns_label, is_dns_subdomain};
use coracle_api::storage::DELETED_IN_USE;
use coracle_api::typed::{AnyObject, PersistentVolumeClaim};
use coracle_api::well_known::{
    MANAGED_BY_COMPOSE, MANAGED_BY_DEV, MANAGED_BY_LABEL, MANAGED_BY_RUN, POD_TEMPLATE_HASH_LABEL,
};
use coracle_api::workload::pod::is_terminal;
use coracle_api::{GroupResource, Object, OwnerReference};
use coracle_store::View;
use serde_json::Value;

pub use self::new_store::{LeftBehind, SecondStore};

/// The maximum length of a scope, which is the same as for an object name.
pub const CHARS_MAX: usize = 253;
/// The prefix of the name of every claim that a pod can open as a database.
pub const DATABASE_PREFIX: &str = "sqlite";
/// The annotation that records whose database a claim holds, as JSON with the fields
/// `serviceAccount`, `scope`, `label` and `workload`.
pub const DATABASE_ORIGIN: &str = "coracle.dev/database-origin";
/// The label that SpinKube's operator gives the pods of a SpinApp.
const SPIN_APP_LABEL: &str = "core.spinkube.dev/app-name";
/// The resources whose objects create pods.
pub(super) const WORKLOADS: [GroupResource; 7] = [
    DEPLOYMENTS,
    STATEFUL_SETS,
    DAEMON_SETS,
    REPLICA_SETS,
    REPLICATION_CONTROLLERS,
    CRON_JOBS,
    JOBS,
];

/// Where a workload, a CronJob and a ControllerRevision have their pod template.
const TEMPLATE_PATHS: [&str; 3] = [
    "/spec/template",
    "/spec/jobTemplate/spec/template",
    "/data/spec/template",
];

/// Returns whether a scope or the name of a bucket may contain the character.
pub fn is_plain_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')
}

/// Returns the scope of a pod's keys. The empty scope covers the whole ServiceAccount.
///
/// The pod's annotation takes precedence. Without it, a workload that runs as the `default`
/// ServiceAccount gets the scope `KIND.NAME`, because nobody chose to share that account. A pod's
/// owner can change, so the caller caches the result while the pod runs.
pub fn scope_of(view: &View, pod: &Object) -> String {
    Owner::of_pod(view, pod).scope
}

/// Returns the pods that may open a claim's database. A pending pod counts too, because nothing
/// would keep it from starting on a new, empty database.
pub fn database_users<'a>(
    view: &'a View,
    claim: &'a Object,
) -> impl Iterator<Item = &'a Arc<Object>> {
    let value = claim.value(None);
    let fields = PersistentVolumeClaim(&value);
    // A claim that is not bound has no data, and its pods are waiting for a new one.
    let has_data = fields.is_database() && fields.status().phase() == "Bound";
    let pods = has_data.then(|| view.list(&PODS, Some(&claim.key().namespace)));
    pods.into_iter().flatten().filter(move |pod| {
        !is_terminal(pod.attribute("status.phase"))
            && pod.metadata().deletion_grace_period_seconds != Some(0)
            && Owner::of_pod(view, pod).may_open(claim)
    })
}

/// Returns a workload that keeps a database's claim from being removed, if the claim was deleted
/// while in use.
///
/// If only pods kept the claim, a deletion that the user has long forgotten could finish in a
/// moment between two pods. The next pod would then start with an empty database.
pub fn holding_workload<'a>(view: &'a View, claim: &Object) -> Option<&'a Arc<Object>> {
    let value = claim.value(None);
    if !AnyObject(&value)
        .conditions()
        .of_type(DELETED_IN_USE)
        .is_true()
    {
        return None;
    }
    let holds = |workload: &&Arc<Object>| {
        !workload.is_terminating()
            && Owner::of_workload(view, workload).is_some_and(|owner| owner.may_open(claim))
    };
    let namespace = Some(&*claim.key().namespace);
    WORKLOADS
        .iter()
        .find_map(|resource| view.list(resource, namespace).find(holds))
}

/// The ServiceAccount and the scope to which a pod's buckets and databases belong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    pub account: String,
    /// See [`scope_of`].
    pub scope: String,
    /// `KIND.NAME` of the pod's workload, if it has one. It has no part in the names of buckets and
    /// databases.
    pub workload: Option<String>,
    /// Whether the pod says whose data it wants, instead of leaving that to its workload's name.
    pub is_chosen: bool,
}

impl Owner {
    /// Returns the owner that the name of a bucket or a database shows.
    pub fn named(account: &str, scope: &str) -> Self {
        Self {
            account: account.to_owned(),
            scope: scope.to_owned(),
            workload: None,
            is_chosen: true,
        }
    }

    /// Returns whose database a claim holds, and its label, if pods can open it.
    pub fn of_database(claim: &Object) -> Option<(Self, String)> {
        Self::of_claim_name(&claim.key().name).or_else(|| {
            let origin = origin_of(claim)?;
            let account = origin["serviceAccount"].as_str()?;
            let owner = Self::named(account, origin["scope"].as_str()?);
            let label = origin["label"].as_str()?.to_owned();
            owner.may_open(claim).then_some((owner, label))
        })
    }

    /// The inverse of [`Self::readable_claim_name`].
    pub fn of_claim_name(name: &str) -> Option<(Self, String)> {
        let (owner, label) = name.rsplit_once('.')?;
        let owner = owner.strip_prefix(DATABASE_PREFIX)?.strip_prefix('.')?;
        let (account, scope) = owner.split_once('.').unwrap_or((owner, ""));
        let owner = Self::named(account, scope);
        let is_valid = owner.readable_claim_name(label).as_deref() == Some(name);
        is_valid.then(|| (owner, label.to_owned()))
    }

    pub fn of_pod(view: &View, pod: &Object) -> Self {
        let workload = pod.metadata().controller().map(|owner| {
            let (kind, name) = workload(view, pod, owner);
            workload_scope(kind, name)
        });
        let account = pod.attribute("spec.serviceAccountName");
        Self::new(account, &pod.value(None), workload)
    }

    /// Returns the owner that a workload's pods have. Returns `None` for an object without a pod
    /// template, and for one whose pods belong to the Deployment or the CronJob above it.
    pub fn of_workload(view: &View, workload: &Object) -> Option<Self> {
        let above = workload.metadata().controller();
        if above.is_some_and(|above| outlives_its_children(&above.kind)) {
            return None;
        }
        let registry = view.registry();
        let kind = &registry
            .by_group_resource(&workload.key().resource)?
            .gvk
            .kind;
        Self::of_template(workload, workload_scope(kind, &workload.key().name))
    }

    /// Returns the owner of the pods that the template in `holder` describes. `holder` is a
    /// workload, or one of the objects that record its revisions.
    fn of_template(holder: &Object, workload: String) -> Option<Self> {
        let value = holder.value(None);
        let template = TEMPLATE_PATHS
            .into_iter()
            .find_map(|path| value.pointer(path))?;
        let account = template["spec"]["serviceAccountName"].as_str();
        Some(Self::new(
            account.unwrap_or_default(),
            template,
            Some(workload),
        ))
    }

    /// Returns the name of a database's claim, `sqlite.ACCOUNT.SCOPE.LABEL`. If that would be
    /// invalid or ambiguous, returns `None`, and the name is `sqlite-` with a digest.
    pub fn readable_claim_name(&self, label: &str) -> Option<String> {
        let Self { account, scope, .. } = self;
        let name = if scope.is_empty() {
            format!("{DATABASE_PREFIX}.{account}.{label}")
        } else {
            format!("{DATABASE_PREFIX}.{account}.{scope}.{label}")
        };
        // Only the scope may have dots, or two databases could get the same name.
        (is_dns_label(account) && is_dns_label(label) && is_dns_subdomain(&name)).then_some(name)
    }

    /// Returns whether this owner's pods could open the claim's database, under any label.
    pub fn may_open(&self, claim: &Object) -> bool {
        let name = &*claim.key().name;
        if let Some((_, label)) = name.rsplit_once('.') {
            return self.readable_claim_name(label).as_deref() == Some(name);
        }
        let digest = name
            .strip_prefix(DATABASE_PREFIX)
            .and_then(|rest| rest.strip_prefix('-'));
        if !digest.is_some_and(|digest| digest.chars().all(|c| c.is_ascii_hexdigit())) {
            return false;
        }
        // A digest cannot be reversed. If the claim does not record its origin, assume that it may
        // belong to this owner.
        origin_of(claim)
            .is_none_or(|it| it["serviceAccount"] == self.account && it["scope"] == self.scope)
    }

    /// `pod` is a pod or a template, and `workload` is the scope of its workload.
    fn new(account: &str, pod: &Value, workload: Option<String>) -> Self {
        let account = if account.is_empty() {
            "default"
        } else {
            account
        };
        let chosen = pod["metadata"]["annotations"][KEY_VALUE_SCOPE].as_str();
        let implied = workload.as_deref().filter(|_| account == "default");
        let scope = chosen.or(implied).unwrap_or_default();
        // The name of a pod's owner is not validated, and older pods may have any annotation. So
        // replace the characters that a scope must not contain.
        let plain = |c| if is_plain_char(c) { c } else { '-' };
        Self {
            account: account.to_owned(),
            scope: scope.chars().map(plain).take(CHARS_MAX).collect(),
            is_chosen: chosen.is_some()
                || account != "default"
                || is_separate_program(pod, workload.as_deref()),
            workload,
        }
    }
}

/// Returns whether `coracle run`, `coracle dev`, a Compose file or a SpinApp has defined the pod's
/// workload. Each of those is a program of its own.
fn is_separate_program(pod: &Value, workload: Option<&str>) -> bool {
    let labels = &pod["metadata"]["labels"];
    match labels[MANAGED_BY_LABEL].as_str() {
        Some(MANAGED_BY_COMPOSE) => true,
        // A canary that was copied from such a program has its labels, but another name.
        Some(MANAGED_BY_RUN | MANAGED_BY_DEV) => {
            let program = labels["app"].as_str();
            program.is_some_and(|name| workload == Some(&workload_scope("Deployment", name)))
        }
        _ => labels[SPIN_APP_LABEL].is_string(),
    }
}

fn origin_of(claim: &Object) -> Option<Value> {
    let claim = claim.value(None);
    serde_json::from_str(claim["metadata"]["annotations"][DATABASE_ORIGIN].as_str()?).ok()
}

fn workload_scope(kind: &str, name: &str) -> String {
    format!("{}.{name}", kind.to_ascii_lowercase())
}

fn outlives_its_children(kind: &str) -> bool {
    matches!(kind, "Deployment" | "CronJob")
}

/// Returns the kind and name of a pod's workload. Deployments and CronJobs are preferred, because
/// they outlive the pod's direct owner.
fn workload<'a>(view: &'a View, pod: &Object, owner: &'a OwnerReference) -> (&'a str, &'a str) {
    // The ReplicaSet's name identifies the Deployment even while the ReplicaSet is being deleted.
    let hash = pod
        .metadata()
        .labels
        .get(POD_TEMPLATE_HASH_LABEL)
        .filter(|_| owner.kind == "ReplicaSet");
    let above = || view.by_uid(&owner.uid)?.metadata().controller();
    let of_name =
        || hash.and_then(|hash| owner.name.strip_suffix(hash.as_str())?.strip_suffix('-'));
    match above().filter(|above| outlives_its_children(&above.kind)) {
        Some(above) => (&above.kind, &above.name),
        None => of_name().map_or((&owner.kind, &owner.name), |name| ("Deployment", name)),
    }
}
