//! The shared address on the members' interfaces.

use std::time::Duration;

use coracle_engine::membership::shared_address::REMOVAL_DELAY_MAX;
use coracle_engine::{ControlPlane, Input};
use coracle_raft::MemberId;

use super::World;
use crate::invariants::one_address;
use crate::{Class, Mutation};

impl World {
    /// The machines that have the address now.
    pub(crate) fn address_holders(&self) -> Vec<MemberId> {
        self.observed_members()
            .filter(|member| member.address_expires > self.now.mono)
            .map(|member| member.id)
            .collect()
    }

    /// Tells a running member whether it can hold the address.
    pub(crate) fn set_address_candidate(&mut self, member: MemberId, can_hold: bool) {
        self.send_input(self.index_of(member), Input::CanHoldAddress(can_hold));
    }

    pub(crate) fn set_closed_ports(&mut self, member: MemberId, count: u32) {
        self.send_input(self.index_of(member), Input::ClosedPorts(count));
    }

    /// Makes a member's interface follow its lease. The address outlasts a crash and a pause.
    pub(super) fn follow_address_lease(&mut self, m: usize, had_lease: bool) {
        let Some(lease) = self.members[m]
            .plane()
            .and_then(ControlPlane::address_lease)
        else {
            if had_lease {
                self.members[m].address_expires = self.now.mono;
            }
            return;
        };
        let delay = if self.has_mutation(Mutation::AddressOutlivesProcess) {
            Duration::from_hours(1)
        } else {
            REMOVAL_DELAY_MAX
        };
        self.members[m].address_expires = lease.until + delay;
        self.totals.add(Class::AddressLeases, u64::from(!had_lease));
        if let Err(broken) = one_address::check(&self.address_holders()) {
            panic!("{broken}");
        }
    }
}
