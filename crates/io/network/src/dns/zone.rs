//! The cluster's DNS zone: a pure function from a view and a query to an answer. It implements the
//! whole Kubernetes DNS specification.

use std::net::IpAddr;

use coracle_api::resources::{ENDPOINT_SLICES, NAMESPACES, SERVICES};
use coracle_api::selector::Labels as _;
use coracle_api::typed::SERVICE_NAME_LABEL;
use coracle_api::well_known::HEADLESS_LABEL;
use coracle_api::{Object, ObjectKey};
use coracle_store::View;
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::compose::service_named;
use super::names::{self, CLUSTER_DOMAIN, Subject};
use crate::dialer::{self, Protocol, Published};

/// The TTL of positive and negative answers in seconds, which is CoreDNS's default for Kubernetes.
pub(crate) const TTL_SECONDS: u32 = 5;
/// The maximum length of a chain of `ExternalName` Services.
const ALIASES_MAX: usize = 8;
/// The version of the specification.
const VERSION: &str = "1.1.0";

/// The zone's answer to a query.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Answer {
    pub(crate) answers: Vec<Record>,
    pub(crate) additionals: Vec<Record>,
    /// The name that upstream resolvers must answer, after the aliases among the answers.
    pub(crate) external: Option<Name>,
    /// Whether the name does not exist.
    pub(crate) no_name: bool,
}

impl Answer {
    fn of(answers: Vec<Record>) -> Self {
        Self {
            answers,
            ..Self::default()
        }
    }

    fn no_name() -> Self {
        Self {
            no_name: true,
            ..Self::default()
        }
    }

    fn external(name: Name) -> Self {
        Self {
            external: Some(name),
            ..Self::default()
        }
    }
}

/// Answers a query. `is_ours` reports whether an address is in the cluster's ranges. Reverse
/// lookups of such addresses never go upstream.
pub(crate) fn answer(
    view: &View,
    question: &Name,
    kind: RecordType,
    is_ours: impl Fn(IpAddr) -> bool,
) -> Answer {
    let text = text_of(question);
    if let Some(address) = names::reversed(&text) {
        return reverse(view, question, kind, address, is_ours(address));
    }
    follow(view, question, kind, 0)
}

/// Answers a pod's query for a name of its Compose project. Returns `None` for any other name.
pub(super) fn answer_in_project(
    view: &View,
    question: &Name,
    kind: RecordType,
    pod: &Object,
    pod_address: Option<IpAddr>,
) -> Option<Answer> {
    let named = service_named(view, pod, &text_of(question))?;
    let found = dialer::service(view, named.key())?;
    let selector = found.spec.selector.as_ref()?;
    let is_own = pod.metadata().labels.has_all(selector);
    // Programs such as Kafka listen on their own name, and no pod can bind a cluster IP.
    if is_own && found.address().is_some() && kind == RecordType::A {
        return Some(Answer::of(host(question, kind, pod_address)));
    }
    Some(service(view, question, kind, named.key()))
}

fn text_of(name: &Name) -> String {
    let mut text = name.to_ascii().to_lowercase();
    if text.ends_with('.') {
        text.pop();
    }
    text
}

fn follow(view: &View, owner: &Name, kind: RecordType, aliases: usize) -> Answer {
    let Some(subject) = names::subject(&text_of(owner)) else {
        return Answer::external(owner.clone());
    };
    match subject {
        Subject::Domain => Answer::of(domain(owner, kind)),
        Subject::Version => Answer::of(version(owner, kind)),
        // These names have children but no records, so the answer is empty instead of NXDOMAIN.
        Subject::Branch(None) => Answer::default(),
        Subject::Branch(Some(namespace)) if has_namespace(view, &namespace) => Answer::default(),
        Subject::Pod(namespace, address) if has_namespace(view, &namespace) => {
            Answer::of(host(owner, kind, [address]))
        }
        Subject::Service(key) => match dialer::external_name(view, &key) {
            Some(other) => alias(view, owner, kind, &other, aliases),
            None => service(view, owner, kind, &key),
        },
        Subject::Endpoint(key, label) => endpoint(view, owner, kind, &key, &label),
        Subject::Ports(key, protocol) => {
            let found = ports(view, owner, &key, |_, p| p == protocol);
            if found.answers.is_empty() {
                Answer::no_name()
            } else {
                Answer::default()
            }
        }
        Subject::Port(key, protocol, name) => {
            let found = ports(view, owner, &key, |port, p| p == protocol && port == name);
            match (found.answers.is_empty(), kind) {
                (true, _) => Answer::no_name(),
                (false, RecordType::SRV | RecordType::ANY) => found,
                (false, _) => Answer::default(),
            }
        }
        Subject::Branch(_) | Subject::Pod(..) | Subject::Nothing => Answer::no_name(),
    }
}

fn has_namespace(view: &View, name: &str) -> bool {
    view.object(&ObjectKey::new(NAMESPACES, "", name)).is_some()
}

fn record(owner: &Name, data: RData) -> Record {
    Record::from_rdata(owner.clone(), TTL_SECONDS, data)
}

/// The address records of a name.
fn host(
    owner: &Name,
    kind: RecordType,
    addresses: impl IntoIterator<Item = IpAddr>,
) -> Vec<Record> {
    let wanted = |address: &IpAddr| match kind {
        RecordType::A => address.is_ipv4(),
        RecordType::AAAA => address.is_ipv6(),
        kind => kind == RecordType::ANY,
    };
    let data = |address| match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    };
    addresses
        .into_iter()
        .filter(wanted)
        .map(|address| record(owner, data(address)))
        .collect()
}

fn domain(owner: &Name, kind: RecordType) -> Vec<Record> {
    match kind {
        RecordType::SOA => authority().into_iter().collect(),
        RecordType::NS => server()
            .map(|server| record(owner, RData::NS(NS(server))))
            .into_iter()
            .collect(),
        _ => Vec::new(),
    }
}

fn version(owner: &Name, kind: RecordType) -> Vec<Record> {
    if !matches!(kind, RecordType::TXT | RecordType::ANY) {
        return Vec::new();
    }
    let text = TXT::try_new([VERSION.as_bytes()].into_iter());
    text.map(|text| record(owner, RData::TXT(text)))
        .into_iter()
        .collect()
}

fn server() -> Option<Name> {
    Name::from_ascii(format!("ns.dns.{CLUSTER_DOMAIN}.")).ok()
}

/// Returns the SOA record, which gives negative answers their TTL.
pub(crate) fn authority() -> Option<Record> {
    let zone = Name::from_ascii(format!("{CLUSTER_DOMAIN}.")).ok()?;
    let person = Name::from_ascii(format!("hostmaster.{CLUSTER_DOMAIN}.")).ok()?;
    let soa = SOA::new(server()?, person, 1, 7_200, 1_800, 86_400, TTL_SECONDS);
    Some(Record::from_rdata(zone, TTL_SECONDS, RData::SOA(soa)))
}

fn alias(view: &View, owner: &Name, kind: RecordType, other: &str, aliases: usize) -> Answer {
    let Ok(mut target) = Name::from_ascii(other) else {
        return Answer::default();
    };
    target.set_fqdn(true);
    let alias = record(owner, RData::CNAME(CNAME(target.clone())));
    if kind == RecordType::CNAME || aliases >= ALIASES_MAX {
        return Answer::of(vec![alias]);
    }
    let mut rest = follow(view, &target, kind, aliases + 1);
    rest.answers.insert(0, alias);
    // The queried name exists, even if its alias target does not.
    rest.no_name = false;
    rest
}

fn service(view: &View, owner: &Name, kind: RecordType, key: &ObjectKey) -> Answer {
    let Some(service) = dialer::service(view, key) else {
        return Answer::no_name();
    };
    if matches!(kind, RecordType::SRV) {
        return ports(view, owner, key, |_, _| true);
    }
    if let Some(address) = service.address() {
        return Answer::of(host(owner, kind, [address]));
    }
    // A headless Service resolves to its ready endpoints.
    let ready = dialer::published(view, key);
    if ready.is_empty() {
        return Answer::no_name();
    }
    Answer::of(host(
        owner,
        kind,
        ready.iter().map(|endpoint| endpoint.address),
    ))
}

fn endpoint(view: &View, owner: &Name, kind: RecordType, key: &ObjectKey, label: &str) -> Answer {
    let is_headless = dialer::service(view, key).is_some_and(|service| service.address().is_none());
    let ready = if is_headless {
        dialer::published(view, key)
    } else {
        Vec::new()
    };
    let addresses: Vec<IpAddr> = ready
        .iter()
        .filter(|endpoint| label_of(endpoint) == label)
        .map(|endpoint| endpoint.address)
        .collect();
    if addresses.is_empty() {
        Answer::no_name()
    } else {
        Answer::of(host(owner, kind, addresses))
    }
}

/// The label of an endpoint: its hostname, or its address.
fn label_of(endpoint: &Published) -> String {
    endpoint
        .hostname
        .clone()
        .unwrap_or_else(|| names::dash(endpoint.address))
}

/// The SRV records of the ports that `fits` accepts, with the addresses of their targets.
fn ports(
    view: &View,
    owner: &Name,
    key: &ObjectKey,
    fits: impl Fn(&str, Protocol) -> bool,
) -> Answer {
    let Some(service) = dialer::service(view, key) else {
        return Answer::no_name();
    };
    let Ok(base) = Name::from_ascii(format!(
        "{}.{}.svc.{CLUSTER_DOMAIN}.",
        key.name, key.namespace
    )) else {
        return Answer::no_name();
    };
    let mut answer = Answer::default();
    let mut add = |port: u16, target: &Name, address: IpAddr| {
        answer.answers.push(record(
            owner,
            RData::SRV(SRV::new(0, 100, port, target.clone())),
        ));
        let kind = if address.is_ipv4() {
            RecordType::A
        } else {
            RecordType::AAAA
        };
        for additional in host(target, kind, [address]) {
            if !answer.additionals.contains(&additional) {
                answer.additionals.push(additional);
            }
        }
    };
    if let Some(address) = service.address() {
        for port in service.spec.ports.iter().flatten() {
            if let (Some(number), Some(protocol)) = (port.port, port.protocol())
                && fits(port.name(), protocol)
            {
                add(number, &base, address);
            }
        }
    } else {
        for endpoint in dialer::published(view, key) {
            let Ok(target) = base.prepend_label(label_of(&endpoint).as_str()) else {
                continue;
            };
            for (name, number, protocol) in &endpoint.ports {
                if fits(name, *protocol) {
                    add(*number, &target, endpoint.address);
                }
            }
        }
    }
    answer
}

/// Answers a reverse lookup with the name of a Service, or the names of headless Services'
/// endpoints.
fn reverse(view: &View, owner: &Name, kind: RecordType, address: IpAddr, is_ours: bool) -> Answer {
    let mut owners = Vec::new();
    if let Some(key) = dialer::service_at(view, address) {
        owners.push(format!(
            "{}.{}.svc.{CLUSTER_DOMAIN}.",
            key.name, key.namespace
        ));
    } else if is_ours {
        for slice in view.list(&ENDPOINT_SLICES, None) {
            let labels = &slice.metadata().labels;
            let Some(service) = labels
                .get(SERVICE_NAME_LABEL)
                .filter(|_| labels.contains_key(HEADLESS_LABEL))
            else {
                continue;
            };
            let key = ObjectKey::new(SERVICES, &slice.key().namespace, service);
            let of_slice = dialer::published_in(view, slice)
                .into_iter()
                .filter(|e| e.address == address);
            for endpoint in of_slice {
                owners.push(format!(
                    "{}.{}.{}.svc.{CLUSTER_DOMAIN}.",
                    label_of(&endpoint),
                    key.name,
                    key.namespace
                ));
            }
        }
    }
    owners.sort();
    owners.dedup();
    match (owners.is_empty(), is_ours) {
        (true, true) => Answer::no_name(),
        (true, false) => Answer::external(owner.clone()),
        (false, _) if !matches!(kind, RecordType::PTR | RecordType::ANY) => Answer::default(),
        (false, _) => {
            let names = owners.iter().filter_map(|name| Name::from_ascii(name).ok());
            Answer::of(
                names
                    .map(|name| record(owner, RData::PTR(PTR(name))))
                    .collect(),
            )
        }
    }
}

#[cfg(test)]
mod tests;
