//! Which images to remove when the disk fills: the kubelet's thresholds, never one that a container
//! has.
//!
//! This module only decides. The runtime lists and removes images. Of an imported image it offers
//! only the compiled code, because the node could not fetch the image again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_base::Instant;
use coracle_runtime::{DiskUse, RuntimeCommand, StoredImage};

use crate::Signal;

/// The interval between checks of the disk.
const INTERVAL: Duration = Duration::from_mins(5);
/// Removal begins when the free space falls to this percentage of the disk's eviction threshold.
/// With a threshold of 10 %, that is the kubelet's `imageGCHighThresholdPercent` of 85.
const BEGIN_PERCENT: u64 = 150;
/// Removal stops at this percentage, which matches `imageGCLowThresholdPercent` of 80.
const END_PERCENT: u64 = 200;
/// How old an image has to be (`imageMinimumGCAge`): it may have been fetched for a container that
/// is about to be created.
const AGE_MIN: Duration = Duration::from_mins(2);

/// When each image was first seen and last in use.
#[derive(Debug)]
pub(crate) struct ImageCollector {
    next: Instant,
    known: BTreeMap<String, Record>,
    /// Removals without an answer.
    removing: BTreeSet<String>,
    /// The disk is below its eviction threshold, and the next listing removes every unused image.
    reclaims: bool,
}

/// The runtime's list of images, and the node's state at its arrival.
#[derive(Debug)]
pub(crate) struct Listing<'a> {
    pub(crate) disk: DiskUse,
    /// The free bytes below which the node evicts pods.
    pub(crate) threshold: u64,
    pub(crate) images: &'a [StoredImage],
    pub(crate) in_use: &'a BTreeSet<String>,
    /// Whether `in_use` may lack images: the agent has not taken over its pods yet, or a container
    /// waits for a pull.
    pub(crate) is_starting: bool,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    first_seen: Instant,
    last_used: Instant,
}

impl ImageCollector {
    pub(crate) fn new() -> Self {
        Self {
            next: Instant::ZERO + INTERVAL,
            known: BTreeMap::new(),
            removing: BTreeSet::new(),
            reclaims: false,
        }
    }

    /// The node begins: the first look is an interval away.
    pub(crate) fn begin(&mut self, now: Instant) {
        self.next = now + INTERVAL;
    }

    pub(crate) fn next_wakeup(&self) -> Instant {
        self.next
    }

    /// Asks for the image list when a check is due.
    pub(crate) fn advance(&mut self, now: Instant) -> Option<RuntimeCommand> {
        if self.next > now {
            return None;
        }
        self.next = now + INTERVAL;
        Some(RuntimeCommand::ListImages)
    }

    /// Asks for the image list at once, in order to remove all unused images before a pod is
    /// evicted.
    pub(crate) fn reclaim(&mut self) -> RuntimeCommand {
        self.reclaims = true;
        RuntimeCommand::ListImages
    }

    /// Whether a listing for [`Self::reclaim`] or a removal has no answer yet.
    pub(crate) fn is_reclaiming(&self) -> bool {
        self.reclaims || !self.removing.is_empty()
    }

    /// Takes the image list. Returns the removals, and a warning if a periodic check frees too
    /// little.
    pub(crate) fn listed(
        &mut self,
        now: Instant,
        listing: &Listing<'_>,
    ) -> (Vec<RuntimeCommand>, Option<String>) {
        let Listing {
            disk,
            threshold,
            images,
            in_use,
            is_starting,
        } = *listing;
        self.remember(now, images, in_use);
        let reclaims = std::mem::take(&mut self.reclaims);
        // A node without eviction still collects.
        let threshold = threshold.max(Signal::NodeDisk.default_threshold(disk.capacity));
        let mark = |percent: u64| threshold.saturating_mul(percent) / 100;
        if !reclaims && (disk.capacity == 0 || disk.available > mark(BEGIN_PERCENT)) {
            return (Vec::new(), None);
        }
        let wanted = if reclaims {
            u64::MAX
        } else {
            mark(END_PERCENT).saturating_sub(disk.available)
        };
        let age_min = if reclaims && !is_starting {
            Duration::ZERO
        } else {
            AGE_MIN
        };
        let mut unused: Vec<&StoredImage> = images
            .iter()
            .filter(|image| !in_use.contains(&image.id) && !self.removing.contains(&image.id))
            .filter(|image| {
                self.known
                    .get(&image.id)
                    .is_some_and(|known| known.first_seen + age_min <= now)
            })
            .collect();
        // The least recently used image goes first, then the oldest.
        unused.sort_by_key(|image| {
            self.known
                .get(&image.id)
                .map(|known| (known.last_used, known.first_seen, image.id.clone()))
        });
        let mut freed = 0_u64;
        let mut commands = Vec::new();
        for image in unused {
            if freed >= wanted {
                break;
            }
            freed = freed.saturating_add(image.size);
            self.removing.insert(image.id.clone());
            commands.push(RuntimeCommand::RemoveImage(image.id.clone()));
        }
        let shortfall = (freed < wanted && !reclaims).then(|| {
            format!(
                "Failed to garbage collect required amount of images. Attempted to free {wanted} bytes, but only found \
                 {freed} bytes eligible to free."
            )
        });
        (commands, shortfall)
    }

    /// A removal was answered.
    pub(crate) fn removed(&mut self, id: &str) {
        self.removing.remove(id);
    }

    fn remember(&mut self, now: Instant, images: &[StoredImage], in_use: &BTreeSet<String>) {
        self.known
            .retain(|id, _| images.iter().any(|image| image.id == *id));
        for image in images {
            // An image from before the agent's start has an unknown, earlier time of last use.
            let record = self.known.entry(image.id.clone()).or_insert(Record {
                first_seen: now,
                last_used: Instant::ZERO,
            });
            if in_use.contains(&image.id) {
                record.last_used = now;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl ImageCollector {
        /// A periodic listing at a minute, on a node with the default threshold.
        fn at(
            &mut self,
            minute: u64,
            disk: DiskUse,
            images: &[StoredImage],
            in_use: &BTreeSet<String>,
        ) -> (Vec<RuntimeCommand>, Option<String>) {
            let listing = Listing {
                disk,
                threshold: 0,
                images,
                in_use,
                is_starting: false,
            };
            self.listed(Instant::ZERO + Duration::from_mins(minute), &listing)
        }
    }

    fn disk(used: u64) -> DiskUse {
        DiskUse {
            capacity: 1000,
            available: 1000 - used,
        }
    }

    fn images(names: &[&str]) -> Vec<StoredImage> {
        names
            .iter()
            .map(|name| StoredImage {
                id: (*name).to_owned(),
                size: 60,
            })
            .collect()
    }

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn removals(commands: &[RuntimeCommand]) -> Vec<&str> {
        commands
            .iter()
            .filter_map(|command| match command {
                RuntimeCommand::RemoveImage(id) => Some(id.as_str()),
                _ => None,
            })
            .collect()
    }

    #[test]
    fn a_full_disk_loses_the_images_that_were_not_used_for_the_longest_time() {
        let mut collector = ImageCollector::new();
        let there = images(&["a", "b", "c", "d"]);
        collector.at(5, disk(100), &there, &names(&["a", "b", "c"]));
        collector.at(10, disk(100), &there, &names(&["a", "b"]));
        let (commands, shortfall) = collector.at(15, disk(850), &there, &names(&["a"]));
        assert_eq!(
            removals(&commands),
            ["d"],
            "it was never used, and is enough to come down to 80 percent"
        );
        assert_eq!(shortfall, None);
        let (commands, _) = collector.at(20, disk(900), &images(&["a", "b", "c"]), &names(&["a"]));
        assert_eq!(removals(&commands), ["c", "b"]);
    }

    #[test]
    fn an_image_in_use_or_just_fetched_stays_and_the_lack_is_told() {
        let mut collector = ImageCollector::new();
        collector.at(5, disk(100), &images(&["used"]), &names(&["used"]));
        let (commands, shortfall) =
            collector.at(6, disk(950), &images(&["used", "new"]), &names(&["used"]));
        assert_eq!(removals(&commands), [""; 0]);
        assert!(shortfall.is_some_and(|message| message.contains("Attempted to free 150 bytes")));
    }

    #[test]
    fn below_the_threshold_nothing_goes() {
        let mut collector = ImageCollector::new();
        collector.at(0, disk(0), &images(&["a"]), &names(&[]));
        let (commands, shortfall) = collector.at(60, disk(849), &images(&["a"]), &names(&[]));
        assert_eq!((removals(&commands), shortfall), (vec![], None));
    }

    #[test]
    fn a_large_disk_with_gigabytes_left_keeps_its_images() {
        let mut collector = ImageCollector::new();
        let there = images(&["a"]);
        let large = |gibibytes: u64| DiskUse {
            capacity: 1 << 40,
            available: gibibytes << 30,
        };
        collector.at(0, large(4), &there, &names(&[]));
        assert_eq!(
            removals(&collector.at(10, large(4), &there, &names(&[])).0),
            [""; 0]
        );
        assert_eq!(
            removals(&collector.at(15, large(3), &there, &names(&[])).0),
            ["a"]
        );
    }

    #[test]
    fn what_is_being_removed_is_not_removed_twice() {
        let mut collector = ImageCollector::new();
        collector.at(0, disk(0), &images(&["a"]), &names(&[]));
        let (commands, _) = collector.at(10, disk(860), &images(&["a"]), &names(&[]));
        assert_eq!(removals(&commands), ["a"]);
        let (commands, _) = collector.at(15, disk(860), &images(&["a"]), &names(&[]));
        assert_eq!(removals(&commands), [""; 0]);
        collector.removed("a");
        let (commands, _) = collector.at(20, disk(860), &images(&["a"]), &names(&[]));
        assert_eq!(removals(&commands), ["a"]);
    }
}
