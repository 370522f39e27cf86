//! Decides which applies may be in flight together, because every order gives the same result.
//!
//! Only a few kinds qualify. Admission reads roles, classes and the like, the store gives each
//! Service the next free address, and the first workload gets the last room on a node. Nothing is
//! known about what an operator does with its custom objects.

use std::collections::BTreeSet;

use coracle_api::ingress::Claim;
use coracle_api::resources::{CONFIG_MAPS, INGRESSES, RESOURCE_QUOTAS, SECRETS, SERVICE_ACCOUNTS};
use coracle_api::{GroupResource, ObjectKey};
use coracle_base::Collect as _;
use coracle_store::View;

use crate::admission::may_see_resource;
use crate::options::ServerOptions;
use crate::store_quota::{self, Priority};

/// The maximum size of the configurations and the stored objects in a set. Their requests and
/// responses are all in memory at once.
const BYTES_MAX: usize = 1 << 20;
/// An upper bound on what an apply adds to the store, per byte of its configuration. The worst
/// case is a short label, with its managed field and the store's overhead.
const GROWTH_PER_BYTE: usize = 32;
/// An upper bound on what the server and the store add to any object.
const GROWTH_PER_OBJECT: usize = 4096;

/// Kinds whose objects do not depend on each other. Objects of different classes may: an Ingress
/// names a Secret, and the Secret of a token is deleted unless its ServiceAccount exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    Data,
    Accounts,
    Ingresses,
}

impl Class {
    fn of(resource: &GroupResource) -> Option<Self> {
        if *resource == CONFIG_MAPS || *resource == SECRETS {
            Some(Self::Data)
        } else if *resource == SERVICE_ACCOUNTS {
            Some(Self::Accounts)
        } else {
            (*resource == INGRESSES).then_some(Self::Ingresses)
        }
    }
}

/// A set of server-side applies, none of which can change the result of another.
#[derive(Debug)]
pub struct IndependentWrites<'a> {
    options: &'a ServerOptions,
    view: &'a View,
    class: Option<Class>,
    keys: BTreeSet<ObjectKey>,
    /// The hosts that the Ingresses have, before or after their writes.
    hosts: BTreeSet<String>,
    bytes: usize,
    /// An upper bound on what the writes add to the store.
    growth: usize,
}

impl<'a> IndependentWrites<'a> {
    /// Starts an empty set. `view` must have the caller's earlier writes.
    pub fn new(options: &'a ServerOptions, view: &'a View) -> Self {
        Self {
            options,
            view,
            class: None,
            keys: BTreeSet::new(),
            hosts: BTreeSet::new(),
            bytes: 0,
            growth: 0,
        }
    }

    /// Adds the apply of a configuration in JSON, unless the order might then matter. Returns
    /// whether it was added.
    pub fn add(&mut self, key: ObjectKey, configuration: &[u8]) -> bool {
        let Self { options, view, .. } = *self;
        let Some(class) = Class::of(&key.resource) else {
            return false;
        };
        let stored = view.object(&key).map(|object| &**object.body());
        let bytes = self.bytes + configuration.len() + stored.map_or(0, <[u8]>::len);
        if self.class.is_some_and(|others| others != class)
            || self.keys.contains(&key)
            || bytes > BYTES_MAX
        {
            return false;
        }
        // A webhook may read any object, and a policy may have a ConfigMap as its parameter.
        if may_see_resource(&options.admission, view, &key.resource) {
            return false;
        }
        // What is left of a quota goes to the earlier write.
        let growth = self.growth + configuration.len() * GROWTH_PER_BYTE + GROWTH_PER_OBJECT;
        let namespace = &*key.namespace;
        if view.count(&RESOURCE_QUOTAS, Some(namespace)) > 0
            || store_quota::check_after(options, view, namespace, Priority::Creation, growth)
                .is_err()
        {
            return false;
        }
        if class == Class::Ingresses {
            let Some(hosts) = contested_hosts(stored.into_iter().chain([configuration])) else {
                return false;
            };
            if !hosts.is_disjoint(&self.hosts) {
                return false;
            }
            self.hosts.extend(hosts);
        }
        self.class = Some(class);
        self.keys.insert(key);
        self.bytes = bytes;
        self.growth = growth;
        true
    }
}

/// Returns the hosts that the states of an Ingress contest, or `None` if they cannot be listed.
fn contested_hosts<'a>(states: impl Iterator<Item = &'a [u8]>) -> Option<BTreeSet<String>> {
    let claims = states.map(|json| serde_json::from_slice(json).ok());
    let claims: Vec<Claim> = claims.collect::<Option<_>>()?;
    let hosts = claims.iter().flat_map(Claim::contested_hosts);
    (!claims.iter().any(Claim::has_wildcard)).then(|| hosts.map(str::to_owned).collect_set())
}
