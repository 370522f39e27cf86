//! The table columns of NodeMetrics and PodMetrics. These kinds are never written or stored.

use coracle_api::Quantity;
use coracle_api::json::items;
use serde_json::Value;

use crate::rules::{Cell, Rules};
use crate::table::{NAME, text_column};

pub(super) fn node_rules() -> Rules {
    rules(Cell::Field("usage.cpu"), Cell::Field("usage.memory"))
}

pub(super) fn pod_rules() -> Rules {
    rules(
        Cell::Computed(|pod, _| format!("{}m", total(pod, "cpu", Quantity::millis)).into()),
        Cell::Computed(|pod, _| {
            format!("{}Ki", total(pod, "memory", Quantity::units) >> 10).into()
        }),
    )
}

fn rules(cpu: Cell, memory: Cell) -> Rules {
    let columns = vec![
        NAME,
        text_column(
            "cpu",
            "The average CPU usage over the window, in cores",
            cpu,
        ),
        text_column(
            "memory",
            "The memory usage at the end of the window, in bytes",
            memory,
        ),
        text_column(
            "Window",
            "The duration of the measurement",
            Cell::Field("window"),
        ),
    ];
    Rules {
        columns,
        ..Rules::plain()
    }
}

fn total(pod: &Value, resource: &str, number: fn(Quantity) -> i64) -> i64 {
    let amounts = items(pod, "containers")
        .iter()
        .filter_map(|one| one["usage"][resource].as_str()?.parse().ok());
    amounts.map(number).sum()
}
