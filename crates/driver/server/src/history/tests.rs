use coracle_api::resources::DEPLOYMENTS;
use coracle_api::{Attributes, GroupResource};
use coracle_apiserver::ContainerRates;
use coracle_runtime::ContainerId;
use coracle_store::{Entry, Store, StoreOptions, Transaction, Write};
use serde_json::{Value, json};

use super::*;

/// A store and a history. An object's UID is its name.
struct World {
    store: Store,
    history: History,
    now: Timestamp,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            store: Store::new(StoreOptions::default()),
            history: History::default(),
            now: Timestamp::parse("2026-11-22T10:00:00Z").unwrap(),
        };
        world.put(NAMESPACES, "/shop", json!({}));
        world.put(DEPLOYMENTS, "shop/web", json!({}));
        world.sample_after(0, &Sample::default());
        world
    }

    fn write(&mut self, write: Write) {
        let mut entry = Entry::at(self.now);
        entry.transactions.push(Transaction {
            writes: vec![write],
            ..Transaction::default()
        });
        self.store.apply(1, &entry).remove(0).unwrap();
    }

    fn put(&mut self, resource: GroupResource, path: &str, mut value: Value) {
        let (namespace, name) = path.split_once('/').unwrap();
        value["metadata"]["uid"] = name.into();
        value["metadata"]["creationTimestamp"] = self.now.rfc3339().into();
        self.write(Write::Put {
            key: ObjectKey::new(resource, namespace, name),
            body: canonical_json(&value).into(),
            attributes: Attributes::from([("spec.nodeName".into(), "desk".into())]),
        });
    }

    fn add_pod(&mut self, path: &str) {
        let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "web", "controller": true});
        let pod = json!({"metadata": {"ownerReferences": [owner]}, "spec": {"containers": [{"name": "c"}]}});
        self.put(PODS, path, pod);
    }

    fn sample_after(&mut self, minutes: u64, sample: &Sample) {
        self.now = self.now + Duration::from_mins(minutes);
        self.history.record(&self.store.view(), self.now, sample);
    }

    fn series<T>(&self, name: &str, read: impl Fn(&Interval) -> T) -> Vec<T> {
        let view = self.store.view();
        let intervals = self
            .history
            .of(view.by_uid(&name.into()).unwrap(), self.now);
        intervals.unwrap_or_default().iter().map(read).collect()
    }
}

fn served(pod: &str, instance: u32, requests: u64) -> Sample {
    let mut usage = HttpUsage::default();
    usage.outcomes[1] = requests;
    usage.latencies[0] = requests;
    let id = ContainerId {
        pod: pod.into(),
        container: "c".into(),
        instance,
    };
    let counts = Requests {
        node: "desk".into(),
        counted_at: CountedAt::Container(id),
        usage,
    };
    Sample {
        requests: vec![counts],
        ..Sample::default()
    }
}

fn using_a_mebibyte(pods: &[String]) -> Sample {
    let rates = Rates {
        cpu_nanos: 0,
        memory_bytes: 1 << 20,
    };
    let container = |pod: &String| ContainerRates {
        pod: pod.as_str().into(),
        name: "c".into(),
        rates,
    };
    let node = NodeUsage {
        node: "desk".into(),
        at: Timestamp::EPOCH,
        window: Duration::from_secs(10),
        rates,
        containers: pods.iter().map(container).collect(),
    };
    Sample {
        usage: vec![node],
        ..Sample::default()
    }
}

#[test]
fn a_workload_keeps_the_requests_of_restarted_and_replaced_pods_for_a_day() {
    let mut world = World::new();
    world.add_pod("shop/a");
    world.sample_after(1, &served("a", 0, 10));
    world.sample_after(1, &served("a", 0, 15));
    world.sample_after(4, &served("a", 1, 20));
    world.write(Write::Delete {
        key: ObjectKey::new(PODS, "shop", "a"),
    });
    world.add_pod("shop/b");
    world.sample_after(5, &served("b", 0, 7));
    let requests = |interval: &Interval| interval.latencies[0];
    assert_eq!(world.series("web", requests), [15, 20, 7]);
    assert_eq!(
        world.series("web", |interval| interval.millis / 1000),
        [120, 240, 300]
    );
    assert_eq!(world.history.readings.len(), 1);

    // The member sleeps until the first interval is a day old.
    world.sample_after(24 * 60 - 10, &served("b", 0, 9000));
    assert_eq!(world.series("web", requests), [20, 7, 0]);
}

#[test]
fn a_worker_cannot_count_for_a_foreign_pod_or_an_invented_container() {
    let mut world = World::new();
    world.add_pod("shop/a");
    let mut foreign = served("a", 0, 1);
    foreign.requests[0].node = "worker".into();
    world.sample_after(1, &foreign);
    world.put(
        PODS,
        "shop/a",
        json!({"spec": {"containers": [{"name": "other"}]}}),
    );
    world.sample_after(1, &served("a", 0, 1));
    assert!(world.history.readings.is_empty());
}

#[test]
fn a_new_template_and_an_incident_are_marked_and_scaling_is_not() {
    let mut world = World::new();
    world.add_pod("shop/a");
    let sample = using_a_mebibyte(&["a".into()]);
    for (generation, image) in [(1, "old"), (2, "old"), (3, "new"), (4, "old")] {
        let spec = json!({"replicas": generation, "template": {"spec": {"containers": [{"image": image}]}}});
        world.put(
            DEPLOYMENTS,
            "shop/web",
            json!({"metadata": {"generation": generation}, "spec": spec}),
        );
        world.sample_after(5, &sample);
    }
    assert_eq!(
        world.series("web", |it| it.rollout),
        [false, false, true, true]
    );

    let crash = json!({
        "metadata": {"labels": {incident::LABEL: "true"}},
        "involvedObject": {"uid": "web"},
        "related": {"uid": "a"},
        "lastTimestamp": "2026-11-22T10:11:00Z",
    });
    world.put(EVENTS, "shop/incident.1", crash);
    world.sample_after(1, &sample);
    for name in ["web", "a"] {
        assert_eq!(
            world.series(name, |it| it.restart),
            [false, true, false, false]
        );
    }
}

#[test]
fn a_namespace_with_too_many_pods_still_has_its_sum_and_leaves_room_for_others() {
    let mut world = World::new();
    let mut pods: Vec<String> = (0..SERIES_MAX + 50)
        .map(|number| format!("p{number}"))
        .collect();
    for pod in &pods {
        world.add_pod(&format!("shop/{pod}"));
    }
    world.sample_after(1, &using_a_mebibyte(&pods));
    assert_eq!(world.series("web", |it| it.memory_kib), [Some(250 << 10)]);

    world.add_pod("other/late");
    pods.push("late".into());
    world.sample_after(1, &using_a_mebibyte(&pods));
    assert_eq!(world.series("late", |it| it.memory_kib), [Some(1 << 10)]);
    assert_eq!(world.history.pods.rings().count(), SERIES_MAX);
}
