//! A WASI 0.2 command that receives streams, one after another.

mod stream;

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener};

fn main() -> io::Result<()> {
    let port = std::env::args().next_back().and_then(|it| it.parse().ok());
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port.expect(stream::PORT_ARGUMENT)))?;
    let mut buffer = vec![0; stream::BLOCK_BYTES];
    for connection in listener.incoming() {
        let mut connection = connection?;
        let mut received = 0;
        while let count @ 1.. = connection.read(&mut buffer)? {
            stream::count(&mut received, &buffer[..count]);
        }
        connection.write_all(&received.to_be_bytes())?;
    }
    Ok(())
}
