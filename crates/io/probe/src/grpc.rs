//! gRPC probes: one call of `grpc.health.v1.Health/Check`.
//!
//! The request and the response have only one field each, so this module encodes and decodes them
//! by hand: <https://grpc.io/docs/guides/health-checking/>.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use coracle_http::body;
use coracle_http::client::http2;
use coracle_runtime::{OpenError, ProbeResult};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, Limited};
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use crate::{Connect, authority};

/// The limit on the size of a response. A valid one is only a few bytes.
const RESPONSE_BYTES_MAX: usize = 4 << 10;
/// The gRPC status code for an unimplemented method.
const UNIMPLEMENTED: &str = "12";
/// The serving statuses, by number.
const STATUSES: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];

/// Why a health check returned no status, in the kubelet's wording.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("error: failed to connect to {address}: {cause}")]
    Connect { address: String, cause: OpenError },
    #[error("error: health rpc failed: {0}")]
    Transport(Box<dyn std::error::Error + Send + Sync>),
    #[error("error: health rpc failed: HTTP status {0}")]
    HttpStatus(http::StatusCode),
    #[error("error: health rpc failed: the response is not a HealthCheckResponse")]
    InvalidResponse,
    #[error(
        "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {message}"
    )]
    Unimplemented { message: String },
    #[error("error: health rpc failed: rpc error: code = {code} desc = {message}")]
    Rpc { code: String, message: String },
}

pub(crate) async fn probe(
    connect: &dyn Connect,
    address: IpAddr,
    port: u16,
    service: &str,
    timeout: Duration,
) -> ProbeResult {
    let at = authority(address, None, port);
    match tokio::time::timeout(timeout, check(connect, &at, port, service)).await {
        Err(_) => ProbeResult::Failure(format!(
            "timeout: failed to connect service {at:?} within {}s: context deadline exceeded",
            timeout.as_secs_f64()
        )),
        Ok(Err(error)) => ProbeResult::Failure(error.to_string()),
        // Status 1 is `SERVING`.
        Ok(Ok(1)) => ProbeResult::Success,
        Ok(Ok(status)) => {
            let name = STATUSES
                .get(usize::from(status))
                .map_or_else(|| status.to_string(), |name| (*name).to_owned());
            ProbeResult::Failure(format!("service unhealthy (responded with {name:?})"))
        }
    }
}

async fn check(
    connect: &dyn Connect,
    at: &str,
    port: u16,
    service: &str,
) -> Result<u8, CheckError> {
    let stream = connect
        .connect(None, port)
        .await
        .map_err(|cause| CheckError::Connect {
            address: at.to_owned(),
            cause,
        })?;
    let (mut sender, connection) = http2(Box::new(stream.compat()))
        .await
        .map_err(|error| CheckError::Transport(error.into()))?;
    let request = Request::post(format!("http://{at}/grpc.health.v1.Health/Check"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", "kube-probe/1.36")
        .body(body::full(encode_request(service)))
        .map_err(|error| CheckError::Transport(error.into()))?;
    let exchange = async {
        let response = sender
            .send_request(request)
            .await
            .map_err(|error| CheckError::Transport(error.into()))?;
        if response.status() != 200 {
            return Err(CheckError::HttpStatus(response.status()));
        }
        // gRPC sends its status in the trailers, or in the headers if the call fails at once.
        refused(response.headers())?;
        let collected = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
            .collect()
            .await
            .map_err(CheckError::Transport)?;
        if let Some(trailers) = collected.trailers() {
            refused(trailers)?;
        }
        status(&collected.to_bytes()).ok_or(CheckError::InvalidResponse)
    };
    tokio::pin!(exchange, connection);
    // The exchange makes progress only while the connection is polled. If the connection closes
    // first, the exchange still has the response or the error.
    tokio::select! {
        biased;
        response = &mut exchange => response,
        _ = &mut connection => exchange.await,
    }
}

/// Returns an error if the `grpc-status` header reports a failure.
fn refused(headers: &HeaderMap) -> Result<(), CheckError> {
    let text = |name: &str| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    match text("grpc-status") {
        "" | "0" => Ok(()),
        UNIMPLEMENTED => Err(CheckError::Unimplemented {
            message: text("grpc-message").to_owned(),
        }),
        code => Err(CheckError::Rpc {
            code: code.to_owned(),
            message: text("grpc-message").to_owned(),
        }),
    }
}

/// Encodes a framed `HealthCheckRequest`, whose field 1 is the service name.
fn encode_request(service: &str) -> Bytes {
    let mut message = Vec::new();
    if !service.is_empty() {
        // The protobuf tag of field 1, followed by the length as a varint.
        message.push(0x0a);
        let mut length = service.len();
        while length >= 0x80 {
            message.push((length & 0x7f) as u8 | 0x80);
            length >>= 7;
        }
        message.push(length as u8);
        message.extend_from_slice(service.as_bytes());
    }
    // A gRPC frame starts with a compression flag and a big-endian length.
    let mut frame = vec![0];
    frame.extend_from_slice(&(message.len() as u32).to_be_bytes());
    frame.extend_from_slice(&message);
    frame.into()
}

/// Decodes the status, which is field 1, from a framed `HealthCheckResponse`.
fn status(frame: &[u8]) -> Option<u8> {
    let (head, message) = frame.split_at_checked(5)?;
    let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]);
    match message {
        _ if head[0] != 0 || message.len() != length as usize => None,
        // Protobuf omits a field whose value is zero.
        [] => Some(0),
        [0x08, status, ..] if *status < 0x80 => Some(*status),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use coracle_runtime::{ByteStream, Connecting};
    use http_body_util::Full;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio_util::compat::TokioAsyncReadCompatExt as _;

    use super::*;

    /// A fake server whose response depends on the port.
    fn server(_: Option<&str>, port: u16) -> Connecting {
        let (client, server) = tokio::io::duplex(1024);
        let response = hyper::service::service_fn(move |_| async move {
            let (code, serving, trailer) = match port {
                1 => (200, 1, 0),
                2 => (200, 2, 0),
                3 => (200, 1, 12),
                4 => (200, 1, 5),
                5 => (404, 1, 0),
                _ => std::future::pending().await,
            };
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", trailer.into());
            let body = Full::new(Bytes::from(vec![0, 0, 0, 0, 2, 8, serving]));
            http::Response::builder()
                .status(code)
                .body(body.with_trailers(async { Some(Ok(trailers)) }))
        });
        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(builder.serve_connection(TokioIo::new(server), response));
        Box::pin(std::future::ready(Ok(
            Box::pin(client.compat()) as ByteStream
        )))
    }

    #[tokio::test(start_paused = true)]
    async fn only_serving_passes_and_each_failure_has_its_reason() {
        let ask = |port| {
            probe(
                &server,
                [10, 42, 0, 2].into(),
                port,
                "",
                Duration::from_secs(1),
            )
        };
        assert_eq!(ask(1).await, ProbeResult::Success);
        for (port, reason) in (2..).zip([
            "NOT_SERVING",
            "does not implement",
            "code = 5",
            "HTTP status 404",
            "timeout",
        ]) {
            let result = ask(port).await;
            assert!(
                matches!(&result, ProbeResult::Failure(said) if said.contains(reason)),
                "{reason}: {result:?}"
            );
        }
    }

    #[test]
    fn a_request_frame_names_its_service() {
        assert_eq!(&encode_request("")[..], [0, 0, 0, 0, 0]);
        assert_eq!(
            &encode_request("web")[..],
            [0, 0, 0, 0, 5, 0x0a, 3, b'w', b'e', b'b']
        );
        assert_eq!(encode_request(&"x".repeat(200))[5..8], [0x0a, 0xc8, 1]);
    }

    #[test]
    fn a_response_has_a_status_or_is_invalid() {
        assert_eq!(status(&[0, 0, 0, 0, 2, 8, 1]), Some(1));
        assert_eq!(status(&[0, 0, 0, 0, 0]), Some(0));
        for broken in [
            &[][..],
            &[0, 0, 0, 0],
            &[0, 0, 0, 0, 9, 8, 1],
            &[1, 0, 0, 0, 2, 8, 1],
            &[0, 0, 0, 0, 1, 7],
        ] {
            assert_eq!(status(broken), None);
        }
    }
}
