//! Tests that each invariant fails when a client does what no controller may do.

use std::panic::{UnwindSafe, catch_unwind};
use std::time::Duration;

use coracle_api::resources::{CONFIG_MAPS, PERSISTENT_VOLUME_CLAIMS};
use coracle_api::{Method, ObjectKey, Request, UserInfo};
use coracle_engine::{Input, ProposalId};
use coracle_store::{Transaction, Write};
use serde_json::{Value, json};

use super::unfinished;
use crate::{Propagation, Script, TestCluster, WebhookScript};

const PODS: &str = "/api/v1/namespaces/default/pods";
const SET: &str = r#"sts/db spec.volumeClaimTemplates=[{"metadata":{"name":"data"},"spec":{"accessModes":["ReadWriteOnce"],"resources":{"requests":{"storage":"1Gi"}}}}]"#;
const JOB: &str = "job/j restartPolicy=Never spec.completions=2";
const CRON_JOB: &str = r#"cronjob/c spec.schedule=@hourly spec.concurrencyPolicy=Forbid spec.jobTemplate.spec.template.spec={"restartPolicy":"Never","containers":[{"name":"c","image":"v1"}]}"#;

/// A cluster with these objects, 15 seconds after their creation.
fn cluster(lines: &str) -> TestCluster {
    let mut c = TestCluster::members(1)
        .nodes(2)
        .script("ends", Script::exits(Duration::from_secs(10), 0))
        .build();
    c.script("v1", Script::runs());
    c.world.invariants.workloads = Some(super::Workloads::default());
    c.apply(lines);
    c.advance(Duration::from_secs(15));
    c
}

/// Checks that a scenario ends in a broken invariant whose message has these words.
#[track_caller]
fn breaks(words: &str, scenario: impl FnOnce() + UnwindSafe) {
    let panic = catch_unwind(scenario).expect_err("every invariant held");
    let message = panic
        .downcast_ref::<String>()
        .expect("the panic has a message");
    assert!(message.contains(words), "{message}");
}

/// Writes a status, and keeps controllers from correcting it.
fn falsify(c: &mut TestCluster, path: &str, patch: Value) {
    let only_admin =
        |request: &Value| json!({"allowed": request["userInfo"]["username"] == "admin"});
    c.webhook("a.example.com", WebhookScript::respond(only_admin));
    c.apply(
        "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: a}, webhooks: [{
          name: a.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {url: 'https://a.example.com'},
          rules: [{operations: ['*'], apiGroups: ['*'], apiVersions: ['*'], resources: ['*/status']}]}]}",
    );
    let request = Request::new(Method::Patch, path, UserInfo::default());
    assert!(
        c.request(
            request
                .content_type("application/merge-patch+json")
                .json(patch)
        )
        .is_success()
    );
}

/// Creates a copy of the first object of a resource, with the same owner.
fn copy(c: &mut TestCluster, path: &str, name: &str) {
    let mut object = c.list(path.rsplit('/').next().unwrap()).remove(0);
    let old = object["metadata"].take();
    object["metadata"] = json!({"name": name, "annotations": old["annotations"], "ownerReferences": old["ownerReferences"]});
    object["spec"]["manualSelector"] = true.into();
    assert!(
        c.request(Request::new(Method::Post, path, UserInfo::default()).json(object))
            .is_success()
    );
}

/// Removes an object from the store, bypassing the API server.
fn remove(c: &mut TestCluster, key: ObjectKey) {
    let transaction = Transaction {
        writes: vec![Write::Delete { key }],
        ..Transaction::default()
    };
    c.world
        .send_input(0, Input::Submit(ProposalId(u64::MAX), transaction));
    c.advance(Duration::from_secs(1));
}

#[test]
fn a_forced_deletion_on_a_lost_node_runs_an_ordinal_twice() {
    breaks("one pod for an ordinal", || {
        let mut c = cluster("sts/db");
        let node = c.list("pods")[0]["spec"]["nodeName"]
            .as_str()
            .unwrap()
            .to_owned();
        c.cut_node(&node);
        c.apply(&format!("node/{node} spec.unschedulable=true"));
        c.request(
            Request::new(Method::Delete, format!("{PODS}/db-0"), UserInfo::default())
                .query("gracePeriodSeconds", "0"),
        );
        c.advance(Duration::from_secs(5));
    });
}

#[test]
fn a_second_pod_exceeds_the_parallelism() {
    breaks("beyond its Job's parallelism", || {
        copy(&mut cluster(&format!("{JOB} image=v1")), PODS, "second");
    });
}

#[test]
fn a_pod_for_work_that_is_done_exceeds_the_completions() {
    breaks("beyond its Job's completions", || {
        copy(
            &mut cluster(&format!("{JOB} image=ends spec.parallelism=2")),
            PODS,
            "third",
        );
    });
}

#[test]
fn a_second_pod_for_an_index_is_found() {
    breaks("beyond its Job's indexes", || {
        let mut c = cluster(&format!(
            "{JOB} image=v1 spec.completionMode=Indexed spec.completions=9"
        ));
        c.apply("job/j spec.parallelism=5");
        copy(&mut c, PODS, "second");
    });
}

#[test]
fn a_second_run_under_forbid_is_found() {
    breaks("is concurrent under \"Forbid\"", || {
        let mut c = cluster(CRON_JOB);
        c.set_wall_clock(Duration::from_hours(1));
        c.run_until(|c| c.list("jobs").len() == 1);
        copy(&mut c, "/apis/batch/v1/namespaces/default/jobs", "second");
    });
}

#[test]
fn a_second_daemon_for_a_node_is_found() {
    breaks("one daemon for a node", || {
        copy(&mut cluster("ds/agent"), PODS, "second");
    });
}

#[test]
fn the_deletion_of_a_retained_claim_is_found() {
    breaks("the policy of its StatefulSet keeps", || {
        cluster(SET).delete("pvc/data-db-0", Propagation::Background);
    });
}

#[test]
fn a_released_claim_must_outlive_its_containers() {
    breaks("went while pod", || {
        let mut c = cluster(&format!(
            "{SET} spec.persistentVolumeClaimRetentionPolicy.whenDeleted=Delete"
        ));
        c.cut_node("node-1");
        c.cut_node("node-2");
        c.delete("sts/db", Propagation::Background);
        c.advance(Duration::from_secs(1));
        remove(
            &mut c,
            ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, "default", "data-db-0"),
        );
    });
}

#[test]
fn a_false_status_lets_a_pod_exceed_the_quota() {
    breaks("no quota is exceeded", || {
        let mut c = cluster("pod/a\nquota/q spec.hard.pods=1");
        falsify(
            &mut c,
            "/api/v1/namespaces/default/resourcequotas/q/status",
            json!({"status": {"used": {"pods": "0"}}}),
        );
        c.apply("pod/b");
    });
}

#[test]
fn a_false_status_lets_an_eviction_break_the_budget() {
    breaks("evictions keep a budget", || {
        let mut c = cluster("pod/a\npdb/b spec.selector={} spec.minAvailable=1");
        let path = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/b/status";
        falsify(&mut c, path, json!({"status": {"disruptionsAllowed": 1}}));
        c.request(
            Request::new(
                Method::Post,
                format!("{PODS}/a/eviction"),
                UserInfo::default(),
            )
            .json(json!({})),
        );
    });
}

#[test]
fn a_removal_past_a_finalizer_is_found() {
    breaks("finalizers hold an object", || {
        let mut c = cluster(r#"configmap/a metadata.finalizers=["example.com/hold"]"#);
        remove(&mut c, ObjectKey::new(CONFIG_MAPS, "default", "a"));
    });
}

#[test]
fn an_object_whose_controller_has_work_left_is_not_at_rest() {
    let nowhere = "spec.template.spec.nodeSelector.no=node";
    for (lines, name) in [
        (format!("sts/db {nowhere}"), Some("db")),
        (format!("ds/agent {nowhere}"), Some("agent")),
        (format!("{JOB} image=v1"), Some("j")),
        (CRON_JOB.to_owned(), Some("c")),
        (
            format!(
                "{SET}\nds/agent\nquota/q spec.hard.pods=9\npdb/b spec.selector={{}} spec.minAvailable=1"
            ),
            None,
        ),
    ] {
        let c = cluster(&lines);
        let found = unfinished(c.view(), c.world.now.wall + Duration::from_mins(1));
        assert_eq!(
            found
                .as_ref()
                .and_then(|object| object["metadata"]["name"].as_str()),
            name
        );
    }
}
