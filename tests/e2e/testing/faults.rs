//! Faults that an administrator injects into a running cluster, as seen by kubectl.

use serde_json::json;

use crate::harness::{Cluster, Embedded, Options};
use crate::tests;

tests! {
    kubectl_sees_injected_faults_in_requests_and_watches: [Kubectl],
    faults_need_the_option_and_the_group_of_masters: [Kubectl],
}

const FAULTS: &str = "/coracle/v1/faults";

fn kubectl_sees_injected_faults_in_requests_and_watches() {
    let cluster = Cluster::with(&Options {
        arguments: &["--nodes", "0", "--allow-faults"],
        memory: true,
        kubeconfig: None,
    });
    let faults = json!([
        {"effect": "lostAnswer", "userAgent": "kubectl", "verb": "create", "resource": "configmaps", "name": "notes"},
        {"effect": "error", "user": "admin", "verb": "delete", "resource": "cm"},
        {"effect": "error", "user": "jane"},
        {"effect": "conflict", "resource": "configmaps"},
        {"effect": "relist", "seconds": 0, "resource": "configmaps", "name": "notes"},
    ]);
    cluster.write("faults.json", &faults.to_string());
    cluster.kubectl(&format!(
        "create --raw {FAULTS} -f {}",
        cluster.path("faults.json").display()
    ));

    cluster.kubectl_fails("create configmap notes");
    cluster.write(
        "notes.json",
        &cluster.kubectl("get configmap notes -o json"),
    );
    let replaced = cluster.kubectl_fails(&format!(
        "replace -f {}",
        cluster.path("notes.json").display()
    ));
    assert!(
        replaced.contains("the object has been modified"),
        "{replaced}"
    );
    let events = cluster.kubectl("get --raw /api/v1/namespaces/default/configmaps?watch=1");
    assert!(
        events.contains(r#""code":410"#) && !events.contains("notes"),
        "{events}"
    );
    assert!(
        cluster
            .kubectl_fails("delete configmap notes")
            .contains("etcdserver: leader changed")
    );

    let listed = cluster.get(FAULTS);
    let happened: Vec<_> = listed["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|rule| &rule["happened"])
        .collect();
    assert_eq!(happened, [1, 1, 0, 1, 1]);
    for (fault, words) in [
        (json!({"effect": "crash"}), "only a test"),
        (json!({"effect": "apiOutage", "seconds": 1}), "only a test"),
        (
            json!({"effect": "error", "resourse": "pods"}),
            "unknown field",
        ),
        (
            json!([{"effect": "error"}, {"effect": "lag"}]),
            "needs seconds",
        ),
    ] {
        let refusal = cluster.http().json("POST", FAULTS, &fault);
        assert!(
            refusal.code == 400 && refusal.text.contains(words),
            "{refusal:?}"
        );
    }
    assert_eq!(cluster.get(FAULTS), listed);
    cluster.kubectl(&format!("delete --raw {FAULTS}"));
    assert_eq!(cluster.get(FAULTS), json!({"items": []}));
}

fn faults_need_the_option_and_the_group_of_masters() {
    let refusal =
        Embedded::without_nodes()
            .http()
            .json("POST", FAULTS, &json!({"effect": "error"}));
    assert!(
        refusal.code == 400 && refusal.text.contains("--allow-faults"),
        "{refusal:?}"
    );

    let cluster = Embedded::with(|builder, _| builder.nodes(0).allow_faults());
    cluster.kubectl("create clusterrolebinding jane --clusterrole cluster-admin --user jane");
    assert!(
        cluster
            .kubectl_fails(&format!("get --raw {FAULTS} --as jane"))
            .contains("system:masters")
    );
}
