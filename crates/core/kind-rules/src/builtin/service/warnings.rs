//! Warnings about valid but probably unintended fields of a Service.
//!
//! Source of the rules and messages: Kubernetes' `GetWarningsForService`.

use coracle_api::json::{items, text};
use serde_json::Value;

use super::is_headless;
use crate::validation::ip::{warning_for_ip, warning_for_range};

/// The deprecated name of the `topology-mode` annotation.
const OLD_HINTS: &str = "service.kubernetes.io/topology-aware-hints";

/// Returns the warnings for a created or updated Service.
pub(super) fn of(object: &Value) -> Vec<String> {
    let spec = &object["spec"];
    let external = items(spec, "externalIPs");
    let kind = text(spec, "type");
    let mut warnings = Vec::new();
    let mut warn = |applies: bool, text: &str| {
        if applies {
            warnings.push(text.to_owned());
        }
    };
    let hints = format!(
        "annotation {OLD_HINTS} is deprecated, please use service.kubernetes.io/topology-mode instead"
    );
    warn(
        object["metadata"]["annotations"].get(OLD_HINTS).is_some(),
        &hints,
    );
    if is_headless(spec) {
        warn(
            !text(spec, "loadBalancerIP").is_empty(),
            "spec.loadBalancerIP is ignored for headless services",
        );
        warn(
            !external.is_empty(),
            "spec.externalIPs is ignored for headless services",
        );
        warn(
            text(spec, "sessionAffinity") == "ClientIP",
            "spec.SessionAffinity is ignored for headless services",
        );
    }
    let deprecated =
        "spec.externalIPs is deprecated and may no longer be implemented in some clusters";
    warn(!external.is_empty(), deprecated);
    for (field, list) in [
        ("clusterIPs", items(spec, "clusterIPs")),
        ("externalIPs", external),
    ] {
        for (index, ip) in list.iter().filter_map(Value::as_str).enumerate() {
            warnings.extend(warning_for_ip(&format!("spec.{field}[{index}]"), ip));
        }
    }
    warnings.extend(warning_for_ip(
        "spec.loadBalancerIP",
        text(spec, "loadBalancerIP"),
    ));
    for (index, range) in items(spec, "loadBalancerSourceRanges")
        .iter()
        .filter_map(Value::as_str)
        .enumerate()
    {
        warnings.extend(warning_for_range(
            &format!("spec.loadBalancerSourceRanges[{index}]"),
            range.trim(),
        ));
    }
    if kind == "ExternalName" && !external.is_empty() {
        warnings.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".into());
    }
    if kind != "ExternalName" && !text(spec, "externalName").is_empty() {
        warnings.push("spec.externalName is ignored when spec.type is not \"ExternalName\"".into());
    }
    if text(spec, "trafficDistribution") == "PreferClose" {
        warnings.push(
            "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\""
                .into(),
        );
    }
    warnings
}
