//! How much the nodes of a cluster have to give.

use std::net::Ipv4Addr;

use coracle_node::Capacity;

use crate::ClusterBuilder;

impl ClusterBuilder {
    /// A node's capacity: thousandths of a core, bytes of memory, pods. The default is the size of
    /// the machine or the cgroup, and 110 pods. All of a stated capacity is allocatable, unless the
    /// builder also states reserved memory.
    ///
    /// A new node with more than 127 pods gets a larger address range, if the cluster's range has
    /// room. The maximum is ten thousand pods.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// let cluster = Cluster::builder().clock(ClusterClock::Virtual).fake_nodes(1).node_capacity(500, 1 << 30, 10).start().await?;
    /// cluster.apply("{apiVersion: v1, kind: Pod, metadata: {name: big},
    ///                 spec: {containers: [{name: c, image: big, resources: {requests: {cpu: 1}}}]}}").await?;
    /// cluster.wait_for("pod/big", "PodScheduled=False", std::time::Duration::from_mins(1)).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn node_capacity(mut self, cpu_millis: u64, memory: u64, pods: u32) -> Self {
        self.config.capacity = Some(Capacity {
            cpu_millis,
            memory,
            pods,
        });
        self
    }

    /// The most pods of a node: the kubelet's `maxPods`. Fake nodes ignore it.
    ///
    /// An existing node keeps its address range. A pod waits if that range has no free address.
    #[must_use]
    pub fn max_pods(mut self, pods: u32) -> Self {
        self.config.max_pods = Some(pods);
        self
    }

    /// The bytes of a WebAssembly guest's call stack, from 256 KiB to 256 MiB. The default is 4
    /// MiB. The start fails for another size.
    ///
    /// Only the pages that a guest reaches take memory, and they do not count against its limit.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn guest_stack(mut self, bytes: u64) -> Self {
        self.config.guest_stack = Some(bytes);
        self
    }

    /// The bytes of memory that pods cannot get. The default is a quarter of the machine's or the
    /// cgroup's memory, and at most 2 GiB.
    ///
    /// The start fails if pods would get nothing. Fake nodes and virtual time reserve nothing.
    #[must_use]
    pub fn reserved_memory(mut self, bytes: u64) -> Self {
        self.config.reserved_memory = Some(bytes);
        self
    }

    /// The thresholds below which a node reports pressure and evicts pods. Fake nodes and virtual
    /// time never measure the machine.
    #[must_use]
    pub fn eviction_hard(mut self, thresholds: crate::EvictionThresholds) -> Self {
        self.config.eviction = thresholds;
        self
    }

    /// The range from which each node gets a /24 for its pods; 10.42.0.0/16 by default. Fake nodes
    /// need no room in it.
    ///
    /// The cluster's first start decides. Later starts, joining members and restored backups keep
    /// that range, and refuse another.
    #[must_use]
    pub fn pod_range(mut self, network: Ipv4Addr, prefix: u8) -> Self {
        self.config.pod_range = Some((network, prefix));
        self
    }

    /// The size of all stored objects from which the cluster refuses new ones, in bytes: at least 4
    /// MiB. The default, 0, is an eighth of the smallest voter's memory. Deletions always work. The
    /// setting is persistent and applies to the whole cluster.
    #[must_use]
    pub fn store_quota(mut self, bytes: u64) -> Self {
        self.config
            .cluster_settings
            .insert("storeQuotaBytes".into(), bytes.into());
        self
    }
}
