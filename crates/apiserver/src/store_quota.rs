//! The quotas of the store and of each namespace in it. Every member keeps every object in memory,
//! so the smallest voter sets the limit. The cluster works without a member that has no vote, so
//! the memory of such a member lowers no limit.
//!
//! A member checks a write before it proposes the write. Apply never reads a quota, so members with
//! different memory stay equal. The check does not see writes in flight, and the store may exceed a
//! quota by those.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::cluster::settings::{CLUSTERS, NAME};
use coracle_api::resources::{ENDPOINT_SLICES, EVENTS, NODES};
use coracle_api::{Method, ObjectKey, Status, UserInfo};
use coracle_kinds::authorize::node;
use coracle_store::{Transaction, View, stored_size};
use serde::Deserialize;

use crate::context::Context;
use crate::options::ServerOptions;

/// The store gets one part in this many of the memory. Snapshots, the log, the watch window and
/// caches multiply its size by about four.
const MEMORY_PARTS: u64 = 8;
/// The memory that counts for a member that has no measure of its own.
const MEMORY_ASSUMED: u64 = 8 << 30;
/// A namespace gets at most one part in this many of the store's quota, so that one namespace
/// cannot fill the store.
const NAMESPACE_PARTS: u64 = 4;
/// A namespace gets its quota once more for this many nodes. A namespace's admin cannot add nodes.
const NODES_PER_SHARE: usize = 256;
/// Each [`Priority`] has one part in this many of a quota more room than the one before.
const RESERVE_PARTS: u64 = 8;

/// How far beyond a quota a write may go. The number counts the reserves that the write may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// A new object.
    Creation = 0,
    /// An object grows, as by an operator's status or a new holder of a Lease. Also the cluster's
    /// own new Events and EndpointSlices.
    Growth = 1,
    /// A controller of the cluster makes an object grow. Clients cannot use up this room.
    System = 2,
}

/// The remedies for a full store. The one that loses nothing comes first.
const RAISE_OR_DELETE: &str =
    "raise the limit with `coracle settings --store-quota`, or delete objects";

/// The part of the cluster's record that has each member's memory in bytes, and the names of the
/// voters. The keys are ids.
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

/// The store's quota, in the bytes of [`View::size`]: the cluster's setting, or an eighth of the
/// smallest voter's memory.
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

/// The store's quota in bytes, if the smallest voter has this many bytes of memory and no quota is
/// set.
pub fn for_memory(memory: u64) -> u64 {
    memory / MEMORY_PARTS
}

/// A namespace's quota in bytes under this quota of the store, in a cluster of fewer than 256
/// nodes.
pub fn per_namespace(options: &ServerOptions, store_quota: u64) -> u64 {
    (store_quota / NAMESPACE_PARTS).min(options.max_namespace_bytes as u64)
}

/// The words of a refusal that name the member whose memory sets the quota. `None` if the quota is
/// set, or no voter is recorded.
fn cause(view: &View) -> Option<String> {
    let record = Record::of(view).filter(|_| view.settings().store_quota_bytes == 0)?;
    let Voter { name, memory } = record.smallest_voter()?;
    Some(format!(
        " by the {} MiB of memory of member {name}",
        memory >> 20
    ))
}

/// Checks that the store and a namespace have room for a write. The namespace of a cluster-scoped
/// object is empty.
///
/// # Errors
///
/// A message with the exceeded quota and the remedy.
pub fn check(
    options: &ServerOptions,
    view: &View,
    namespace: &str,
    priority: Priority,
) -> Result<(), String> {
    let is_full = |used: usize, quota: u64| {
        used as u64 >= quota.saturating_add(quota / RESERVE_PARTS * priority as u64)
    };
    let used = view.size(None);
    let quota = of(options, view);
    if is_full(used, quota) {
        let cause = cause(view).unwrap_or_default();
        return Err(format!(
            "exceeded quota: the cluster stores {used} bytes and is limited to {quota}{cause}; \
             {RAISE_OR_DELETE}"
        ));
    }
    let shares = 1 + view.count(&NODES, None) / NODES_PER_SHARE;
    let share = per_namespace(options, quota);
    let used = view.size(Some(namespace));
    let quota = share.saturating_mul(shares as u64);
    if !namespace.is_empty() && is_full(used, quota) {
        let follows_store = share < options.max_namespace_bytes as u64;
        let cause = cause(view).filter(|_| follows_store).unwrap_or_default();
        let remedy = if follows_store {
            RAISE_OR_DELETE
        } else {
            "delete objects"
        };
        return Err(format!(
            "exceeded quota: the namespace {namespace} stores {used} bytes and is limited to {quota}{cause}; \
             {remedy} in it"
        ));
    }
    Ok(())
}

/// Judges the transaction of any verb, which writes the object of `key`.
///
/// # Errors
///
/// 403 for a write that makes a full store or namespace larger.
pub(crate) fn admit(
    context: &Context<'_>,
    key: &ObjectKey,
    transaction: &Transaction,
) -> Result<(), Status> {
    let old = context.view.object(key).map(|old| stored_size(old));
    let Some(priority) = priority(context, key, old.is_none()) else {
        return Ok(());
    };
    let Err(why) = check(context.options, context.view, &key.namespace, priority) else {
        return Ok(());
    };
    // The removal of a finalizer makes an object smaller, or deletes it.
    let does_not_grow = |old: usize| {
        let Ok(applied) = context.view.try_out(transaction) else {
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
        why,
    ))
}

/// `None` for a write that no quota refuses: a deletion, or the cluster's own write of a Node, a
/// status or a binding.
///
/// Those add a bounded size to objects that were admitted before. Controllers get no priority for
/// new pods, because clients drive them.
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

/// Whether a user is a node, a controller or another part of this program.
fn is_component(user: &UserInfo) -> bool {
    node::name_of(user).is_some() || (user.name.starts_with("system:") && user.is_master())
}
