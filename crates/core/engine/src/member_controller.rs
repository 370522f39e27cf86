//! The controllers that need a disk, a key or a socket. They run on every member, with the watches
//! and the queue of the leader's controllers.
//!
//! A reconcile is a chain of pure steps. Each step asks the driver for one [`Job`], and names the
//! step that takes its result.

mod aggregator;
mod backups;
mod departures;
mod image_copies;
mod manager;
mod misplaced_pods;
mod removed_nodes;
mod restores;
mod scale_from_zero;
mod signer;
mod standby_images;
mod token_secrets;
mod volume_copies;
mod volume_directories;
mod volume_moves;
mod volume_retention;

use std::fmt;
use std::time::Duration;

use coracle_api::events::{EventRecord, EventRecorder, EventWrite};
use coracle_api::resources::NODES;
use coracle_api::typed::Node;
use coracle_api::{Method, Object, ObjectKey, Request, Response, UserInfo};
use coracle_base::{Now, Rng};
use coracle_controllers::Watch;
use coracle_scheduler::NodeRuntimes;
use coracle_store::View;
use serde_json::{Value, json};

pub use self::aggregator::{Availability, SweepCall, Sweeper};
pub use self::backups::{
    BACKUP_SCHEDULES, BackupCall, BackupOutcome, BackupPlace, BackupPlan, BackupProgress,
    BackupSchedule, ChangeSchedule, Listing, PassphraseKey, PlanChange, SavedBackup, ScheduleState,
    ScheduledBackups, Series, StoredBackup,
};
pub use self::departures::Departures;
pub(crate) use self::image_copies::write_image;
pub use self::image_copies::{
    DisplacedImage, ImageCall, ImageCopies, ImageError, ImageSource, ImageSpace, ImageTask, Import,
    ImportTimes, Imports, LocalImage, NodeImage, PluginImages, ReconcileImage, RemoveImage,
    RemoveUnusedImages, Resume, StoreCall, StoreResult, Trigger, UploadedImage, displaced_images,
    listed_image, needing_image, prunable_imports,
};
pub use self::manager::{Input, Job, MemberManager, Output};
pub use self::misplaced_pods::MisplacedPods;
pub use self::removed_nodes::RemovedNodes;
pub use self::restores::{RestoreCall, RestoreIo, Restores, describe_progress};
pub use self::scale_from_zero::{ScaleFromZero, StartEnded};
pub use self::signer::{Issue, Requested, Signer};
pub use self::standby_images::{StandbyCall, StandbyImage, StandbyImages};
pub use self::token_secrets::TokenSecrets;
pub use self::volume_copies::{CopyCall, CopyOutcome, HistoryPoint, PlacedVolume, VolumeCopies};
pub use self::volume_directories::{DirectoryCall, Found, VolumeDirectories};
pub use self::volume_moves::{
    ImportCall, ImportSource, MoveCall, VolumeMoves, is_switching, put_back,
};
pub use self::volume_retention::inventory::{HeldFiles, KeptInventory, KeptVersion};
pub use self::volume_retention::{
    RetentionCall, StoredFiles, VolumeRetention, is_needed_by_restore, is_orphaned, kept_files_of,
    nodes_to_fill, room_for_work,
};

use crate::{MemberRecord, Wants};

/// Returns the members' ready nodes with their runtimes, ordered by member ID. Fake nodes are not
/// read.
///
/// `own` is always considered, because a cluster that can only have one member has no member list.
pub fn ready_nodes(view: &View, own: &str) -> Vec<(String, NodeRuntimes)> {
    let ready = |name: String| {
        let runtimes = NodeRuntimes::of(view.object(&ObjectKey::new(NODES, "", &name))?)?;
        is_ready(view, &name).then_some((name, runtimes))
    };
    member_names(view, own)
        .into_iter()
        .filter_map(ready)
        .collect()
}

/// Like [`ready_nodes`], but without workers. A worker may lie, so its copies of an image do not
/// count.
pub fn trusted_nodes(view: &View, own: &str) -> Vec<(String, NodeRuntimes)> {
    let workers = workers(view);
    ready_nodes(view, own)
        .into_iter()
        .filter(|(node, _)| !workers.contains(node))
        .collect()
}

/// The names of the workers' nodes.
pub fn workers(view: &View) -> Vec<String> {
    let members = MemberRecord::all(view).into_iter();
    members
        .filter(|member| member.wants == Wants::Worker)
        .map(|member| member.name)
        .collect()
}

fn member_names(view: &View, own: &str) -> Vec<String> {
    let members = MemberRecord::all(view)
        .into_iter()
        .filter(|member| member.wants != Wants::Removed);
    let mut names: Vec<String> = members.map(|member| member.name).collect();
    if names.iter().all(|name| name != own) {
        names.push(own.to_owned());
    }
    names
}

fn is_ready(view: &View, node: &str) -> bool {
    view.typed::<Value>(&ObjectKey::new(NODES, "", node))
        .is_some_and(|node| Node(&node).is_ready())
}

/// Builds a graceful deletion of this pod. The UID precondition spares a successor with the same
/// name.
fn deletion_of(pod: &Object, user: &str) -> Request {
    let path = format!(
        "/api/v1/namespaces/{}/pods/{}",
        pod.key().namespace,
        pod.key().name
    );
    Request::new(Method::Delete, path, UserInfo::admin(user))
        .json(json!({"preconditions": {"uid": pod.metadata().uid}}))
}

/// Builds the request that creates an Event from a node. It is for Events that happen once, so
/// repetitions are not counted.
fn event_request(component: &str, node: &str, record: &EventRecord, now: Now) -> Option<Request> {
    let mut rng = Rng::seeded(now.mono.as_nanos());
    let write = EventRecorder::default().record(component, Some(node), record, now, &mut rng);
    let EventWrite::Create { namespace, object } = write? else {
        return None;
    };
    let path = format!("/api/v1/namespaces/{namespace}/events");
    Some(Request::new(Method::Post, path, UserInfo::node(node)).json(object))
}

/// Why the driver could not perform an operation for a controller.
///
/// Each driver has its own error types, which this crate doesn't know. A controller only copies the
/// message into a status or a log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct DriverError {
    message: String,
}

impl DriverError {
    /// Keeps the message of a driver's own error.
    pub fn new(error: impl fmt::Display) -> Self {
        Self {
            message: error.to_string(),
        }
    }
}

/// The inputs of each step.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// The member's newest state.
    pub view: &'a View,
    pub now: Now,
    /// Whether the member leads.
    pub leads: bool,
}

/// A controller that runs on each member. Only this crate can build a [`Step`], so a driver cannot
/// implement the trait.
pub trait MemberController: Sized + Send + 'static {
    /// The name in metrics and spans.
    const NAME: &'static str;
    /// The I/O that the controller asks the driver for, other than API requests.
    type Call: Send;
    /// The result of a call.
    type CallResult: Send;

    /// The watches that trigger a reconcile.
    fn watches() -> Vec<Watch>;

    /// Returns the first step of a key's reconcile. The key's object may no longer exist.
    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Step<Self>;
}

/// When a key is reconciled again, unless a watch asks for it earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Requeue {
    OnChange,
    After(Duration),
    /// After the time `after`. A watch event can bring the reconcile forward, but not to before
    /// `rest` has passed.
    Paced {
        rest: Duration,
        after: Duration,
    },
    /// After a back-off, because the reconcile failed.
    Retry,
}

/// The step that takes the result of a job.
type Then<C, T> = Box<dyn FnOnce(&mut C, Context<'_>, T) -> Step<C> + Send>;

/// The decision of one step: a job, or the end of the reconcile.
#[expect(
    missing_debug_implementations,
    reason = "it holds a closure, and the manager takes it apart at once"
)]
pub struct Step<C: MemberController>(Next<C>);

enum Next<C: MemberController> {
    Request(Box<Request>, Then<C, Response>),
    Call(C::Call, Then<C, C::CallResult>),
    End(Requeue),
}

impl<C: MemberController> Step<C> {
    fn request(
        request: Request,
        then: impl FnOnce(&mut C, Context<'_>, Response) -> Self + Send + 'static,
    ) -> Self {
        Self(Next::Request(Box::new(request), Box::new(then)))
    }

    fn call(
        call: C::Call,
        then: impl FnOnce(&mut C, Context<'_>, C::CallResult) -> Self + Send + 'static,
    ) -> Self {
        Self(Next::Call(call, Box::new(then)))
    }

    fn end(requeue: Requeue) -> Self {
        Self(Next::End(requeue))
    }
}

#[cfg(test)]
mod tests;
