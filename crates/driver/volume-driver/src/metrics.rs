//! The Prometheus metrics of a node's copies. Each scrape reads them from the running copies.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use crate::{CopyStatus, VolumeHost};

type Labels = Vec<(&'static str, String)>;

/// A metric with one series for each copy.
struct PerCopy {
    name: &'static str,
    help: &'static str,
    value: fn(&CopyStatus) -> u64,
}

const GAUGES: [PerCopy; 6] = [
    PerCopy {
        name: "coracle_volume_is_leader",
        help: "Whether this node's copy leads the volume's group",
        value: |copy| copy.is_leader.into(),
    },
    PerCopy {
        name: "coracle_volume_is_voter",
        help: "Whether this node's copy counts toward the majority",
        value: |copy| copy.is_voter.into(),
    },
    PerCopy {
        name: "coracle_volume_applied_index",
        help: "The last committed entry that this node's copy has applied",
        value: |copy| copy.applied,
    },
    PerCopy {
        name: "coracle_volume_used_bytes",
        help: "The bytes that count toward the claim's size",
        value: |copy| copy.used,
    },
    PerCopy {
        name: "coracle_volume_pending_bytes",
        help: "This node's changes that a majority does not have yet",
        value: |copy| copy.pending_bytes,
    },
    PerCopy {
        name: "coracle_volume_missing_blocks",
        help: "The blocks that this node's copy has yet to fetch or repair",
        value: |copy| copy.missing_blocks,
    },
];

const COUNTERS: [PerCopy; 2] = [
    PerCopy {
        name: "coracle_volume_log_commits",
        help: "Synced writes to the log of this node's copy",
        value: |copy| copy.log_commits,
    },
    PerCopy {
        name: "coracle_volume_repaired_blocks",
        help: "Damaged blocks that this node's copy has replaced",
        value: |copy| copy.repaired_blocks,
    },
];

impl VolumeHost {
    /// Adds the metrics of this node's copies to a scrape.
    pub fn register_metrics(&self, registry: &mut Registry) {
        let copies = self.statuses();
        let count = ConstGauge::new(signed(copies.len() as u64));
        let help = "Running copies of replicated volumes on this node";
        registry.register("coracle_volume_copies", help, count);
        if copies.is_empty() {
            return;
        }
        for metric in GAUGES {
            let family = Family::<Labels, Gauge>::default();
            for copy in &copies {
                let value = signed((metric.value)(copy));
                family.get_or_create(&labels_of(copy)).set(value);
            }
            registry.register(metric.name, metric.help, family);
        }
        for metric in COUNTERS {
            let family = Family::<Labels, Counter>::default();
            for copy in &copies {
                let value = (metric.value)(copy);
                family.get_or_create(&labels_of(copy)).inc_by(value);
            }
            registry.register(metric.name, metric.help, family);
        }
        let lags = Family::<Labels, Gauge>::default();
        for copy in &copies {
            for peer in &copy.peers {
                let mut labels = labels_of(copy);
                labels.push(("copy", peer.copy.to_string()));
                lags.get_or_create(&labels).set(signed(peer.entries));
            }
        }
        let help = "The log entries that another copy lacks, as its leader knows";
        registry.register("coracle_volume_lag_entries", help, lags);
    }
}

fn labels_of(copy: &CopyStatus) -> Labels {
    vec![("volume", copy.volume.clone())]
}

fn signed(value: u64) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}
