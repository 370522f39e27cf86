//! A web server with `std::net` that answers one client at a time.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

fn main() -> std::io::Result<()> {
    println!("starting");
    let listener = TcpListener::bind("0.0.0.0:8080")?;
    for client in listener.incoming() {
        let mut client = client?;

        // An empty line marks the end of the request's headers.
        let mut lines = BufReader::new(&client).lines().map_while(Result::ok);
        let is_complete = lines.any(|line| line.is_empty());
        if is_complete {
            // A client that has already disconnected must not stop the server.
            let _ = client.write_all(b"HTTP/1.0 200 OK\r\n\r\nHello from Rust\n");
        }
    }
    Ok(())
}
