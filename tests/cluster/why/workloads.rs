//! Rollouts, StatefulSets, Jobs and CronJobs.

use std::time::Duration;

use coracle::testing::Script;
use coracle_why::Verdict;

use super::{
    apply_and_settle, assert_cause_contains, assert_fails, builder, object, pod, spec, why,
    with_guests, workload,
};

#[tokio::test(start_paused = true)]
async fn a_wrong_image_is_named_with_the_rollout_that_brought_it() {
    for kind in ["Deployment", "StatefulSet", "DaemonSet"] {
        let cluster = builder()
            .fake_nodes(1)
            .script("web:2", Script::pull_error("web:2: not found"))
            .start()
            .await
            .unwrap();
        apply_and_settle(&cluster, &workload(kind, &spec("image: 'web:1'", ""), "")).await;
        assert_eq!(
            why(&cluster, kind).await.cause,
            format!("The {kind} wants 1 pod: 1 available, 1 up to date.")
        );
        apply_and_settle(&cluster, &workload(kind, &spec("image: 'web:2'", ""), "")).await;
        let found = why(&cluster, kind).await;
        assert_fails(&found, "The image web:2 of container c does not exist.");
        assert!(
            found.changes[0]
                .text
                .starts_with("revision 2 changed the image from web:1 to web:2"),
            "{found:#?}"
        );
        assert_eq!(
            found.advice[1].command,
            Some(format!(
                "kubectl rollout undo {} --to-revision=1",
                found.subject
            ))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn refused_pods_and_a_failed_job_are_explained() {
    let cluster = with_guests().start().await.unwrap();
    apply_and_settle(
        &cluster,
        &workload(
            "Deployment",
            &spec("image: 'idle:1'", "priorityClassName: vip"),
            "",
        ),
    )
    .await;
    let cause = why(&cluster, "deploy").await.cause;
    assert!(
        cause.starts_with("The API server rejects the pods of the Deployment")
            && cause.contains("vip"),
        "{cause}"
    );
    let job = format!(
        "spec: {{backoffLimit: 0, template: {{spec: {}}}}}",
        spec("image: 'refused:1'", "restartPolicy: Never")
    );
    apply_and_settle(&cluster, &object("batch/v1/Job", &job)).await;
    assert_fails(
        &why(&cluster, "job").await,
        "Container c exits with code 1 after it prints: Error: wrong password",
    );
}

#[tokio::test(start_paused = true)]
async fn a_rollout_that_waits_for_a_container_that_ignores_sigterm_says_so() {
    let cluster = builder()
        .fake_nodes(1)
        .script(
            "web:1",
            Script {
                stop_after: None,
                ..Script::runs()
            },
        )
        .start()
        .await
        .unwrap();
    for image in ["image: 'web:1'", "image: 'web:2'"] {
        apply_and_settle(
            &cluster,
            &workload("Deployment", &spec(image, ""), "strategy: {type: Recreate}"),
        )
        .await;
    }
    let found = why(&cluster, "deploy").await;
    assert_eq!(
        found.cause,
        "Container c is still running after SIGTERM, so the node waits out its grace period of 30s."
    );
    let event = "StillRunning: Container c still runs 5s after SIGTERM; the node kills it when its grace period ends, in 25s";
    assert!(
        found.timeline.iter().any(|moment| moment.text == event),
        "{found:#?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_stateful_set_that_waits_for_a_name_does_not_blame_the_api_server() {
    let cluster = builder().fake_nodes(1).start().await.unwrap();
    apply_and_settle(
        &cluster,
        &pod("image: 'web:1'", "").replace("name: web", "name: web-0"),
    )
    .await;
    apply_and_settle(
        &cluster,
        &workload("StatefulSet", &spec("image: 'web:1'", ""), ""),
    )
    .await;
    let found = why(&cluster, "sts").await;
    let cause = "Pod web-0 waits: a pod that does not belong to this StatefulSet has its name.";
    assert_eq!((found.verdict, &*found.cause), (Verdict::Waiting, cause));
}

#[tokio::test(start_paused = true)]
async fn neither_a_probe_nor_a_full_node_is_blamed_in_the_first_seconds() {
    let cluster = with_guests()
        .node_capacity(1_000, 1 << 30, 10)
        .start()
        .await
        .unwrap();
    let container = "image: 'idle:1', resources: {requests: {cpu: 600m}}, readinessProbe: {tcpSocket: {port: 81}, periodSeconds: 1}";
    cluster
        .apply(workload("Deployment", &spec(container, ""), "replicas: 2").as_str())
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(
        why(&cluster, "deployment").await.cause,
        "Container c is running but not ready yet."
    );
}

#[tokio::test(start_paused = true)]
async fn each_state_of_a_job_and_a_cron_job_has_its_cause() {
    let job = |image, more| {
        format!(
            "spec: {{template: {{spec: {}}}, {more}}}",
            spec(image, "restartPolicy: Never")
        )
    };
    for (image, more, part) in [
        ("image: ends", "", "has completed"),
        ("image: runs", "", "is running 1 pod"),
        ("image: runs", "suspend: true", "is suspended"),
        (
            "image: runs",
            "activeDeadlineSeconds: 5",
            "The Job has failed:",
        ),
    ] {
        assert_cause_contains("job", &object("batch/v1/Job", &job(image, more)), part).await;
    }
    for (image, more, part) in [
        ("image: fails", "schedule: '* * * * *'", "code 3"),
        ("image: ends", "schedule: '0 0 29 2 *'", "has not been due"),
        (
            "image: ends",
            "schedule: '* * * * *', suspend: true",
            "is suspended",
        ),
        (
            "image: ends",
            "schedule: '* * * * *', successfulJobsHistoryLimit: 0",
            "The last Job has completed",
        ),
    ] {
        let spec = format!(
            "spec: {{jobTemplate: {{{}}}, {more}}}",
            job(image, "backoffLimit: 0")
        );
        assert_cause_contains("cronjob", &object("batch/v1/CronJob", &spec), part).await;
    }
}

#[tokio::test(start_paused = true)]
async fn gates_pauses_broken_hooks_and_services_without_pods_are_named() {
    let hook = "image: runs, lifecycle: {postStart: {httpGet: {port: absent}}}";
    let service = |more| {
        object(
            "Service",
            &format!("spec: {{ports: [{{port: 80}}], {more}}}"),
        )
    };
    let deployment = |image, more| workload("Deployment", &spec(image, ""), more);
    for (kind, manifest, part) in [
        (
            "pod",
            pod("image: runs", "schedulingGates: [{name: quota}]"),
            "The scheduling gate quota",
        ),
        (
            "pod",
            pod("image: runs", "readinessGates: [{conditionType: balanced}]"),
            "A readiness gate",
        ),
        ("pod", pod(hook, ""), "postStart hook"),
        (
            "pod",
            pod(
                "image: runs, readinessProbe: {tcpSocket: {port: absent}}",
                "",
            ),
            "readiness probe",
        ),
        (
            "deployment",
            deployment("image: runs", "paused: true"),
            "is paused",
        ),
        ("service", service(""), "no selector and no ready endpoint"),
        (
            "service",
            service("selector: {app: web}") + &deployment("image: fails", ""),
            "code 3",
        ),
    ] {
        assert_cause_contains(kind, &manifest, part).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_has_an_older_secret_in_its_variables_is_pointed_out() {
    let cluster = builder().fake_nodes(1).start().await.unwrap();
    let secret = |password: &str| object("Secret", &format!("stringData: {{key: {password}}}"));
    let map = |value: &str| object("ConfigMap", &format!("data: {{key: {value}}}"));
    let deployment = |image: &str| {
        let container = format!(
            "image: {image}, envFrom: [{{secretRef: {{name: web}}}}], volumeMounts: [{{name: v, mountPath: /v}}]"
        );
        let pod = spec(&container, "volumes: [{name: v, configMap: {name: web}}]");
        workload("Deployment", &pod, "")
    };
    let remark = async || {
        let found = why(&cluster, "deploy").await;
        assert_eq!(found.verdict, Verdict::Healthy);
        let mut commands = found.advice.iter().filter_map(|it| it.command.as_deref());
        let has_advice = commands.any(|it| it.starts_with("kubectl rollout restart"));
        let remark = found.details.into_iter().find(|it| it.contains("changed"));
        assert_eq!(has_advice, remark.is_some());
        remark
    };
    apply_and_settle(
        &cluster,
        &(secret("old") + &map("old") + &deployment("one")),
    )
    .await;
    // The files of a mounted directory follow their source.
    apply_and_settle(&cluster, &(secret("old") + &map("new"))).await;
    assert_eq!(remark().await, None);

    apply_and_settle(&cluster, &secret("new")).await;
    let text = remark().await.unwrap();
    assert!(text.to_lowercase().contains("secret/web had"), "{text}");

    apply_and_settle(&cluster, &deployment("two")).await;
    assert_eq!(remark().await, None);
}
