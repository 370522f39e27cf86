//! Endpoints: the legacy API for the addresses behind a Service.

use std::net::IpAddr;

use coracle_api::json::{items, text};
use coracle_base::Now;
use serde_json::Value;

use crate::rules::{Column, Row, Rules, default_zero};
use crate::strategy::Strategy;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::ip::{self, check_ip};
use crate::validation::name::{dns_label, dns_subdomain, port_number, qualified_name};
use crate::{descriptions, table};

#[derive(Debug)]
struct EndpointsStrategy;

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column("Endpoints", "string", descriptions::ENDPOINTS),
    table::AGE,
];

pub(super) fn rules() -> Rules {
    Rules {
        deprecation: Some(
            "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice".into(),
        ),
        defaults: vec![default_zero("subsets[].ports[].protocol", "TCP")],
        columns: COLUMNS.to_vec(),
        ..Rules::with(EndpointsStrategy)
    }
}

impl Strategy for EndpointsStrategy {
    fn validate(
        &self,
        object: &Value,
        old: Option<&Value>,
        _subresource: &str,
        causes: &mut Causes,
    ) {
        // Unchanged subsets are not validated again.
        if old.is_none_or(|old| old["subsets"] != object["subsets"]) {
            for (index, subset) in items(object, "subsets").iter().enumerate() {
                check_subset(subset, &FieldPath::new("subsets").index(index), causes);
            }
        }
    }

    fn row(&self, object: &Value, now: Now) -> Row {
        let endpoints = table::with_more(&addresses(object), "");
        let none = items(object, "subsets").is_empty();
        let cell = if none { "<none>".to_owned() } else { endpoints };
        table::row([table::name(object), cell.into(), table::age(object, now)])
    }
}

/// Returns every combination of a ready address and a port in the same subset.
fn addresses(object: &Value) -> Vec<String> {
    let mut list = Vec::new();
    for subset in items(object, "subsets") {
        let ips = items(subset, "addresses")
            .iter()
            .map(|address| text(address, "ip"));
        let ports = items(subset, "ports");
        if ports.is_empty() {
            list.extend(ips.map(str::to_owned));
            continue;
        }
        for port in ports {
            let port = port["port"].as_i64().unwrap_or(0);
            list.extend(ips.clone().map(|ip| {
                if ip.contains(':') {
                    format!("[{ip}]:{port}")
                } else {
                    format!("{ip}:{port}")
                }
            }));
        }
    }
    list
}

fn check_subset(subset: &Value, path: &FieldPath, causes: &mut Causes) {
    let lists = ["addresses", "notReadyAddresses"];
    if lists.iter().all(|list| items(subset, list).is_empty()) {
        causes.required(path, "must specify `addresses` or `notReadyAddresses`");
    }
    for list in lists {
        for (address, at) in path.items(subset, list) {
            check_address(address, &at, causes);
        }
    }
    let ports = items(subset, "ports");
    for (index, port) in ports.iter().enumerate() {
        let path = path.child("ports").index(index);
        let name = text(port, "name");
        if ports.len() > 1 && name.is_empty() {
            causes.required(&path.child("name"), "");
        } else if !name.is_empty() {
            causes.invalid_each(&path.child("name"), name, dns_label(name));
        }
        let number = port["port"].as_i64().unwrap_or(0);
        causes.invalid_each(&path.child("port"), number, port_number(number));
        causes.one_of(
            &path.child("protocol"),
            text(port, "protocol"),
            &["SCTP", "TCP", "UDP"],
        );
        causes
            .text(port, &path, "appProtocol")
            .format(qualified_name);
    }
}

fn check_address(address: &Value, path: &FieldPath, causes: &mut Causes) {
    let at = path.child("ip");
    check_ip(&address["ip"], &at, causes);
    causes
        .text(address, path, "hostname")
        .unless_empty()
        .format(dns_label);
    causes.text(address, path, "nodeName").format(dns_subdomain);
    check_endpoint_ip(text(address, "ip"), &at, causes);
}

/// Checks that other hosts can reach an address: it must not be unspecified, loopback or
/// link-local.
pub(super) fn check_endpoint_ip(address: &str, path: &FieldPath, causes: &mut Causes) {
    let Some(ip) = ip::address(address) else {
        causes.invalid(path, address, "must be a valid IP address");
        return;
    };
    // Unwrap IPv4-mapped addresses, or `::ffff:127.0.0.1` would pass the loopback check.
    let ip = ip.to_canonical();
    if ip.is_unspecified() {
        causes.invalid(path, address, format!("may not be unspecified ({address})"));
    }
    if ip.is_loopback() {
        causes.invalid(
            path,
            address,
            "may not be in the loopback range (127.0.0.0/8, ::1/128)",
        );
    }
    let (link_local, multicast) = match ip {
        IpAddr::V4(ip) => (ip.is_link_local(), ip.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(ip) => (
            ip.is_unicast_link_local(),
            ip.segments()[0] & 0xff0f == 0xff02,
        ),
    };
    if link_local {
        causes.invalid(
            path,
            address,
            "may not be in the link-local range (169.254.0.0/16, fe80::/10)",
        );
    }
    if multicast {
        causes.invalid(
            path,
            address,
            "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)",
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cells, texts};

    #[test]
    fn subsets_are_checked_unless_unchanged() {
        let mut object = json!({"subsets": [{}, {"addresses": [{"ip": "127.0.0.1"}, {"ip": "x"}],
            "ports": [{"port": 0}, {"name": "b", "port": 1}]}]});
        rules().default(&mut object);
        assert_eq!(
            texts(rules().validate(&object, None, "")),
            [
                "subsets[0]: Required value: must specify `addresses` or `notReadyAddresses`",
                "subsets[1].addresses[0].ip: Invalid value: \"127.0.0.1\": may not be in the loopback range (127.0.0.0/8, \
                 ::1/128)",
                "subsets[1].addresses[1].ip: Invalid value: \"x\": must be a valid IP address, (e.g. 10.9.8.7 or \
                 2001:db8::ffff)",
                "subsets[1].addresses[1].ip: Invalid value: \"x\": must be a valid IP address",
                "subsets[1].ports[0].name: Required value",
                "subsets[1].ports[0].port: Invalid value: 0: must be between 1 and 65535, inclusive",
            ]
        );
        assert!(rules().validate(&object, Some(&object), "").is_empty());
        for own in [
            "::ffff:127.0.0.1",
            "::ffff:169.254.169.254",
            "::ffff:0.0.0.0",
        ] {
            let object =
                json!({"subsets": [{"addresses": [{"ip": own}], "ports": [{"port": 80}]}]});
            assert!(
                !rules().validate(&object, None, "").is_empty(),
                "{own} leads to the machine itself"
            );
        }
    }

    #[test]
    fn the_row_shows_three_addresses() {
        let object = json!({"metadata": {"name": "e"}, "subsets": [{"addresses": [{"ip": "10.42.0.1"}, {"ip": "10.42.0.2"}],
            "ports": [{"port": 80}, {"port": 443}]}]});
        let shown = "10.42.0.1:80,10.42.0.2:80,10.42.0.1:443 + 1 more...";
        assert_eq!(cells(&rules(), &object), json!(["e", shown, "<unknown>"]));
        assert_eq!(
            cells(&rules(), &json!({"metadata": {"name": "e"}}))[1],
            "<none>"
        );
    }
}
