//! Prints how sockets behave on loopback, and at their limit.

use std::fmt::Debug;

use wasi3::say;
use wasip3::sockets::types::{ErrorCode, IpAddressFamily, IpSocketAddress, TcpSocket, UdpSocket};
use wasip3::wit_stream;

async fn show(what: &str, value: impl Debug) {
    say(format!("{what}: {value:?}\n")).await;
}

fn socket() -> TcpSocket {
    TcpSocket::create(IpAddressFamily::Ipv4).unwrap()
}

async fn connect(to: IpSocketAddress) -> Result<TcpSocket, ErrorCode> {
    let client = socket();
    client.connect(to).await.map(|()| client)
}

async fn send(socket: &TcpSocket, text: &str) -> Result<(), ErrorCode> {
    let (mut to, sent) = wit_stream::new();
    let done = socket.send(sent);
    to.write_all(text.into()).await;
    drop(to);
    done.await
}

async fn rest(socket: &TcpSocket) -> Result<String, ErrorCode> {
    let (from, done) = socket.receive();
    let text = String::from_utf8(from.collect().await).unwrap();
    done.await.map(|()| text)
}

/// No line depends on a port number or on timing.
pub async fn behaviours() {
    let listener = socket();
    show("an unbound address", listener.get_local_address()).await;
    show("a read without a peer", rest(&listener).await).await;
    listener.bind(crate::at((127, 0, 0, 1), 0)).unwrap();
    let address = listener.get_local_address().unwrap();
    let mut arrivals = listener.listen().unwrap();
    show("a second listen", listener.listen().map(drop)).await;
    drop(listener);
    show("the port of a dropped listener", socket().bind(address)).await;

    let client = connect(address).await.unwrap();
    let server = arrivals.next().await.unwrap();
    show("a question", send(&client, "question").await).await;
    show("  a second stream", send(&client, "").await).await;
    show("  the peer reads", rest(&server).await).await;
    show("  once more", rest(&server).await).await;
    let (answer, done) = client.receive();
    drop(client);
    show("an answer to a dropped socket", send(&server, "ok").await).await;
    show("  its stream", (answer.collect().await, done.await)).await;

    for unread in ["", "unread"] {
        for closer in ["client", "server"] {
            let mut closes = connect(address).await.unwrap();
            let mut stays = arrivals.next().await.unwrap();
            if closer == "server" {
                std::mem::swap(&mut closes, &mut stays);
            }
            send(&stays, unread).await.unwrap();
            drop(closes);
            show(&format!("a {closer} leaves {unread:?}"), rest(&stays).await).await;
        }
    }

    drop(arrivals);
    show("a closed port", connect(address).await.map(drop)).await;
}

/// Creates sockets until it hits the limit.
pub async fn many() {
    let create = || UdpSocket::create(IpAddressFamily::Ipv4).ok();
    let kept: Vec<_> = std::iter::from_fn(create).collect();
    show("sockets", kept.len()).await;
}
