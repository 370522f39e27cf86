//! The validation of Services.

use coracle_api::json::{items, text};
use serde_json::{Value, json};

use super::super::endpoints::check_endpoint_ip;
use super::{
    is_externally_accessible, is_headless, needs_cluster_ip, needs_health_check, needs_node_port,
};
use crate::validation::field::{Causes, FieldPath, same};
use crate::validation::go_value::shown;
use crate::validation::ip::{check_changed_ip, check_ip, check_range};
use crate::validation::label::check_labels;
use crate::validation::name::{dns_label, dns_subdomain, port_number, qualified_name};
use crate::validation::probe::check_port;

const TYPES: [&str; 4] = ["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const FAMILY_POLICIES: [&str; 3] = ["PreferDualStack", "RequireDualStack", "SingleStack"];
/// The maximum session affinity timeout in seconds (one day).
const AFFINITY_MAX: i64 = 86_400;

/// Validates a Service. An update is first checked against the old object.
pub(super) fn check(object: &Value, old: Option<&Value>, causes: &mut Causes) {
    let spec = &object["spec"];
    let path = FieldPath::new("spec");
    if let Some(old) = old {
        check_update(spec, &old["spec"], &path, causes);
    }
    if items(spec, "ports").is_empty() && !is_headless(spec) && needs_cluster_ip(spec) {
        causes.required(&path.child("ports"), "");
    }
    check_by_type(spec, &path, causes);
    let ports = items(spec, "ports");
    for (index, port) in ports.iter().enumerate() {
        check_service_port(
            port,
            &ports[..index],
            ports.len() > 1,
            &path.child("ports").index(index),
            causes,
        );
    }
    check_labels(&spec["selector"], &path.child("selector"), causes);
    check_affinity(spec, &path, causes);
    if needs_cluster_ip(spec) {
        check_cluster_ips(spec, &path, causes);
    }
    let stored = old.map_or(&[][..], |old| items(&old["spec"], "externalIPs"));
    for (ip, at) in path.items(spec, "externalIPs") {
        let before = causes.len();
        check_changed_ip(ip, stored, &at, causes);
        if causes.len() == before {
            check_endpoint_ip(ip.as_str().unwrap_or_default(), &at, causes);
        }
    }
    causes.one_of(&path.child("type"), text(spec, "type"), &TYPES);
    check_node_ports(spec, &path, causes);
    check_load_balancer(object, old, &path, causes);
    check_traffic(spec, &path, causes);
}

fn check_update(spec: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    // The cluster IPs are immutable only while the Service needs them both before and after the
    // update. A Service that stays headless has none to compare.
    if !needs_cluster_ip(spec) || !needs_cluster_ip(old) || (is_headless(spec) && is_headless(old))
    {
        return;
    }
    let new_ips = items(spec, "clusterIPs");
    let old_ips = items(old, "clusterIPs");
    let at = path.child("clusterIPs").index(0);
    match (new_ips.first(), old_ips.first()) {
        (None, Some(_)) => causes.invalid(&at, json!([]), "primary clusterIP can not be unset"),
        (Some(new), Some(old)) if new != old => {
            causes.invalid(&at, spec["clusterIPs"].clone(), "may not change once set");
        }
        _ => {}
    }
    if is_headless(spec) == is_headless(old) {
        let new = items(spec, "ipFamilies").first();
        let old = items(old, "ipFamilies").first();
        if old.is_some() && new != old {
            let at = path.child("ipFamilies").index(0);
            causes.invalid(&at, spec["ipFamilies"].clone(), "may not change once set");
        }
    }
    if text(spec, "type") == "LoadBalancer"
        && text(old, "type") == "LoadBalancer"
        && spec["loadBalancerClass"] != old["loadBalancerClass"]
    {
        causes.invalid(
            &path.child("loadBalancerClass"),
            spec["loadBalancerClass"].clone(),
            "may not change once set",
        );
    }
    if needs_health_check(spec)
        && needs_health_check(old)
        && spec["healthCheckNodePort"] != old["healthCheckNodePort"]
    {
        causes.forbidden(&path.child("healthCheckNodePort"), "field is immutable");
    }
}

fn check_by_type(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    match text(spec, "type") {
        kind @ ("LoadBalancer" | "NodePort") if is_headless(spec) => {
            let detail = format!("may not be set to 'None' for {kind} services");
            causes.invalid(&path.child("clusterIPs").index(0), "None", detail);
        }
        "ExternalName" => {
            for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
                if !same(&spec[field], &Value::Null) {
                    causes.forbidden(
                        &path.child(field),
                        "may not be set for ExternalName services",
                    );
                }
            }
            let name = text(spec, "externalName");
            let at = path.child("externalName");
            let name = name.strip_suffix('.').unwrap_or(name);
            if name.is_empty() {
                causes.required(&at, "");
            } else {
                causes.invalid_each(&at, name, dns_subdomain(name));
            }
        }
        _ => {}
    }
}

fn check_service_port(
    port: &Value,
    before: &[Value],
    several: bool,
    path: &FieldPath,
    causes: &mut Causes,
) {
    let name = text(port, "name");
    let at = path.child("name");
    if name.is_empty() {
        if several {
            causes.required(&at, "");
        }
    } else {
        causes.invalid_each(&at, name, dns_label(name));
        if before.iter().any(|other| text(other, "name") == name) {
            causes.duplicate(&at, name);
        }
    }
    let number = port["port"].as_i64().unwrap_or(0);
    causes.invalid_each(&path.child("port"), number, port_number(number));
    causes.one_of(
        &path.child("protocol"),
        text(port, "protocol"),
        &["SCTP", "TCP", "UDP"],
    );
    check_port(&port["targetPort"], &path.child("targetPort"), causes);
    causes
        .text(port, path, "appProtocol")
        .format(qualified_name);
}

fn check_affinity(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let affinity = text(spec, "sessionAffinity");
    causes.one_of(
        &path.child("sessionAffinity"),
        affinity,
        &["ClientIP", "None"],
    );
    let at = path.child("sessionAffinityConfig");
    if affinity == "ClientIP" {
        let seconds = spec["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"]
            .as_i64()
            .unwrap_or(0);
        if !(1..=AFFINITY_MAX).contains(&seconds) {
            let detail = format!("must be greater than 0 and less than {AFFINITY_MAX}");
            causes.invalid(
                &at.children(&["clientIP", "timeoutSeconds"]),
                seconds,
                detail,
            );
        }
    } else if affinity == "None" && !spec["sessionAffinityConfig"].is_null() {
        causes.forbidden(&at, "must not be set when session affinity is None");
    }
}

/// Checks that the cluster IPs, IP families and family policy are consistent, regardless of which
/// families the cluster supports.
pub(super) fn check_cluster_ips(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let one = text(spec, "clusterIP");
    let list = items(spec, "clusterIPs");
    let at = path.child("clusterIPs");
    let cluster_ips_value = || spec["clusterIPs"].clone();
    match (one, list.first()) {
        ("", None) => {}
        ("", Some(_)) => causes.invalid(
            &at,
            cluster_ips_value(),
            "must be empty when `clusterIP` is not specified",
        ),
        (_, None) => causes.required(&at, ""),
        (one, Some(first)) if first != one => {
            causes.invalid(
                &at,
                cluster_ips_value(),
                "first value must match `clusterIP`",
            );
        }
        _ => {}
    }
    check_families(spec, path, causes);
    let before = causes.len();
    for (index, ip) in list.iter().enumerate() {
        if index > 0 || ip != "None" {
            check_ip(ip, &at.index(index), causes);
        } else if list.len() > 1 {
            causes.invalid(
                &at,
                cluster_ips_value(),
                "'None' must be the first and only value",
            );
        }
    }
    if list.len() > 2 {
        causes.invalid(&at, cluster_ips_value(), "may only hold up to 2 values");
    }
    // The remaining checks compare families, which needs valid addresses.
    if causes.len() > before || is_headless(spec) {
        return;
    }
    let of_v6 = |ip: &Value| ip.as_str().is_some_and(|ip| ip.contains(':'));
    if list.len() == 2 && of_v6(&list[0]) == of_v6(&list[1]) {
        causes.invalid(
            &at,
            cluster_ips_value(),
            "may specify no more than one IP for each IP family",
        );
    }
    for (index, (ip, family)) in list.iter().zip(items(spec, "ipFamilies")).enumerate() {
        let is_of_family = if of_v6(ip) {
            family == "IPv6"
        } else {
            family == "IPv4"
        };
        if !is_of_family && matches!(family.as_str(), Some("IPv4" | "IPv6")) {
            let family = family.as_str().unwrap_or_default();
            let detail =
                format!("expected an {family} value as indicated by `ipFamilies[{index}]`");
            causes.invalid(&at.index(index), ip.clone(), detail);
        }
    }
}

fn check_families(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let families = items(spec, "ipFamilies");
    let at = path.child("ipFamilies");
    for (index, family) in families.iter().enumerate() {
        let name = family.as_str().unwrap_or_default();
        causes.supported(&at.index(index), name, &["IPv4", "IPv6"]);
        if families[..index].contains(family) {
            causes.duplicate(&at.index(index), name);
        }
    }
    causes
        .text(spec, path, "ipFamilyPolicy")
        .one_of(&FAMILY_POLICIES);
}

fn check_node_ports(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let ports = items(spec, "ports");
    let node_port = |port: &Value| port["nodePort"].as_i64().unwrap_or(0);
    let at = |index: usize| path.child("ports").index(index);
    if text(spec, "type") == "ClusterIP" {
        for (index, _) in ports
            .iter()
            .enumerate()
            .filter(|(_, port)| node_port(port) != 0)
        {
            causes.forbidden(
                &at(index).child("nodePort"),
                "may not be used when `type` is 'ClusterIP'",
            );
        }
    }
    let again = |index: usize, field: &str| {
        let same = |other: &Value| {
            other[field] == ports[index][field] && other["protocol"] == ports[index]["protocol"]
        };
        ports[..index].iter().any(same)
    };
    for (index, port) in ports.iter().enumerate() {
        if node_port(port) != 0 && again(index, "nodePort") {
            causes.duplicate(&at(index).child("nodePort"), node_port(port));
        }
    }
    for (index, port) in ports
        .iter()
        .enumerate()
        .filter(|(index, _)| again(*index, "port"))
    {
        let key = json!({"protocol": port["protocol"], "port": port["port"]});
        causes.duplicate(&at(index), shown("core.v1.ServicePort", &key));
    }
}

fn check_load_balancer(object: &Value, old: Option<&Value>, path: &FieldPath, causes: &mut Causes) {
    const ONLY: &str = "may only be used when `type` is 'LoadBalancer'";
    const RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
    let spec = &object["spec"];
    let is_balanced = text(spec, "type") == "LoadBalancer";
    let ranges = items(spec, "loadBalancerSourceRanges");
    // The capital letter matches Kubernetes' error.
    let at = path.child("LoadBalancerSourceRanges");
    let annotation = &object["metadata"]["annotations"][RANGES];
    if !ranges.is_empty() {
        if !is_balanced {
            causes.forbidden(&at, ONLY);
        }
        // Ranges that are already stored are not validated again.
        let stored = old.map_or(&[][..], |old| {
            items(&old["spec"], "loadBalancerSourceRanges")
        });
        for (index, range) in ranges
            .iter()
            .enumerate()
            .filter(|(_, range)| !stored.contains(range))
        {
            check_range(
                range.as_str().unwrap_or_default().trim(),
                &at.index(index),
                causes,
            );
        }
    } else if let Some(ranges) = annotation.as_str() {
        let at = FieldPath::new("metadata").child("annotations").key(RANGES);
        if !is_balanced {
            causes.forbidden(&at, ONLY);
        }
        if !ranges.trim().is_empty()
            && old.is_none_or(|old| old["metadata"]["annotations"][RANGES] != *annotation)
        {
            ranges
                .split(',')
                .for_each(|range| check_range(range.trim(), &at, causes));
        }
    }
    if !is_balanced && !spec["allocateLoadBalancerNodePorts"].is_null() {
        causes.forbidden(&path.child("allocateLoadBalancerNodePorts"), ONLY);
    }
    if let Some(class) = spec["loadBalancerClass"].as_str() {
        let at = path.child("loadBalancerClass");
        if is_balanced {
            causes.invalid_each(&at, class, qualified_name(class));
        } else {
            causes.forbidden(&at, ONLY);
        }
    }
}

fn check_traffic(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let policy = text(spec, "externalTrafficPolicy");
    let at = path.child("externalTrafficPolicy");
    if is_externally_accessible(spec) {
        causes.one_of(&at, policy, &["Cluster", "Local"]);
    } else if !policy.is_empty() {
        causes.invalid(
            &at,
            policy,
            "may only be set for externally-accessible services",
        );
    }
    if let Some(port) = spec["healthCheckNodePort"]
        .as_i64()
        .filter(|port| *port != 0)
        && !needs_health_check(spec)
    {
        let detail =
            "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
        causes.invalid(&path.child("healthCheckNodePort"), port, detail);
    }
    let policy = spec["internalTrafficPolicy"].as_str();
    let at = path.child("internalTrafficPolicy");
    match policy {
        Some(policy) => causes.supported(&at, policy, &["Cluster", "Local"]),
        None if needs_node_port(spec) || text(spec, "type") == "ClusterIP" => {
            causes.required(&at, "");
        }
        None => {}
    }
    causes.text(spec, path, "trafficDistribution").one_of(&[
        "PreferClose",
        "PreferSameZone",
        "PreferSameNode",
    ]);
}
