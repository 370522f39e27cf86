//! The configuration of an ordinary simulated node.

use coracle_node::{Capacity, NodeConfig, RuntimeFeature};

/// A node of four cores whose pods follow the scripts.
pub(crate) fn node_config(name: &str) -> NodeConfig {
    let mut config = NodeConfig::new(name);
    config.capacity = Capacity {
        cpu_millis: 4_000,
        memory: 8 << 30,
        pods: 110,
    };
    config.pretends_volumes = true;
    // A client cannot attach to a simulated container.
    config.runtimes.values_mut().for_each(|runtime| {
        runtime
            .features
            .retain(|own| !matches!(own, RuntimeFeature::Input | RuntimeFeature::Terminal));
    });
    config
}
