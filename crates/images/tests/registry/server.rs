//! A registry in the process of a test: it breaks off, lies and wants tokens as the test says.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::json;
use sha2::{Digest, Sha256};

/// The type of the config of WebAssembly artifacts.
pub(crate) const WASM_CONFIG: &str = "application/vnd.wasm.config.v0+json";
/// The type of the config of images with a file system.
pub(crate) const IMAGE_CONFIG: &str = "application/vnd.oci.image.config.v1+json";

/// A repository that sends the whole blob to a client that asks for a range.
pub(crate) const WITHOUT_RANGES: &str = "without-ranges";

/// The answers by path: a media type and the bytes.
type Contents = Arc<Mutex<BTreeMap<String, (String, Vec<u8>)>>>;

/// A registry in this process. It closes each connection after one answer.
pub(crate) struct Registry {
    /// Its address and port, as names of images begin.
    pub(crate) host: String,
    contents: Contents,
    /// The number of answers with a blob that still break off in the middle.
    breaks: Arc<AtomicUsize>,
    requests: Arc<Mutex<Vec<String>>>,
    door: Door,
    scripts: Scripts,
}

/// Whole responses, by the beginning of the paths that get them.
type Scripts = Arc<Mutex<BTreeMap<String, String>>>;

/// The part of the paths that are closed, and their credential.
type Door = Arc<Mutex<Option<(&'static str, Key)>>>;

/// The credential that a registry asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Key {
    /// A token, which it gives to requests for one that have all these words.
    Token(&'static [&'static str]),
    /// The password of [`LOGIN`] itself.
    Password,
}

/// The head of a request with the name `user` and the password `pass`.
pub(crate) const LOGIN: &str = "authorization: Basic dXNlcjpwYXNz";
/// The one token.
const TOKEN: &str = "authorization: Bearer let-me-in";

/// The digest of bytes as registries write it.
pub(crate) fn digest(bytes: &[u8]) -> String {
    Sha256::digest(bytes)
        .iter()
        .fold("sha256:".to_owned(), |text, byte| {
            text + &format!("{byte:02x}")
        })
}

impl Registry {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let (contents, breaks, requests, door) =
            <(Contents, Arc<AtomicUsize>, Arc<Mutex<Vec<String>>>, Door)>::default();
        let scripts = Scripts::default();
        let registry = Self {
            scripts: Arc::clone(&scripts),
            host: host.clone(),
            contents: Arc::clone(&contents),
            breaks: Arc::clone(&breaks),
            requests: Arc::clone(&requests),
            door: Arc::clone(&door),
        };
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let request = read(&mut stream);
                requests.lock().unwrap().push(request.clone());
                let path = request.split(' ').nth(1).unwrap_or_default();
                if let Some((_, response)) = scripts
                    .lock()
                    .unwrap()
                    .iter()
                    .find(|(begin, _)| path.starts_with(*begin))
                {
                    let _ = stream.write_all(response.as_bytes());
                    continue;
                }
                let door = *door.lock().unwrap();
                if door.is_none_or(|(part, key)| is_let_in(&mut stream, &host, &request, part, key))
                {
                    answer(stream, &request, &contents, &breaks);
                }
            }
        });
        registry
    }

    /// Wants to see this from now on, before it answers requests with this part in their path.
    pub(crate) fn close(&self, part: &'static str, key: Key) {
        *self.door.lock().unwrap() = Some((part, key));
    }

    /// Has the next answers with a large blob break off in the middle.
    pub(crate) fn break_off(&self, times: usize) {
        self.breaks.store(times, Ordering::SeqCst);
    }

    /// How many answers are still to break off.
    pub(crate) fn breaks_left(&self) -> usize {
        self.breaks.load(Ordering::SeqCst)
    }

    /// Answers requests for a path with these bytes of this type.
    pub(crate) fn put(&self, path: String, kind: &str, bytes: Vec<u8>) {
        self.contents
            .lock()
            .unwrap()
            .insert(path, (kind.to_owned(), bytes));
    }

    /// Has an image with this config and this layer as `NAME:v1`; the digest of its manifest.
    pub(crate) fn image(
        &self,
        name: &str,
        config: (&str, Vec<u8>),
        layer: (&str, &[u8]),
    ) -> String {
        let descriptor = |kind: &str, bytes: &[u8]| json!({"mediaType": kind, "digest": digest(bytes), "size": bytes.len()});
        let manifest = json!({"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": descriptor(config.0, &config.1), "layers": [descriptor(layer.0, layer.1)]});
        let manifest = manifest.to_string().into_bytes();
        let named = digest(&manifest);
        self.put(
            format!("/v2/{name}/blobs/{}", digest(&config.1)),
            config.0,
            config.1,
        );
        self.put(
            format!("/v2/{name}/blobs/{}", digest(layer.1)),
            layer.0,
            layer.1.to_vec(),
        );
        for reference in ["v1", &named] {
            self.put(
                format!("/v2/{name}/manifests/{reference}"),
                "application/vnd.oci.image.manifest.v1+json",
                manifest.clone(),
            );
        }
        named
    }

    /// Answers the paths that begin so with this status line, which headers may follow, and this
    /// body.
    pub(crate) fn script(&self, begin: &str, head: &str, body: &str) {
        let response = format!(
            "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        self.scripts
            .lock()
            .unwrap()
            .insert(begin.to_owned(), response);
    }

    /// The requests so far, with their headers.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    /// The number of requests for blobs so far.
    pub(crate) fn blobs_asked(&self) -> usize {
        self.requests
            .lock()
            .unwrap()
            .iter()
            .filter(|request| request.contains("/blobs/"))
            .count()
    }
}

/// A request with its body.
fn read(stream: &mut TcpStream) -> String {
    let mut all = Vec::new();
    let mut byte = [0];
    while !all.ends_with(b"\r\n\r\n") && stream.read(&mut byte).unwrap_or_default() == 1 {
        all.push(byte[0]);
    }
    let head = String::from_utf8(all).unwrap();
    let length = head.lines().find_map(|line| {
        line.to_ascii_lowercase()
            .strip_prefix("content-length: ")?
            .parse()
            .ok()
    });
    let mut body = vec![0; length.unwrap_or_default()];
    stream.read_exact(&mut body).unwrap();
    head + &String::from_utf8(body).unwrap()
}

/// Whether a request may go on. Answers token requests, and challenges a request without the
/// credential.
fn is_let_in(stream: &mut TcpStream, host: &str, request: &str, part: &str, key: Key) -> bool {
    let has = |words: &str| {
        request
            .to_ascii_lowercase()
            .contains(&words.to_ascii_lowercase())
    };
    let path = request.split(' ').nth(1).unwrap_or_default();
    let (opens, wanted) = match key {
        Key::Token(_) => (
            TOKEN,
            format!("Bearer realm=\"http://{host}/token\",service=\"tests\""),
        ),
        Key::Password => (LOGIN, "Basic realm=\"tests\"".to_owned()),
    };
    let (status, body) = match key {
        Key::Token(words) if path.starts_with("/token") && words.iter().all(|words| has(words)) => {
            (
                "200 OK",
                json!({"token": "let-me-in", "access_token": "let-me-in"}).to_string(),
            )
        }
        _ if !path.starts_with("/token") && (has(opens) || !path.contains(part)) => return true,
        _ => (
            "401 Unauthorized",
            r#"{"errors":[{"code":"UNAUTHORIZED","message":"who are you"}]}"#.to_owned(),
        ),
    };
    let length = body.len();
    let _ = write!(
        stream,
        "HTTP/1.1 {status}\r\nwww-authenticate: {wanted}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    false
}

fn answer(mut stream: TcpStream, head: &str, contents: &Contents, breaks: &AtomicUsize) {
    let path = head.split([' ', '?']).nth(1).unwrap_or_default().to_owned();
    let from = head.lines().find_map(|line| {
        let range = line.to_ascii_lowercase();
        range
            .strip_prefix("range: bytes=")?
            .strip_suffix('-')?
            .parse::<usize>()
            .ok()
    });
    let from = from.filter(|_| !path.contains(WITHOUT_RANGES));
    let found = contents.lock().unwrap().get(&path).cloned();
    let Some((kind, bytes)) = found else {
        let body = r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#;
        let status = if path == "/v2/" {
            "200 OK"
        } else {
            "404 Not Found"
        };
        let _ = write!(
            stream,
            "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        return;
    };
    let rest = &bytes[from.unwrap_or_default().min(bytes.len())..];
    let status = if from.is_some() {
        "206 Partial Content"
    } else {
        "200 OK"
    };
    let length = rest.len();
    let _ = write!(
        stream,
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: {kind}\r\ncontent-length: {length}\r\n\r\n"
    );
    let is_blob = path.contains("/blobs/") && length > 1000;
    let broken = is_blob
        && breaks
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
                left.checked_sub(1)
            })
            .is_ok();
    let _ = stream.write_all(if broken {
        &rest[..length / (3 + breaks.load(Ordering::SeqCst) % 2)]
    } else {
        rest
    });
}
