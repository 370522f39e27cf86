//! Validation of the spec of a pod or pod template.

use coracle_api::json::{items, text};
use serde_json::Value;

use super::container::{PodContext, check_containers, check_init_containers};
use super::field::{Causes, FieldPath};
use super::ip::check_ip;
use super::label::check_labels;
use super::meta::check_annotations;
use super::name::{dns_label, dns_subdomain, dns_subdomain_with_underscores, qualified_name};
use super::{placement, resources, system, volume};

/// Whether a spec belongs to a pod or to a template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner<'a> {
    /// The pod with this name. All of a pod's defaults must already be set.
    Pod(&'a str),
    Template,
}

/// Checks a pod template: labels, annotations, spec.
pub(crate) fn check_template(template: &Value, path: &FieldPath, causes: &mut Causes) {
    let meta = &template["metadata"];
    check_labels(&meta["labels"], &path.child("labels"), causes);
    check_annotations(&meta["annotations"], &path.child("annotations"), causes);
    check_own_annotations(&meta["annotations"], &path.child("annotations"), causes);
    let spec = &template["spec"];
    let path = path.child("spec");
    check(spec, Owner::Template, &path, causes);
    if !items(spec, "ephemeralContainers").is_empty() {
        causes.forbidden(
            &path.child("ephemeralContainers"),
            "ephemeral containers not allowed in pod template",
        );
    }
}

/// Checks the values of Coracle's own annotations of a pod.
pub(crate) fn check_own_annotations(annotations: &Value, path: &FieldPath, causes: &mut Causes) {
    for (key, value) in annotations.as_object().into_iter().flatten() {
        let text = value.as_str().unwrap_or_default();
        if let Err(error) = coracle_api::annotations::outgoing::check(key, text) {
            causes.invalid(&path.key(key), value.clone(), error.to_string());
        } else if let Err(error) = coracle_api::annotations::capabilities::check(key, text) {
            causes.invalid(&path.key(key), value.clone(), error.to_string());
        } else if let Err(error) =
            coracle_api::annotations::calls::CallSettings::default().set(key, text)
        {
            causes.invalid(&path.key(key), value.clone(), error.to_string());
        }
    }
}

/// Checks a pod spec. The order of the checks matches Kubernetes, so that errors are listed in the
/// same order.
pub(crate) fn check(spec: &Value, owner: Owner<'_>, path: &FieldPath, causes: &mut Causes) {
    let grace = spec["terminationGracePeriodSeconds"].as_i64();
    if grace.is_none() {
        causes.required(&path.child("terminationGracePeriodSeconds"), "");
    }
    let pod_name = if let Owner::Pod(name) = owner {
        name
    } else {
        ""
    };
    let volumes = volume::check_volumes(
        items(spec, "volumes"),
        pod_name,
        &path.child("volumes"),
        causes,
    );
    let pod = PodContext {
        volumes,
        grace,
        never_restarts: spec["restartPolicy"] == "Never",
    };
    let containers = items(spec, "containers");
    let init = items(spec, "initContainers");
    check_containers(containers, &pod, &path.child("containers"), causes);
    check_init_containers(
        init,
        containers,
        &pod,
        &path.child("initContainers"),
        causes,
    );
    if !spec["resources"].is_null() {
        resources::check_of_pod(spec, &path.child("resources"), causes);
    }
    check_host_network(spec, owner, path, causes);
    let policies = [
        ("restartPolicy", &["Always", "OnFailure", "Never"][..]),
        (
            "dnsPolicy",
            &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"],
        ),
    ];
    for (field, supported) in policies {
        causes.one_of(&path.child(field), text(spec, field), supported);
    }
    check_labels(&spec["nodeSelector"], &path.child("nodeSelector"), causes);
    placement::check_pod_security_context(
        &spec["securityContext"],
        spec,
        &path.child("securityContext"),
        causes,
    );
    placement::check_affinity(&spec["affinity"], &path.child("affinity"), causes);
    check_dns_config(spec, path, causes);
    check_gates(spec, path, causes);
    let spread = items(spec, "topologySpreadConstraints");
    placement::check_spread(spread, &path.child("topologySpreadConstraints"), causes);
    check_names(spec, path, causes);
    placement::check_tolerations(
        items(spec, "tolerations"),
        &path.child("tolerations"),
        causes,
    );
    check_host_aliases(spec, path, causes);
    check_classes(spec, path, causes);
}

fn check_host_network(spec: &Value, owner: Owner<'_>, path: &FieldPath, causes: &mut Causes) {
    if spec["hostNetwork"] != true {
        return;
    }
    for (container_index, container) in items(spec, "containers").iter().enumerate() {
        for (port_index, port) in items(container, "ports").iter().enumerate() {
            let host = port["hostPort"].as_i64().unwrap_or(0);
            // A template may omit `hostPort`, which is defaulted when its pods are created.
            let is_final = owner != Owner::Template || host != 0;
            if is_final && host != port["containerPort"].as_i64().unwrap_or(0) {
                let at = path
                    .child("containers")
                    .index(container_index)
                    .child("ports")
                    .index(port_index);
                let detail = "must match `containerPort` when `hostNetwork` is true";
                causes.invalid(&at.child("hostPort"), host, detail);
            }
        }
    }
}

fn check_dns_config(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    const NAMESERVERS_MAX: usize = 3;
    const SEARCHES_MAX: usize = 32;
    let config = &spec["dnsConfig"];
    let path = path.child("dnsConfig");
    let servers = items(config, "nameservers");
    if text(spec, "dnsPolicy") == "None" {
        if config.is_null() {
            causes.required(&path, "must provide `dnsConfig` when `dnsPolicy` is None");
            return;
        }
        if servers.is_empty() {
            let detail = "must provide at least one DNS nameserver when `dnsPolicy` is None";
            causes.required(&path.child("nameservers"), detail);
            return;
        }
    }
    if servers.len() > NAMESERVERS_MAX {
        let detail = format!("must not have more than {NAMESERVERS_MAX} nameservers");
        causes.invalid(
            &path.child("nameservers"),
            config["nameservers"].clone(),
            detail,
        );
    }
    for (index, server) in servers.iter().enumerate() {
        check_ip(server, &path.child("nameservers").index(index), causes);
    }
    let searches = items(config, "searches");
    if searches.len() > SEARCHES_MAX {
        let detail = format!("must not have more than {SEARCHES_MAX} search paths");
        causes.invalid(&path.child("searches"), config["searches"].clone(), detail);
    }
    for (index, search) in searches.iter().enumerate() {
        let search = search.as_str().unwrap_or_default();
        if search != "." {
            let name = search.strip_suffix('.').unwrap_or(search);
            causes.invalid_each(
                &path.child("searches").index(index),
                name,
                dns_subdomain_with_underscores(name),
            );
        }
    }
    for (option, at) in path.items(config, "options") {
        if text(option, "name").is_empty() {
            causes.required(&at, "must not be empty");
        }
        // Kubernetes accepts a line break, which adds a line to the pod's `resolv.conf`.
        for field in ["name", "value"] {
            let given = text(option, field);
            if given.contains(char::is_control) {
                causes.invalid(
                    &at.child(field),
                    given,
                    "must not contain control characters",
                );
            }
        }
    }
}

fn check_gates(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    for (index, gate) in items(spec, "readinessGates").iter().enumerate() {
        let kind = text(gate, "conditionType");
        let at = path
            .child("readinessGates")
            .index(index)
            .child("conditionType");
        causes.invalid_each(&at, kind, qualified_name(kind));
    }
    let gates = items(spec, "schedulingGates");
    for (index, gate) in gates.iter().enumerate() {
        let name = text(gate, "name");
        let at = path.child("schedulingGates").index(index);
        causes.invalid_each(&at, name, qualified_name(name));
        if gates[..index]
            .iter()
            .any(|other| text(other, "name") == name)
        {
            causes.duplicate(&at, name);
        }
    }
}

fn check_names(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let mut check = |field, rule| causes.text(spec, path, field).unless_empty().format(rule);
    check("serviceAccountName", dns_subdomain);
    check("nodeName", dns_subdomain);
    check("hostname", dns_label);
    check("subdomain", dns_label);
    if let Some(seconds) = spec["activeDeadlineSeconds"].as_i64()
        && !(1..=i64::from(i32::MAX)).contains(&seconds)
    {
        causes.invalid(
            &path.child("activeDeadlineSeconds"),
            seconds,
            "must be between 1 and 2147483647, inclusive",
        );
    }
}

fn check_host_aliases(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    for (alias, path) in path.items(spec, "hostAliases") {
        check_ip(&alias["ip"], &path.child("ip"), causes);
        for (name, at) in path.items(alias, "hostnames") {
            let name = name.as_str().unwrap_or_default();
            causes.invalid_each(&at, name, dns_subdomain(name));
        }
    }
}

fn check_classes(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    causes
        .text(spec, path, "priorityClassName")
        .unless_empty()
        .format(dns_subdomain);
    causes
        .text(spec, path, "runtimeClassName")
        .format(dns_subdomain);
    if let Some(policy) = spec["preemptionPolicy"].as_str() {
        causes.one_of(
            &path.child("preemptionPolicy"),
            policy,
            &["PreemptLowerPriority", "Never"],
        );
    }
    resources::check_overhead(&spec["overhead"], &path.child("overhead"), causes);
    system::check_os(spec, path, causes);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod_defaults::default_spec;
    use crate::testing::texts;

    fn errors(mut spec: Value) -> Vec<String> {
        default_spec(&mut spec);
        let mut causes = Causes::new();
        check(&spec, Owner::Pod("p"), &FieldPath::new("spec"), &mut causes);
        texts(causes.into_vec())
    }

    /// Returns a spec with one container that has these additional fields.
    fn with(container: &Value) -> Value {
        let mut whole = json!({"name": "a", "image": "b"});
        whole
            .as_object_mut()
            .unwrap()
            .append(&mut container.as_object().unwrap().clone());
        json!({"containers": [whole]})
    }

    #[test]
    fn a_pod_has_containers_with_names_and_images() {
        assert_eq!(errors(json!({})), ["spec.containers: Required value"]);
        assert_eq!(
            errors(
                json!({"containers": [{}, {"name": "a", "image": "b"}, {"name": "a", "image": "b"}]})
            ),
            [
                "spec.containers[0].name: Required value",
                "spec.containers[0].image: Required value",
                "spec.containers[2].name: Duplicate value: \"a\"",
            ]
        );
        assert!(errors(with(&json!({}))).is_empty());
    }

    #[test]
    fn ports_and_variables_are_checked() {
        let ports = json!({"ports": [{"name": "web", "containerPort": 0}, {"name": "web", "containerPort": 70000, "protocol": "X"}]});
        assert_eq!(
            errors(with(&ports)),
            [
                "spec.containers[0].ports[0].containerPort: Required value",
                "spec.containers[0].ports[1].name: Duplicate value: \"web\"",
                "spec.containers[0].ports[1].containerPort: Invalid value: 70000: must be between 1 and 65535, inclusive",
                "spec.containers[0].ports[1].protocol: Unsupported value: \"X\": supported values: \"SCTP\", \"TCP\", \"UDP\"",
            ]
        );
        let env = json!({"env": [{"name": "a=b"}, {}, {"name": "c", "value": "d", "valueFrom": {"fieldRef": {"fieldPath": "spec.x"}}},
            {"name": "e", "valueFrom": {}}], "envFrom": [{}, {"configMapRef": {}}]});
        assert_eq!(
            errors(with(&env)),
            [
                "spec.containers[0].env[0].name: Invalid value: \"a=b\": a valid environment variable name must consist only \
                 of printable ASCII characters other than '='",
                "spec.containers[0].env[1].name: Required value",
                "spec.containers[0].env[2].valueFrom.fieldRef.fieldPath: Invalid value: \"spec.x\": error converting \
                 fieldPath: field label not supported: spec.x",
                "spec.containers[0].env[2].valueFrom: Invalid value: \"\": may not be specified when `value` is not empty",
                "spec.containers[0].env[3].valueFrom: Invalid value: \"\": must specify one of: `fieldRef`, \
                 `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`",
                "spec.containers[0].envFrom: Invalid value: \"\": must specify one of: `configMapRef` or `secretRef`",
                "spec.containers[0].envFrom[1].configMapRef.name: Required value",
            ]
        );
    }

    #[test]
    fn a_mount_names_a_volume() {
        let mounts = json!({"volumeMounts": [{"name": "x", "mountPath": "/a"}, {"name": "x", "mountPath": "/a"}, {"name": "x"}]});
        assert_eq!(
            errors(with(&mounts)),
            [
                "spec.containers[0].volumeMounts[0].name: Not found: \"x\"",
                "spec.containers[0].volumeMounts[1].name: Not found: \"x\"",
                "spec.containers[0].volumeMounts[1].mountPath: Invalid value: \"/a\": must be unique",
                "spec.containers[0].volumeMounts[2].name: Not found: \"x\"",
                "spec.containers[0].volumeMounts[2].mountPath: Required value",
            ]
        );
    }

    #[test]
    fn init_containers_have_names_of_their_own_and_no_probes() {
        let mut spec = with(&json!({}));
        spec["initContainers"] = json!([{"name": "a", "image": "b", "readinessProbe": {"tcpSocket": {"port": 1}}},
            {"name": "s", "image": "b", "restartPolicy": "Always", "readinessProbe": {"tcpSocket": {"port": 1}}},
            {"name": "t", "image": "b", "restartPolicy": "Sometimes"}]);
        assert_eq!(
            errors(spec),
            [
                "spec.initContainers[0].name: Duplicate value: \"a\"",
                "spec.initContainers[0].readinessProbe: Forbidden: may not be set for init containers without \
                 restartPolicy=Always",
                "spec.initContainers[2].restartPolicy: Unsupported value: \"Sometimes\": supported values: \"Always\", \
                 \"Never\", \"OnFailure\"",
            ]
        );
    }

    #[test]
    fn a_resolver_option_cannot_add_a_line() {
        let mut spec = with(&json!({}));
        spec["dnsConfig"] =
            json!({"options": [{"name": "ndots", "value": "1\nnameserver 192.0.2.1"}]});
        let texts = errors(spec);
        assert!(
            texts[0].starts_with("spec.dnsConfig.options[0].value: Invalid value"),
            "{texts:?}"
        );
    }

    #[test]
    fn policies_names_and_gates_are_checked() {
        let mut spec = with(&json!({}));
        for (field, value) in [
            ("restartPolicy", json!("Perhaps")),
            ("dnsPolicy", json!("None")),
            ("hostname", json!("A")),
            ("activeDeadlineSeconds", json!(0)),
            ("schedulingGates", json!([{"name": "a"}, {"name": "a"}])),
            ("hostAliases", json!([{"ip": "x"}])),
            ("preemptionPolicy", json!("x")),
        ] {
            spec[field] = value;
        }
        let texts = errors(spec);
        assert_eq!(
            texts[0],
            "spec.restartPolicy: Unsupported value: \"Perhaps\": supported values: \"Always\", \"OnFailure\", \"Never\""
        );
        assert_eq!(
            texts[1],
            "spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None"
        );
        assert_eq!(texts[2], "spec.schedulingGates[1]: Duplicate value: \"a\"");
        assert!(texts[3].starts_with(
            "spec.hostname: Invalid value: \"A\": a lowercase RFC 1123 label must consist of"
        ));
        assert_eq!(
            texts[4],
            "spec.activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive"
        );
        assert!(texts[5].starts_with(
            "spec.hostAliases[0].ip: Invalid value: \"x\": must be a valid IP address"
        ));
        assert_eq!(
            texts[6],
            "spec.preemptionPolicy: Unsupported value: \"x\": supported values: \"PreemptLowerPriority\", \"Never\""
        );
    }
}
