//! Supports nodes without a machine, which take their resources and properties from their Node
//! object.

use coracle_api::Quantity;
use serde_json::Value;

use crate::NodeConfig;

/// The fields of the status that describe the machine.
pub(super) const FIELDS: [&str; 3] = ["capacity", "allocatable", "nodeInfo"];

impl NodeConfig {
    /// Takes the resources and the architecture from a Node, and makes the agent do so again
    /// whenever the Node changes. A setting that the Node lacks keeps its value, except that
    /// devices are removed.
    pub fn follow(&mut self, node: &Value) {
        self.follows_object = true;
        let status = &node["status"];
        self.extended.retain(|name, _| name == "ephemeral-storage");
        // Pods are admitted against `allocatable`, so read it last, to override `capacity`.
        for (name, amount) in entries(&status["capacity"]).chain(entries(&status["allocatable"])) {
            let Some(Ok(amount)) = amount.as_str().map(str::parse::<Quantity>) else {
                continue;
            };
            let units = u64::try_from(amount.units()).unwrap_or(0);
            match name.as_str() {
                "cpu" => self.capacity.cpu_millis = u64::try_from(amount.millis()).unwrap_or(0),
                "memory" => self.capacity.memory = units,
                "pods" => self.capacity.pods = u32::try_from(units).unwrap_or(u32::MAX),
                _ => _ = self.extended.insert(name.clone(), units),
            }
        }
        let architecture = status["nodeInfo"]["architecture"].as_str();
        if let Some(architecture) = architecture.filter(|name| !name.is_empty()) {
            architecture.clone_into(&mut self.architecture);
        }
    }
}

/// Returns the entries of [`FIELDS`] that the agent's `own` status has and the Node's `stated`
/// status lacks, or null if there are none.
pub(super) fn unstated(own: &Value, stated: &Value) -> Value {
    let is_empty = |value: &Value| value.is_null() || value == "";
    let mut missing = Value::Null;
    for field in FIELDS {
        for (name, value) in entries(&own[field]) {
            if is_empty(&stated[field][name]) && !is_empty(value) {
                missing[field][name] = value.clone();
            }
        }
    }
    missing
}

fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}
