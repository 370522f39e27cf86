//! How HTTP appears in a timeline.

use coracle_runtime::FaultTarget;
use coracle_runtime::activity::Transport;

use super::*;
use crate::report::Detail;
use crate::timeline::tests::timeline;

const OK: &str = "HTTP/1.1 200 OK\r\n\r\n";

fn to_server(connection: u64, text: &str) -> Message {
    Message {
        from: None,
        to: Some(FaultTarget::pod("web")),
        transport: Transport::Tcp,
        connection: Some(connection),
        contents: Contents::of(text.as_bytes()),
        time_in_flight: Duration::ZERO,
        is_lost: false,
    }
}

fn to_client(connection: u64, text: &str) -> Message {
    let mut message = to_server(connection, text);
    std::mem::swap(&mut message.from, &mut message.to);
    message
}

fn lost(message: Message) -> Message {
    Message {
        is_lost: true,
        ..message
    }
}

/// Returns the lines of an excerpt, without their times and sources.
fn excerpt(messages: Vec<Message>) -> Vec<String> {
    excerpt_under("no faults", messages)
}

/// The messages come two seconds after the start of the cluster, which is one after time zero.
fn excerpt_under(plan: &str, messages: Vec<Message>) -> Vec<String> {
    let mut timeline = timeline(plan, Vec::new());
    for (number, message) in (0..).zip(messages) {
        timeline.observations.push(Observation {
            moment: Moment {
                time: Duration::from_secs(2),
                number,
                ..Moment::default()
            },
            what: Observed::Message(message),
        });
    }
    let text = timeline.text(Detail::Excerpt);
    let event = |line: &str| line.rsplit(" > ").next().unwrap().trim().to_owned();
    text.lines().skip(1).map(event).collect()
}

#[test]
fn a_request_has_the_same_row_wherever_it_is_split() {
    let request = "POST /pay HTTP/1.1\r\nIdempotency-Key: k\r\nTransfer-Encoding: chunked\r\n\r\n\
                   4\r\n{\"a\"\r\n4\r\n:1}\n\r\n0\r\n\r\n";
    for position in 1..request.len() {
        let (start, rest) = request.split_at(position);
        let lines = excerpt(vec![to_server(1, start), to_server(1, rest)]);
        assert_eq!(
            lines,
            [r#"gets #1 POST /pay "{"a":1}\n" (key k) from the host"#]
        );
    }
}

#[test]
fn a_response_names_its_request_and_a_lost_piece_has_its_own_row() {
    let lines = excerpt(vec![
        to_server(1, "GET /a HTTP/1.1\r\n\r\n"),
        to_server(2, "GET /b HTTP/1.1\r\n\r\n"),
        to_client(2, "HTTP/1.1 404 Not Found\r\n\r\n"),
        to_client(1, OK),
        lost(to_client(1, "yes")),
    ]);
    let expected = [
        "gets 404 for #2 GET /b from web",
        "gets the start of 200 \"yes\" for #1 GET /a from web",
        "misses more of #1: \"yes\" from web",
    ];
    assert_eq!(lines[2..], expected);
}

#[test]
fn long_and_malformed_messages_and_other_protocols_are_shown_as_far_as_possible() {
    let long = "x".repeat(5_000);
    let chunked = "PUT /c HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\nffffffffffffffff\r\n\u{1b}";
    let lines = excerpt(vec![
        to_server(1, &format!("PUT /a HTTP/1.1\r\n\r\n{long}")),
        to_server(2, &format!("PUT /b HTTP/1.1\r\ncookie: {long}\r\n\r\nbody")),
        to_server(3, chunked),
        to_server(4, "GET key "),
    ]);
    let expected = [
        &*format!(
            "gets #1 PUT /a \"{}\"… from the host",
            &long[..BODY_BYTES_SHOWN]
        ),
        "gets #2 PUT /b \"\"… from the host",
        "gets #3 PUT /c \"\\u{1b}\" from the host",
        "gets \"GET key \" from the host",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn an_excerpt_has_the_retry_of_a_lost_response_even_if_its_body_has_changed() {
    let visits = |count| {
        let visit = [
            to_server(2, "POST /visit HTTP/1.1\r\n\r\n"),
            to_client(2, OK),
        ];
        std::iter::repeat_n(visit, count).flatten()
    };
    let mut messages: Vec<_> = visits(100).collect();
    messages.push(to_server(1, "POST /charge HTTP/1.1\r\n\r\nkey 1"));
    messages.push(lost(to_client(1, OK)));
    messages.extend(visits(20));
    messages.push(to_server(3, "POST /charge HTTP/1.1\r\n\r\nkey 2"));
    messages.extend(visits(100));

    let lines = excerpt_under(
        "reset connections between web and db at 0s for 9s",
        messages,
    );
    let is_of_interest = |line: &&String| !line.contains("/visit");
    let expected = [
        "reset connections between web and db",
        "... 81 calls omitted",
        "gets #101 POST /charge \"key 1\" from the host",
        "misses 200 for #101 POST /charge from web",
        "gets #122 POST /charge \"key 2\" from the host",
        "... 121 calls omitted",
        "reset connections between web and db",
    ];
    assert_eq!(
        lines.iter().filter(is_of_interest).collect::<Vec<_>>(),
        expected
    );
}
