//! The configuration of the simulated nodes.

use coracle_node::{Capacity, NodeConfig, RuntimeFeature};

/// The label and the taint of the members' nodes. Only pods that tolerate it run there, because a
/// removed member takes its volumes with it, which other workloads do not expect.
pub(crate) const MEMBER_NODE: &str = "example.com/member";

/// Returns the configuration of a four-core node whose pods follow the scripts.
pub(crate) fn node_config(name: &str) -> NodeConfig {
    let mut config = NodeConfig::new(name);
    config.capacity = Capacity {
        cpu_millis: 4_000,
        memory: 8 << 30,
        pods: 110,
    };
    config.fakes_volumes = true;
    config.fast_failover = true;
    // A client cannot attach to a simulated container.
    config.runtimes.values_mut().for_each(|runtime| {
        runtime
            .features
            .retain(|own| !matches!(own, RuntimeFeature::Input | RuntimeFeature::Terminal));
    });
    config
}
