//! Scopes, which determine the pods of a ServiceAccount that share keys.

use coracle_api::annotations::outgoing::KEY_VALUE_SCOPE;
use coracle_api::well_known::POD_TEMPLATE_HASH_LABEL;
use coracle_api::{Object, OwnerReference};
use coracle_store::View;

use crate::is_plain_char;

/// The maximum length of a scope, which is the same as for an object name.
pub(crate) const CHARS_MAX: usize = 253;

/// Returns the scope of a pod's keys. The empty scope covers the whole ServiceAccount.
///
/// The pod's annotation takes precedence. Without it, a workload that runs as the `default`
/// ServiceAccount gets the scope `KIND.NAME`, because nobody chose to share that account. A pod's
/// owner can change, so the caller caches the result while the pod runs.
pub fn scope_of(view: &View, pod: &Object) -> String {
    let chosen = pod.value(None)["metadata"]["annotations"][KEY_VALUE_SCOPE]
        .as_str()
        .map(str::to_owned);
    let is_default = matches!(pod.attribute("spec.serviceAccountName"), "" | "default");
    let of_workload = || {
        let owner = pod.metadata().controller().filter(|_| is_default)?;
        let (kind, name) = workload(view, pod, owner);
        Some(format!("{}.{name}", kind.to_ascii_lowercase()))
    };
    // Nothing validates an owner's name, and older pods may have any annotation.
    let plain = |c| if is_plain_char(c) { c } else { '-' };
    chosen
        .or_else(of_workload)
        .unwrap_or_default()
        .chars()
        .map(plain)
        .take(CHARS_MAX)
        .collect()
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
    match above().filter(|above| matches!(above.kind.as_str(), "Deployment" | "CronJob")) {
        Some(above) => (&above.kind, &above.name),
        None => of_name().map_or((&owner.kind, &owner.name), |name| ("Deployment", name)),
    }
}
