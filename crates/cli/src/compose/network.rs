//! Translates names, ports and networks.
//!
//! A service's name is a headless Service, because a cluster IP forwards only the ports that it
//! lists. Published ports are load balancers, which every node opens.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use coracle_api::json::{entries, include, items, push, texts};
use coracle_api::name::{dns_label, dns_subdomain};
use serde_json::{Value, json};

use super::key::Key;
use super::pod::{Draft, push_below};

/// Proxies that by default resolve a name only when they start.
const RESOLVING_ONCE: [&str; 2] = ["nginx", "haproxy"];

/// Who can connect to a published port. Each kind has a Service of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Publication {
    Everywhere,
    Loopback,
    /// The file leaves the number open.
    NodePort,
}

/// Translates the keys that do not depend on other services.
pub(super) fn configure_pod(draft: &mut Draft<'_>) {
    let mode = draft.key.get("network_mode");
    match mode.text() {
        None | Some("bridge" | "default" | "none") => {}
        Some("host") => {
            draft.pod["hostNetwork"] = true.into();
            draft.is_exclusive = true;
            if draft.key.raw["deploy"]["mode"] != "global" {
                draft.pin(&mode, "the host's network");
            }
        }
        Some(_) => {
            mode.refuse("each service has a pod of its own, and pods cannot share a network");
        }
    }
    hostname(draft);
    resolver(draft);
    exposed_ports(draft);
    published_ports(draft);
}

fn hostname(draft: &mut Draft<'_>) {
    let key = draft.key.get("hostname");
    let has_replicas =
        draft.key.get("scale").is_set() || draft.key.get("deploy").get("replicas").is_set();
    let is_on_host = draft.key.raw["network_mode"] == "host";
    match key.text().map(str::to_lowercase) {
        Some(_) if is_on_host => key.note("has no effect on the host's network"),
        Some(name) if dns_label(&name).is_empty() => draft.pod["hostname"] = name.into(),
        Some(name) if dns_subdomain(&name).is_empty() => {
            draft.pod["hostnameOverride"] = name.into();
        }
        Some(_) => key.note("has no effect: it is not a valid host name"),
        None if has_replicas || is_on_host => {}
        // Some programs, such as RabbitMQ, look for their data under the host's name.
        None => draft.pod["hostname"] = json!(draft.name),
    }
}

fn resolver(draft: &mut Draft<'_>) {
    let mut hosts: BTreeMap<IpAddr, Vec<String>> = BTreeMap::new();
    for host in draft.key.get("extra_hosts").children() {
        let entry = host.text().and_then(|text| text.split_once(['=', ':']));
        let (name, address) = entry.unwrap_or_default();
        match address.trim_matches(['[', ']']).parse() {
            Ok(address) => hosts.entry(address).or_default().push(name.to_lowercase()),
            Err(_) => host.refuse(
                "the service may run on any machine, so give the address of the one that you mean",
            ),
        }
    }
    for (address, names) in hosts {
        push(
            &mut draft.pod,
            "hostAliases",
            json!({"ip": address, "hostnames": names}),
        );
    }
    let servers = draft.key.get("dns");
    if servers.is_set() {
        if entries(draft.root.raw, "services").count() > 1 {
            servers.refuse("these servers do not know the other services; pass them to `coracle up --dns-upstream` instead");
        }
        draft.pod["dnsPolicy"] = "None".into();
        draft.pod["dnsConfig"]["nameservers"] = servers.texts().into();
    }
    for domain in draft.key.get("dns_search").texts() {
        push_below(&mut draft.pod["dnsConfig"], "searches", domain.into());
    }
    for option in draft.key.get("dns_opt").texts() {
        let option = match option.split_once(':') {
            Some((name, value)) => json!({"name": name, "value": value}),
            None => json!({"name": option}),
        };
        push_below(&mut draft.pod["dnsConfig"], "options", option);
    }
}

/// Parses `80` or `8000-8010`.
fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// Returns the container's entry for a port, after adding it if necessary.
fn declare<'d>(
    draft: &'d mut Draft<'_>,
    key: &Key<'_>,
    number: u16,
    protocol: &str,
) -> &'d mut Value {
    if !["TCP", "UDP"].contains(&protocol) {
        key.refuse("nodes forward only TCP and UDP");
    }
    let ports = items(&draft.container, "ports");
    let is_same = |port: &Value| port["containerPort"] == number && port["protocol"] == protocol;
    let index = ports.iter().position(is_same).unwrap_or(ports.len());
    if index == ports.len() {
        push(
            &mut draft.container,
            "ports",
            json!({"containerPort": number, "protocol": protocol}),
        );
    }
    &mut draft.container["ports"][index]
}

fn exposed_ports(draft: &mut Draft<'_>) {
    for key in draft.key.get("expose").children() {
        let text = key.text().unwrap_or_default();
        let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let Some(numbers) = port_range(numbers) else {
            key.refuse(format!("{text:?} is not a port or a range of ports"));
            continue;
        };
        for number in numbers {
            declare(draft, &key, number, &protocol.to_uppercase());
        }
    }
}

fn service_port(number: u64, target: u64, protocol: &str) -> Value {
    let name = format!("{}-{number}", protocol.to_lowercase());
    json!({"name": name, "port": number, "targetPort": target, "protocol": protocol})
}

fn published_ports(draft: &mut Draft<'_>) {
    let ports = draft.key.get("ports");
    if ports.is_set()
        && matches!(
            draft.key.raw["network_mode"].as_str(),
            Some("host" | "none")
        )
    {
        ports.note("has no effect with this `network_mode`, as in Docker");
        return ports.accept();
    }
    let mut specs = BTreeMap::new();
    for key in ports.children() {
        // Outside Swarm, Compose does not act on these either.
        for name in ["name", "app_protocol", "mode"] {
            key.get(name).accept();
        }
        let target: u16 = key.get("target").number().unwrap_or_default();
        let protocol = key.get("protocol").text().unwrap_or("tcp").to_uppercase();
        let Some(choices) = port_range(key.get("published").text().unwrap_or("0")) else {
            key.refuse("`published` is not a port or a range of ports");
            continue;
        };
        let number = *choices.start();
        let Ok(address) = key
            .get("host_ip")
            .text()
            .unwrap_or("0.0.0.0")
            .parse::<Ipv4Addr>()
        else {
            key.refuse("ports are published only on IPv4 addresses");
            continue;
        };
        let declared = declare(draft, &key, target, &protocol);
        let publication = match number {
            0 if address.is_unspecified() => Publication::NodePort,
            0 => {
                key.refuse("a port on a single address needs a number");
                continue;
            }
            _ if address.is_unspecified() => Publication::Everywhere,
            _ if address.is_loopback() => Publication::Loopback,
            _ => {
                if declared.get("hostPort").is_some() {
                    key.refuse(
                        "a container's port can be bound to only one of the machine's addresses",
                    );
                }
                declared["hostIP"] = json!(address);
                declared["hostPort"] = number.into();
                draft.is_exclusive = true;
                draft.pin(&key, &format!("the address {address}"));
                continue;
            }
        };
        let number = if number == 0 { target } else { number };
        let spec = specs
            .entry(publication)
            .or_insert_with(|| publication.spec());
        include(
            spec,
            "ports",
            service_port(number.into(), target.into(), &protocol),
        );
    }
    for (publication, mut spec) in specs {
        spec["selector"] = draft.labels();
        let name = format!("{}-{}", draft.name, publication.suffix());
        draft
            .supporting
            .push(draft.object("v1", "Service", &name, spec));
    }
}

impl Publication {
    fn suffix(self) -> &'static str {
        match self {
            Self::Everywhere => "published",
            Self::Loopback => "loopback",
            Self::NodePort => "node-ports",
        }
    }

    fn spec(self) -> Value {
        if self == Self::NodePort {
            return json!({"type": "NodePort"});
        }
        let mut spec = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false});
        if self == Self::Loopback {
            spec["loadBalancerSourceRanges"] = json!(["127.0.0.0/8"]);
        }
        spec
    }
}

/// Gives the services their names, and separates those that share no network.
pub(super) fn connect(drafts: &mut [Draft<'_>]) {
    let mut owners = BTreeMap::new();
    for draft in drafts.iter() {
        owners.insert(draft.name.clone(), draft.name.clone());
    }
    for index in 0..drafts.len() {
        let draft = &drafts[index];
        let mut objects = vec![name_service(draft)];
        for alias in aliases(draft) {
            objects.extend(alias.service(draft, &mut owners));
        }
        objects.extend(policy(draft, drafts));
        note_changing_addresses(draft, drafts);
        drafts[index].supporting.extend(objects);
    }
}

pub(super) fn has_fixed_address(draft: &Draft<'_>) -> bool {
    draft.key.raw["deploy"]["endpoint_mode"] == "vip"
}

fn name_service(draft: &Draft<'_>) -> Value {
    let mode = draft.key.get("deploy").get("endpoint_mode");
    mode.accept_if(&["vip", "dnsrr"]);
    let mut spec = json!({"type": "ClusterIP", "selector": draft.labels()});
    if has_fixed_address(draft) {
        for port in items(&draft.container, "ports") {
            let number = port["containerPort"].as_u64().unwrap_or_default();
            let protocol = port["protocol"].as_str().unwrap_or_default();
            push(&mut spec, "ports", service_port(number, number, protocol));
        }
        if spec.get("ports").is_none() {
            mode.refuse("a fixed address forwards only known ports; list them in `expose`");
        }
    } else {
        spec["clusterIP"] = "None".into();
    }
    // No older pod serves meanwhile, and a database may need a client to become healthy.
    if draft.stops_first() {
        spec["publishNotReadyAddresses"] = true.into();
    }
    draft.object("v1", "Service", &draft.name, spec)
}

/// A name under which Docker would resolve a service.
struct Alias<'a> {
    name: &'a str,
    key: Key<'a>,
}

fn aliases<'a>(draft: &Draft<'a>) -> Vec<Alias<'a>> {
    let own = &draft.key;
    let mut keys = vec![own.get("container_name"), own.get("hostname")];
    for network in own.get("networks").children() {
        keys.extend(network.get("aliases").children());
    }
    let mut aliases = vec![Alias {
        name: own.name,
        key: own.clone(),
    }];
    aliases.extend(keys.into_iter().filter_map(|key| {
        Some(Alias {
            name: key.text()?,
            key,
        })
    }));
    for other in draft.root.get("services").children() {
        for key in other.get("links").children() {
            if let Some((service, name)) = key.text().and_then(|link| link.split_once(':'))
                && service == own.name
            {
                aliases.push(Alias { name, key });
            }
        }
    }
    aliases
}

impl Alias<'_> {
    /// `owners` has the service to which each name leads so far.
    fn service(&self, draft: &Draft<'_>, owners: &mut BTreeMap<String, String>) -> Option<Value> {
        let name = self.name.to_lowercase();
        let service = &draft.name;
        if !dns_label(&name).is_empty() {
            let problem = format!("the cluster's DNS cannot serve the name {name}");
            // A name with dots is usually the public one, which other servers resolve.
            match self.client(draft).filter(|_| !name.contains('.')) {
                Some(client) => self.key.refuse(format!(
                    "{problem}; let {client} connect to {service} instead"
                )),
                None => self.key.note(format!(
                    "{problem}; other services reach this one as {service}"
                )),
            }
            return None;
        }
        if let Some(owner) = owners.get(&name) {
            if owner != service {
                self.key
                    .note(format!("the name {name} leads only to {owner}"));
            }
            return None;
        }
        owners.insert(name.clone(), service.clone());
        let full_name = format!("{service}.{}.svc.cluster.local", draft.target.namespace);
        let spec = json!({"type": "ExternalName", "externalName": full_name});
        Some(draft.object("v1", "Service", &name, spec))
    }

    /// Returns a service whose environment or command evidently uses this name as a host.
    fn client<'d>(&self, draft: &Draft<'d>) -> Option<&'d String> {
        let is_in_address = |text: &str| {
            // What precedes an `@` is a user's name.
            let address = text.rsplit('@').next().unwrap_or(text);
            let host = address.rsplit("//").next().unwrap_or(address);
            text != self.name && host.split([':', '/']).next() == Some(self.name)
        };
        let connects = |service: &Value| {
            let in_environment = entries(service, "environment").any(|(variable, value)| {
                let is_host = variable.to_uppercase().contains("HOST") && value == self.name;
                is_host || value.as_str().is_some_and(is_in_address)
            });
            in_environment || texts(service, "command").any(is_in_address)
        };
        entries(draft.root.raw, "services")
            .filter(|(name, _)| *name != draft.key.name)
            .find_map(|(name, service)| connects(service).then_some(name))
    }
}

fn note_changing_addresses(draft: &Draft<'_>, all: &[Draft<'_>]) {
    let own = draft.key.raw;
    let clues = json!([draft.name, own["image"], own["build"], own["volumes"]]).to_string();
    let Some(proxy) = RESOLVING_ONCE.iter().find(|proxy| clues.contains(*proxy)) else {
        return;
    };
    if all.len() > 1 && !all.iter().any(has_fixed_address) {
        draft.key.note(format!(
            "{proxy} resolves names only at its start, but a new pod has a new address; give the services behind it `expose` and `deploy.endpoint_mode: vip`"
        ));
    }
}

fn networks_of<'a>(draft: &Draft<'a>) -> BTreeSet<&'a str> {
    entries(draft.key.raw, "networks")
        .map(|(name, _)| name.as_str())
        .collect()
}

/// Returns a NetworkPolicy if the project's networks keep anything from this service.
fn policy(draft: &Draft<'_>, all: &[Draft<'_>]) -> Option<Value> {
    let networks = networks_of(draft);
    if networks.is_empty() && draft.key.raw["network_mode"] != "none" {
        return None;
    }
    let mut is_internal = true;
    let mut is_external = false;
    for name in &networks {
        let network = draft.root.get("networks").get(name);
        network.get("name").accept();
        network.get("attachable").accept();
        network.get("driver").accept_if(&["bridge", "overlay"]);
        is_internal &= network.get("internal").is_true();
        if network.get("external").is_true() {
            network.note("services of different projects reach each other as SERVICE.PROJECT");
            is_external = true;
        }
    }
    let neighbors = all
        .iter()
        .filter(|other| !networks.is_disjoint(&networks_of(other)));
    let neighbors: Vec<String> = neighbors.map(|other| other.name.clone()).collect();
    if neighbors.len() == all.len() && !is_internal {
        return None;
    }

    let mut spec =
        json!({"podSelector": {"matchLabels": draft.labels()}, "policyTypes": ["Ingress"]});
    if is_internal {
        push(&mut spec, "policyTypes", "Egress");
    }
    if !neighbors.is_empty() {
        let mut peers = vec![json!({"podSelector": draft.selector_of(&neighbors)})];
        if is_external {
            let others = json!({"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": [draft.target.namespace]});
            peers.push(json!({"namespaceSelector": {"matchExpressions": [others]}}));
        }
        push(&mut spec, "ingress", json!({"from": peers}));
        if is_internal {
            push(&mut spec, "egress", json!({"to": peers}));
        }
    }
    let ports = draft.key.get("ports");
    if is_internal && ports.is_set() {
        ports.note("other machines cannot connect, because the service has only internal networks");
    }
    for port in ports.children().iter().filter(|_| !is_internal) {
        let protocol = port.get("protocol").text().unwrap_or("tcp").to_uppercase();
        include(
            &mut spec,
            "ingress",
            json!({"ports": [{"port": port.raw["target"], "protocol": protocol}]}),
        );
    }
    Some(draft.object("networking.k8s.io/v1", "NetworkPolicy", &draft.name, spec))
}
