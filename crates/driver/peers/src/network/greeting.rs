//! The greeting that begins a control connection.

use coracle_engine::membership::HandshakeResponse;
use coracle_raft::MemberId;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Failure, GREETING_WAIT, Network, Stream, timed_out};
use crate::credentials::CONTROL;
use crate::frame;

/// The version of the peer protocol. Two members use the lower of their versions.
pub(super) const PROTOCOL: u32 = 1;

/// The greeting of a connecting member.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Hello {
    pub(super) protocol: u32,
    /// The port that the member listens on, at the address that it connects from.
    pub(super) port: u16,
}

/// The reply to a greeting.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct HelloReply {
    pub(super) protocol: u32,
    #[serde(flatten)]
    pub(super) welcome: HandshakeResponse,
}

impl Network {
    /// Opens a control connection and exchanges greetings.
    pub(super) async fn greet(&self, to: MemberId) -> Result<Stream, Failure> {
        self.greet_over(to, self.connect(to, CONTROL).await?).await
    }

    pub(super) async fn greet_over(
        &self,
        to: MemberId,
        mut stream: Stream,
    ) -> Result<Stream, Failure> {
        let greeting = async {
            frame::greet(
                &mut stream,
                &Hello {
                    protocol: PROTOCOL,
                    port: self.port,
                },
            )
            .await?;
            frame::greeting::<HelloReply>(&mut stream).await
        };
        let reply = timeout(GREETING_WAIT, greeting)
            .await
            .map_err(|_| timed_out())??;
        self.peer_table
            .change(|peer_table| peer_table.handle_handshake_response(to, reply.welcome))
            .map_err(Failure::Refused)?;
        Ok(stream)
    }
}
