//! Lets the kernel carry the connections for which the Dialer has chosen a container on the client's
//! bridge.
//!
//! Such a connection is one entry in the kernel's connection tracking, which is created while the
//! queue holds its SYN. The entry needs neither the table nor this process, and the kernel removes
//! it after the connection has closed. This module runs wherever the queue is read, so a helper
//! needs no further round trip.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddrV4;

use serde::{Deserialize, Serialize};

use super::queue::{Syn, Verdict};
use super::source::Silent;
use super::tracking::Tracking;

/// How many connections are remembered, to tell a retransmitted SYN from that of a new connection.
const RECENT_MAX: usize = 8_192;

/// A SYN on its way to the Dialer.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Question {
    pub(super) syn: Syn,
    /// Whether the verdict may be [`Verdict::Forward`].
    pub(super) may_forward: bool,
}

/// What all SYNs of one connection have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Attempt {
    from: SocketAddrV4,
    to: SocketAddrV4,
    sequence: u32,
}

impl From<Syn> for Attempt {
    fn from(syn: Syn) -> Self {
        Self {
            from: syn.from,
            to: syn.to,
            sequence: syn.sequence,
        }
    }
}

/// Who carries a connection's bytes, as far as that is decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Carrier {
    Process,
    Kernel,
}

/// Keeps the kernel's entries in line with the verdicts.
#[derive(Debug)]
pub(super) struct Forwarding {
    tracking: Tracking,
    recent: BTreeMap<Attempt, Carrier>,
    /// The keys of `recent`, oldest first.
    order: VecDeque<Attempt>,
    silent: Silent,
}

impl Forwarding {
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self {
            tracking: Tracking::open()?,
            recent: BTreeMap::new(),
            order: VecDeque::new(),
            silent: Silent::default(),
        })
    }

    /// Prepares a SYN for its verdict. Returns `None` if the endpoint has already answered an
    /// earlier copy of it.
    pub(super) fn ask(&mut self, syn: Syn) -> Option<Question> {
        let Syn { from, to, .. } = syn;
        let attempt = Attempt::from(syn);
        let may_forward = match self.recent.get(&attempt).copied() {
            None => {
                // The entry of an earlier connection between these ports would overrule the
                // verdict.
                self.tracking.forget(from, to);
                self.remember(attempt);
                !self.silent.has(*from.ip(), to)
            }
            Some(Carrier::Process) => false,
            Some(Carrier::Kernel) if self.tracking.is_answered(from, to) => return None,
            // A firewall probably drops what crosses the bridge, so the process takes over.
            Some(Carrier::Kernel) => {
                self.tracking.forget(from, to);
                self.recent.insert(attempt, Carrier::Process);
                self.silent.add(*from.ip(), to);
                false
            }
        };
        Some(Question { syn, may_forward })
    }

    /// Creates the entry that a verdict needs. Returns the verdict for the queue.
    pub(super) fn apply(&mut self, syn: Syn, verdict: Verdict) -> Verdict {
        let Syn { from, to, .. } = syn;
        let carrier = self.recent.get_mut(&Attempt::from(syn));
        match (carrier, verdict) {
            // An earlier copy of the SYN was forwarded while this one waited.
            (Some(Carrier::Kernel), _) => Verdict::Drop,
            (carrier, Verdict::Forward(route)) => {
                if let Err(error) = self.tracking.forward(from, to, route) {
                    tracing::debug!(%from, %to, %error, "the kernel cannot carry a connection");
                    self.silent.add(*from.ip(), to);
                    return Verdict::Accept;
                }
                if let Some(carrier) = carrier {
                    *carrier = Carrier::Kernel;
                }
                verdict
            }
            _ => verdict,
        }
    }

    fn remember(&mut self, attempt: Attempt) {
        if self.order.len() >= RECENT_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.recent.remove(&oldest);
        }
        self.order.push_back(attempt);
        self.recent.insert(attempt, Carrier::Process);
    }
}
