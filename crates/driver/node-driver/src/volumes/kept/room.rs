//! Stops a restore, a move or a conversion before it would cost other kept files their place.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::Path;

use bytes::Bytes;
use coracle_engine::member_controller::{nodes_to_fill, room_for_work};
use coracle_peers::transfer;
use coracle_routes::table::{GetRoom, JSON_BYTES_MAX};
use coracle_routes::types::{KeptListParameters, RoomForWork};
use futures_util::future::BoxFuture;

use super::{Directories, Measure, VolumeError, Volumes};

/// The bytes that some work may still write to a node's disk.
#[derive(Clone, Debug)]
pub(in crate::volumes) struct Room {
    node: String,
    /// `None` if there is no limit.
    bytes: Option<u64>,
}

/// A reader or a writer that fails once more bytes have passed than there is room for.
pub(in crate::volumes) struct Limited<T> {
    inner: T,
    room: Room,
}

impl Room {
    pub(in crate::volumes) const UNLIMITED: Self = Self {
        node: String::new(),
        bytes: None,
    };

    pub(in crate::volumes) fn limit<T>(self, inner: T) -> Limited<T> {
        Limited { inner, room: self }
    }

    pub(in crate::volumes) fn take(&mut self, bytes: usize) -> io::Result<()> {
        let Some(left) = &mut self.bytes else {
            return Ok(());
        };
        *left = left.checked_sub(bytes as u64).ok_or_else(|| {
            io::Error::other(format!(
                "the node {} has room for these files only if it purges the last copy of others; \
                 free some space, or choose among `coracle volume list` with `coracle volume purge`",
                self.node
            ))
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
        Ok(Room {
            node: node.to_owned(),
            bytes: room_for_work(&view, node, &stored, headroom),
        })
    }

    /// Returns the room for filling a replicated volume. Each of its copies takes all the files, so
    /// the node with the least room decides.
    pub(in crate::volumes) async fn room_for_copies(
        &self,
        volume: &str,
        directories: &Directories,
    ) -> io::Result<Room> {
        let mut least = self.room_on(&self.link.node, directories).await?;
        let mut nodes = nodes_to_fill(&self.link.replica.view(), volume);
        nodes.remove(&self.link.node);
        for node in nodes {
            let wanted = KeptListParameters { node: node.clone() };
            // A restore is most needed when a machine is lost, so it does not depend on an answer.
            match self.clone().room(wanted).await {
                Ok(RoomForWork { bytes }) => {
                    if bytes.unwrap_or(u64::MAX) < least.bytes.unwrap_or(u64::MAX) {
                        least = Room { node, bytes };
                    }
                }
                Err(error) => tracing::warn!(node, %error, "cannot ask a node for its room"),
            }
        }
        Ok(least)
    }

    /// Returns the room that any node of the cluster has.
    pub fn room(
        self,
        wanted: KeptListParameters,
    ) -> BoxFuture<'static, Result<RoomForWork, VolumeError>> {
        Box::pin(async move {
            let node = &wanted.node;
            if self.link.remote.has(node) {
                let response = self.link.request(node, GetRoom, &wanted, Bytes::new());
                let text = transfer::collect(response.await?, JSON_BYTES_MAX).await?;
                return Ok(serde_json::from_slice(&text).map_err(io::Error::from)?);
            }
            let directories = self.directories(node)?;
            // The files that a restore has just begun to read are spare on the other nodes.
            self.link.catch_up().await?;
            let Room { bytes, .. } = self.room_on(node, &directories).await?;
            Ok(RoomForWork { bytes })
        })
    }
}
