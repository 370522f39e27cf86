//! A model of one TCP connection: what is in flight, what has arrived, and how each end learns that
//! the connection is over.
//!
//! Bytes keep their order and are never lost one by one. Acknowledgments are not modeled, so one
//! direction keeps working while the other is cut.

use std::collections::VecDeque;
use std::time::Duration;

use coracle_base::Instant;
use coracle_runtime::activity::Transport;

use super::rules::{Packet, Path, Route, Rules, Side};

/// The bytes of one direction that may be in flight or unread before the sender has to wait.
const WINDOW_BYTES: usize = 64 << 10;
/// How long an end keeps sending something that does not get through, about as long as Linux.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_mins(15);
/// The chance of a reset at the first bytes of a request or of a response, where it hurts most.
const RESET_PERCENT_AT_TURN: u8 = 50;
/// The chance of a reset at any other bytes.
const RESET_PERCENT: u8 = 10;
/// The time between the pieces of a split segment, in which the receiver can read the first.
const PIECE_GAP: Duration = Duration::from_millis(4);

/// Why no more bytes arrive at an end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The other end has finished writing, and may still read.
    Finished,
    /// The client has closed its socket.
    Closed,
    /// The server has stopped between requests; see [`coracle_runtime::Drained`].
    Drained,
    Reset,
    TimedOut,
}

#[derive(Debug, PartialEq, Eq)]
enum Payload {
    Data(Vec<u8>),
    End(Ending),
}

#[derive(Debug)]
struct Segment {
    payload: Payload,
    /// The earliest arrival, which the next call of [`Connection::advance`] chooses.
    due: Option<Instant>,
    /// The time of that call.
    sent: Option<Instant>,
    /// Whether this is the second piece of a segment, which is not split again.
    is_rest: bool,
}

impl Segment {
    /// Returns `None` if the segment has no data.
    fn arriving(&self, now: Instant, connection: u64) -> Option<Packet<'_>> {
        let Payload::Data(bytes) = &self.payload else {
            return None;
        };
        Some(Packet {
            transport: Transport::Tcp,
            connection: Some(connection),
            bytes,
            time_in_flight: now.saturating_since(self.sent.unwrap_or(now)),
            is_lost: false,
        })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Open,
    /// The socket is gone, and its machine answers with a reset.
    Closed,
    /// The socket's machine has no power, and answers nothing.
    Down,
}

/// One end of a connection.
#[derive(Debug, Default)]
struct Socket {
    state: State,
    /// What this end has sent, and has not arrived yet.
    in_flight: VecDeque<Segment>,
    in_flight_bytes: usize,
    /// What will never arrive, until [`Connection::advance`] has reported it.
    lost: VecDeque<Segment>,
    /// Since when the first segment in flight has been due without getting through.
    stalled_since: Option<Instant>,
    /// Whether nothing from this end will ever get through.
    is_silenced: bool,
    /// Whether this end has sent its last byte and said so.
    has_finished: bool,
    /// What has arrived at this end, and has not been read yet.
    arrived: VecDeque<u8>,
    /// What follows those bytes.
    ending: Option<Ending>,
}

impl Socket {
    fn push(&mut self, payload: Payload) {
        self.in_flight.push_back(Segment {
            payload,
            due: None,
            sent: None,
            is_rest: false,
        });
    }

    fn push_reset(&mut self) {
        let reset = Payload::End(Ending::Reset);
        let last = self.in_flight.back();
        if last.is_none_or(|last| last.payload != reset) {
            self.push(reset);
        }
    }

    fn first_due(&self) -> Option<Instant> {
        self.in_flight.front()?.due
    }

    /// Takes the first segment in flight, or only a piece of it if a fault says so.
    fn pop(&mut self, now: Instant, route: Route<'_>, rules: &mut Rules) -> Option<Segment> {
        let mut segment = self.in_flight.pop_front()?;
        if let Payload::Data(bytes) = &mut segment.payload {
            if !segment.is_rest
                && let Some(length) = rules.split(route, bytes.len())
            {
                self.in_flight.push_front(Segment {
                    payload: Payload::Data(bytes.split_off(length)),
                    due: Some(now + PIECE_GAP),
                    sent: segment.sent,
                    is_rest: true,
                });
            }
            self.in_flight_bytes -= bytes.len();
        }
        self.stalled_since = None;
        Some(segment)
    }

    /// Loses everything in flight, including the news that this end has finished.
    fn stop(&mut self, state: State) {
        self.state = state;
        self.lost.append(&mut self.in_flight);
        self.in_flight_bytes = 0;
        self.stalled_since = None;
        self.has_finished = false;
    }

    /// Breaks this end. Its program can still read what has arrived.
    fn fail(&mut self, ending: Ending) {
        self.stop(State::Closed);
        self.ending.get_or_insert(ending);
    }

    /// Records that the first segment does not get through. Returns whether this end gives up.
    fn stall(&mut self, now: Instant) -> bool {
        let since = *self.stalled_since.get_or_insert(now);
        let gives_up = now >= since + RETRANSMISSION_TIMEOUT;
        if gives_up {
            self.fail(Ending::TimedOut);
        }
        gives_up
    }

    fn receive(&mut self, payload: Payload) {
        let is_open = self.state == State::Open;
        match payload {
            Payload::Data(bytes) if is_open => self.arrived.extend(bytes),
            Payload::End(Ending::Reset) if is_open => self.fail(Ending::Reset),
            Payload::End(ending) if is_open => self.ending = Some(ending),
            // Nothing answers a reset.
            Payload::End(Ending::Reset) => {}
            // An end that has closed in good order expects the other one to do the same.
            Payload::End(_) if self.has_finished => {}
            Payload::Data(_) | Payload::End(_) => self.push_reset(),
        }
    }

    fn next_wakeup(&self) -> Option<Instant> {
        match self.stalled_since {
            Some(since) => Some(since + RETRANSMISSION_TIMEOUT),
            None => self.first_due(),
        }
    }
}

/// Both ends of a connection. After any change, call [`Self::advance`] until it returns `false`.
#[derive(Debug, Default)]
pub(super) struct Connection {
    client: Socket,
    server: Socket,
    /// Whose bytes arrived last.
    last_sender: Option<Side>,
    /// Identifies it in reports, from the first call of [`Self::advance`].
    number: Option<u64>,
}

impl Connection {
    fn socket(&self, side: Side) -> &Socket {
        match side {
            Side::Client => &self.client,
            Side::Server => &self.server,
        }
    }

    fn socket_mut(&mut self, side: Side) -> &mut Socket {
        match side {
            Side::Client => &mut self.client,
            Side::Server => &mut self.server,
        }
    }

    /// Returns how many bytes an end may send now, or `None` if it never may again.
    pub(super) fn room(&self, sender: Side) -> Option<usize> {
        let socket = self.socket(sender);
        if socket.state == State::Closed || socket.has_finished {
            return None;
        }
        let receiver = self.socket(sender.other());
        // The unread bytes of a broken end must not keep the sender from provoking a reset.
        let unread = if receiver.state == State::Open {
            receiver.arrived.len()
        } else {
            0
        };
        Some(WINDOW_BYTES.saturating_sub(socket.in_flight_bytes + unread))
    }

    /// Sends bytes for which there is [room](Self::room).
    pub(super) fn send(&mut self, sender: Side, bytes: &[u8]) {
        let socket = self.socket_mut(sender);
        if socket.state == State::Open && !bytes.is_empty() {
            socket.in_flight_bytes += bytes.len();
            socket.push(Payload::Data(bytes.to_vec()));
        }
    }

    /// Tells the other end that no more bytes follow.
    pub(super) fn finish(&mut self, sender: Side, ending: Ending) {
        let socket = self.socket_mut(sender);
        if socket.state == State::Open && !socket.has_finished {
            socket.push(Payload::End(ending));
        }
        socket.has_finished = true;
    }

    /// Closes the client's socket. What it has sent is still delivered.
    pub(super) fn close_client(&mut self) {
        let client = &mut self.client;
        if client.state == State::Open {
            client.push(Payload::End(Ending::Closed));
            client.state = State::Closed;
            client.has_finished = true;
        }
        client.arrived.clear();
    }

    /// Discards what has arrived at the server, whose program has closed its socket. The client
    /// gets a reset, but only after all that the server has sent.
    pub(super) fn reject_arrived(&mut self) {
        let server = &mut self.server;
        server.arrived.clear();
        if server.state == State::Open && server.has_finished {
            server.state = State::Closed;
            server.push_reset();
        }
    }

    /// Returns the first of the bytes that an end can read. This is only empty if there are none.
    pub(super) fn arrived(&self, receiver: Side) -> &[u8] {
        self.socket(receiver).arrived.as_slices().0
    }

    /// Records that an end has read this many of the [arrived](Self::arrived) bytes.
    pub(super) fn consume(&mut self, receiver: Side, count: usize) {
        self.socket_mut(receiver).arrived.drain(..count);
    }

    /// Returns what follows the arrived bytes, once it is known.
    pub(super) fn ending(&self, receiver: Side) -> Option<Ending> {
        self.socket(receiver).ending
    }

    pub(super) fn is_down(&self, side: Side) -> bool {
        self.socket(side).state == State::Down
    }

    /// Returns whether the connection has no more use for the server's program.
    pub(super) fn is_over_for_server(&self) -> bool {
        let Self { client, server, .. } = self;
        match server.state {
            State::Closed => true,
            // The program must not notice anything before it is killed.
            State::Down => server.has_finished,
            State::Open => {
                let is_client_gone = client.state != State::Open && client.in_flight.is_empty();
                let has_said_all = server.has_finished && server.in_flight.is_empty();
                let is_closed = server.ending == Some(Ending::Closed);
                server.arrived.is_empty() && (is_closed || (is_client_gone && has_said_all))
            }
        }
    }

    /// Breaks both ends at once, and loses what is in flight.
    pub(super) fn reset(&mut self) {
        for side in Side::BOTH {
            if !self.is_down(side) {
                self.socket_mut(side).fail(Ending::Reset);
            }
        }
    }

    pub(super) fn silence(&mut self, sender: Side) {
        self.socket_mut(sender).is_silenced = true;
    }

    pub(super) fn crash(&mut self, side: Side) {
        let socket = self.socket_mut(side);
        socket.stop(State::Down);
        socket.arrived.clear();
    }

    /// Records that the machine of a crashed end is back, without the socket.
    pub(super) fn restart(&mut self, side: Side) {
        self.socket_mut(side).fail(Ending::Reset);
    }

    /// Delivers what is due. Returns whether anything has changed for either end.
    pub(super) fn advance(&mut self, now: Instant, path: &Path, rules: &mut Rules) -> bool {
        let mut has_changed = false;
        for sender in Side::BOTH {
            has_changed |= self.transmit(sender, now, path, rules);
        }
        has_changed
    }

    /// Returns when [`Self::advance`] has work again, unless the rules change first.
    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        let wakeups = [self.client.next_wakeup(), self.server.next_wakeup()];
        wakeups.into_iter().flatten().min()
    }

    fn transmit(&mut self, sender: Side, now: Instant, path: &Path, rules: &mut Rules) -> bool {
        let route = path.route(sender);
        let number = *self
            .number
            .get_or_insert_with(|| rules.next_connection_number());
        for segment in self.socket_mut(sender).lost.drain(..) {
            if let Some(mut packet) = segment.arriving(now, number) {
                packet.is_lost = true;
                rules.report(route, packet);
            }
        }
        let newest_first = self.socket_mut(sender).in_flight.iter_mut().rev();
        for segment in newest_first.take_while(|segment| segment.due.is_none()) {
            segment.due = Some(now + rules.delay(route));
            segment.sent = Some(now);
            if matches!(segment.payload, Payload::Data(_)) {
                rules.report_sent(route);
            }
        }
        let mut has_changed = false;
        // Only the first segment can arrive, so jitter never changes the order.
        while let Some(due) = self.socket(sender).first_due()
            && due <= now
        {
            let is_silenced = self.socket(sender).is_silenced;
            if is_silenced || self.is_down(sender.other()) || rules.is_cut(route) {
                return self.socket_mut(sender).stall(now) || has_changed;
            }
            let Some(segment) = self.socket_mut(sender).pop(now, route, rules) else {
                break;
            };
            has_changed = true;
            if rules.resets(path) && rules.happens(self.reset_percent(sender, &segment.payload)) {
                self.socket_mut(sender).lost.push_back(segment);
                self.reset();
                break;
            }
            if let Some(mut packet) = segment.arriving(now, number) {
                // No program reads what arrives for a socket that is gone, as after a crash.
                packet.is_lost = self.socket(sender.other()).state != State::Open;
                rules.report(route, packet);
                self.last_sender = Some(sender);
            }
            self.socket_mut(sender.other()).receive(segment.payload);
        }
        has_changed
    }

    /// Returns the chance that a reset arrives instead of a payload, while a fault causes resets.
    fn reset_percent(&self, sender: Side, payload: &Payload) -> u8 {
        match (payload, sender) {
            (Payload::Data(_), _) if self.last_sender == Some(sender) => RESET_PERCENT,
            (Payload::Data(_), _) => RESET_PERCENT_AT_TURN,
            // The client may be waiting for its response.
            (Payload::End(_), Side::Client) => 0,
            // This is the last opportunity.
            (Payload::End(_), Side::Server) => 100,
        }
    }
}

#[cfg(test)]
mod tests;
