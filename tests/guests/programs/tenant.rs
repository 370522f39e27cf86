//! A plugin that tries to reach whatever its caller names, and reports the outcome.

use std::error::Error;
use std::net::{TcpListener, TcpStream, ToSocketAddrs as _, UdpSocket};
use std::sync::OnceLock;
use std::time::Duration;

use coracle_test_guests::wasi::keyvalue::store;
use wasip2::http::outgoing_handler;
use wasip2::http::types::{Fields, OutgoingRequest};

wit_bindgen::generate!({
    inline: "package test:tenant; world tenant {
        export attempt: func(what: string, subject: string) -> result<string, string>;
    }",
});

static REMEMBERED: OnceLock<String> = OnceLock::new();

struct Tenant;
export!(Tenant);

impl Guest for Tenant {
    fn attempt(what: String, subject: String) -> Result<String, String> {
        run(&what, &subject).map_err(|error| error.to_string())
    }
}

fn run(what: &str, subject: &str) -> Result<String, Box<dyn Error>> {
    Ok(match what {
        "env" => {
            let variables = std::env::vars().filter(|(name, _)| name != "HOSTNAME");
            let variables = variables.map(|(name, value)| format!("{name}={value}"));
            variables.collect::<Vec<_>>().join(" ")
        }
        "list" => std::fs::read_dir(subject)?.count().to_string(),
        "read" => std::fs::read(subject)?.len().to_string(),
        "write" => {
            std::fs::write("/tmp/scratch", vec![0_u8; subject.parse()?])?;
            subject.to_owned()
        }
        "create" => {
            std::fs::write(subject, "new")?;
            subject.to_owned()
        }
        "print" => {
            println!("{subject}");
            subject.to_owned()
        }
        "remember" => REMEMBERED.get_or_init(|| subject.to_owned()).clone(),
        "resolve" => subject.to_socket_addrs()?.count().to_string(),
        "connect" => TcpStream::connect(subject)?.peer_addr()?.port().to_string(),
        "listen" => TcpListener::bind(subject)?.local_addr()?.port().to_string(),
        "datagram" => receive_own_datagram(subject)?,
        "get" => get(subject)?,
        "set-key" => {
            store::open("")?.set("key", subject.as_bytes())?;
            subject.to_owned()
        }
        "key" => String::from_utf8(store::open("")?.get("key")?.unwrap_or_default())?,
        _ => panic!("unknown attempt {what}"),
    })
}

/// Sends a datagram from one socket to another, as two calls could.
fn receive_own_datagram(address: &str) -> std::io::Result<String> {
    let receiver = UdpSocket::bind(address)?;
    UdpSocket::bind("127.0.0.1:0")?.send_to(b"hello", address)?;
    std::thread::sleep(Duration::from_millis(10));
    receiver.set_nonblocking(true)?;
    let (length, _) = receiver.recv_from(&mut [0; 16])?;
    Ok(length.to_string())
}

/// Returns the status of a plain HTTP request.
fn get(authority: &str) -> Result<String, Box<dyn Error>> {
    let request = OutgoingRequest::new(Fields::new());
    request.set_authority(Some(authority)).unwrap();
    request.set_path_with_query(Some("/")).unwrap();
    let pending = outgoing_handler::handle(request, None)?;
    pending.subscribe().block();
    let response = pending.get().unwrap().unwrap()?;
    Ok(response.status().to_string())
}
