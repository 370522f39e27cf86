//! A pool of idle connections to other members. A new connection needs a TLS handshake, which takes
//! far longer than a call.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_http::client::Http1Sender;
use coracle_raft::MemberId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The maximum number of idle connections per member.
const IDLE_MAX: usize = 32;
/// How long a connection may stay idle and still be reused. The other member closes it after ten
/// seconds, which could otherwise interrupt a call in transit.
const AGE_MAX: Duration = Duration::from_secs(5);

type Connections = BTreeMap<MemberId, Vec<(Http1Sender, Instant)>>;

/// The idle connections for each member, newest last.
#[derive(Debug, Default)]
pub(super) struct IdleConnections(Mutex<Connections>);

impl IdleConnections {
    pub(super) fn take(&self, member: MemberId) -> Option<Http1Sender> {
        let mut all = self.0.lock();
        all.retain(|_, idle| {
            idle.retain(|(sender, since)| !sender.is_closed() && since.elapsed() < AGE_MAX);
            !idle.is_empty()
        });
        Some(all.get_mut(&member)?.pop()?.0)
    }

    pub(super) fn put(&self, member: MemberId, sender: Http1Sender) {
        let mut all = self.0.lock();
        let idle = all.entry(member).or_default();
        if idle.len() < IDLE_MAX {
            idle.push((sender, Instant::now()));
        }
    }
}
