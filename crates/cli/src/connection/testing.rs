//! A server for tests of the URLs that commands request. It does not read request bodies.

use std::sync::Arc;

use coracle_outbound::TlsClient;
use http::HeaderMap;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::{Connection, Endpoint};

/// Records the path and query of each request.
pub(crate) struct Recorder {
    pub(crate) connection: Connection,
    targets: Arc<Mutex<Vec<String>>>,
}

impl Recorder {
    /// Starts a server that responds to every request with `body`.
    pub(crate) async fn start(body: Value) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint {
            url: format!("http://{}", listener.local_addr().unwrap()),
            tls: TlsClient::unverified(),
            tls_server_name: None,
            headers: HeaderMap::new(),
        };
        let targets = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&targets);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, body.to_string(), Arc::clone(&recorded)));
            }
        });
        Self {
            connection: Connection::to_endpoints(vec![endpoint]).unwrap(),
            targets,
        }
    }

    pub(crate) fn targets(&self) -> Vec<String> {
        self.targets.lock().clone()
    }
}

async fn serve(stream: TcpStream, body: String, targets: Arc<Mutex<Vec<String>>>) {
    let length = body.len();
    let (reader, mut writer) = stream.into_split();
    let mut lines = BufReader::new(reader).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        if line.is_empty() {
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}");
            writer.write_all(response.as_bytes()).await.unwrap();
        } else if line.ends_with(" HTTP/1.1") {
            let target = line.split(' ').nth(1).unwrap();
            targets.lock().push(target.to_owned());
        }
    }
}
