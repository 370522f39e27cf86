//! The packets of multicast DNS (RFC 6762) for one host name with an IPv4 address.
//!
//! The name also gets an AAAA record, with the same address in its IPv4-mapped form. Avahi 0.8
//! ignores the denial of that record, so a lookup of both families would wait for five seconds.
//! A client that connects to such an address uses IPv4.

use std::net::Ipv4Addr;

use hickory_proto::op::{Header, MessageType, Query};
use hickory_proto::rr::{Name, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder, BinEncodable as _};

/// The flags of an authoritative response.
const RESPONSE: u16 = 0x8400;
const CLASS_IN: u16 = 1;
/// The bit of the class with which a record replaces the earlier ones in a cache.
const CACHE_FLUSH: u16 = 0x8000;
/// How long a client keeps an address that nobody announces any more.
const TTL_SECONDS: u32 = 10;
/// NSEC's list of the types A and AAAA. It spares clients the wait for others, such as HTTPS.
const EXISTING_TYPES: [u8; 6] = [0, 4, 0x40, 0, 0, 0x08];

/// A name under `.local`.
#[derive(Debug)]
pub struct HostName {
    name: Name,
    encoded: Vec<u8>,
}

/// A question about the name.
#[derive(Debug)]
pub struct Question {
    id: u16,
    kind: RecordType,
    encoded: Vec<u8>,
}

impl HostName {
    /// Returns `None` if DNS does not allow the name.
    pub fn new(name: &str) -> Option<Self> {
        let name = Name::from_ascii(format!("{name}.")).ok()?;
        let encoded = name.to_bytes().ok()?;
        Some(Self { name, encoded })
    }

    /// Returns the first of a packet's questions that is about this name.
    pub fn question_in(&self, packet: &[u8]) -> Option<Question> {
        let mut decoder = BinDecoder::new(packet);
        let header = Header::read(&mut decoder).ok()?;
        if header.metadata.message_type != MessageType::Query {
            return None;
        }
        let query = (0..header.counts.queries)
            .map_while(|_| Query::read(&mut decoder).ok())
            .find(|query| query.name == self.name)?;
        Some(Question {
            id: header.metadata.id,
            kind: query.query_type,
            encoded: query.to_bytes().ok()?,
        })
    }

    /// Returns the multicast packet with all records, which answers every question.
    pub fn announcement(&self, address: Ipv4Addr) -> Vec<u8> {
        let kinds = [RecordType::A, RecordType::AAAA, RecordType::NSEC];
        let mut packet = header(0, 0, 3);
        for kind in kinds {
            let record = self.record(kind, CLASS_IN | CACHE_FLUSH, address);
            packet.extend(record.into_iter().flatten());
        }
        packet
    }

    /// Returns the reply for an ordinary DNS client, such as `dig` (section 6.7).
    pub fn reply(&self, question: &Question, address: Ipv4Addr) -> Vec<u8> {
        let record = self.record(question.kind, CLASS_IN, address);
        let mut packet = header(question.id, 1, u16::from(record.is_some()));
        packet.extend(&question.encoded);
        packet.extend(record.into_iter().flatten());
        packet
    }

    fn record(&self, kind: RecordType, class: u16, address: Ipv4Addr) -> Option<Vec<u8>> {
        let data = match kind {
            RecordType::A => address.octets().to_vec(),
            RecordType::AAAA => address.to_ipv6_mapped().octets().to_vec(),
            RecordType::NSEC => [self.encoded.as_slice(), EXISTING_TYPES.as_slice()].concat(),
            _ => return None,
        };
        let mut record = self.encoded.clone();
        record.extend(u16::from(kind).to_be_bytes());
        record.extend(class.to_be_bytes());
        record.extend(TTL_SECONDS.to_be_bytes());
        record.extend(u16::try_from(data.len()).ok()?.to_be_bytes());
        record.extend(data);
        Some(record)
    }
}

fn header(id: u16, questions: u16, answers: u16) -> Vec<u8> {
    let fields = [id, RESPONSE, questions, answers, 0, 0];
    fields.map(u16::to_be_bytes).concat()
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Message;

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 50);
    /// Asks for `other.local`, and then for the AAAA record of `HOME.local` with a compressed name
    /// and the wish for a unicast response.
    const QUERY: &[u8] =
        b"\0\x07\0\0\0\x02\0\0\0\0\0\0\x05other\x05local\0\0\x01\0\x01\x04HOME\xc0\x12\0\x1c\x80\x01";

    #[test]
    fn a_question_among_others_gets_the_mapped_address() {
        let name = HostName::new("home.local").unwrap();
        let question = name.question_in(QUERY).unwrap();
        let reply = Message::from_vec(&name.reply(&question, ADDRESS)).unwrap();
        assert_eq!(reply.metadata.id, 7);
        assert_eq!(reply.answers.len(), 1);
        let answer = reply.answers[0].to_string();
        assert!(answer.ends_with("AAAA ::ffff:192.168.1.50"), "{answer}");
    }

    #[test]
    fn responses_other_names_and_short_packets_get_no_answer() {
        let name = HostName::new("home.local").unwrap();
        let reply = name.reply(&name.question_in(QUERY).unwrap(), ADDRESS);
        assert!(name.question_in(&reply).is_none());
        assert!((0..QUERY.len()).all(|end| name.question_in(&QUERY[..end]).is_none()));
        let other = HostName::new("office.local").unwrap();
        assert!(other.question_in(QUERY).is_none());
    }
}
