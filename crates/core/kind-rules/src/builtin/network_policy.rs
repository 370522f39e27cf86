//! NetworkPolicies.

use coracle_api::json::{items, object_mut, text};
use serde_json::{Value, json};

use crate::rules::Check::{Code, Fields};
use crate::rules::{Cell, Column, Generation, Rules, default, field};
use crate::strategy::Strategy;
use crate::table;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::ip::{Range, check_range};
use crate::validation::label::check_selector;
use crate::validation::name::{port_name, port_number};

#[derive(Debug)]
struct NetworkPolicyStrategy;

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column(
        "Pod-Selector",
        "string",
        "The pods that the policy applies to. An empty selector matches all pods in the namespace.",
    )
    .showing(Cell::Computed(|policy, _| {
        table::or(&table::selector(&policy["spec"]["podSelector"]), "<none>").into()
    })),
    table::AGE,
];

pub(super) fn rules() -> Rules {
    Rules {
        generation: Generation::SPEC,
        defaults: vec![
            default("spec", json!({})),
            default("spec.podSelector", json!({})),
            default("spec.ingress[].ports[].protocol", "TCP"),
            default("spec.egress[].ports[].protocol", "TCP"),
        ],
        fields: vec![
            field("spec.podSelector", [Code(check_selector)]),
            field(
                "spec.ingress[]",
                [Fields(vec![
                    field("ports[]", [Code(check_port)]),
                    field("from[]", [Code(check_peer)]),
                ])],
            ),
            field(
                "spec.egress[]",
                [Fields(vec![
                    field("ports[]", [Code(check_port)]),
                    field("to[]", [Code(check_peer)]),
                ])],
            ),
        ],
        columns: COLUMNS.to_vec(),
        ..Rules::with(NetworkPolicyStrategy)
    }
}

impl Strategy for NetworkPolicyStrategy {
    fn default(&self, object: &mut Value) {
        let Some(spec) = object_mut(object, "spec") else {
            return;
        };
        if items(spec, "policyTypes").is_empty() {
            let types = if items(spec, "egress").is_empty() {
                json!(["Ingress"])
            } else {
                json!(["Ingress", "Egress"])
            };
            coracle_api::json::set(spec, "policyTypes", types);
        }
    }

    fn validate(
        &self,
        object: &Value,
        _old: Option<&Value>,
        _subresource: &str,
        causes: &mut Causes,
    ) {
        let spec = &object["spec"];
        let path = FieldPath::new("spec");
        let types = items(spec, "policyTypes");
        let at = path.child("policyTypes");
        if types.len() > 2 {
            causes.invalid(
                &at,
                spec["policyTypes"].clone(),
                "may not specify more than two policyTypes",
            );
        } else {
            for (index, kind) in types.iter().enumerate() {
                if !matches!(kind.as_str(), Some("Ingress" | "Egress")) {
                    causes.not_supported(&at.index(index), kind.clone(), &["Ingress", "Egress"]);
                }
            }
        }
    }
}

fn check_port(port: &Value, path: &FieldPath, causes: &mut Causes) {
    causes
        .text(port, path, "protocol")
        .one_of(&["TCP", "UDP", "SCTP"]);
    let at = path.child("port");
    let at_end = path.child("endPort");
    let end = port["endPort"].as_i64();
    match (&port["port"], end) {
        (Value::Null, Some(end)) => causes.invalid(
            &at_end,
            end,
            "may not be specified when `port` is not specified",
        ),
        (Value::Null, None) => {}
        (Value::String(name), end) => {
            if let Some(end) = end {
                causes.invalid(
                    &at_end,
                    end,
                    "may not be specified when `port` is non-numeric",
                );
            }
            causes.invalid_each(&at, name.as_str(), port_name(name));
        }
        (first, end) => {
            let first = first.as_i64().unwrap_or(0);
            causes.invalid_each(&at, first, port_number(first));
            if let Some(end) = end {
                if end < first {
                    causes.invalid(&at_end, first, "must be greater than or equal to `port`");
                }
                causes.invalid_each(&at_end, end, port_number(end));
            }
        }
    }
}

fn check_peer(peer: &Value, path: &FieldPath, causes: &mut Causes) {
    let mut others = 0;
    for field in ["podSelector", "namespaceSelector"]
        .into_iter()
        .filter(|field| !peer[*field].is_null())
    {
        others += 1;
        check_selector(&peer[field], &path.child(field), causes);
    }
    let block = &peer["ipBlock"];
    match (others, block.is_null()) {
        (0, true) => causes.required(path, "must specify a peer"),
        (0, false) => check_block(block, &path.child("ipBlock"), causes),
        (_, false) => causes.forbidden(path, "may not specify both ipBlock and another peer"),
        (_, true) => {}
    }
}

fn check_block(block: &Value, path: &FieldPath, causes: &mut Causes) {
    let cidr = text(block, "cidr");
    let at = path.child("cidr");
    if cidr.is_empty() {
        return causes.required(&at, "");
    }
    check_range(cidr, &at, causes);
    let Some(outer) = Range::parse(cidr) else {
        return;
    };
    for (index, except) in items(block, "except").iter().enumerate() {
        let text = except.as_str().unwrap_or_default();
        let at = path.child("except").index(index);
        check_range(text, &at, causes);
        if Range::parse(text).is_some_and(|part| !part.is_strictly_within(outer)) {
            causes.invalid(&at, text, "must be a strict subset of `cidr`");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{cells, texts};

    #[track_caller]
    fn check(rule: Value, expected: &[&str]) {
        let mut object =
            json!({"metadata": {"name": "p"}, "spec": {"podSelector": {}, "ingress": [rule]}});
        rules().default(&mut object);
        assert_eq!(texts(rules().validate(&object, None, "")), expected);
    }

    #[test]
    fn policy_types_default_to_ingress_plus_egress_if_it_has_rules() {
        let types = |spec: Value| {
            let mut object = json!({ "spec": spec });
            rules().default(&mut object);
            object["spec"]["policyTypes"].clone()
        };
        assert_eq!(types(json!({"podSelector": {}})), json!(["Ingress"]));
        assert_eq!(
            types(json!({"podSelector": {}, "egress": [{}]})),
            json!(["Ingress", "Egress"])
        );
        assert_eq!(
            types(json!({"podSelector": {}, "policyTypes": ["Egress"]})),
            json!(["Egress"])
        );
    }

    #[test]
    fn ports_and_their_ranges_are_checked() {
        let at = "spec.ingress[0].ports[0]";
        check(
            json!({"ports": [{"port": 80, "endPort": 90}, {"port": "http", "protocol": "UDP"}, {}]}),
            &[],
        );
        let wrong = |detail: &str| format!("{at}.endPort: Invalid value: 70: {detail}");
        // The message shows the value of `port`, as Kubernetes' message does.
        let shown =
            format!("{at}.endPort: Invalid value: 80: must be greater than or equal to `port`");
        check(json!({"ports": [{"port": 80, "endPort": 70}]}), &[&shown]);
        check(
            json!({"ports": [{"endPort": 70}]}),
            &[&wrong("may not be specified when `port` is not specified")],
        );
        check(
            json!({"ports": [{"port": "http", "endPort": 70}]}),
            &[&wrong("may not be specified when `port` is non-numeric")],
        );
    }

    #[test]
    fn a_peer_is_a_range_or_selectors() {
        let at = "spec.ingress[0].from[0]";
        check(
            json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}, {"podSelector": {}}]}),
            &[],
        );
        check(
            json!({"from": [{}]}),
            &[&format!("{at}: Required value: must specify a peer")],
        );
        check(
            json!({"from": [{"podSelector": {}, "ipBlock": {"cidr": "10.0.0.0/8"}}]}),
            &[&format!(
                "{at}: Forbidden: may not specify both ipBlock and another peer"
            )],
        );
        check(
            json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.0.0.0/8", "11.0.0.0/16"]}}]}),
            &[
                &format!(
                    "{at}.ipBlock.except[0]: Invalid value: \"10.0.0.0/8\": must be a strict subset of `cidr`"
                ),
                &format!(
                    "{at}.ipBlock.except[1]: Invalid value: \"11.0.0.0/16\": must be a strict subset of `cidr`"
                ),
            ],
        );
        check(
            json!({"from": [{"ipBlock": {"cidr": "10.0.0.0"}}]}),
            &[&format!(
                "{at}.ipBlock.cidr: Invalid value: \"10.0.0.0\": must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)"
            )],
        );
    }

    #[test]
    fn the_row_shows_the_selector() {
        let object =
            |selector: Value| json!({"metadata": {"name": "p"}, "spec": {"podSelector": selector}});
        let shown = |selector: Value| cells(&rules(), &object(selector));
        assert_eq!(shown(json!({})), json!(["p", "<none>", "<unknown>"]));
        assert_eq!(
            shown(json!({"matchLabels": {"app": "web"}})),
            json!(["p", "app=web", "<unknown>"])
        );
    }
}
