//! The pods' files during one shortage of a disk, and how much of them counts against each pod.
//!
//! An eviction frees a pod's ephemeral files and none of its claims. So only the growth of a claim
//! counts. Where evicting every pod would not end the shortage either, the same holds for ephemeral
//! files: the node stops the writers and leaves the others alone.

use std::collections::BTreeMap;

use coracle_api::Uid;
use coracle_runtime::{ClaimsUse, Footprint, StorageUse};

use crate::Signal;
use crate::spec::pod_spec::PodView;

/// The disk usage below which a pod's eviction frees nothing of note.
const DISK_BYTES_MIN: u64 = 1 << 20;
/// The same in inodes.
const INODES_MIN: u64 = 256;

/// The measurements of one shortage, in the unit of its signal. They outlast an evicted pod, as its
/// claims do.
#[derive(Debug)]
pub(super) struct PodFiles {
    signal: Signal,
    pods: BTreeMap<Uid, Files>,
}

#[derive(Debug, Default)]
struct Files {
    ephemeral: Gauge,
    claims: Gauge,
    /// The pod's own additions to its claims, where the runtime knows them.
    added: Gauge,
    has_uncounted_inodes: bool,
}

impl Files {
    /// A claim may grow through another pod, and a pod may add what another one removes.
    fn growth_of_claims(&self) -> u64 {
        match self.added.least {
            Some(_) => self.claims.growth().min(self.added.growth()),
            None => self.claims.growth(),
        }
    }
}

/// An amount that is measured repeatedly.
#[derive(Debug, Default)]
struct Gauge {
    latest: u64,
    /// `None`: it was never measured.
    least: Option<u64>,
}

impl Gauge {
    fn set(&mut self, amount: u64) {
        self.latest = amount;
        self.least = Some(self.least.map_or(amount, |least| least.min(amount)));
    }

    fn growth(&self) -> u64 {
        self.least.map_or(0, |least| self.latest - least)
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

    pub(super) fn set_ephemeral(&mut self, pod: &Uid, used: &StorageUse) {
        let amount = self.amount(Footprint {
            bytes: used.total(),
            inodes: used.inodes,
        });
        let files = self.pods.entry(pod.clone()).or_default();
        files.ephemeral.set(amount);
        files.has_uncounted_inodes = used.has_uncounted_inodes;
    }

    pub(super) fn set_claims(&mut self, pod: &Uid, used: &ClaimsUse) {
        let total = self.amount(used.total);
        let added = used.added.map(|added| self.amount(added));
        let files = self.pods.entry(pod.clone()).or_default();
        files.claims.set(total);
        if let Some(added) = added {
            files.added.set(added);
        }
    }

    pub(super) fn has_claims(&self) -> bool {
        self.pods.values().any(|files| files.claims.least.is_some())
    }

    /// Those of `pods` whose eviction may help, with the usage that counts against each. `deficit`
    /// is the amount that would end the shortage.
    pub(super) fn suspects(&self, pods: &[&PodView], deficit: u64) -> BTreeMap<Uid, u64> {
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
        let is_of_inodes = self.signal == Signal::Inodes;
        // A disk without free bytes stops the node's log, so every byte is worth freeing unless a
        // claim has taken the space.
        let counts_only_growth = freeable < deficit && (is_in_claims || is_of_inodes);
        let suspect = |pod: &&PodView| {
            let files = files_of(pod);
            let ephemeral = if counts_only_growth {
                files.ephemeral.growth()
            } else {
                files.ephemeral.latest
            };
            let used = ephemeral.saturating_add(files.growth_of_claims());
            // The node does not measure host paths.
            let has_host_path = pod
                .spec()
                .volumes()
                .any(|volume| volume.host_path().exists());
            let may_help = if is_of_inodes {
                used >= INODES_MIN
                    || (!is_in_claims && (has_host_path || files.has_uncounted_inodes))
            } else {
                used >= DISK_BYTES_MIN || has_host_path
            };
            may_help.then(|| (pod.uid.clone(), used))
        };
        pods.iter().filter_map(suspect).collect()
    }
}
