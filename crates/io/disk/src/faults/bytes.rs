//! A model of one file's contents on a faulty disk: in the page cache, in flight, and on the disk.

use std::collections::BTreeMap;

use coracle_base::Rng;

pub(super) const SECTOR: usize = 512;
type Sector = [u8; SECTOR];
const ZEROS: Sector = [0; SECTOR];

#[derive(Debug, Default)]
pub(super) struct Bytes {
    /// The page cache, which is what reads return.
    pub(super) now: Vec<u8>,
    disk: BTreeMap<usize, Sector>,
    disk_length: usize,
    /// Every version of each sector written since the last sync, the newest last.
    in_flight: BTreeMap<usize, Vec<Sector>>,
    /// Every length that the file has had since the last sync.
    lengths: Vec<usize>,
}

impl Bytes {
    /// Creates a file whose contents are already on the disk.
    pub(super) fn durable(bytes: &[u8]) -> Self {
        let mut new = Self::default();
        new.write(0, bytes);
        new.sync();
        new
    }

    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if end > self.now.len() {
            self.resize(end);
        }
        self.now[offset..end].copy_from_slice(bytes);
        self.touch(offset, end);
    }

    pub(super) fn set_length(&mut self, length: usize) {
        let before = self.now.len();
        self.resize(length);
        // Truncated bytes come back as zeros when the file grows again.
        self.touch(length, before);
    }

    fn resize(&mut self, length: usize) {
        // Unoptimized, `Vec::resize` writes byte by byte, which took two fifths of the tests' time.
        self.now.truncate(length);
        self.now.append(&mut vec![0; length - self.now.len()]);
        self.lengths.push(length);
    }

    fn touch(&mut self, from: usize, to: usize) {
        for index in from / SECTOR..to.div_ceil(SECTOR).max(from / SECTOR) {
            // Skip unchanged sectors. Most writes put zeros over zeros.
            let cached = self.now.get(index * SECTOR..(index + 1) * SECTOR);
            if !self.in_flight.contains_key(&index)
                && cached == Some(self.disk.get(&index).unwrap_or(&ZEROS))
            {
                continue;
            }
            self.in_flight
                .entry(index)
                .or_default()
                .push(sector_of(&self.now, index));
        }
    }

    /// Persists all pending writes.
    pub(super) fn sync(&mut self) {
        for (index, _) in std::mem::take(&mut self.in_flight) {
            self.disk.insert(index, sector_of(&self.now, index));
        }
        self.disk_length = std::mem::take(&mut self.lengths)
            .pop()
            .unwrap_or(self.disk_length);
    }

    /// Simulates a failed sync. Only some sectors reach the disk, but the kernel marks all of them
    /// clean.
    pub(super) fn fail_sync(&mut self, rng: &mut Rng) {
        for (index, _) in std::mem::take(&mut self.in_flight) {
            if rng.below(2) == 0 {
                self.disk.insert(index, sector_of(&self.now, index));
            }
        }
        let length = std::mem::take(&mut self.lengths).pop();
        self.disk_length = length
            .filter(|_| rng.below(2) == 0)
            .unwrap_or(self.disk_length);
    }

    /// Evicts pages that the kernel considers clean, so reads see the disk's version.
    pub(super) fn evict(&mut self, rng: &mut Rng) {
        for index in 0..self.now.len().div_ceil(SECTOR) {
            if !self.in_flight.contains_key(&index) && rng.below(2) == 0 {
                let end = self.now.len().min((index + 1) * SECTOR);
                let old = self.disk.get(&index).copied().unwrap_or([0; SECTOR]);
                self.now[index * SECTOR..end].copy_from_slice(&old[..end - index * SECTOR]);
            }
        }
    }

    /// Simulates a power failure. Each unsynced sector keeps any of its versions, or tears between
    /// two consecutive ones. `survival_tenths` is the chance of keeping the newest version.
    pub(super) fn lose(&mut self, rng: &mut Rng, survival_tenths: u64) {
        for (index, mut states) in std::mem::take(&mut self.in_flight) {
            states.insert(0, self.disk.get(&index).copied().unwrap_or([0; SECTOR]));
            let mut newest = states.len() - 1;
            if rng.below(10) >= survival_tenths {
                newest = rng.below(states.len() as u64) as usize;
            }
            let mut sector = states[newest];
            if newest > 0 && rng.below(10) >= survival_tenths {
                let torn = rng.below(SECTOR as u64) as usize;
                sector[torn..].copy_from_slice(&states[newest - 1][torn..]);
            }
            self.disk.insert(index, sector);
        }
        let mut lengths = std::mem::take(&mut self.lengths);
        lengths.insert(0, self.disk_length);
        let length = if rng.below(10) < survival_tenths {
            lengths.len() - 1
        } else {
            rng.below(lengths.len() as u64) as usize
        };
        self.disk_length = lengths[length];
        self.now = vec![0; self.disk_length.next_multiple_of(SECTOR)];
        for (index, sector) in self.disk.range(..self.disk_length.div_ceil(SECTOR)) {
            self.now[index * SECTOR..(index + 1) * SECTOR].copy_from_slice(sector);
        }
        self.now.truncate(self.disk_length);
    }
}

/// Returns one sector of a file, padded with zeros past the end.
fn sector_of(bytes: &[u8], index: usize) -> Sector {
    let mut sector = [0; SECTOR];
    let from = bytes.len().min(index * SECTOR);
    let part = &bytes[from..bytes.len().min(from + SECTOR)];
    sector[..part.len()].copy_from_slice(part);
    sector
}
