//! Takes the place of a node's other volumes, which leave its copy a changing amount of memory.

use coracle_volume::copy::{Allowance, Input};

use super::{Checked, World};

/// From less than one change to more than a copy ever holds.
const MEMORY_BYTES: [usize; 5] = [100, 1500, 4000, 12_000, usize::MAX];

impl World {
    pub(super) fn vary_allowance(&mut self, node: usize) -> Checked {
        if !self.plan.is_scarce || self.nodes[node].running.is_none() || !self.one_in(6) {
            return Ok(());
        }
        let allowance = Allowance {
            memory_bytes: self.pick(&MEMORY_BYTES).expect("there are sizes"),
            is_disk_short: self.now < self.nodes[node].blocks_full_until,
        };
        if allowance.is_disk_short {
            self.totals.count("short disks");
        }
        if self.running(node).copy.memory_bytes() > allowance.memory_bytes {
            self.totals.count("exceeded allowances");
        }
        self.running(node).copy.allow(allowance);
        self.step(node, Input::Tick)
    }
}
