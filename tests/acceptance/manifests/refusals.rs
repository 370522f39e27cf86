//! Manifests with an object that the API server rejects until another object in the file is
//! written.

use coracle::testing::WebhookScript;

use super::*;

const WEBHOOK: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: boats}
webhooks:
- name: boats.example.com
  clientConfig: {service: {namespace: shop, name: operator}}
  rules: [{apiGroups: [example.com], apiVersions: ['*'], operations: ['*'], resources: [boats]}]
  sideEffects: None
  admissionReviewVersions: [v1]
";
const OPERATOR: &str = "{apiVersion: v1, kind: Service, metadata: {name: operator, namespace: shop}, spec: {ports: [{port: 443}]}}";
const ARK: &str = "/apis/example.com/v1/namespaces/shop/boats/ark";

#[tokio::test(start_paused = true)]
async fn an_object_whose_webhook_is_down_does_not_hold_back_the_service_of_the_webhook() {
    let cluster = cluster().await;
    let operator = file(&[SHOP, CRD, WEBHOOK, BOAT, OPERATOR]);
    // In the second round the webhook is already stored, so the dry run fails too.
    for _ in 0..2 {
        let (code, text) = post(&cluster, "apply", &operator).await;
        assert!(
            code == 500 && text.contains("boat.example.com/ark refused"),
            "{text}"
        );
        assert!(text.contains("service/operator created"), "{text}");
        cluster.delete(OPERATOR).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn one_post_repairs_a_webhook_and_another_deletes_the_objects_behind_a_broken_one() {
    let cluster = cluster().await;
    cluster.apply(file(&[SHOP, CRD, WEBHOOK])).await.unwrap();
    let repaired = WEBHOOK.replace("sideEffects", "failurePolicy: Ignore\n  sideEffects");
    let (code, text) = post(&cluster, "apply", &file(&[BOAT, &repaired])).await;
    assert!(
        code == 200 && text.starts_with("boat.example.com/ark created\n"),
        "{text}"
    );

    cluster.apply(WEBHOOK).await.unwrap();
    let (code, text) = post(&cluster, "delete", &file(&[WEBHOOK, BOAT])).await;
    assert_eq!(code, 200, "{text}");
    assert_eq!(read(&cluster, ARK).await, None);
}

#[tokio::test(start_paused = true)]
async fn an_object_may_precede_its_dependencies() {
    let cluster = cluster().await;
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: p},
        spec: {serviceAccountName: clerk, priorityClassName: high, containers: [{name: c, image: c}]}}";
    let account = "{apiVersion: v1, kind: ServiceAccount, metadata: {name: clerk}}";
    let class =
        "{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 5}";
    let (code, text) = post(&cluster, "apply?dryRun=true", &file(&[pod, account, class])).await;
    assert!(
        code == 200 && text.starts_with("pod/p created (dry run)\n  warning: not checked"),
        "{text}"
    );
    let (code, text) = post(&cluster, "apply", &file(&[pod, account, class])).await;
    assert!(
        code == 200 && text.starts_with("pod/p created\nserviceaccount/clerk created\n"),
        "{text}"
    );

    let service = |name: &str, port: u16| {
        format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}}},
              spec: {{type: NodePort, ports: [{{port: 80, nodePort: {port}}}]}}}}"
        )
    };
    cluster.apply(service("old", 30080)).await.unwrap();
    let (code, text) = post(
        &cluster,
        "apply",
        &file(&[&service("new", 30080), &service("old", 30081)]),
    )
    .await;
    assert_eq!(
        (code, &*text),
        (200, "service/new created\nservice/old configured\n")
    );
}

#[tokio::test(start_paused = true)]
async fn a_webhook_that_answers_like_validation_holds_nothing_back_and_still_fails_a_dry_run() {
    let causes =
        json!([{"reason": "FieldValueInvalid", "field": "spec.oars", "message": "no settings"}]);
    let status = json!({"code": 422, "reason": "Invalid", "message": "no settings", "details": {"causes": causes}});
    let script = WebhookScript::respond(move |_| json!({"allowed": false, "status": status}));
    let builder = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .webhook("boats.example.com", script);
    let cluster = builder.start().await.unwrap();
    cluster.apply(file(&[SHOP, CRD, WEBHOOK])).await.unwrap();
    let both = file(&[BOAT, &map("settings", "1")]);
    assert_eq!(post(&cluster, "apply?dryRun=true", &both).await.0, 422);
    let (code, text) = post(&cluster, "apply", &both).await;
    assert!(
        code == 422 && text.contains("configmap/settings created"),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn objects_of_a_missing_kind_do_not_hold_back_the_operator_that_installs_it() {
    let cluster = cluster().await;
    let boats: Vec<String> = (0..30)
        .map(|number| BOAT.replace("ark", &format!("ark-{number}")))
        .collect();
    let (code, text) = post(
        &cluster,
        "apply",
        &file(&[&boats.join("\n---\n"), &deployment("operator")]),
    )
    .await;
    assert!(
        code == 400 && text.contains("deployment.apps/web created"),
        "{text}"
    );
    assert!(text.contains("refused 30 of 31 objects"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_overwrite_a_later_version_of_the_same_object() {
    let cluster = cluster().await;
    let pod = |account: &str| {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: p, labels: {{account: {account}}}}},
              spec: {{serviceAccountName: {account}, containers: [{{name: c, image: c}}]}}}}"
        )
    };
    let account = "{apiVersion: v1, kind: ServiceAccount, metadata: {name: clerk}}";
    let (code, text) = post(
        &cluster,
        "apply",
        &file(&[&pod("clerk"), account, &pod("default")]),
    )
    .await;
    assert!(code == 403 && text.contains("pod/p created"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn an_invalid_object_does_not_hold_back_the_defaults_that_make_it_valid() {
    let cluster = cluster().await;
    let range = |cpu: &str| {
        format!(
            "{{apiVersion: v1, kind: LimitRange, metadata: {{name: cpu}},
              spec: {{limits: [{{type: Container, default: {{cpu: {cpu}}}}}]}}}}"
        )
    };
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: p},
        spec: {containers: [{name: c, image: c, resources: {requests: {cpu: 500m}}}]}}";
    cluster.apply(range("100m")).await.unwrap();
    assert_eq!(post(&cluster, "apply", pod).await.0, 422);
    let (code, text) = post(&cluster, "apply", &file(&[pod, &range("900m")])).await;
    assert_eq!(
        (code, &*text),
        (200, "pod/p created\nlimitrange/cpu configured\n")
    );
}
