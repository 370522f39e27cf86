//! The names that certificates were signed for, so that revoking a mistyped one fails.
//!
//! The record grants nothing, and is not complete: earlier versions kept none, and a
//! CertificateSigningRequest adds no name. So role bindings count too, and the check can be skipped.

use std::collections::BTreeSet;

use coracle_api::json::{items, text};
use coracle_api::resources::{CLUSTER_ROLE_BINDINGS, ROLE_BINDINGS};
use coracle_api::{Reason, Status};
use coracle_store::{Transaction, View};
use serde::{Deserialize, Serialize};

use super::ATTEMPTS;
use super::revocations::Revocations;
use super::stored::{self, USERS};
use crate::update::{Attempt, Backoff, Decision, Policy, ReadBarrier, Submission, Update};

/// The maximum number of recorded names, which is also that of revoked ones.
const USERS_MAX: usize = 1000;
/// How many names an error lists.
const LISTED_MAX: usize = 20;

#[derive(Debug, Default, Deserialize, Serialize)]
struct Users {
    names: BTreeSet<String>,
}

impl Users {
    fn of(view: &View) -> Self {
        stored::read(view, USERS).ok().flatten().unwrap_or_default()
    }
}

/// Records that a certificate was signed for a user.
#[derive(Debug)]
pub struct RecordUser {
    pub user: String,
}

impl<M> Update<M> for RecordUser {
    type Output = ();
    type Call = !;
    type CallResult = !;

    // A script may add many users at once.
    const POLICY: Policy = Policy {
        attempts: 10 * ATTEMPTS,
        barrier: ReadBarrier::OnDemand,
        submission: Submission::AcrossLeaders,
        backoff: Backoff::Growing,
    };

    fn decide(&mut self, attempt: Attempt<'_, M>) -> Result<Decision<(), !>, Status> {
        let mut users = Users::of(attempt.view);
        if users.names.len() >= USERS_MAX || !users.names.insert(self.user.clone()) {
            return Ok(Decision::Done(()));
        }
        let transaction = Transaction {
            preconditions: vec![stored::unchanged(attempt.view, USERS)],
            writes: vec![stored::put(USERS, &users)],
            ..Transaction::default()
        };
        Ok(Decision::Commit {
            transaction,
            output: (),
        })
    }

    fn contended() -> Status {
        super::contended()
    }
}

/// Checks that a name is that of a user who was added, was revoked before, or has a role binding.
///
/// # Errors
///
/// Fails with 404 for any other name, and if the revocations cannot be read.
pub fn check_user_is_known(view: &View, user: &str) -> Result<(), Status> {
    let mut known = Users::of(view).names;
    let revocations = Revocations::of(view).map_err(Status::internal)?;
    known.extend(revocations.into_users());
    for resource in [ROLE_BINDINGS, CLUSTER_ROLE_BINDINGS] {
        for binding in view.list(&resource, None) {
            let binding = binding.value(None);
            let subjects = items(&binding, "subjects").iter();
            let users = subjects.filter(|subject| subject["kind"] == "User");
            known.extend(users.map(|subject| text(subject, "name").to_owned()));
        }
    }
    if known.contains(user) {
        return Ok(());
    }
    known.retain(|name| !name.starts_with("system:"));
    let listed = known.iter().take(LISTED_MAX);
    let mut listed: Vec<String> = listed.map(|name| format!("{name:?}")).collect();
    match known.len() {
        0 => listed.push("none".to_owned()),
        count if count > LISTED_MAX => listed.push(format!("and {} more", count - LISTED_MAX)),
        _ => {}
    }
    let message = format!(
        "no certificate of {user:?} is known, so nothing was revoked; the known users are: {}. \
         If an earlier version of Coracle or a CertificateSigningRequest has issued one, pass --force",
        listed.join(", ")
    );
    Err(Status::failure(404, Some(Reason::NotFound), message))
}
