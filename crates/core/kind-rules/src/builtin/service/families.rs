//! The IP families of a Service in an IPv4-only cluster.
//!
//! Source of the rules and messages: `initIPFamilyFields` in Kubernetes' Service allocators.

use coracle_api::Status;
use coracle_api::json::{default, items, object_mut, set, text};
use serde_json::{Value, json};

use super::validation::check_cluster_ips;
use super::{is_headless, needs_cluster_ip};
use crate::validation::field::{Causes, FieldPath, same};

/// Fills in the IP families and their policy, or rejects the requested ones.
pub(super) fn assign(object: &mut Value) -> Result<(), Status> {
    let name = text(&object["metadata"], "name").to_owned();
    let Some(spec) = object_mut(object, "spec").filter(|spec| needs_cluster_ip(spec)) else {
        return Ok(());
    };
    let selectorless = is_headless(spec) && same(&spec["selector"], &Value::Null);
    default(
        spec,
        "ipFamilyPolicy",
        if selectorless {
            "RequireDualStack"
        } else {
            "SingleStack"
        },
    );
    // The first check that fails is reported on its own, before any other validation.
    for check in [check_cluster_ips, check_policy, check_configured] {
        let mut causes = Causes::new();
        check(spec, &FieldPath::new("spec"), &mut causes);
        if !causes.is_empty() {
            return Err(Status::invalid("", "Service", &name, causes.into_vec()));
        }
    }
    if items(spec, "ipFamilies").is_empty() {
        set(spec, "ipFamilies", json!(["IPv4"]));
    }
    if selectorless
        && text(spec, "ipFamilyPolicy") != "SingleStack"
        && items(spec, "ipFamilies").len() == 1
    {
        let both = if spec["ipFamilies"][0] == "IPv4" {
            json!(["IPv4", "IPv6"])
        } else {
            json!(["IPv6", "IPv4"])
        };
        set(spec, "ipFamilies", both);
    }
    Ok(())
}

fn check_policy(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    if text(spec, "ipFamilyPolicy") != "SingleStack" {
        return;
    }
    for (list, what) in [("clusterIPs", "cluster IPs"), ("ipFamilies", "IP families")] {
        if items(spec, list).len() == 2 {
            let detail = format!(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified"
            );
            causes.invalid(&path.child("ipFamilyPolicy"), "SingleStack", detail);
        }
    }
}

fn check_configured(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    // The user manages the endpoints of a headless Service without a selector, so any family is
    // allowed.
    if is_headless(spec) && same(&spec["selector"], &Value::Null) {
        return;
    }
    if text(spec, "ipFamilyPolicy") == "RequireDualStack" {
        let detail = "this cluster is not configured for dual-stack services";
        causes.invalid(&path.child("ipFamilyPolicy"), "RequireDualStack", detail);
    }
    let families = items(spec, "ipFamilies");
    for (index, ip) in items(spec, "clusterIPs")
        .iter()
        .enumerate()
        .skip(families.len())
    {
        if ip.as_str().is_some_and(|ip| ip.contains(':')) {
            let at = path.child("clusterIPs").index(index);
            causes.invalid(
                &at,
                spec["clusterIPs"].clone(),
                "IPv6 is not configured on this cluster",
            );
        }
    }
    for (index, family) in families
        .iter()
        .enumerate()
        .filter(|(_, family)| *family != "IPv4")
    {
        causes.invalid(
            &path.child("ipFamilies").index(index),
            family.clone(),
            "not configured on this cluster",
        );
    }
}
