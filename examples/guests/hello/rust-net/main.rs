//! A web server with `std::net` that answers one client at a time.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

fn main() -> std::io::Result<()> {
    println!("starting");
    for client in TcpListener::bind("0.0.0.0:8080")?.incoming() {
        let mut client = client?;
        if BufReader::new(&client)
            .lines()
            .map_while(Result::ok)
            .any(|line| line.is_empty())
        {
            let _ = client.write_all(b"HTTP/1.0 200 OK\r\n\r\nHello from Rust\n");
        }
    }
    Ok(())
}
