//! Upgraded connections. Presents WebSocket messages and SPDY bytes as chunks in both directions,
//! and serves send-only WebSockets.

use std::pin::Pin;
use std::time::Duration;

use axum::body::Body;
use axum::extract::WebSocketUpgrade;
use axum::extract::ws::{CloseFrame, Message, WebSocket, close_code};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut as _, Bytes, BytesMut};
use coracle_api::Status;
use futures_util::{SinkExt as _, Stream, StreamExt as _, stream};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::StreamPermit;

/// The read size for a pod's output.
pub(super) const PIECE: usize = 32 << 10;
/// The number of chunks queued for the client, and for the pod of each stream. A full queue blocks
/// the sender.
pub(super) const PIECES_MAX: usize = 16;
/// The size limit of a client's message.
const MESSAGE_MAX: usize = 4 << 20;
/// How long a client has to acknowledge that a WebSocket is closing.
const CLOSE_WAIT: Duration = Duration::from_secs(5);

/// Chunks for the client, in the transport's own framing.
pub(super) type Outgoing = mpsc::Sender<Bytes>;
/// Chunks from the client.
pub(super) type Incoming = Pin<Box<dyn Stream<Item = Bytes> + Send>>;

/// Negotiates the first of these protocols that the client offers; empty if it offers none.
///
/// # Errors
///
/// When the client offers only other subprotocols.
pub fn agree(
    websocket: WebSocketUpgrade,
    protocols: &[&'static str],
) -> Result<(WebSocketUpgrade, &'static str), Status> {
    let websocket = bounded(websocket).protocols(protocols.iter().copied());
    let chosen = websocket.selected_protocol();
    match protocols
        .iter()
        .find(|protocol| chosen.is_some_and(|chosen| *chosen == **protocol))
    {
        Some(protocol) => Ok((websocket, *protocol)),
        None if websocket.requested_protocols().all(HeaderValue::is_empty) => Ok((websocket, "")),
        None => {
            let spoken = protocols.join(" or ");
            let why = format!(
                "unable to upgrade: none of the requested subprotocols is supported: want {spoken}"
            );
            Err(Status::bad_request(why))
        }
    }
}

fn bounded(websocket: WebSocketUpgrade) -> WebSocketUpgrade {
    websocket
        .max_message_size(MESSAGE_MAX)
        .max_frame_size(MESSAGE_MAX)
}

/// Sends messages over a WebSocket on which the client only reads. Closes it after the last
/// message, or when the client reads nothing for `stall`. The permit is held until then.
pub fn tell(
    websocket: WebSocketUpgrade,
    said: impl Stream<Item = Message> + Send + 'static,
    stall: Duration,
    permit: StreamPermit,
) -> Response<Body> {
    bounded(websocket).on_upgrade(move |socket| async move {
        let _permit = permit;
        let (mut sink, mut source) = socket.split();
        let telling = async move {
            let mut said = std::pin::pin!(said.ready_chunks(PIECES_MAX));
            while let Some(messages) = said.next().await {
                for message in messages {
                    timeout(stall, sink.feed(message)).await.ok()?.ok()?;
                }
                timeout(stall, sink.flush()).await.ok()?.ok()?;
            }
            timeout(stall, sink.send(ended())).await.ok()?.ok()
        };
        // Reading also answers the client's pings.
        let mut gone = std::pin::pin!(async { while let Some(Ok(_)) = source.next().await {} });
        let told = tokio::select! {
            () = &mut gone => None,
            told = telling => told,
        };
        if told.is_some() {
            let _ = timeout(CLOSE_WAIT, gone).await;
        }
    })
}

/// Returns a normal close frame. Without a close code, clients assume that the connection broke.
fn ended() -> Message {
    Message::Close(Some(CloseFrame {
        code: close_code::NORMAL,
        reason: "".into(),
    }))
}

/// How a chunk is encoded in a WebSocket message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coding {
    /// Unchanged.
    Binary,
    /// As text, for browsers: the number of the channel as a character, and the rest in base64.
    Base64,
}

impl Coding {
    /// The coding of a protocol for numbered channels.
    pub(super) fn of(protocol: &str) -> Self {
        if protocol.contains("base64.") {
            Self::Base64
        } else {
            Self::Binary
        }
    }

    fn encode(self, piece: Bytes) -> Message {
        match (self, piece.split_first()) {
            (Self::Base64, Some((channel, rest))) => {
                let mut text = String::from(char::from(channel.wrapping_add(b'0')));
                STANDARD.encode_string(rest, &mut text);
                Message::Text(text.into())
            }
            _ => Message::Binary(piece),
        }
    }

    /// The payload of a client's message; `None` if it has none.
    fn decode(self, message: Message) -> Option<Bytes> {
        let said: Bytes = match message {
            Message::Binary(bytes) => bytes,
            // Some clients send textual data as text messages.
            Message::Text(text) => text.into(),
            _ => return None,
        };
        if self == Self::Binary {
            return Some(said);
        }
        let (channel, rest) = said.split_first()?;
        let mut piece = BytesMut::with_capacity(said.len());
        piece.put_u8(channel.wrapping_sub(b'0'));
        piece.put_slice(&STANDARD.decode(rest).ok()?);
        Some(piece.freeze())
    }
}

/// Splits a WebSocket into chunks in both directions. It closes when every sender is dropped.
pub(super) fn messages(socket: WebSocket, coding: Coding) -> (Outgoing, Incoming) {
    let (mut sink, source) = socket.split();
    let (outgoing, mut pieces) = mpsc::channel::<Bytes>(PIECES_MAX);
    crate::task::spawn(async move {
        while let Some(piece) = pieces.recv().await {
            if sink.send(coding.encode(piece)).await.is_err() {
                return;
            }
        }
        let _ = sink.send(ended()).await;
        let _ = sink.close().await;
    });
    let incoming = source
        .take_while(|message| std::future::ready(message.is_ok()))
        .filter_map(move |message| {
            std::future::ready(message.ok().and_then(|message| coding.decode(message)))
        });
    (outgoing, Box::pin(incoming))
}

/// Upgrades a connection to SPDY/3.1, using the first of these protocols that the client supports.
pub(super) fn to_spdy<Run, Running>(
    parts: &Parts,
    protocols: &[&'static str],
    shutdown: CancellationToken,
    run: Run,
) -> Result<Response<Body>, Status>
where
    Run: FnOnce(&'static str, Outgoing, Incoming) -> Running + Send + 'static,
    Running: Future<Output = ()> + Send,
{
    let text = |name: &str| {
        parts
            .headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let upgrade = parts.extensions.get::<OnUpgrade>().cloned();
    let Some(upgrade) = upgrade.filter(|_| text("upgrade").eq_ignore_ascii_case("SPDY/3.1")) else {
        return Err(Status::bad_request("Upgrade request required"));
    };
    let versions = parts.headers.get_all("x-stream-protocol-version");
    let asked: Vec<&str> = versions
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|v| v.split(',').map(str::trim))
        .collect();
    let Some(protocol) = protocols
        .iter()
        .copied()
        .find(|protocol| asked.contains(protocol))
    else {
        let spoken = protocols.join(" and ");
        return Err(Status::bad_request(format!(
            "unable to upgrade: the server speaks {spoken} only"
        )));
    };
    crate::task::spawn(async move {
        let connection = match upgrade.await {
            Ok(connection) => TokioIo::new(connection),
            Err(error) => return tracing::debug!(%error, "a connection was not upgraded"),
        };
        let (reader, mut writer) = tokio::io::split(connection);
        let (outgoing, mut pieces) = mpsc::channel::<Bytes>(PIECES_MAX);
        crate::task::spawn(async move {
            while let Some(piece) = pieces.recv().await {
                if writer.write_all(&piece).await.is_err() {
                    return;
                }
            }
            let _ = writer.shutdown().await;
        });
        let incoming = Box::pin(stream::unfold(reader, |mut reader| async move {
            let mut piece = BytesMut::with_capacity(PIECE);
            match reader.read_buf(&mut piece).await {
                Ok(0) | Err(_) => None,
                Ok(_) => Some((piece.freeze(), reader)),
            }
        }));
        shutdown
            .run_until_cancelled(run(protocol, outgoing, incoming))
            .await;
    });
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("SPDY/3.1"));
    headers.insert(
        "x-stream-protocol-version",
        HeaderValue::from_static(protocol),
    );
    Ok(response)
}

#[cfg(test)]
mod tests {
    use axum::extract::FromRequestParts as _;
    use http::Request;

    use super::*;

    async fn agreed(protocols: &str) -> Option<&'static str> {
        let request = Request::get("/")
            .header("connection", "upgrade")
            .header("upgrade", "websocket")
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", "MTIzNDU2Nzg5MDEyMzQ1Ng==")
            .header("sec-websocket-protocol", protocols);
        let mut parts = request.body(()).unwrap().into_parts().0;
        parts
            .extensions
            .insert(hyper::upgrade::on(Request::new(())));
        let websocket = WebSocketUpgrade::from_request_parts(&mut parts, &())
            .await
            .unwrap();
        agree(websocket, &["v5.channel.k8s.io", "channel.k8s.io"])
            .ok()
            .map(|(_, protocol)| protocol)
    }

    #[tokio::test]
    async fn the_first_protocol_that_a_client_speaks_is_agreed_on_and_none_where_it_names_none() {
        assert_eq!(
            agreed("channel.k8s.io, v5.channel.k8s.io").await,
            Some("v5.channel.k8s.io")
        );
        assert_eq!(agreed("channel.k8s.io").await, Some("channel.k8s.io"));
        assert_eq!(agreed("").await, Some(""));
        assert_eq!(agreed("v6.channel.k8s.io").await, None);
    }

    #[test]
    fn channels_are_written_as_text_for_browsers() {
        let coding = Coding::of("v4.base64.channel.k8s.io");
        let piece = Bytes::from_static(b"\x01foo\n");
        assert_eq!(
            coding.encode(piece.clone()),
            Message::Text("1Zm9vCg==".into())
        );
        assert_eq!(
            coding.decode(Message::Text("1Zm9vCg==".into())),
            Some(piece.clone())
        );
        assert_eq!(
            coding.encode(Bytes::from_static(b"\x01")),
            Message::Text("1".into()),
            "nothing is said on it"
        );
        assert_eq!(coding.decode(Message::Text("0no base64".into())), None);
        assert_eq!(
            Coding::of("v4.channel.k8s.io").encode(piece.clone()),
            Message::Binary(piece)
        );
    }
}
