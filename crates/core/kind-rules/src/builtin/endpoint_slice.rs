//! EndpointSlices: the addresses behind a Service.

use std::net::IpAddr;

use coracle_api::Status;
use coracle_api::json::{items, items_mut, set, text};
use coracle_base::Now;
use serde_json::Value;

use super::endpoints::check_endpoint_ip;
use crate::rules::Check::Required;
use crate::rules::{Column, Generation, Row, Rules, default, field, one_of};
use crate::strategy::{Strategy, StrategyContext};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::ip::check_ip;
use crate::validation::name::{dns_label, dns_subdomain, label_value, qualified_name};
use crate::{descriptions, table};

#[derive(Debug)]
struct EndpointSliceStrategy;

const ENDPOINTS_MAX: usize = 1000;
const ADDRESSES_MAX: usize = 100;
const PORTS_MAX: usize = 20_000;
const ADDRESS_TYPES: [&str; 3] = ["FQDN", "IPv4", "IPv6"];

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column("AddressType", "string", descriptions::SLICE_ADDRESS_TYPE),
    table::column("Ports", "string", descriptions::SLICE_PORTS),
    table::column("Endpoints", "string", descriptions::SLICE_ENDPOINTS),
    table::AGE,
];

pub(super) fn rules() -> Rules {
    Rules {
        generation: Generation::Of(&["endpoints", "ports", "addressType", "metadata.labels"]),
        // Kubernetes serializes both lists even when they are null.
        defaults: vec![
            default("endpoints", Value::Null),
            default("ports", Value::Null),
            default("ports[].name", ""),
            default("ports[].protocol", "TCP"),
        ],
        fields: vec![field("addressType", [Required, one_of(&ADDRESS_TYPES)])],
        columns: COLUMNS.to_vec(),
        warnings: warn,
        ..Rules::with(EndpointSliceStrategy)
    }
}

impl Strategy for EndpointSliceStrategy {
    fn prepare_create(
        &self,
        _context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        // `deprecatedTopology` is left over from an earlier API version and cannot be set in v1.
        for endpoint in items_mut(object, "endpoints") {
            set(endpoint, "deprecatedTopology", Value::Null);
        }
        Ok(())
    }

    fn validate(
        &self,
        object: &Value,
        old: Option<&Value>,
        _subresource: &str,
        causes: &mut Causes,
    ) {
        check_ports(items(object, "ports"), &FieldPath::new("ports"), causes);
        if old.is_none_or(|old| old["endpoints"] != object["endpoints"]) {
            check_endpoints(object, &FieldPath::new("endpoints"), causes);
        }
        if let Some(old) = old {
            causes.immutable(
                &FieldPath::new("addressType"),
                &object["addressType"],
                &old["addressType"],
            );
        }
    }

    fn row(&self, object: &Value, now: Now) -> Row {
        let port = |port: &Value| match port["port"].as_i64() {
            Some(number) => number.to_string(),
            None => port["name"].as_str().unwrap_or("*").to_owned(),
        };
        let ports: Vec<String> = items(object, "ports").iter().map(port).collect();
        let addresses = items(object, "endpoints")
            .iter()
            .flat_map(|endpoint| items(endpoint, "addresses"));
        let addresses: Vec<String> = addresses
            .filter_map(|a| a.as_str().map(str::to_owned))
            .collect();
        table::row([
            table::name(object),
            text(object, "addressType").into(),
            table::with_more(&ports, "<unset>").into(),
            table::with_more(&addresses, "<unset>").into(),
            table::age(object, now),
        ])
    }
}

fn warn(object: &Value, _old: Option<&Value>, _subresource: &str) -> Vec<String> {
    let is_old = text(object, "addressType") == "FQDN";
    is_old
        .then(|| "spec.addressType: FQDN endpoints are deprecated".to_owned())
        .into_iter()
        .collect()
}

fn check_ports(ports: &[Value], path: &FieldPath, causes: &mut Causes) {
    if ports.len() > PORTS_MAX {
        causes.too_many(path, ports.len(), PORTS_MAX);
        return;
    }
    for (index, port) in ports.iter().enumerate() {
        let at = path.index(index);
        let name = text(port, "name");
        causes
            .text(port, &at, "name")
            .unless_empty()
            .format(dns_label);
        if ports[..index]
            .iter()
            .any(|other| text(other, "name") == name)
        {
            causes.duplicate(&at.child("name"), name);
        }
        let protocol = text(port, "protocol");
        causes.supported(&at.child("protocol"), protocol, &["SCTP", "TCP", "UDP"]);
        causes.text(port, &at, "appProtocol").format(qualified_name);
    }
}

fn check_endpoints(object: &Value, path: &FieldPath, causes: &mut Causes) {
    let endpoints = items(object, "endpoints");
    if endpoints.len() > ENDPOINTS_MAX {
        causes.too_many(path, endpoints.len(), ENDPOINTS_MAX);
        return;
    }
    for (index, endpoint) in endpoints.iter().enumerate() {
        let path = path.index(index);
        let addresses = items(endpoint, "addresses");
        let at = path.child("addresses");
        if addresses.is_empty() {
            causes.required(&at, "must contain at least 1 address");
        } else if addresses.len() > ADDRESSES_MAX {
            causes.too_many(&at, addresses.len(), ADDRESSES_MAX);
        }
        for (index, address) in addresses.iter().enumerate() {
            check_address(address, text(object, "addressType"), &at, index, causes);
        }
        causes
            .text(endpoint, &path, "nodeName")
            .format(dns_subdomain);
        for (list, name_of) in [
            ("forZones", label_value as fn(&str) -> Vec<String>),
            ("forNodes", dns_subdomain),
        ] {
            for (index, hint) in items(&endpoint["hints"], list).iter().enumerate() {
                let name = text(hint, "name");
                let at = path.child("hints").child(list).index(index).child("name");
                causes.invalid_each(&at, name, name_of(name));
            }
        }
        causes.text(endpoint, &path, "hostname").format(dns_label);
    }
}

fn check_address(address: &Value, kind: &str, list: &FieldPath, index: usize, causes: &mut Causes) {
    let text = address.as_str().unwrap_or_default();
    let at = list.index(index);
    if kind == "FQDN" {
        let name = text.strip_suffix('.').unwrap_or(text);
        let wrong = dns_subdomain(name);
        if wrong.is_empty() && !name.contains('.') {
            causes.invalid(
                &at,
                text,
                "should be a domain with at least two segments separated by dots",
            );
        }
        causes.invalid_each(&at, text, wrong);
        return;
    }
    let before = causes.len();
    check_ip(address, &at, causes);
    let Some(ip) = text
        .parse::<IpAddr>()
        .ok()
        .filter(|_| causes.len() == before)
    else {
        return;
    };
    if (kind == "IPv4" && !ip.is_ipv4()) || (kind == "IPv6" && !ip.is_ipv6()) {
        causes.invalid(list, text, format!("must be an {kind} address"));
    }
    check_endpoint_ip(text, &at, causes);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cells, texts};

    #[test]
    fn addresses_and_ports_are_checked() {
        let mut object = json!({"addressType": "IPv4", "endpoints": [{}, {"addresses": ["fd00::1"]}],
            "ports": [{"port": 1}, {"port": 2, "protocol": "X"}]});
        rules().default(&mut object);
        assert_eq!(
            texts(rules().validate(&object, None, "")),
            [
                "ports[1].name: Duplicate value: \"\"",
                "ports[1].protocol: Unsupported value: \"X\": supported values: \"SCTP\", \"TCP\", \"UDP\"",
                "endpoints[0].addresses: Required value: must contain at least 1 address",
                "endpoints[1].addresses: Invalid value: \"fd00::1\": must be an IPv4 address",
            ]
        );
        let other = json!({"addressType": "IPv6"});
        assert_eq!(
            texts(rules().validate(&json!({"addressType": "IPv4"}), Some(&other), "")),
            ["addressType: Invalid value: \"IPv4\": field is immutable"]
        );
    }

    #[test]
    fn the_row_shows_ports_and_addresses() {
        let object = json!({"metadata": {"name": "s"}, "addressType": "IPv4", "ports": [{"port": 80}, {"name": "x"}],
            "endpoints": [{"addresses": ["10.42.0.1"]}, {"addresses": ["10.42.0.2"]}]});
        let row = cells(&rules(), &object);
        assert_eq!(
            row,
            json!(["s", "IPv4", "80,x", "10.42.0.1,10.42.0.2", "<unknown>"])
        );
        let empty = json!({"metadata": {"name": "s"}, "addressType": "IPv4"});
        assert_eq!(cells(&rules(), &empty)[2], "<unset>");
    }
}
