//! A web server with tokio. With the argument `HOST:PORT`, it is that server's client instead.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};

const GREETINGS: usize = 5;
const SECOND: Duration = Duration::from_secs(1);

fn main() -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    match std::env::args().nth(1) {
        Some(server) => runtime.block_on(visit(&server)),
        None => runtime.block_on(serve()),
    }
}

async fn serve() -> io::Result<()> {
    let listener = TcpListener::bind("0.0.0.0:8080").await?;
    loop {
        let (client, _) = listener.accept().await?;
        tokio::spawn(respond(client));
    }
}

async fn respond(mut client: TcpStream) -> io::Result<()> {
    // An empty line marks the end of the request's headers.
    let mut lines = BufReader::new(&mut client).lines();
    while let Some(line) = lines.next_line().await? {
        if line.is_empty() {
            break;
        }
    }
    let response = b"HTTP/1.0 200 OK\r\n\r\nHello from tokio\n";
    client.write_all(response).await
}

async fn visit(server: &str) -> io::Result<()> {
    // tokio's own lookup needs a thread.
    let mut addresses = server.to_socket_addrs()?;
    let address = addresses.next().ok_or(io::ErrorKind::NotFound)?;
    let mut greetings = 0;
    while greetings < GREETINGS {
        match timeout(SECOND, fetch(address)).await {
            Ok(Ok(response)) if response.contains("Hello") => greetings += 1,
            failure => println!("trying again after {failure:?}"),
        }
        sleep(SECOND).await;
    }
    println!("got {greetings} greetings");
    Ok(())
}

async fn fetch(server: SocketAddr) -> io::Result<String> {
    // The server must respond although another request is unfinished.
    let mut unfinished = TcpStream::connect(server).await?;
    unfinished.write_all(b"GET").await?;
    sleep(SECOND / 10).await;

    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}
