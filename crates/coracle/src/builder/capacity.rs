//! How much the nodes of a cluster have to give.

use coracle_node::Capacity;

use crate::ClusterBuilder;

impl ClusterBuilder {
    /// A node's capacity: thousandths of a core, bytes of memory, pods. The default is the machine's size, and 110 pods.
    ///
    /// A new node with more than 127 pods gets a larger address range, if the cluster's range has room. The maximum is ten thousand pods.
    #[must_use]
    pub fn node_capacity(mut self, cpu_millis: u64, memory: u64, pods: u32) -> Self {
        self.capacity = Some(Capacity { cpu_millis, memory, pods });
        self
    }

    /// The most pods of a node: the kubelet's `maxPods`. Fake nodes ignore it.
    ///
    /// A node that is in the cluster already keeps its range of addresses; a pod for which there is none left waits.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn max_pods(mut self, pods: u32) -> Self {
        self.max_pods = Some(pods);
        self
    }

    /// The capacity of a real node, with `usual` as the default.
    #[cfg(feature = "wasm")]
    pub(crate) fn capacity_or(&self, usual: impl FnOnce() -> Capacity) -> Capacity {
        let capacity = self.capacity.unwrap_or_else(usual);
        Capacity { pods: self.max_pods.unwrap_or(capacity.pods), ..capacity }
    }
}
