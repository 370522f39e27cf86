//! Creates the fake Nodes during startup. The leader's node loop finds them by their annotation,
//! just as it finds those that a user creates.

use std::net::Ipv4Addr;

use coracle_api::cluster::fake_node::{self, FakeState};
use coracle_engine::FAKE_CAPACITY;
use coracle_member_handle::Error;
use coracle_node::NodeConfig;
use coracle_server::api_server::ApiServer;
use futures_util::future::try_join_all;

use super::registration::{PREFIX, prefix_for, register};
use crate::config::{ClusterConfig, ConfigError};

/// How many Nodes are created concurrently. The first ones are created one at a time, so that their
/// pod ranges follow their numbers.
const BATCH_SIZE: usize = 64;
/// The prefix length of the widest range that a fake node can have.
const PREFIX_MIN: u8 = 16;

fn prefix(options: &ClusterConfig) -> u8 {
    prefix_for(PREFIX_MIN, options.capacity.unwrap_or(FAKE_CAPACITY).pods).unwrap_or(PREFIX_MIN)
}

/// Rejects more fake nodes than there are pod ranges in a /8.
pub(super) fn check(options: &ClusterConfig) -> Result<(), ConfigError> {
    let requested = options.fake_nodes;
    let limit = 1_usize << (prefix(options) - 8);
    if requested > limit {
        return Err(ConfigError::TooManyFakeNodes { requested, limit });
    }
    Ok(())
}

pub(super) fn name(index: usize) -> String {
    format!("fake-{index}")
}

/// Creates the fake Nodes that do not exist yet.
pub(super) async fn create(options: &ClusterConfig, api: &ApiServer) -> Result<(), Error> {
    let mut batch = Vec::new();
    for index in 0..options.fake_nodes {
        batch.push(Box::pin(create_one(options, api, index)));
        if index <= BATCH_SIZE || batch.len() == BATCH_SIZE || index + 1 == options.fake_nodes {
            try_join_all(std::mem::take(&mut batch)).await?;
        }
    }
    Ok(())
}

async fn create_one(options: &ClusterConfig, api: &ApiServer, index: usize) -> Result<(), Error> {
    let mut config = NodeConfig::new(name(index));
    config.capacity = options.capacity.unwrap_or(FAKE_CAPACITY);
    config.annotations.insert(
        fake_node::ANNOTATION.into(),
        FakeState::Running.annotation_value().into(),
    );
    register(api, &mut config, wide_range(prefix(options), index as u32)).await
}

/// Returns the range for a node that needs more addresses than the API server assigns. Each width
/// has its own reserved /8 after 240.0.0.0/8.
fn wide_range(prefix: u8, index: u32) -> Option<(Ipv4Addr, u8)> {
    let first = u32::from_be_bytes([240 + (PREFIX - prefix), 0, 0, 0]);
    let network = Ipv4Addr::from(first + (index << (32 - prefix)));
    (prefix != PREFIX).then_some((network, prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_ranges_overlap_neither_within_a_width_nor_between_widths() {
        assert_eq!(wide_range(24, 1), None);
        assert_eq!(wide_range(23, 1), Some((Ipv4Addr::new(241, 0, 2, 0), 23)));
        assert_eq!(
            wide_range(16, 255),
            Some((Ipv4Addr::new(248, 255, 0, 0), 16))
        );
    }
}
