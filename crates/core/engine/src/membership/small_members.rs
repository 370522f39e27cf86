//! Warnings about full members with little memory. Each of them keeps the whole store, and the
//! smallest voter sets its quota.

use coracle_apiserver::{ServerOptions, store_quota};
use coracle_raft::MemberId;
use coracle_store::View;

use crate::{ClusterRecord, MemberRecord};

/// A member needs about this many times the size of the store in memory.
const MEMORY_PER_STORED_BYTE: u64 = 4;

/// A member with too little memory for its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SmallMember {
    pub id: MemberId,
    /// A message for the administrator, with the consequences and the remedies.
    pub warning: String,
}

/// The members that would at least halve the storage limit of a namespace, or that cannot hold a
/// store at the configured quota.
///
/// `options` are those of the member `own`. Its memory counts before the cluster has recorded it,
/// so that its join can warn.
pub fn small_members(options: &ServerOptions, view: &View, own: MemberId) -> Vec<SmallMember> {
    let ClusterRecord {
        mut memory, voters, ..
    } = ClusterRecord::of(view);
    memory.extend(options.memory.map(|bytes| (own, bytes)));
    let Some(largest) = memory.values().copied().max().filter(|_| memory.len() > 1) else {
        return Vec::new();
    };
    let configured_quota = view.settings().store_quota_bytes;
    let usual_limit = store_quota::per_namespace(options, store_quota::for_memory(largest));

    let mut small = Vec::new();
    for (id, bytes) in memory {
        let capacity = bytes / MEMORY_PER_STORED_BYTE;
        let limit = store_quota::per_namespace(options, store_quota::for_memory(bytes));
        let is_small = if configured_quota > 0 {
            capacity < configured_quota
        } else {
            limit <= usual_limit / 2
        };
        if !is_small {
            continue;
        }
        let Some(member) = MemberRecord::find(view, id).filter(|member| member.wants.is_full())
        else {
            continue;
        };
        let overload = format!(
            "It may run out of memory once the cluster stores {} MiB.",
            capacity >> 20
        );
        let lowering = format!(
            "lowers each namespace's storage limit from {} to {} MiB, and deleted pods are not replaced above that.",
            usual_limit >> 20,
            limit >> 20
        );
        let consequence = if configured_quota > 0 {
            overload
        } else if voters.contains_key(&id) {
            format!("As a voter it {lowering}")
        } else {
            format!("{overload} If it becomes a voter, it {lowering}")
        };
        let warning = format!(
            "Member {} has only {} MiB of memory. {consequence} \
             Choose a limit with `coracle settings --store-quota`, or remove the member and let it join with --worker.",
            member.name,
            bytes >> 20
        );
        small.push(SmallMember { id, warning });
    }
    small
}

#[cfg(test)]
mod tests {
    use coracle_api::cluster::settings::ClusterSettings;
    use coracle_api::{Attributes, canonical_json};
    use coracle_base::Timestamp;
    use coracle_store::{Entry, Store, StoreOptions, Transaction, Write};

    use super::*;

    /// The warnings on the member `tiny`, whose memory is not recorded yet, beside a voter with 16
    /// GiB.
    fn warnings(mebibytes: u64, votes: bool, store_quota_bytes: u64) -> String {
        let desk = MemberId(1);
        let tiny = MemberRecord {
            name: "tiny".into(),
            ..MemberRecord::voter(MemberId(2))
        };
        let mut record = ClusterRecord::default();
        record.memory.insert(desk, 16 << 30);
        if votes {
            record.voters.insert(tiny.id, tiny.name.clone());
        }
        let settings = ClusterSettings {
            store_quota_bytes,
            ..ClusterSettings::default()
        };
        let body = canonical_json(&settings.body()).into();
        let put = Write::Put {
            key: ClusterSettings::key(),
            body,
            attributes: Attributes::new(),
        };
        let transactions = vec![
            MemberRecord::voter(desk).replace(),
            tiny.replace(),
            record.replace(),
            Transaction {
                writes: vec![put],
                ..Transaction::default()
            },
        ];
        let mut store = Store::new(StoreOptions::default());
        store.apply(
            1,
            &Entry {
                transactions,
                ..Entry::at(Timestamp::EPOCH)
            },
        );
        let options = ServerOptions {
            memory: Some(mebibytes << 20),
            ..ServerOptions::default()
        };
        small_members(&options, &store.view(), tiny.id)
            .into_iter()
            .map(|member| member.warning)
            .collect()
    }

    #[test]
    fn a_member_is_named_if_it_halves_the_limit_of_namespaces() {
        assert!(
            warnings(512, true, 0)
                .contains("As a voter it lowers each namespace's storage limit from 256 to 16 MiB")
        );
        assert!(
            warnings(512, false, 0)
                .contains("once the cluster stores 128 MiB. If it becomes a voter, it lowers")
        );
        assert_eq!(warnings(7800, true, 0), "");
    }

    #[test]
    fn under_a_configured_quota_a_member_is_named_if_it_cannot_hold_the_store() {
        assert!(
            warnings(512, true, 1 << 30)
                .starts_with("Member tiny has only 512 MiB of memory. It may run out")
        );
        assert_eq!(warnings(512, true, 128 << 20), "");
    }
}
