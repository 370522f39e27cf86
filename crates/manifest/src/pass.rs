//! One pass over the objects of a call: the dry run of all, or the writes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::codec::percent;
use coracle_api::json::{self, text};
use coracle_api::manifest::{ASSUME_NAMESPACE, REPLACE_KUBECTL, REPORT_STAGE, Stage};
use coracle_api::{ObjectKey, Revision, Status};
use coracle_store::View;
use http::Method;
use serde_json::{Value, json};

use super::Entry;
use super::apply_set::ApplySet;
use super::caller::{Answer, Caller, Interrupted};
use super::changes::Changes;
use super::item::{Action, Identity, Item, Written};
use super::options::{ApplyOptions, DEFAULT_MANAGER};
use super::refusal::{Obstacle, Refusal, mistake};
use super::report::{ApplyOutcome, FAILURES_MAX};
use super::served::{Discovery, Served};

/// How often the writes try one object. Each round lets an object stand above one more level of the
/// objects that it needs.
const ROUNDS_MAX: usize = 5;
/// The API server's warnings for all objects of a pass.
const WARNINGS_MAX: usize = 200;
/// How long the controller may take to accept or refuse the names of a CustomResourceDefinition.
const NAMES_WAIT: Duration = Duration::from_secs(30);

/// What the objects of one pass share.
pub(super) struct Pass<'a> {
    caller: &'a Caller,
    options: &'a ApplyOptions,
    /// The set that the applied objects join.
    set: Option<&'a mut ApplySet>,
    /// Whether to fill [`Applied::object`](super::report::Applied::object).
    keeps_objects: bool,
    is_check: bool,
    changes: Changes,
    discovery: Discovery,
    warnings: usize,
    refusals: usize,
}

impl<'a> Pass<'a> {
    pub(super) fn new(
        caller: &'a Caller,
        options: &'a ApplyOptions,
        set: Option<&'a mut ApplySet>,
    ) -> Self {
        Self {
            caller,
            options,
            set,
            keeps_objects: false,
            is_check: false,
            changes: Changes::default(),
            discovery: Discovery::default(),
            warnings: 0,
            refusals: 0,
        }
    }

    /// Sets whether the items get the objects that the API server returns.
    pub(super) fn keeping_objects(self, keeps_objects: bool) -> Self {
        Self {
            keeps_objects,
            ..self
        }
    }

    /// Sends every item as a dry run, and returns what the writes would change.
    pub(super) async fn check(mut self, items: &mut [Item<'_>]) -> Changes {
        self.is_check = true;
        let possible = Changes::at_most(items);
        let mut incurable = 0;
        for item in &mut *items {
            self.attempt(item).await;
            if self.changes.are_held_back_by(item) && possible.are_held_back_by(item) {
                incurable += 1;
            }
            if incurable == FAILURES_MAX || item.obstacle == Some(Obstacle::Unavailable) {
                break;
            }
        }
        // Only now, because the cure may stand below the refused object.
        for item in items {
            if self.changes.excuse(item) {
                item.excuse();
            }
        }
        self.changes
    }

    /// Writes every item. As kubectl does, it goes on after a refusal. Then it retries the refused
    /// ones while others change.
    pub(super) async fn write(mut self, items: &mut [Item<'_>]) {
        let superseded = superseded(items, self.options);
        // For each item, the number of changes before its last attempt.
        let mut attempted: Vec<Option<usize>> = vec![None; items.len()];
        for _ in 0..ROUNDS_MAX {
            for (index, item) in items.iter_mut().enumerate() {
                let may_pass =
                    item.obstacle.is_some_and(Obstacle::is_worth_a_retry) && !superseded[index];
                if attempted[index]
                    .is_some_and(|changes| !may_pass || changes == self.changes.count)
                {
                    continue;
                }
                attempted[index] = Some(self.changes.count);
                self.attempt(item).await;
                if item.obstacle == Some(Obstacle::Unavailable) {
                    return;
                }
            }
            self.discovery = Discovery::default();
            self.refusals = 0;
        }
    }

    async fn attempt(&mut self, item: &mut Item<'_>) {
        // A request may wait for nothing, and thousands of them must not keep the thread.
        tokio::task::coop::consume_budget().await;
        item.reset(self.options);
        if let Err(mut refusal) = self.send(item).await {
            self.refusals += 1;
            if self.refusals > FAILURES_MAX {
                refusal.shorten();
            }
            item.refuse(refusal);
        }
        self.changes.note(item);
    }

    async fn send(&mut self, item: &mut Item<'_>) -> Result<(), Refusal> {
        let entry = item.entry;
        let served = self
            .discovery
            .resource(self.caller, &entry.version, &entry.kind)
            .await;
        let Some(served) = served.map_err(Refusal::of_aggregated)? else {
            return self.without_resource(item);
        };
        let namespace = if served.is_namespaced {
            Some(self.namespace(item)?)
        } else {
            None
        };
        item.applied.namespace.clone_from(&namespace);
        let earlier = self.caller.view().revision();
        let answer = match item.action {
            Action::Apply => self.apply(item, &served).await,
            Action::Delete | Action::Prune { .. } => self.delete(item, &served).await,
        };
        let answer = match answer {
            Ok(answer) => answer,
            // A webhook may refuse with 404, too.
            Err(status)
                if status.code == 404
                    && item.action != Action::Apply
                    && Stage::of(&status).is_none() =>
            {
                item.applied.outcome = ApplyOutcome::Absent;
                return Ok(());
            }
            Err(status) if served.stored.is_none() => return Err(Refusal::of_aggregated(status)),
            Err(status) => return Err(status.into()),
        };
        for warning in answer.warnings.iter().take(WARNINGS_MAX - self.warnings) {
            item.warn(warning);
            self.warnings += 1;
        }

        let metadata = &answer.value["metadata"];
        // An unchanged object keeps its old revision.
        let revision = Revision::parse(text(metadata, "resourceVersion"))
            .map_or(earlier, |own| own.max(earlier));
        // A deletion may answer with a Status.
        let uid = metadata["uid"]
            .as_str()
            .unwrap_or_else(|| text(&answer.value["details"], "uid"))
            .to_owned();
        let key = served
            .stored
            .map(|stored| ObjectKey::new(stored, &namespace.unwrap_or_default(), &entry.name));
        item.written = key.map(|key| Written { key, revision, uid });
        if item.action != Action::Apply {
            return Ok(());
        }
        if self.keeps_objects {
            item.applied.object = answer.value;
        }
        if entry.defines.is_some() && !self.is_check {
            self.until_established(&entry.name, revision).await?;
        }
        Ok(())
    }

    /// Decides about an object whose kind the cluster does not serve in its version.
    fn without_resource(&self, item: &mut Item<'_>) -> Result<(), Refusal> {
        let entry = item.entry;
        let registry = self.caller.view().registry();
        let may_be_added = registry.may_define(&entry.version.group);
        let has_other_version = registry
            .resources_of(&entry.version.group)
            .any(|other| *other.gvk.kind == *entry.kind);
        // A second deletion finds the CRD gone.
        if item.action != Action::Apply && may_be_added && !has_other_version {
            item.applied.outcome = ApplyOutcome::Absent;
            return Ok(());
        }
        // No deletion adds a version.
        let is_curable = may_be_added && item.action == Action::Apply;
        let obstacle = if is_curable {
            Obstacle::Unserved
        } else {
            Obstacle::Mistake
        };
        Err(Refusal {
            obstacle,
            status: entry.unserved(&registry),
        })
    }

    fn namespace(&self, item: &Item<'_>) -> Result<String, Status> {
        let stated = self.options.namespace_of(item.entry);
        // An ApplySet may have recorded other namespaces.
        let is_from_manifest = !matches!(item.action, Action::Prune { .. });
        match self.options.namespace.as_deref() {
            Some(asked) if asked != stated && is_from_manifest => {
                let message = format!(
                    "the object's namespace {stated:?} is not the namespace {asked:?} of the call"
                );
                Err(mistake("metadata.namespace", message))
            }
            _ => Ok(stated.to_owned()),
        }
    }

    /// The parameters of every write of this pass.
    fn query(&self) -> String {
        let dry_run = if self.is_check { "&dryRun=All" } else { "" };
        format!("{REPORT_STAGE}=true{dry_run}")
    }

    async fn delete(&self, item: &mut Item<'_>, served: &Served) -> Result<Answer, Status> {
        let mut options = json!({"propagationPolicy": "Background"});
        // An aggregated server ignores the options in the query of a request with a body.
        if self.is_check {
            options["dryRun"] = json!(["All"]);
        }
        item.applied.outcome = ApplyOutcome::Deleted;
        if let Action::Prune { uid } = item.action {
            options["preconditions"] = json!({"uid": uid});
            item.applied.outcome = ApplyOutcome::Pruned;
        }
        let path = served.path(item.applied.namespace.as_deref(), &item.entry.name);
        self.caller
            .send(
                Method::DELETE,
                &path,
                &self.query(),
                options.to_string().into(),
            )
            .await
    }

    async fn apply(&mut self, item: &mut Item<'_>, served: &Served) -> Result<Answer, Status> {
        let entry = item.entry;
        let namespace = item.applied.namespace.clone();
        let path = served.path(namespace.as_deref(), &entry.name);
        let found = self.caller.find(&path).await;
        let body = self.configuration(entry, &found)?;
        // A caller may have the permission to patch without the one to get.
        let before = found.ok().flatten();
        item.existed = before.is_some();
        if let Some(set) = self.set.as_deref_mut()
            && !self.is_check
        {
            set.include(self.caller, entry, namespace.as_deref())
                .await?;
        }

        let manager = self
            .options
            .field_manager
            .as_deref()
            .unwrap_or(DEFAULT_MANAGER);
        let mut query = vec![
            format!("fieldManager={}", percent::encode(manager, "-._")),
            format!("force={}", self.options.force),
            "fieldValidation=Strict".to_owned(),
            self.query(),
        ];
        // A manager with a name of its own is one owner among several, and kubectl may be another.
        if manager == DEFAULT_MANAGER {
            query.push(format!("{REPLACE_KUBECTL}=true"));
        }
        if self.is_check
            && namespace.is_some_and(|namespace| self.changes.creates_namespace(&namespace))
        {
            query.push(format!("{ASSUME_NAMESPACE}=true"));
        }
        let answer = self
            .caller
            .send(Method::PATCH, &path, &query.join("&"), body)
            .await?;

        if let Some(before) = &before {
            self.changes.note_update(entry, before, &answer.value);
        }
        item.applied.outcome = match before.map(content) {
            _ if answer.code == 201 => ApplyOutcome::Created,
            Some(before) if before == content(answer.value.clone()) => ApplyOutcome::Unchanged,
            _ => ApplyOutcome::Configured,
        };
        if !answer.value["metadata"]["deletionTimestamp"].is_null() {
            item.warn("the object is being deleted; apply it again when it is gone");
        }
        Ok(answer)
    }

    /// The body of an object's apply. `found` is the answer to a GET of the object.
    fn configuration(
        &self,
        entry: &Entry,
        found: &Result<Option<Value>, Status>,
    ) -> Result<Bytes, Status> {
        let mut object = entry.value()?;
        let metadata = &mut object["metadata"];
        // In an exported object these guard the original against a lost update. A new object has
        // nothing to lose.
        if matches!(found, Ok(None)) {
            json::set(metadata, "uid", Value::Null);
            json::set(metadata, "resourceVersion", Value::Null);
        }
        if let Some(set) = &self.set {
            set.label(metadata)?;
        }
        Ok(object.to_string().into())
    }

    async fn until_established(&self, name: &str, revision: Revision) -> Result<(), Refusal> {
        let decided = |view: &View| {
            let registry = (view.revision() >= revision).then(|| view.registry())?;
            let definition = registry.definition_named(name)?;
            let conflict = definition.conflict().map(str::to_owned);
            (conflict.is_some() || definition.is_accepted()).then_some(conflict)
        };
        let (code, why) = match self.caller.until(NAMES_WAIT, decided).await {
            Ok(None) => return Ok(()),
            Ok(Some(conflict)) => (409, conflict),
            Err(Interrupted::Timeout) => (
                504,
                format!("no controller has acted within {} s", NAMES_WAIT.as_secs()),
            ),
            Err(Interrupted::Stopped) => (503, "the member has stopped".into()),
        };
        let message =
            format!("CustomResourceDefinition {name:?} is stored, but is not established: {why}");
        Err(Status {
            code,
            reason: None,
            ..mistake("spec.names", message)
        }
        .into())
    }
}

/// For each item, whether a later one is the same object. A retry of such an item would undo the
/// later one.
fn superseded(items: &[Item<'_>], options: &ApplyOptions) -> Vec<bool> {
    let identities: Vec<Identity<'_>> = items
        .iter()
        .map(|item| Identity::new(item.entry, options.namespace_of(item.entry)))
        .collect();
    let last: BTreeMap<&Identity<'_>, usize> = identities.iter().zip(0..).collect();
    identities
        .iter()
        .enumerate()
        .map(|(index, identity)| last[identity] != index)
        .collect()
}

/// An object without the parts that change with no apply.
fn content(mut object: Value) -> Value {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|field, _| field != "resourceVersion" && field != "managedFields");
    }
    if let Some(fields) = object.as_object_mut() {
        fields.remove("status");
    }
    object
}
