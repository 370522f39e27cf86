//! What a client asks of a restore. It may repeat any request whose outcome it does not know.

use coracle_api::{Reason, Status};
use coracle_store::{Transaction, View};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::items::Item;
use super::record::{Failure, Phase, Progress, Restore, Subject, put};
use crate::update::{Attempt, Backoff, Decision, Policy, ReadBarrier, Submission, Update};
use crate::{ClusterRecord, MemberRecord, RESTORES_LEVEL};

/// An ID becomes a part of the names of uploads and claims.
const ID_CHARS_MAX: usize = 40;
/// The member that works on a restore keeps changing its record, which a cancellation has to win.
const ATTEMPTS: u32 = 200;
const SYSTEM_NAMESPACES: [&str; 3] = ["kube-system", "kube-public", "kube-node-lease"];

/// A client's request about the restore of a namespace.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreRequest {
    /// The restore's ID, which its client chooses: up to 40 lowercase letters and digits. An empty
    /// one cancels whichever restore runs.
    pub id: String,
    /// What the client asks for.
    pub action: RestoreAction,
}

/// The steps of a restore's client, in their order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RestoreAction {
    /// Begins a restore. It takes the place of one whose client has not started it yet.
    Begin(Subject),
    /// Adds objects, claims, keys and images of the backup.
    Add(Vec<Value>),
    /// Has the member compare them with the cluster.
    Check,
    /// Says that the uploads are complete. The cluster does the rest.
    Start,
    /// Rolls the restore back, unless it can no longer fail.
    Cancel,
}

/// The update for a [`RestoreRequest`].
#[derive(Debug)]
pub struct ChangeRestore {
    pub namespace: String,
    pub request: RestoreRequest,
    /// The name of the member that has got the request.
    pub member: String,
    /// The store's quota, in bytes.
    pub quota: u64,
}

/// Whether all members complete restores, and respect their marks.
pub fn is_supported(view: &View) -> bool {
    MemberRecord::all(view).is_empty() || ClusterRecord::level_of(view) >= RESTORES_LEVEL
}

impl ChangeRestore {
    /// Returns `None` if the request has been carried out already.
    ///
    /// # Errors
    ///
    /// Fails with 409 if another restore runs, or has taken the place of this one.
    pub fn transaction(&self, view: &View) -> Result<Option<Transaction>, Status> {
        let RestoreRequest { id, action } = &self.request;
        let latest = Restore::find(view, &self.namespace);
        let advance = |from, to| {
            let restore = self.own(latest.as_ref())?;
            let is_due = restore.phase == from;
            Ok(is_due.then(|| restore.save(view, |it| it.phase = to)))
        };
        match action {
            RestoreAction::Begin(_) if latest.as_ref().is_some_and(|it| it.id == *id) => Ok(None),
            RestoreAction::Begin(subject) => self.begin(view, latest.as_ref(), subject).map(Some),
            RestoreAction::Add(items) => self.add(view, self.own(latest.as_ref())?, items),
            RestoreAction::Check => advance(Phase::Describing, Phase::Checking),
            RestoreAction::Start => advance(Phase::Uploading, Phase::Staging),
            RestoreAction::Cancel => {
                let restore = match latest.as_ref() {
                    Some(any) if id.is_empty() && any.phase != Phase::Ended => any,
                    _ if id.is_empty() => {
                        let message =
                            format!("no restore of the namespace {} runs", self.namespace);
                        return Err(Status::failure(404, Some(Reason::NotFound), message));
                    }
                    latest => self.own(latest)?,
                };
                // The member that has worked on it may be the reason for the cancellation.
                let is_elsewhere = restore.phase != Phase::Ended && restore.member != self.member;
                let is_due = restore.phase.can_fail() || is_elsewhere;
                Ok(is_due.then(|| {
                    restore.save(view, |it| it.take_over(&self.member, Failure::Canceled))
                }))
            }
        }
    }

    fn own<'a>(&self, latest: Option<&'a Restore>) -> Result<&'a Restore, Status> {
        let own = latest.filter(|it| it.id == self.request.id);
        own.ok_or_else(|| superseded(&self.namespace))
    }

    fn begin(
        &self,
        view: &View,
        latest: Option<&Restore>,
        subject: &Subject,
    ) -> Result<Transaction, Status> {
        let namespace = &self.namespace;
        let id = &self.request.id;
        let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        if !(1..=ID_CHARS_MAX).contains(&id.len()) || !id.bytes().all(is_plain) {
            return Err(Status::bad_request(format!(
                "the ID of a restore must have 1 to {ID_CHARS_MAX} lowercase letters and digits"
            )));
        }
        if !coracle_api::name::dns_subdomain(namespace).is_empty() {
            let message = format!("{namespace:?} is not the name of a namespace");
            return Err(Status::bad_request(message));
        }
        let phase = match subject {
            Subject::Claim { .. } => Phase::Checking,
            Subject::Namespace { .. } if SYSTEM_NAMESPACES.contains(&namespace.as_str()) => {
                return Err(Status::bad_request(format!(
                    "the namespace {namespace} belongs to the cluster, and is restored only with all of it"
                )));
            }
            Subject::Namespace { .. } => Phase::Describing,
        };
        if !is_supported(view) {
            let message = "nothing was restored, because some members have an earlier version; finish their upgrade first";
            return Err(Status::failure(501, None, message));
        }
        if latest.is_some_and(|it| (Phase::Staging..Phase::Ended).contains(&it.phase)) {
            let message = format!(
                "nothing was restored, because another restore runs in the namespace {namespace}; wait for it, or run `coracle snapshot cancel -n {namespace}`"
            );
            return Err(Status::failure(409, Some(Reason::AlreadyExists), message));
        }
        let restore = Restore {
            id: id.clone(),
            namespace: namespace.clone(),
            subject: subject.clone(),
            member: self.member.clone(),
            incarnation: ClusterRecord::of(view).incarnation,
            phase,
            saves: 0,
            written: String::new(),
            progress: Progress::Untouched,
            entries: 0,
            keys: 0,
            undo: None,
            warnings: Vec::new(),
            failure: None,
            damage: None,
        };
        Ok(restore.save(view, |_| {}))
    }

    fn add(
        &self,
        view: &View,
        restore: &Restore,
        items: &[Value],
    ) -> Result<Option<Transaction>, Status> {
        if restore.phase != Phase::Describing {
            return Ok(None);
        }
        let mut transaction = restore.save(view, |_| {});
        for item in items {
            let item = Item::deserialize(item)
                .map_err(|error| Status::bad_request(format!("an item is malformed: {error}")))?;
            let key = restore.item_key(&item.name());
            transaction.writes.push(put(key, &item));
        }
        if (view.size(None) + transaction.size()) as u64 > self.quota {
            let message = format!(
                "nothing was restored, because the namespace's saved objects and keys do not fit into the store's quota of {} bytes; delete other objects, or raise it with `coracle settings`",
                self.quota
            );
            return Err(Status::failure(507, None, message));
        }
        Ok(Some(transaction))
    }
}

/// The answer to a client whose restore is no longer the namespace's latest.
pub fn superseded(namespace: &str) -> Status {
    let message = format!(
        "another restore of the namespace {namespace} has taken the place of this one, and what it has restored stays"
    );
    Status::failure(409, Some(Reason::AlreadyExists), message)
}

impl<M> Update<M> for ChangeRestore {
    type Output = ();
    type Call = !;
    type CallResult = !;

    const POLICY: Policy = Policy {
        attempts: ATTEMPTS,
        barrier: ReadBarrier::First,
        submission: Submission::AcrossLeaders,
        backoff: Backoff::None,
    };

    fn decide(&mut self, attempt: Attempt<'_, M>) -> Result<Decision<(), !>, Status> {
        Ok(match self.transaction(attempt.view)? {
            Some(transaction) => Decision::Commit {
                transaction,
                output: (),
            },
            None => Decision::Done(()),
        })
    }

    fn contended() -> Status {
        Status::internal("the restore keeps changing; try again")
    }
}
