//! A model of the datagrams that are on their way in one direction of a flow.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::Instant;
use coracle_runtime::activity::Transport;

use super::rules::{Packet, Route, Rules};

/// The most datagrams in flight. Further ones are dropped, as by a full queue in a router.
const IN_FLIGHT_MAX: usize = 1_024;
/// The same limit for their bytes.
const IN_FLIGHT_BYTES_MAX: usize = 1 << 20;
/// How long a datagram waits to be overtaken. Without a later one, it is only late.
const OVERTAKE_WAIT: Duration = Duration::from_secs(2);

/// The position of a datagram in the order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Arrival {
    due: Instant,
    /// Keeps the order of datagrams that are due at the same instant.
    number: u64,
}

#[derive(Clone, Debug)]
struct Datagram {
    bytes: Bytes,
    sent: Instant,
}

impl Datagram {
    fn arriving(&self, now: Instant) -> Packet<'_> {
        Packet {
            transport: Transport::Udp,
            connection: None,
            bytes: &self.bytes,
            time_in_flight: now.saturating_since(self.sent),
            is_lost: false,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct InFlight {
    datagrams: BTreeMap<Arrival, Datagram>,
    bytes: usize,
    next_number: u64,
    /// The datagram that the next one overtakes, unless it has arrived by then.
    waiting: Option<Arrival>,
    /// Whether the receiver's socket is gone, as after a crash.
    pub(super) is_receiver_gone: bool,
}

impl InFlight {
    pub(super) fn send(&mut self, now: Instant, bytes: Bytes, route: Route<'_>, rules: &mut Rules) {
        let datagram = Datagram { bytes, sent: now };
        rules.report_sent(route);
        let fate = rules.fate(route);
        if fate.is_lost {
            let lost = Packet {
                is_lost: true,
                ..datagram.arriving(now)
            };
            rules.report(route, lost);
            return;
        }
        let due = now + rules.delay(route);
        let overtaken = self.waiting.take().and_then(|arrival| self.remove(arrival));
        match overtaken {
            // A datagram that overtakes another does not wait itself, or the order would be kept.
            Some(overtaken) => {
                self.insert(due, datagram.clone());
                self.insert(due, overtaken);
            }
            None if fate.is_overtaken => {
                self.waiting = self.insert(due + OVERTAKE_WAIT, datagram.clone());
            }
            None => {
                self.insert(due, datagram.clone());
            }
        }
        if fate.is_duplicated {
            self.insert(now + rules.delay(route), datagram);
        }
    }

    /// Removes the datagrams that are due, and returns those that arrive.
    pub(super) fn receive(&mut self, now: Instant, route: Route<'_>, rules: &Rules) -> Vec<Bytes> {
        let mut arrived = Vec::new();
        while let Some(&first) = self.datagrams.keys().next()
            && first.due <= now
            && let Some(datagram) = self.remove(first)
        {
            // A partition also catches what was sent before it began.
            let is_lost = rules.is_cut(route) || self.is_receiver_gone;
            let packet = Packet {
                is_lost,
                ..datagram.arriving(now)
            };
            rules.report(route, packet);
            if !is_lost {
                arrived.push(datagram.bytes);
            }
        }
        arrived
    }

    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        self.datagrams.keys().next().map(|arrival| arrival.due)
    }

    /// Returns `None` if there is no room for the datagram.
    fn insert(&mut self, due: Instant, datagram: Datagram) -> Option<Arrival> {
        let bytes = self.bytes + datagram.bytes.len();
        if self.datagrams.len() >= IN_FLIGHT_MAX || bytes > IN_FLIGHT_BYTES_MAX {
            return None;
        }
        let arrival = Arrival {
            due,
            number: self.next_number,
        };
        self.next_number += 1;
        self.bytes = bytes;
        self.datagrams.insert(arrival, datagram);
        Some(arrival)
    }

    fn remove(&mut self, arrival: Arrival) -> Option<Datagram> {
        let datagram = self.datagrams.remove(&arrival)?;
        self.bytes -= datagram.bytes.len();
        Some(datagram)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::rules::Side;
    use crate::faults::rules::tests::{path, rules};

    /// Sends datagrams from the pod `a` to the pod `b` at the first instant.
    fn sent(fault: &str, datagrams: impl Iterator<Item = Vec<u8>>) -> InFlight {
        let path = path();
        let route = path.route(Side::Client);
        let mut rules = rules(1, &[fault]);
        let mut in_flight = InFlight::default();
        for datagram in datagrams {
            in_flight.send(Instant::ZERO, datagram.into(), route, &mut rules);
        }
        in_flight
    }

    /// Returns the first byte of each datagram that arrives while these faults are active.
    fn received(mut in_flight: InFlight, faults: &[&str]) -> Vec<u8> {
        let later = Instant::ZERO + Duration::from_mins(1);
        let arrived = in_flight.receive(later, path().route(Side::Client), &rules(1, faults));
        assert_eq!(in_flight.bytes, 0);
        arrived.iter().map(|datagram| datagram[0]).collect()
    }

    #[test]
    fn what_is_on_its_way_to_a_socket_that_is_gone_is_lost() {
        let mut in_flight = sent("delay traffic from a to b by 1s", [vec![1]].into_iter());
        in_flight.is_receiver_gone = true;
        assert!(received(in_flight, &[]).is_empty());
    }

    fn numbers(fault: &str, count: u8) -> Vec<u8> {
        received(sent(fault, (0..count).map(|number| vec![number])), &[])
    }

    #[test]
    fn about_the_given_percentage_is_lost_and_the_rest_keeps_its_order() {
        let arrived = numbers("lose 30% of the datagrams from a to b", 200);
        assert!((115..165).contains(&arrived.len()), "{}", arrived.len());
        assert!(arrived.is_sorted());
    }

    #[test]
    fn a_duplicated_datagram_arrives_twice() {
        let arrived = numbers("duplicate 100% of the datagrams from a to b", 2);
        assert_eq!(arrived, [0, 0, 1, 1]);
    }

    #[test]
    fn a_reordered_datagram_follows_the_next_one_or_is_only_late() {
        let arrived = numbers("reorder 100% of the datagrams from a to b", 5);
        assert_eq!(arrived, [1, 0, 3, 2, 4]);
    }

    #[test]
    fn a_partition_loses_what_is_sent_or_due_during_it() {
        assert!(numbers("partition a from b", 2).is_empty());
        let in_flight = sent("delay traffic from a to b by 1s", [vec![0]].into_iter());
        assert!(received(in_flight, &["partition a from b"]).is_empty());
    }

    #[test]
    fn datagrams_beyond_the_limits_are_dropped() {
        let fault = "delay traffic from a to b by 1s";
        let small = sent(fault, std::iter::repeat_n(vec![0], 2 * IN_FLIGHT_MAX));
        assert_eq!(received(small, &[]).len(), IN_FLIGHT_MAX);
        let large = sent(fault, std::iter::repeat_n(vec![0; 32 << 10], 40));
        assert_eq!(received(large, &[]).len(), 32);
    }
}
