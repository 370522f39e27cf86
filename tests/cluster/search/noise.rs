//! What correct controllers do that could pass for a bug.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use coracle::testing::{Effect, Search};
use coracle_member_handle::clock::Clock;
use futures_util::StreamExt as _;
use k8s_openapi::api::core::v1::{ConfigMap, PodTemplate};
use k8s_openapi::api::rbac::v1::Role;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{Config, watcher};
use kube::{Api, Client, ResourceExt as _};
use serde_json::{Value, json};

use super::{INPUT, apply_key, ownerless_key, patch, reconciler, search, without_steps};

#[track_caller]
fn survives_errors(search: Search) {
    let search = search.filter(|fault| fault.effect() == Effect::Error);
    let summary = search.second_faults(0).run().unwrap();
    assert!(summary.runs > summary.void, "{summary}");
}

#[test]
fn a_stored_resource_version_may_differ() {
    const CHANGED: &str = "{apiVersion: v1, kind: ConfigMap,
        metadata: {name: a, labels: {input: 'yes'}}, data: {size: large}}";
    async fn reconcile(map: Arc<ConfigMap>, client: Client) -> kube::Result<()> {
        // Each retry writes another log, which shifts all later versions.
        let mut log = ConfigMap::default();
        log.metadata.generate_name = Some("log-".into());
        let maps = Api::<ConfigMap>::default_namespaced(client.clone());
        maps.create(&PostParams::default(), &log).await?;
        let annotations = json!({"source-version": map.resource_version()});
        apply_key(client, json!({"metadata": {"annotations": annotations}})).await
    }
    survives_errors(search(reconcile).apply(CHANGED).ignore("configmaps"));
}

#[test]
fn the_order_of_a_hash_map_may_differ() {
    async fn apply_role(client: Client, verbs: [&'static str; 3]) -> kube::Result<()> {
        let role = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "Role",
            "metadata": {"name": "reader", "annotations": {"verbs": verbs.join(",")}},
            "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": verbs}],
        });
        Api::<Role>::default_namespaced(client)
            .patch("reader", &PatchParams::apply("test"), &Patch::Apply(role))
            .await
            .map(drop)
    }
    static STARTS: AtomicUsize = AtomicUsize::new(0);
    let controller = |client: Client| {
        let start = STARTS.fetch_add(1, Ordering::Relaxed);
        reconciler(client, move |_, client| {
            // The first three runs, which have no faults, happen to agree on the order.
            let mut verbs = ["get", "list", "watch"];
            verbs.rotate_left(start / 3 % 3);
            apply_role(client, verbs)
        })
    };
    survives_errors(without_steps(controller).apply(INPUT));
}

/// Searches a controller that makes a pod template from two words, and swaps them when it retries.
fn swapping(template: fn(&str, &str) -> Value) -> Search {
    let controller = move |client: Client| {
        let attempts = AtomicUsize::new(0);
        reconciler(client, move |_, client| {
            let template = match attempts.fetch_add(1, Ordering::Relaxed) {
                0 => template("a", "b"),
                _ => template("b", "a"),
            };
            let object = json!({
                "apiVersion": "v1",
                "kind": "PodTemplate",
                "metadata": {"name": "web"},
                "template": template,
            });
            async move {
                Api::<PodTemplate>::default_namespaced(client)
                    .patch("web", &PatchParams::apply("test"), &Patch::Apply(object))
                    .await
                    .map(drop)
            }
        })
    };
    without_steps(controller).apply(INPUT)
}

#[test]
fn an_order_that_only_a_fault_changes_is_a_bug() {
    let search = swapping(|first, second| {
        let ini = format!("[read]\nhost={first}\n[write]\nhost={second}\n");
        json!({
            "metadata": {"annotations": {"ini": ini}},
            "spec": {"containers": [{"name": "web", "image": "web"}]},
        })
    });
    let report = search.run().unwrap_err().to_string();
    assert!(report.contains("annotations.ini is"), "{report}");

    let search = swapping(|first, second| {
        json!({"spec": {
            "initContainers": [{"name": first, "image": "web"}, {"name": second, "image": "web"}],
            "containers": [{"name": "web", "image": "web", "args": [first, second]}],
        }})
    });
    let report = search.run().unwrap_err().to_string();
    for words in [
        r#"args[0] is "b""#,
        r#"initContainers[*].name is ["b", "a"]"#,
    ] {
        assert!(report.contains(words), "{report}");
    }
}

#[test]
fn the_order_may_differ_where_the_schema_has_a_set_or_a_map() {
    survives_errors(swapping(|first, second| {
        json!({
            "metadata": {"finalizers": [format!("x.io/{first}"), format!("x.io/{second}")]},
            "spec": {
                "containers": [{"name": "web", "image": "web"}],
                "volumes": [{"name": first}, {"name": second}],
            },
        })
    }));
}

#[test]
fn a_shared_object_whose_entry_is_removed_is_not_left_behind() {
    async fn controller(client: Client) {
        let maps = Api::<ConfigMap>::all(client.clone());
        let events = watcher(maps.clone(), Config::default().labels("input"));
        let mut changes = events.touched_objects().boxed();
        let selected = ListParams::default().labels("input");
        while changes.next().await.is_some() {
            let mut entries = BTreeMap::new();
            for input in maps.list(&selected).await.unwrap().items {
                entries.insert(input.name_any(), "present");
            }
            let shared = json!({"metadata": {"annotations": entries}});
            apply_key(client.clone(), shared).await.unwrap();
        }
    }
    let search = without_steps(controller).apply(INPUT).delete(INPUT);
    search.replay("[]").run().unwrap();
}

#[test]
fn a_report_names_the_machines_clock_if_the_controller_reads_it() {
    async fn drops_an_error(map: Arc<ConfigMap>, client: Client) -> kube::Result<()> {
        let _ = ownerless_key(map, client).await;
        Ok(())
    }
    async fn also_stores_the_time(map: Arc<ConfigMap>, client: Client) -> kube::Result<()> {
        if map.data.is_some() {
            return Ok(());
        }
        let now = Clock::system().now().wall.rfc3339();
        patch(client.clone(), &map, json!({"data": {"since": now}})).await?;
        drops_an_error(map, client).await
    }
    let report = |search: Search| search.run().unwrap_err().to_string();
    let with_clock = report(search(also_stores_the_time));
    assert!(
        with_clock.contains("ConfigMap a holds the machine's time"),
        "{with_clock}"
    );
    let without_clock = report(search(drops_an_error));
    assert!(!without_clock.contains("machine's time"), "{without_clock}");
}
