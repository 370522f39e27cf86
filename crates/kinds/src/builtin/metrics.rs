//! NodeMetrics and PodMetrics: their Tables. These kinds are neither written nor stored.

use coracle_api::Quantity;
use coracle_api::json::{items, text};
use coracle_base::Now;
use serde_json::Value;

use crate::rules::{Column, Row, Rules};
use crate::strategy::Strategy;
use crate::table;

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column("cpu", "string", "What it used of a processor over the window, in cores"),
    table::column("memory", "string", "Bytes of memory that it has"),
    table::column("Window", "string", "How long was measured"),
];

#[derive(Debug)]
struct NodeMetricsStrategy;

pub(super) fn node_rules() -> Rules {
    Rules { columns: COLUMNS.to_vec(), ..Rules::with(NodeMetricsStrategy) }
}

impl Strategy for NodeMetricsStrategy {
    fn row(&self, object: &Value, _now: Now) -> Row {
        let usage = &object["usage"];
        table::row([table::name(object), usage["cpu"].clone(), usage["memory"].clone(), text(object, "window").into()])
    }
}

#[derive(Debug)]
struct PodMetricsStrategy;

pub(super) fn pod_rules() -> Rules {
    Rules { columns: COLUMNS.to_vec(), ..Rules::with(PodMetricsStrategy) }
}

impl Strategy for PodMetricsStrategy {
    fn row(&self, object: &Value, _now: Now) -> Row {
        let amounts = |resource: &str| -> Vec<Quantity> {
            let of = items(object, "containers").iter();
            of.filter_map(|container| container["usage"][resource].as_str()?.parse().ok()).collect()
        };
        let cpu: i64 = amounts("cpu").into_iter().map(Quantity::millis).sum();
        let memory: i64 = amounts("memory").into_iter().map(Quantity::units).sum();
        let (cpu, memory) = (format!("{cpu}m"), format!("{}Ki", memory >> 10));
        table::row([table::name(object), cpu.into(), memory.into(), text(object, "window").into()])
    }
}
