//! How much the nodes of a cluster have to give.

use std::net::Ipv4Addr;

use coracle_apiserver::{Ranges, ServerOptions};
use coracle_node::Capacity;

use crate::{ClusterBuilder, ClusterClock};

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
        self.capacity = Some(Capacity {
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
        self.max_pods = Some(pods);
        self
    }

    /// The bytes of a WebAssembly guest's call stack, from 256 KiB to 256 MiB. The default is 4
    /// MiB. The start fails for another size.
    ///
    /// Only the pages that a guest reaches take memory, and they do not count against its limit.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn guest_stack(mut self, bytes: u64) -> Self {
        self.guest_stack = Some(bytes);
        self
    }

    /// The bytes of memory that pods cannot get. The default is a quarter of the machine's or the
    /// cgroup's memory, and at most 2 GiB.
    ///
    /// The start fails if pods would get nothing. Fake nodes and virtual time reserve nothing.
    #[must_use]
    pub fn reserved_memory(mut self, bytes: u64) -> Self {
        self.reserved_memory = Some(bytes);
        self
    }

    /// The thresholds below which a node reports pressure and evicts pods. Fake nodes and virtual
    /// time never measure the machine.
    #[must_use]
    pub fn eviction_hard(mut self, thresholds: crate::EvictionThresholds) -> Self {
        self.eviction = thresholds;
        self
    }

    /// The range from which each node gets a /24 for its pods; 10.42.0.0/16 by default. Fake nodes
    /// need no room in it.
    ///
    /// The cluster's first start decides. Later starts, joining members and restored backups keep
    /// that range, and refuse another.
    #[must_use]
    pub fn pod_range(mut self, network: Ipv4Addr, prefix: u8) -> Self {
        self.pod_range = Some((network, prefix));
        self
    }

    /// The size of all stored objects from which the cluster refuses new ones, in bytes: at least 4
    /// MiB. The default, 0, is an eighth of the smallest voter's memory. Deletions always work. The
    /// setting is persistent and applies to the whole cluster.
    #[must_use]
    pub fn store_quota(mut self, bytes: u64) -> Self {
        self.cluster_settings
            .insert("storeQuotaBytes".into(), bytes.into());
        self
    }

    /// The memory of each member of this process. A cluster under virtual time must not depend on
    /// the machine.
    pub(crate) fn member_memory(&self) -> Option<u64> {
        let memory = (self.clock == ClusterClock::System)
            .then(coracle_os::machine::memory)
            .flatten()?;
        Some(memory.capacity / self.members_or_one())
    }

    /// The API server's default options, with the chosen pod range.
    pub(crate) fn server_defaults(&self) -> ServerOptions {
        let usual = ServerOptions::default();
        let (pod_network, pod_prefix) = self
            .pod_range
            .unwrap_or((usual.ranges.pod_network, usual.ranges.pod_prefix));
        ServerOptions {
            ranges: Ranges {
                pod_network,
                pod_prefix,
                ..usual.ranges
            },
            ..usual
        }
    }

    /// Takes the range that the cluster has kept, and refuses a request for another.
    pub(crate) fn follow_pod_range(&mut self, kept: Option<(Ipv4Addr, u8)>) -> Result<(), String> {
        let asked = std::mem::replace(&mut self.pod_range, kept);
        let Ranges {
            pod_network,
            pod_prefix,
            ..
        } = self.server_defaults().ranges;
        if asked.is_some_and(|asked| asked != (pod_network, pod_prefix)) {
            return Err(format!(
                "the cluster keeps its pod range {pod_network}/{pod_prefix}: start without another"
            ));
        }
        self.check_pod_range()
    }

    /// Refuses an unusable pod range.
    pub(crate) fn check_pod_range(&self) -> Result<(), String> {
        let Some((network, prefix)) = self.pod_range else {
            return Ok(());
        };
        let first = u32::from(network);
        let usual = ServerOptions::default();
        let common_bits = (first ^ u32::from(usual.ranges.service_network)).leading_zeros();
        let why = if !(8..=20).contains(&prefix) {
            "needs a prefix of 8 to 20 bits"
        } else if first << prefix != 0 {
            "does not start at its first address"
        } else if matches!(network.octets()[0], 0 | 127 | 224..) {
            "has reserved addresses"
        } else if common_bits >= u32::from(prefix.min(usual.ranges.service_prefix)) {
            "overlaps the range of Services"
        } else {
            return Ok(());
        };
        Err(format!("the pod range {network}/{prefix} {why}"))
    }

    /// The capacity of a real node, with `usual` as the default.
    pub(crate) fn capacity_or(&self, usual: impl FnOnce() -> Capacity) -> Capacity {
        let capacity = self.capacity.unwrap_or_else(usual);
        Capacity {
            pods: self.max_pods.unwrap_or(capacity.pods),
            ..capacity
        }
    }
}
