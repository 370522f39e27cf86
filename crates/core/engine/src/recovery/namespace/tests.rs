use coracle_api::resources::{
    CONFIG_MAPS, DEPLOYMENTS, KEY_VALUE_RECORDS, KEY_VALUES, PODS, RESOURCE_QUOTAS,
};
use coracle_api::{Attributes, GroupResource, ObjectKey, Registry, Status, canonical_json};
use coracle_base::Timestamp;
use coracle_store::{Entry, Store, StoreOptions, Transaction, Write};
use serde_json::json;

use super::items::{BATCH_ROWS_MAX, Item, ObjectItem, rows_of};
use super::objects::title;
use super::planner::{Draft, Planner};
use super::record::{Failure, Phase, Restore, Subject};
use super::requests::{ChangeRestore, RestoreAction, RestoreRequest};
use super::*;

const NAMESPACE: &str = "shop";

struct Cluster(Store);

impl Cluster {
    fn new() -> Self {
        Self(Store::new(StoreOptions::default()))
    }

    /// Returns whether the store has accepted the transaction.
    fn commit(&mut self, transaction: Transaction) -> bool {
        let entry = Entry {
            time: Timestamp::default(),
            transactions: vec![transaction],
        };
        self.0.apply(1, &entry).remove(0).is_ok()
    }

    fn put(&mut self, key: ObjectKey, body: &Value) {
        let write = Write::Put {
            key,
            body: canonical_json(body).into(),
            attributes: Attributes::new(),
        };
        assert!(self.commit(Transaction {
            writes: vec![write],
            ..Transaction::default()
        }));
    }

    fn put_object(&mut self, object: &ObjectItem) {
        let name = objects::name(&object.value);
        let key = ObjectKey::new(object.resource.clone(), NAMESPACE, name);
        self.put(key, &object.value);
    }

    fn set(&mut self, row: &str, value: u32) {
        let key = ObjectKey::new(KEY_VALUES, NAMESPACE, row);
        self.put(key, &json!({"metadata": {"name": row}, "value": value}));
    }

    fn saved_rows(&self) -> Vec<Item> {
        let ranges = rows_of(&self.0.view(), NAMESPACE);
        ranges.into_iter().map(Item::Rows).collect()
    }

    fn ask(&mut self, id: &str, action: RestoreAction) -> Result<(), Status> {
        let id = id.to_owned();
        let change = ChangeRestore {
            namespace: NAMESPACE.to_owned(),
            request: RestoreRequest { id, action },
            member: "desk".to_owned(),
            quota: 1 << 20,
        };
        if let Some(transaction) = change.transaction(&self.0.view())? {
            assert!(self.commit(transaction));
        }
        Ok(())
    }

    fn begin(&mut self, id: &str, existing: Existing) -> Result<(), Status> {
        let saved_at = String::new();
        let subject = Subject::Namespace { existing, saved_at };
        self.ask(id, RestoreAction::Begin(subject))
    }

    fn restore(&self) -> Restore {
        Restore::find(&self.0.view(), NAMESPACE).unwrap()
    }

    fn enter(&mut self, phase: Phase) {
        let transaction = self.restore().save(&self.0.view(), |it| it.phase = phase);
        assert!(self.commit(transaction));
    }

    fn plan(&mut self, existing: Existing, items: &[Item]) -> Result<Draft, Failure> {
        let id = format!("r{}", self.0.view().revision());
        self.begin(&id, existing).unwrap();
        let items = items.iter().map(|it| json!(it)).collect();
        self.ask(&id, RestoreAction::Add(items)).unwrap();
        Planner::draft(&self.0.view(), &self.restore())
    }
}

fn object(resource: &GroupResource, name: &str, color: &str) -> ObjectItem {
    let registry = Registry::builtin();
    let kind = &registry.by_group_resource(resource).unwrap().gvk;
    let labels = json!({"color": color});
    let metadata = json!({"name": name, "namespace": NAMESPACE, "uid": name, "labels": labels});
    let value = json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": metadata});
    let resource = resource.clone();
    ObjectItem {
        resource,
        value,
        was_held: false,
    }
}

#[test]
fn what_differs_is_a_conflict_and_is_written_only_on_request() {
    let mut cluster = Cluster::new();
    cluster.set("default/carts/ann", 1);
    let mut items = cluster.saved_rows();
    items.push(Item::Object(object(&CONFIG_MAPS, "web", "red")));
    cluster.set("default/carts/ann", 2);
    cluster.put_object(&object(&CONFIG_MAPS, "web", "blue"));

    let refusal = cluster.plan(Existing::Refuse, &items).unwrap_err();
    assert!(matches!(refusal, Failure::Conflicts(names) if names.len() == 2));
    for (existing, replaces) in [(Existing::Keep, false), (Existing::Replace, true)] {
        let plan = cluster.plan(existing, &items).unwrap().plan;
        assert_eq!(plan.conflicts.len(), 2);
        assert_eq!(plan.writes_keys, replaces);
        assert_eq!(plan.objects.len(), usize::from(replaces));
    }
}

#[test]
fn an_object_that_differs_only_in_what_the_cluster_assigns_is_left_alone() {
    let mut cluster = Cluster::new();
    let mut saved = object(&CONFIG_MAPS, "web", "red");
    cluster.put_object(&saved);
    saved.value["metadata"]["uid"] = "another".into();
    let draft = cluster.plan(Existing::Refuse, &[Item::Object(saved)]);
    assert!(draft.unwrap().plan.objects.is_empty());
}

#[test]
fn a_replaced_setting_stops_its_users_and_replaced_data_stops_everything() {
    let mut cluster = Cluster::new();
    let mut user = object(&DEPLOYMENTS, "user", "red");
    user.value["spec"]["envFrom"] = json!([{"configMapRef": {"name": "web"}}]);
    cluster.put_object(&user);
    cluster.put_object(&object(&DEPLOYMENTS, "other", "red"));
    cluster.put_object(&object(&CONFIG_MAPS, "web", "blue"));
    cluster.set("default/carts/ann", 1);
    let mut items = cluster.saved_rows();
    items.push(Item::Object(object(&CONFIG_MAPS, "web", "red")));

    let plan = cluster.plan(Existing::Replace, &items).unwrap().plan;
    assert_eq!(json!(plan.stops), json!(["user"]));
    cluster.set("default/carts/bob", 1);
    let plan = cluster.plan(Existing::Replace, &items).unwrap().plan;
    assert_eq!(json!(plan.stops), json!(["other", "user"]));
}

#[test]
fn an_image_that_another_namespace_runs_is_not_replaced() {
    let mut cluster = Cluster::new();
    let items = [Item::Image(SavedImage {
        name: "web:1".into(),
        digest: "old".into(),
        present: Some("new".into()),
        contents: Contents::Part(0),
    })];
    for (image, obstacles) in [("other:1", 0), ("web:1", 1)] {
        let spec = json!({"containers": [{"image": image}]});
        let pod = json!({"metadata": {"name": "web"}, "spec": spec});
        cluster.put(ObjectKey::new(PODS, "blog", "web"), &pod);
        let draft = cluster.plan(Existing::Replace, &items).unwrap();
        assert_eq!(draft.obstacles.len(), obstacles);
    }
}

#[test]
fn workloads_follow_their_configuration_and_quotas_come_last() {
    let resources = [RESOURCE_QUOTAS, DEPLOYMENTS, CONFIG_MAPS];
    let items = resources.map(|it| Item::Object(object(&it, "web", "red")));
    let steps = Cluster::new().plan(Existing::Refuse, &items).unwrap().steps;
    let titles: Vec<String> = steps.iter().map(|it| title(&it.saved.value)).collect();
    assert_eq!(
        titles,
        ["configmap/web", "deployment/web", "resourcequota/web"]
    );
}

#[test]
fn each_newer_row_of_a_saved_bucket_is_in_exactly_one_range() {
    let mut cluster = Cluster::new();
    let name = |number: usize| format!("default/carts/{number:04}");
    let numbers = 0..=4 * BATCH_ROWS_MAX + 2;
    for odd in numbers.clone().filter(|it| it % 2 == 1) {
        cluster.set(&name(odd), 1);
    }
    let ranges = rows_of(&cluster.0.view(), NAMESPACE);
    assert_eq!(ranges.len(), 3);
    let newer: Vec<String> = numbers.filter(|it| it % 2 == 0).map(name).collect();
    for row in &newer {
        cluster.set(row, 1);
    }
    cluster.set("default/carts2/ann", 1);

    let view = cluster.0.view();
    let changes = ranges.iter().flat_map(|it| it.changes(&view, NAMESPACE));
    assert_eq!(changes.map(|it| it.name).collect::<Vec<_>>(), newer);
}

#[test]
fn the_records_of_the_key_value_store_are_neither_restored_nor_listed() {
    let mut cluster = Cluster::new();
    cluster.set(&format!("{KEY_VALUE_RECORDS}/carts/buckets"), 1);
    assert_eq!(cluster.saved_rows(), []);
    let plan = cluster.plan(Existing::Replace, &[]).unwrap().plan;
    assert_eq!(plan.newer, [""; 0]);
}

#[test]
fn a_restore_gives_way_to_another_only_before_its_start() {
    let mut cluster = Cluster::new();
    cluster.begin("first", Existing::Replace).unwrap();
    cluster.enter(Phase::Uploading);
    cluster.begin("second", Existing::Replace).unwrap();
    for action in [RestoreAction::Start, RestoreAction::Cancel] {
        assert_eq!(cluster.ask("first", action).unwrap_err().code, 409);
    }

    cluster.enter(Phase::Uploading);
    cluster.ask("second", RestoreAction::Start).unwrap();
    cluster.begin("second", Existing::Replace).unwrap();
    let refusal = cluster.begin("third", Existing::Replace).unwrap_err();
    assert_eq!(refusal.code, 409);
    assert_eq!(cluster.restore().phase, Phase::Staging);
    cluster.enter(Phase::Ended);
    cluster.begin("third", Existing::Replace).unwrap();
}

#[test]
fn a_step_that_was_decided_before_a_cancellation_is_rejected() {
    let mut cluster = Cluster::new();
    cluster.begin("first", Existing::Replace).unwrap();
    cluster.enter(Phase::Writing);
    let finish = |it: &mut Restore| it.phase = Phase::Finishing;
    let step = cluster.restore().save(&cluster.0.view(), finish);
    cluster.ask("", RestoreAction::Cancel).unwrap();
    assert!(!cluster.commit(step));
    assert_eq!(cluster.restore().failure, Some(Failure::Canceled));
}

#[test]
fn a_restore_that_can_no_longer_fail_is_not_canceled() {
    let mut cluster = Cluster::new();
    cluster.begin("first", Existing::Replace).unwrap();
    cluster.enter(Phase::Finishing);
    cluster.ask("first", RestoreAction::Cancel).unwrap();
    assert_eq!(cluster.restore().failure, None);
}
