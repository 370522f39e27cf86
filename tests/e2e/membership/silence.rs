//! What commands say and refuse about a machine that has fallen silent, or might.

use serde_json::json;

use crate::harness::{Cluster, Guest, eventually, machines};
use crate::tests;

tests! {
    status_says_which_workloads_get_a_stand_in_and_how_long_the_others_wait: [Members(3)],
    a_job_is_not_replaced_while_its_pod_may_be_running_on_a_silent_machine: [Members(3)],
}

const IDLES: &str = "localhost:1/idles:1";

fn three_machines() -> [Cluster; 3] {
    let members = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    for name in ["a", "b", "c"] {
        members[0].until_ready(&format!("node/{name}"));
    }
    members[0].import(IDLES, &Guest::new().sleep(1000).forever().wat());
    members
}

fn status_says_which_workloads_get_a_stand_in_and_how_long_the_others_wait() {
    let [a, _b, _c] = &three_machines();
    let env = [
        ("DB_HOST", "db"),
        ("DB_USER", "express"),
        ("DB_PASSWORD", "correct-horse"),
    ];
    let env = env.map(|(name, value)| json!({"name": name, "value": value}));
    for (name, image, instances) in [
        ("page", "coracle.dev/examples/web:v1", "pooled"),
        ("counter", "coracle.dev/examples/web:v1", "shared"),
        ("script", IDLES, "fresh"),
    ] {
        let labels = json!({"app": name});
        let template = json!({
            "metadata": {"labels": labels, "annotations": {"coracle.dev/instances": instances}},
            "spec": {"containers": [{"name": name, "image": image, "env": env}]},
        });
        let spec = json!({"selector": {"matchLabels": labels}, "template": template});
        a.create(&format!("deployment/{name}"), json!({"spec": spec}));
        a.until_ready(&format!("deployment/{name}"));
    }
    eventually("status names both kinds", || {
        let status = a.coracle(&["status"]).stdout;
        let lines = [
            "a stand-in within seconds: deployment/page\n",
            "replaced after 30s of silence: deployment/counter, deployment/script\n",
        ];
        if lines.iter().all(|line| status.contains(line)) {
            Ok(())
        } else {
            Err(status)
        }
    });
}

fn a_job_is_not_replaced_while_its_pod_may_be_running_on_a_silent_machine() {
    let [a, _b, c] = &three_machines();
    let release = |version: &str, node: &str| {
        let pod = json!({
            "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
            "nodeSelector": {"kubernetes.io/hostname": node},
            "containers": [{"name": "c", "image": IDLES, "args": [version]}],
        });
        let job = json!({
            "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "migrate"},
            "spec": {"template": {"spec": pod}},
        });
        a.write("job.json", &job.to_string());
        a.coracle(&["apply", "--replace", "-f", "job.json"])
    };
    release("1", "c").ok();
    a.wait("the pod runs", "/api/v1/namespaces/default/pods", |pods| {
        pods["items"][0]["status"]["phase"] == "Running"
    });

    c.send_signal("STOP");
    // The first attempt begins before the cluster has noticed the silence, and the second after.
    for _ in 0..2 {
        let refusal = release("2", "a");
        assert!(refusal.stdout.contains("on the machine c,"), "{refusal:?}");
        refusal.fails();
        assert_eq!(a.fields("pods", "/spec/nodeName"), ["c"]);
    }
    c.send_signal("CONT");
    a.until_gone("job/migrate");
    release("2", "a").ok();
}
