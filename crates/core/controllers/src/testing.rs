//! Test support: a store with just enough of an API server to carry out controllers' actions, and
//! text fixtures.
//!
//! A fixture has one line per object: `kind/name` followed by `path=value` pairs. Labels, owners
//! and readiness have short forms.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use coracle_api::registry::Registry;
use coracle_api::typed::Volume;
use coracle_api::{
    Attributes, GroupResource, Gvk, Metadata, ObjectKey, Reason, Response, Revision, Status,
    canonical_json, resources as r, storage,
};
use coracle_base::{Instant, Now, Timestamp};
use coracle_store::{Change, Entry, Store, StoreOptions, Transaction, View, Write as StoreWrite};
use serde_json::{Value, json};

use crate::{
    Action, ActionResult, Context, Controller, Execution, Manager, Patch, PodIndex, Refusals, Work,
};

/// The number of rounds after which a reconciler that still returns actions is assumed to be stuck
/// in a loop.
const ROUNDS_MAX: usize = 200;

const KINDS: [(&str, GroupResource, Gvk); 30] = [
    ("apiservice", r::API_SERVICES, r::API_SERVICE),
    ("clusterrole", r::CLUSTER_ROLES, r::CLUSTER_ROLE),
    ("cm", r::CONFIG_MAPS, r::CONFIG_MAP),
    ("deployment", r::DEPLOYMENTS, r::DEPLOYMENT),
    ("endpoints", r::ENDPOINTS, r::ENDPOINTS_KIND),
    ("slice", r::ENDPOINT_SLICES, r::ENDPOINT_SLICE),
    (
        "hpa",
        r::HORIZONTAL_POD_AUTOSCALERS,
        r::HORIZONTAL_POD_AUTOSCALER,
    ),
    ("job", r::JOBS, r::JOB),
    ("cronjob", r::CRON_JOBS, r::CRON_JOB),
    ("ds", r::DAEMON_SETS, r::DAEMON_SET),
    ("sts", r::STATEFUL_SETS, r::STATEFUL_SET),
    ("revision", r::CONTROLLER_REVISIONS, r::CONTROLLER_REVISION),
    ("namespace", r::NAMESPACES, r::NAMESPACE),
    ("node", r::NODES, r::NODE),
    ("pod", r::PODS, r::POD),
    ("rs", r::REPLICA_SETS, r::REPLICA_SET),
    ("service", r::SERVICES, r::SERVICE),
    ("sa", r::SERVICE_ACCOUNTS, r::SERVICE_ACCOUNT),
    (
        "csr",
        r::CERTIFICATE_SIGNING_REQUESTS,
        r::CERTIFICATE_SIGNING_REQUEST,
    ),
    (
        "pvc",
        r::PERSISTENT_VOLUME_CLAIMS,
        r::PERSISTENT_VOLUME_CLAIM,
    ),
    (
        "vac",
        r::VOLUME_ATTRIBUTES_CLASSES,
        r::VOLUME_ATTRIBUTES_CLASS,
    ),
    ("pv", r::PERSISTENT_VOLUMES, r::PERSISTENT_VOLUME),
    ("class", r::STORAGE_CLASSES, r::STORAGE_CLASS),
    ("rc", r::REPLICATION_CONTROLLERS, r::REPLICATION_CONTROLLER),
    ("pdb", r::POD_DISRUPTION_BUDGETS, r::POD_DISRUPTION_BUDGET),
    ("quota", r::RESOURCE_QUOTAS, r::RESOURCE_QUOTA),
    (
        "policy",
        r::VALIDATING_ADMISSION_POLICIES,
        r::VALIDATING_ADMISSION_POLICY,
    ),
    ("event", r::EVENTS, r::EVENT),
    (
        "crd",
        r::CUSTOM_RESOURCE_DEFINITIONS,
        r::CUSTOM_RESOURCE_DEFINITION,
    ),
    (
        "widget",
        GroupResource::builtin("example.com", "widgets"),
        Gvk::builtin("example.com", "v1", "Widget"),
    ),
];

impl PodIndex {
    /// Builds the complete index of a view.
    pub(crate) fn of(view: &View) -> Self {
        let mut index = Self::default();
        index.follow(view);
        index.load(view, view.count(&r::PODS, None) + 1);
        index
    }
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) store: Store,
    pub(crate) now: Now,
    uids: u64,
    /// The executed actions, one per line.
    pub(crate) log: String,
    /// The [`summary`] of each action that succeeded.
    pub(crate) done: BTreeSet<String>,
    /// Rejects the actions whose [`summary`] starts with the first string, using the second as the
    /// message.
    pub(crate) refuse: Option<(String, &'static str)>,
}

impl World {
    #[track_caller]
    pub(crate) fn new(fixture: &str) -> Self {
        let now = Now {
            mono: Instant::ZERO,
            wall: Timestamp::parse("2026-11-22T10:00:00Z").unwrap(),
        };
        let store = Store::new(StoreOptions::default());
        let mut world = Self {
            store,
            now,
            uids: 0,
            log: String::new(),
            done: BTreeSet::new(),
            refuse: None,
        };
        for line in fixture
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
        {
            world.apply_line(line);
        }
        world
    }

    pub(crate) fn view(&self) -> View {
        self.store.view()
    }

    /// Creates or updates the object described by one line of a fixture.
    #[track_caller]
    pub(crate) fn apply_line(&mut self, line: &str) {
        let mut words = line.split_whitespace();
        let key = key_of(words.next().unwrap());
        let mut value = match self.view().object(&key) {
            Some(object) => object.value(None),
            None => Self::template(&key),
        };
        for (path, text) in words.map(|word| word.split_once('=').unwrap()) {
            self.set_field(&mut value, path, text);
        }
        self.write(&key, value);
    }

    fn template(key: &ObjectKey) -> Value {
        let name = &*key.name;
        let mut value = json!({"metadata": {"name": name}});
        if !key.namespace.is_empty() {
            value["metadata"]["namespace"] = (*key.namespace).into();
        }
        let workload = json!({
            "replicas": 1,
            "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": "v1"}]}},
        });
        match &*key.resource.resource {
            "replicasets"
            | "replicationcontrollers"
            | "deployments"
            | "jobs"
            | "statefulsets"
            | "daemonsets" => {
                value["metadata"]["labels"] = json!({"app": name});
                value["spec"] = workload;
            }
            "pods" => value["spec"] = json!({"containers": [{"name": "c", "image": "v1"}]}),
            "services" => {
                value["spec"] = json!({"selector": {"app": name}, "clusterIP": "10.43.0.9", "ports": [{"port": 80, "protocol": "TCP", "targetPort": 8080}]});
            }
            "namespaces" => value["spec"] = json!({"finalizers": ["kubernetes"]}),
            _ => {}
        }
        value
    }

    fn set_field(&self, value: &mut Value, path: &str, text: &str) {
        let parsed = serde_json::from_str(text).unwrap_or_else(|_| Value::from(text));
        match path {
            "owner" | "rsowner" => {
                let owner = key_of(text);
                let view = self.view();
                let owner = view.object(&owner).expect("the owner is listed before");
                let reference =
                    crate::object::controller_reference(owner, &gvk(&owner.key().resource));
                value["metadata"]["labels"]["app"] = (*owner.key().name).into();
                value["metadata"]["ownerReferences"] = json!([reference]);
            }
            "label" => {
                let (name, label) = text.split_once(':').unwrap();
                value["metadata"]["labels"][name] = label.into();
            }
            "image" => value["spec"]["template"]["spec"]["containers"][0]["image"] = parsed,
            "ready" => {
                let status = if text == "true" { "True" } else { "False" };
                value["status"]["conditions"] = json!([{"type": "Ready", "status": status, "lastTransitionTime": self.now.wall.rfc3339()}]);
                value["status"]["phase"] = "Running".into();
            }
            "Ready" => {
                value["status"]["conditions"] = json!([{"type": "Ready", "status": text, "lastTransitionTime": self.now.wall.rfc3339()}]);
            }
            "going" => value["metadata"]["deletionTimestamp"] = self.now.wall.rfc3339().into(),
            "ip" => value["status"]["podIP"] = parsed,
            "phase" => value["status"]["phase"] = parsed,
            "node" => value["spec"]["nodeName"] = parsed,
            "replicas" => value["spec"]["replicas"] = parsed,
            path => {
                let pointer = path
                    .split('.')
                    .fold(value, |value, field| &mut value[field]);
                *pointer = parsed;
            }
        }
    }

    /// Writes an object, setting its uid, creation time and generation as needed. A terminating
    /// object with no finalizers left is deleted.
    fn write(&mut self, key: &ObjectKey, mut value: Value) -> Vec<Change> {
        let before = self.view().revision();
        let old = self.view().object(key).map(|object| object.value(None));
        let meta = &mut value["metadata"];
        if meta["uid"].is_null() {
            self.uids += 1;
            meta["uid"] = format!("uid-{}", self.uids).into();
            meta["creationTimestamp"] = self.now.wall.rfc3339().into();
        }
        let generation = old
            .as_ref()
            .map_or(0, |old| old["metadata"]["generation"].as_i64().unwrap_or(0));
        let changed = old.as_ref().is_none_or(|old| old["spec"] != value["spec"]);
        if !value["spec"].is_null() {
            value["metadata"]["generation"] = (generation + i64::from(changed)).into();
        }
        let metadata = Metadata::of(&value);
        let gone = metadata.deletion_timestamp.is_some()
            && metadata.finalizers.is_empty()
            && value["spec"]["finalizers"]
                .as_array()
                .is_none_or(Vec::is_empty)
            && old
                .as_ref()
                .is_some_and(|old| !old["metadata"]["deletionTimestamp"].is_null());
        let mut attributes = Attributes::new();
        attributes.insert(
            "spec.nodeName".into(),
            value["spec"]["nodeName"]
                .as_str()
                .unwrap_or_default()
                .into(),
        );
        attributes.insert("spec.type".into(), text(&value["spec"]["type"]).into());
        attributes.insert(
            "status.phase".into(),
            text(&value["status"]["phase"]).into(),
        );
        if let Some(subject) = value["involvedObject"]["uid"].as_str() {
            attributes.insert("involvedObject.uid".into(), subject.into());
        }
        let volumes = list(&value["spec"]["volumes"]);
        let claims: Vec<String> = volumes
            .iter()
            .filter_map(|volume| storage::claim_name(&key.name, Volume(volume)))
            .collect();
        attributes.insert(
            storage::attribute::CLAIMS.into(),
            claims.join(",").as_str().into(),
        );
        if let Some(claim) = value["spec"].get("claimRef") {
            let claim = format!("{}/{}", text(&claim["namespace"]), text(&claim["name"]));
            attributes.insert(storage::attribute::CLAIM.into(), claim.as_str().into());
        }
        if let Some(map) = value.as_object_mut() {
            for field in ["kind", "apiVersion"] {
                map.remove(field);
            }
        }
        if let Some(metadata) = value["metadata"].as_object_mut() {
            metadata.remove("resourceVersion");
        }
        let write = if gone {
            StoreWrite::Delete { key: key.clone() }
        } else {
            StoreWrite::Put {
                key: key.clone(),
                body: canonical_json(&value).into(),
                attributes,
            }
        };
        self.commit(write);
        self.view().changes_after(&key.resource, before).unwrap()
    }

    fn commit(&mut self, write: StoreWrite) {
        let mut entry = Entry::at(self.now.wall);
        entry.transactions.push(Transaction {
            writes: vec![write],
            ..Transaction::default()
        });
        for result in self.store.apply(1, &entry) {
            result.unwrap();
        }
    }

    /// Removes an object, ignoring its finalizers.
    pub(crate) fn remove(&mut self, key: &str) {
        self.commit(StoreWrite::Delete { key: key_of(key) });
    }

    /// Deletes an object as the API server would, honoring finalizers.
    pub(crate) fn delete(
        &mut self,
        key: &ObjectKey,
        propagation: Option<&str>,
    ) -> Result<(), Status> {
        let Some(mut value) = self.view().object(key).map(|object| object.value(None)) else {
            return Err(Status::not_found(&key.resource, &key.name));
        };
        let finalizer = match propagation {
            Some("Foreground") => Some("foregroundDeletion"),
            Some("Orphan") => Some("orphan"),
            _ => None,
        };
        if let Some(finalizer) = finalizer {
            let mut finalizers = value["metadata"]["finalizers"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            finalizers.push(finalizer.into());
            value["metadata"]["finalizers"] = finalizers.into();
        }
        let waits = value["metadata"]["finalizers"]
            .as_array()
            .is_some_and(|list| !list.is_empty())
            || value["spec"]["finalizers"]
                .as_array()
                .is_some_and(|list| !list.is_empty());
        if waits {
            value["metadata"]["deletionTimestamp"] = self.now.wall.rfc3339().into();
            if key.resource == r::NAMESPACES {
                value["status"]["phase"] = "Terminating".into();
            }
            self.write(key, value);
        } else {
            self.commit(StoreWrite::Delete { key: key.clone() });
        }
        Ok(())
    }

    /// Executes a reconcile's actions in the same order as the leader would.
    pub(crate) fn execute(&mut self, actions: Vec<Action>) -> Vec<ActionResult> {
        let mut execution = Execution::new(actions);
        while let Some((index, action)) = execution.next_ready() {
            execution.record_result(index, self.act(&action));
        }
        assert!(execution.is_finished());
        execution.into_results()
    }

    /// Executes one action.
    pub(crate) fn act(&mut self, action: &Action) -> Result<(), Status> {
        writeln!(self.log, "{}", describe(action)).unwrap();
        let summary = summary(action);
        if let Some((_, message)) = self
            .refuse
            .as_ref()
            .filter(|(start, _)| summary.starts_with(start))
        {
            return Err(Status::failure(403, Some(Reason::Forbidden), *message));
        }
        match action {
            Action::Create { key, object } => {
                if self.view().object(key).is_some() {
                    return Err(Status::already_exists(&key.resource, &key.name));
                }
                self.write(key, object.clone());
            }
            Action::Update {
                key,
                subresource,
                object,
            } => {
                assert_eq!(*subresource, Some("finalize"));
                self.write(key, object.clone());
            }
            Action::Patch {
                key,
                subresource,
                patch,
            } => {
                let Some(object) = self.view().object(key).cloned() else {
                    return Err(Status::not_found(&key.resource, &key.name));
                };
                let patch = match patch {
                    Patch::Merge(patch) => patch,
                    Patch::Json(patch) => {
                        self.write(
                            key,
                            coracle_api::patch::json_patch(&object.value(None), patch).unwrap(),
                        );
                        self.done.insert(summary);
                        return Ok(());
                    }
                    Patch::Strategic(_) => panic!("no controller sends a strategic merge patch"),
                };
                let requested = patch["metadata"]["resourceVersion"]
                    .as_str()
                    .and_then(Revision::parse);
                if requested.is_some_and(|requested| requested != object.revision()) {
                    return Err(Status::conflict(
                        &key.resource,
                        &key.name,
                        "the object has been modified",
                    ));
                }
                let patch = match subresource {
                    // A status patch may also write annotations. A null status is left out, because
                    // it would remove the status.
                    Some("status") => {
                        let mut retained =
                            json!({"metadata": {"annotations": patch["metadata"]["annotations"]}});
                        if retained["metadata"]["annotations"].is_null() {
                            retained = json!({});
                        }
                        if !patch["status"].is_null() {
                            retained["status"] = patch["status"].clone();
                        }
                        retained
                    }
                    _ => patch.clone(),
                };
                let value = coracle_api::patch::merge_patch(&object.value(None), &patch).unwrap();
                self.write(key, value);
            }
            Action::Delete {
                key,
                propagation,
                revision,
                ..
            } => {
                let at = self.view().object(key).map(|object| object.revision());
                if revision.is_some() && *revision != at {
                    return Err(Status::conflict(
                        &key.resource,
                        &key.name,
                        "the object has been modified",
                    ));
                }
                self.delete(key, *propagation)?;
            }
            Action::Bind { .. } | Action::Get { .. } | Action::Event(_) => {}
            Action::After { action, .. } => return self.act(action),
        }
        self.done.insert(summary);
        Ok(())
    }

    /// Returns the value at a path, as a string.
    #[track_caller]
    pub(crate) fn field(&self, key: &str, path: &str) -> String {
        let view = self.view();
        let value = view
            .object(&key_of(key))
            .expect("the object is there")
            .value(None);
        let value = path.split('.').fold(&value, |value, field| &value[field]);
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    }

    /// Returns every condition in the form `Type=Status Reason`.
    #[track_caller]
    pub(crate) fn conditions(&self, key: &str) -> String {
        let view = self.view();
        let value = view
            .object(&key_of(key))
            .expect("the object is there")
            .value(None);
        let one = |c: &Value| {
            format!(
                "{}={} {}",
                text(&c["type"]),
                text(&c["status"]),
                text(&c["reason"])
            )
        };
        let mut all: Vec<String> = list(&value["status"]["conditions"])
            .iter()
            .map(one)
            .collect();
        all.sort();
        all.join(", ")
    }

    /// The names of a resource's objects.
    pub(crate) fn names(&self, resource: &GroupResource) -> Vec<String> {
        self.view()
            .list(resource, None)
            .map(|object| object.key().name.to_string())
            .collect()
    }
}

fn gvk(resource: &GroupResource) -> Gvk {
    r::kind_of(resource).unwrap()
}

/// Parses `pod/web` or `pod/ns/web`. For namespaced kinds, the namespace defaults to `default`.
#[track_caller]
pub(crate) fn key_of(text: &str) -> ObjectKey {
    let (kind, name) = text.split_once('/').unwrap();
    let (_, resource, _) = KINDS
        .into_iter()
        .find(|(short, ..)| *short == kind)
        .expect("a kind of the table");
    if Registry::builtin()
        .by_group_resource(&resource)
        .is_some_and(|served| !served.namespaced)
    {
        return ObjectKey::new(resource, "", name);
    }
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    ObjectKey::new(resource, namespace, name)
}

/// Describes an action in one line.
pub(crate) fn describe(action: &Action) -> String {
    let target = action.target();
    let kind = r::kind_of(&target.resource)
        .map_or_else(|| target.resource.to_string(), |gvk| gvk.kind.to_string());
    let name = format!("{kind}/{}", target.name);
    match action {
        Action::Create { .. } => format!("create {name}"),
        Action::Update { subresource, .. } => {
            format!("update {name} {}", subresource.unwrap_or_default())
        }
        Action::Patch {
            subresource,
            patch: Patch::Merge(patch),
            ..
        } => {
            let mut patch = patch.clone();
            if let Some(metadata) = patch["metadata"].as_object_mut() {
                metadata.remove("resourceVersion");
                metadata.remove("uid");
            }
            let shown = if subresource.is_some() {
                patch["status"].clone()
            } else {
                patch
            };
            let mut line = format!("{} {name}", subresource.unwrap_or("patch"));
            for (field, value) in shown.as_object().into_iter().flatten() {
                if *field == "conditions" {
                    let types = value.as_array().into_iter().flatten();
                    let types: Vec<String> = types
                        .map(|c| format!("{}:{}", text(&c["type"]), text(&c["status"])))
                        .collect();
                    write!(line, " conditions={}", types.join(",")).unwrap();
                } else if value.as_object().is_none_or(|map| !map.is_empty()) {
                    write!(line, " {field}={value}").unwrap();
                }
            }
            line
        }
        Action::Patch { .. } => format!("patch {name}"),
        Action::Delete { .. } => format!("delete {name}"),
        Action::Get { path, .. } => format!("get {path}"),
        Action::Bind { node, .. } => format!("bind {name} {node}"),
        Action::Event(event) => format!(
            "event {name} {} {} {}",
            event.event_type, event.reason, event.message
        ),
        Action::After { action, .. } => describe(action),
    }
}

/// Returns an action's verb and object, as in `delete Job/a`, or an Event's reason. The generated
/// suffix of a name is replaced with `*`.
pub(crate) fn summary(action: &Action) -> String {
    if let Action::Event(event) = action {
        return format!("event {}", event.reason);
    }
    let line = describe(action);
    let target = action.target();
    let kind = KINDS
        .into_iter()
        .find(|(_, resource, _)| *resource == target.resource)
        .expect("a kind of the table")
        .2
        .kind;
    let is_generated =
        |(_, end): &(&str, &str)| end.len() >= 5 && end.chars().all(char::is_alphanumeric);
    let name = target
        .name
        .rsplit_once('-')
        .filter(is_generated)
        .map_or_else(
            || target.name.to_string(),
            |(start, _)| format!("{start}-*"),
        );
    format!("{} {kind}/{name}", line.split(' ').next().unwrap())
}

/// Reconciles one key until nothing is left to do, and compares the actions.
#[track_caller]
pub(crate) fn check(
    mut controller: impl Controller,
    key: &str,
    fixture: &str,
    expect: expect_test::Expect,
) -> World {
    let mut world = World::new(fixture);
    run(&mut controller, key, &mut world);
    expect.assert_eq(&world.log);
    world
}

#[track_caller]
pub(crate) fn run(controller: &mut dyn Controller, key: &str, world: &mut World) {
    let key = key_of(key);
    for round in 0..ROUNDS_MAX {
        let view = world.view();
        let outcome = controller.reconcile(
            Context {
                view: &view,
                pods: &PodIndex::of(&view),
                now: world.now,
                refusals: &Refusals::default(),
            },
            &key,
        );
        if outcome.actions.is_empty() {
            assert_ne!(
                outcome.requeue_after,
                Some(Duration::ZERO),
                "the leader would reconcile {key} without a pause"
            );
            return;
        }
        writeln!(world.log, "# round {round}").unwrap();
        for result in world.execute(outcome.actions) {
            assert_eq!(result, Some(Ok(())));
        }
    }
    panic!("no end in sight:\n{}", world.log);
}

/// Runs a set of controllers against a test world, in virtual time.
#[derive(Debug)]
pub(crate) struct Harness {
    pub(crate) world: World,
    pub(crate) manager: Manager,
    seen: Revision,
    /// The number of reconciles that returned actions.
    pub(crate) works: usize,
}

impl Harness {
    pub(crate) fn new(controllers: Vec<Box<dyn Controller>>, fixture: &str) -> Self {
        let world = World::new(fixture);
        let mut manager = Manager::new(controllers);
        manager.resync(&world.view());
        let seen = world.view().revision();
        Self {
            world,
            manager,
            seen,
            works: 0,
        }
    }

    #[track_caller]
    pub(crate) fn apply(&mut self, line: &str) {
        self.world.apply_line(line);
    }

    /// Runs until nothing is due at the current time.
    #[track_caller]
    pub(crate) fn run_until_idle(&mut self) {
        for _ in 0..20_000 {
            self.observe();
            if self
                .manager
                .next_wakeup()
                .is_none_or(|at| at > self.world.now.mono)
            {
                return;
            }
            let view = self.world.view();
            for work in self.manager.next(&view, self.world.now, 64) {
                self.execute(work);
            }
        }
        panic!("no end in sight:\n{}", self.world.log);
    }

    /// Executes a reconcile's actions and reports their results. Reads return no metrics.
    pub(crate) fn execute(&mut self, work: Work) {
        self.works += 1;
        let results = self.world.execute(work.actions);
        for (index, result) in results.iter().enumerate() {
            let refusal = result.clone().and_then(Result::err);
            self.manager.on_response(
                work.id,
                index,
                &refusal.map_or_else(|| Response::json(200, b"{}".as_slice()), Response::from),
            );
        }
        self.observe();
        self.manager.finished(self.world.now, work.id, results);
    }

    /// Advances the clock, stopping at every timer.
    #[track_caller]
    pub(crate) fn advance(&mut self, duration: Duration) {
        let end = self.world.now.after(duration);
        self.run_until_idle();
        while let Some(at) = self.manager.next_wakeup().filter(|at| *at <= end.mono) {
            self.world.now = self
                .world
                .now
                .after(at.saturating_since(self.world.now.mono));
            self.run_until_idle();
        }
        self.world.now = end;
        self.run_until_idle();
    }

    /// Applies the lines of a fixture at once, and lets the controllers react.
    #[track_caller]
    pub(crate) fn change(&mut self, lines: &str) {
        for line in lines.lines() {
            self.apply(line);
        }
        self.advance(Duration::from_millis(10));
    }

    /// Makes new pods ready until the controllers create no more.
    #[track_caller]
    pub(crate) fn roll_out(&mut self) {
        self.change("");
        for _ in 0..ROUNDS_MAX {
            let view = self.world.view();
            let mut pods = view
                .list(&r::PODS, None)
                .map(|pod| format!("pod/{}/{}", pod.key().namespace, pod.key().name));
            let Some(new) = pods.find(|pod| self.world.field(pod, "status.phase") == "null") else {
                return;
            };
            self.change(&format!("{new} ready=true"));
        }
        panic!("the rollout does not end:\n{}", self.world.log);
    }

    /// Formats each object of a resource as one word, and returns the words sorted and without
    /// quotes.
    pub(crate) fn show(&self, resource: &GroupResource, word: impl Fn(&Value) -> String) -> String {
        let mut words: Vec<String> = self
            .world
            .view()
            .list(resource, None)
            .map(|one| word(&one.value(None)))
            .collect();
        words.sort();
        words.join(" ").replace('"', "")
    }

    /// Returns fields of an object's status. Both the field names and the returned values are
    /// separated by spaces.
    #[track_caller]
    pub(crate) fn status(&self, key: &str, fields: &str) -> String {
        fields
            .split(' ')
            .map(|field| self.world.field(key, &format!("status.{field}")))
            .collect::<Vec<_>>()
            .join(" ")
    }

    pub(crate) fn observe(&mut self) {
        let view = self.world.view();
        let mut changes: Vec<Change> = KINDS
            .iter()
            .flat_map(|(_, resource, _)| view.changes_after(resource, self.seen).unwrap())
            .collect();
        changes.sort_by_key(|change| change.revision);
        for change in &changes {
            self.manager.observe(&view, change);
        }
        self.seen = view.revision();
    }

    /// Makes every pod that is not running yet ready, as a node would.
    pub(crate) fn run_pods(&mut self) {
        for name in self.world.names(&r::PODS) {
            if self.world.field(&format!("pod/{name}"), "status.phase") != "Running" {
                self.world
                    .apply_line(&format!("pod/{name} node=n1 ready=true"));
            }
        }
    }
}

/// Returns a JSON value as a string, or an empty string for other types.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of a JSON array, or an empty slice for other types.
pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
