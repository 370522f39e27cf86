//! The decrypted contents of a log: its entries, the Raft group, and whether a member can start
//! from them.

use coracle_base::wire::{self, WireError};
use coracle_base::{Now, Rng};
use coracle_raft::{
    Config, EntryKind, HardState, Input, LogEntry, Member, MemberId, Membership, Output, Restored,
    SnapshotMark, SnapshotPointer,
};
use coracle_store::{Entry, Store, StoreOptions};

/// Entries must apply and survive a round trip. A member must be able to start from any log that
/// passes validation.
pub fn run(bytes: &[u8]) {
    if let Ok(entry) = Entry::decode(bytes) {
        assert_eq!(Entry::decode(&entry.encode()).as_ref(), Ok(&entry));
        let mut store = Store::new(StoreOptions::default());
        store.apply(1, &entry);
        Store::restore(StoreOptions::default(), &store.view().snapshot())
            .expect("what was encoded is read");
    }
    if let Ok(restored) = read(bytes) {
        begin(restored);
    }
}

fn begin(restored: Restored) {
    if restored.check().is_err() {
        return;
    }
    let mut store = Store::new(StoreOptions::default());
    let mut member = Member::new(
        Now::default(),
        Config::joining(MemberId(1)),
        Some(restored),
        Rng::seeded(1),
    );
    let mut inputs = vec![Input::Tick];
    for _ in 0..100 {
        let Some(input) = inputs.pop() else { break };
        for output in member.step(Now::default(), input) {
            match output {
                Output::Persist(id, _) => inputs.push(Input::Persisted(id)),
                Output::Apply { term, data, .. } => {
                    if let Ok(entry) = Entry::decode(&data) {
                        store.apply(term, &entry);
                    }
                }
                _ => {}
            }
        }
    }
}

fn read(bytes: &[u8]) -> Result<Restored, WireError> {
    let (hard_state, snapshot, base, entries) = wire::decode(bytes)?;
    Ok(Restored {
        hard_state,
        snapshot,
        base,
        entries,
    })
}

fn write(restored: &Restored) -> Vec<u8> {
    wire::encode(&(
        restored.hard_state,
        &restored.snapshot,
        restored.base,
        &restored.entries,
    ))
}

/// Returns an entry, and the logs of a new member and of one with a snapshot.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut fresh = Restored::default();
    let mut member = Member::new(
        Now::default(),
        Config::single(MemberId(1)),
        None,
        Rng::seeded(1),
    );
    let mut inputs = vec![Input::Tick, Input::Tick, Input::Tick];
    while let Some(input) = inputs.pop() {
        for output in member.step(Now::default(), input) {
            if let Output::Persist(id, batch) = output {
                fresh.write(batch);
                inputs.push(Input::Persisted(id));
            }
        }
    }
    let entry = crate::entry(&["a", "b"]).encode();
    let mark = SnapshotMark { index: 7, term: 2 };
    let behind = |index| LogEntry {
        index,
        term: 2,
        kind: EntryKind::Normal,
        data: entry.clone(),
    };
    let saved = Restored {
        hard_state: HardState {
            term: 3,
            vote: 1,
            commit: 8,
        },
        snapshot: SnapshotPointer {
            mark,
            membership: Membership::of_voters(&[MemberId(1), MemberId(2)]),
        },
        base: mark,
        entries: vec![behind(8), behind(9)],
    };
    vec![entry.to_vec(), write(&fresh), write(&saved)]
}
