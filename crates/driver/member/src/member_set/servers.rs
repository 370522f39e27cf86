//! Finds a running member for the clients inside this process, which can outlive any one member.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_raft::MemberId;
use coracle_server::http::HttpServer;
use parking_lot::RwLock;

/// The delay before a connection is refused. Without it, a client that retries without backoff
/// would spin and keep a paused clock from advancing.
const REFUSAL_WAIT: Duration = Duration::from_millis(100);

/// The latest server of each member of this process, running or not.
#[derive(Debug, Default)]
pub struct Servers(RwLock<BTreeMap<MemberId, Arc<HttpServer>>>);

impl Servers {
    /// Records the server of a member that has just started.
    pub(crate) fn set(&self, id: MemberId, server: &Arc<HttpServer>) {
        self.0.write().insert(id, Arc::clone(server));
    }

    /// Returns the latest server of a member, which may have stopped.
    pub(super) fn of(&self, id: MemberId) -> Option<Arc<HttpServer>> {
        self.0.read().get(&id).cloned()
    }

    /// Returns the first running member that has caught up. Falls back to one that is still
    /// starting, then to a paused one, and then to a stopped one.
    pub fn best(&self) -> Arc<HttpServer> {
        let servers = self.0.read();
        let rank = |server: &&Arc<HttpServer>| {
            (
                server.replica.shutdown.is_cancelled(),
                is_paused(server),
                !server.replica.is_current(),
            )
        };
        Arc::clone(
            servers
                .values()
                .min_by_key(rank)
                .expect("a cluster has a member"),
        )
    }

    /// Returns the server of a specific member, or of any. A stopped member refuses the connection,
    /// as its socket would.
    pub(super) async fn connect(&self, member: Option<MemberId>) -> io::Result<Arc<HttpServer>> {
        let server = match member {
            Some(id) => self.of(id),
            None => Some(self.best()),
        };
        if let Some(server) = server.filter(|server| !server.replica.shutdown.is_cancelled()) {
            return Ok(server);
        }
        tokio::time::sleep(REFUSAL_WAIT).await;
        let reason = member.map_or_else(
            || "no member is running".to_owned(),
            |id| format!("member {} is not running", id.0),
        );
        Err(io::Error::new(
            io::ErrorKind::ConnectionRefused,
            format!("connection refused: {reason}"),
        ))
    }
}

/// Returns whether a fault has paused a member's node.
pub(crate) fn is_paused(server: &HttpServer) -> bool {
    let api = &server.api;
    server.replica.clock.is_virtual()
        && api.nodes().machine_faults.is_paused(&api.data_plane().node)
}
