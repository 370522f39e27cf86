//! Prints how sockets behave on loopback, one line per behavior. No line depends on a port number
//! or on timing.

use std::io::{
    ErrorKind, Read as _, Write as _, self,
};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};

const ANY: &str = "127.0.0.1:0";

fn show<T: std::fmt::Debug>(what: &str, result: io::Result<T>) {
    println!("{what}: {:?}", result.map_err(|error| error.kind()));
}

fn pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind(ANY)?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    Ok((client, listener.accept()?.0))
}

fn rest(stream: &mut TcpStream) -> io::Result<String> {
    let mut text = String::new();
    stream.read_to_string(&mut text).map(|_| text)
}

/// A kernel reports a closed peer only after the peer's reply has arrived.
fn write_until_refused(stream: &mut TcpStream) -> io::Result<()> {
    (0..100_000).try_for_each(|_| stream.write(b"x").map(drop))
}

fn closing() -> io::Result<()> {
    for (who, is_client) in [("client", true), ("server", false)] {
        let (client, server) = pair()?;
        let (mut stays, mut closes) = if is_client {
            (client, server)
        } else {
            (server, client)
        };
        closes.write_all(b"bye")?;
        drop(closes);
        show(
            &format!("a {who} reads from a closed peer"),
            rest(&mut stays),
        );
        show("  its first write", stays.write(b"x"));
        show("  later writes", write_until_refused(&mut stays));
        show("  one more", stays.write(b"x"));
        show("  a read after that", rest(&mut stays));
    }
    let (mut client, mut server) = pair()?;
    client.write_all(b"question")?;
    show("a shutdown for writing", client.shutdown(Shutdown::Write));
    show("  once more", client.shutdown(Shutdown::Write));
    show("  a write after it", client.write(b"x"));
    show("  the peer reads", rest(&mut server));
    show("  the peer writes", server.write(b"answer"));
    drop(server);
    show("  the answer", rest(&mut client));
    let (mut client, _server) = pair()?;
    show("a shutdown for reading", client.shutdown(Shutdown::Read));
    show("  a read after it", rest(&mut client));
    show("  a write after it", client.write(b"x"));
    Ok(())
}

fn connecting() -> io::Result<()> {
    let listener = TcpListener::bind(ANY)?;
    let at = listener.local_addr()?;
    show("a port that is taken", TcpListener::bind(at).map(drop));
    show(
        "an address of another machine",
        TcpListener::bind("192.0.2.1:0").map(drop),
    );
    listener.set_nonblocking(true)?;
    show("an accept without a client", listener.accept().map(drop));
    drop(listener);
    show(
        "a connection to a closed port",
        TcpStream::connect(at).map(drop),
    );
    show("a connection to port 0", TcpStream::connect(ANY).map(drop));
    let (mut client, mut server) = pair()?;
    show(
        "both ends agree on the addresses",
        Ok(client.local_addr()? == server.peer_addr()?),
    );
    show("an empty write", client.write(b""));
    show(
        "the hop limit",
        client.set_ttl(7).and_then(|()| client.ttl()),
    );
    show("a pending error", client.take_error());
    server.set_nonblocking(true)?;
    show("a read without bytes", server.read(&mut [0; 8]));
    client.set_nonblocking(true)?;
    show(
        "writes that nobody reads",
        (0..100_000).try_for_each(|_| client.write(&[0; 4096]).map(drop)),
    );
    Ok(())
}

fn datagrams() -> io::Result<()> {
    let one = UdpSocket::bind(ANY)?;
    let other = UdpSocket::bind(ANY)?;
    let mut room = [0; 4];
    let from: SocketAddr = one.local_addr()?;
    let to = other.local_addr()?;
    show(
        "a datagram port that is taken",
        UdpSocket::bind(to).map(drop),
    );
    show("a datagram without a peer", one.send(b"x"));
    show(
        "a datagram that is too large",
        one.send_to(&vec![0; 70_000], to),
    );
    for sent in ["", "longer than the room"] {
        one.send_to(sent.as_bytes(), to)?;
        show(
            &format!("the datagram {sent:?}"),
            other
                .recv_from(&mut room)
                .map(|(length, peer)| (length, peer == from)),
        );
    }
    other.set_nonblocking(true)?;
    show(
        "no datagram",
        Ok(other
            .recv(&mut room)
            .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)),
    );
    Ok(())
}

fn main() {
    show("closing", closing());
    show("connecting", connecting());
    show("datagrams", datagrams());
}
