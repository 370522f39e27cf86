//! A WASI 0.3 command that receives streams, one after another.

mod stream;

use wasip3::sockets::types::{IpAddressFamily, IpSocketAddress, Ipv4SocketAddress, TcpSocket};
use wasip3::wit_stream;

wasip3::cli::command::export!(Sink);

struct Sink;

impl wasip3::exports::cli::run::Guest for Sink {
    async fn run() -> Result<(), ()> {
        let port = wasip3::cli::environment::get_arguments().pop();
        let port = port.and_then(|it| it.parse().ok());
        let at = Ipv4SocketAddress {
            address: (0, 0, 0, 0),
            port: port.expect(stream::PORT_ARGUMENT),
        };
        let listener = TcpSocket::create(IpAddressFamily::Ipv4).map_err(drop)?;
        listener.bind(IpSocketAddress::Ipv4(at)).map_err(drop)?;
        let mut arrivals = listener.listen().map_err(drop)?;
        let mut buffer = Vec::with_capacity(stream::BLOCK_BYTES);
        while let Some(connection) = arrivals.next().await {
            let (mut from, _) = connection.receive();
            let mut received = 0;
            loop {
                (_, buffer) = from.read(buffer).await;
                if buffer.is_empty() {
                    break;
                }
                stream::count(&mut received, &buffer);
                buffer.clear();
            }
            let (mut to, sent) = wit_stream::new();
            let done = connection.send(sent);
            to.write_all(received.to_be_bytes().into()).await;
            drop(to);
            done.await.map_err(drop)?;
        }
        Ok(())
    }
}
