//! Misspelled annotations are refused, and misplaced ones get a warning.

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
async fn a_misplaced_annotation_gets_a_warning() {
    let cluster = cluster().await;
    let of_job = "/spec/jobTemplate/metadata";
    let of_pod = "/spec/jobTemplate/spec/template/metadata";
    for (metadata, name, advice) in [
        ("/metadata", "allowed-hosts", "in a pod template"),
        (of_job, "allowed-hosts", "in a pod template"),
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
async fn an_unknown_annotation_is_refused_with_the_nearest_name() {
    let cluster = cluster().await;
    let of_pod = "/spec/jobTemplate/spec/template/metadata";
    for (metadata, name, nearest) in [
        (of_pod, "allowed-host", "allowed-hosts"),
        (of_pod, "call-instances", "instances"),
        (of_pod, "call-timeout", "handler-timeout"),
        ("/spec/jobTemplate/metadata", "core-dumps", "core-dump"),
        ("/metadata", "scale-to-zro", "scale-to-zero"),
    ] {
        let object = cron_job(metadata, &format!("coracle.dev/{name}"), "1s");
        let (code, text) = post(&cluster, "apply", &object).await;
        assert_eq!(code, 422, "{text}");
        let place = metadata[1..].replace('/', ".");
        let error = format!("{place}.annotations[coracle.dev/{name}]: Forbidden");
        assert!(text.contains(&error), "{text}");
        assert!(text.contains(&format!(" coracle.dev/{nearest}")), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_documented_annotation_is_accepted_and_has_its_place() {
    let cluster = cluster().await;
    let page = include_str!("../../../docs/reference/annotations.md");
    let (annotations, _) = page.split_once("\n## Labels").unwrap();
    let rows = annotations
        .lines()
        .filter_map(|row| row.strip_prefix("| [`"));
    let names: Vec<_> = rows.filter_map(|row| row.split('`').next()).collect();
    assert!(names.len() > 15, "{names:?}");
    for name in names {
        let (code, text) = post(&cluster, "apply", &cron_job("/metadata", name, "1")).await;
        assert_eq!(code, 200, "{name}: {text}");
        assert!(text.contains("it belongs"), "{name}: {text}");
    }
}
