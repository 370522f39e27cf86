//! CustomResourceDefinitions with their controllers: names, deletion, garbage collection.

use coracle_swarm::{Propagation, TestCluster};
use serde_json::json;

fn crd(kind: &str, short_name: &str, served: bool) -> String {
    let plural = format!("{}s", kind.to_lowercase());
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.example.com")},
        "spec": {
            "group": "example.com", "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural, "shortNames": [short_name]},
            "versions": [{"name": "v1", "served": served, "storage": true, "schema": schema}],
        },
    })
    .to_string()
}

fn cluster(members: usize) -> TestCluster {
    let mut c = TestCluster::members(members).nodes(1).seed(1).build();
    let widget = "{apiVersion: example.com/v1, kind: Widget, metadata: {name: a}}";
    c.apply(&format!("{}\n---\n{widget}", crd("Widget", "w", true)));
    c
}

fn reasons(c: &TestCluster, plural: &str) -> Vec<String> {
    let crd = c.get(&format!("crd/{plural}.example.com")).unwrap();
    let conditions = crd["status"]["conditions"].as_array().unwrap();
    conditions
        .iter()
        .map(|condition| condition["reason"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn a_crd_with_a_name_in_use_is_established_once_the_name_is_free() {
    let mut c = cluster(1);
    c.apply(&crd("Wheel", "w", true));
    assert_eq!(reasons(&c, "wheels"), ["ShortNamesConflict", "NotAccepted"]);
    c.apply(&crd("Widget", "wi", true));
    c.run_until(|c| reasons(c, "wheels") == ["NoConflicts", "InitialNamesAccepted"]);
}

#[test]
fn a_crd_is_deleted_after_its_objects_and_their_dependents_follow() {
    let mut c = cluster(3);
    c.apply(r#"widget/held metadata.finalizers=["example.com/hold"]"#);
    let uid = &c.get("widget/a").unwrap()["metadata"]["uid"];
    let owners =
        json!([{"apiVersion": "example.com/v1", "kind": "Widget", "name": "a", "uid": uid}]);
    c.apply(&format!(
        "configmap/owned metadata.ownerReferences={owners}"
    ));
    c.delete("crd/widgets.example.com", Propagation::Background);
    c.run_until(|c| c.get("configmap/owned").is_none());
    assert_eq!(
        (c.list("widgets").len(), &*reasons(&c, "widgets")[2]),
        (1, "InstanceDeletionInProgress")
    );
    c.apply("widget/held metadata.finalizers=[]");
    c.run_until(|c| c.list("crds").is_empty());
    assert!(c.view().registry().by_name("widgets").is_none());
}

#[test]
fn deleting_a_namespace_deletes_its_custom_objects_even_if_no_version_is_served() {
    let mut c = cluster(1);
    c.apply("namespace/shop\nwidget/b namespace=shop");
    c.apply(&crd("Widget", "w", false));
    c.delete("namespace/shop", Propagation::Background);
    c.run_until(|c| c.get("namespace/shop").is_none());
    c.apply(&crd("Widget", "w", true));
    assert_eq!(c.list("widgets").len(), 1);
}

#[test]
fn a_member_serves_and_watches_custom_resources_after_a_restart() {
    let mut c = cluster(1);
    c.follow("widgets", None);
    c.crash_member();
    c.restart_member();
    c.run_until_converged();
    c.apply("widget/a spec.size=2");
    c.run_until_watches_catch_up();
    assert_eq!(c.get("w/a").unwrap()["metadata"]["generation"], 2);
}
