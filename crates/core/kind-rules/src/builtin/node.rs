//! Nodes.

use std::net::Ipv4Addr;

use coracle_api::cluster::fake_node::FakeState;
use coracle_api::json::{entries, items, object_mut, present_mut, push, restore, set, text};
use coracle_api::typed::{Condition, Node};
use coracle_api::workload::taint::NOT_READY;
use coracle_api::{ObjectKey, Status, resources};
use coracle_base::Now;
use coracle_store::{DeferredOp, Pool, Render, Want};
use serde_json::{Value, json};

use crate::authorize::node::check_created_node;
use crate::plugins::Plugin;
use crate::pod_defaults::round_list;
use crate::rules::{Column, Row, Rules, Selectable, selectable};
use crate::strategy::{Ranges, Strategy, StrategyContext};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::go_value::shown;
use crate::validation::ip::check_range;
use crate::validation::placement::check_taints;
use crate::validation::resources::check_amount;
use crate::{descriptions, table};

#[derive(Debug)]
struct NodeStrategy;

/// The name of the pool of pod CIDRs. Each value is the first address of a range.
pub(crate) const POD_RANGES: &str = "pod-ranges";
/// The prefix length of a node's pod CIDR.
const POD_RANGE_PREFIX: u8 = 24;
/// In a cluster with more nodes than this, a new fake Node gets its range from [`fake_ranges`],
/// which leaves the cluster's range to real nodes.
const FEW_NODES: usize = 64;
const ROLE_PREFIX: &str = "node-role.kubernetes.io/";

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column("Status", "string", "The status of the node"),
    table::column("Roles", "string", "The roles of the node"),
    table::AGE,
    table::column("Version", "string", descriptions::KUBELET_VERSION),
    table::wide("Internal-IP", descriptions::NODE_ADDRESSES),
    table::wide("External-IP", descriptions::NODE_ADDRESSES),
    table::wide("OS-Image", descriptions::OS_IMAGE),
    table::wide("Kernel-Version", descriptions::KERNEL_VERSION),
    table::wide("Container-Runtime", descriptions::CONTAINER_RUNTIME),
];

pub(super) fn rules() -> Rules {
    Rules {
        selectable: vec![Selectable {
            absent: "false",
            ..selectable("spec.unschedulable")
        }],
        columns: COLUMNS.to_vec(),
        ..Rules::with(NodeStrategy)
    }
}

impl Strategy for NodeStrategy {
    fn default(&self, object: &mut Value) {
        object_mut(object, "spec");
        let Some(status) = object_mut(object, "status") else {
            return;
        };
        if status["allocatable"].is_null() && !status["capacity"].is_null() {
            let capacity = status["capacity"].clone();
            set(status, "allocatable", capacity);
        }
        for list in ["capacity", "allocatable"] {
            if let Some(list) = present_mut(status, list) {
                round_list(list);
            }
        }
        if let Some(endpoint) = object_mut(status, "daemonEndpoints")
            .and_then(|endpoints| object_mut(endpoints, "kubeletEndpoint"))
        {
            coracle_api::json::default(endpoint, "Port", 0);
        }
        if let Some(info) = object_mut(status, "nodeInfo") {
            for field in [
                "architecture",
                "bootID",
                "containerRuntimeVersion",
                "kernelVersion",
                "kubeProxyVersion",
                "kubeletVersion",
                "machineID",
                "operatingSystem",
                "osImage",
                "systemUUID",
            ] {
                coracle_api::json::default(info, field, "");
            }
        }
    }

    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        check_created_node(&context.request.user, text(&object["metadata"], "name"))?;
        let Some(spec) = object_mut(object, "spec") else {
            return Ok(());
        };
        let is_tainted = items(spec, "taints")
            .iter()
            .any(|taint| text(taint, "key") == NOT_READY && text(taint, "effect") == "NoSchedule");
        // The taint keeps pods off a new node until it is known to be ready.
        if !is_tainted && context.components.runs(Plugin::TaintNodesByCondition) {
            push(
                spec,
                "taints",
                json!({"key": NOT_READY, "effect": "NoSchedule"}),
            );
        }
        mirror_pod_ranges(spec);
        Ok(())
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        if context.subresource == "status" {
            restore(object, old, "spec");
            return Ok(());
        }
        restore(object, old, "status");
        let Some(spec) = object_mut(object, "spec") else {
            return Ok(());
        };
        // Keep the assigned range if a client replaces the node without specifying it.
        if text(spec, "podCIDR").is_empty() && items(spec, "podCIDRs").is_empty() {
            for field in ["podCIDR", "podCIDRs"] {
                restore(spec, &old["spec"], field);
            }
        }
        mirror_pod_ranges(spec);
        Ok(())
    }

    fn validate(
        &self,
        object: &Value,
        old: Option<&Value>,
        subresource: &str,
        causes: &mut Causes,
    ) {
        let spec = &object["spec"];
        let status = &object["status"];
        let at_spec = FieldPath::new("spec");
        let taints = |causes: &mut Causes| {
            // Kubernetes reports taints as if they were metadata.
            check_taints(
                items(spec, "taints"),
                &FieldPath::new("metadata").child("taints"),
                causes,
            );
        };
        if subresource != "status" {
            taints(causes);
            check_resources(status, causes);
            check_pod_ranges(items(spec, "podCIDRs"), &at_spec.child("podCIDRs"), causes);
        }
        if let Some(old) = old {
            check_resources(status, causes);
            let addresses = items(status, "addresses");
            for (index, address) in addresses
                .iter()
                .enumerate()
                .filter(|(i, a)| addresses[..*i].contains(a))
            {
                let at = FieldPath::new("status").child("addresses").index(index);
                causes.duplicate(&at, shown("core.v1.NodeAddress", address));
            }
            check_update(spec, &old["spec"], &at_spec, causes);
            taints(causes);
        }
    }

    fn deferred_ops(
        &self,
        context: &mut StrategyContext<'_>,
        object: &Value,
        old: Option<&Value>,
    ) -> Vec<DeferredOp> {
        // In Kubernetes a controller assigns the ranges, so none are assigned when controllers are
        // disabled.
        if !context.components.controllers {
            return Vec::new();
        }
        let spec = &object["spec"];
        let given = items(spec, "podCIDRs")
            .first()
            .and_then(Value::as_str)
            .unwrap_or_default();
        // A range that the user chose is reserved in the pool, unless it lies outside the cluster's
        // range or is smaller than the ranges that the pool hands out.
        let wants = match parse_range(given) {
            None => vec![Want::Any],
            Some((first, prefix)) if old.is_none() => pool_values(context.ranges, first, prefix)
                .map(Want::Exactly)
                .collect(),
            Some(_) => Vec::new(),
        };
        let pointers = if given.is_empty() {
            vec!["/spec/podCIDR".into(), "/spec/podCIDRs/-".into()]
        } else {
            Vec::new()
        };
        let owner = ObjectKey::new(resources::NODES, "", text(&object["metadata"], "name"));
        let is_apart = given.is_empty()
            && FakeState::of_json(object).is_some()
            && context
                .view
                .list(&resources::NODES, None)
                .nth(few_nodes(context.ranges))
                .is_some();
        let allocate = |want| DeferredOp::Allocate {
            pool: if is_apart {
                fake_ranges()
            } else {
                pod_ranges(context.ranges)
            },
            owner: owner.clone(),
            want,
            write: 0,
            pointers: pointers.clone(),
            render: Render::Ipv4Range(POD_RANGE_PREFIX),
            attribute: None,
        };
        wants.into_iter().map(allocate).collect()
    }

    fn row(&self, object: &Value, now: Now) -> Row {
        let info = &object["status"]["nodeInfo"];
        let address = |kind: &str| {
            let mut addresses = items(&object["status"], "addresses").iter();
            addresses
                .find(|a| text(a, "type") == kind)
                .map_or("<none>", |address| text(address, "address"))
        };
        let mut kernel = table::or(text(info, "kernelVersion"), "<unknown>").to_owned();
        if !text(info, "architecture").is_empty() {
            kernel = format!("{kernel} ({})", text(info, "architecture"));
        }
        table::row([
            table::name(object),
            state(object).into(),
            roles(object).into(),
            table::age(object, now),
            text(info, "kubeletVersion").into(),
            address("InternalIP").into(),
            address("ExternalIP").into(),
            table::or(text(info, "osImage"), "<unknown>").into(),
            kernel.into(),
            table::or(text(info, "containerRuntimeVersion"), "<unknown>").into(),
        ])
    }
}

fn state(object: &Value) -> String {
    let ready = match Node(object).ready().present().map(Condition::status) {
        Some("True") => "Ready",
        Some(_) => "NotReady",
        None => "Unknown",
    };
    if object["spec"]["unschedulable"] == true {
        format!("{ready},SchedulingDisabled")
    } else {
        ready.to_owned()
    }
}

fn roles(object: &Value) -> String {
    let labels = entries(&object["metadata"], "labels");
    let mut roles: Vec<&str> = labels
        .filter_map(|(key, value)| match key.strip_prefix(ROLE_PREFIX) {
            Some(role) => Some(role),
            None if key == "kubernetes.io/role" => value.as_str(),
            None => None,
        })
        .filter(|role| !role.is_empty())
        .collect();
    roles.sort_unstable();
    roles.dedup();
    table::or(&roles.join(","), "<none>").to_owned()
}

/// Keeps the legacy `podCIDR` in sync with the first of `podCIDRs`. If they differ, `podCIDR` wins.
fn mirror_pod_ranges(spec: &mut Value) {
    let first = items(spec, "podCIDRs")
        .first()
        .and_then(Value::as_str)
        .unwrap_or_default()
        .to_owned();
    let range = text(spec, "podCIDR").to_owned();
    if range.is_empty() {
        set(
            spec,
            "podCIDR",
            if first.is_empty() {
                Value::Null
            } else {
                first.into()
            },
        );
    } else if range != first {
        set(spec, "podCIDRs", vec![range]);
    }
}

fn check_resources(status: &Value, causes: &mut Causes) {
    for list in ["capacity", "allocatable"] {
        for (name, amount) in entries(status, list) {
            check_amount(
                name,
                amount,
                &FieldPath::new("status").child(list).key(name),
                causes,
            );
        }
    }
}

/// Checks that a node has at most one range per IP family.
fn check_pod_ranges(ranges: &[Value], path: &FieldPath, causes: &mut Causes) {
    for (index, range) in ranges.iter().enumerate() {
        check_range(
            range.as_str().unwrap_or_default(),
            &path.index(index),
            causes,
        );
    }
    let of_v6 = |range: &Value| range.as_str().is_some_and(|range| range.contains(':'));
    if ranges.len() > 2 || (ranges.len() == 2 && of_v6(&ranges[0]) == of_v6(&ranges[1])) {
        causes.invalid(
            path,
            ranges.to_vec(),
            "may specify no more than one CIDR for each IP family",
        );
    }
}

fn check_update(spec: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    if !items(old, "podCIDRs").is_empty() && items(old, "podCIDRs") != items(spec, "podCIDRs") {
        let detail = "node updates may not change podCIDR except from \"\" to valid";
        causes.forbidden(&path.child("podCIDRs"), detail);
    }
    if !text(old, "providerID").is_empty() && text(old, "providerID") != text(spec, "providerID") {
        let detail = "node updates may not change providerID except from \"\" to valid";
        causes.forbidden(&path.child("providerID"), detail);
    }
}

/// Returns the pool of pod CIDRs. Its values are addresses in the cluster's pod range, as numbers.
fn pod_ranges(ranges: &Ranges) -> Pool {
    let first = u64::from(u32::from(ranges.pod_network));
    let size = 1u64 << (32 - ranges.pod_prefix.min(POD_RANGE_PREFIX));
    Pool {
        name: POD_RANGES.into(),
        low: first,
        high: first + size - 1,
    }
}

/// Returns [`FEW_NODES`], or a quarter of the available ranges if that is less.
fn few_nodes(ranges: &Ranges) -> usize {
    FEW_NODES.min((1_usize << POD_RANGE_PREFIX.saturating_sub(ranges.pod_prefix)) / 4)
}

/// Returns the pool for 240.0.0.0/8. RFC 1112 reserves these addresses, so a fake pod's address
/// never belongs to a real machine.
fn fake_ranges() -> Pool {
    Pool {
        name: "fake-pod-ranges".into(),
        low: 0xf000_0000,
        high: 0xf0ff_ffff,
    }
}

/// Returns the pool values that a range occupies: one per node-sized block, or none if the range is
/// not one that the pool manages.
fn pool_values(ranges: &Ranges, first: Ipv4Addr, prefix: u8) -> impl Iterator<Item = u64> + use<> {
    let pool = pod_ranges(ranges);
    let value = u64::from(u32::from(first));
    let is_own = (ranges.pod_prefix..=POD_RANGE_PREFIX).contains(&prefix)
        && (pool.low..=pool.high).contains(&value);
    let size = if is_own { 1_u64 << (32 - prefix) } else { 0 };
    (value..value + size).step_by(1 << (32 - POD_RANGE_PREFIX))
}

fn parse_range(text: &str) -> Option<(Ipv4Addr, u8)> {
    let (address, prefix) = text.split_once('/')?;
    Some((
        address.parse().ok()?,
        prefix.parse().ok().filter(|prefix| *prefix <= 32)?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestCluster, cells, texts};

    fn node() -> Value {
        json!({"metadata": {"name": "n", "labels": {"node-role.kubernetes.io/control-plane": ""}},
            "status": {"capacity": {"cpu": 2}, "conditions": [{"type": "Ready", "status": "True"}],
                "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
                "nodeInfo": {"kubeletVersion": "v1.36.0", "kernelVersion": "6.1", "architecture": "amd64"}}})
    }

    #[test]
    fn a_new_node_is_tainted_and_gets_a_pod_range() {
        let mut object = node();
        let mut world = TestCluster::new();
        world.create(&rules(), &mut object).unwrap();
        assert_eq!(
            object["spec"]["taints"],
            json!([{"key": NOT_READY, "effect": "NoSchedule"}])
        );
        assert_eq!(object["status"]["allocatable"], json!({"cpu": "2"}));
        let deferred_ops = world.deferred_ops(&rules(), &object, None);
        let [
            DeferredOp::Allocate {
                pool,
                want: Want::Any,
                pointers,
                render,
                ..
            },
        ] = &deferred_ops[..]
        else {
            panic!("{deferred_ops:?}")
        };
        let first = u64::from(u32::from(Ipv4Addr::new(10, 42, 0, 0)));
        assert_eq!((pool.low, pool.high), (first, first + 65_535));
        assert_eq!(
            (pointers.join(" "), *render),
            (
                "/spec/podCIDR /spec/podCIDRs/-".to_owned(),
                Render::Ipv4Range(24)
            )
        );
        object["spec"]["podCIDRs"] = json!(["10.42.3.0/24"]);
        assert!(
            world
                .deferred_ops(&rules(), &object, Some(&object))
                .is_empty()
        );
    }

    #[test]
    fn a_wider_pod_range_is_allocated_completely() {
        let mut world = TestCluster::new();
        let mut held = |range: &str| -> Vec<u64> {
            let mut object = node();
            object["spec"] = json!({"podCIDR": range, "podCIDRs": [range]});
            let deferred_ops = world.deferred_ops(&rules(), &object, None);
            let exact = deferred_ops.iter().map(|deferred_op| match deferred_op {
                DeferredOp::Allocate {
                    want: Want::Exactly(value),
                    pointers,
                    ..
                } if pointers.is_empty() => *value,
                other => panic!("{other:?}"),
            });
            exact.collect()
        };
        let first = u64::from(u32::from(Ipv4Addr::new(10, 42, 4, 0)));
        assert_eq!(held("10.42.4.0/24"), [first]);
        assert_eq!(
            held("10.42.4.0/22"),
            [first, first + 256, first + 512, first + 768]
        );
        // The last one is wider than the cluster's range and overlaps it.
        for foreign in ["192.0.2.0/24", "10.42.4.0/25", "10.42.0.0/15"] {
            assert!(held(foreign).is_empty(), "{foreign}");
        }
    }

    #[test]
    fn a_pod_range_is_immutable_and_preserved() {
        let mut old = node();
        old["spec"] =
            json!({"podCIDR": "10.42.3.0/24", "podCIDRs": ["10.42.3.0/24"], "providerID": "p"});
        let mut new = node();
        TestCluster::new()
            .update(&rules(), "", &mut new, &old)
            .unwrap();
        assert_eq!(new["spec"]["podCIDRs"], old["spec"]["podCIDRs"]);
        new["spec"]["podCIDRs"] = json!(["10.42.4.0/24"]);
        assert_eq!(
            texts(rules().validate(&new, Some(&old), "")),
            [
                "spec.podCIDRs: Forbidden: node updates may not change podCIDR except from \"\" to valid",
                "spec.providerID: Forbidden: node updates may not change providerID except from \"\" to valid",
            ]
        );
    }

    #[test]
    fn taints_resources_and_ranges_are_checked() {
        let object = json!({"spec": {"taints": [{"key": "a"}], "podCIDRs": ["x"]}, "status": {"capacity": {"pods": "0.5"}}});
        assert_eq!(
            texts(rules().validate(&object, None, "")),
            [
                "metadata.taints[0].effect: Required value",
                "status.capacity[pods]: Invalid value: \"500m\": must be an integer",
                "spec.podCIDRs[0]: Invalid value: \"x\": must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)",
            ]
        );
    }

    #[test]
    fn the_row_shows_state_roles_and_versions() {
        let mut object = node();
        assert_eq!(
            cells(&rules(), &object),
            json!([
                "n",
                "Ready",
                "control-plane",
                "<unknown>",
                "v1.36.0",
                "127.0.0.1",
                "<none>",
                "<unknown>",
                "6.1 (amd64)",
                "<unknown>"
            ])
        );
        object["spec"]["unschedulable"] = true.into();
        object["status"]["conditions"][0]["status"] = "Unknown".into();
        assert_eq!(cells(&rules(), &object)[1], "NotReady,SchedulingDisabled");
        assert_eq!(rules().attributes(&object)["spec.unschedulable"], "true");
    }
}
