//! Which backend a request has: the rules of all Ingresses of a view, in the order in which they count. It opens nothing.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::ingress::{Hosts, host_is_taken, wildcard_of};
use coracle_api::resources::{INGRESS_CLASSES, INGRESSES, SECRETS, SERVICES};
use coracle_api::{ObjectKey, Uid};
use coracle_store::View;
use serde::Deserialize;

use super::path::comparable;
use crate::dialer;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Ingress {
    spec: Spec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    default_backend: Option<Backend>,
    rules: Option<Vec<Rule>>,
    tls: Option<Vec<Tls>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Rule {
    host: Option<String>,
    http: Option<Http>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Http {
    paths: Option<Vec<PathRule>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PathRule {
    path: Option<String>,
    path_type: Option<String>,
    backend: Backend,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Tls {
    hosts: Option<Vec<String>>,
    secret_name: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Backend {
    service: Option<ServiceBackend>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct ServiceBackend {
    name: String,
    port: BackendPort,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct BackendPort {
    name: Option<String>,
    number: Option<u16>,
}

/// Where a request goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// The namespace of the Ingress.
    namespace: String,
    /// The service; `None` where the backend is no service, and cannot be served.
    pub(crate) service: Option<ObjectKey>,
    /// Its port, by number or name.
    pub(crate) port: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Route {
    /// In the form of [`comparable`].
    path: Vec<u8>,
    is_exact: bool,
    target: Target,
}

/// A fault of an Ingress.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fault {
    pub(crate) ingress: ObjectKey,
    pub(crate) uid: Option<Uid>,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

/// The rules.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// By host, the wildcards with their star; the rules of an empty one are for all.
    hosts: BTreeMap<String, Vec<Route>>,
    /// The default backends, by the hosts of their Ingresses. The empty host has the one for all other requests.
    defaults: BTreeMap<String, Target>,
    owners: Hosts,
    /// Hosts of rules that a certificate covers without naming them. They enter `secrets` last.
    covered: Vec<(String, ObjectKey)>,
    /// The Secret with a host's certificate.
    pub(crate) secrets: BTreeMap<String, ObjectKey>,
    /// The Ingresses that are served.
    pub(crate) ingresses: Vec<ObjectKey>,
    /// The faults of the Ingresses.
    pub(crate) faults: BTreeSet<Fault>,
}

impl Routes {
    /// The routes of a view.
    pub(crate) fn of(view: &View) -> Self {
        let (owners, served) =
            Hosts::of(view.list(&INGRESS_CLASSES, None), view.list(&INGRESSES, None), |one| view.decode(one));
        let mut routes = Self { owners, ..Self::default() };
        // The older of two conflicting Ingresses wins.
        for object in served {
            let Some(ingress) = view.decode::<Ingress>(object) else { continue };
            routes.ingresses.push(object.key().clone());
            routes.add(view, object.key(), object.metadata().uid.as_ref(), &ingress.spec);
        }
        for (host, secret) in std::mem::take(&mut routes.covered) {
            routes.secrets.entry(host).or_insert(secret);
        }
        for host in routes.hosts.values_mut() {
            // Exact paths first, then the longest; of equal ones the first that came.
            host.sort_by_key(|route| (std::cmp::Reverse(route.is_exact), std::cmp::Reverse(route.path.len())));
        }
        routes
    }

    fn add(&mut self, view: &View, ingress: &ObjectKey, uid: Option<&Uid>, spec: &Spec) {
        let named: BTreeSet<&str> = spec.rules.iter().flatten().filter_map(|rule| rule.host.as_deref()).collect();
        let (own_hosts, taken): (Vec<&str>, Vec<&str>) =
            named.into_iter().partition(|host| self.owners.allows(host, &ingress.namespace));
        let mut faults: Vec<_> = taken.into_iter().map(|host| ("HostAlreadyClaimed", host_is_taken(host))).collect();
        let mut target = |backend: &Backend| {
            let target = target_of(ingress, backend);
            faults.extend(fault_of(view, &target));
            target
        };
        if let Some(backend) = &spec.default_backend {
            let target = target(backend);
            for host in own_hosts.iter().copied().chain([""]) {
                self.defaults.entry(host.to_owned()).or_insert_with(|| target.clone());
            }
        }
        let paths = || spec.rules.iter().flatten().filter_map(|rule| rule.http.as_ref()?.paths.as_ref()).flatten();
        let mut expressions = Vec::new();
        for rule in paths().filter(|rule| !matches!(rule.path_type.as_deref(), Some("Exact" | "Prefix"))) {
            // Other controllers read these as regular expressions; a migrating user should learn that this one does not.
            let path = rule.path.as_deref().unwrap_or_default();
            if path.contains(['(', ')', '[', ']', '{', '}', '*', '+', '?', '|', '^', '$', '\\']) {
                let message = format!(
                    "path {path:?} is taken as a prefix, letter by letter: there are no regular expressions here"
                );
                expressions.push(("PathIsNoExpression", message));
            }
        }
        for rule in spec.rules.iter().flatten() {
            let host = rule.host.clone().unwrap_or_default().to_lowercase();
            let routes = self.hosts.entry(host).or_default();
            let paths = rule.http.iter().flat_map(|http| http.paths.iter().flatten());
            routes.extend(paths.map(|rule| Route {
                path: comparable(rule.path.as_deref().unwrap_or("/")),
                is_exact: rule.path_type.as_deref() == Some("Exact"),
                target: target(&rule.backend),
            }));
        }
        faults.append(&mut expressions);
        for tls in spec.tls.iter().flatten() {
            let Some(name) = tls.secret_name.as_deref().filter(|name| !name.is_empty()) else { continue };
            let secret = ObjectKey::new(SECRETS, &ingress.namespace, name);
            if view.object(&secret).is_none() {
                let message =
                    format!("Secret {name:?} is not there: its hosts are served with the default certificate");
                faults.push(("SecretNotFound", message));
            }
            let listed: BTreeSet<&str> = tls.hosts.iter().flatten().map(String::as_str).collect();
            // The Ingress's own hosts get its certificate by name, so that another namespace's wildcard does not replace it.
            let is_covered =
                |host: &&str| listed.is_empty() || wildcard_of(host).is_some_and(|all| listed.contains(&*all));
            let covered: Vec<&str> = own_hosts.iter().copied().filter(is_covered).collect();
            for host in listed.iter().map(|host| host.to_lowercase()) {
                if self.owners.allows(&host, &ingress.namespace) {
                    self.secrets.entry(host).or_insert_with(|| secret.clone());
                }
            }
            self.covered.extend(covered.into_iter().map(|host| (host.to_owned(), secret.clone())));
        }
        let (ingress, uid) = (ingress.clone(), uid.cloned());
        self.faults.extend(faults.into_iter().map(|(reason, message)| Fault {
            ingress: ingress.clone(),
            uid: uid.clone(),
            reason,
            message,
        }));
    }

    /// Blames the Ingresses that name Secrets which hold no certificate.
    pub(crate) fn blame(&mut self, view: &View, unreadable: &BTreeMap<ObjectKey, String>) {
        for key in &self.ingresses {
            let Some(ingress) = view.typed::<Ingress>(key) else { continue };
            for name in ingress.spec.tls.iter().flatten().filter_map(|tls| tls.secret_name.as_deref()) {
                let secret = ObjectKey::new(SECRETS, &key.namespace, name);
                if let Some(why) = unreadable.get(&secret) {
                    self.faults.insert(Fault {
                        ingress: key.clone(),
                        uid: view.object(key).and_then(|object| object.metadata().uid.clone()),
                        reason: "SecretInvalid",
                        message: format!(
                            "Secret {name:?} holds no certificate: {why}; the default certificate is used"
                        ),
                    });
                }
            }
        }
    }

    /// The backend for a host and a normalized path. Only its owner's Ingresses count for a host, also among wildcards and defaults.
    pub(crate) fn find(&self, host: &str, path: &str) -> Option<&Target> {
        let (host, path) = (host.trim_end_matches('.').to_lowercase(), comparable(path));
        let wildcard = wildcard_of(&host);
        let names = || [Some(&*host), wildcard.as_deref(), Some("")].into_iter().flatten();
        let routes = names().filter_map(|name| self.hosts.get(name)).flatten().filter(|route| route.is_met(&path));
        let mut targets = routes.map(|route| &route.target).chain(names().filter_map(|name| self.defaults.get(name)));
        let owner = self.owners.owner(&host);
        targets.find(|target| owner.is_none_or(|owner| owner == target.namespace))
    }
}

impl Route {
    /// Whether a path is meant: exactly, or element by element.
    fn is_met(&self, path: &[u8]) -> bool {
        if self.is_exact {
            return path == self.path;
        }
        let prefix = self.path.strip_suffix(b"/").unwrap_or(&self.path);
        path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
    }
}

fn target_of(ingress: &ObjectKey, backend: &Backend) -> Target {
    let namespace = ingress.namespace.to_string();
    let Some(service) = &backend.service else { return Target { namespace, service: None, port: String::new() } };
    let port = match (&service.port.name, service.port.number) {
        (Some(name), _) if !name.is_empty() => name.clone(),
        (_, number) => number.unwrap_or_default().to_string(),
    };
    Target { namespace, service: Some(ObjectKey::new(SERVICES, &ingress.namespace, &service.name)), port }
}

fn fault_of(view: &View, target: &Target) -> Option<(&'static str, String)> {
    let Some(service) = &target.service else {
        return Some(("BackendNotSupported", "a backend is a resource: only Services are served".into()));
    };
    let name = &service.name;
    if view.object(service).is_none() {
        return Some((
            "ServiceNotFound",
            format!("Service {name:?} is not there: requests for it are answered with 503"),
        ));
    }
    let port = dialer::service_port(view, service, Some(&target.port));
    port.is_none().then(|| {
        let message = format!("Service {name:?} has no port {:?}: requests for it are answered with 503", target.port);
        ("ServicePortNotFound", message)
    })
}

#[cfg(test)]
mod tests;
