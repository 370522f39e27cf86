//! Tests for nodes with many pods: their addresses, and what an idle pod is spared.

use std::net::Ipv4Addr;

use coracle_runtime::StorageUsage;
use serde_json::{Value, json};

use super::harness::{Harness, pod, secs};
use crate::{Availability, Input, NodeConfig, Signal};

/// Starts these pods on a node with three addresses in its pod CIDR and two overflow addresses.
fn crowded(names: &[&str]) -> Harness {
    let mut config = NodeConfig::new("node-1");
    config.pod_range.1 = 29;
    config.overflow_range = Some((Ipv4Addr::new(250, 0, 0, 0), 30));
    let mut h = Harness::with(config);
    h.synced();
    for name in names {
        h.apply(pod(name));
        h.run_until_idle();
    }
    h
}

fn address(h: &Harness, name: &str) -> Value {
    h.status(name)["podIP"].take()
}

#[test]
fn pods_get_overflow_addresses_once_the_pod_cidr_is_used_up() {
    let mut h = crowded(&["a", "b", "c", "d", "e", "f"]);
    assert_eq!(address(&h, "c"), "10.42.0.6");
    assert_eq!(address(&h, "d"), "250.0.0.1");
    assert_eq!(address(&h, "e"), "250.0.0.2");
    assert_eq!(address(&h, "f"), Value::Null);
    h.delete("d", 30);
    h.advance(secs(10));
    assert_eq!(address(&h, "f"), "250.0.0.1");
}

#[test]
fn the_agent_keeps_nothing_of_a_deleted_pod() {
    let mut h = crowded(&["short-lived"]);
    assert!(h.remembers("short-lived"));
    h.delete("short-lived", 30);
    h.advance(secs(60));
    assert!(!h.remembers("short-lived"));
}

#[test]
fn a_pod_keeps_its_overflow_address_across_a_restart() {
    let mut h = crowded(&["a", "b", "c", "d"]);
    h.delete("a", 30);
    h.advance(secs(10));
    h.restart();
    h.advance(secs(30));
    assert_eq!(address(&h, "d"), "250.0.0.1");
}

#[test]
fn a_pod_whose_runtime_enforces_its_disk_limits_is_measured_only_once() {
    let mut h = Harness::new();
    let mut pod = pod("web");
    pod["spec"]["volumes"] = json!([{"name": "data", "emptyDir": {"sizeLimit": "1Mi"}}]);
    h.apply(pod);
    h.advance(secs(5));
    let enforced = StorageUsage {
        is_enforced: true,
        ..StorageUsage::default()
    };
    h.reports_storage("web", enforced);
    // Any further measurement would now evict the pod.
    h.stores("data", 2 << 20);
    h.advance(secs(60));
    assert_eq!(h.status("web")["phase"], "Running");
}

#[test]
fn a_shortage_leaves_no_idle_pod_decoded() {
    let mut h = Harness::new();
    let mut critical = pod("web");
    critical["spec"]["priority"] = json!(2_000_000_000);
    h.apply(critical);
    h.used.insert("web", 1 << 20);
    h.advance(secs(30));
    let exhausted = Availability {
        capacity: 1 << 30,
        available: 0,
    };
    for _ in 0..5 {
        h.step(Input::Measured([(Signal::Memory, exhausted)].into()));
        h.advance(secs(1));
    }
    assert_eq!(h.running(), 1);
    assert!(!h.holds_decoded_spec());
}
