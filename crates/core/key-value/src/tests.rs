//! Tests of key-value calls against a standalone store.

use coracle_base::Timestamp;
use coracle_store::{Applied, Entry, Refused, Store, StoreOptions};
use serde_json::Value;

use super::*;

fn put(key: ObjectKey, mut body: Value, attributes: &[(&str, &str)]) -> Transaction {
    body["metadata"]["name"] = key.name.to_string().into();
    let attributes = attributes
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect();
    let put = Write::Put {
        key,
        body: canonical_json(&body).into(),
        attributes,
    };
    Transaction {
        writes: vec![put],
        ..Transaction::default()
    }
}

/// Creates the namespace `shop`, the ServiceAccount `till`, and a pod that runs as that account.
fn shop() -> Vec<Transaction> {
    vec![
        put(
            ObjectKey::new(NAMESPACES, "", "shop"),
            json!({"metadata": {"uid": "shop"}}),
            &[],
        ),
        put(
            ObjectKey::new(SERVICE_ACCOUNTS, "shop", "till"),
            json!({"metadata": {"uid": "till"}}),
            &[],
        ),
        put(
            ObjectKey::new(PODS, "shop", "till-0"),
            json!({"metadata": {"uid": "pod"}}),
            &[("spec.serviceAccountName", "till")],
        ),
    ]
}

struct World {
    store: Store,
    options: ServerOptions,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            store: Store::new(StoreOptions::default()),
            options: ServerOptions::default(),
        };
        for transaction in shop() {
            world.apply(transaction).unwrap();
        }
        world
    }

    fn apply(&mut self, transaction: Transaction) -> Result<Applied, Refused> {
        let entry = Entry {
            transactions: vec![transaction],
            ..Entry::at(Timestamp::EPOCH)
        };
        self.store.apply(1, &entry).pop().unwrap()
    }

    fn bucket(&self, name: &str) -> Result<Bucket, KeyValueError> {
        Bucket::of_pod(&self.store.view(), &"pod".into(), name)
    }

    fn prepare(&self, call: &KeyValueCall) -> Result<Prepared, KeyValueError> {
        self.bucket("stock")?
            .prepare(&self.options, &self.store.view(), call, Rows::default())
    }

    /// Prepares a call and applies its write.
    fn call(&mut self, call: &KeyValueCall) -> Result<KeyValueResponse, KeyValueError> {
        match self.prepare(call)? {
            Prepared::Response(response) => Ok(response),
            Prepared::Write {
                transaction,
                response,
                ..
            } => {
                self.apply(transaction).unwrap();
                Ok(response)
            }
        }
    }

    fn set(&mut self, key: &str, value: &[u8]) -> Result<KeyValueResponse, KeyValueError> {
        self.call(&KeyValueCall::Set(vec![(
            key.to_owned(),
            Bytes::copy_from_slice(value),
        )]))
    }

    fn get(&mut self, key: &str) -> Option<Bytes> {
        let Ok(KeyValueResponse::Values(mut values)) =
            self.call(&KeyValueCall::Get(vec![key.to_owned()]))
        else {
            panic!("values are answered")
        };
        values.pop().unwrap()
    }

    fn increment(&mut self, key: &str, delta: i64) -> Result<KeyValueResponse, KeyValueError> {
        self.call(&KeyValueCall::Increment {
            key: key.to_owned(),
            delta,
        })
    }

    /// Lists all keys page by page, and returns them with the number of pages.
    fn keys(&mut self) -> (Vec<String>, usize) {
        let mut all = Vec::new();
        let mut after = None;
        let mut pages = 0;
        loop {
            let Ok(KeyValueResponse::Keys { keys, next }) =
                self.call(&KeyValueCall::Keys { after })
            else {
                panic!("keys are answered")
            };
            all.extend(keys);
            pages += 1;
            after = next;
            if after.is_none() {
                all.sort();
                return (all, pages);
            }
        }
    }
}

fn large(bytes: usize) -> Vec<u8> {
    vec![0; bytes]
}

#[track_caller]
fn error_message(result: Result<KeyValueResponse, KeyValueError>) -> String {
    result.unwrap_err().to_string()
}

#[test]
fn rows_count_towards_the_quota_of_their_namespace() {
    let mut world = World::new();
    world.options.max_namespace_bytes = VALUE_BYTES_MAX;
    world.set("large", &large(VALUE_BYTES_MAX)).unwrap();
    assert!(error_message(world.set("next", b"v")).contains("exceeded quota: the namespace shop"));
    world.set("large", b"smaller").unwrap();
    world.set("next", b"v").unwrap();
}

#[test]
fn any_key_and_value_round_trip() {
    let mut world = World::new();
    assert_eq!(world.get("a/b c"), None);
    world.set("a/b c", &[0, 255, b'"']).unwrap();
    assert_eq!(
        world.get("a/b c"),
        Some(Bytes::from_static(&[0, 255, b'"']))
    );
    world.set("a/b c", b"").unwrap();
    assert_eq!(world.get("a/b c"), Some(Bytes::new()));
    world
        .call(&KeyValueCall::Delete(vec![
            "a/b c".into(),
            "never".into(),
            "never".into(),
        ]))
        .unwrap();
    assert_eq!(world.get("a/b c"), None);
}

#[test]
fn a_batch_is_atomic_and_the_last_duplicate_key_wins() {
    let mut world = World::new();
    let pairs = [("a", "1"), ("b", "2"), ("a", "3")]
        .map(|(key, value)| (key.to_owned(), Bytes::from(value)));
    world.call(&KeyValueCall::Set(pairs.into())).unwrap();
    assert_eq!(
        (world.get("a"), world.get("b")),
        (Some("3".into()), Some("2".into()))
    );
    let values = world.call(&KeyValueCall::Get(vec!["b".into(), "c".into(), "a".into()]));
    assert_eq!(
        values,
        Ok(KeyValueResponse::Values(vec![
            Some("2".into()),
            None,
            Some("3".into())
        ]))
    );
}

#[test]
fn an_increment_is_conditional_on_the_value_it_read() {
    let mut world = World::new();
    assert_eq!(world.increment("n", 5), Ok(KeyValueResponse::Number(5)));
    assert_eq!(world.increment("n", 2), Ok(KeyValueResponse::Number(7)));
    assert_eq!(world.get("n"), Some("7".into()));
    let prepared = world.prepare(&KeyValueCall::Increment {
        key: "n".into(),
        delta: 1,
    });
    let Ok(Prepared::Write { transaction, .. }) = prepared else {
        panic!("it is a write")
    };
    world.increment("n", 1).unwrap();
    assert!(
        world.apply(transaction).unwrap_err().is_conflict(),
        "another one came first"
    );
    world.set("n", b"many").unwrap();
    assert!(error_message(world.increment("n", 1)).contains("is not a number"));
    world.set("n", u64::MAX.to_string().as_bytes()).unwrap();
    assert!(error_message(world.increment("n", 1)).contains("overflow"));
}

#[test]
fn buckets_and_accounts_do_not_see_each_other() {
    let mut world = World::new();
    world.set("a", b"1").unwrap();
    let view = world.store.view();
    let other = world.bucket("stock2").unwrap();
    let get = KeyValueCall::Get(vec!["a".into()]);
    let nothing = Ok(Prepared::Response(KeyValueResponse::Values(vec![None])));
    assert_eq!(
        other.prepare(&world.options, &view, &get, Rows::default()),
        nothing
    );
    for account in ["til", "till2"] {
        let other = Bucket {
            namespace: "shop".into(),
            account: account.into(),
            name: "stock".into(),
            is_implied: false,
        };
        assert_eq!(
            other.prepare(&world.options, &view, &get, Rows::default()),
            nothing
        );
    }
    assert_eq!(world.bucket(""), world.bucket("default"));
}

#[test]
fn a_bucket_needs_a_plain_name_and_an_existing_pod() {
    let mut world = World::new();
    for name in ["a/b", "ä", &"x".repeat(64)] {
        assert_eq!(
            world.bucket(name),
            Err(KeyValueError::NoSuchStore),
            "{name}"
        );
    }
    assert_eq!(
        Bucket::of_pod(&world.store.view(), &"till".into(), "a"),
        Err(KeyValueError::AccessDenied)
    );
    world
        .apply(Transaction {
            writes: vec![Write::Delete {
                key: ObjectKey::new(SERVICE_ACCOUNTS, "shop", "till"),
            }],
            ..Transaction::default()
        })
        .unwrap();
    assert_eq!(world.bucket("a"), Err(KeyValueError::AccessDenied));
}

#[test]
fn keys_and_values_have_size_limits() {
    let mut world = World::new();
    assert!(error_message(world.set("", b"")).contains("1 to 256 bytes"));
    assert!(error_message(world.set(&"k".repeat(KEY_BYTES_MAX + 1), b"")).contains("not 257"));
    world
        .set(&"k".repeat(KEY_BYTES_MAX), &large(VALUE_BYTES_MAX))
        .unwrap();
    assert!(error_message(world.set("v", &large(VALUE_BYTES_MAX + 1))).contains("not 65537"));
    let many: Vec<String> = (0..=BATCH_KEYS_MAX).map(|key| key.to_string()).collect();
    assert!(
        error_message(world.call(&KeyValueCall::Get(many.clone()))).contains("at most 1000 keys")
    );
    assert!(error_message(world.call(&KeyValueCall::Delete(many))).contains("at most 1000 keys"));
    let pairs = (0..17).map(|key| (key.to_string(), large(VALUE_BYTES_MAX).into()));
    assert!(
        error_message(world.call(&KeyValueCall::Set(pairs.collect()))).contains("1048576 bytes")
    );
}

#[test]
fn an_account_has_a_key_limit() {
    let mut world = World::new();
    let pairs = |from: usize, to: usize| {
        (from..to)
            .map(|key| (key.to_string(), Bytes::from("v")))
            .collect()
    };
    for thousand in 0..4 {
        world
            .call(&KeyValueCall::Set(pairs(
                thousand * 1000,
                (thousand + 1) * 1000,
            )))
            .unwrap();
    }
    world
        .call(&KeyValueCall::Set(pairs(4000, ACCOUNT_KEYS_MAX)))
        .unwrap();
    assert!(
        error_message(world.set("one more", b"v"))
            .contains("ServiceAccount shop/till has reached its limit of keys: 4096")
    );
    world.set("7", b"w").unwrap();
    let (keys, pages) = world.keys();
    assert_eq!((keys.len(), pages), (ACCOUNT_KEYS_MAX, 5));
    world.call(&KeyValueCall::Delete(vec!["7".into()])).unwrap();
    world.set("one more", b"v").unwrap();
}

#[test]
fn an_account_has_a_byte_limit_that_counts_writes_in_flight() {
    let mut world = World::new();
    let mut stored = 0;
    while world
        .set(&stored.to_string(), &large(VALUE_BYTES_MAX))
        .is_ok()
    {
        stored += 1;
    }
    assert_eq!(stored, 95, "64 KiB take four thirds of that in base64");
    assert!(
        error_message(world.set("x", &large(VALUE_BYTES_MAX)))
            .contains("has reached its storage limit")
    );
    let set = KeyValueCall::Set(vec![("small".into(), "v".into())]);
    let reserved = Rows {
        count: 0,
        bytes: 2 * VALUE_BYTES_MAX,
    };
    let bucket = world.bucket("stock").unwrap();
    assert!(
        bucket
            .prepare(&world.options, &world.store.view(), &set, reserved)
            .is_err()
    );
    assert!(
        bucket
            .prepare(&world.options, &world.store.view(), &set, Rows::default())
            .is_ok()
    );
    world.set("0", b"").unwrap();
    world.set("x", b"there is room again").unwrap();
}

#[test]
fn nothing_is_written_into_a_terminating_namespace() {
    let mut world = World::new();
    let set = KeyValueCall::Set(vec![("a".into(), "1".into())]);
    let Ok(Prepared::Write { transaction, .. }) = world.prepare(&set) else {
        panic!("it is a write")
    };
    world.apply(terminating()).unwrap();
    assert!(matches!(
        world.apply(transaction),
        Err(Refused::Terminating(_))
    ));
}

#[test]
fn rows_are_in_snapshots() {
    let mut world = World::new();
    world.set("a", b"1").unwrap();
    world.store = Store::restore(StoreOptions::default(), &world.store.view().snapshot()).unwrap();
    assert_eq!(world.get("a"), Some("1".into()));
}

fn terminating() -> Transaction {
    let meta = json!({"metadata": {"uid": "shop", "deletionTimestamp": "2026-11-22T10:00:00Z"}});
    put(ObjectKey::new(NAMESPACES, "", "shop"), meta, &[])
}

#[test]
fn a_swap_writes_only_over_the_value_that_it_expects() {
    let mut world = World::new();
    let swap = |expected: Option<&'static str>, value: &'static str| KeyValueCall::Swap {
        key: "k".into(),
        expected: expected.map(Bytes::from),
        value: value.into(),
    };
    assert_eq!(
        world.call(&swap(Some(""), "a")),
        Ok(KeyValueResponse::Values(vec![None]))
    );
    assert_eq!(world.call(&swap(None, "a")), Ok(KeyValueResponse::Done));
    assert_eq!(
        world.call(&swap(None, "b")),
        Ok(KeyValueResponse::Values(vec![Some("a".into())]))
    );
    let Ok(Prepared::Write { transaction, .. }) = world.prepare(&swap(Some("a"), "b")) else {
        panic!("it is a write")
    };
    world.set("k", b"c").unwrap();
    assert!(
        world.apply(transaction).unwrap_err().is_conflict(),
        "another one came first"
    );
}

#[test]
fn a_workload_under_the_default_account_has_a_scope_of_its_own_unless_its_pod_names_one() {
    let mut world = World::new();
    let owned = |kind: &str, name: &str| json!([{"apiVersion": "v1", "kind": kind, "name": name, "uid": name, "controller": true}]);
    let job =
        json!({"metadata": {"uid": "nightly-7", "ownerReferences": owned("CronJob", "nightly")}});
    world
        .apply(put(
            ObjectKey::new(coracle_api::resources::JOBS, "shop", "nightly-7"),
            job,
            &[],
        ))
        .unwrap();
    for (account, owners, chosen, scope) in [
        (
            "default",
            owned("ReplicaSet", "web-5d4"),
            None,
            "deployment.web",
        ),
        (
            "default",
            owned("ReplicaSet", "web"),
            None,
            "replicaset.web",
        ),
        (
            "default",
            owned("Job", "nightly-7"),
            None,
            "cronjob.nightly",
        ),
        ("default", owned("Odd", "a/b:*"), None, "odd.a-b--"),
        ("default", json!([]), None, ""),
        ("default", owned("StatefulSet", "db"), Some(""), ""),
        ("till", owned("StatefulSet", "db"), None, ""),
        ("till", json!([]), Some("carts"), "carts"),
    ] {
        let key = ObjectKey::new(PODS, "shop", "p");
        let labels = json!({"pod-template-hash": "5d4"});
        let annotations = json!({"coracle.dev/key-value-scope": chosen});
        let pod = json!({"metadata": {"uid": "p", "labels": labels, "annotations": annotations, "ownerReferences": owners}});
        world
            .apply(put(
                key.clone(),
                pod,
                &[("spec.serviceAccountName", account)],
            ))
            .unwrap();
        let view = world.store.view();
        assert_eq!(
            scope_of(&view, view.object(&key).unwrap()),
            scope,
            "{account} {owners}"
        );
    }
}

#[test]
fn a_full_name_leads_to_the_bucket_of_a_scope_and_to_no_other_account() {
    let bucket = World::new().bucket("stock").unwrap();
    assert_eq!(Bucket::named("shop", "till", "stock"), Some(bucket.clone()));
    assert_eq!(
        Bucket::named("shop", "till", "carts:stock"),
        Some(bucket.in_scope("carts"))
    );
    for (account, name) in [
        ("till", ""),
        ("till", ":a"),
        ("till", "a:"),
        ("till", "a:b:c"),
        ("", "a"),
        ("a/b", "c"),
    ] {
        assert_eq!(
            Bucket::named("shop", account, name),
            None,
            "{account} {name}"
        );
    }
}

#[test]
fn a_workload_with_a_new_service_account_does_not_start_on_an_empty_bucket() {
    use coracle_api::resources::{DEPLOYMENTS, REPLICA_SETS};

    let mut world = World::new();
    let template = |account: &str| json!({"template": {"spec": {"serviceAccountName": account}}});
    let web = ObjectKey::new(DEPLOYMENTS, "shop", "web");
    let body = json!({"metadata": {"uid": "web"}, "spec": template("new")});
    world.apply(put(web, body, &[])).unwrap();
    for account in ["old", "new"] {
        let owners = json!([{"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "web", "controller": true}]);
        let body = json!({"metadata": {"uid": account, "ownerReferences": owners}, "spec": template(account)});
        let key = ObjectKey::new(REPLICA_SETS, "shop", account);
        world.apply(put(key, body, &[])).unwrap();
    }
    let bucket = |account: &str, name: &str| Bucket::named("shop", account, name).unwrap();
    let fill = |world: &mut World, bucket: Bucket| {
        let transaction = Transaction {
            writes: vec![bucket.put("key", b"value")],
            ..Transaction::default()
        };
        world.apply(transaction).unwrap();
    };
    let open = |world: &World, account: &str, name: &str| {
        let owner = Owner {
            workload: Some("deployment.web".into()),
            ..Owner::named(account, "")
        };
        bucket(account, name).check_may_open(&world.store.view(), &owner)
    };

    for (account, full_name, name) in [
        ("old", "carts", "carts"),
        ("default", "deployment.web:stock", "stock"),
    ] {
        open(&world, "new", name).unwrap();
        fill(&mut world, bucket(account, full_name));
        let refusal = format!("{:?}", open(&world, "new", name).unwrap_err());
        let source = format!("kv list {full_name} -n shop --service-account {account}`");
        assert!(refusal.contains(&source), "{refusal}");
        fill(&mut world, bucket("new", name));
        open(&world, "new", name).unwrap();
    }

    // A pod of the old revision keeps working during the rollout.
    fill(&mut world, bucket("new", "orders"));
    open(&world, "old", "orders").unwrap();
}

/// A pod of the ServiceAccount `default` with the bucket `carts`.
struct Shopper(Owner);

impl Shopper {
    fn implied(name: &str) -> Self {
        let workload = format!("deployment.{name}");
        Self(Owner {
            is_chosen: false,
            workload: Some(workload.clone()),
            ..Owner::named("default", &workload)
        })
    }

    fn prepare(&self, world: &World, call: &KeyValueCall) -> Result<Prepared, KeyValueError> {
        let view = world.store.view();
        let bucket = Bucket::named("shop", &self.0.account, "carts").unwrap();
        let bucket = bucket.of_owner(&self.0);
        bucket.check_may_open(&view, &self.0)?;
        bucket.prepare(&world.options, &view, call, Rows::default())
    }

    fn transaction(&self, world: &World, call: &KeyValueCall) -> Transaction {
        match self.prepare(world, call).unwrap() {
            Prepared::Write { transaction, .. } => transaction,
            Prepared::Response(response) => panic!("{response:?} is no write"),
        }
    }

    fn write(&self, world: &mut World, call: &KeyValueCall) {
        world.apply(self.transaction(world, call)).unwrap();
    }

    fn refusal(&self, world: &World) -> Option<String> {
        let opened = self.prepare(world, &KeyValueCall::Open);
        opened.err().map(|error| error.to_string())
    }
}

fn add_cart() -> KeyValueCall {
    KeyValueCall::Set(vec![("cart".into(), Bytes::new())])
}

fn remove_cart() -> KeyValueCall {
    KeyValueCall::Delete(vec!["cart".into()])
}

#[test]
fn only_a_pod_that_asks_for_it_gets_a_second_bucket_of_a_name() {
    let mut world = World::new();
    world.set("other", b"label").unwrap();
    Shopper(Owner::named("plugin-filter", "")).write(&mut world, &add_cart());
    Shopper::implied("web").write(&mut world, &add_cart());

    let refusal = Shopper::implied("canary").refusal(&world).unwrap();
    for scope in ["deployment.web", "deployment.canary"] {
        let line = format!("`coracle.dev/key-value-scope: {scope}`");
        assert!(refusal.contains(&line), "{refusal}");
    }

    Shopper(Owner::named("till", "")).write(&mut world, &add_cart());
    let refusal = Shopper::implied("canary").refusal(&world).unwrap();
    assert!(refusal.contains("`serviceAccountName: till`"), "{refusal}");

    Shopper(Owner::named("default", "deployment.canary")).write(&mut world, &add_cart());
    assert_eq!(Shopper::implied("canary").refusal(&world), None);
}

#[test]
fn of_two_first_writes_to_different_buckets_only_one_commits() {
    let mut world = World::new();
    let late = Shopper::implied("canary").transaction(&world, &add_cart());
    Shopper::implied("web").write(&mut world, &add_cart());
    assert!(world.apply(late).unwrap_err().is_conflict());
}

#[test]
fn of_two_first_databases_from_one_view_only_one_commits() {
    let mut world = World::new();
    // The second round finds the record of the first.
    for _ in 0..2 {
        let record = record_first_database(&world.store.view(), "shop");
        world.apply(record.clone()).unwrap();
        assert!(world.apply(record).unwrap_err().is_conflict());
    }
    assert!(buckets(&world.store.view(), "shop").is_empty());
}

#[test]
fn a_workload_that_deletes_its_last_key_keeps_its_bucket() {
    let mut world = World::new();
    // An earlier version gave each workload a bucket.
    for name in ["web", "queue"] {
        Shopper(Owner::named("default", &format!("deployment.{name}")))
            .write(&mut world, &add_cart());
    }
    let queue = Shopper::implied("queue");
    queue.write(&mut world, &remove_cart());
    assert_eq!(queue.refusal(&world), None);
    let view = world.store.view();
    assert!(
        buckets(&view, "shop")
            .into_keys()
            .eq([("default", "deployment.web:carts")])
    );

    // A newcomer that finds no keys at all may be the successor of any of them.
    Shopper::implied("web").write(&mut world, &remove_cart());
    Shopper::implied("canary").write(&mut world, &add_cart());
    assert!(queue.refusal(&world).is_some());
}

#[test]
fn the_programs_of_commands_and_compose_files_have_chosen_their_data() {
    let mut world = World::new();
    for (manager, app, is_chosen) in [
        ("coracle-run", "web", true),
        ("coracle-dev", "web", true),
        ("coracle-compose", "", true),
        ("coracle-run", "original", false),
        ("Helm", "web", false),
    ] {
        let key = ObjectKey::new(PODS, "shop", "p");
        let labels = json!({"pod-template-hash": "5d4", "app": app, "app.kubernetes.io/managed-by": manager});
        let owners = json!([{"apiVersion": "v1", "kind": "ReplicaSet", "name": "web-5d4", "uid": "set", "controller": true}]);
        let pod = json!({"metadata": {"uid": "p", "labels": labels, "ownerReferences": owners}});
        world.apply(put(key.clone(), pod, &[])).unwrap();
        let view = world.store.view();
        let owner = Owner::of_pod(&view, view.object(&key).unwrap());
        assert_eq!(owner.scope, "deployment.web");
        assert_eq!(owner.is_chosen, is_chosen, "{manager} {app}");
    }
}
