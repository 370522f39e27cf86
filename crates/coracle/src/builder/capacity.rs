//! Options for the capacity of nodes and of the cluster.

use std::net::Ipv4Addr;

use coracle_node::Capacity;

use crate::ClusterBuilder;

impl ClusterBuilder {
    /// Sets a node's capacity in millicores, bytes of memory and pods. The default is the size of
    /// the machine or cgroup, and as many pods as [`Self::max_pods`] describes. An explicit
    /// capacity is fully allocatable, unless you also set reserved memory.
    ///
    /// A new node with room for more than 127 pods gets a larger address range, if the cluster's
    /// range has space for it. The maximum is 10,000 pods.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use coracle::{Cluster, ClusterClock};
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .fake_nodes(1)
    ///     .node_capacity(500, 1 << 30, 10)
    ///     .start()
    ///     .await?;
    ///
    /// let pod = "
    /// apiVersion: v1
    /// kind: Pod
    /// metadata:
    ///   name: big
    /// spec:
    ///   containers:
    ///     - name: c
    ///       image: big
    ///       resources:
    ///         requests:
    ///           cpu: 1
    /// ";
    /// cluster.apply(pod).await?;
    /// cluster.wait_for("pod/big", "PodScheduled=False", Duration::from_mins(1)).await?;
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

    /// Sets the maximum number of pods per node, like the kubelet's `maxPods`. Fake nodes ignore
    /// it.
    ///
    /// The default is 10,000 pods, or 110 on a node with Docker. WebAssembly instances have a
    /// separate limit, by default 1,000 at a time. That is enough because a component that only
    /// waits for calls holds no instance. If you set more than 500 pods, the node allows two
    /// instances for each pod, up to 10,000.
    ///
    /// An existing node keeps its address range. Once that is used up, WebAssembly and function
    /// pods get addresses from 250.0.0.0/7, and containers wait.
    #[must_use]
    pub fn max_pods(mut self, pods: u32) -> Self {
        self.config.max_pods = Some(pods);
        self
    }

    /// Sets the stack size of WebAssembly guests in bytes, from 256 KiB to 256 MiB. The default is
    /// 4 MiB. [`Self::start`] fails if the size is out of range.
    ///
    /// Only the pages that a guest touches use memory, and they do not count against its memory
    /// limit.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn guest_stack(mut self, bytes: u64) -> Self {
        self.config.guest_stack = Some(bytes);
        self
    }

    /// Sets how many bytes of memory are withheld from pods. The default is a quarter of the
    /// machine's or cgroup's memory, up to 2 GiB.
    ///
    /// [`Self::start`] fails if no memory would be left for pods. Nothing is reserved on fake nodes
    /// or under virtual time.
    #[must_use]
    pub fn reserved_memory(mut self, bytes: u64) -> Self {
        self.config.reserved_memory = Some(bytes);
        self
    }

    /// Sets the thresholds below which a node reports pressure and evicts pods. Fake nodes and
    /// nodes under virtual time never measure the machine.
    #[must_use]
    pub fn eviction_hard(mut self, thresholds: crate::EvictionThresholds) -> Self {
        self.config.eviction = thresholds;
        self
    }

    /// Sets the pod address range, from which each node gets a /24. The default is 10.42.0.0/16.
    /// Fake nodes take up no space in it. In a range larger than /13, a node has
    /// [addresses](Self::max_pods) for fewer than 10,000 pods by default.
    ///
    /// The range is fixed when the cluster first starts. Later starts, joining members and restored
    /// backups keep it, and reject a different one.
    #[must_use]
    pub fn pod_range(mut self, network: Ipv4Addr, prefix: u8) -> Self {
        self.config.pod_range = Some((network, prefix));
        self
    }

    /// Sets the total size of stored objects, in bytes, at which the cluster rejects new ones. The
    /// minimum is 4 MiB. The default, 0, means one eighth of the smallest voter's memory. Deletions
    /// always succeed. The setting is persistent and applies to the whole cluster.
    #[must_use]
    pub fn store_quota(mut self, bytes: u64) -> Self {
        self.config
            .cluster_settings
            .insert("storeQuotaBytes".into(), bytes.into());
        self
    }
}
