//! A minority never stops a majority: a machine exits only if an administrator has removed it. The
//! word of a recovered member, which considers all others removed, is not enough.
//!
//! The swarm checks the rest with its usual means. The majority's registers stay linearizable, and
//! every member of it takes writes once it is healed.

use std::collections::BTreeSet;

use coracle_raft::MemberId;

use super::{Broken, Checked};

/// The members and workers that may exit.
#[derive(Debug, Default)]
pub(crate) struct Exits {
    allowed: BTreeSet<MemberId>,
}

impl Exits {
    /// An administrator asks for the removal of a member.
    pub(crate) fn allow(&mut self, id: MemberId) {
        self.allowed.insert(id);
    }

    /// A restore gives an id to a new machine.
    pub(crate) fn reuse(&mut self, id: MemberId) {
        self.allowed.remove(&id);
    }

    /// A machine exits, because it believes that it was removed.
    pub(crate) fn check(&self, id: MemberId) -> Checked {
        if self.allowed.contains(&id) {
            return Ok(());
        }
        Err(Broken {
            property: "a minority never stops a majority",
            why: format!("member {} exits, and nobody has removed it", id.0),
        })
    }
}
