//! Size quotas for the store and for each namespace. Every member keeps every object in memory, so
//! the voter with the least memory sets the limit. Non-voting members do not lower it, because the
//! cluster works without them.
//!
//! A member checks a write before proposing it. Applying a write never consults a quota, so members
//! with different amounts of memory stay identical. The check does not see writes in flight, so the
//! store may exceed a quota by their size.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::cluster::settings::{CLUSTERS, NAME};
use coracle_api::resources::{ENDPOINT_SLICES, EVENTS, NODES};
use coracle_api::{Method, ObjectKey, Status, UserInfo};
use coracle_kind_rules::authorize::node;
use coracle_store::{Transaction, View, stored_size};
use serde::Deserialize;

use crate::context::Context;
use crate::options::ServerOptions;

/// The store's quota is the memory divided by this number. Snapshots, the log, the watch window and
/// caches multiply the store's size by about four.
const MEMORY_PARTS: u64 = 8;
/// The memory assumed if no measurement is available.
const MEMORY_ASSUMED: u64 = 8 << 30;
/// A namespace gets at most the store's quota divided by this number, so that one namespace cannot
/// fill the store.
const NAMESPACE_PARTS: u64 = 4;
/// A namespace's quota grows with the cluster: it gets one more share for every this many nodes.
/// Namespace admins cannot exploit this, since they cannot add nodes.
const NODES_PER_SHARE: usize = 256;
/// The size of one reserve, as a fraction of the quota: `1 / RESERVE_PARTS`. Each [`Priority`] may
/// use one reserve more than the priority below it, so that updates still work in a full store.
const RESERVE_PARTS: u64 = 8;

/// How far a write may exceed a quota. The discriminant is the number of reserves that it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// A new object.
    Creation = 0,
    /// An existing object grows, for example through an operator's status update or a Lease's new
    /// holder. The cluster's own new Events and EndpointSlices also have this priority.
    Growth = 1,
    /// One of the cluster's controllers grows an object. Clients cannot use up this reserve.
    System = 2,
}

/// The remedies for a full store, with the non-destructive one first.
const RAISE_OR_DELETE: &str =
    "raise the limit with `coracle settings --store-quota`, or delete objects";

/// The part of the cluster record that holds each member's memory in bytes and each voter's name,
/// keyed by member id.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Record {
    spec: RecordSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RecordSpec {
    memory: BTreeMap<String, u64>,
    voters: BTreeMap<String, String>,
}

/// A voter with its memory in bytes.
struct Voter<'a> {
    name: &'a str,
    memory: u64,
}

impl Record {
    fn of(view: &View) -> Option<Arc<Self>> {
        view.typed(&ObjectKey::new(CLUSTERS, "", NAME))
    }

    fn smallest_voter(&self) -> Option<Voter<'_>> {
        let RecordSpec { memory, voters } = &self.spec;
        let measured = voters.iter().filter_map(|(id, name)| {
            Some(Voter {
                name,
                memory: *memory.get(id)?,
            })
        });
        measured.min_by_key(|voter| voter.memory)
    }
}

/// Returns the store's quota in bytes, as measured by [`View::size`]. It is the cluster's setting,
/// or else an eighth of the smallest voter's memory.
pub fn of(options: &ServerOptions, view: &View) -> u64 {
    let set = view.settings().store_quota_bytes;
    if set > 0 {
        return set;
    }
    let memory = match Record::of(view) {
        Some(record) if !record.spec.voters.is_empty() => {
            record.smallest_voter().map(|voter| voter.memory)
        }
        // The cluster keeps no member list, or its leader has not recorded the voters yet.
        Some(record) => record
            .spec
            .memory
            .values()
            .copied()
            .chain(options.memory)
            .min(),
        None => options.memory,
    };
    for_memory(memory.unwrap_or(MEMORY_ASSUMED))
}

/// Returns the default store quota in bytes, given the memory of the smallest voter in bytes.
pub fn for_memory(memory: u64) -> u64 {
    memory / MEMORY_PARTS
}

/// Returns a namespace's quota in bytes for a given store quota, in a cluster with fewer than 256
/// nodes.
pub fn per_namespace(options: &ServerOptions, store_quota: u64) -> u64 {
    (store_quota / NAMESPACE_PARTS).min(options.max_namespace_bytes as u64)
}

/// Returns the part of a rejection that names the member whose memory determines the quota. Returns
/// `None` if the quota is set explicitly or no voter is recorded.
fn quota_origin(view: &View) -> Option<String> {
    let record = Record::of(view).filter(|_| view.settings().store_quota_bytes == 0)?;
    let Voter { name, memory } = record.smallest_voter()?;
    Some(format!(
        " by the {} MiB of memory of member {name}",
        memory >> 20
    ))
}

/// A write does not fit into a quota. `origin` is empty, or says which member's memory determines
/// the quota.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuotaExceeded {
    #[error(
        "exceeded quota: the cluster stores {used} bytes and is limited to {quota}{origin}; \
         {RAISE_OR_DELETE}"
    )]
    Store {
        used: usize,
        quota: u64,
        origin: String,
    },
    #[error(
        "exceeded quota: the namespace {namespace} stores {used} bytes and is limited to \
         {quota}{origin}; {hint} in it"
    )]
    Namespace {
        namespace: String,
        used: usize,
        quota: u64,
        origin: String,
        hint: &'static str,
    },
}

/// Checks that the store and a namespace have room for a write. The namespace of a cluster-scoped
/// object is empty.
///
/// # Errors
///
/// The error names the exceeded quota and the remedy.
pub fn check(
    options: &ServerOptions,
    view: &View,
    namespace: &str,
    priority: Priority,
) -> Result<(), QuotaExceeded> {
    check_after(options, view, namespace, priority, 0)
}

/// Like [`check`], as if the namespace had grown by `growth` bytes.
pub(crate) fn check_after(
    options: &ServerOptions,
    view: &View,
    namespace: &str,
    priority: Priority,
    growth: usize,
) -> Result<(), QuotaExceeded> {
    let is_full = |used: usize, quota: u64| {
        (used + growth) as u64 >= quota.saturating_add(quota / RESERVE_PARTS * priority as u64)
    };
    let used = view.size(None);
    let quota = of(options, view);
    if is_full(used, quota) {
        let origin = quota_origin(view).unwrap_or_default();
        return Err(QuotaExceeded::Store {
            used,
            quota,
            origin,
        });
    }
    let shares = 1 + view.count(&NODES, None) / NODES_PER_SHARE;
    let share = per_namespace(options, quota);
    let used = view.size(Some(namespace));
    let quota = share.saturating_mul(shares as u64);
    if !namespace.is_empty() && is_full(used, quota) {
        let follows_store = share < options.max_namespace_bytes as u64;
        let origin = quota_origin(view)
            .filter(|_| follows_store)
            .unwrap_or_default();
        let hint = if follows_store {
            RAISE_OR_DELETE
        } else {
            "delete objects"
        };
        return Err(QuotaExceeded::Namespace {
            namespace: namespace.to_owned(),
            used,
            quota,
            origin,
            hint,
        });
    }
    Ok(())
}

/// Checks the quotas for any verb's transaction that writes the object at `key`.
///
/// # Errors
///
/// Returns 403 if the write would grow a full store or namespace.
pub(crate) fn admit(
    context: &Context<'_>,
    key: &ObjectKey,
    transaction: &Transaction,
) -> Result<(), Status> {
    let old = context.view.object(key).map(|old| stored_size(old));
    let Some(priority) = priority(context, key, old.is_none()) else {
        return Ok(());
    };
    let Err(error) = check(context.options, context.view, &key.namespace, priority) else {
        return Ok(());
    };
    // Even a full store must accept writes that do not grow the object, such as the removal of a
    // finalizer.
    let does_not_grow = |old: usize| {
        let Ok(applied) = context.view.try_apply(transaction) else {
            return false;
        };
        applied
            .objects
            .iter()
            .flatten()
            .filter(|new| new.key() == key)
            .all(|new| stored_size(new) <= old)
    };
    if old.is_some_and(does_not_grow) {
        return Ok(());
    }
    Err(Status::forbidden(
        &context.resource.published(),
        &key.name,
        error,
    ))
}

/// Returns the priority of a write, or `None` if it is exempt from quotas. Deletions are exempt, as
/// are the cluster's own writes of Nodes, statuses and bindings.
///
/// Those writes add a limited amount to objects that were already admitted. Controllers get no
/// priority for new pods, because clients decide how many there are.
fn priority(context: &Context<'_>, key: &ObjectKey, is_new: bool) -> Option<Priority> {
    let subresource = context.path.subresource.as_str();
    if context.request.method == Method::Delete || subresource == "eviction" {
        return None;
    }
    if !is_component(&context.request.user) {
        return Some(if is_new {
            Priority::Creation
        } else {
            Priority::Growth
        });
    }
    if key.resource == NODES || matches!(subresource, "status" | "binding") {
        return None;
    }
    Some(if !is_new {
        Priority::System
    } else if key.resource == EVENTS
        || key.resource == ENDPOINT_SLICES
        || &*key.namespace == "kube-system"
    {
        Priority::Growth
    } else {
        Priority::Creation
    })
}

/// Whether a user is a node, a controller or another part of the cluster itself.
fn is_component(user: &UserInfo) -> bool {
    node::name_of(user).is_some() || (user.name.starts_with("system:") && user.is_master())
}
