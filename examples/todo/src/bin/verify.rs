//! The check for `coracle simulate`. It adds items, and exits with 1 unless the list always has
//! each acknowledged item exactly once.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

const ITEMS: usize = 20;
const PAUSE: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn main() -> ExitCode {
    let mut expected = Vec::new();
    for number in 1..=ITEMS {
        let title = format!("item {number}");
        insist("POST", &title);
        expected.push(title);

        let list = insist("GET", "");
        if !list.lines().eq(&expected) {
            let count = list.lines().count();
            println!("the list is wrong: it has {count} items after {number} were added");
            return ExitCode::FAILURE;
        }
        sleep(PAUSE);
    }
    println!("the list has all {ITEMS} items");
    ExitCode::SUCCESS
}

/// Repeats a request until it succeeds, and returns the response's body.
fn insist(method: &str, body: &str) -> String {
    loop {
        match request(method, body) {
            Ok(response) => return response,
            Err(error) => println!("{method} {body:?} failed: {error}"),
        }
        sleep(PAUSE);
    }
}

fn request(method: &str, body: &str) -> io::Result<String> {
    let length = body.len();
    let headers = format!("Host: todo\r\nConnection: close\r\nContent-Length: {length}\r\n");
    let mut addresses = "todo:8080".to_socket_addrs()?;
    let address = addresses.next().ok_or(ErrorKind::NotFound)?;
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.write_all(format!("{method} / HTTP/1.1\r\n{headers}\r\n{body}").as_bytes())?;

    let response = read_all(stream)?;
    let incomplete = || io::Error::other("the response is incomplete");
    let (head, chunks) = response.split_once("\r\n\r\n").ok_or_else(incomplete)?;
    // A reset looks like the end of the stream, so only the empty chunk shows that all has arrived.
    if !response.ends_with("\r\n0\r\n\r\n") {
        return Err(incomplete());
    }
    // Each chunk follows a line with its length, and no item has a carriage return.
    let text: String = chunks.split("\r\n").skip(1).step_by(2).collect();
    if head.starts_with("HTTP/1.1 200") {
        Ok(text)
    } else {
        Err(io::Error::other(text.trim()))
    }
}

/// Reads until the server closes the connection. WASI has no read timeouts, so this polls.
fn read_all(mut stream: TcpStream) -> io::Result<String> {
    stream.set_nonblocking(true)?;
    let deadline = Instant::now() + TIMEOUT;
    let mut bytes = Vec::new();
    while Instant::now() < deadline {
        match stream.read_to_end(&mut bytes) {
            Ok(_) => return String::from_utf8(bytes).map_err(io::Error::other),
            Err(error) if error.kind() == ErrorKind::WouldBlock => sleep(POLL_INTERVAL),
            Err(error) => return Err(error),
        }
    }
    Err(ErrorKind::TimedOut.into())
}
