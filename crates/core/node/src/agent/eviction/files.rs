//! Tracks the pods' disk usage during a shortage, and decides how much of it counts against each
//! pod.
//!
//! An eviction frees a pod's ephemeral files but not its claims, so only the growth of a claim
//! counts. If even evicting every pod would not end the shortage, the same applies to ephemeral
//! files: the node stops the pods that are writing and leaves the others alone.

use std::collections::BTreeMap;

use coracle_api::Uid;
use coracle_base::Collect as _;
use coracle_runtime::{ClaimsUsage, Footprint, StorageUsage};

use crate::Signal;
use crate::spec::pod_spec::PodView;

/// The disk usage below which evicting a pod is not worthwhile.
const DISK_BYTES_MIN: u64 = 1 << 20;
/// The inode usage below which evicting a pod is not worthwhile.
const INODES_MIN: u64 = 256;

/// The measurements taken during one shortage, in the unit of its signal. They are kept after a pod
/// is evicted, because its claims remain.
#[derive(Debug)]
pub(super) struct PodFiles {
    signal: Signal,
    pods: BTreeMap<Uid, Files>,
}

#[derive(Debug, Default)]
struct Files {
    ephemeral: Gauge,
    claims: Gauge,
    /// What the pod itself added to its claims, if the runtime can tell.
    added: Gauge,
    has_uncounted_inodes: bool,
}

impl Files {
    /// Returns the claim growth to attribute to this pod. It takes the smaller figure, because
    /// another pod may grow the same claim or delete what this one adds.
    fn growth_of_claims(&self) -> u64 {
        match self.added.lowest {
            Some(_) => self.claims.growth().min(self.added.growth()),
            None => self.claims.growth(),
        }
    }
}

/// An amount that is measured repeatedly.
#[derive(Debug, Default)]
struct Gauge {
    latest: u64,
    /// The lowest value seen, or `None` before the first measurement.
    lowest: Option<u64>,
}

impl Gauge {
    fn set(&mut self, amount: u64) {
        self.latest = amount;
        self.lowest = Some(self.lowest.map_or(amount, |lowest| lowest.min(amount)));
    }

    fn growth(&self) -> u64 {
        self.lowest.map_or(0, |lowest| self.latest - lowest)
    }
}

impl PodFiles {
    pub(super) fn new(signal: Signal) -> Self {
        Self {
            signal,
            pods: BTreeMap::new(),
        }
    }

    fn amount(&self, footprint: Footprint) -> u64 {
        if self.signal == Signal::Inodes {
            footprint.inodes
        } else {
            footprint.bytes
        }
    }

    pub(super) fn set_ephemeral(&mut self, pod: &Uid, used: &StorageUsage) {
        let amount = self.amount(Footprint {
            bytes: used.total().saturating_add(used.image_copies),
            inodes: used.inodes,
        });
        let files = self.pods.entry(pod.clone()).or_default();
        files.ephemeral.set(amount);
        files.has_uncounted_inodes = used.has_uncounted_inodes;
    }

    pub(super) fn set_claims(&mut self, pod: &Uid, used: &ClaimsUsage) {
        let total = self.amount(used.total);
        let added = used.added.map(|added| self.amount(added));
        let files = self.pods.entry(pod.clone()).or_default();
        files.claims.set(total);
        if let Some(added) = added {
            files.added.set(added);
        }
    }

    pub(super) fn has_claims(&self) -> bool {
        self.pods
            .values()
            .any(|files| files.claims.lowest.is_some())
    }

    /// Returns the pods whose eviction may help, with the usage that counts against each. `deficit`
    /// is the amount that would end the shortage.
    pub(super) fn eviction_candidates(
        &self,
        pods: &[&PodView],
        deficit: u64,
    ) -> BTreeMap<Uid, u64> {
        let unmeasured = Files::default();
        let files_of = |pod: &PodView| self.pods.get(&pod.uid).unwrap_or(&unmeasured);
        let freeable = pods
            .iter()
            .map(|pod| files_of(pod).ephemeral.latest)
            .fold(0, u64::saturating_add);
        let is_in_claims = self
            .pods
            .values()
            .any(|files| files.claims.latest >= deficit);
        let is_inode_shortage = self.signal == Signal::Inodes;
        // A full disk stalls the node's log, so every byte is normally worth freeing, even if that
        // cannot end the shortage. The exceptions are a shortage of inodes, and a claim that has
        // taken the space. Then only the pods whose usage is growing are evicted.
        let counts_only_growth = freeable < deficit && (is_in_claims || is_inode_shortage);
        let suspect = |pod: &&PodView| {
            let files = files_of(pod);
            let ephemeral = if counts_only_growth {
                files.ephemeral.growth()
            } else {
                files.ephemeral.latest
            };
            let used = ephemeral.saturating_add(files.growth_of_claims());
            // The files in a `hostPath` are not measured, so a pod that has one could be the cause.
            let has_host_path = pod
                .spec()
                .volumes()
                .any(|volume| volume.host_path().exists());
            let may_help = if is_inode_shortage {
                used >= INODES_MIN
                    || (!is_in_claims && (has_host_path || files.has_uncounted_inodes))
            } else {
                used >= DISK_BYTES_MIN || has_host_path
            };
            may_help.then(|| (pod.uid.clone(), used))
        };
        pods.iter().filter_map(suspect).collect_map()
    }
}
