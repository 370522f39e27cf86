//! The types of k8s-openapi as manifests, and in conditions.

use std::time::Duration;

use coracle::{ApplyOutcome, Condition, ErrorKind, Manifest};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};

use crate::support::virtual_time::{deployment, virtual_cluster};

#[tokio::test(start_paused = true)]
async fn apply_and_delete_take_typed_objects() {
    let cluster = virtual_cluster().start().await.unwrap();
    let map = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}, data: {value: '1'}}";
    cluster.apply(map).await.unwrap();
    let mut typed: ConfigMap = kube::Api::default_namespaced(cluster.client())
        .get("a")
        .await
        .unwrap();
    typed.immutable = Some(true);
    assert_eq!(
        cluster.apply(&typed).await.unwrap()[0].outcome,
        ApplyOutcome::Configured
    );
    let shop = "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}";
    let both = Manifest::parse(shop).unwrap().and(&typed).unwrap();
    assert_eq!(cluster.delete(&both).await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_condition_on_the_type_of_another_kind_fails() {
    let cluster = virtual_cluster().start().await.unwrap();
    cluster.apply(deployment("web", 2)).await.unwrap();
    let of_a_pod = Condition::when(|_: &Pod| true);
    let waited = cluster.wait_for("deploy/web", of_a_pod, Duration::from_mins(1));
    assert_eq!(waited.await.unwrap_err().kind(), ErrorKind::Failed);
}

#[tokio::test(start_paused = true)]
async fn the_hooks_that_helm_would_not_run_during_an_installation_are_skipped() {
    let cluster = virtual_cluster().start().await.unwrap();
    let hook = |name: &str, hooks: &str| {
        format!(
            "---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}, annotations: {{helm.sh/hook: '{hooks}'}}}}}}\n"
        )
    };
    let chart = hook("clean", "pre-delete, test") + &hook("migrate", "pre-install,pre-rollback");
    let applied = cluster.apply(chart).await.unwrap();
    let lines: Vec<String> = applied.iter().map(ToString::to_string).collect();
    assert_eq!(
        lines,
        ["configmap/migrate created", "configmap/clean skipped"]
    );
    let maps = kube::Api::<ConfigMap>::default_namespaced(cluster.client());
    assert_eq!(maps.get_opt("clean").await.unwrap(), None);
}
