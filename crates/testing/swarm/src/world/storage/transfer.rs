//! Simulates a download from another member. It crosses the network in chunks, and breaks on a
//! partition, on a crash of the sender, and occasionally on a lossy network.

use std::time::Duration;

use super::IoError;
use crate::Class;
use crate::world::World;
use crate::world::task::{Callback, Process};

/// Every download has this many chunks.
const CHUNKS: usize = 5;
/// The maximum time per chunk. A download lasts long enough for the swarm's faults to hit it.
const CHUNK_MICROS_MAX: u64 = 300_000;

/// A download in progress.
#[derive(Debug)]
pub(super) struct Transfer {
    receiver: Process,
    sender: Process,
    received: Vec<u64>,
    then: Callback<Download>,
}

/// The receiver's result when the connection closes.
#[derive(Debug)]
pub(super) struct Download {
    /// The received records, which are incomplete after an error.
    pub(super) records: Vec<u64>,
    pub(super) result: Result<(), IoError>,
}

/// The sender's end of a download.
#[derive(Clone, Copy, Debug)]
pub(super) struct Upload {
    id: u64,
    pub(super) sender: Process,
}

impl World {
    /// Asks the member of a node for some contents. `serve` runs in that member's process, and must
    /// lead to [`Self::end_upload`].
    pub(super) fn download(
        &mut self,
        receiver: Process,
        node: &str,
        serve: impl FnOnce(&mut Self, Upload) + Send + 'static,
        then: impl FnOnce(&mut Self, Download) + Send + 'static,
    ) {
        let delay = self.chunk_delay();
        let sender = self.member_with(node).map(|m| self.process(m));
        let Some(sender) = sender.filter(|sender| self.can_send(*sender, receiver)) else {
            let refused = Download {
                records: Vec::new(),
                result: Err(IoError::Connection),
            };
            let label = format!("cannot reach {node}");
            return self.after(receiver, delay, label, |world| then(world, refused));
        };
        let id = self.storage.next_number();
        let transfer = Transfer {
            receiver,
            sender,
            received: Vec::new(),
            then: Callback::new(then),
        };
        self.storage.transfers.insert(id, transfer);
        self.after(
            sender,
            delay,
            format!("serves download {id}"),
            move |world| {
                serve(world, Upload { id, sender });
            },
        );
    }

    /// Sends records. `then` runs after the last chunk, unless the connection has broken.
    pub(super) fn send_records(
        &mut self,
        upload: Upload,
        records: Vec<u64>,
        then: impl FnOnce(&mut Self) + Send + 'static,
    ) {
        let then = Callback::new(|world, ()| then(world));
        self.send_chunks(upload, records, CHUNKS, then);
    }

    fn send_chunks(
        &mut self,
        upload: Upload,
        mut records: Vec<u64>,
        chunks: usize,
        then: Callback<()>,
    ) {
        if chunks == 0 {
            return then.run(self, ());
        }
        let delay = self.chunk_delay();
        let label = format!("sends a chunk of download {}", upload.id);
        self.after(upload.sender, delay, label, move |world| {
            let Some(receiver) = world.storage.transfers.get(&upload.id).map(|t| t.receiver) else {
                return;
            };
            let is_reset = world.storage.rng.below(1000) < world.network.conditions.loss;
            if is_reset || !world.can_send(upload.sender, receiver) {
                world.totals.add(Class::BrokenTransfers, 1);
                return world.end_upload(upload, Err(IoError::Connection));
            }
            let rest = records.split_off(records.len() / chunks);
            if let Some(transfer) = world.storage.transfers.get_mut(&upload.id) {
                transfer.received.extend(records);
            }
            world.send_chunks(upload, rest, chunks - 1, then);
        });
    }

    /// Closes the connection, and reports the result to the receiver.
    pub(super) fn end_upload(&mut self, upload: Upload, result: Result<(), IoError>) {
        let Some(transfer) = self.storage.transfers.remove(&upload.id) else {
            return;
        };
        let label = format!("ends download {} with {result:?}", upload.id);
        let download = Download {
            records: transfer.received,
            result,
        };
        let delay = self.chunk_delay();
        self.after(transfer.receiver, delay, label, |world| {
            transfer.then.run(world, download);
        });
    }

    /// Breaks the connections of a member that has stopped.
    pub(super) fn break_transfers(&mut self, m: usize) {
        let transfers = self.storage.transfers.iter();
        let broken: Vec<Upload> = transfers
            .filter(|(_, transfer)| transfer.sender.member == m || transfer.receiver.member == m)
            .map(|(id, transfer)| Upload {
                id: *id,
                sender: transfer.sender,
            })
            .collect();
        for upload in broken {
            self.totals.add(Class::BrokenTransfers, 1);
            self.end_upload(upload, Err(IoError::Connection));
        }
    }

    fn can_send(&self, sender: Process, receiver: Process) -> bool {
        let sender = &self.members[sender.member];
        sender.is_serving() && self.is_linked(self.members[receiver.member].id, sender.id)
    }

    fn chunk_delay(&mut self) -> Duration {
        Duration::from_micros(self.storage.rng.below(CHUNK_MICROS_MAX))
    }
}
