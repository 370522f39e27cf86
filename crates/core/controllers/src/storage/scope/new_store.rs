//! Keeps a pod from getting a new, empty bucket or database by accident.
//!
//! Data belongs to a workload's name, so a canary, a Job or a renamed workload would get a store of
//! its own. [`Owner::check_may_add`] refuses that unless the pod asks for it. A pod that gets another
//! ServiceAccount seems to ask for it, although the reason is usually a permission, so
//! [`Owner::check_may_start_empty`] looks for its workload's earlier data.

use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;

use coracle_api::annotations::outgoing::KEY_VALUE_SCOPE;
use coracle_api::phrases::WOULD_START_EMPTY;
use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PODS};
use coracle_api::well_known::PLUGIN_ACCOUNT_PREFIX;
use coracle_api::{Object, ObjectKey};
use coracle_base::OrderBy as _;
use coracle_store::View;
use serde_json::Value;

use super::{DATABASE_PREFIX, Owner, WORKLOADS, origin_of};

/// How many existing stores a refusal offers. An explanation has room for no more.
const OFFERED_MAX: usize = 3;

/// The error for a workload whose data in a bucket or a database belongs to an earlier [`Owner`].
#[derive(Debug)]
pub struct LeftBehind<T> {
    /// The workload, as `KIND/NAME`.
    pub workload: String,
    pub data: T,
}

impl<T> fmt::Display for LeftBehind<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "the ServiceAccount or the scope of {} has changed, so it {WOULD_START_EMPTY}",
            self.workload
        )
    }
}

/// The error for a pod that does not say whose data it wants, although the namespace has some.
#[derive(Debug)]
pub struct SecondStore {
    /// The store, such as `database "default"`.
    store: String,
    scope: String,
    existing: Vec<Owner>,
}

impl fmt::Display for SecondStore {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let offered = self.existing.iter().take(OFFERED_MAX);
        let mut offered: Vec<String> = offered.map(Owner::settings).collect();
        if self.existing.len() > OFFERED_MAX {
            offered.push("those of another workload".to_owned());
        }
        write!(
            formatter,
            "another workload has the {}, so this pod {WOULD_START_EMPTY}. \
             To share it, give the pod {}. To start empty, give it {}",
            self.store,
            offered.join(", or "),
            scope_setting(&self.scope)
        )
    }
}

fn scope_setting(scope: &str) -> String {
    let value = if scope.is_empty() { "\"\"" } else { scope };
    format!("the annotation `{KEY_VALUE_SCOPE}: {value}`")
}

impl Owner {
    /// Checks that a pod may create a bucket or a database that this owner does not have yet.
    /// `existing` lists the owners that have one with the same label in the namespace.
    ///
    /// # Errors
    ///
    /// Fails if there is such an owner, and the pod has not chosen its own.
    pub fn check_may_add(
        &self,
        kind: &str,
        label: &str,
        existing: impl Iterator<Item = Self>,
    ) -> Result<(), SecondStore> {
        if self.is_chosen {
            return Ok(());
        }
        // A plugin's keys are private, so no workload is meant to find them.
        let others = existing.filter(|owner| !owner.account.starts_with(PLUGIN_ACCOUNT_PREFIX));
        let existing: Vec<Self> = others.collect();
        if existing.is_empty() {
            return Ok(());
        }
        Err(SecondStore {
            store: format!("{kind} {label:?}"),
            scope: self.scope.clone(),
            existing,
        })
    }

    /// Checks that a workload has left no data under an earlier ServiceAccount or scope.
    ///
    /// Call this only if the current owner does not have the bucket or database yet. `find` looks
    /// for it under a former owner.
    ///
    /// # Errors
    ///
    /// Returns what `find` has found for the most recent former owner that has the data.
    pub fn check_may_start_empty<T>(
        &self,
        view: &View,
        namespace: &str,
        find: impl FnMut(&Self) -> Option<T>,
    ) -> Result<(), LeftBehind<T>> {
        let Some(workload) = &self.workload else {
            return Ok(());
        };
        let former = self.former(view, namespace, workload);
        former.iter().find_map(find).map_or(Ok(()), |data| {
            let workload = workload.replacen('.', "/", 1);
            Err(LeftBehind { workload, data })
        })
    }

    /// Returns the other owners that a workload may have had, the latest first. They are found in
    /// the origins of its databases and in its old revisions. The defaults are included too,
    /// because the workload may have started with them.
    fn former(&self, view: &View, namespace: &str, workload: &str) -> Vec<Self> {
        let (kind, name) = workload.split_once('.').unwrap_or_default();
        let object = WORKLOADS
            .into_iter()
            .find(|it| it.resource.strip_suffix('s') == Some(kind))
            .and_then(|resource| view.object(&ObjectKey::new(resource, namespace, name)));
        let age = |it: &&Arc<Object>| Reverse((it.metadata().creation_timestamp, it.revision()));

        let mut claims: Vec<&Arc<Object>> = view
            .list_prefixed(&PERSISTENT_VOLUME_CLAIMS, namespace, DATABASE_PREFIX)
            .collect();
        claims.order_by_key(age);
        let mut former = Vec::new();
        for origin in claims.into_iter().filter_map(|claim| origin_of(claim)) {
            let text = |field: &str| origin[field].as_str().unwrap_or_default();
            if origin["workload"] == workload {
                former.push(Self::named(text("serviceAccount"), text("scope")));
            }
        }

        let uid = object.and_then(|it| it.metadata().uid.as_ref());
        let mut revisions: Vec<&Arc<Object>> = uid
            .into_iter()
            .flat_map(|uid| view.owned_by(uid))
            .filter(|it| it.key().resource != PODS && *it.key().namespace == *namespace)
            .collect();
        revisions.order_by_key(age);
        for revision in revisions {
            former.extend(Self::of_template(revision, workload.to_owned()));
        }

        former.push(Self::new("", &Value::Null, self.workload.clone()));
        // During a rollout, the workload's current template is newer than this pod's. Its owner is
        // not a former one, and the old pods must not be refused because the new ones have written
        // data.
        let current = object.and_then(|it| Self::of_workload(view, it));
        former.retain(|owner| {
            !owner.shares_with(self) && !current.as_ref().is_some_and(|it| owner.shares_with(it))
        });
        former
    }

    fn shares_with(&self, other: &Self) -> bool {
        self.account == other.account && self.scope == other.scope
    }

    /// Describes what a pod needs in order to have this owner.
    fn settings(&self) -> String {
        let account = format!("`serviceAccountName: {}`", self.account);
        match (&*self.account, &*self.scope) {
            ("default", scope) => scope_setting(scope),
            (_, "") => account,
            (_, scope) => format!("{account} and {}", scope_setting(scope)),
        }
    }
}
