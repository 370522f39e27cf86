//! Learns the addresses of other members from announcements and from the user.

use std::io;

use coracle_raft::MemberId;

use super::Network;
use crate::credentials::CONTROL;

/// The maximum number of a member's addresses accepted from one response.
const HINTED_MAX: usize = 8;

/// Why no member was found at an address.
#[derive(Debug, thiserror::Error)]
pub enum DiscoverError {
    #[error("the cluster has no other members")]
    NoOtherMembers,
    #[error("no member of this cluster answers there")]
    NotAMember,
    #[error(transparent)]
    Connect(io::Error),
}

impl Network {
    /// Records possible `HOST:PORT` addresses of a member, and tries them immediately.
    ///
    /// Any host on the local network can announce addresses, so they are ignored unless the member
    /// is unreachable.
    pub(crate) fn add_hint(&self, member: MemberId, addresses: impl Iterator<Item = String>) {
        if !self.missing().contains(&member) {
            return;
        }
        let known = self.peer_table.addresses(member);
        let new: Vec<String> = addresses
            .take(HINTED_MAX)
            .filter(|address| !known.contains(address))
            .collect();
        if new.is_empty() {
            return;
        }
        tracing::info!(member = member.0, addresses = ?new, "another member may be at new addresses");
        for address in new {
            self.peer_table.add_hint(member, address);
        }
        if let Some(link) = self.links.lock().get(&member) {
            link.state.again.notify_one();
        }
    }

    /// Finds out which member is listening at an address that the user gave, and connects to it.
    pub async fn discover(&self, address: &str) -> Result<MemberId, DiscoverError> {
        let mut reason = DiscoverError::NoOtherMembers;
        for member in self.peer_table.others(self.me) {
            match self.connect_at(member, address, CONTROL).await {
                Ok(_) => {
                    self.peer_table.add_hint(member, address.to_owned());
                    if let Some(link) = self.link(member) {
                        link.state.again.notify_one();
                    }
                    return Ok(member);
                }
                // The peer is a different member, or does not belong to this cluster.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    reason = DiscoverError::NotAMember;
                }
                Err(error) => return Err(DiscoverError::Connect(error)),
            }
        }
        Err(reason)
    }
}
