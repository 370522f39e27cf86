//! Decides which namespace owns each Ingress host. Admission and the Ingress controller share this
//! rule.
//!
//! Kubernetes leaves conflicts between Ingresses to the controller. Without an owner, any namespace
//! could take `/login` of any host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use coracle_base::{Collect as _, OrderBy as _};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::cluster::ports::ClosedPort;
use crate::{Object, ObjectKey, Revision, Uid};

/// The `spec.controller` of the IngressClasses that Coracle serves.
pub const CONTROLLER: &str = "coracle.dev/ingress";
/// The annotation that named an Ingress's class before `spec.ingressClassName` existed.
pub const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// The IngressClass annotation that lists, separated by commas, the hosts that all namespaces may
/// use. An entry is a host, a wildcard, or `*` for all hosts.
pub const SHARED_HOSTS: &str = "coracle.dev/shared-hosts";
/// The name of the store's index of Ingresses by [`index_values`].
pub const HOST_INDEX: &str = "ingressHost";

/// What a member's Ingress controller serves now. Its Events cannot show the current state, because
/// an Event may expire while its problem lasts, or remain after the problem is fixed.
#[derive(Clone, Debug, Default)]
pub struct ControllerState {
    /// The revision of the store that the controller has acted on.
    pub revision: Revision,
    /// The Ingresses of Coracle's classes.
    pub served: Vec<ObjectKey>,
    /// The problems of all Ingresses.
    pub faults: BTreeSet<Fault>,
    /// The configured listeners, with HTTP first. Empty while no Ingress is served.
    pub listeners: Vec<Listener>,
}

/// A socket of the Ingress controller.
#[derive(Clone, Debug)]
pub struct Listener {
    /// Where it listens, or tries to.
    pub address: SocketAddr,
    /// Whether it serves HTTPS.
    pub is_tls: bool,
    /// Why it is not open.
    pub error: Option<ClosedPort>,
}

/// A problem with an Ingress, which is reported as an Event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fault {
    /// The Ingress's key.
    pub ingress: ObjectKey,
    /// The Ingress's UID.
    pub uid: Option<Uid>,
    /// The Event's reason, such as `ServiceNotFound`.
    pub reason: &'static str,
    /// The Event's message.
    pub message: String,
}

/// Reads an address or a CIDR range, and returns it as `ADDRESS/PREFIX`.
pub fn address_range(entry: &str) -> Option<String> {
    let (address, prefix) = entry
        .split_once('/')
        .map_or((entry, None), |(address, prefix)| (address, Some(prefix)));
    // Reject an IPv4-mapped IPv6 address. Clients' addresses are compared in canonical form, so
    // such a range would match nobody, and a deny list would silently have no effect.
    let address = address
        .parse()
        .ok()
        .filter(|address: &IpAddr| *address == address.to_canonical())?;
    let width = if address.is_ipv4() { 32 } else { 128 };
    let prefix = prefix.map_or(Some(width), |prefix| {
        prefix.parse::<u32>().ok().filter(|prefix| *prefix <= width)
    })?;
    Some(format!("{address}/{prefix}"))
}

/// The fields of an Ingress that decide which hosts it claims.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Claim {
    metadata: Meta,
    spec: Spec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Meta {
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    ingress_class_name: Option<String>,
    default_backend: Option<IgnoredAny>,
    rules: Option<Vec<Rule>>,
    tls: Option<Vec<Tls>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Rule {
    host: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Tls {
    hosts: Option<Vec<String>>,
}

impl Claim {
    /// The host of each rule, which is empty if the rule has none.
    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        let rules = self.spec.rules.iter().flatten();
        rules.map(|rule| rule.host.as_deref().unwrap_or_default())
    }

    /// Whether a rule names a wildcard.
    pub fn has_wildcard(&self) -> bool {
        self.hosts().any(|host| host.starts_with('*'))
    }

    /// The hosts for which an older Ingress would take precedence, with its rules or with its
    /// certificate. The empty host stands for rules without a host, and for the default backend.
    pub fn contested_hosts(&self) -> impl Iterator<Item = &str> {
        let tls = self.spec.tls.iter().flatten();
        let certified = tls.flat_map(|tls| tls.hosts.iter().flatten());
        self.hosts()
            .chain(certified.map(String::as_str))
            .chain(self.spec.default_backend.map(|_| ""))
    }
}

/// Returns the values under which [`HOST_INDEX`] has an Ingress of any class: each host of its
/// rules, and that host's domain, as in `.example.com`.
pub fn index_values(ingress: &Object) -> BTreeSet<String> {
    let claim: Claim = serde_json::from_slice(ingress.body()).unwrap_or_default();
    let values = claim.hosts().flat_map(|host| [host, domain_of(host)]);
    let values = values.filter(|value| !value.is_empty());
    values.map(str::to_owned).collect_set()
}

/// Returns the values of [`HOST_INDEX`] that find every Ingress that can keep a namespace from
/// claiming a host.
pub fn rival_index_values(host: &str) -> Vec<String> {
    if host.starts_with('*') {
        vec![domain_of(host).to_owned()]
    } else {
        wildcard_of(host).into_iter().chain([host.into()]).collect()
    }
}

fn domain_of(host: &str) -> &str {
    host.find('.').map_or("", |dot| &host[dot..])
}

/// The Ingresses that Coracle serves, and the owners of their hosts.
#[derive(Debug, Default)]
pub struct Hosts {
    classes: BTreeSet<String>,
    shared: BTreeSet<String>,
    /// The namespace that owns each host. Wildcards are stored with their `*`.
    owners: BTreeMap<String, String>,
}

impl Hosts {
    /// Computes the owners from all IngressClasses, and from all Ingresses or those that
    /// [`rival_index_values`] finds for the hosts in question. `decode` may use a cache. Also returns
    /// the served Ingresses, oldest first.
    pub fn of<'a>(
        classes: impl Iterator<Item = &'a Arc<Object>>,
        ingresses: impl Iterator<Item = &'a Arc<Object>>,
        decode: impl Fn(&Arc<Object>) -> Option<Arc<Claim>>,
    ) -> (Self, Vec<&'a Arc<Object>>) {
        let mut hosts = Self::default();
        for class in classes {
            let value = class.value(None);
            if value["spec"]["controller"] == CONTROLLER {
                hosts.classes.insert(class.key().name.to_string());
                let shared = value["metadata"]["annotations"][SHARED_HOSTS]
                    .as_str()
                    .unwrap_or_default();
                hosts
                    .shared
                    .extend(shared.split(',').map(|host| host.trim().to_lowercase()));
            }
        }
        let mut served: Vec<_> = ingresses
            .filter(|object| object.metadata().deletion_timestamp.is_none())
            .collect();
        // The oldest Ingress wins a host. The key breaks ties, so the result does not depend on the
        // input order.
        served.order_by_key(|object| (object.metadata().creation_timestamp, object.key()));
        served.retain(|object| {
            let Some(claim) = decode(object).filter(|claim| hosts.serves(claim)) else {
                return false;
            };
            for host in hosts.claimed_by(&claim) {
                hosts
                    .owners
                    .entry(host.to_owned())
                    .or_insert_with(|| object.key().namespace.to_string());
            }
            true
        });
        (hosts, served)
    }

    /// Returns the hosts in an Ingress's rules, or none if another controller serves it. A rule
    /// without a host claims nothing.
    pub fn claimed_by<'a>(&self, claim: &'a Claim) -> BTreeSet<&'a str> {
        claim
            .hosts()
            .filter(|host| !host.is_empty() && self.serves(claim))
            .collect_set()
    }

    /// Returns the namespace that owns a lowercase host, by exact name or else through a wildcard.
    /// Returns `None` if the host is unclaimed or shared.
    pub fn owner(&self, host: &str) -> Option<&str> {
        let wildcard = wildcard_of(host).unwrap_or_default();
        // A class without the annotation adds an empty entry, which must not match a host that has
        // no wildcard.
        let is_shared = |entry: &str| !entry.is_empty() && self.shared.contains(entry);
        if [host, &wildcard, "*"].into_iter().any(is_shared) {
            return None;
        }
        self.owners
            .get(host)
            .or_else(|| self.owners.get(&wildcard))
            .map(String::as_str)
    }

    /// Whether the Ingresses of a namespace may receive requests for a lowercase host.
    pub fn allows(&self, host: &str, namespace: &str) -> bool {
        self.owner(host).is_none_or(|owner| owner == namespace)
    }

    fn serves(&self, claim: &Claim) -> bool {
        let annotated = claim
            .metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(CLASS_ANNOTATION));
        claim
            .spec
            .ingress_class_name
            .as_ref()
            .or(annotated)
            .is_some_and(|class| self.classes.contains(class))
    }
}

/// The wildcard that matches a host: `*.example.com` for `www.example.com`.
pub fn wildcard_of(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, rest)| format!("*.{rest}"))
}

/// Returns the error message for a host that another namespace owns, including the fix. The message
/// omits that namespace, which the user may not be allowed to see.
pub fn host_is_taken(host: &str) -> String {
    format!(
        "host {host:?} belongs to another namespace; an administrator can share it with \
         `kubectl annotate ingressclass coracle --overwrite '{SHARED_HOSTS}={host}'`"
    )
}
