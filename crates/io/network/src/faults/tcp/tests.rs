use std::collections::BTreeSet;

use coracle_runtime::FaultId;

use super::*;
use crate::faults::rules::Side::{Client, Server};
use crate::faults::rules::tests::{path, rules};

const MILLISECOND: Duration = Duration::from_millis(1);

/// A connection from the pod `a` to the pod `b`.
struct World {
    connection: Connection,
    rules: Rules,
    now: Instant,
}

impl World {
    fn new(seed: u64, faults: &[&str]) -> Self {
        Self {
            connection: Connection::default(),
            rules: rules(seed, faults),
            now: Instant::ZERO,
        }
    }

    fn settle(&mut self) {
        while self.connection.advance(self.now, &path(), &mut self.rules) {}
    }

    fn wait(&mut self, duration: Duration) {
        self.settle();
        self.now = self.now + duration;
        self.settle();
    }

    fn send(&mut self, sender: Side, text: &str) {
        self.connection.send(sender, text.as_bytes());
        self.settle();
    }

    fn read(&mut self, receiver: Side) -> String {
        let arrived = self.connection.socket_mut(receiver).arrived.drain(..);
        String::from_utf8(arrived.collect()).unwrap()
    }
}

#[test]
fn bytes_arrive_late_and_in_order_whatever_the_jitter() {
    let mut world = World::new(1, &["delay traffic from a to b by 10ms to 50ms"]);
    for text in ["a", "b", "c", "d", "e", "f"] {
        world.send(Client, text);
    }
    assert!(world.connection.next_wakeup() >= Some(Instant::ZERO + 10 * MILLISECOND));
    world.wait(9 * MILLISECOND);
    assert_eq!(world.read(Server), "");
    world.wait(41 * MILLISECOND);
    assert_eq!(world.read(Server), "abcdef");
    assert_eq!(world.connection.next_wakeup(), None);
}

#[test]
fn a_partition_holds_back_what_is_in_flight_and_the_close_until_it_heals() {
    let mut world = World::new(1, &["delay traffic from a to b by 10ms"]);
    world.send(Client, "last words");
    world.connection.close_client();
    let partition = "partition a from b".parse().unwrap();
    world.rules.add(FaultId(1), partition);
    world.wait(Duration::from_mins(1));
    assert_eq!(world.read(Server), "");
    assert!(!world.connection.is_over_for_server());

    world.rules.remove(FaultId(1));
    world.settle();
    assert_eq!(world.read(Server), "last words");
    assert_eq!(world.connection.ending(Server), Some(Ending::Closed));
    assert!(world.connection.is_over_for_server());
}

#[test]
fn a_sender_has_no_room_while_a_window_is_in_flight_or_unread() {
    let mut world = World::new(1, &["partition a from b"]);
    world.send(Client, &"x".repeat(WINDOW_BYTES));
    assert_eq!(world.connection.room(Client), Some(0));
    world.rules.remove(FaultId(0));
    world.settle();
    assert_eq!(world.connection.room(Client), Some(0));
    world.connection.consume(Server, 10);
    assert_eq!(world.connection.room(Client), Some(10));
}

#[test]
fn only_an_end_that_sends_into_silence_times_out() {
    let mut world = World::new(1, &[]);
    world.connection.silence(Client);
    world.send(Client, "anyone there?");
    let deadline = Instant::ZERO + RETRANSMISSION_TIMEOUT;
    assert_eq!(world.connection.next_wakeup(), Some(deadline));
    world.wait(RETRANSMISSION_TIMEOUT);
    assert_eq!(world.connection.ending(Client), Some(Ending::TimedOut));
    assert_eq!(world.connection.room(Client), None);
    assert_eq!(world.connection.ending(Server), None);
}

#[test]
fn a_crashed_end_is_silent_and_answers_with_a_reset_after_its_restart() {
    for crashed in Side::BOTH {
        let survivor = crashed.other();
        let mut world = World::new(1, &[]);
        world.connection.crash(crashed);
        world.send(crashed, "too late");
        world.connection.finish(crashed, Ending::Finished);
        world.send(survivor, "hello?");
        world.wait(Duration::from_mins(1));
        assert_eq!(world.read(survivor), "");
        assert_eq!(world.connection.ending(survivor), None);

        world.connection.restart(crashed);
        world.settle();
        assert_eq!(world.connection.ending(survivor), Some(Ending::Reset));
    }
}

#[test]
fn a_client_reads_the_whole_response_of_a_server_that_rejects_its_bytes() {
    let mut world = World::new(1, &["delay traffic between a and b by 1ms"]);
    world.send(Client, "a long request");
    world.wait(MILLISECOND);
    world.send(Server, "too long");
    world.connection.finish(Server, Ending::Finished);
    world.connection.reject_arrived();
    world.wait(MILLISECOND);
    assert_eq!(world.read(Client), "too long");
    assert_eq!(world.connection.ending(Client), Some(Ending::Finished));
    assert_eq!(world.connection.room(Client), None);
}

#[test]
fn a_new_connection_is_reset_before_between_or_after_request_and_response() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..64 {
        let mut world = World::new(seed, &["reset connections between a and b"]);
        world.send(Client, "request ");
        world.send(Server, "response");
        world.connection.finish(Server, Ending::Finished);
        world.settle();
        assert_eq!(world.connection.ending(Client), Some(Ending::Reset));
        let request = world.read(Server);
        outcomes.insert(request + &world.read(Client));
    }
    assert_eq!(
        Vec::from_iter(outcomes),
        ["", "request ", "request response"]
    );
}

#[test]
fn a_split_segment_arrives_in_two_pieces_and_before_the_close() {
    let mut world = World::new(1, &["split 100% of the segments from a to b"]);
    world.send(Client, "request");
    world.connection.close_client();
    world.settle();
    let first = world.read(Server);
    assert!((1..7).contains(&first.len()), "{first}");
    assert_eq!(world.connection.ending(Server), None);
    world.wait(PIECE_GAP);
    assert_eq!(first + &world.read(Server), "request");
    assert_eq!(world.connection.ending(Server), Some(Ending::Closed));
}
