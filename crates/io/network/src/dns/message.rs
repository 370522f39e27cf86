//! Parses DNS queries and encodes responses. This module does no lookups.

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Record};
use hickory_proto::serialize::binary::{BinEncodable as _, BinEncoder};

/// The largest UDP response for a client that does not advertise a buffer size (RFC 1035).
const UDP_MAX: u16 = 512;
/// The largest UDP answer that needs no fragmentation (DNS flag day 2020).
const UDP_EDNS_MAX: u16 = 1232;
/// The size of a DNS header. A shorter packet cannot be a query.
const HEADER_BYTES: usize = 12;

/// The transport that a query arrived on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// A valid query, with the details needed to encode its response.
#[derive(Clone, Debug)]
pub(crate) struct Question {
    pub(crate) query: Query,
    id: u16,
    recursion_desired: bool,
    has_edns: bool,
    bytes_max: u16,
}

/// The result of parsing a packet.
#[derive(Debug)]
pub(crate) enum Read {
    /// A valid query.
    Question(Box<Question>),
    /// An error response to send immediately.
    Reply(Vec<u8>),
    /// The packet is not a query. Responding could make two servers reply to each other forever.
    Drop,
}

/// Reads a packet.
pub(crate) fn read(packet: &[u8], transport: Transport) -> Read {
    // The highest bit of the third byte is QR, which marks a response.
    if packet.len() < HEADER_BYTES || packet[2] & 0x80 != 0 {
        return Read::Drop;
    }
    let id = u16::from_be_bytes([packet[0], packet[1]]);
    let Ok(message) = Message::from_vec(packet) else {
        return refuse(id, OpCode::Query, ResponseCode::FormErr, None);
    };
    let edns = message.edns.as_ref();
    let query = match message.queries.as_slice() {
        _ if message.metadata.op_code != OpCode::Query => {
            return refuse(id, message.metadata.op_code, ResponseCode::NotImp, None);
        }
        [query] => query,
        _ => return refuse(id, OpCode::Query, ResponseCode::FormErr, None),
    };
    if edns.is_some_and(|edns| edns.version() > 0) {
        return refuse(id, OpCode::Query, ResponseCode::BADVERS, Some(query));
    }
    if query.query_class() != DNSClass::IN {
        return refuse(id, OpCode::Query, ResponseCode::Refused, Some(query));
    }
    let bytes_max = match (transport, edns) {
        (Transport::Tcp, _) => u16::MAX,
        (Transport::Udp, Some(edns)) => edns.max_payload().clamp(UDP_MAX, UDP_EDNS_MAX),
        (Transport::Udp, None) => UDP_MAX,
    };
    Read::Question(Box::new(Question {
        query: query.clone(),
        id,
        recursion_desired: message.metadata.recursion_desired,
        has_edns: edns.is_some(),
        bytes_max,
    }))
}

fn refuse(id: u16, op_code: OpCode, code: ResponseCode, query: Option<&Query>) -> Read {
    let mut message = Message::error_msg(id, op_code, code);
    message.add_queries(query.cloned());
    // The upper bits of an extended response code are carried in the EDNS record.
    if code.high() > 0 {
        message.set_edns(edns());
    }
    message.to_vec().map_or(Read::Drop, Read::Reply)
}

fn edns() -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_EDNS_MAX);
    edns
}

/// The reply to a query.
#[derive(Debug, Default)]
pub(crate) struct Reply {
    pub(crate) code: ResponseCode,
    pub(crate) authoritative: bool,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
    pub(crate) additionals: Vec<Record>,
}

impl Question {
    /// Encodes the response, and marks it as truncated if it does not fit.
    pub(crate) fn reply(&self, reply: Reply) -> Option<Vec<u8>> {
        let mut message = Message::new(self.id, MessageType::Response, OpCode::Query);
        message.metadata.recursion_desired = self.recursion_desired;
        message.metadata.recursion_available = true;
        message.metadata.authoritative = reply.authoritative;
        message.metadata.response_code = reply.code;
        message.add_query(self.query.clone());
        message.insert_answers(reply.answers);
        message.insert_authorities(reply.authorities);
        message.insert_additionals(reply.additionals);
        if self.has_edns {
            message.set_edns(edns());
        }
        let full = self.encode(&message)?;
        if !is_truncated(&full) || message.additionals.is_empty() {
            return Some(full);
        }
        // The response may fit without the optional additional records.
        message.additionals.clear();
        self.encode(&message)
    }

    fn encode(&self, message: &Message) -> Option<Vec<u8>> {
        let mut bytes = Vec::with_capacity(usize::from(self.bytes_max.min(UDP_EDNS_MAX)));
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_max_size(self.bytes_max);
        message.emit(&mut encoder).ok()?;
        Some(bytes)
    }
}

fn is_truncated(bytes: &[u8]) -> bool {
    bytes.get(2).is_some_and(|flags| flags & 0x02 != 0)
}

#[cfg(test)]
mod tests;
