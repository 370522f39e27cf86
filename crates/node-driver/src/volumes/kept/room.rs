//! Stops a restore, a move or a conversion before it would cost other kept files their place.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::Path;

use coracle_engine::member_controller::room_for_work;

use super::{Directories, Measure, Volumes};

/// The bytes that some work may still write to a node's disk.
#[derive(Clone, Copy, Debug)]
pub(in crate::volumes) struct Room(Option<u64>);

/// A reader or a writer that fails once more bytes have passed than there is room for.
pub(in crate::volumes) struct Limited<T> {
    inner: T,
    room: Room,
}

impl Room {
    pub(in crate::volumes) const UNLIMITED: Self = Self(None);

    pub(in crate::volumes) fn limit<T>(self, inner: T) -> Limited<T> {
        Limited { inner, room: self }
    }

    pub(in crate::volumes) fn take(&mut self, bytes: usize) -> io::Result<()> {
        let Some(left) = &mut self.0 else {
            return Ok(());
        };
        *left = left.checked_sub(bytes as u64).ok_or_else(|| {
            io::Error::other(
                "the node has room for these files only if it purges the last copy of others; free \
                 some space, or choose among `coracle volume list` with `coracle volume purge`",
            )
        })?;
        Ok(())
    }
}

impl<T: Read> Read for Limited<T> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(into)?;
        self.room.take(length).map(|()| length)
    }
}

impl<T: Write> Write for Limited<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.inner.write(bytes)?;
        self.room.take(length).map(|()| length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl Volumes {
    /// Returns the room that a node of this process has for one step of some work.
    pub(in crate::volumes) async fn room_on(
        &self,
        node: &str,
        directories: &Directories,
    ) -> io::Result<Room> {
        let retention = &directories.retention;
        let found = self.kept_on(node, directories).await?;
        // The local and the replicated volumes may be on different disks.
        let parents = found.iter().filter_map(|kept| kept.path.parent());
        let parents: BTreeSet<&Path> = parents.collect();
        let headrooms = parents.into_iter().filter_map(|it| retention.headroom(it));
        let Some(headroom) = headrooms.min() else {
            return Ok(Room::UNLIMITED);
        };
        let stored = retention.describe(found, Measure::All).await?;
        let view = self.link.replica.view();
        Ok(Room(room_for_work(&view, node, &stored, headroom)))
    }
}
