//! Evaluates NetworkPolicies to decide whether a connection is allowed. This module does no I/O.
//!
//! A pod that no policy selects accepts and opens any connection. A selected pod needs a rule of
//! one of its policies. Traffic from a node is always allowed, as in Kubernetes. Where a policy or
//! a pod cannot be read, the connection is denied.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use coracle_api::cluster::overflow;
use coracle_api::resources::{NAMESPACES, NETWORK_POLICIES, PODS};
use coracle_api::{LabelSelector, Object, ObjectKey, Uid};
use coracle_base::Collect as _;
use coracle_store::View;
use serde::Deserialize;
use serde_json::Value;

use super::objects::RangeOfNode;
use super::protocol::Protocol;

/// One end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// A node, or Coracle itself acting for an authorized API user.
    Node,
    /// The embedding program. Policies treat it as a node.
    Host,
    Pod(Uid),
    /// An address that does not belong to a pod.
    Address(IpAddr),
}

impl End {
    fn is_node(&self) -> bool {
        matches!(self, Self::Node | Self::Host)
    }
}

/// The reason why a connection is denied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Denied {
    #[error("NetworkPolicy {namespace}/{name} allows no such {direction} connection")]
    ByPolicy {
        namespace: String,
        name: String,
        direction: &'static str,
    },
    #[error("the pod was deleted, so the NetworkPolicies for its {direction} are not known")]
    UnknownPod { direction: &'static str },
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Policy {
    spec: Spec,
}

impl Policy {
    /// Decodes a policy. One that cannot be decoded selects all pods of its namespace in both
    /// directions, and allows nothing.
    fn of(view: &View, object: &Arc<Object>) -> Arc<Self> {
        view.decode(object).unwrap_or_else(|| {
            let policy_types = Some(vec!["Ingress".to_owned(), "Egress".to_owned()]);
            Arc::new(Self {
                spec: Spec {
                    policy_types,
                    ..Spec::default()
                },
            })
        })
    }

    fn covers(&self, direction: &str) -> bool {
        let is_of_type = |types: &Vec<String>| {
            types
                .iter()
                .any(|kind| kind.eq_ignore_ascii_case(direction))
        };
        self.spec
            .policy_types
            .as_ref()
            .map_or(direction == "ingress", is_of_type)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    pod_selector: Value,
    policy_types: Option<Vec<String>>,
    ingress: Option<Vec<Rule>>,
    egress: Option<Vec<Rule>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Rule {
    ports: Option<Vec<PortRule>>,
    #[serde(alias = "to")]
    from: Option<Vec<Peer>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PortRule {
    protocol: Option<String>,
    port: Option<Value>,
    end_port: Option<u16>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Peer {
    pod_selector: Option<Value>,
    namespace_selector: Option<Value>,
    ip_block: Option<Block>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Block {
    cidr: String,
    except: Option<Vec<String>>,
}

/// A pod as policies see it.
struct Seen<'a> {
    object: &'a Arc<Object>,
    value: Arc<Value>,
}

impl Seen<'_> {
    fn address(&self) -> Option<IpAddr> {
        self.value["status"]["podIP"].as_str()?.parse().ok()
    }

    /// Resolves one of the pod's named ports.
    fn port(&self, name: &str, protocol: Protocol) -> Option<u16> {
        let list = |field: &str| self.value["spec"][field].as_array().into_iter().flatten();
        let all = list("containers").chain(list("initContainers"));
        let mut ports =
            all.flat_map(|container| container["ports"].as_array().into_iter().flatten());
        let is_match = |port: &&Value| {
            port["name"] == name && protocol_of(port["protocol"].as_str()) == Some(protocol)
        };
        u16::try_from(ports.find(is_match)?["containerPort"].as_u64()?).ok()
    }
}

fn protocol_of(text: Option<&str>) -> Option<Protocol> {
    match text {
        None | Some("TCP") => Some(Protocol::Tcp),
        Some("UDP") => Some(Protocol::Udp),
        Some(_) => None,
    }
}

/// Whether a connection may be opened to a port.
pub(crate) fn check(
    view: &View,
    from: &End,
    to: &End,
    port: u16,
    protocol: Protocol,
) -> Result<(), Denied> {
    if view.count(&NETWORK_POLICIES, None) == 0 || from == to {
        return Ok(());
    }
    if !from.is_node() && !to.is_node() {
        check_is_known(view, from, "egress")?;
        check_is_known(view, to, "ingress")?;
    }
    let source = seen(view, from);
    let target = seen(view, to);
    let query = PolicyQuery {
        view,
        target: target.as_ref(),
        port,
        protocol,
    };
    if let Some(source) = &source {
        let other = Other {
            pod: target.as_ref(),
            address: target
                .as_ref()
                .map_or_else(|| address_of(to), Seen::address),
        };
        query.direction("egress", source, &other, to.is_node())?;
    }
    if let Some(target) = &target {
        let other = Other {
            pod: source.as_ref(),
            address: source
                .as_ref()
                .map_or_else(|| address_of(from), Seen::address),
        };
        query.direction("ingress", target, &other, from.is_node())?;
    }
    Ok(())
}

/// Fails closed for a pod that is still running after a forced deletion. Its namespace and labels
/// are gone, so any policy might select it.
fn check_is_known(view: &View, end: &End, direction: &'static str) -> Result<(), Denied> {
    let is_unknown = matches!(end, End::Pod(uid) if view.by_uid(uid).is_none());
    if is_unknown
        && view
            .list(&NETWORK_POLICIES, None)
            .any(|policy| Policy::of(view, policy).covers(direction))
    {
        return Err(Denied::UnknownPod { direction });
    }
    Ok(())
}

/// Returns the pod behind an end of a connection. A host-network pod yields `None`, because it has
/// no address of its own.
fn seen<'a>(view: &'a View, end: &End) -> Option<Seen<'a>> {
    let End::Pod(uid) = end else { return None };
    let object = view
        .by_uid(uid)
        .filter(|object| object.key().resource == PODS)?;
    let value = view.decode::<Value>(object)?;
    (value["spec"]["hostNetwork"] != true).then_some(Seen { object, value })
}

fn address_of(end: &End) -> Option<IpAddr> {
    match end {
        End::Address(address) => Some(*address),
        End::Node | End::Host | End::Pod(_) => None,
    }
}

/// The other end, as the rules of a policy see it.
struct Other<'a> {
    pod: Option<&'a Seen<'a>>,
    address: Option<IpAddr>,
}

impl Other<'_> {
    /// Returns the addresses that an `ipBlock` is compared with.
    ///
    /// A range that a policy's author wrote for the cluster's pods must also apply to those with an
    /// overflow address. Such a pod therefore also counts as the last address of its node's pod
    /// CIDR, and matches nothing if that is unknown.
    fn addresses(&self, view: &View) -> Vec<IpAddr> {
        match (self.pod, self.address) {
            (Some(pod), Some(address)) if overflow::contains(address) => {
                let node = RangeOfNode::of(view, pod.object);
                let last = node.and_then(|node| node.last_address());
                last.map_or_else(Vec::new, |last| vec![address, last])
            }
            (_, address) => Vec::from_iter(address),
        }
    }
}

struct PolicyQuery<'a> {
    view: &'a View,
    target: Option<&'a Seen<'a>>,
    port: u16,
    protocol: Protocol,
}

/// Returns the policies that select a pod in one direction.
fn policies<'a>(
    view: &'a View,
    pod: &'a Arc<Object>,
    direction: &'a str,
) -> impl Iterator<Item = (&'a ObjectKey, Arc<Policy>)> + 'a {
    view.list(&NETWORK_POLICIES, Some(&pod.key().namespace))
        .map(move |object| (object.key(), Policy::of(view, object)))
        .filter(move |(_, policy)| {
            policy.covers(direction) && selects(&policy.spec.pod_selector, &pod.metadata().labels)
        })
}

fn selects(selector: &Value, labels: &BTreeMap<String, String>) -> bool {
    selector.is_null()
        || LabelSelector::from_value(selector).is_ok_and(|selector| selector.matches(labels))
}

impl PolicyQuery<'_> {
    fn direction(
        &self,
        direction: &'static str,
        pod: &Seen<'_>,
        other: &Other<'_>,
        is_node: bool,
    ) -> Result<(), Denied> {
        let mut denied = None;
        for (key, policy) in policies(self.view, pod.object, direction) {
            let rules = if direction == "ingress" {
                &policy.spec.ingress
            } else {
                &policy.spec.egress
            };
            let allowed =
                |rule: &Rule| self.has_port(rule) && self.has_peer(rule, &key.namespace, other);
            // Policies are additive: one matching rule in any of them allows the connection.
            if is_node || rules.iter().flatten().any(allowed) {
                return Ok(());
            }
            denied.get_or_insert_with(|| Denied::ByPolicy {
                namespace: key.namespace.to_string(),
                name: key.name.to_string(),
                direction,
            });
        }
        denied.map_or(Ok(()), Err)
    }

    fn has_port(&self, rule: &Rule) -> bool {
        // An absent or empty list matches every port.
        let Some(ports) = rule.ports.as_ref().filter(|ports| !ports.is_empty()) else {
            return true;
        };
        ports.iter().any(|port| {
            protocol_of(port.protocol.as_deref()) == Some(self.protocol)
                && match (&port.port, port.end_port) {
                    (None, _) => true,
                    (Some(Value::String(name)), _) => {
                        self.target
                            .and_then(|target| target.port(name, self.protocol))
                            == Some(self.port)
                    }
                    (Some(number), last) => {
                        let first = number
                            .as_u64()
                            .and_then(|number| u16::try_from(number).ok());
                        first.is_some_and(|first| {
                            (first..=last.unwrap_or(first)).contains(&self.port)
                        })
                    }
                }
        })
    }

    fn has_peer(&self, rule: &Rule, namespace: &str, other: &Other<'_>) -> bool {
        // An absent or empty list matches every peer.
        let Some(peers) = rule.from.as_ref().filter(|peers| !peers.is_empty()) else {
            return true;
        };
        peers.iter().any(|peer| match &peer.ip_block {
            Some(block) => has_address(block, &other.addresses(self.view)),
            None => other
                .pod
                .is_some_and(|pod| self.is_selected(peer, namespace, pod.object)),
        })
    }

    /// Whether a peer selects pods, and this pod in particular.
    fn is_selected_by(&self, peer: &Peer, namespace: &str, pod: &Object) -> bool {
        peer.ip_block.is_none() && self.is_selected(peer, namespace, pod)
    }

    fn is_selected(&self, peer: &Peer, namespace: &str, pod: &Object) -> bool {
        let own = &pod.key().namespace;
        let in_namespace = match &peer.namespace_selector {
            // Without a namespace selector, a peer matches only the policy's own namespace.
            None => **own == *namespace,
            Some(selector) => {
                let object = self.view.object(&ObjectKey::new(NAMESPACES, "", own));
                object.is_some_and(|object| selects(selector, &object.metadata().labels))
            }
        };
        in_namespace
            && peer
                .pod_selector
                .as_ref()
                .is_none_or(|selector| selects(selector, &pod.metadata().labels))
    }
}

/// The addresses and ports that a rule allows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Opening {
    /// Single addresses, and ranges with their exceptions. `None` allows any peer.
    pub(crate) peers: Option<(BTreeSet<Ipv4Addr>, Vec<Except>)>,
    /// Inclusive port ranges. `None` allows any port of any protocol.
    pub(crate) ports: Option<Vec<(Protocol, u16, u16)>>,
}

/// A CIDR range, and the ranges excluded from it.
pub(crate) type Except = (String, Vec<String>);

/// The allowed `ingress` or `egress` of a pod. `None`: no policy covers the direction, so all
/// traffic is allowed.
pub(crate) fn openings(view: &View, pod: &Arc<Object>, direction: &str) -> Option<Vec<Opening>> {
    let value = view.decode::<Value>(pod)?;
    let own = Seen { object: pod, value };
    let mut openings = Vec::new();
    let mut any = false;
    for (key, policy) in policies(view, pod, direction) {
        any = true;
        let rules = if direction == "ingress" {
            &policy.spec.ingress
        } else {
            &policy.spec.egress
        };
        for rule in rules.iter().flatten() {
            open(
                view,
                rule,
                &key.namespace,
                (direction == "ingress").then_some(&own),
                &mut openings,
            );
        }
    }
    any.then_some(openings)
}

/// Appends the traffic that a rule allows. Named ports resolve against `target`, or else against
/// each peer.
fn open(
    view: &View,
    rule: &Rule,
    namespace: &str,
    target: Option<&Seen<'_>>,
    openings: &mut Vec<Opening>,
) {
    let query = PolicyQuery {
        view,
        target: None,
        port: 0,
        protocol: Protocol::Tcp,
    };
    let selectors: Vec<&Peer> = rule.from.iter().flatten().collect();
    let is_match = |pod: &&Arc<Object>| {
        selectors
            .iter()
            .any(|peer| query.is_selected_by(peer, namespace, pod))
    };
    let pods: Vec<Seen<'_>> = if selectors.iter().all(|peer| peer.ip_block.is_some()) {
        Vec::new()
    } else {
        let within = selectors
            .iter()
            .all(|peer| peer.namespace_selector.is_none())
            .then_some(namespace);
        view.list(&PODS, within)
            .filter(is_match)
            .filter_map(|pod| with_address(view, pod))
            .collect()
    };
    let blocks = selectors.iter().filter_map(|peer| peer.ip_block.as_ref());
    let blocks = blocks
        .map(|block| (block.cidr.clone(), block.except.clone().unwrap_or_default()))
        .collect();
    let address = |pod: &Seen<'_>| {
        pod.address()
            .and_then(|address| address.to_string().parse::<Ipv4Addr>().ok())
    };
    let peers =
        (!selectors.is_empty()).then(|| (pods.iter().filter_map(address).collect_set(), blocks));
    let Some(ports) = rule.ports.as_ref().filter(|ports| !ports.is_empty()) else {
        openings.push(Opening { peers, ports: None });
        return;
    };
    let mut numbers = Vec::new();
    for port in ports {
        let Some(protocol) = protocol_of(port.protocol.as_deref()) else {
            continue;
        };
        match (&port.port, target) {
            (None, _) => numbers.push((protocol, 0, u16::MAX)),
            (Some(Value::String(name)), Some(target)) => {
                numbers.extend(
                    target
                        .port(name, protocol)
                        .map(|port| (protocol, port, port)),
                );
            }
            // The name may map to a different number in each pod, so each pod gets its own entry.
            (Some(Value::String(name)), None) => openings.extend(pods.iter().filter_map(|pod| {
                let address = address(pod)?;
                let port = pod.port(name, protocol)?;
                let peers = Some((BTreeSet::from([address]), Vec::new()));
                Some(Opening {
                    peers,
                    ports: Some(vec![(protocol, port, port)]),
                })
            })),
            (Some(number), _) => {
                let first = number
                    .as_u64()
                    .and_then(|number| u16::try_from(number).ok());
                numbers
                    .extend(first.map(|first| (protocol, first, port.end_port.unwrap_or(first))));
            }
        }
    }
    if !numbers.is_empty() {
        openings.push(Opening {
            peers,
            ports: Some(numbers),
        });
    }
}

/// Decodes a pod; `None` unless it has an address of its own.
fn with_address<'a>(view: &View, object: &'a Arc<Object>) -> Option<Seen<'a>> {
    let pod = Seen {
        object,
        value: view.decode::<Value>(object)?,
    };
    let is_terminal = coracle_api::typed::Pod(&pod.value).is_terminal();
    (!is_terminal && pod.value["spec"]["hostNetwork"] != true && pod.address().is_some())
        .then_some(pod)
}

/// The pods with an address of their own in one of these ranges.
pub(crate) fn pods_in<'a>(
    view: &'a View,
    is_in: impl Fn(IpAddr) -> bool + 'a,
) -> impl Iterator<Item = (&'a Arc<Object>, IpAddr)> {
    view.list(&PODS, None).filter_map(move |pod| {
        let address = pod
            .attribute("status.podIP")
            .parse::<IpAddr>()
            .ok()
            .filter(|address| is_in(*address))?;
        with_address(view, pod).map(|_| (pod, address))
    })
}

/// Returns the policies that select a pod.
pub(crate) fn about<'a>(
    view: &'a View,
    pod: &'a Arc<Object>,
) -> impl Iterator<Item = &'a ObjectKey> + 'a {
    ["ingress", "egress"]
        .into_iter()
        .flat_map(move |direction| policies(view, pod, direction).map(|(key, _)| key))
}

/// Whether a policy may deny some connection between two pods. Their addresses may be unknown, so
/// a rule for an `ipBlock` allows nothing here.
pub(crate) fn separates(view: &View, one: &Arc<Object>, other: &Arc<Object>) -> bool {
    let query = PolicyQuery {
        view,
        target: None,
        port: 0,
        protocol: Protocol::Tcp,
    };
    let restricts = |pod: &Arc<Object>, direction: &str, peer: &Object| {
        let allows_all = |rule: &Rule| {
            let peers = rule.from.as_deref().unwrap_or_default();
            let is_peer = |it: &Peer| query.is_selected_by(it, &pod.key().namespace, peer);
            rule.ports.as_ref().is_none_or(Vec::is_empty)
                && (peers.is_empty() || peers.iter().any(is_peer))
        };
        let mut policies = policies(view, pod, direction).peekable();
        policies.peek().is_some()
            && !policies.any(|(_, policy)| {
                let rules = if direction == "ingress" {
                    &policy.spec.ingress
                } else {
                    &policy.spec.egress
                };
                rules.iter().flatten().any(allows_all)
            })
    };
    ["ingress", "egress"]
        .into_iter()
        .any(|direction| restricts(one, direction, other) || restricts(other, direction, one))
}

/// Whether a block's range has one of the addresses, and its exceptions have none.
fn has_address(block: &Block, addresses: &[IpAddr]) -> bool {
    let has_any = |range: &String| addresses.iter().any(|address| is_within(range, *address));
    has_any(&block.cidr) && !block.except.iter().flatten().any(has_any)
}

/// Whether a CIDR range contains an address.
pub(crate) fn is_within(range: &str, address: IpAddr) -> bool {
    let Some((network, prefix)) = range.split_once('/') else {
        return false;
    };
    let (Ok(network), Ok(prefix)) = (network.parse::<IpAddr>(), prefix.parse::<u32>()) else {
        return false;
    };
    let prefix_bits =
        |bits: u128, width: u32| bits.checked_shr(width.saturating_sub(prefix)).unwrap_or(0);
    match (network, address) {
        (IpAddr::V4(network), IpAddr::V4(address)) => {
            let bits = |address: std::net::Ipv4Addr| prefix_bits(u32::from(address).into(), 32);
            bits(network) == bits(address)
        }
        (IpAddr::V6(network), IpAddr::V6(address)) => {
            prefix_bits(network.into(), 128) == prefix_bits(address.into(), 128)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
