//! Decides when a node purges the files that it has kept of deleted and replaced claims.
//!
//! When a claim is deleted or replaced, its node always keeps the files. This controller is the
//! only code that destroys them without being asked. It can free a full disk even if the cluster
//! has no majority.

pub(super) mod inventory;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use coracle_api::cluster::settings::{ClusterSettings, SETTINGS};
use coracle_api::events::{EventRecord, EventType};
use coracle_api::resources::{NODES, PERSISTENT_VOLUMES, RESOURCE_QUOTAS};
use coracle_api::storage::kept::{KeptFiles, KeptReason, KeptSpec};
use coracle_api::storage::{
    FEATURE_REPLICATED_VOLUMES, MOVE_FAILED, MOVED_FROM, REPLACED, attribute,
};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_api::workload::pod::is_declared;
use coracle_api::{Object, ObjectKey, Quantity, Request, Uid};
use coracle_base::{Instant, Now};
use coracle_controllers::Watch;
use coracle_store::View;
use coracle_volume::ReplicatedVolume;
use serde_json::Value;

use super::{Context, DriverError, MemberController, Requeue, Step, is_ready};

/// The most volumes that a node keeps, so that a workload with short-lived claims cannot make the
/// list endless.
const KEPT_MAX: usize = 1_000;
/// How long files must look expired before they are purged, in case the clock is briefly wrong.
const EXPIRY_GRACE: Duration = Duration::from_mins(10);
/// How often a node that keeps files looks at their age. The driver reports a full disk sooner.
const POLL: Duration = Duration::from_mins(1);

/// Describes a volume's files for the node that is about to keep them, which adds an ID and a time.
pub fn kept_files_of(volume: &Object, claim: Option<&Object>) -> KeptFiles {
    let claim = claim.map(|claim| claim.value(None));
    let value = volume.value(None);
    let value = PersistentVolume(&value);
    KeptFiles {
        reason: match value.metadata().annotations().get(REPLACED) {
            Some(_) => KeptReason::Replaced,
            None => KeptReason::Deleted,
        },
        volume: volume.key().name.to_string(),
        claim: volume.attribute(attribute::CLAIM).to_owned(),
        spec: KeptSpec::of(value, claim.as_ref().map(PersistentVolumeClaim)),
        ..KeptFiles::default()
    }
}

/// Returns a predicate for the kept files that an unfinished restore is reading or has replaced.
///
/// They must not be purged. The restore itself may be what fills the disk, and if it fails, they
/// may be all that is left.
pub fn is_needed_by_restore(view: &View) -> impl Fn(&KeptFiles) -> bool + use<> {
    let mut sources = BTreeSet::new();
    let mut targets = BTreeSet::new();
    for object in view.list(&PERSISTENT_VOLUMES, None) {
        let value = view.decode::<Value>(object).unwrap_or_default();
        let volume = PersistentVolume(&value);
        sources.extend(volume.pending_move().map(|request| request.id));
        if volume.unavailable_reason().is_some() {
            targets.insert(object.key().name.to_string());
        }
    }
    move |files| sources.contains(&files.id) || targets.contains(&files.volume)
}

/// Returns a predicate for the kept files of a node that only duplicate what a volume has. They can
/// be purged without losing data.
fn is_redundant(view: &View, node: &str) -> impl Fn(&KeptFiles) -> bool + use<> {
    let mut restored = BTreeSet::new();
    let mut moved = BTreeSet::new();
    let mut read_here = BTreeSet::new();
    for object in view.list(&PERSISTENT_VOLUMES, None) {
        let value = view.decode::<Value>(object).unwrap_or_default();
        let volume = PersistentVolume(&value);
        if let Some(request) = volume.pending_move() {
            if request.to == node {
                read_here.insert(request.id);
            } else {
                // The restore runs on another node, which reads its own copy of the kept files.
                // This node may need the space for its copy of the restored volume.
                restored.insert(request.id);
            }
        }
        let is_intact = !object.is_terminating()
            && volume.unavailable_reason().is_none()
            && volume.local_node().is_none_or(|node| is_ready(view, node));
        if let Some(last) = volume.last_move().filter(|_| is_intact) {
            // The restore of a local volume is recorded just before it replaces the files.
            let may_have_failed = volume.local_node().is_some()
                && volume.metadata().annotations().get(MOVE_FAILED).is_some();
            if !last.restores {
                moved.insert(object.key().name.to_string());
            } else if !may_have_failed {
                restored.insert(last.id);
            }
        }
    }
    move |files| {
        let was_moved = files.was_moved && moved.contains(&files.volume);
        // A later restore may be reading the same files.
        (was_moved || restored.contains(&files.id)) && !read_here.contains(&files.id)
    }
}

/// Returns how many bytes a restore, a move or a conversion may write to a node before the node
/// would purge the only copy of some kept files, or `None` if it has no such files.
///
/// `headroom` is the free space above the eviction threshold, in bytes. It is negative on a disk
/// that is low already. All of `stored` must have been measured.
pub fn room_for_work(
    view: &View,
    node: &str,
    stored: &[StoredFiles],
    headroom: i64,
) -> Option<u64> {
    let is_redundant = is_redundant(view, node);
    let is_needed = is_needed_by_restore(view);
    let (spare, others): (Vec<&StoredFiles>, Vec<&StoredFiles>) = stored
        .iter()
        .partition(|one| one.is_leftover() || is_redundant(&one.files));
    let spare_bytes: u64 = spare.iter().map(|one| one.bytes).sum();
    let has_only_copy = others.iter().any(|one| !is_needed(&one.files));
    has_only_copy.then(|| spare_bytes.saturating_add_signed(headroom))
}

/// Returns the ready nodes to which the files of a replicated volume go. Until its copies are placed,
/// that may be any node that can hold one.
pub fn nodes_to_fill(view: &View, volume: &str) -> BTreeSet<String> {
    let volume = view.object(&ObjectKey::new(PERSISTENT_VOLUMES, "", volume));
    let volume = volume.and_then(|it| ReplicatedVolume::stored(it));
    let placement = volume.map_or_default(|it| it.placement);
    let gets_files = |node: &Object| {
        if placement.copies.is_empty() {
            is_declared(&node.value(None), FEATURE_REPLICATED_VOLUMES)
        } else {
            placement.copy_on(&node.key().name).is_some()
        }
    };
    view.list(&NODES, None)
        .filter(|node| gets_files(node) && is_ready(view, &node.key().name))
        .map(|node| node.key().name.to_string())
        .collect()
}

/// Returns whether a directory on a node is orphaned: no volume uses it, is moving into it, or is
/// about to release it.
///
/// This happens if the node was away while the volume was deleted, or was moved twice. The view
/// must be current.
pub fn is_orphaned(view: &View, node: &str, directory: &KeptFiles) -> bool {
    let key = ObjectKey::new(PERSISTENT_VOLUMES, "", &directory.volume);
    let Some(value) = view.typed::<Value>(&key) else {
        return true;
    };
    let volume = PersistentVolume(&value);
    let former = value["metadata"]["annotations"][MOVED_FROM].as_str();
    let users = [volume.local_node(), volume.converting_from(), former];
    // An incoming move will use the directory, so it is not an orphan. The exception is a restore
    // from this very directory, which must remain available as its source.
    let receives_others = volume
        .pending_move()
        .is_some_and(|request| request.to == node && request.id != directory.id);
    !users.contains(&Some(node)) && !receives_others
}

/// Kept files on this node's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredFiles {
    pub path: PathBuf,
    pub files: KeptFiles,
    /// Whether the files can be restored. If not, they were left behind by a restore or an
    /// interrupted purge.
    pub is_complete: bool,
    /// Whether their file system is below an eviction threshold.
    pub is_disk_low: bool,
    /// The space that they take. It may be 0 unless their disk is low, because measuring is slow.
    pub bytes: u64,
}

impl StoredFiles {
    /// Whether nobody could or would restore these files.
    fn is_leftover(&self) -> bool {
        !self.is_complete || self.files.is_temporary()
    }
}

/// A request to the driver. Only `List` returns anything.
#[derive(Debug, PartialEq, Eq)]
pub enum RetentionCall {
    List,
    /// Waits until the member's view has every acknowledged write.
    CatchUp,
    /// Durably removes the kept files at this path.
    Purge(PathBuf),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Leftover,
    /// The disk is low, and a volume has the same files.
    Redundant,
    DiskLow,
    TooMany,
    Expired,
}

#[derive(Debug)]
struct Purge {
    stored: StoredFiles,
    cause: Cause,
}

/// The controller of one node's kept files. Its only key is [`Self::key`].
#[derive(Debug)]
pub struct VolumeRetention {
    node: String,
    /// When this process first found each set of kept files to be expired, by its path.
    expired: BTreeMap<PathBuf, Instant>,
    /// The paths that could not be purged in this round. They are skipped, so that they do not hold
    /// up the others.
    failed: BTreeSet<PathBuf>,
}

type Next = Step<VolumeRetention>;

impl MemberController for VolumeRetention {
    const NAME: &'static str = "volume-retention";
    type Call = RetentionCall;
    type CallResult = Result<Vec<StoredFiles>, DriverError>;

    fn watches() -> Vec<Watch> {
        vec![Watch::of(SETTINGS, |_, _| vec![Self::key()])]
    }

    fn reconcile(&mut self, _: Context<'_>, _: &ObjectKey) -> Next {
        Next::call(RetentionCall::List, |this, context, listed| match listed {
            Ok(stored) => this.advance(context, stored),
            Err(error) => {
                tracing::warn!(%error, "cannot list the kept files of claims");
                Step::end(Requeue::Retry)
            }
        })
    }
}

impl VolumeRetention {
    pub fn new(node: String) -> Self {
        Self {
            node,
            expired: BTreeMap::new(),
            failed: BTreeSet::new(),
        }
    }

    /// The controller's only key. The driver enqueues it at its start, after it has kept new files,
    /// and while a disk is low on space.
    pub fn key() -> ObjectKey {
        ClusterSettings::key()
    }

    fn advance(&mut self, context: Context<'_>, stored: Vec<StoredFiles>) -> Next {
        if stored.is_empty() {
            return Step::end(Requeue::OnChange);
        }
        match self.choose(context, &stored) {
            // An outdated view may have a shorter retention than the owner has set.
            Some(purge) if purge.cause == Cause::Expired => {
                Next::call(RetentionCall::CatchUp, move |this, context, caught_up| {
                    let purge = caught_up.ok().and_then(|_| this.choose(context, &stored));
                    this.purge(purge)
                })
            }
            purge => self.purge(purge),
        }
    }

    fn choose(&mut self, context: Context<'_>, stored: &[StoredFiles]) -> Option<Purge> {
        let now = context.now;
        let retention = context.view.settings().volume_retention();
        let earlier = std::mem::take(&mut self.expired);
        for one in stored {
            if now.wall.saturating_since(one.files.time()) >= retention {
                let since = earlier.get(&one.path).copied().unwrap_or(now.mono);
                self.expired.insert(one.path.clone(), since);
            }
        }
        let grace = EXPIRY_GRACE.min(retention);
        let crowded = crowded_namespace(stored);
        let is_redundant = is_redundant(context.view, &self.node);
        let applies = |cause, one: &StoredFiles| match cause {
            Cause::Leftover => one.is_leftover(),
            Cause::Redundant => one.is_disk_low && is_redundant(&one.files),
            Cause::DiskLow => one.is_disk_low,
            Cause::TooMany => crowded == Some(namespace_of(one)),
            Cause::Expired => self
                .expired
                .get(&one.path)
                .is_some_and(|since| now.mono >= *since + grace),
        };
        let is_needed = is_needed_by_restore(context.view);
        let charges = charges(context.view, stored);
        let causes = [
            Cause::Leftover,
            Cause::Redundant,
            Cause::DiskLow,
            Cause::TooMany,
            Cause::Expired,
        ];
        causes.into_iter().find_map(|cause| {
            let charge =
                |one: &StoredFiles| (cause == Cause::DiskLow).then(|| charges[namespace_of(one)]);
            let oldest = stored
                .iter()
                .filter(|one| applies(cause, one))
                .filter(|one| cause == Cause::Redundant || !is_needed(&one.files))
                .filter(|one| !self.failed.contains(&one.path))
                .min_by_key(|one| (Reverse(charge(one)), one.files.time()))?;
            Some(Purge {
                stored: oldest.clone(),
                cause,
            })
        })
    }

    fn purge(&mut self, purge: Option<Purge>) -> Next {
        let Some(purge) = purge else {
            self.failed.clear();
            return Step::end(Requeue::After(POLL));
        };
        let call = RetentionCall::Purge(purge.stored.path.clone());
        Next::call(call, move |this, context, purged| {
            let again = || Step::end(Requeue::After(Duration::ZERO));
            if let Err(error) = purged {
                tracing::warn!(path = %purge.stored.path.display(), %error, "cannot purge kept files");
                this.failed.insert(purge.stored.path);
                return again();
            }
            match this.report(&purge, context.now) {
                Some(event) => Step::request(event, move |_, _, _| again()),
                None => again(),
            }
        })
    }

    /// Logs a purge that happened before the retention period was over, and returns the request for
    /// its Event.
    fn report(&self, purge: &Purge, now: Now) -> Option<Request> {
        let cause = match purge.cause {
            Cause::Leftover | Cause::Expired => return None,
            Cause::Redundant => "the disk is almost full, and a claim has these files".to_owned(),
            Cause::DiskLow => "the disk is almost full".to_owned(),
            Cause::TooMany => format!("a node keeps at most {KEPT_MAX} volumes"),
        };
        let files = &purge.stored.files;
        let message = format!(
            "Purged the kept files {} of {}, because {cause}",
            files.id,
            files.title()
        );
        tracing::warn!("{message}");
        let node = ObjectKey::new(NODES, "", &self.node);
        let uid = Uid::from(self.node.as_str());
        let record = EventRecord::new(
            &node,
            Some(&uid),
            EventType::Warning,
            "KeptFilesPurged",
            message,
        );
        super::event_request(Self::NAME, &self.node, &record, now)
    }
}

fn namespace_of(stored: &StoredFiles) -> &str {
    stored.files.namespace()
}

/// How much a namespace keeps on this node. If the disk is low, the namespace with the greatest
/// charge loses its files first. Exceeding the storage quota counts for more than any size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Charge {
    exceeds_quota: bool,
    bytes: u64,
}

fn charges<'a>(view: &View, stored: &'a [StoredFiles]) -> BTreeMap<&'a str, Charge> {
    let mut charges = BTreeMap::<&str, Charge>::new();
    for one in stored {
        let charge = charges.entry(namespace_of(one)).or_default();
        charge.bytes = charge.bytes.saturating_add(one.bytes);
    }
    for (namespace, charge) in &mut charges {
        let bytes = i64::try_from(charge.bytes).unwrap_or(i64::MAX);
        charge.exceeds_quota = view
            .list(&RESOURCE_QUOTAS, Some(*namespace))
            .filter_map(|quota| {
                Quantity::of(&quota.value(None)["spec"]["hard"]["requests.storage"])
            })
            .any(|limit| bytes > limit.units());
    }
    charges
}

/// If the node keeps too many volumes, returns the namespace with the most. Its files are purged
/// first, so that one namespace cannot push out the files of the others.
fn crowded_namespace(stored: &[StoredFiles]) -> Option<&str> {
    if stored.len() <= KEPT_MAX {
        return None;
    }
    let mut counts = BTreeMap::<&str, usize>::new();
    for one in stored {
        *counts.entry(namespace_of(one)).or_default() += 1;
    }
    counts
        .keys()
        .copied()
        .max_by_key(|namespace| counts[namespace])
}
