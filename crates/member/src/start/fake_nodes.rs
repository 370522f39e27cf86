//! Makes the fake Nodes of a start. The leader's node loop finds them by their annotation, as it
//! finds those of a user.

use std::net::Ipv4Addr;

use coracle_api::cluster::fake_node::{self, FakeState};
use coracle_engine::FAKE_CAPACITY;
use coracle_node::NodeConfig;
use coracle_replica::Error;
use coracle_server::api_server::ApiServer;
use futures_util::future::try_join_all;

use super::registration::{PREFIX, prefix_for, register};
use crate::config::ClusterConfig;

/// The Nodes that are made at a time. The first ones go one by one, so that their ranges follow
/// their numbers.
const WAVE: usize = 64;
/// The prefix of the widest range of a fake node.
const WIDEST: u8 = 16;

fn prefix(options: &ClusterConfig) -> u8 {
    prefix_for(WIDEST, options.capacity.unwrap_or(FAKE_CAPACITY).pods).unwrap_or(WIDEST)
}

/// Refuses more fake nodes than a /8 has ranges.
pub(super) fn check(options: &ClusterConfig) -> Result<(), String> {
    let asked = options.fake_nodes;
    let most = 1_usize << (prefix(options) - 8);
    if asked > most {
        return Err(format!(
            "{asked} fake nodes do not fit: the addresses of their pods suffice for {most} nodes"
        ));
    }
    Ok(())
}

/// Makes the Nodes that the cluster lacks.
pub(super) async fn make(options: &ClusterConfig, api: &ApiServer) -> Result<(), Error> {
    let mut wave = Vec::new();
    for index in 0..options.fake_nodes {
        wave.push(Box::pin(make_one(options, api, index)));
        if index <= WAVE || wave.len() == WAVE || index + 1 == options.fake_nodes {
            try_join_all(std::mem::take(&mut wave)).await?;
        }
    }
    Ok(())
}

async fn make_one(options: &ClusterConfig, api: &ApiServer, index: usize) -> Result<(), Error> {
    let mut config = NodeConfig::new(format!("fake-{index}"));
    config.capacity = options.capacity.unwrap_or(FAKE_CAPACITY);
    config.annotations.insert(
        fake_node::ANNOTATION.into(),
        FakeState::Running.annotation_value().into(),
    );
    register(api, &mut config, wide_range(prefix(options), index as u32)).await
}

/// The range of a node that needs more than the API server gives. Each width has its own reserved
/// /8 behind 240.0.0.0/8.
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
