//! Test doubles: an Engine with scripted responses, and a host that records its input.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use bollard::Docker;
use coracle_api::Uid;
use coracle_base::Timestamp;
use coracle_runtime::{
    Connecting, ContainerId, Destination, LogStream, OpenError, Resolving, RuntimeEvent, TestHost,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use crate::engine::Engine;

/// A scripted response: the status and the body.
pub(crate) type Answer = (u16, Vec<u8>);
type Answers = dyn Fn(&str) -> Answer + Send + Sync;

/// A fake Engine on its own socket. It reports version 20.10 unless scripted otherwise.
pub(crate) struct FakeEngine {
    pub(crate) socket: PathBuf,
    asked: Arc<Mutex<Vec<String>>>,
    _directory: tempfile::TempDir,
}

impl FakeEngine {
    /// Starts an Engine that passes each request to `answers` as a method, path and query, such as
    /// `GET /images/web/json`.
    pub(crate) fn new(answers: impl Fn(&str) -> Answer + Send + Sync + 'static) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let asked = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&asked);
        let answers: Arc<Answers> = Arc::new(answers);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serve(client, Arc::clone(&heard), Arc::clone(&answers)));
            }
        });
        Self {
            socket,
            asked,
            _directory: directory,
        }
    }

    pub(crate) async fn client(&self) -> Docker {
        Engine::new(self.socket.clone()).connect().await.unwrap().0
    }

    /// Returns the number of requests so far that start with `beginning`.
    pub(crate) fn asked(&self, beginning: &str) -> usize {
        self.asked
            .lock()
            .unwrap()
            .iter()
            .filter(|request| request.starts_with(beginning))
            .count()
    }
}

async fn serve(mut client: UnixStream, asked: Arc<Mutex<Vec<String>>>, answers: Arc<Answers>) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        match client.read_u8().await {
            Ok(byte) => head.push(byte),
            Err(_) => return,
        }
    }
    let head = String::from_utf8(head).unwrap();
    let (method, path) = head
        .lines()
        .next()
        .unwrap()
        .rsplit_once(" HTTP/")
        .and_then(|(request, _version)| request.split_once(' '))
        .unwrap();
    // Check and strip the version prefix, so that `/v1.41/images` becomes `/images`. Only version
    // negotiation and a log, which is the same in all versions, may omit it.
    assert!(
        path.starts_with("/v1.") || path == "/version" || path.contains("/logs?"),
        "{path} names no version"
    );
    let path = path
        .strip_prefix("/v1.")
        .map_or(path, |rest| &rest[rest.find('/').unwrap()..]);
    let request = format!("{method} {path}");
    let (status, body) = match answers(&request) {
        (404, _) if path == "/version" => (
            200,
            br#"{"ApiVersion":"1.41","Version":"20.10.24"}"#.to_vec(),
        ),
        answer => answer,
    };
    asked.lock().unwrap().push(request);
    let head = format!(
        "HTTP/1.1 {status} Answered\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    let _ = client.write_all(&[head.as_bytes(), &body].concat()).await;
}

/// A host that records container output.
#[derive(Debug, Default)]
pub(crate) struct FakeHost {
    /// Standard output, then standard error.
    pub(crate) logs: Mutex<[String; 2]>,
    pub(crate) lost_before: Mutex<Option<Timestamp>>,
}

impl TestHost for FakeHost {
    fn event(&self, _event: RuntimeEvent) {}

    fn log(&self, _container: &ContainerId, stream: LogStream, bytes: &[u8]) {
        self.logs.lock().unwrap()[stream as usize].push_str(&String::from_utf8_lossy(bytes));
    }

    fn log_lost(&self, _container: &ContainerId, before: Timestamp) {
        *self.lost_before.lock().unwrap() = Some(before);
    }

    fn connect(&self, _from: &Uid, to: Destination) -> Connecting {
        Box::pin(std::future::ready(Err(OpenError::other(format!(
            "no way to {}",
            to.host
        )))))
    }

    fn resolve(&self, _from: &Uid, name: &str) -> Resolving {
        Box::pin(std::future::ready(Err(OpenError::no_such_host(name))))
    }
}
