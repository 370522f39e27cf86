//! The HTTP proxies of `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, and connections through them.
//!
//! The process reads the variables once. As in Go, an uppercase name takes precedence over its
//! lowercase form.

use std::pin::pin;
use std::sync::{Arc, LazyLock};

use coracle_http::body;
use coracle_http::client::{Stream, http1, send_once};
use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{HeaderValue, Request, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::route::{CONNECT_TIMEOUT, ConnectError, Route, Scheme};
use crate::scope::AddressScope;
use crate::tls::{Alpn, HandshakeError, TlsClient, Trust};

/// The buffer size in each direction between a client and its relay.
const RELAY_BUFFER_BYTES: usize = 16 << 10;

static FROM_ENV: LazyLock<Proxies> =
    LazyLock::new(|| Proxies::read(|name| std::env::var(name).ok()));

/// An error from connecting through a proxy. Messages never contain the proxy's password, or a page
/// that it sent.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// The variable of this name is malformed, or names a SOCKS proxy.
    #[error(
        "the member's variable {0} is not the URL of an HTTP proxy, such as http://proxy.example.com:3128"
    )]
    Variable(&'static str),
    /// The proxy itself is not reachable.
    #[error("cannot connect to the member's proxy: {0}")]
    Connect(Box<ConnectError>),
    /// The TLS handshake with an `https://` proxy failed.
    #[error("cannot connect to the member's proxy: {0}")]
    Handshake(#[from] HandshakeError),
    /// The proxy refused `CONNECT`.
    #[error(
        "the member's proxy refused a tunnel to {server}: {status}; NO_PROXY lists the hosts that need no proxy"
    )]
    Refused {
        /// The host and port of the tunnel's target.
        server: String,
        /// The status of the proxy's response.
        status: StatusCode,
    },
    /// The proxy closed the connection, or does not speak HTTP.
    #[error("the member's proxy failed: {0}")]
    Protocol(#[from] hyper::Error),
    /// The server's name does not fit into a request.
    #[error("the name cannot be sent to the member's proxy: {0}")]
    Name(#[from] http::Error),
    /// The proxy accepted the connection, and then stayed silent.
    #[error("the member's proxy timed out")]
    Timeout,
}

/// The proxy settings of an environment.
#[derive(Debug, Default)]
pub(crate) struct Proxies {
    http: Option<Variable>,
    https: Option<Variable>,
}

/// A variable that names a proxy.
#[derive(Debug)]
struct Variable {
    name: &'static str,
    /// `None` if the value is malformed.
    proxy: Option<Proxy>,
    /// Intercepts the hosts that `NO_PROXY` does not list.
    hosts: Matcher,
}

impl Proxies {
    pub(crate) fn from_env() -> &'static Self {
        &FROM_ENV
    }

    pub(crate) fn read(environment: impl Fn(&str) -> Option<String>) -> Self {
        let value = |name: &str| {
            let values = [environment(name), environment(&name.to_lowercase())];
            values.into_iter().flatten().find(|value| !value.is_empty())
        };
        let exceptions = value("NO_PROXY").unwrap_or_default();
        // Before hyper-util 0.1.23, `*` matches only names and not IP addresses.
        if exceptions.split(',').any(|entry| entry.trim() == "*") {
            return Self::default();
        }
        let variable = |name: &'static str| {
            let proxy = Proxy::parse(&value(name)?);
            // The library ignores a malformed value, which would let requests bypass the proxy. Use
            // it only to match hosts.
            #[allow(deprecated, reason = "`build_lossy` needs hyper-util 0.1.23")]
            let hosts = Matcher::builder()
                .all("placeholder")
                .no(&exceptions)
                .build();
            Some(Variable { name, proxy, hosts })
        };
        Self {
            http: variable("HTTP_PROXY"),
            https: variable("HTTPS_PROXY"),
        }
    }

    /// The proxy for a server, or `None` for a direct connection.
    pub(crate) fn select(&self, scheme: Scheme, host: &str) -> Option<Result<Proxy, ProxyError>> {
        let variable = match scheme {
            Scheme::Http => self.http.as_ref()?,
            Scheme::Https => self.https.as_ref()?,
            Scheme::Tcp => return None,
        };
        let server = format!("http://{}", bracketed(host.trim_end_matches('.'))).parse::<Uri>();
        if server.is_ok_and(|server| variable.hosts.intercept(&server).is_none()) {
            return None;
        }
        Some(
            variable
                .proxy
                .clone()
                .ok_or(ProxyError::Variable(variable.name)),
        )
    }
}

/// An HTTP proxy.
#[derive(Clone, Debug)]
pub(crate) struct Proxy {
    host: String,
    port: u16,
    is_tls: bool,
    /// Marked as sensitive, so `Debug` hides it.
    authorization: Option<HeaderValue>,
}

impl Proxy {
    /// Parses `[http[s]://][USER:PASSWORD@]HOST[:PORT]`.
    fn parse(value: &str) -> Option<Self> {
        #[allow(deprecated, reason = "`build_lossy` needs hyper-util 0.1.23")]
        let parsed = Matcher::builder()
            .all(value)
            .build()
            .intercept(&Uri::from_static("http://any"))?;
        let is_tls = match parsed.uri().scheme_str()? {
            "http" => false,
            "https" => true,
            _ => return None,
        };
        Some(Self {
            host: parsed.uri().host()?.trim_matches(['[', ']']).to_owned(),
            port: parsed
                .uri()
                .port_u16()
                .unwrap_or(if is_tls { 443 } else { 80 }),
            is_tls,
            authorization: parsed.basic_auth().cloned(),
        })
    }

    /// Opens a stream that behaves like a direct connection to the server.
    pub(crate) async fn connect(
        &self,
        scheme: Scheme,
        host: &str,
        port: u16,
    ) -> Result<Stream, ProxyError> {
        let unreachable = |error| ProxyError::Connect(Box::new(error));
        let route = Route::resolve(
            &self.host,
            self.port,
            Scheme::Tcp,
            AddressScope::Administrator,
        )
        .await;
        let mut stream = route
            .map_err(unreachable)?
            .connect()
            .await
            .map_err(unreachable)?;
        let host = bracketed(host);
        let passing_on = async {
            if self.is_tls {
                let tls = TlsClient {
                    trust: Trust::machine(),
                    identity: None,
                    alpn: Alpn::Http1,
                };
                stream = Box::new(tls.connect(&self.host, stream).await?);
            }
            match scheme {
                Scheme::Http if port == 80 => self.relay(stream, host).await,
                Scheme::Http => self.relay(stream, format!("{host}:{port}")).await,
                Scheme::Https | Scheme::Tcp => self.tunnel(stream, format!("{host}:{port}")).await,
            }
        };
        timeout(CONNECT_TIMEOUT, passing_on)
            .await
            .map_err(|_| ProxyError::Timeout)?
    }

    async fn tunnel(&self, stream: Stream, server: String) -> Result<Stream, ProxyError> {
        let mut request = Request::connect(&server)
            .header(HOST, &server)
            .body(body::empty())?;
        self.authorize(&mut request);
        let response = send_once(stream, request).await?;
        if !response.status().is_success() {
            return Err(ProxyError::Refused {
                server,
                status: response.status(),
            });
        }
        Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)))
    }

    /// Spawns a task that rewrites the client's requests to use absolute URLs, because most proxies
    /// only tunnel to port 443. The URL always names the server that was checked, whatever the
    /// client sends.
    async fn relay(&self, stream: Stream, server: String) -> Result<Stream, ProxyError> {
        let host = HeaderValue::try_from(&server).map_err(http::Error::from)?;
        let (sender, upstream) = http1(stream).await?;
        let sender = Arc::new(Mutex::new(sender));
        let proxy = self.clone();
        let service = service_fn(move |mut request: Request<Incoming>| {
            let path = request
                .uri()
                .path_and_query()
                .map_or("/", |path| path.as_str());
            let url = Uri::builder()
                .scheme("http")
                .authority(server.as_str())
                .path_and_query(path)
                .build();
            request.headers_mut().insert(HOST, host.clone());
            proxy.authorize(&mut request);
            let sender = Arc::clone(&sender);
            async move {
                *request.uri_mut() = url?;
                let mut sender = sender.lock().await;
                sender.ready().await?;
                Ok::<_, ProxyError>(sender.send_request(request.map(body::boxed)).await?)
            }
        });
        let (near, far) = tokio::io::duplex(RELAY_BUFFER_BYTES);
        let mut builder = hyper::server::conn::http1::Builder::new();
        let serving = builder
            .auto_date_header(false)
            .serve_connection(TokioIo::new(far), service);
        tokio::spawn(async move {
            let mut serving = pin!(serving);
            tokio::select! {
                _ = serving.as_mut() => return,
                _ = upstream => {}
            }
            // The proxy has closed its side. The client gets the rest of the response, and then
            // needs a new connection.
            serving.as_mut().graceful_shutdown();
            let _ = serving.await;
        });
        Ok(Box::new(near))
    }

    fn authorize<B>(&self, request: &mut Request<B>) {
        if let Some(authorization) = &self.authorization {
            request
                .headers_mut()
                .insert(PROXY_AUTHORIZATION, authorization.clone());
        }
    }
}

/// Formats a host for a URL, where an IPv6 address needs brackets.
fn bracketed(host: &str) -> String {
    if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    fn environment(variables: &[(&str, &str)]) -> Proxies {
        Proxies::read(|name| {
            variables
                .iter()
                .find(|(found, _)| *found == name)
                .map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn each_scheme_has_its_variable_and_no_proxy_lists_the_exceptions() {
        let proxies = environment(&[
            ("http_proxy", "a:1"),
            ("HTTPS_PROXY", "http://b"),
            ("no_proxy", "lan, 10.0.0.0/8,fd00::1"),
        ]);
        let proxy = |scheme, host| {
            proxies
                .select(scheme, host)
                .map(|proxy| proxy.unwrap().host)
        };
        assert_eq!(proxy(Scheme::Http, "example.com").as_deref(), Some("a"));
        assert_eq!(proxy(Scheme::Https, "fd00::2").as_deref(), Some("b"));
        assert_eq!(proxy(Scheme::Tcp, "example.com"), None);
        for host in ["lan", "nas.lan", "nas.lan.", "10.1.2.3", "fd00::1"] {
            assert_eq!(proxy(Scheme::Https, host), None, "{host}");
        }
        assert!(
            environment(&[("HTTPS_PROXY", "b"), ("NO_PROXY", "*")])
                .select(Scheme::Https, "192.0.2.1")
                .is_none()
        );
    }

    /// Reads the head of a request or a response, in lower case.
    async fn head(stream: &mut (impl AsyncRead + Unpin)) -> String {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        String::from_utf8(head).unwrap().to_lowercase()
    }

    /// Begins a connection through a proxy with a password. Returns the client's task and the
    /// proxy's end.
    async fn connect(scheme: Scheme, port: u16) -> (tokio::task::JoinHandle<Stream>, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Proxy::parse(&format!(
            "http://user:pass@{}",
            listener.local_addr().unwrap()
        ))
        .unwrap();
        let client =
            tokio::spawn(async move { proxy.connect(scheme, "example.com", port).await.unwrap() });
        (client, listener.accept().await.unwrap().0)
    }

    const PASSWORD: &str = "proxy-authorization: basic dxnlcjpwyxnz";

    #[tokio::test]
    async fn a_tunnel_carries_bytes_both_ways() {
        let (client, mut proxy) = connect(Scheme::Https, 443).await;
        let request = head(&mut proxy).await;
        assert!(
            request.starts_with("connect example.com:443 ") && request.contains(PASSWORD),
            "{request}"
        );
        proxy.write_all(b"HTTP/1.1 200 OK\r\n\r\na").await.unwrap();
        let mut client = client.await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), b'a');
        client.write_u8(b'b').await.unwrap();
        assert_eq!(proxy.read_u8().await.unwrap(), b'b');
    }

    #[tokio::test]
    async fn plain_requests_name_the_checked_server_and_the_connection_ends_with_the_proxys() {
        let (client, mut proxy) = connect(Scheme::Http, 8080).await;
        let mut client = client.await.unwrap();
        for target in ["/a?b", "http://127.0.0.1/a?b"] {
            client
                .write_all(format!("GET {target} HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n").as_bytes())
                .await
                .unwrap();
            let request = head(&mut proxy).await;
            assert!(
                request.starts_with("get http://example.com:8080/a?b ")
                    && request.contains(PASSWORD),
                "{request}"
            );
            assert!(!request.contains("127.0.0.1"), "{request}");
            proxy
                .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
                .await
                .unwrap();
            assert!(head(&mut client).await.starts_with("http/1.1 204"));
        }
        drop(proxy);
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    }
}
