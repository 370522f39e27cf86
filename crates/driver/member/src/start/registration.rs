//! Registers a node of this process with its cluster.

use std::net::Ipv4Addr;

use coracle_api::resources::NODES;
use coracle_api::{Method, ObjectKey, Request, UserInfo};
use coracle_apiserver::ServerOptions;
use coracle_member_handle::Error;
use coracle_node::NodeConfig;
use coracle_server::api_server::ApiServer;
use coracle_store::View;
use serde_json::json;

/// The prefix length of the range that the cluster assigns to a node that requests none.
pub(super) const PREFIX: u8 = 24;

/// Creates the Node object if it does not exist, and stores its assigned pod range in `config`.
///
/// A new node requests `range`, or a wider range if the default is too small. If another node has
/// taken that range, it accepts any.
pub(super) async fn register(
    api: &ApiServer,
    config: &mut NodeConfig,
    range: Option<(Ipv4Addr, u8)>,
) -> Result<(), Error> {
    let key = ObjectKey::new(NODES, "", &config.name);
    if api.replica().local_view().object(&key).is_none() {
        let mut node = json!({
            "kind": "Node", "apiVersion": "v1",
            "metadata": {"name": config.name, "labels": config.labels, "annotations": config.annotations},
            "status": {"capacity": {
                "cpu": format!("{}m", config.capacity.cpu_millis),
                "memory": format!("{}Ki", config.capacity.memory / 1024),
                "pods": config.capacity.pods.to_string(),
            }},
        });
        let user = UserInfo::node(&config.name);
        let create = |node| {
            api.respond(Request::new(Method::Post, "/api/v1/nodes", user.clone()).json(node))
        };
        let range = range
            .or_else(|| wide_range(&api.replica().view(), api.options(), config.capacity.pods));
        let mut refused = true;
        if let Some((network, prefix)) = range {
            let mut with_range = node.clone();
            with_range["spec"] = json!({"podCIDR": format!("{network}/{prefix}")});
            refused = create(with_range).await.failure().is_some();
        }
        // Fall back to a range that the cluster assigns. A 409 means that the Node already exists,
        // which is fine.
        if refused
            && let Some(status) = create(node.take())
                .await
                .failure()
                .filter(|status| status.code != 409)
        {
            return Err(Error::api(&status));
        }
    }
    let range = api
        .replica()
        .local_view()
        .object(&key)
        .map(|node| node.value(None)["spec"]["podCIDR"].clone());
    let range = range
        .as_ref()
        .and_then(|range| range.as_str())
        .and_then(|text| text.split_once('/'));
    if let Some((network, prefix)) = range
        && let (Ok(network), Ok(prefix)) = (network.parse(), prefix.parse())
    {
        config.pod_range = (network, prefix);
    }
    Ok(())
}

/// Finds a free range whose upper half holds `pods` WebAssembly pods. Returns `None` if the default
/// range is large enough or no range is free.
fn wide_range(view: &View, server: &ServerOptions, pods: u32) -> Option<(Ipv4Addr, u8)> {
    // Most nodes fit the default, so avoid listing all Nodes.
    if prefix_for(server.ranges.pod_prefix, pods) == Some(PREFIX) {
        return None;
    }
    free_range(
        server.ranges.pod_network.into(),
        server.ranges.pod_prefix,
        &taken(view),
        pods,
    )
}

/// Returns the pod ranges of all nodes.
fn taken(view: &View) -> Vec<(u32, u8)> {
    view.list(&NODES, None)
        .filter_map(|node| parse(node.value(None)["spec"]["podCIDR"].as_str()?))
        .collect()
}

/// Returns a predicate that accepts ranges which overlap no node's range.
#[cfg(feature = "docker")]
pub(super) fn is_free(view: &View) -> impl Fn(&(Ipv4Addr, u8)) -> bool + use<> {
    let taken = taken(view);
    move |(network, prefix)| !overlaps((*network).into(), *prefix, &taken)
}

fn parse(range: &str) -> Option<(u32, u8)> {
    let (network, prefix) = range.split_once('/')?;
    Some((
        network.parse::<Ipv4Addr>().ok()?.into(),
        prefix
            .parse()
            .ok()
            .filter(|prefix| (1..=32).contains(prefix))?,
    ))
}

/// Finds the last free range that is large enough. Searching from the end keeps it away from
/// default ranges, which the cluster assigns from the start.
fn free_range(network: u32, prefix: u8, taken: &[(u32, u8)], pods: u32) -> Option<(Ipv4Addr, u8)> {
    let desired_prefix =
        prefix_for(prefix, pods).filter(|desired_prefix| *desired_prefix != PREFIX)?;
    let mut ranges = (0..1_u32 << (desired_prefix - prefix))
        .rev()
        .map(|index| network + (index << (32 - desired_prefix)));
    ranges
        .find(|first| !overlaps(*first, desired_prefix, taken))
        .map(|first| (first.into(), desired_prefix))
}

/// Returns the prefix length of a range with room for `pods` in each half, or `None` if the
/// cluster's range is too small.
pub(super) fn prefix_for(cluster: u8, pods: u32) -> Option<u8> {
    // The comparison is strict because the last address of the upper half is the broadcast address.
    (cluster..=PREFIX)
        .rev()
        .find(|prefix| (1_u32 << (31 - prefix)) > pods)
}

/// Returns whether a range overlaps any range in `taken`.
fn overlaps(first: u32, prefix: u8, taken: &[(u32, u8)]) -> bool {
    let mask = |other: u8| u32::MAX << (32 - prefix.min(other));
    taken
        .iter()
        .any(|(network, other)| first & mask(*other) == network & mask(*other))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER_NETWORK: u32 = 0x0a2a_0000;
    const CLUSTER_PREFIX: u8 = 16;

    fn free(taken: &[&str], pods: u32) -> Option<String> {
        let taken: Vec<_> = taken.iter().map(|range| parse(range).unwrap()).collect();
        free_range(CLUSTER_NETWORK, CLUSTER_PREFIX, &taken, pods)
            .map(|(network, prefix)| format!("{network}/{prefix}"))
    }

    #[test]
    fn a_node_with_many_pods_requests_addresses_for_all_of_them() {
        assert_eq!(free(&[], 110), None);
        assert_eq!(free(&[], 127), None);
        assert_eq!(free(&[], 128).as_deref(), Some("10.42.254.0/23"));
        assert_eq!(free(&[], 10_000).as_deref(), Some("10.42.128.0/17"));
        assert_eq!(free(&[], 40_000), None, "the cluster has not so many");
    }

    #[test]
    fn the_range_of_another_node_is_never_requested() {
        assert_eq!(
            free(&["10.42.200.0/24"], 10_000).as_deref(),
            Some("10.42.0.0/17")
        );
        assert_eq!(free(&["10.42.200.0/24", "10.42.0.0/24"], 10_000), None);
        assert_eq!(
            free(&["10.42.128.0/17"], 128).as_deref(),
            Some("10.42.126.0/23")
        );
        assert_eq!(
            free(&["192.0.2.0/24"], 10_000).as_deref(),
            Some("10.42.128.0/17")
        );
    }
}
