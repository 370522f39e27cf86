//! The order in which a busy control plane takes its inputs.
//!
//! Raft's timeouts assume that a peer's message never waits behind thousands of proposals. So a
//! driver keeps two queues.

use crate::Input;

/// The queue in which an input waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Events from other members and from the disk.
    Urgent,
    /// Everything that clients, controllers and nodes cause.
    Ordinary,
}

impl Input {
    /// The queue in which this input waits.
    pub fn priority(&self) -> Priority {
        match self {
            Self::Peer(..)
            | Self::Unreachable(_)
            | Self::Gone(_)
            | Self::LinksChanged
            | Self::SnapshotReceived { .. }
            | Self::Persisted(_)
            | Self::Reserve(_)
            | Self::SnapshotSaved { .. }
            | Self::SnapshotFailed => Priority::Urgent,
            _ => Priority::Ordinary,
        }
    }
}

/// Lets the two queues take turns, so that neither starves the other.
#[derive(Debug, Default)]
pub struct InboxOrder {
    urgent_first: bool,
}

impl InboxOrder {
    /// The next input, if one waits. `pop` takes the oldest input of a queue.
    pub fn next<T>(&mut self, pop: impl FnMut(Priority) -> Option<T>) -> Option<T> {
        self.urgent_first = !self.urgent_first;
        let order = if self.urgent_first {
            [Priority::Urgent, Priority::Ordinary]
        } else {
            [Priority::Ordinary, Priority::Urgent]
        };
        order.into_iter().find_map(pop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_urgent_message_overtakes_a_backlog_without_starving_it() {
        let mut order = InboxOrder::default();
        let mut urgent = "AB".chars();
        let mut ordinary = "abcd".chars();
        let pop = || {
            order.next(|queue| {
                if queue == Priority::Urgent {
                    urgent.next()
                } else {
                    ordinary.next()
                }
            })
        };
        assert_eq!(std::iter::from_fn(pop).collect::<String>(), "AaBbcd");
    }
}
