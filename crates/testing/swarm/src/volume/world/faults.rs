//! The faults. Those that destroy data happen only while another copy has it.

use std::time::Duration;

use coracle_base::{Instant, Rng};
use coracle_volume::Block;
use coracle_volume::copy::Input;

use super::{Checked, Event, NODES, Phase, World, node_named};

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Kill,
    Shutdown,
    PowerCut,
    /// All nodes lose power at once.
    Blackout,
    Pause,
    ClockJump,
    Isolation,
    OneWayCut,
    UnreliableNetwork,
    StaleView,
    FullDisk,
    HungDisk,
    /// The files of a copy are put back to an earlier state.
    PutBack,
    DamagedBlock,
    LostDisk,
    /// All copies but one are lost.
    Disaster,
    Join,
    Leave,
    /// A member is removed without notice.
    Removal,
    PodMove,
    /// The operator revives a volume whose majority may only be away.
    Revival,
}

impl Fault {
    const ALL: [Self; 21] = [
        Self::Kill,
        Self::Shutdown,
        Self::PowerCut,
        Self::Blackout,
        Self::Pause,
        Self::ClockJump,
        Self::Isolation,
        Self::OneWayCut,
        Self::UnreliableNetwork,
        Self::StaleView,
        Self::FullDisk,
        Self::HungDisk,
        Self::PutBack,
        Self::DamagedBlock,
        Self::LostDisk,
        Self::Disaster,
        Self::Join,
        Self::Leave,
        Self::Removal,
        Self::PodMove,
        Self::Revival,
    ];

    /// The kinds of fault in one run.
    pub(super) fn draw_kinds(rng: &mut Rng) -> Vec<Self> {
        let odds = 2 + rng.below(3);
        let kinds = Self::ALL.into_iter().filter(|_| rng.below(odds) == 0);
        let mut kinds: Vec<Self> = kinds.chain([Self::PodMove]).collect();
        // Some clusters stay at one or two members.
        kinds.extend((rng.below(3) > 0).then_some(Self::Join));
        kinds
    }
}

impl World {
    pub(super) fn next_fault(&mut self) -> Checked {
        if self.plan.faults_end <= self.now {
            self.note("the faults end".to_owned());
            self.phase = Phase::Healing;
            return Ok(());
        }
        let delay = self.millis(2500);
        self.schedule(delay, Event::Fault);
        let members: Vec<usize> = self.control.members.keys().copied().collect();
        let writer = self.control.placement().writer_node().map(node_named);
        let writer = writer.filter(|writer| members.contains(writer) && self.one_in(3));
        let node = writer.or(self.pick(&members)).expect("a member remains");
        let fault = self
            .pick(&self.plan.faults.clone())
            .expect("there are faults");
        let longest = if self.one_in(3) { 15_000 } else { 3000 };
        let duration = self.millis(longest);
        let until = self.plan.faults_end.min(self.now + duration);
        self.note(format!("{fault:?} of {} for {duration:?}", NODES[node]));
        self.totals.count("faults");
        self.take_backups();
        self.inject(fault, node, until)
    }

    fn inject(&mut self, fault: Fault, node: usize, until: Instant) -> Checked {
        match fault {
            Fault::Kill => self.stop(node, until),
            Fault::Shutdown if self.is_awake(node) => {
                self.step(node, Input::Stop)?;
                self.control.publish(node, self.nodes[node].report.as_ref());
                self.stop(node, until);
            }
            Fault::PowerCut => self.cut_power(node, until),
            Fault::Blackout => {
                for node in 0..NODES.len() {
                    let until = until.min(self.now + self.millis(2000));
                    self.cut_power(node, until);
                }
            }
            Fault::Pause => self.nodes[node].paused_until = until,
            Fault::ClockJump => {
                let jump = self.millis(100_000);
                self.nodes[node].skew += jump;
                self.set_timer(node);
            }
            Fault::Isolation => {
                for other in 0..NODES.len() {
                    self.network.cut_until.insert((node, other), until);
                    self.network.cut_until.insert((other, node), until);
                }
                if self.one_in(2) {
                    self.nodes[node].stale_until = until;
                }
            }
            Fault::OneWayCut => {
                let is_outward = self.one_in(2);
                for other in 0..NODES.len() {
                    let link = if is_outward {
                        (node, other)
                    } else {
                        (other, node)
                    };
                    if !self.one_in(3) {
                        self.network.cut_until.insert(link, until);
                    }
                }
            }
            Fault::UnreliableNetwork => self.network.unreliable_until = until,
            Fault::StaleView => self.nodes[node].stale_until = until,
            Fault::FullDisk => {
                self.nodes[node].blocks_full_until = until;
                if self.one_in(2) {
                    self.nodes[node].log_full_until = until;
                }
            }
            Fault::HungDisk => self.nodes[node].log_hangs_until = until,
            Fault::Join => {
                if let Some(new) = (0..NODES.len()).find(|new| !self.control.is_member(*new)) {
                    self.control.members.entry(new).or_default().joined = self.clock(new).wall;
                }
            }
            Fault::PodMove => self.control.pod = Some(node),
            Fault::Revival if !self.has_damage() && self.control.placement().epoch > 0 => {
                self.revive();
            }
            Fault::LostDisk if self.control.placement().epoch == 0 => self.lose_disk(node),
            _ if self.is_redundant() => self.destroy(fault, node),
            _ => {}
        }
        Ok(())
    }

    fn destroy(&mut self, fault: Fault, node: usize) {
        let copies = &self.control.placement().copies;
        let holders: Vec<usize> = copies.iter().map(|copy| node_named(&copy.node)).collect();
        let placement = self.control.placement();
        let copy = placement.copy_on(NODES[node]);
        let is_primary = copy.is_some_and(|copy| placement.primary == Some(copy.id));
        // One of two voters is no minority, but a copy without a vote is never needed.
        let is_needed = (holders.len() == 2 || placement.primary.is_some())
            && copy.is_some_and(|copy| placement.should_vote(copy.id));
        match fault {
            // No other copy is sure to have the primary's data.
            Fault::DamagedBlock if is_primary => return,
            Fault::PutBack => self.put_back(node),
            Fault::DamagedBlock => return self.damage_blocks(node),
            Fault::LostDisk => self.lose_disk(node),
            Fault::Removal => {
                self.lose_disk(node);
                self.remove_member(node);
            }
            Fault::Disaster => {
                let survivor = self.pick(&holders);
                for holder in holders.iter().filter(|holder| Some(**holder) != survivor) {
                    self.lose_disk(*holder);
                }
                self.control.may_revive = true;
            }
            Fault::Leave => {
                self.totals.count("departures");
                return self.control.members.entry(node).or_default().is_leaving = true;
            }
            _ => return,
        }
        self.control.may_revive |= is_needed;
    }

    fn damage_blocks(&mut self, node: usize) {
        for disk in self.nodes[node].disks.values_mut() {
            let blocks = disk.blocks.keys().copied();
            let chosen: Vec<Block> = blocks.filter(|_| self.rng.below(3) == 0).collect();
            for block in chosen {
                self.totals.count("damaged blocks");
                disk.damage(block);
            }
        }
    }

    /// The node may come back with any earlier view of the placement.
    fn stop(&mut self, node: usize, until: Instant) {
        self.kill(node);
        let rewinds = self.one_in(3);
        let state = &mut self.nodes[node];
        state.down_until = until;
        if rewinds {
            let view = self.rng.below(state.view as u64 + 1) as usize;
            state.view = view.max(state.view_min);
            state.stale_until = self.plan.faults_end.min(until + Duration::from_secs(2));
        }
    }

    fn cut_power(&mut self, node: usize, until: Instant) {
        self.stop(node, until);
        for disk in self.nodes[node].disks.values_mut() {
            disk.cut_power(&mut self.rng);
        }
    }

    fn lose_disk(&mut self, node: usize) {
        self.stop(node, self.now);
        for identity in std::mem::take(&mut self.nodes[node].disks).into_keys() {
            self.totals.count("lost copies");
            self.control.destroyed.insert(identity);
        }
    }

    pub(super) fn has_damage(&self) -> bool {
        let mut disks = self.nodes.iter().flat_map(|node| node.disks.values());
        disks.any(|disk| !disk.damaged.is_empty())
    }

    /// Whether the volume has several intact copies in its group, and none is about to go.
    fn is_redundant(&self) -> bool {
        self.control.placement().copies.len() > 1
            && self.control.placement().epoch > 0
            && self.is_group_complete()
            && !self.has_damage()
            && !self.control.has_destroyed_copy()
            && self
                .control
                .members
                .values()
                .all(|member| !member.is_leaving)
    }
}
