//! Admission of a Service's external addresses. A Service captures the traffic to every address in
//! its `externalIPs` and its load balancer status (CVE-2020-8554), so adding one requires a
//! cluster-wide permission.
//!
//! Nodes ignore `loadBalancerIP`, so it needs no rule. A cluster setting can deny new `externalIPs`
//! to all users, with the same rule and message as Kubernetes' `DenyServiceExternalIPs` admission
//! plugin.

use coracle_api::Status;
use coracle_api::json::items;
use serde_json::Value;

use crate::context::Context;

/// The subresource of Services on which the verb `create` grants the use of external addresses. It
/// exists only in roles.
const PERMISSION: &str = "externalips";

/// Checks that the user may add the external addresses of a valid Service.
///
/// # Errors
///
/// Returns 403 if a user without the permission adds an external address, or adds a port to a
/// Service that has `externalIPs`.
pub(super) fn admit(
    context: &mut Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    if !context.is_core("services") {
        return Ok(());
    }
    let old = old.unwrap_or(&Value::Null);
    let spec = &object["spec"];
    let before = &old["spec"];
    let addresses = items(spec, "externalIPs");
    let gains_address = has_new_item(addresses, items(before, "externalIPs"), |a, b| a == b);
    let is_same_port =
        |a: &Value, b: &Value| a["port"] == b["port"] && a["protocol"] == b["protocol"];
    // A new port on an existing external address captures new traffic, just as a new address does.
    let gains_port = !addresses.is_empty()
        && has_new_item(items(spec, "ports"), items(before, "ports"), is_same_port);
    let [balanced, balanced_before] =
        [object, old].map(|service| items(&service["status"]["loadBalancer"], "ingress"));
    let gains_balanced = has_new_item(balanced, balanced_before, |a, b| a["ip"] == b["ip"]);

    let denied = |what: &str| {
        format!(
            "User {:?} cannot add {what}: that needs a ClusterRoleBinding to a role with the verb \"create\" on \"services/{PERMISSION}\"",
            context.request.user.name
        )
    };
    let is_permitted = || context.may_cluster_wide(&["create"], PERMISSION);
    let message = if gains_address && context.view.settings().deny_service_external_ips {
        "Use of external IPs is denied by admission control".to_owned()
    } else if (gains_address || gains_port) && !is_permitted() {
        denied("spec.externalIPs, or ports at them")
    } else if gains_balanced
        && !context.may_cluster_wide(&["update", "patch"], "status")
        && !is_permitted()
    {
        denied("addresses to status.loadBalancer")
    } else {
        return Ok(());
    };
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    Err(Status::forbidden(
        &context.resource.group_resource,
        name,
        message,
    ))
}

/// Whether `list` contains an item that `before` does not.
fn has_new_item(
    list: &[Value],
    before: &[Value],
    is_same: impl Fn(&Value, &Value) -> bool,
) -> bool {
    list.iter()
        .any(|item| !before.iter().any(|old| is_same(item, old)))
}
