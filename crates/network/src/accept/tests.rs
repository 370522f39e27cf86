//! Clients from several addresses at a listener of eight connections, which echoes bytes.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::*;

const MOST: usize = 8;
const PATIENCE: Duration = Duration::from_secs(30);

async fn echo_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let echo = |stream, _| async move {
            let (mut reader, mut writer) = tokio::io::split(stream);
            let _ = tokio::io::copy(&mut reader, &mut writer).await;
        };
        connections(&listener, MOST, &CancellationToken::new(), echo).await;
    });
    address
}

/// Connects from the address `127.0.0.HOST`.
async fn connect(server: SocketAddr, host: u8) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, host], 0).into()).unwrap();
    socket.connect(server).await.unwrap()
}

async fn is_served(stream: &mut TcpStream) -> bool {
    let echo = async {
        stream.write_u8(7).await?;
        stream.read_u8().await
    };
    matches!(timeout(PATIENCE, echo).await, Ok(Ok(7)))
}

#[tokio::test]
async fn stalled_connections_of_a_few_addresses_neither_block_nor_close_those_of_others() {
    let server = echo_server().await;
    let mut earlier = connect(server, 2).await;
    let mut stalled = Vec::new();
    for host in [3, 4] {
        for _ in 0..5 * MOST {
            stalled.push(connect(server, host).await);
        }
    }
    assert!(is_served(&mut connect(server, 5).await).await);
    assert!(is_served(&mut earlier).await);
}

#[tokio::test]
async fn a_client_beyond_the_share_of_its_address_is_served_when_another_one_leaves() {
    let server = echo_server().await;
    let mut open = Vec::new();
    for _ in 0..=MOST * 3 / 4 {
        open.push(connect(server, 2).await);
    }
    open.remove(0);
    for stream in &mut open {
        assert!(is_served(stream).await);
    }
}
