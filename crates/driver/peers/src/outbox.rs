//! The [outbox of a connection](link::Outbox), with the clock that it needs.

use coracle_raft::link::{self, Fragment, Parts, Traffic};
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct Outbox {
    machine: link::Outbox,
    opened: Instant,
}

impl Outbox {
    pub(crate) fn new() -> Self {
        Self {
            machine: link::Outbox::default(),
            opened: Instant::now(),
        }
    }

    pub(crate) fn push(&mut self, group: &str, traffic: Traffic, message: Parts) -> bool {
        self.machine.push(group, traffic, message)
    }

    pub(crate) fn pop(&mut self) -> Option<Fragment> {
        self.machine.pop(self.now())
    }

    pub(crate) fn acknowledge(&mut self) {
        self.machine.acknowledge(self.now());
    }

    fn now(&self) -> coracle_base::Instant {
        coracle_base::Instant::ZERO + self.opened.elapsed()
    }
}
