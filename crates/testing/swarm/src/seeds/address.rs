//! The shared address under faults.

use std::time::Duration;

use super::Run;

/// After each fault, one in this many members cannot hold the address, and as many have a closed
/// port.
const WITHDRAWAL_ODDS: u64 = 8;
/// How long a healed cluster may take to give the address to its only candidate.
const SETTLE_MAX: Duration = Duration::from_secs(30);

impl Run<'_> {
    pub(super) fn begin_address(&mut self) {
        if self.plan.has_address {
            self.c.share_address();
        }
    }

    pub(super) fn change_address_candidates(&mut self) {
        if !self.plan.has_address {
            return;
        }
        for member in self.c.running_members() {
            let draw = self.rng.below(WITHDRAWAL_ODDS);
            self.c.set_address_candidate(member, draw != 0);
            self.c.set_closed_ports(member, u32::from(draw == 1));
        }
    }

    pub(super) fn check_address_is_held(&mut self) {
        if !self.plan.has_address {
            return;
        }
        let mut members = self.c.running_members();
        members.retain(|member| !self.removed.contains(member));
        let chosen = self.pick(&members);
        for member in self.c.running_members() {
            self.c.set_address_candidate(member, member == chosen);
        }
        self.c
            .run_until_within(SETTLE_MAX, |c| c.address_holder() == Some(chosen));
    }
}
