//! The whole state in one piece. The target fixes the checksum, so that the input reaches the
//! decoder.

use coracle_store::{Store, StoreOptions};
use sha2::{Digest as _, Sha256};

/// The bytes that every snapshot begins with, version included, and its checksum.
const HEAD: &[u8] = b"coracle\0\x02";
const CHECKSUM: usize = 32;

/// A decoded state survives a round trip and accepts entries.
pub fn run(bytes: &[u8]) {
    let _ = Store::restore(StoreOptions::default(), bytes);
    let mut snapshot = [HEAD, bytes].concat();
    let checksum = Sha256::digest(&snapshot);
    snapshot.extend_from_slice(&checksum);
    let Ok(mut store) = Store::restore(StoreOptions::default(), &snapshot) else {
        return;
    };
    store.apply(1, &crate::entry(&["a", "z"]));
    let again = store.view().snapshot();
    let read = Store::restore(StoreOptions::default(), &again);
    // A state that transactions could not produce may be rejected the second time, but must not be
    // misread.
    if let Ok(read) = read {
        assert_eq!(read.view().digest(), store.view().digest());
    }
}

/// Returns states with and without objects, minus the header and checksum.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut store = Store::new(StoreOptions::default());
    let mut seeds = vec![store.view().snapshot()];
    store.apply(1, &crate::entry(&["a"]));
    store.apply(1, &crate::entry(&["b", "c"]));
    seeds.push(store.view().snapshot());
    store.bump(1_000);
    seeds.push(store.view().snapshot());
    seeds
        .into_iter()
        .map(|seed| seed[HEAD.len()..seed.len() - CHECKSUM].to_vec())
        .collect()
}
