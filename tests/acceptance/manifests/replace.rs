//! A release that changes a Job.

use super::*;

const JOB: &str = "/apis/batch/v1/namespaces/default/jobs/migrate";
const MAP: &str = "/api/v1/namespaces/default/configmaps/release";

fn release(version: &str, restart_policy: &str) -> String {
    let job = format!(
        "{{apiVersion: batch/v1, kind: Job, metadata: {{name: migrate}}, spec: {{template: {{spec: {{
            restartPolicy: {restart_policy}, containers: [{{name: c, image: succeeds, args: ['{version}']}}]}}}}}}}}"
    );
    file(&[&map("release", version), &job])
}

async fn versions(cluster: &Cluster) -> Value {
    let job = read(cluster, JOB).await.expect("the Job exists");
    let map = read(cluster, MAP).await.expect("the ConfigMap exists");
    let container = &job["spec"]["template"]["spec"]["containers"][0];
    json!([container["args"][0], map["data"]["value"]])
}

#[tokio::test(start_paused = true)]
async fn a_changed_job_is_replaced_only_on_request_and_only_by_a_valid_one() {
    let cluster = cluster().await;
    assert_eq!(
        post(&cluster, "apply?wait=1m", &release("1", "Never"))
            .await
            .0,
        200
    );

    let second = release("2", "Never");
    let (code, text) = post(&cluster, "apply", &second).await;
    assert!(code == 422 && text.len() < 400, "{text}");
    assert!(
        text.contains("spec.template of an existing Job") && text.contains("replace=true"),
        "{text}"
    );
    let (code, text) = post(&cluster, "apply?replace=true&dryRun=true", &second).await;
    assert!(
        code == 200 && text.contains("migrate replaced (dry run)"),
        "{text}"
    );
    let (code, text) = post(&cluster, "apply?replace=true", &release("2", "Always")).await;
    assert!(code == 422 && text.contains("restartPolicy"), "{text}");
    assert_eq!(versions(&cluster).await, json!(["1", "1"]));

    let (code, text) = post(&cluster, "apply?replace=true&wait=1m", &second).await;
    assert!(code == 200 && text.contains("migrate replaced"), "{text}");
    assert_eq!(versions(&cluster).await, json!(["2", "2"]));
    let (_, text) = post(&cluster, "apply?replace=true", &second).await;
    assert!(text.contains("migrate unchanged"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_claim_is_never_replaced() {
    let cluster = cluster().await;
    let claim = |mode: &str| {
        let spec = format!("{{accessModes: [{mode}], resources: {{requests: {{storage: 1Gi}}}}}}");
        format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: data}}, spec: {spec}}}"
        )
    };
    assert_eq!(
        post(&cluster, "apply", &claim("ReadWriteOnce")).await.0,
        200
    );
    let (code, text) = post(&cluster, "apply?replace=true", &claim("ReadOnlyMany")).await;
    assert_eq!(code, 422, "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_job_that_owns_a_claim_is_not_replaced() {
    let cluster = cluster().await;
    assert_eq!(post(&cluster, "apply", &release("1", "Never")).await.0, 200);
    let uid = read(&cluster, JOB).await.unwrap()["metadata"]["uid"].take();
    let claim = format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim,
        metadata: {{name: data, ownerReferences: [{{apiVersion: batch/v1, kind: Job, name: migrate, uid: {uid}}}]}},
        spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}}}"
    );
    assert_eq!(post(&cluster, "apply", &claim).await.0, 200);

    let (code, text) = post(&cluster, "apply?replace=true", &release("2", "Never")).await;
    assert!(
        code == 422 && text.contains("owns the claim data"),
        "{text}"
    );
    assert_eq!(versions(&cluster).await, json!(["1", "1"]));
}

#[tokio::test(start_paused = true)]
async fn a_changed_job_that_is_also_invalid_is_refused_without_its_template() {
    let cluster = cluster().await;
    assert_eq!(post(&cluster, "apply", &release("1", "Never")).await.0, 200);
    let invalid =
        release("2", "Never").replace("spec: {template", "spec: {parallelism: -1, template");
    let (code, text) = post(&cluster, "apply?replace=true", &invalid).await;
    assert!(
        code == 422 && text.contains("parallelism") && text.len() < 500,
        "{text}"
    );
}
