//! The default pod limit of a node that runs all its pods inside the process.

use coracle_node::NodeConfig;

use crate::config::ClusterConfig;

/// Such pods are cheap while they are idle. This is room for 5,000 of them, even if all are
/// replaced at once.
const IN_PROCESS_PODS: u32 = 10_000;

/// Raises a node's pod limit to the default for pods inside the process, as far as the node has
/// addresses for them. A limit that the host chose stays, and so does that of a node with Docker.
pub(super) fn raise(options: &ClusterConfig, config: &mut NodeConfig) {
    #[cfg(feature = "docker")]
    if super::docker::socket(options).is_some() {
        return;
    }
    if options.max_pods.is_none() && options.capacity.is_none() {
        config.capacity.pods = IN_PROCESS_PODS.min(config.in_process_addresses());
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn limit(options: &ClusterConfig, overflow_prefix: u8) -> u32 {
        let mut config = NodeConfig::new("node");
        config.capacity = options.capacity_or(|| config.capacity);
        config.overflow_range = Some((Ipv4Addr::new(250, 0, 0, 0), overflow_prefix));
        raise(options, &mut config);
        config.capacity.pods
    }

    #[test]
    fn a_node_takes_no_more_pods_than_it_has_addresses() {
        let options = ClusterConfig::default();
        assert_eq!(limit(&options, 16), IN_PROCESS_PODS);
        assert_eq!(limit(&options, 23), 127 + 510);
    }

    #[test]
    fn a_limit_that_the_host_chose_stays() {
        let options = ClusterConfig {
            max_pods: Some(7),
            ..ClusterConfig::default()
        };
        assert_eq!(limit(&options, 16), 7);
    }

    #[cfg(feature = "docker")]
    #[test]
    fn a_node_with_docker_keeps_the_limit_of_kubernetes() {
        let options = ClusterConfig {
            docker: Some("docker.sock".into()),
            ..ClusterConfig::default()
        };
        assert_eq!(limit(&options, 16), 110);
    }
}
