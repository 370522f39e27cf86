//! Image garbage collection, with the kubelet's thresholds. An image that a container uses is never
//! removed.
//!
//! This module only decides, and the runtime lists and removes images. For an imported image the
//! runtime offers only the compiled code, because the node could not pull the image again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_base::{Instant, OrderBy as _};
use coracle_runtime::{DiskUsage, RuntimeCommand, StoredImage};

use crate::Signal;

/// The interval between checks of the disk.
const INTERVAL: Duration = Duration::from_mins(5);
/// Removal begins when the free space falls to this percentage of the disk's eviction threshold.
/// With a threshold of 10 %, that is the kubelet's `imageGCHighThresholdPercent` of 85.
const BEGIN_PERCENT: u64 = 150;
/// Removal stops at this percentage, which matches `imageGCLowThresholdPercent` of 80.
const END_PERCENT: u64 = 200;
/// The minimum age before the removal of an image that no pod has used (`imageMinimumGCAge`). A
/// younger one may have been pulled for a container that is about to be created.
const AGE_MIN: Duration = Duration::from_mins(2);

/// Raises a disk's threshold so that the next release of its largest image fits. A container image
/// can take more than the usual margin, and needs its size again while it is unpacked.
pub(crate) fn with_room_for_a_pull(threshold: u64, images: &[StoredImage]) -> u64 {
    let largest = images.iter().map(|image| image.size).max().unwrap_or(0);
    threshold.max(largest.saturating_mul(2))
}

/// The image garbage collector, which tracks when each image was first seen and last used.
#[derive(Debug)]
pub(crate) struct ImageCollector {
    next: Instant,
    known: BTreeMap<String, Record>,
    /// Pending removals.
    removing: BTreeSet<String>,
    /// Whether the disk is below its eviction threshold, so that the next listing removes every
    /// unused image.
    reclaims: bool,
}

/// The runtime's list of images, and the node's state when the list arrived.
#[derive(Debug)]
pub(crate) struct Listing<'a> {
    pub(crate) disk: DiskUsage,
    /// The free bytes below which the node evicts pods.
    pub(crate) threshold: u64,
    pub(crate) images: &'a [StoredImage],
    pub(crate) in_use: &'a BTreeSet<String>,
    /// Whether `in_use` may be incomplete, because the agent has not adopted its pods yet or a
    /// container is waiting for a pull.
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

    /// Schedules the first check for one interval after startup.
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

    /// Requests the image list immediately, so that all unused images are removed before a pod is
    /// evicted.
    pub(crate) fn reclaim(&mut self) -> RuntimeCommand {
        self.reclaims = true;
        RuntimeCommand::ListImages
    }

    /// Returns whether a removal or a listing for [`Self::reclaim`] is still pending.
    pub(crate) fn is_reclaiming(&self) -> bool {
        self.reclaims || !self.removing.is_empty()
    }

    /// Handles the image list. Returns the removals, and a warning if a periodic check frees too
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
        // Collect images even if eviction is disabled.
        let threshold = threshold.max(Signal::NodeDisk.default_threshold(disk.capacity));
        let mark = |percent: u64| threshold.saturating_mul(percent) / 100;
        if !reclaims && (disk.capacity == 0 || disk.available > mark(BEGIN_PERCENT)) {
            return (Vec::new(), None);
        }
        let bytes_to_free = if reclaims {
            u64::MAX
        } else {
            mark(END_PERCENT).saturating_sub(disk.available)
        };
        // Under disk pressure even new images are removed, but only if `in_use` is known to be
        // complete.
        let age_min = if reclaims && !is_starting {
            Duration::ZERO
        } else {
            AGE_MIN
        };
        let mut unused: Vec<&StoredImage> = images
            .iter()
            .filter(|image| !in_use.contains(&image.id) && !self.removing.contains(&image.id))
            .filter(|image| {
                self.known.get(&image.id).is_some_and(|known| {
                    known.last_used > Instant::ZERO || known.first_seen + age_min <= now
                })
            })
            .collect();
        // Remove the least recently used images first, and the oldest among equals.
        unused.order_by_key(|image| {
            self.known
                .get(&image.id)
                .map(|known| (known.last_used, known.first_seen, image.id.clone()))
        });
        let mut freed = 0_u64;
        let mut commands = Vec::new();
        for image in unused {
            if freed >= bytes_to_free {
                break;
            }
            freed = freed.saturating_add(image.size);
            self.removing.insert(image.id.clone());
            commands.push(RuntimeCommand::RemoveImage(image.id.clone()));
        }
        let shortfall = (freed < bytes_to_free && !reclaims).then(|| {
            format!(
                "Failed to garbage collect required amount of images. Attempted to free {bytes_to_free} bytes, but only found \
                 {freed} bytes eligible to free."
            )
        });
        (commands, shortfall)
    }

    /// Records that a removal has finished.
    pub(crate) fn removed(&mut self, id: &str) {
        self.removing.remove(id);
    }

    fn remember(&mut self, now: Instant, images: &[StoredImage], in_use: &BTreeSet<String>) {
        self.known
            .retain(|id, _| images.iter().any(|image| image.id == *id));
        for image in images {
            // The last use of an image from before the agent started is unknown, so it sorts first.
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
        /// Runs a periodic listing at the given minute, on a node with the default threshold.
        fn at(
            &mut self,
            minute: u64,
            disk: DiskUsage,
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

    fn disk(used: u64) -> DiskUsage {
        DiskUsage {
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
    fn a_young_image_goes_once_its_pod_has_gone() {
        let mut collector = ImageCollector::new();
        let there = images(&["old", "new", "next"]);
        collector.at(5, disk(100), &there, &names(&["old"]));
        let (commands, _) = collector.at(6, disk(990), &there, &names(&["new"]));
        assert_eq!(removals(&commands), ["old"]);
    }

    #[test]
    fn an_image_in_use_or_just_fetched_stays_and_the_shortfall_is_reported() {
        let mut collector = ImageCollector::new();
        collector.at(5, disk(100), &images(&["used"]), &names(&["used"]));
        let (commands, shortfall) =
            collector.at(6, disk(950), &images(&["used", "new"]), &names(&["used"]));
        assert_eq!(removals(&commands), [""; 0]);
        assert!(shortfall.is_some_and(|message| message.contains("Attempted to free 150 bytes")));
    }

    #[test]
    fn below_the_threshold_nothing_is_removed() {
        let mut collector = ImageCollector::new();
        collector.at(0, disk(0), &images(&["a"]), &names(&[]));
        let (commands, shortfall) = collector.at(60, disk(849), &images(&["a"]), &names(&[]));
        assert_eq!((removals(&commands), shortfall), (vec![], None));
    }

    #[test]
    fn a_large_disk_with_gigabytes_left_keeps_its_images() {
        let mut collector = ImageCollector::new();
        let there = images(&["a"]);
        let large = |gibibytes: u64| DiskUsage {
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
