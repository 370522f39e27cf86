//! The meters of one pod: for its containers' roots, its `emptyDir` volumes and its claims.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use cap_std::ambient_authority;
use cap_std::fs::Dir;
use coracle_base::Collect as _;
use coracle_runtime::budget::{self, Exhausted, Guard, Owner};
use coracle_runtime::{
    ClaimsUsage, ContainerSpec, Footprint, GUEST_ROOT_BYTES_MAX, Limits, StorageUsage,
};
use parking_lot::Mutex;

use super::budget::DiskQuota;
use super::ledger::{Ledger, Meter};
use super::walk::measure_claims;
use crate::virtual_disk::Medium;
use crate::volume::{Identity, identity};

/// The ledgers of the claims that this process's pods mount. The key includes the inode, because a
/// restored claim is a new directory at the old path.
static CLAIMS: Mutex<BTreeMap<(PathBuf, Identity), Weak<Ledger>>> = Mutex::new(BTreeMap::new());

/// The disk usage of a pod whose writes the node performs itself. Reading it never waits for the
/// disk.
#[derive(Debug)]
pub struct PodUsage {
    /// The sum of the roots and the `emptyDir` volumes on the disk.
    total: Arc<DiskQuota>,
    /// The sum of the `emptyDir` volumes in memory.
    in_memory: Arc<DiskQuota>,
    meters: Mutex<Meters>,
}

#[derive(Debug, Default)]
struct Meters {
    /// Keyed by container name.
    roots: BTreeMap<String, Meter>,
    /// Keyed by volume name.
    empty_dirs: BTreeMap<String, Meter>,
    /// Keyed by volume name.
    claims: BTreeMap<String, Claim>,
    image_copies: BTreeMap<ImageCopy, Guard>,
    /// Keyed by container name.
    memory_limits: BTreeMap<String, Option<u64>>,
}

/// Where a pod has a copy of an image's files.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImageCopy {
    Container(String),
    Volume(String),
}

#[derive(Debug)]
struct Claim {
    directory: PathBuf,
    meter: Meter,
}

impl Default for PodUsage {
    fn default() -> Self {
        let total = DiskQuota::new("the pod (the sum of its limits.ephemeral-storage)".to_owned());
        let subject = "the pod's volumes in memory (the sum of its limits.memory)";
        Self {
            total: Arc::new(total),
            in_memory: Arc::new(DiskQuota::new(subject.to_owned())),
            meters: Mutex::default(),
        }
    }
}

impl PodUsage {
    /// Creates the usage of a pod whose volumes in memory count toward a budget of the node.
    pub fn with_memory_from(budget: &budget::Budget, owner: &Owner) -> Self {
        let usage = Self::default();
        usage.in_memory.charge_to(budget.record(owner, 0));
        usage
    }

    /// Records a container's memory limit. The volumes in memory may together hold as much as the
    /// pod's containers may.
    pub fn limit_memory(&self, container: &str, limits: &Limits) {
        let mut meters = self.meters.lock();
        meters
            .memory_limits
            .insert(container.to_owned(), limits.memory);
        let mut known = meters.memory_limits.values();
        let sum = known.try_fold(0_u64, |sum, limit| sum.checked_add((*limit)?));
        self.in_memory.set_limit(limits.shared.memory.or(sum));
    }

    /// Sets the limit of an `emptyDir` volume in bytes, and counts any files left in it from before
    /// a restart of the node.
    pub(crate) fn count_empty_dir(
        &self,
        volume: &str,
        directory: &Path,
        medium: Medium,
        limit: Option<u64>,
    ) -> io::Result<()> {
        let pod = match medium {
            Medium::Disk => &self.total,
            Medium::Memory => &self.in_memory,
        };
        let new = || {
            let subject = format!("the volume {volume:?} (its sizeLimit)");
            Meter::new(Arc::new(Ledger::ephemeral(subject, pod)))
        };
        let meter = self
            .meters
            .lock()
            .empty_dirs
            .entry(volume.to_owned())
            .or_insert_with(new)
            .clone();
        meter.ledger.budget.set_limit(limit);
        meter.ledger.count(directory).map_err(io::Error::other)
    }

    /// Sets the limit of a claim in bytes, and counts its files. The count is shared with the other
    /// pods that mount the claim.
    pub(crate) fn count_claim(&self, volume: &str, directory: &Path, limit: u64) -> io::Result<()> {
        let ledger = ledger_of_claim(directory)?;
        ledger.budget.set_limit(Some(limit));
        ledger.count(directory).map_err(io::Error::other)?;
        let mut meters = self.meters.lock();
        // Reuse the pod's existing meter if the claim is being resized, or if the pod mounts it
        // twice.
        let known = meters
            .claims
            .values()
            .find(|claim| Arc::ptr_eq(&claim.meter.ledger, &ledger));
        let meter = known.map_or_else(|| Meter::new(ledger), |claim| claim.meter.clone());
        meters.claims.insert(
            volume.to_owned(),
            Claim {
                directory: directory.to_owned(),
                meter,
            },
        );
        Ok(())
    }

    /// Returns a volume's meter, or `None` if the volume is not metered.
    pub(crate) fn volume(&self, volume: &str) -> Option<Meter> {
        let meters = self.meters.lock();
        meters
            .empty_dirs
            .get(volume)
            .or_else(|| meters.claims.get(volume).map(|claim| &claim.meter))
            .cloned()
    }

    /// Creates the meter for a container's new root, replacing that of its previous root. As in
    /// Kubernetes, the image's files do not count.
    pub(crate) fn new_root(&self, spec: &ContainerSpec) -> Meter {
        let subject = "the container outside its volumes (limits.ephemeral-storage)".to_owned();
        let meter = Meter::new(Arc::new(Ledger::ephemeral(subject, &self.total)));
        meter
            .ledger
            .budget
            .set_limit(Some(spec.storage.container.unwrap_or(GUEST_ROOT_BYTES_MAX)));
        self.total.set_limit(spec.storage.pod);
        self.limit_memory(&spec.id.container, &spec.limits);
        let last = self
            .meters
            .lock()
            .roots
            .insert(spec.id.container.clone(), meter.clone());
        if let Some(last) = last {
            last.ledger.close();
        }
        meter
    }

    /// Charges a copy of an image, in place of the previous one there, until the pod is gone.
    pub fn charge_copy(
        &self,
        copy: ImageCopy,
        bytes: u64,
        budget: &budget::Budget,
        owner: &Owner,
    ) -> Result<(), Exhausted> {
        let mut meters = self.meters.lock();
        let guard = meters.image_copies.entry(copy);
        let guard = guard.or_insert_with(|| budget.record(owner, 0));
        guard.shrink_to(bytes);
        guard.try_grow(bytes - guard.amount())
    }

    /// The usage of the files that are removed with the pod.
    pub fn ephemeral(&self) -> StorageUsage {
        // This gives the node back the memory of unlinked files that have been closed since.
        self.in_memory.used();
        let meters = self.meters.lock();
        let bytes =
            |(name, meter): (&String, &Meter)| (name.clone(), meter.ledger.budget.used().bytes);
        StorageUsage {
            volumes: meters.empty_dirs.iter().map(bytes).collect_map(),
            containers: meters.roots.iter().map(bytes).collect_map(),
            image_copies: meters.image_copies.values().map(Guard::amount).sum(),
            inodes: self.total.used().inodes,
            is_enforced: true,
            ..StorageUsage::default()
        }
    }

    /// Returns the usage of the claims in these directories. It falls back to walking them unless
    /// all of them are metered.
    pub fn claims(&self, directories: &[PathBuf]) -> ClaimsUsage {
        let meter_of = |directory: &PathBuf| {
            let meters = self.meters.lock();
            meters
                .claims
                .values()
                .find(|claim| claim.directory == *directory)
                .map(|claim| claim.meter.clone())
        };
        let Some(meters) = directories
            .iter()
            .map(meter_of)
            .collect::<Option<Vec<Meter>>>()
        else {
            return measure_claims(directories);
        };
        let total = meters
            .iter()
            .map(|meter| meter.ledger.budget.used())
            .fold(Footprint::default(), Footprint::plus);
        let added = meters
            .iter()
            .map(Meter::added)
            .fold(Footprint::default(), Footprint::plus);
        ClaimsUsage {
            total,
            added: Some(added),
            error: None,
        }
    }
}

fn ledger_of_claim(directory: &Path) -> io::Result<Arc<Ledger>> {
    let found = Dir::open_ambient_dir(directory, ambient_authority())?.dir_metadata()?;
    let mut claims = CLAIMS.lock();
    claims.retain(|_, ledger| ledger.strong_count() > 0);
    let known = claims
        .entry((directory.to_owned(), identity(&found)))
        .or_default();
    if let Some(ledger) = known.upgrade() {
        return Ok(ledger);
    }
    let name = directory.file_name().unwrap_or_default().display();
    let ledger = Arc::new(Ledger::claim(
        format!("the PersistentVolume {name} (the size of its claim)"),
        directory,
    ));
    *known = Arc::downgrade(&ledger);
    Ok(ledger)
}
