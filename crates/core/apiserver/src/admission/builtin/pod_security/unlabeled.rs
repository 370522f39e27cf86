//! Coracle's own rule for a namespace that has no level: only an administrator gets a pod beyond
//! `baseline` there, because a node may be somebody's laptop.
//!
//! Controllers create pods with an administrator's rights. So unlike a level, this rule also
//! rejects the objects with a pod template.

use coracle_api::cluster::fake_node::is_fake;
use coracle_api::{Status, resources};
use serde_json::Value;

use super::checks::{self, Pod};
use super::policy::{Level, LevelVersion, Version};
use super::{changes_images, default_level};
use crate::context::Context;

const ENFORCE: &str = "pod-security.kubernetes.io/enforce";
const BASELINE: LevelVersion = LevelVersion {
    level: Level::Baseline,
    version: Version::Latest,
};

/// Checks a pod or a pod template. An update that does not change what runs is accepted, so that
/// others can still scale and restart an administrator's workload.
pub(super) fn admit_template(
    context: &Context<'_>,
    namespace: &coracle_api::Object,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let name = context.path.namespace.as_str();
    if context.request.user.is_master() || namespace.metadata().labels.contains_key(ENFORCE) {
        return Ok(());
    }
    let at = context.strategy.pod_template.unwrap_or_default();
    let Some(template) = object.pointer(at) else {
        return Ok(());
    };
    let found = checks::violations(BASELINE, &Pod::of(template));
    let is_unchanged = |old: &Value| {
        if context.is_core("pods") {
            return !changes_images(&template["spec"], &old["spec"]);
        }
        // A template's annotations can violate the level too.
        old["spec"] == template["spec"] && checks::violations(BASELINE, &Pod::of(old)) == found
    };
    let old = old.and_then(|old| old.pointer(at));
    if found.is_empty() || old.is_some_and(is_unchanged) || !is_confined(context, name) {
        return Ok(());
    }
    let message = format!(
        "violates PodSecurity \"{BASELINE}\": {}; in a namespace without a level, only an \
         administrator may do that, or allow it with: kubectl label namespace {name} {ENFORCE}=privileged",
        checks::details(&found)
    );
    Err(forbidden(context, object, message))
}

/// Keeps a confined user from lifting the rule with a label.
pub(super) fn admit_namespace(
    context: &Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let had_no_level = old.is_some_and(|old| old["metadata"]["labels"][ENFORCE].is_null());
    let is_privileged = object["metadata"]["labels"][ENFORCE] == Level::Privileged.as_str();
    if had_no_level && is_privileged && is_confined(context, name) {
        let message = format!(
            "User {:?} cannot allow privileged pods: \
             that needs a ClusterRoleBinding to a role that may update namespaces",
            context.request.user.name
        );
        return Err(forbidden(context, object, message));
    }
    Ok(())
}

/// Whether the rule applies to the user in a namespace without a label. Whoever could label it is
/// its administrator. A test's cluster without real nodes behaves as Kubernetes does.
fn is_confined(context: &Context<'_>, namespace: &str) -> bool {
    let mut nodes = context.view.list(&resources::NODES, None);
    namespace != "kube-system"
        && default_level(context, namespace) == Level::Privileged
        && context.options.components.controllers
        && !context.may_update_namespace(namespace, "")
        && nodes.any(|node| !is_fake(node))
}

fn forbidden(context: &Context<'_>, object: &Value, message: String) -> Status {
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    Status::forbidden(&context.resource.group_resource, name, message)
}
