//! A cluster that begins again with one member: from a backup, or from a survivor's data when the
//! majority is lost for good.

use coracle_store::{Entry, Store};

use crate::cluster_record::ClusterRecord;
use crate::membership::members::MemberRecord;

/// How far the revision jumps. No cluster writes this much between a backup and its loss, so no
/// client sees time go back.
pub const REVISION_JUMP: u64 = 1_000_000_000;

/// Begins a new incarnation of the cluster with `survivor`. The caller has removed every other full
/// member.
///
/// All earlier revisions count as compacted, so clients list again. A list of members that is empty
/// stays so.
pub fn found_anew(store: &mut Store, term: u64, survivor: &MemberRecord, incarnation: &str) {
    let view = store.view();
    let mut entry = Entry::at(view.time());
    if !MemberRecord::all(&view).is_empty() {
        entry.transactions.push(survivor.replace());
    }
    let mut record = ClusterRecord::of(&view);
    incarnation.clone_into(&mut record.incarnation);
    entry.transactions.push(record.replace());
    for result in store.apply(term, &entry) {
        result.expect("a transaction without preconditions and deferred operations is applied");
    }
    store.bump(REVISION_JUMP);
}

#[cfg(test)]
mod tests {
    use coracle_api::Revision;
    use coracle_base::Timestamp;
    use coracle_raft::MemberId;
    use coracle_store::StoreOptions;

    use super::*;
    use crate::membership::members::{MEMBERS, Wants};

    fn record(id: u64, wants: Wants) -> MemberRecord {
        MemberRecord {
            id: MemberId(id),
            name: format!("laptop-{id}"),
            addresses: vec![format!("192.0.2.{id}:6443")],
            wants,
            identity: "key".into(),
        }
    }

    fn with_members(members: &[MemberRecord]) -> Store {
        let mut store = Store::new(StoreOptions::default());
        for member in members {
            let transactions = vec![member.create(&store.view()).unwrap()];
            store.apply(
                1,
                &Entry {
                    transactions,
                    ..Entry::at(Timestamp::from_secs(7))
                },
            );
        }
        store
    }

    #[test]
    fn the_survivor_votes_in_a_new_incarnation_and_a_worker_stays() {
        let mut store = with_members(&[
            record(1, Wants::Removed),
            record(2, Wants::Auto),
            record(3, Wants::Worker),
        ]);
        let survivor = MemberRecord {
            wants: Wants::Voter,
            ..record(2, Wants::Auto)
        };
        found_anew(&mut store, 9, &survivor, "second life");
        let view = store.view();
        assert_eq!(
            MemberRecord::all(&view),
            [
                record(1, Wants::Removed),
                survivor,
                record(3, Wants::Worker)
            ]
        );
        assert_eq!(ClusterRecord::of(&view).incarnation, "second life");
        assert_eq!(view.time(), Timestamp::from_secs(7), "no time has passed");
    }

    #[test]
    fn the_revision_jumps_and_what_was_before_is_forgotten() {
        let mut store = with_members(&[record(1, Wants::Voter)]);
        let before = store.view().revision();
        found_anew(&mut store, 2, &record(1, Wants::Voter), "a");
        let view = store.view();
        assert!(view.revision() > Revision(before.0 + REVISION_JUMP));
        view.at(before).unwrap_err();
        view.changes_after(&MEMBERS, before).unwrap_err();
        assert_eq!(view.changes_after(&MEMBERS, view.revision()).unwrap(), []);
        // And again from there: no revision is used twice.
        found_anew(&mut store, 3, &record(1, Wants::Voter), "b");
        assert!(store.view().revision() > Revision(view.revision().0 + REVISION_JUMP));
    }

    #[test]
    fn a_cluster_without_a_list_of_members_gets_none() {
        let mut store = with_members(&[]);
        found_anew(&mut store, 1, &record(1, Wants::Voter), "a");
        assert_eq!(MemberRecord::all(&store.view()), []);
    }
}
