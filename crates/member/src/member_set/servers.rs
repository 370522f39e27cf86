//! Finds a living member for the clients inside this process, which outlive any one member.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use coracle_raft::MemberId;
use coracle_server::http::HttpServer;

/// How long a refusal takes. A client that retries without a back-off would otherwise spin, and
/// hold a paused clock.
const REFUSAL_WAIT: Duration = Duration::from_millis(100);

/// The latest server of each member of this process, running or not.
#[derive(Debug, Default)]
pub struct Servers(RwLock<BTreeMap<MemberId, Arc<HttpServer>>>);

impl Servers {
    /// A member has started.
    pub(super) fn set(&self, id: MemberId, server: &Arc<HttpServer>) {
        self.0
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(id, Arc::clone(server));
    }

    /// The first running member that has caught up, or else one that is starting, or else a stopped
    /// one.
    pub fn best(&self) -> Arc<HttpServer> {
        let servers = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let rank = |server: &&Arc<HttpServer>| {
            (
                server.replica.shutdown.is_cancelled(),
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

    /// The server of one member, or of any. A stopped member refuses, as its socket would.
    pub(super) async fn connect(&self, member: Option<MemberId>) -> io::Result<Arc<HttpServer>> {
        let server = match member {
            Some(id) => self
                .0
                .read()
                .unwrap_or_else(PoisonError::into_inner)
                .get(&id)
                .cloned(),
            None => Some(self.best()),
        };
        if let Some(server) = server.filter(|server| !server.replica.shutdown.is_cancelled()) {
            return Ok(server);
        }
        tokio::time::sleep(REFUSAL_WAIT).await;
        let why = member.map_or_else(
            || "no member is running".to_owned(),
            |id| format!("member {} is not running", id.0),
        );
        Err(io::Error::new(
            io::ErrorKind::ConnectionRefused,
            format!("connection refused: {why}"),
        ))
    }
}
