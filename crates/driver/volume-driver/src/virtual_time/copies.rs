//! The one copy of each volume under virtual time, and which node may write to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::{Revision, Uid};
use coracle_engine::member_controller::CopyCall;
use coracle_volume::{FileSystem, MemoryVolume, OpenError};
use parking_lot::Mutex;

/// The most that a volume holds, in bytes, whatever its claim says. Its data is in memory.
const VOLUME_BYTES_MAX: u64 = 1 << 30;

/// The copies, by the name of their volume.
#[derive(Debug, Default)]
pub(super) struct SharedCopies(Mutex<BTreeMap<String, SharedCopy>>);

#[derive(Debug)]
struct SharedCopy {
    uid: Option<Uid>,
    /// The latest revision at which any node has seen the volume.
    seen: Revision,
    /// The mount of the current session, or of the next one if there is no writer.
    files: Arc<MemoryVolume>,
    /// The node that has mounted `files`.
    writer: Option<String>,
    epoch: u64,
}

impl SharedCopy {
    fn sync(&self) {
        self.files.sync().expect("the latest mount is not fenced");
    }

    fn fence(&mut self) {
        self.files = Arc::new(self.files.fail_over());
        self.writer = None;
    }
}

impl SharedCopies {
    /// Creates, resizes or deletes a copy, unless another node has had a later view of its volume.
    pub(super) fn follow(&self, call: &CopyCall) {
        let mut copies = self.0.lock();
        match copies.get(&call.name) {
            Some(copy) if copy.seen > call.at.revision => return,
            Some(copy) if copy.uid != call.uid => drop(copies.remove(&call.name)),
            _ => {}
        }
        let Some(volume) = &call.volume else { return };
        let capacity = volume.capacity.min(VOLUME_BYTES_MAX);
        let new = || SharedCopy {
            uid: call.uid.clone(),
            seen: call.at.revision,
            files: Arc::new(MemoryVolume::with_capacity(capacity)),
            writer: None,
            epoch: 0,
        };
        let copy = copies.entry(call.name.clone()).or_insert_with(new);
        copy.seen = call.at.revision;
        copy.files.set_capacity(capacity);
    }

    /// Mounts a volume for the writer of an epoch, and fences the writer of an earlier one.
    pub(super) fn mount(
        &self,
        volume: &str,
        node: &str,
        epoch: u64,
    ) -> Result<Arc<dyn FileSystem>, OpenError> {
        let mut copies = self.0.lock();
        let copy = copies.get_mut(volume).ok_or(OpenError::NoCopy)?;
        if epoch < copy.epoch {
            return Err(OpenError::NotWriter);
        }
        if epoch > copy.epoch {
            copy.sync();
            copy.fence();
            copy.epoch = epoch;
        }
        copy.writer = Some(node.to_owned());
        Ok(Arc::<MemoryVolume>::clone(&copy.files))
    }

    /// Returns the bytes that count toward a volume's size.
    pub(super) fn used(&self, volume: &str) -> Option<u64> {
        Some(self.0.lock().get(volume)?.files.usage().ok()?.used)
    }

    /// Makes a node's changes durable.
    pub(super) fn sync(&self, node: &str) {
        self.for_each_of(node, |copy| copy.sync());
    }

    /// Ends a node's sessions, and drops their unsynced changes.
    pub(super) fn fence(&self, node: &str) {
        self.for_each_of(node, SharedCopy::fence);
    }

    fn for_each_of(&self, node: &str, action: fn(&mut SharedCopy)) {
        self.0
            .lock()
            .values_mut()
            .filter(|copy| copy.writer.as_deref() == Some(node))
            .for_each(action);
    }
}

#[cfg(test)]
mod tests {
    use coracle_engine::member_controller::{HistoryPoint, PlacedVolume};
    use coracle_volume::FileError;

    use super::*;

    /// A view in which the volume has this capacity, or does not exist.
    fn view(revision: u64, capacity: Option<u64>) -> CopyCall {
        CopyCall {
            name: "v".into(),
            at: HistoryPoint {
                revision: Revision(revision),
                ..HistoryPoint::default()
            },
            uid: capacity.map(|_| Uid::from("uid")),
            volume: capacity.map(|capacity| PlacedVolume {
                capacity,
                ..PlacedVolume::default()
            }),
        }
    }

    #[test]
    fn the_writer_of_a_later_epoch_fences_the_earlier_one_for_good() {
        let copies = SharedCopies::default();
        copies.follow(&view(1, Some(4096)));
        let old = copies.mount("v", "a", 1).unwrap();
        let new = copies.mount("v", "b", 2).unwrap();
        assert_eq!(old.sync(), Err(FileError::Fenced));
        assert_eq!(copies.mount("v", "a", 1).err(), Some(OpenError::NotWriter));
        copies.fence("a");
        assert_eq!(new.sync(), Ok(()));
    }

    #[test]
    fn only_the_latest_view_resizes_or_deletes_a_copy() {
        let copies = SharedCopies::default();
        copies.follow(&view(2, Some(4096)));
        copies.follow(&view(3, Some(u64::MAX)));
        copies.follow(&view(1, None));
        copies.follow(&view(2, Some(4096)));
        let files = copies.mount("v", "a", 1).unwrap();
        assert_eq!(files.usage().unwrap().capacity, VOLUME_BYTES_MAX);
        copies.follow(&view(4, None));
        assert_eq!(copies.mount("v", "a", 1).err(), Some(OpenError::NoCopy));
    }
}
