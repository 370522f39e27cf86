//! A WASI 0.3 service whose path `/send/ADDRESS/COUNT` sends a stream of that many blocks.

mod stream;

use std::error::Error;
use std::net::SocketAddrV4;

use wasip3::http::types::{ErrorCode, Fields, Request, Response};
use wasip3::sockets::types::{IpAddressFamily, IpSocketAddress, Ipv4SocketAddress, TcpSocket};
use wasip3::wit_bindgen::{self, StreamResult};
use wasip3::{wit_future, wit_stream};

wasip3::http::service::export!(Caller);

struct Caller;

impl wasip3::exports::http::handler::Guest for Caller {
    async fn handle(request: Request) -> Result<Response, ErrorCode> {
        let outcome = call(&request.get_path_with_query().unwrap_or_default()).await;
        let text = outcome.map_or_else(|error| error.to_string(), |()| "done".to_owned());
        let (mut to, body) = wit_stream::new();
        let (_, trailers) = wit_future::new(|| Ok(None));
        wit_bindgen::spawn_local(async move {
            to.write_all(text.into_bytes()).await;
        });
        Ok(Response::new(Fields::new(), Some(body), trailers).0)
    }
}

async fn call(path: &str) -> Result<(), Box<dyn Error>> {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["", "send", address, count] => send(address.parse()?, count.parse()?).await,
        _ => Err("no such path".into()),
    }
}

async fn send(address: SocketAddrV4, blocks: u32) -> Result<(), Box<dyn Error>> {
    let address = Ipv4SocketAddress {
        address: address.ip().octets().into(),
        port: address.port(),
    };
    let connection = TcpSocket::create(IpAddressFamily::Ipv4)?;
    connection.connect(IpSocketAddress::Ipv4(address)).await?;
    let (mut to, sent) = wit_stream::new();
    let done = connection.send(sent);
    let (from, _) = connection.receive();
    let block = stream::block();
    for _ in 0..blocks {
        let (mut status, mut rest) = to.write(block.clone()).await;
        while matches!(status, StreamResult::Complete(_)) && rest.remaining() > 0 {
            (status, rest) = to.write_buf(rest).await;
        }
    }
    drop(to);
    done.await?;
    (from.collect().await == stream::receipt(blocks)).ok_or("wrong receipt".into())
}
