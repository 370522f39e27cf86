//! One pass over the objects of a call, either as a dry run or as real writes.
//!
//! Consecutive objects whose order cannot matter are sent together, as a batch. Their results are
//! always recorded in the order of the items.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;
use std::{mem, slice};

use bytes::Bytes;
use coracle_api::codec::percent;
use coracle_api::json;
use coracle_api::manifest::{ASSUME_NAMESPACE, REPLACE_KUBECTL, REPORT_STAGE, Stage};
use coracle_api::{ObjectKey, Revision, Status};
use coracle_apiserver::IndependentWrites;
use coracle_base::Collect as _;
use coracle_store::View;
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Entry;
use super::apply_set::ApplySet;
use super::caller::{Batch, CallResponse, Caller, Interrupted, Sender};
use super::changes::{Changes, released};
use super::item::{Action, Identity, Item, Written};
use super::options::{ApplyOptions, DEFAULT_MANAGER};
use super::refusal::{FailureKind, Refusal, invalid_field, name_invalid_value};
use super::report::{ApplyOutcome, FAILURES_MAX};
use super::served::{Discovery, Served};

mod replace;

/// The maximum number of write attempts per object. Each round resolves one more level of objects
/// that are listed before their dependencies.
const ROUNDS_MAX: usize = 5;
/// The maximum number of objects in flight. They share read barriers and the syncs of the log.
const BATCH_MAX: usize = 32;
/// The maximum number of API server warnings kept per pass.
const WARNINGS_MAX: usize = 200;
/// How long the controller may take to accept or reject the names of a CRD.
const NAMES_WAIT: Duration = Duration::from_secs(30);
const DRY_RUN: &str = "&dryRun=All";

/// The fields of a response that a pass needs for every object.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Receipt {
    metadata: ReceiptFields,
    /// A deletion may return a Status instead of the object.
    details: ReceiptFields,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ReceiptFields {
    uid: Option<String>,
    resource_version: Option<String>,
    deletion_timestamp: Option<String>,
}

/// The state shared by the objects of one pass.
pub(super) struct Pass<'a> {
    caller: &'a Caller,
    options: &'a ApplyOptions,
    /// The set that the applied objects join.
    set: Option<&'a mut ApplySet>,
    /// Whether to fill [`Applied::object`](super::report::Applied::object).
    keeps_objects: bool,
    is_check: bool,
    /// The query parameters common to all applies of this pass.
    apply_query: String,
    /// Whether a request has succeeded, so that the member's view has every write from before the
    /// pass.
    is_view_current: bool,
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
            apply_query: apply_query(options),
            is_view_current: false,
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
        self.apply_query.push_str(DRY_RUN);
        let possible = Changes::at_most(items);
        let mut permanent_failures = 0;
        let mut checked = 0;
        'batches: while checked < items.len() {
            let results = self.send_batch(&mut items[checked..]).await;
            let sent = checked + results.len();
            for result in results {
                let item = &mut items[checked];
                checked += 1;
                self.record(item, result);
                if self.changes.are_blocked_by(item) && possible.are_blocked_by(item) {
                    permanent_failures += 1;
                }
                if permanent_failures == FAILURES_MAX || item.is_unavailable() {
                    for unchecked in &mut items[checked..sent] {
                        unchecked.reset(self.options);
                    }
                    break 'batches;
                }
            }
        }
        // Excuse rejections only now, because the object that resolves one may come later in the
        // manifest.
        for item in items {
            if self.changes.may_resolve(item) {
                item.defer_failure();
            }
        }
        self.changes
    }

    /// Writes every item. Like kubectl, it continues after a rejection. It then retries rejected
    /// items for as long as other items keep changing.
    pub(super) async fn write(mut self, items: &mut [Item<'_>]) {
        // For each item, the number of changes before its last attempt.
        let mut attempted = vec![0; items.len()];
        let mut next = 0;
        while next < items.len() {
            let Some(count) = self
                .write_batch(&mut items[next..], &mut attempted[next..])
                .await
            else {
                return;
            };
            next += count;
        }
        if !items.iter().any(Item::is_refused) {
            return;
        }
        let superseded = superseded(items, self.options);
        for _ in 1..ROUNDS_MAX {
            // The last round may have added kinds, so forget what discovery found.
            self.discovery = Discovery::default();
            self.refusals = 0;
            for (index, item) in items.iter_mut().enumerate() {
                let may_pass =
                    item.failure_kind.is_some_and(FailureKind::is_retryable) && !superseded[index];
                // A retry can only succeed if something has changed since the last attempt.
                if !may_pass || attempted[index] == self.changes.count {
                    continue;
                }
                let retry = self.write_batch(slice::from_mut(item), &mut attempted[index..]);
                if retry.await.is_none() {
                    return;
                }
            }
        }
    }

    /// Writes the first batch of `items`, and notes the number of changes before each of its items
    /// in `attempted`. Returns its length, or `None` if the API server is unavailable.
    async fn write_batch(
        &mut self,
        items: &mut [Item<'_>],
        attempted: &mut [usize],
    ) -> Option<usize> {
        let results = self.send_batch(items).await;
        let count = results.len();
        for (index, result) in results.into_iter().enumerate() {
            attempted[index] = self.changes.count;
            self.record(&mut items[index], result);
        }
        (!items[..count].iter().any(Item::is_unavailable)).then_some(count)
    }

    /// Returns how many of the first items may be in flight together, which is at least one.
    fn batch_len(&self, items: &[Item<'_>]) -> usize {
        let view = self.caller.view();
        let registry = view.registry();
        let mut writes = IndependentWrites::new(&self.caller.server_options, &view);
        let joins = |item: &&Item<'_>| {
            let entry = item.entry;
            let version = &entry.version;
            let resource = registry.by_gvk(&version.group, &version.version, &entry.kind);
            item.action == Action::Apply
                && resource.is_some_and(|resource| {
                    let namespace = self.options.namespace_of(entry);
                    let resource = resource.group_resource.clone();
                    writes.add(
                        ObjectKey::new(resource, namespace, &entry.name),
                        &entry.json,
                    )
                })
        };
        let candidates = items.iter().take(BATCH_MAX.min(self.caller.requests_max));
        candidates.take_while(joins).count().max(1)
    }

    /// Sends the first batch of `items`, and returns a result for each item in it.
    async fn send_batch(&mut self, items: &mut [Item<'_>]) -> Vec<Result<(), Refusal>> {
        // A stale view may lack a quota or a webhook.
        let count = if self.is_view_current {
            self.batch_len(items)
        } else {
            1
        };
        let mut prepared = Vec::with_capacity(count);
        let mut last = None;
        for item in &mut items[..count] {
            // A request may complete without ever yielding, and thousands of them must not hog the
            // thread.
            tokio::task::coop::consume_budget().await;
            item.reset(self.options);
            match self.prepare(item).await {
                Ok(Some(served)) => prepared.push((item, served)),
                // An item that is not sent ends the batch, because it may end the pass.
                Ok(None) => last = Some(self.without_resource(item)),
                Err(refusal) => last = Some(Err(refusal)),
            }
            if last.is_some() {
                break;
            }
        }
        let batch = Batch::default();
        let sender = self.caller.sender((count > 1).then(|| batch.clone()));
        let mut sending = Vec::with_capacity(count);
        for (item, served) in prepared {
            sending.push(self.send(&sender, item, served));
        }
        let mut results = batch.run(sending).await;
        results.extend(last);
        results
    }

    fn record(&mut self, item: &mut Item<'_>, result: Result<(), Refusal>) {
        let warnings = mem::take(&mut item.server_warnings);
        for warning in warnings.iter().take(WARNINGS_MAX - self.warnings) {
            item.warn(warning);
            self.warnings += 1;
        }
        self.is_view_current |= item.written.is_some();
        if let Err(mut refusal) = result {
            self.refusals += 1;
            if self.refusals > FAILURES_MAX {
                refusal.shorten();
            }
            item.refuse(refusal);
        }
        self.changes.note(item);
    }

    /// Finds an item's resource and namespace, and records them in the set that it joins. Returns
    /// `None` if its kind is not served.
    async fn prepare(&mut self, item: &mut Item<'_>) -> Result<Option<Served>, Refusal> {
        let entry = item.entry;
        let served = self
            .discovery
            .resource(self.caller, &entry.version, &entry.kind)
            .await;
        let Some(served) = served.map_err(Refusal::of_aggregated)? else {
            return Ok(None);
        };
        item.applied.namespace = if served.is_namespaced {
            Some(self.namespace(item)?)
        } else {
            None
        };
        if let Some(set) = self.set.as_deref_mut()
            && item.action == Action::Apply
            && !self.is_check
        {
            set.include(self.caller, entry, item.applied.namespace.as_deref())
                .await?;
        }
        Ok(Some(served))
    }

    async fn send(
        &self,
        sender: &Sender,
        item: &mut Item<'_>,
        served: Served,
    ) -> Result<(), Refusal> {
        let entry = item.entry;
        let earlier = self.caller.view().revision();
        let response = match item.action {
            Action::Apply => self.apply(sender, item, &served).await,
            Action::Read => self.read(item, &served).await,
            Action::Delete | Action::Prune { .. } => self.delete(item, &served).await,
        };
        let mut response = match response {
            Ok(response) => response,
            // A webhook can also reject with a 404, which does not mean that the object is absent.
            Err(status)
                if status.code == 404 && item.action.deletes() && Stage::of(&status).is_none() =>
            {
                item.applied.outcome = ApplyOutcome::Absent;
                return Ok(());
            }
            Err(status) if served.stored.is_none() => return Err(Refusal::of_aggregated(status)),
            Err(status) => return Err(status.into()),
        };
        let Receipt { metadata, details } = response.parse();
        item.server_warnings = mem::take(&mut response.warnings);

        // An unchanged object keeps its old revision.
        let revision = Revision::parse(&metadata.resource_version.unwrap_or_default())
            .map_or(earlier, |own| own.max(earlier));
        let uid = metadata.uid.or(details.uid).unwrap_or_default();
        let key = served.key(item.applied.namespace.as_deref(), &entry.name);
        item.written = key.map(|key| Written { key, revision, uid });
        if item.action != Action::Apply {
            return Ok(());
        }
        if metadata.deletion_timestamp.is_some() {
            item.warn("the object is being deleted; apply it again when it is gone");
        }
        if self.keeps_objects {
            item.applied.object = response.parse();
        }
        if entry.defines.is_some() && !self.is_check {
            self.until_established(&entry.name, revision).await?;
        }
        Ok(())
    }

    /// Handles an object whose kind the cluster does not serve in the given version.
    fn without_resource(&self, item: &mut Item<'_>) -> Result<(), Refusal> {
        let entry = item.entry;
        let registry = self.caller.view().registry();
        let may_be_added = registry.is_valid_crd_group(&entry.version.group);
        let has_other_version = registry
            .resources_of(&entry.version.group)
            .any(|other| *other.gvk.kind == *entry.kind);
        // When a manifest is deleted a second time, its CRD is already gone.
        if item.action.deletes() && may_be_added && !has_other_version {
            item.applied.outcome = ApplyOutcome::Absent;
            return Ok(());
        }
        // Only an apply can add the missing version.
        let is_recoverable = may_be_added && item.action == Action::Apply;
        let failure_kind = if is_recoverable {
            FailureKind::Unserved
        } else {
            FailureKind::InvalidManifest
        };
        Err(Refusal {
            failure_kind,
            status: entry.unserved(&registry),
        })
    }

    fn namespace(&self, item: &Item<'_>) -> Result<String, Status> {
        let stated = self.options.namespace_of(item.entry);
        // An ApplySet may have recorded other namespaces.
        let is_from_manifest = !matches!(item.action, Action::Prune { .. });
        match self.options.namespace.as_deref() {
            Some(requested) if requested != stated && is_from_manifest => {
                let message = format!(
                    "the object's namespace {stated:?} is not the namespace {requested:?} of the call"
                );
                Err(invalid_field("metadata.namespace", message))
            }
            _ => Ok(stated.to_owned()),
        }
    }

    /// Returns the query parameters of a deletion.
    fn deletion_query(&self) -> String {
        let dry_run = if self.is_check { DRY_RUN } else { "" };
        format!("{REPORT_STAGE}=true{dry_run}")
    }

    async fn read(&self, item: &mut Item<'_>, served: &Served) -> Result<CallResponse, Status> {
        let path = served.path(item.applied.namespace.as_deref(), &item.entry.name);
        let response = self
            .caller
            .send(Method::GET, &path, "", bytes::Bytes::new())
            .await?;
        item.applied.outcome = ApplyOutcome::Unchanged;
        Ok(response)
    }

    async fn delete(&self, item: &mut Item<'_>, served: &Served) -> Result<CallResponse, Status> {
        let policy = if self.options.is_foreground {
            "Foreground"
        } else {
            "Background"
        };
        let mut options = json!({"propagationPolicy": policy});
        // Put `dryRun` in the body too, because an aggregated server ignores query options when
        // there is a body.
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
                &self.deletion_query(),
                options.to_string().into(),
            )
            .await
    }

    /// Returns whether a GET would certainly not find an object, and its answer would not change
    /// the configuration.
    fn is_new(&self, item: &Item<'_>, served: &Served) -> bool {
        let key = served.key(item.applied.namespace.as_deref(), &item.entry.name);
        self.is_view_current
            && !item.entry.has_precondition
            && key.is_some_and(|key| self.caller.view().object(&key).is_none())
    }

    async fn apply(
        &self,
        sender: &Sender,
        item: &mut Item<'_>,
        served: &Served,
    ) -> Result<CallResponse, Status> {
        let entry = item.entry;
        let namespace = item.applied.namespace.clone();
        let path = served.path(namespace.as_deref(), &entry.name);
        let found = if self.is_new(item, served) {
            Ok(None)
        } else {
            self.caller.find(&path).await
        };
        let body = self.configuration(entry, &found)?;
        // Ignore a failed GET, because a caller may be allowed to patch but not to get.
        let before = found.ok().flatten();
        item.existed = before.is_some();

        let mut query = Cow::Borrowed(self.apply_query.as_str());
        if self.is_check
            && namespace.is_some_and(|namespace| self.changes.creates_namespace(&namespace))
        {
            query = format!("{query}&{ASSUME_NAMESPACE}=true").into();
        }
        let sent = sender.send(Method::PATCH, &path, &query, body).await;
        let reworded = |status: Status| {
            let registry = self.caller.view().registry();
            name_invalid_value(entry, &registry, &status).unwrap_or(status)
        };
        let response = match (sent, &before) {
            (Ok(response), _) => response,
            (Err(status), Some(old)) => {
                return match self.check_replacing_helps(item, served, &status).await {
                    Ok(()) if self.options.replace => self.replace(item, served, old, &query).await,
                    Ok(()) => Err(replace::with_remedy(status)),
                    Err(status) => Err(reworded(status)),
                };
            }
            (Err(status), None) => return Err(reworded(status)),
        };

        let is_unchanged = before.is_some_and(|before| {
            let after = response.parse();
            item.released = released(entry, &before, &after);
            content(before) == content(after)
        });
        item.applied.outcome = match response.code {
            201 => ApplyOutcome::Created,
            _ if is_unchanged => ApplyOutcome::Unchanged,
            _ => ApplyOutcome::Configured,
        };
        Ok(response)
    }

    /// Builds the body of an apply request. `found` is the result of a GET of the object.
    fn configuration(
        &self,
        entry: &Entry,
        found: &Result<Option<Value>, Status>,
    ) -> Result<Bytes, Status> {
        // In an exported object, a precondition guards against lost updates. A new object has
        // nothing to lose.
        let drops_precondition = entry.has_precondition && matches!(found, Ok(None));
        if !drops_precondition && self.set.is_none() {
            return Ok(entry.json.clone());
        }
        let mut object = entry.value()?;
        let metadata = &mut object["metadata"];
        if drops_precondition {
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
            let crd = registry.crd_named(name)?;
            let conflict = crd.conflict().map(str::to_owned);
            (conflict.is_some() || crd.is_accepted()).then_some(conflict)
        };
        let (code, cause) = match self.caller.observer.until(NAMES_WAIT, decided).await {
            Ok(None) => return Ok(()),
            Ok(Some(conflict)) => (409, conflict),
            Err(Interrupted::Timeout) => (
                504,
                format!("no controller has acted within {} s", NAMES_WAIT.as_secs()),
            ),
            Err(Interrupted::Stopped) => (503, "the member has stopped".into()),
        };
        let message =
            format!("CustomResourceDefinition {name:?} is stored, but is not established: {cause}");
        Err(Status {
            code,
            reason: None,
            ..invalid_field("spec.names", message)
        }
        .into())
    }
}

fn apply_query(options: &ApplyOptions) -> String {
    let manager = options.field_manager.as_deref().unwrap_or(DEFAULT_MANAGER);
    let mut query = vec![
        format!("fieldManager={}", percent::encode(manager, "-._")),
        format!("force={}", options.forces()),
        "fieldValidation=Strict".to_owned(),
        format!("{REPORT_STAGE}=true"),
    ];
    // A custom manager is one owner among several, and kubectl may be another.
    if manager == DEFAULT_MANAGER {
        query.push(format!("{REPLACE_KUBECTL}=true"));
    }
    query.join("&")
}

/// Returns, for each item, whether a later item is the same object. Retrying such an item would
/// undo the later one.
fn superseded(items: &[Item<'_>], options: &ApplyOptions) -> Vec<bool> {
    let identities: Vec<Identity<'_>> = items
        .iter()
        .map(|item| Identity::new(item.entry, options.namespace_of(item.entry)))
        .collect();
    let last: BTreeMap<&Identity<'_>, usize> = identities.iter().zip(0..).collect_map();
    identities
        .iter()
        .enumerate()
        .map(|(index, identity)| last[identity] != index)
        .collect()
}

/// Strips the parts of an object that can change without an apply.
fn content(mut object: Value) -> Value {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|field, _| field != "resourceVersion" && field != "managedFields");
    }
    if let Some(fields) = object.as_object_mut() {
        fields.remove("status");
    }
    object
}
