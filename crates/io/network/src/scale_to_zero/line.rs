//! The order of a member's held connections. The limits of [`super::hold`] bound their number.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::ObjectKey;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::dialer::{Protocol, ServicePort, Via};

/// What the connections of one line have in common. They can use the same endpoints, so the first
/// keeps nobody waiting who could go on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Destination {
    service: ObjectKey,
    port: u16,
    protocol: Protocol,
    via: Via,
}

/// A connection's rank. It goes by arrival, because a connection may first spend seconds on an
/// attempt that fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    arrival: Instant,
    /// Orders the connections of one instant.
    number: u64,
}

#[derive(Debug, Default)]
pub(super) struct Lines(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    lines: BTreeMap<Destination, BTreeMap<Ticket, Arc<Notify>>>,
    issued: u64,
}

impl Lines {
    pub(super) fn join(&self, to: &ServicePort, arrival: Instant) -> Place<'_> {
        let destination = Destination {
            service: to.service.clone(),
            port: to.port,
            protocol: to.protocol,
            via: to.via.clone(),
        };
        let mut state = self.0.lock();
        state.issued += 1;
        let number = state.issued;
        let ticket = Ticket { arrival, number };
        let line = state.lines.entry(destination.clone()).or_default();
        let turn = Arc::clone(line.entry(ticket).or_default());
        Place {
            lines: self,
            destination,
            ticket,
            turn,
        }
    }
}

/// A connection's place in a line, until this is dropped.
#[derive(Debug)]
pub(super) struct Place<'a> {
    lines: &'a Lines,
    destination: Destination,
    ticket: Ticket,
    turn: Arc<Notify>,
}

impl Place<'_> {
    pub(super) fn is_first(&self) -> bool {
        let state = self.lines.0.lock();
        state.lines[&self.destination].keys().next() == Some(&self.ticket)
    }

    /// Completes when this place may have become the first.
    pub(super) async fn moved_up(&self) {
        self.turn.notified().await;
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let lines = &mut self.lines.0.lock().lines;
        let Some(line) = lines.get_mut(&self.destination) else {
            return;
        };
        line.remove(&self.ticket);
        match line.values().next() {
            Some(first) => first.notify_one(),
            None => _ = lines.remove(&self.destination),
        }
    }
}
