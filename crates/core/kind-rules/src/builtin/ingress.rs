//! Ingresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api::Status;
use coracle_api::ingress::{
    CLASS_ANNOTATION, Claim, HOST_INDEX, Hosts, host_is_taken, rival_index_values, wildcard_of,
};
use coracle_api::json::{items, object_mut, set, text};
use coracle_api::resources::{INGRESS_CLASSES, INGRESSES};
use coracle_api::well_known::DEFAULT_INGRESS_CLASS_ANNOTATION;
use coracle_base::{Collect as _, Now};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::ingress_class::check_reference;
use crate::plugins::Plugin;
use crate::rules::{Column, Generation, Row, Rules};
use crate::strategy::{Strategy, StrategyContext};
use crate::table;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::{
    dns_label, dns_subdomain, port_name, port_number, wildcard_subdomain,
};

#[derive(Debug)]
struct IngressStrategy;

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column(
        "Class",
        "string",
        "The name of the IngressClass resource that should be used for additional configuration",
    ),
    table::column(
        "Hosts",
        "string",
        "Hosts that incoming requests are matched against before the ingress rule",
    ),
    table::column(
        "Address",
        "string",
        "Address is a list containing ingress points for the load-balancer",
    ),
    table::column("Ports", "string", "Ports of TLS configurations that open"),
    table::AGE,
];

pub(super) fn rules() -> Rules {
    Rules {
        generation: Generation::SPEC,
        initial_status: Some(json!({"loadBalancer": {}})),
        columns: COLUMNS.to_vec(),
        ..Rules::with(IngressStrategy)
    }
}

impl Strategy for IngressStrategy {
    fn admit(&self, context: &mut StrategyContext<'_>, object: &mut Value) -> Result<(), Status> {
        let annotated = object["metadata"]["annotations"][CLASS_ANNOTATION].is_string();
        let Some(spec) = object_mut(object, "spec") else {
            return Ok(());
        };
        let has_class = annotated || !spec["ingressClassName"].is_null();
        if !has_class && context.components.runs(Plugin::DefaultIngressClass) {
            set(spec, "ingressClassName", default_class(context));
        }
        Ok(())
    }

    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        check_hosts(context, object, &Value::Null)
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        if context.subresource.is_empty() {
            check_hosts(context, object, old)
        } else {
            Ok(())
        }
    }

    fn validate(
        &self,
        object: &Value,
        old: Option<&Value>,
        subresource: &str,
        causes: &mut Causes,
    ) {
        if subresource == "status" {
            return;
        }
        let spec = &object["spec"];
        let path = FieldPath::new("spec");
        check_spec(spec, &path, causes);
        let annotation = &object["metadata"]["annotations"][CLASS_ANNOTATION];
        let class = &spec["ingressClassName"];
        // As in Kubernetes, the class annotation and `spec.ingressClassName` have to agree only on
        // creation.
        if old.is_none() && annotation.is_string() && class.is_string() && annotation != class {
            let at = FieldPath::new("annotations").child(CLASS_ANNOTATION);
            causes.invalid(
                &at,
                annotation.clone(),
                "must match `ingressClassName` when both are specified",
            );
        }
    }

    fn row(&self, object: &Value, now: Now) -> Row {
        let spec = &object["spec"];
        let tls = !items(spec, "tls").is_empty();
        table::row([
            table::name(object),
            table::or(text(spec, "ingressClassName"), "<none>").into(),
            hosts(spec).into(),
            addresses(object).into(),
            if tls { "80, 443" } else { "80" }.into(),
            table::age(object, now),
        ])
    }
}

/// Rejects a newly claimed host that belongs to another namespace. The controller prefers the older
/// Ingress, so updating an old one could otherwise take over the host.
fn check_hosts(context: &StrategyContext<'_>, object: &Value, old: &Value) -> Result<(), Status> {
    let view = context.view;
    let [new, old] = [object, old].map(|value| Claim::deserialize(value).unwrap_or_default());
    let metadata = &object["metadata"];
    let namespace = text(metadata, "namespace");
    let values = new.hosts().flat_map(rival_index_values).collect_set();
    let rivals = || {
        let values = values.iter();
        values.flat_map(|value| view.indexed(&INGRESSES, HOST_INDEX, value))
    };
    // Many Ingresses of one namespace may share a host, and none of them needs to be decoded.
    if rivals().all(|rival| *rival.key().namespace == *namespace) {
        return Ok(());
    }
    let rivals = rivals().map(|rival| (rival.key(), rival)).collect_map();
    let (hosts, served) = Hosts::of(
        view.list(&INGRESS_CLASSES, None),
        rivals.into_values(),
        |one| view.decode(one),
    );
    // Only newly added hosts are checked, so an existing conflict does not block other updates.
    let added = &hosts.claimed_by(&new) - &hosts.claimed_by(&old);
    // A new wildcard that covers another namespace's host would lock that namespace out of its own
    // domain.
    let is_new_wildcard =
        |host: &&str| host.starts_with('*') && hosts.owner(host) != Some(namespace);
    let wildcards: BTreeSet<&str> = added.iter().copied().filter(is_new_wildcard).collect();
    let covering = |claim: Arc<Claim>| {
        let foreign = hosts
            .claimed_by(&claim)
            .into_iter()
            .filter(|host| !hosts.allows(host, namespace));
        foreign
            .filter_map(wildcard_of)
            .find_map(|wildcard| wildcards.get(&*wildcard).copied())
    };
    let taken = added
        .iter()
        .copied()
        .find(|host| !hosts.allows(host, namespace));
    match taken.or_else(|| {
        served
            .into_iter()
            .filter_map(|one| view.decode(one))
            .find_map(covering)
    }) {
        Some(host) => Err(Status::forbidden(
            &INGRESSES,
            text(metadata, "name"),
            host_is_taken(host),
        )),
        None => Ok(()),
    }
}

/// Returns the name of the newest default IngressClass, which is the one that Kubernetes' admission
/// picks.
fn default_class(context: &StrategyContext<'_>) -> Value {
    let classes = context.view.list(&INGRESS_CLASSES, None);
    let defaults = classes.filter(|class| {
        class.value(None)["metadata"]["annotations"][DEFAULT_INGRESS_CLASS_ANNOTATION] == "true"
    });
    let newest = defaults.min_by_key(|class| {
        (
            std::cmp::Reverse(class.metadata().creation_timestamp),
            class.key().name.to_string(),
        )
    });
    newest.map_or(Value::Null, |class| (*class.key().name).into())
}

fn hosts(spec: &Value) -> String {
    let mut hosts: Vec<&str> = Vec::new();
    for host in items(spec, "rules")
        .iter()
        .map(|rule| text(rule, "host"))
        .filter(|host| !host.is_empty())
    {
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    table::with_more(&hosts, "*")
}

fn addresses(object: &Value) -> String {
    let ingress = items(&object["status"]["loadBalancer"], "ingress").iter();
    let all = ingress.map(|entry| table::or(text(entry, "ip"), text(entry, "hostname")).to_owned());
    all.filter(|address| !address.is_empty())
        .collect::<Vec<_>>()
        .join(",")
}

fn check_spec(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let rules = items(spec, "rules");
    let backend = &spec["defaultBackend"];
    if rules.is_empty() && backend.is_null() {
        causes.invalid(
            path,
            spec["rules"].clone(),
            "either `defaultBackend` or `rules` must be specified",
        );
    }
    if !backend.is_null() {
        check_backend(backend, &path.child("defaultBackend"), causes);
    }
    for (index, rule) in rules.iter().enumerate() {
        check_rule(rule, &path.child("rules").index(index), causes);
    }
    for (tls, at) in path.items(spec, "tls") {
        for (index, host) in items(tls, "hosts").iter().enumerate() {
            check_host(
                host.as_str().unwrap_or_default(),
                &at.child("hosts").index(index),
                causes,
            );
        }
        causes
            .text(tls, &at, "secretName")
            .unless_empty()
            .format(dns_subdomain);
    }
    causes
        .text(spec, path, "ingressClassName")
        .format(dns_subdomain);
}

fn check_host(host: &str, path: &FieldPath, causes: &mut Causes) {
    causes.invalid_each(
        path,
        host,
        if host.contains('*') {
            wildcard_subdomain(host)
        } else {
            dns_subdomain(host)
        },
    );
}

fn check_rule(rule: &Value, path: &FieldPath, causes: &mut Causes) {
    let host = text(rule, "host");
    if host.parse::<IpAddr>().is_ok() {
        causes.invalid(
            &path.child("host"),
            host,
            "must be a DNS name, not an IP address",
        );
    } else if !host.is_empty() {
        check_host(host, &path.child("host"), causes);
    }
    if rule["http"].is_null() {
        return;
    }
    let paths = items(&rule["http"], "paths");
    let at = path.children(&["http", "paths"]);
    if paths.is_empty() {
        causes.required(&at, "");
    }
    for (index, one) in paths.iter().enumerate() {
        check_path(one, &at.index(index), causes);
        check_backend(&one["backend"], &at.index(index).child("backend"), causes);
    }
}

fn check_path(one: &Value, path: &FieldPath, causes: &mut Causes) {
    let value = text(one, "path");
    let at = path.child("path");
    let is_absolute = value.starts_with('/');
    match one["pathType"].as_str() {
        None => causes.required(&path.child("pathType"), "pathType must be specified"),
        Some("Exact" | "Prefix") => {
            if !is_absolute {
                causes.invalid(&at, value, "must be an absolute path");
            }
            if value.is_empty() {
                return;
            }
            for sequence in ["//", "/./", "/../", "%2f", "%2F"]
                .into_iter()
                .filter(|s| value.contains(s))
            {
                causes.invalid(&at, value, format!("must not contain '{sequence}'"));
            }
            for suffix in ["/..", "/."]
                .into_iter()
                .filter(|suffix| value.ends_with(suffix))
            {
                causes.invalid(&at, value, format!("cannot end with '{suffix}'"));
            }
        }
        Some("ImplementationSpecific") => {
            if !value.is_empty() && !is_absolute {
                causes.invalid(&at, value, "must be an absolute path");
            }
        }
        Some(other) => {
            causes.not_supported(
                &path.child("pathType"),
                other,
                &["Exact", "ImplementationSpecific", "Prefix"],
            );
        }
    }
}

fn check_backend(backend: &Value, path: &FieldPath, causes: &mut Causes) {
    let service = &backend["service"];
    let resource = &backend["resource"];
    match (service.is_null(), resource.is_null()) {
        (true, true) => causes.invalid(path, "", "resource or service backend is required"),
        (false, false) => causes.invalid(path, "", "cannot set both resource and service backends"),
        (true, false) => check_reference(resource, &path.child("resource"), causes),
        (false, true) => {
            let at = path.child("service");
            causes
                .text(service, &at, "name")
                .required()
                .format(dns_label);
            let port = &service["port"];
            let at = at.child("port");
            match (text(port, "name"), port["number"].as_i64().unwrap_or(0)) {
                ("", 0) => causes.required(path, "port name or number is required"),
                ("", number) => {
                    causes.invalid_each(&at.child("number"), number, port_number(number));
                }
                (name, 0) => causes.invalid_each(&at.child("name"), name, port_name(name)),
                _ => causes.invalid(path, "", "cannot set both port name & port number"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestCluster, cells, texts};

    fn ingress() -> Value {
        json!({"metadata": {"name": "i", "namespace": "shop"}, "spec": {
            "ingressClassName": "coracle",
            "rules": [{"host": "shop.example", "http": {"paths": [
                {"path": "/api", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}},
            ]}}],
            "tls": [{"hosts": ["shop.example"], "secretName": "cert"}],
        }, "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}})
    }

    #[track_caller]
    fn errors(pointer: &str, value: Value) -> Vec<String> {
        let mut object = ingress();
        *object.pointer_mut(pointer).unwrap() = value;
        texts(rules().validate(&object, None, ""))
    }

    #[test]
    fn a_valid_ingress_is_accepted_and_printed() {
        assert_eq!(texts(rules().validate(&ingress(), None, "")), [""; 0]);
        let row = json!([
            "i",
            "coracle",
            "shop.example",
            "192.0.2.1",
            "80, 443",
            "<unknown>"
        ]);
        assert_eq!(cells(&rules(), &ingress()), row);
    }

    #[test]
    fn invalid_backends_hosts_and_paths_are_rejected() {
        let path = "spec.rules[0].http.paths[0]";
        let at = "/spec/rules/0/http/paths/0";
        assert_eq!(
            errors("/spec", json!({})),
            ["spec: Invalid value: null: either `defaultBackend` or `rules` must be specified"]
        );
        assert_eq!(
            errors("/spec/rules/0/host", json!("192.0.2.1")),
            [
                "spec.rules[0].host: Invalid value: \"192.0.2.1\": must be a DNS name, not an IP address"
            ]
        );
        assert_eq!(
            errors(&format!("{at}/pathType"), Value::Null),
            [format!(
                "{path}.pathType: Required value: pathType must be specified"
            )]
        );
        assert_eq!(
            errors(&format!("{at}/path"), json!("api")),
            [format!(
                "{path}.path: Invalid value: \"api\": must be an absolute path"
            )]
        );
        assert_eq!(
            errors(&format!("{at}/path"), json!("/a//b")),
            [format!(
                "{path}.path: Invalid value: \"/a//b\": must not contain '//'"
            )]
        );
        assert_eq!(
            errors(&format!("{at}/backend"), json!({})),
            [format!(
                "{path}.backend: Invalid value: \"\": resource or service backend is required"
            )]
        );
        assert_eq!(
            errors(&format!("{at}/backend/service/port"), json!({})),
            [format!(
                "{path}.backend: Required value: port name or number is required"
            )]
        );
    }

    #[test]
    fn an_ingress_without_a_class_gets_the_default_one() {
        let class = json!({"metadata": {"name": "coracle", "annotations": {DEFAULT_INGRESS_CLASS_ANNOTATION: "true"}}});
        let mut world = TestCluster::new().with(&INGRESS_CLASSES, class);
        let mut object = ingress();
        object["spec"]["ingressClassName"] = Value::Null;
        world.create(&rules(), &mut object).unwrap();
        assert_eq!(object["spec"]["ingressClassName"], "coracle");
        assert_eq!(object["status"], json!({"loadBalancer": {}}));
    }
}
