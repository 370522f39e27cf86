//! Autoscalers that read the cluster's own metrics API.

use super::*;

fn autoscaler(api_version: &str, kind: &str) -> String {
    let target = json!({"apiVersion": api_version, "kind": kind, "name": "web"});
    let spec =
        json!({"scaleTargetRef": target, "maxReplicas": 3, "targetCPUUtilizationPercentage": 50});
    json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"}, "spec": spec}).to_string()
}

/// Returns a Deployment without a replica count, whose pods request 100m and use `cpu`.
fn using(cpu: &str) -> String {
    let mut web: Value = serde_json::from_str(&deployment("web", 1)).unwrap();
    web["spec"].as_object_mut().unwrap().remove("replicas");
    web["spec"]["template"]["metadata"]["annotations"] = json!({"kwok.x-k8s.io/usage-cpu": cpu});
    web["spec"]["template"]["spec"]["containers"][0]["resources"] =
        json!({"requests": {"cpu": "100m"}});
    web.to_string()
}

#[tokio::test(start_paused = true)]
async fn a_deployment_grows_under_load_and_shrinks_five_minutes_after_it() {
    let cluster = virtual_cluster().fake_nodes(1).start().await.unwrap();
    cluster
        .apply(&autoscaler("apps/v1", "Deployment"))
        .await
        .unwrap();
    for (cpu, minutes, replicas) in [("400m", 2, 3), ("1m", 4, 3), ("1m", 3, 1)] {
        cluster.apply(&using(cpu)).await.unwrap();
        tokio::time::sleep(Duration::from_mins(minutes)).await;
        let status = read(
            &cluster,
            "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers/web",
        )
        .await["status"]
            .take();
        assert_eq!(pods(&cluster).await.len(), replicas, "{status:#}");
        assert_eq!(
            status["currentMetrics"][0]["resource"]["current"]["averageValue"], cpu,
            "{status:#}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_custom_resource_is_scaled_through_its_own_paths() {
    let cluster = virtual_cluster().fake_nodes(1).start().await.unwrap();
    let scale = json!({"specReplicasPath": ".spec.boats", "statusReplicasPath": ".status.boats", "labelSelectorPath": ".spec.crew"});
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "fleets.example.com"},
        "spec": {
            "group": "example.com", "scope": "Namespaced", "names": {"plural": "fleets", "kind": "Fleet"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"scale": scale}}],
        },
    });
    let fleet = json!({"apiVersion": "example.com/v1", "kind": "Fleet", "metadata": {"name": "web"}, "spec": {"boats": 1, "crew": "app=web"}});
    for manifest in [
        definition.to_string(),
        fleet.to_string(),
        using("90m"),
        autoscaler("example.com/v1", "Fleet"),
    ] {
        cluster.apply(&manifest).await.unwrap();
    }
    cluster
        .wait_for("hpa/web", "ScalingActive", Duration::from_mins(2))
        .await
        .unwrap();
    assert_eq!(
        read(
            &cluster,
            "/apis/example.com/v1/namespaces/default/fleets/web"
        )
        .await["spec"]["boats"],
        2
    );
}
