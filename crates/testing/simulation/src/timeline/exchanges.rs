//! Reads HTTP/1 requests and responses from the segments of connections. This happens only for a
//! report, so a seed that passes does not pay for it.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_runtime::activity::{Contents, Message};
use httparse::{EMPTY_HEADER, Header, Status};

use super::{Moment, Observation, Observed};

/// The number of bytes that are shown of an HTTP body, and of any other message.
const BODY_BYTES_SHOWN: usize = 120;
const RAW_BYTES_SHOWN: usize = 48;
/// A message with more headers is shown like that of an unknown protocol.
const HEADERS_MAX: usize = 100;
/// The segments that arrive this soon after the first of a message share its row.
const MERGE_WINDOW: Duration = Duration::from_millis(20);

/// What a segment is to HTTP.
pub(super) enum Part {
    Row(String),
    /// The row of an earlier segment stands for it.
    Merged,
}

#[derive(Default)]
pub(super) struct Exchanges {
    /// The segments of other protocols have no entry.
    pub(super) parts: BTreeMap<Moment, Part>,
    request_count: usize,
    latest_by_connection: BTreeMap<u64, Request>,
}

struct Request {
    /// The requests of a run count from 1.
    number: usize,
    /// As in `#3 POST /orders`.
    name: String,
}

#[derive(Clone, Copy)]
struct Segment<'a> {
    moment: Moment,
    message: &'a Message,
}

/// What one end of a connection sends before the other sends anything.
struct Turn<'a> {
    connection: u64,
    /// Never empty.
    segments: Vec<Segment<'a>>,
}

impl Turn<'_> {
    /// Joins the segments, up to the first of which only the start was kept.
    fn contents(&self) -> Contents {
        let mut joined = Contents::of(&[]);
        for Segment { message, .. } in &self.segments {
            if joined.head.len() == joined.length {
                joined.head.extend(&message.contents.head);
            }
            joined.length += message.contents.length;
        }
        joined
    }
}

fn turns(observations: &[Observation]) -> Vec<Turn<'_>> {
    let mut turns: Vec<Turn<'_>> = Vec::new();
    let mut latest: BTreeMap<u64, usize> = BTreeMap::new();
    for seen in observations {
        let Observed::Message(message) = &seen.what else {
            continue;
        };
        let Some(connection) = message.connection else {
            continue;
        };
        let segment = Segment {
            moment: seen.moment,
            message,
        };
        if let Some(&index) = latest.get(&connection)
            && turns[index].segments[0].message.from == message.from
        {
            turns[index].segments.push(segment);
        } else {
            latest.insert(connection, turns.len());
            turns.push(Turn {
                connection,
                segments: vec![segment],
            });
        }
    }
    turns
}

impl Exchanges {
    pub(super) fn of(observations: &[Observation]) -> Self {
        let mut exchanges = Self::default();
        for turn in turns(observations) {
            let request = exchanges.add_request(&turn);
            if let Some(text) = request.or_else(|| exchanges.response_text(&turn)) {
                exchanges.add_parts(&turn, text);
            }
        }
        exchanges
    }

    /// Returns the request's text, or `None` if the turn is no request.
    fn add_request(&mut self, turn: &Turn<'_>) -> Option<String> {
        let contents = turn.contents();
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        let head = request.parse(&contents.head).ok()?;
        // Without a version, any two words would pass for the start of a request.
        let method = request.version.and(request.method)?;
        let method_and_path = format!("{method} {}", request.path?);
        let body = Body::of(&contents, head, request.headers);

        self.request_count += 1;
        let number = self.request_count;
        let name = format!("#{number} {method_and_path}");
        let mut words = vec![name.clone()];
        words.extend(body.text());
        words.extend(header(request.headers, "idempotency-key").map(|key| format!("(key {key})")));
        self.latest_by_connection
            .insert(turn.connection, Request { number, name });
        Some(words.join(" "))
    }

    /// Returns the response's text, or `None` if the turn is no response to a known request.
    fn response_text(&self, turn: &Turn<'_>) -> Option<String> {
        let request = self.latest_by_connection.get(&turn.connection)?;
        let contents = turn.contents();
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        let head = response.parse(&contents.head).ok()?;
        let status = response.code?;

        let mut words = vec![status.to_string()];
        words.extend(Body::of(&contents, head, response.headers).text());
        words.push(format!("for {}", request.name));
        Some(words.join(" "))
    }

    /// A segment that is late or lost keeps a row of its own, because that may explain the failure.
    fn add_parts(&mut self, turn: &Turn<'_>, mut text: String) {
        let number = self.latest_by_connection[&turn.connection].number;
        let first = turn.segments[0];
        let mut is_whole = true;
        for Segment { moment, message } in &turn.segments[1..] {
            is_whole &= message.is_lost == first.message.is_lost
                && moment.time <= first.moment.time + MERGE_WINDOW;
            let part = if is_whole {
                Part::Merged
            } else {
                Part::Row(format!(
                    "more of #{number}: {}",
                    raw_text(&message.contents)
                ))
            };
            self.parts.insert(*moment, part);
        }
        if !is_whole {
            text.insert_str(0, "the start of ");
        }
        self.parts.insert(first.moment, Part::Row(text));
    }
}

fn header(headers: &[Header<'_>], name: &str) -> Option<String> {
    let found = headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case(name))?;
    Some(String::from_utf8_lossy(found.value).into_owned())
}

struct Body {
    start: Vec<u8>,
    /// Whether more bytes were sent than the run has kept.
    has_more: bool,
}

impl Body {
    fn of(contents: &Contents, head: Status<usize>, headers: &[Header<'_>]) -> Self {
        let bytes = match head {
            Status::Complete(length) => &contents.head[length..],
            Status::Partial => &[],
        };
        let is_chunked = header(headers, "transfer-encoding").is_some();
        Self {
            start: if is_chunked {
                join_chunks(bytes)
            } else {
                bytes.to_vec()
            },
            has_more: contents.head.len() < contents.length,
        }
    }

    /// Returns `None` for an empty body. Quotes are not escaped, so that JSON stays readable.
    fn text(&self) -> Option<String> {
        if self.start.is_empty() && !self.has_more {
            return None;
        }
        let shown = &self.start[..self.start.len().min(BODY_BYTES_SHOWN)];
        let mut text = String::from('"');
        for chunk in shown.utf8_chunks() {
            for character in chunk.valid().chars() {
                if character.is_control() {
                    text.extend(character.escape_debug());
                } else {
                    text.push(character);
                }
            }
            text.extend(chunk.invalid().escape_ascii().map(char::from));
        }
        text.push('"');
        if self.has_more || shown.len() < self.start.len() {
            text.push('…');
        }
        Some(text)
    }
}

fn join_chunks(mut bytes: &[u8]) -> Vec<u8> {
    let mut joined = Vec::new();
    while let Ok(Status::Complete((start, size @ 1..))) = httparse::parse_chunk_size(bytes) {
        let rest = &bytes[start..];
        let (chunk, rest) = rest.split_at(size.min(rest.len() as u64) as usize);
        joined.extend(chunk);
        bytes = rest.strip_prefix(b"\r\n").unwrap_or_default();
    }
    joined
}

/// Shows the start of a message as text, or else in hexadecimal.
pub(super) fn raw_text(contents: &Contents) -> String {
    let Contents { length, head } = contents;
    let head = &head[..head.len().min(RAW_BYTES_SHOWN)];
    let is_text = |byte: &u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
    // Text may have a binary frame around it.
    let shown = if head.iter().filter(|byte| is_text(byte)).count() * 3 >= head.len() * 2 {
        format!("\"{}\"", head.escape_ascii())
    } else {
        let digits: Vec<String> = head.iter().map(|byte| format!("{byte:02x}")).collect();
        let groups: Vec<String> = digits.chunks(8).map(<[String]>::concat).collect();
        groups.join(" ")
    };
    if head.len() == *length {
        shown
    } else {
        format!("{shown}… ({length} bytes)")
    }
}

#[cfg(test)]
mod tests;
