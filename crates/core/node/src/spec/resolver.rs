//! A pod's resolver configuration: `dnsPolicy`, then `dnsConfig` on top.
//!
//! The rules come from <https://kubernetes.io/docs/concepts/services-networking/dns-pod-service/>,
//! and the limits from the kubelet's validation.

use std::net::IpAddr;

use coracle_api::typed;
use coracle_runtime::{HostAlias, Resolver};

use crate::NodeConfig;
use crate::spec::pod_spec::PodView;

/// The limit of libc's resolver. Like the kubelet, the node drops any further nameservers.
const NAMESERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;

/// Builds a pod's resolver configuration.
pub(crate) fn of(pod: &PodView, config: &NodeConfig) -> Resolver {
    let spec = pod.spec();
    let on_host = spec.host_network();
    let mut resolver = match spec.dns_policy() {
        "None" => Resolver::default(),
        "ClusterFirstWithHostNet" => cluster(pod, config),
        // On the host network, `ClusterFirst` falls back to the node's resolver, whose loopback
        // addresses are reachable there.
        _ if on_host => config.resolver.clone(),
        "Default" => of_node(config),
        _ => cluster(pod, config),
    };
    let own = spec.dns_config();
    resolver
        .nameservers
        .extend(own.nameservers().map(str::to_owned));
    resolver.searches.extend(own.searches().map(str::to_owned));
    for option in own.options() {
        let name = option.name();
        resolver
            .options
            .retain(|known| known.split(':').next() != Some(name));
        resolver
            .options
            .push(match option.value().filter(|value| !value.is_empty()) {
                Some(value) => format!("{name}:{value}"),
                None => name.to_owned(),
            });
    }
    dedup(&mut resolver.nameservers);
    dedup(&mut resolver.searches);
    resolver.nameservers.truncate(NAMESERVERS_MAX);
    resolver.searches.truncate(SEARCHES_MAX);
    resolver
}

/// Returns the node's resolver for a pod with its own network, which cannot reach the machine's
/// loopback interface.
///
/// systemd-resolved listens only on loopback. The cluster DNS is used instead in that case, because
/// it forwards to the machine's resolver.
fn of_node(config: &NodeConfig) -> Resolver {
    let mut resolver = config.resolver.clone();
    resolver.nameservers.retain(|server| {
        !server
            .parse::<IpAddr>()
            .is_ok_and(|address| address.is_loopback())
    });
    if resolver.nameservers.is_empty() {
        resolver
            .nameservers
            .extend(config.cluster_dns.iter().map(IpAddr::to_string));
    }
    resolver
}

/// Returns the cluster DNS configuration, or the node's resolver if there is no cluster DNS.
fn cluster(pod: &PodView, config: &NodeConfig) -> Resolver {
    if config.cluster_dns.is_empty() {
        return of_node(config);
    }
    let domain = &config.cluster_domain;
    let mut searches = vec![
        format!("{}.svc.{domain}", pod.namespace()),
        format!("svc.{domain}"),
        domain.clone(),
    ];
    searches.extend(config.resolver.searches.iter().cloned());
    Resolver {
        nameservers: config.cluster_dns.iter().map(IpAddr::to_string).collect(),
        searches,
        options: vec!["ndots:5".into()],
    }
}

/// Returns the pod's `hostAliases`. Invalid addresses, which the API server rejects anyway, are
/// skipped.
pub(crate) fn host_aliases(pod: &PodView) -> Vec<HostAlias> {
    let aliases = pod.spec().host_aliases();
    let alias = |alias: typed::HostAlias<'_>| {
        Some(HostAlias {
            address: alias.ip().parse().ok()?,
            names: alias.hostnames().map(str::to_owned).collect(),
        })
    };
    aliases.filter_map(alias).collect()
}

fn dedup(list: &mut Vec<String>) {
    let mut seen = std::collections::BTreeSet::new();
    list.retain(|item| seen.insert(item.clone()));
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn resolver(spec: Value, dns: &[&str]) -> Resolver {
        resolver_beside("192.0.2.1", spec, dns)
    }

    fn resolver_beside(machine: &str, mut spec: Value, dns: &[&str]) -> Resolver {
        spec["containers"] = json!([]);
        let pod = json!({"metadata": {"name": "p", "namespace": "shop", "uid": "u"}, "spec": spec});
        let mut config = NodeConfig::new("n");
        config.cluster_dns = dns.iter().map(|address| address.parse().unwrap()).collect();
        config.resolver = Resolver {
            nameservers: vec![machine.into()],
            searches: vec!["lan".into()],
            options: Vec::new(),
        };
        of(&PodView::of_value(pod).unwrap(), &config)
    }

    #[test]
    fn the_clusters_names_come_first_and_the_nodes_domains_behind_them() {
        let found = resolver(json!({}), &["10.42.0.1"]);
        assert_eq!(found.nameservers, ["10.42.0.1"]);
        assert_eq!(
            found.searches,
            [
                "shop.svc.cluster.local",
                "svc.cluster.local",
                "cluster.local",
                "lan"
            ]
        );
        assert_eq!(found.options, ["ndots:5"]);
    }

    #[test]
    fn pods_that_ask_for_the_nodes_resolver_or_find_no_other_get_it() {
        for (spec, dns) in [
            (json!({"dnsPolicy": "Default"}), &["10.42.0.1"][..]),
            (
                json!({"dnsPolicy": "ClusterFirst", "hostNetwork": true}),
                &["10.42.0.1"],
            ),
            (json!({"dnsPolicy": "ClusterFirst"}), &[]),
        ] {
            assert_eq!(resolver(spec, dns).nameservers, ["192.0.2.1"]);
        }
        let on_host = json!({"dnsPolicy": "ClusterFirstWithHostNet", "hostNetwork": true});
        assert_eq!(resolver(on_host, &["10.42.0.1"]).nameservers, ["10.42.0.1"]);
    }

    #[test]
    fn a_pods_dns_config_is_merged_and_its_options_override() {
        let spec = json!({"dnsConfig": {"nameservers": ["192.0.2.9", "10.42.0.1"], "searches": ["example"],
            "options": [{"name": "ndots", "value": "2"}, {"name": "edns0"}]}});
        let found = resolver(spec, &["10.42.0.1"]);
        assert_eq!(found.nameservers, ["10.42.0.1", "192.0.2.9"]);
        assert_eq!(found.searches.last().unwrap(), "example");
        assert_eq!(found.options, ["ndots:2", "edns0"]);
        let own = json!({"dnsPolicy": "None", "dnsConfig": {"nameservers": ["192.0.2.9"]}});
        let only = Resolver {
            nameservers: vec!["192.0.2.9".into()],
            ..Resolver::default()
        };
        assert_eq!(resolver(own, &["10.42.0.1"]), only);
    }

    #[test]
    fn a_resolver_on_the_machines_loopback_is_queried_directly_only_from_the_machines_network() {
        let servers = |spec| resolver_beside("127.0.0.53", spec, &["10.42.0.1"]).nameservers;
        assert_eq!(servers(json!({"dnsPolicy": "Default"})), ["10.42.0.1"]);
        assert_eq!(
            servers(json!({"dnsPolicy": "Default", "hostNetwork": true})),
            ["127.0.0.53"]
        );
        assert_eq!(
            servers(json!({"dnsPolicy": "ClusterFirst", "hostNetwork": true})),
            ["127.0.0.53"]
        );
    }
}
