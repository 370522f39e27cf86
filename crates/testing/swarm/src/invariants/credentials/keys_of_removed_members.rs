//! A removed member never receives keys that were created after its removal. Otherwise, replacing
//! the keys would not lock out a stolen machine.

use coracle_api::ObjectKey;
use coracle_engine::MEMBERS;
use coracle_raft::MemberId;
use coracle_store::View;

use super::{KEYS, is_removed, key};
use crate::invariants::{Broken, Checked};

/// Checks a member's own copy of the state.
pub(crate) fn check(member: MemberId, view: &View) -> Checked {
    let record = view.object(&ObjectKey::new(MEMBERS, "", &member.0.to_string()));
    let (Some(record), Some(keys)) = (record, view.object(&key(KEYS))) else {
        return Ok(());
    };
    // The removal is the last write of a record.
    if !is_removed(view, member) || keys.revision() < record.revision() {
        return Ok(());
    }
    Err(Broken {
        property: "no new keys for a removed member",
        violation: format!(
            "member {} was removed at revision {}, and has the keys of revision {}",
            member.0,
            record.revision(),
            keys.revision()
        ),
    })
}
