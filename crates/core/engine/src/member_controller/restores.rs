//! Completes the stored [`Restore`] of a namespace or a claim, or rolls it back.
//!
//! No file is overwritten. Nodes fill new volumes while the application still serves, and each claim
//! then changes its volume in one transaction. So a rollback writes only to the store, and needs no
//! particular machine.
//!
//! The member that the client has asked does the work. If it is lost, the leader takes over. That
//! one lacks the uploaded images and would keep the undo where nobody looks for it, so it rolls the
//! restore back unless that can no longer fail.

mod check;
mod claims;
mod journal;
mod objects;
mod workloads;
mod write;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::NODES;
use coracle_api::typed::Node;
use coracle_api::{Method, Object, ObjectKey, Request, Revision, Status, UserInfo};
use coracle_base::{Instant, Now};
use coracle_controllers::Watch;
use coracle_store::{Precondition, Transaction, View, Write};
use serde_json::Value;

use super::{Context, MemberController, Requeue, Step};
use crate::recovery::namespace::items::{BATCH_BYTES_MAX, BATCH_ROWS_MAX, Item};
use crate::recovery::namespace::record::{self, Failure, Phase, RESTORES, Restore, Subject};
use crate::recovery::namespace::{Contents, Filling, Plan, upload_id};
use crate::{ClusterRecord, MemberRecord, Wants};

const USER: &str = "system:coracle:restores";
/// The interval between two looks at a restore that waits. Watching all pods, volumes and nodes would
/// cost something even while none runs.
const POLL: Duration = Duration::from_millis(100);
/// How long a step may stay blocked. Pods usually have 30 s to stop.
const PATIENCE: Duration = Duration::from_mins(2);
/// How long a record waits for its client to upload, or to read the outcome. Nodes keep an upload
/// for as long.
const CLIENT_WAIT: Duration = Duration::from_hours(24);

/// The controller of one full member.
#[derive(Debug)]
pub struct Restores {
    member: String,
    standstills: BTreeMap<ObjectKey, Standstill>,
}

/// How long a record has stayed as it is.
#[derive(Debug)]
struct Standstill {
    revision: Revision,
    since: Instant,
    /// The sum of the pauses in which its step was blocked. Unlike the clock, it does not advance
    /// while the machine sleeps or the cluster has no majority.
    blocked: Duration,
}

/// Work for the driver. A transaction that the store rejects is a failure with the code 409.
#[derive(Debug)]
pub enum RestoreCall {
    Commit(Transaction),
    /// Sends a request as [`crate::Requester::With`] this transaction.
    Request(Box<Request>, Arc<Transaction>),
    /// Passes the read barrier, and then does the IO for as long as the precondition holds. It
    /// returns warnings for the user.
    Io(RestoreIo, Precondition),
    /// Removes the uploads of claims with these IDs from this member's node. They need not exist.
    RemoveUploads(Vec<String>),
}

#[derive(Debug, PartialEq, Eq)]
pub enum RestoreIo {
    /// Saves the state, the namespace's claims and these images as a backup with this name.
    SaveUndo {
        namespace: String,
        name: String,
        images: Vec<String>,
    },
    /// Imports the image that the client has uploaded to this member.
    ImportImage { upload: String, name: String },
    /// Imports the cluster's image `from` under another name. It does nothing if there is none.
    CopyImage { from: String, to: String },
    /// Removes an upload, and the copy of the image that it has replaced. They need not exist.
    Discard {
        upload: String,
        copy: Option<String>,
    },
}

/// The next step of a restore. Each changes the record if it succeeds.
#[derive(Debug)]
enum Decision {
    Commit(Transaction),
    /// `failure` says what cannot be done if the request fails.
    Request {
        request: Box<Request>,
        along: Transaction,
        failure: String,
    },
    /// The transaction follows the IO.
    Io {
        io: RestoreIo,
        then: Transaction,
        failure: String,
    },
    /// A node is at work, for as long as that takes.
    Wait,
    /// The restore fails with this message if the step stays blocked.
    Blocked(String),
    Fail(Failure),
}

/// The inputs of one decision.
#[derive(Clone, Copy)]
struct Run<'a> {
    view: &'a View,
    restore: &'a Restore,
    plan: &'a Plan,
}

type Next = Step<Restores>;

impl MemberController for Restores {
    const NAME: &'static str = "restores";
    type Call = RestoreCall;
    type CallResult = Result<Vec<String>, Status>;

    fn watches() -> Vec<Watch> {
        vec![Watch::own(RESTORES)]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Next {
        let Context { view, now, leads } = context;
        let found = view.object(key).zip(Restore::find(view, &key.name));
        let Some((object, restore)) = found else {
            self.standstills.remove(key);
            return Step::end(Requeue::OnChange);
        };
        let idle = now
            .mono
            .saturating_since(self.standstill(object, now).since);
        if restore.phase == Phase::Ended {
            return match CLIENT_WAIT.checked_sub(idle) {
                Some(left) if !left.is_zero() => self.remove_uploads(view, &restore, left),
                _ => commit(removal(view, &restore)),
            };
        }
        if restore.member != self.member {
            if !leads {
                return Step::end(Requeue::OnChange);
            }
            if !must_take_over(view, &restore) {
                return later();
            }
            tracing::info!(restore.namespace, restore.member, "taking over a restore");
            let failure = Failure::Step(format!("the member {} is away", restore.member));
            return commit(restore.save(view, |it| it.take_over(&self.member, failure)));
        }
        let plan = restore.plan(view);
        let run = Run {
            view,
            restore: &restore,
            plan: &plan.spec,
        };
        let is_of_earlier_cluster = restore.incarnation != ClusterRecord::of(view).incarnation;
        let decision = match restore.phase {
            phase if phase.can_fail() && is_of_earlier_cluster => {
                fail("the whole cluster has been restored or recovered since it began")
            }
            phase if phase.awaits_client() => match CLIENT_WAIT.checked_sub(idle) {
                Some(left) if !left.is_zero() => return Step::end(Requeue::After(left)),
                _ => fail("its client has not finished the upload"),
            },
            Phase::Checking => return check::check(run),
            Phase::Staging => claims::stage(run),
            Phase::Holding => workloads::hold(run),
            Phase::Stopping => workloads::stop(run),
            Phase::SavingUndo => save_undo(run, now),
            Phase::Writing => write::write_next(run),
            Phase::Finishing => write::finish(run),
            Phase::RollingBack => journal::roll_back(run),
            Phase::Cleaning => clean(run),
            Phase::Describing | Phase::Uploading | Phase::Ended => unreachable!("handled above"),
        };
        self.carry_out(run, decision)
    }
}

impl Restores {
    /// The controller of the member whose node has this name.
    pub fn new(member: String) -> Self {
        Self {
            member,
            standstills: BTreeMap::new(),
        }
    }

    fn standstill(&mut self, record: &Object, now: Now) -> &Standstill {
        let new = || Standstill {
            revision: record.revision(),
            since: now.mono,
            blocked: Duration::ZERO,
        };
        let entry = self.standstills.entry(record.key().clone());
        let standstill = entry.or_insert_with(new);
        if standstill.revision != record.revision() {
            *standstill = new();
        }
        standstill
    }

    /// Frees the space of the uploads that a failed restore has left on this member's node. Each
    /// member does so for itself, so that the rollback waits for none.
    fn remove_uploads(&self, view: &View, restore: &Restore, expires_in: Duration) -> Next {
        let plan = restore.plan(view);
        let mut uploads = match &restore.subject {
            Subject::Claim { node, source, .. } => vec![(node, source)],
            Subject::Namespace { .. } => {
                let fillings = plan.spec.claims.iter();
                fillings.map(|it| (&it.node, &it.source)).collect()
            }
        };
        uploads.retain(|(node, _)| **node == self.member);
        if restore.failure.is_none() || uploads.is_empty() {
            return Step::end(Requeue::After(expires_in));
        }
        let ids = uploads.into_iter().map(|(_, id)| id.clone()).collect();
        Next::call(RestoreCall::RemoveUploads(ids), move |_, _, removed| {
            if let Err(status) = removed {
                let error = status.message;
                tracing::warn!(error, "the uploads of a restore stay until they expire");
            }
            Step::end(Requeue::After(expires_in))
        })
    }

    fn carry_out(&mut self, run: Run<'_>, decision: Decision) -> Next {
        let namespace = run.restore.namespace.clone();
        let (call, then, failure) = match decision {
            Decision::Commit(transaction) => return commit(transaction),
            Decision::Wait => return later(),
            Decision::Blocked(_) if !self.has_lost_patience(run) => return later(),
            Decision::Blocked(message) => return commit(give_up(run, Failure::Step(message))),
            Decision::Fail(failure) => return commit(give_up(run, failure)),
            Decision::Request {
                request,
                along,
                failure,
            } => {
                let call = RestoreCall::Request(request, Arc::new(along.clone()));
                (call, along, failure)
            }
            Decision::Io { io, then, failure } => {
                let call = RestoreCall::Io(io, run.restore.unchanged(run.view));
                (call, then, failure)
            }
        };
        let deletes = matches!(&call, RestoreCall::Request(it, _) if it.method == Method::Delete);
        let unchanged = run.restore.unchanged(run.view);
        Next::call(call, move |this, Context { view, .. }, result| {
            let restore = Restore::find(view, &namespace).filter(|_| unchanged.holds_in(view));
            let Some(restore) = restore else {
                return Step::end(Requeue::After(Duration::ZERO));
            };
            let plan = restore.plan(view);
            let run = Run {
                view,
                restore: &restore,
                plan: &plan.spec,
            };
            match result {
                // A request gets here only if it had nothing to write.
                Ok(warnings) => commit(record::with_warnings(then, warnings)),
                // Somebody else has been faster.
                Err(status) if deletes && status.code == 404 => commit(then),
                Err(status) => this.after_failure(run, &status, &failure, then),
            }
        })
    }

    fn after_failure(
        &mut self,
        run: Run<'_>,
        status: &Status,
        failure: &str,
        then: Transaction,
    ) -> Next {
        let message = format!("{failure}: {}", status.message);
        tracing::debug!(
            run.restore.namespace,
            message,
            "a step of a restore has failed"
        );
        let phase = run.restore.phase;
        // A rollback has no other way, so it also waits for a webhook that is down.
        let may_pass = status.code == 409 || (status.code >= 500 && phase == Phase::RollingBack);
        if matches!(status.code, 429 | 503 | 504) {
            Step::end(Requeue::Retry)
        } else if may_pass && !self.has_lost_patience(run) {
            later()
        } else if matches!(phase, Phase::Finishing | Phase::Cleaning) {
            commit(record::with_warnings(then, vec![message]))
        } else {
            commit(give_up(run, Failure::Step(message)))
        }
    }

    /// Counts the pause that follows a blocked step.
    fn has_lost_patience(&mut self, run: Run<'_>) -> bool {
        let key = Restore::key(&run.restore.namespace);
        let patience = PATIENCE.saturating_add(Duration::from_secs(run.plan.grace_seconds));
        self.standstills.get_mut(&key).is_some_and(|standstill| {
            standstill.blocked += POLL;
            standstill.blocked > patience
        })
    }
}

impl<'a> Run<'a> {
    fn save(self, change: impl FnOnce(&mut Restore)) -> Transaction {
        self.restore.save(self.view, change)
    }

    fn enter(self, phase: Phase) -> Decision {
        Decision::Commit(self.save(|it| it.phase = phase))
    }

    /// Enters a phase with another plan.
    fn enter_with(self, phase: Phase, plan: &Plan) -> Transaction {
        let mut transaction = self.save(|it| it.phase = phase);
        let write = record::put(self.restore.plan_key(), plan);
        transaction.writes.push(write);
        transaction
    }

    fn namespace(self) -> &'a str {
        &self.restore.namespace
    }
}

/// Says what a restore is waiting for, if that may take a while.
pub fn describe_progress(view: &View, restore: &Restore) -> Option<String> {
    let plan = restore.plan(view);
    let run = Run {
        view,
        restore,
        plan: &plan.spec,
    };
    match restore.phase {
        Phase::Staging => claims::first_unstaged(run).map(|filling| {
            let Filling { node, claim, .. } = filling;
            format!("Node {node} is taking over the files of the claim {claim}.")
        }),
        Phase::Stopping => workloads::first_awaited(run)
            .map(|pod| format!("Waiting until the pod {} has stopped.", pod.key().name)),
        Phase::SavingUndo if run.plan.needs_undo => Some("Saving the present state.".to_owned()),
        Phase::RollingBack if restore.entries > 0 || !run.plan.stops.is_empty() => {
            Some("Bringing the old state back.".to_owned())
        }
        _ => None,
    }
}

/// Whether the leader takes the place of the member that works on a restore.
///
/// That rolls back a restore which can still fail, so a suspicion, which may be a short dropout, is
/// enough only for one whose outcome is decided.
fn must_take_over(view: &View, restore: &Restore) -> bool {
    let members = MemberRecord::all(view);
    let mut staying = members.iter().filter(|it| it.wants != Wants::Removed);
    let node = view.typed::<Value>(&ObjectKey::new(NODES, "", &restore.member));
    let is_away =
        |node: Node<'_>| node.is_lost() || (node.is_suspect() && !restore.phase.can_fail());
    !staying.any(|it| it.name == restore.member) || node.is_some_and(|node| is_away(Node(&node)))
}

fn save_undo(run: Run<'_>, now: Now) -> Decision {
    if !run.plan.needs_undo {
        return run.enter(Phase::Writing);
    }
    let millis = now.wall.as_nanos() / 1_000_000;
    let name = format!("{}.replaced-{millis}.backup", run.namespace());
    let replaced = run.plan.images.iter().filter(|it| it.present.is_some());
    Decision::Io {
        io: RestoreIo::SaveUndo {
            namespace: run.namespace().to_owned(),
            name: name.clone(),
            images: replaced.map(|it| it.name.clone()).collect(),
        },
        then: run.save(|it| {
            it.phase = Phase::Writing;
            it.undo = Some(name);
        }),
        failure: "what it would replace cannot be saved".to_owned(),
    }
}

/// Returns the name under which the cluster keeps an image while an upload takes its place.
fn copy_of_replaced(upload: &str) -> String {
    format!("restores.coracle.dev/replaced:{upload}")
}

/// Deletes all parts but the plan, also those of restores whose place this one has taken.
fn clean(run: Run<'_>) -> Decision {
    let plan = run.restore.plan_key();
    let parts = run.restore.all_parts(run.view);
    let parts = parts.filter(|part| *part.key() != plan);
    let mut transaction = run.save(|_| {});
    for part in parts.take(BATCH_ROWS_MAX) {
        transaction.writes.push(deletion(part));
        if let Some(Item::Image(image)) = record::read(part)
            && let Contents::Part(number) = image.contents
        {
            let upload = upload_id(record::id_of(part), number);
            return Decision::Io {
                io: RestoreIo::Discard {
                    copy: image.present.map(|_| copy_of_replaced(&upload)),
                    upload,
                },
                then: transaction,
                failure: format!("cannot remove the copy of the image {}", image.name),
            };
        }
    }
    if transaction.writes.len() == 1 {
        let Restore {
            namespace, failure, ..
        } = run.restore;
        tracing::info!(namespace, ?failure, "a restore has ended");
        return run.enter(Phase::Ended);
    }
    Decision::Commit(transaction)
}

fn removal(view: &View, restore: &Restore) -> Transaction {
    let keys = [Restore::key(&restore.namespace), restore.plan_key()];
    Transaction {
        preconditions: vec![restore.unchanged(view)],
        writes: keys.map(|key| Write::Delete { key }).into(),
        ..Transaction::default()
    }
}

/// Begins the rollback. If that is what fails, it goes on with its next entry.
fn give_up(run: Run<'_>, failure: Failure) -> Transaction {
    match failure {
        Failure::Step(message) if run.restore.phase == Phase::RollingBack => {
            journal::skip(run, message)
        }
        failure => run.save(|it| it.fail(failure)),
    }
}

fn fail(message: impl Into<String>) -> Decision {
    Decision::Fail(Failure::Step(message.into()))
}

fn request(method: Method, path: String) -> Request {
    Request::new(method, path, UserInfo::admin(USER))
}

fn deletion(object: &Object) -> Write {
    let key = object.key().clone();
    Write::Delete { key }
}

/// Adds the replacement of an object to a transaction, on the condition that it has not changed.
///
/// Such a write passes no admission, which must not keep a restore from undoing its own changes.
/// It also leaves the managers of the fields as they are, so the next apply has no conflict.
fn rewrite(transaction: &mut Transaction, object: &Object, value: Value) {
    rewrite_with(transaction, object, value, None);
}

/// Like [`rewrite`], and sets one attribute.
fn rewrite_with(
    transaction: &mut Transaction,
    object: &Object,
    mut value: Value,
    attribute: Option<(&str, String)>,
) {
    let key = object.key().clone();
    let unchanged = Precondition::At(key.clone(), object.revision());
    transaction.preconditions.push(unchanged);
    if let Some(metadata) = value["metadata"].as_object_mut() {
        metadata.retain(|_, field| field.as_object().is_none_or(|map| !map.is_empty()));
    }
    let mut attributes = object.attributes().clone();
    attributes.extend(attribute.map(|(name, value)| (name.to_owned(), value)));
    transaction.writes.push(Write::Put {
        key,
        body: Object::body_of(&mut value),
        attributes,
    });
}

/// Returns the step that rewrites some of these objects, or `None` if there are none.
fn rewrite_some<'a>(
    run: Run<'_>,
    changes: impl Iterator<Item = (&'a Object, Value)>,
) -> Option<Decision> {
    /// Each is a precondition, which a controller's write of its status may break.
    const OBJECTS_MAX: usize = 16;
    let mut transaction = run.save(|_| {});
    for (object, value) in changes.take(OBJECTS_MAX) {
        rewrite(&mut transaction, object, value);
        if transaction.size() > BATCH_BYTES_MAX {
            break;
        }
    }
    (transaction.writes.len() > 1).then_some(Decision::Commit(transaction))
}

fn commit(transaction: Transaction) -> Next {
    Next::call(RestoreCall::Commit(transaction), |_, _, result| {
        Step::end(match result {
            Ok(_) => Requeue::OnChange,
            Err(_) => Requeue::Retry,
        })
    })
}

fn later() -> Next {
    Step::end(Requeue::After(POLL))
}
