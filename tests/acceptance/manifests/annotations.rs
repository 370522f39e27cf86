//! Warnings about misspelled and misplaced annotations.

use super::*;

const IGNORED: &str = "has no effect";

/// A CronJob with one annotation in the metadata at this JSON pointer.
fn cron_job(metadata: &str, name: &str, value: &str) -> String {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "succeeds"}]});
    let job = json!({"metadata": {}, "spec": {"template": {"metadata": {}, "spec": pod}}});
    let mut object = json!({
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": {"name": "report"},
        "spec": {"schedule": "@daily", "jobTemplate": job},
    });
    object.pointer_mut(metadata).unwrap()["annotations"] = json!({name: value});
    object.to_string()
}

#[tokio::test(start_paused = true)]
async fn a_misspelled_or_misplaced_annotation_gets_a_warning() {
    let cluster = cluster().await;
    let of_job = "/spec/jobTemplate/metadata";
    let of_pod = "/spec/jobTemplate/spec/template/metadata";
    for (metadata, name, advice) in [
        ("/metadata", "allowed-hosts", "in a pod template"),
        (of_job, "allowed-hosts", "in a pod template"),
        (of_pod, "allowed-host", "no such annotation"),
        ("/metadata", "scale-to-zro", "no such annotation"),
        (of_pod, "scale-to-zero", "metadata of the Deployment"),
    ] {
        let object = cron_job(metadata, &format!("coracle.dev/{name}"), "a.b");
        let (code, text) = post(&cluster, "apply", &object).await;
        assert_eq!(code, 200, "{text}");
        assert!(text.contains(IGNORED) && text.contains(advice), "{text}");
    }

    let correct = cron_job(of_pod, "coracle.dev/allowed-hosts", "a.b");
    let (_, text) = post(&cluster, "apply", &correct).await;
    assert_eq!(text, "cronjob.batch/report configured\n");
}

#[tokio::test(start_paused = true)]
async fn a_pod_gets_one_warning_for_a_typo_and_none_for_a_known_annotation() {
    let cluster = cluster().await;
    let pod = "{apiVersion: v1, kind: Pod, spec: {containers: [{name: c, image: succeeds}]},
        metadata: {name: p, annotations: {coracle.dev/exit-code: '3', coracle.dev/exit: '3'}}}";
    let (_, text) = post(&cluster, "apply", pod).await;
    assert_eq!(text.matches(IGNORED).count(), 1, "{text}");
}

#[tokio::test(start_paused = true)]
async fn the_place_of_every_documented_annotation_is_known() {
    let cluster = cluster().await;
    let page = include_str!("../../../docs/reference/annotations.md");
    let (for_users, _) = page.split_once("## Annotations that Coracle sets").unwrap();
    let rows = for_users.lines().filter_map(|row| row.strip_prefix("| [`"));
    let names: Vec<_> = rows.filter_map(|row| row.split('`').next()).collect();
    assert!(names.len() > 15, "{names:?}");
    for name in names {
        let (_, text) = post(&cluster, "apply", &cron_job("/metadata", name, "1")).await;
        assert!(text.contains("it belongs"), "{name}: {text}");
    }
}
