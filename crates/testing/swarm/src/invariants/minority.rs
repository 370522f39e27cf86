//! A minority never stops a majority: a machine exits only if an administrator has removed it. A
//! claim by a recovered member, which considers all others removed, is not enough.
//!
//! The swarm's usual checks cover the rest. The majority's registers stay linearizable, and each of
//! its members accepts writes once it is healed.

use std::collections::BTreeSet;

use coracle_raft::MemberId;

use super::{Broken, Checked};

/// The members and workers that may exit.
#[derive(Debug, Default)]
pub(crate) struct Exits {
    allowed: BTreeSet<MemberId>,
}

impl Exits {
    /// Records that an administrator has asked to remove a member.
    pub(crate) fn allow(&mut self, id: MemberId) {
        self.allowed.insert(id);
    }

    /// Records that a restore has given an ID to a new machine.
    pub(crate) fn reuse(&mut self, id: MemberId) {
        self.allowed.remove(&id);
    }

    /// Checks a machine that exits because it believes that it was removed.
    pub(crate) fn check(&self, id: MemberId) -> Checked {
        if self.allowed.contains(&id) {
            return Ok(());
        }
        Err(Broken {
            property: "a minority never stops a majority",
            violation: format!("member {} exits, and nobody has removed it", id.0),
        })
    }
}
