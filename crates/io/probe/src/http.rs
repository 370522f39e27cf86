//! HTTP and HTTPS probes.

use std::net::IpAddr;
use std::time::Duration;

use coracle_http::body::{self, BoxBody};
use coracle_http::client::{Stream, http1};
use coracle_outbound::{HandshakeError, TlsClient};
use coracle_runtime::ProbeResult;
use http::response::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use tokio_util::compat::FuturesAsyncReadCompatExt as _;
use url::{Position, Url};

use crate::{Connect, authority, rooted};

/// The maximum number of requests in one probe, including redirects. The kubelet has the same
/// limit.
const REQUESTS_MAX: usize = 10;

/// The request of an HTTP probe.
#[derive(Debug)]
pub(crate) struct Get<'a> {
    pub(crate) host: Option<&'a str>,
    pub(crate) port: u16,
    pub(crate) path: &'a str,
    pub(crate) https: bool,
    pub(crate) headers: &'a [(String, String)],
}

impl Get<'_> {
    fn url(&self, address: IpAddr) -> String {
        let scheme = if self.https { "https" } else { "http" };
        format!(
            "{scheme}://{}{}",
            authority(address, self.host, self.port),
            rooted(self.path)
        )
    }
}

enum Failed {
    /// The probe that the pod specifies is invalid.
    Request(String),
    /// The server did not respond.
    Transport(String),
}

pub(crate) async fn probe(
    connect: &dyn Connect,
    address: IpAddr,
    get: &Get<'_>,
    timeout: Duration,
) -> ProbeResult {
    let url = get.url(address);
    // The messages match those of the kubelet, and so of Go's HTTP client.
    match tokio::time::timeout(timeout, follow(connect, address, get)).await {
        Err(_) => ProbeResult::Failure(format!(
            "Get \"{url}\": context deadline exceeded (Client.Timeout exceeded while awaiting headers)"
        )),
        Ok(Err(Failed::Transport(error))) => {
            ProbeResult::Failure(format!("Get \"{url}\": {error}"))
        }
        Ok(Err(Failed::Request(error))) => ProbeResult::Error(error),
        Ok(Ok(200..400)) => ProbeResult::Success,
        Ok(Ok(status)) => {
            let scheme = if get.https { "HTTPS" } else { "HTTP" };
            ProbeResult::Failure(format!("{scheme} probe failed with statuscode: {status}"))
        }
    }
}

/// Follows redirects and returns the final status. A redirect to another host is not followed, and
/// counts as the final response.
async fn follow(connect: &dyn Connect, address: IpAddr, get: &Get<'_>) -> Result<u16, Failed> {
    let mut port = get.port;
    let mut path = rooted(get.path);
    let mut https = get.https;
    let mut headers = get.headers.to_vec();
    for _ in 0..REQUESTS_MAX {
        let next = Get {
            host: get.host,
            port,
            path: &path,
            https,
            headers: &headers,
        };
        let response = fetch(connect, address, &next).await?;
        let status = response.status.as_u16();
        let location = response
            .headers
            .get(http::header::LOCATION)
            .filter(|_| matches!(status, 301..=303 | 307 | 308));
        let Some(location) = location.map(|location| String::from_utf8_lossy(location.as_bytes()))
        else {
            return Ok(status);
        };
        let invalid = |error| {
            Failed::Transport(format!(
                "failed to parse Location header {location:?}: {error}"
            ))
        };
        let from = Url::parse(&next.url(address)).map_err(invalid)?;
        let to = from.join(&location).map_err(invalid)?;
        if to.host() != from.host() || !["http", "https"].contains(&to.scheme()) {
            return Ok(status);
        }
        // Go's client keeps a custom `Host` only for a relative location.
        headers.retain(|(name, _)| {
            !name.eq_ignore_ascii_case("host") || Url::parse(&location).is_err()
        });
        port = to.port_or_known_default().unwrap_or(port);
        https = to.scheme() == "https";
        to[Position::BeforePath..Position::AfterQuery].clone_into(&mut path);
    }
    Err(Failed::Transport(format!(
        "stopped after {REQUESTS_MAX} redirects"
    )))
}

async fn fetch(connect: &dyn Connect, address: IpAddr, get: &Get<'_>) -> Result<Parts, Failed> {
    let request = request(
        &authority(address, get.host, get.port),
        get.path,
        get.headers,
    )?;
    let stream = connect
        .connect(get.host, get.port)
        .await
        .map_err(|error| Failed::Transport(error.message))?;
    if !get.https {
        return send(Box::new(stream.compat()), request).await;
    }
    let host = get.host.map_or_else(|| address.to_string(), str::to_owned);
    // Like the kubelet, a probe does not verify the server's certificate.
    let secured = TlsClient::unverified()
        .connect(&host, stream.compat())
        .await
        .map_err(|error| match error {
            HandshakeError::Name(_) => Failed::Request(error.to_string()),
            _ => Failed::Transport(error.to_string()),
        })?;
    send(Box::new(secured), request).await
}

async fn send(stream: Stream, request: Request<BoxBody>) -> Result<Parts, Failed> {
    let transport = |error: hyper::Error| Failed::Transport(error.to_string());
    let (mut sender, connection) = http1(stream).await.map_err(transport)?;
    let response = sender.send_request(request);
    tokio::pin!(connection, response);
    // Drive the connection only until the response headers arrive. The probe ignores the body.
    tokio::select! {
        biased;
        response = &mut response => Ok(response.map_err(transport)?.into_parts().0),
        closed = &mut connection => match response.await {
            Ok(response) => Ok(response.into_parts().0),
            Err(error) => Err(closed.map_or_else(transport, |()| transport(error))),
        }
    }
}

/// Builds the request that a kubelet would send. The pod's headers override the defaults, including
/// `Host`.
fn request(
    authority: &str,
    path: &str,
    headers: &[(String, String)],
) -> Result<Request<BoxBody>, Failed> {
    let invalid = |what: &str| Failed::Request(format!("invalid probe: {what}"));
    let mut request = Request::get(rooted(path))
        .body(body::empty())
        .map_err(|error| invalid(&error.to_string()))?;
    let map = request.headers_mut();
    map.insert(
        http::header::HOST,
        HeaderValue::from_str(authority).map_err(|error| invalid(&error.to_string()))?,
    );
    map.insert(
        http::header::USER_AGENT,
        HeaderValue::from_static("kube-probe/1.36"),
    );
    map.insert(http::header::ACCEPT, HeaderValue::from_static("*/*"));
    map.insert(http::header::CONNECTION, HeaderValue::from_static("close"));
    let mut custom = HeaderMap::new();
    for (name, value) in headers {
        let name = HeaderName::from_bytes(name.as_bytes())
            .map_err(|_| invalid(&format!("header {name:?}")))?;
        let value = HeaderValue::from_str(value)
            .map_err(|_| invalid(&format!("the value of header {name}")))?;
        // Go's client sends only the first value of these two.
        let is_single = name == http::header::HOST || name == http::header::USER_AGENT;
        if !(is_single && custom.contains_key(&name)) {
            custom.append(name, value);
        }
    }
    // This replaces each default that the pod names.
    map.extend(custom);
    Ok(request)
}

#[cfg(test)]
mod tests {
    use coracle_runtime::{ByteStream, Connecting};
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio_util::compat::TokioAsyncReadCompatExt as _;

    use super::*;

    fn server(_: Option<&str>, port: u16) -> Connecting {
        let (client, mut server) = tokio::io::duplex(1024);
        tokio::spawn(async move {
            let line = BufReader::new(&mut server)
                .lines()
                .next_line()
                .await
                .unwrap()
                .unwrap();
            let (status, location) = match (port, line.split(' ').nth(1).unwrap()) {
                (80, "/a/relative") => (302, "../sick?why=1"),
                (80, "/sick?why=1") => (500, ""),
                (80, "/port") => (308, "http://10.42.0.2:81/well"),
                (81, "/well") => (200, ""),
                (80, "/host") => (301, "http://login.example/sick?why=1"),
                (80, "/loop") => (307, "/loop"),
                _ => (404, ""),
            };
            let response =
                format!("HTTP/1.1 {status} X\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n");
            server.write_all(response.as_bytes()).await.unwrap();
        });
        Box::pin(std::future::ready(Ok(
            Box::pin(client.compat()) as ByteStream
        )))
    }

    #[tokio::test]
    async fn a_probe_follows_ten_redirects_on_its_own_host() {
        let failure = |reason: &str| ProbeResult::Failure(reason.into());
        for (path, result) in [
            (
                "/a/relative",
                failure("HTTP probe failed with statuscode: 500"),
            ),
            ("/port", ProbeResult::Success),
            ("/host", ProbeResult::Success),
            (
                "/loop",
                failure(r#"Get "http://10.42.0.2:80/loop": stopped after 10 redirects"#),
            ),
        ] {
            let get = Get {
                host: None,
                port: 80,
                path,
                https: false,
                headers: &[],
            };
            assert_eq!(
                probe(&server, [10, 42, 0, 2].into(), &get, Duration::from_mins(1)).await,
                result,
                "{path}"
            );
        }
    }

    #[test]
    fn repeated_headers_are_all_sent_and_replace_the_defaults() {
        let headers = [
            ("Accept", "text/html"),
            ("accept", "text/plain"),
            ("Host", "first"),
            ("Host", "second"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let Ok(request) = request("10.42.0.2:80", "/", &headers) else {
            panic!("the headers are valid");
        };
        let values = |name: &str| Vec::from_iter(request.headers().get_all(name));
        assert_eq!(values("accept"), ["text/html", "text/plain"]);
        assert_eq!(values("host"), ["first"]);
        assert_eq!(values("user-agent"), ["kube-probe/1.36"]);
    }
}
