//! What a member does when logind announces a sleep, and its end.

use serde_json::{Value, json};

use crate::docker::container_data::cluster_on;
use crate::harness::{Cluster, Docker, Guest, IMAGE, Logind, eventually, machines};
use crate::tests;

tests! {
    containers_with_a_replicated_claim_are_paused_during_a_sleep:
        [Docker, Fuse, Program("dbus-daemon"), Program("systemd-inhibit"), Python("jeepney")],
    a_machine_hands_over_before_its_sleep_and_keeps_its_pods:
        [Members(3), Program("dbus-daemon"), Program("systemd-inhibit"), Python("jeepney")],
}

const NAMES: [&str; 3] = ["a", "b", "c"];

pub(crate) fn replicated_claim(annotations: &Value) -> Value {
    let spec = json!({
        "storageClassName": "replicated", "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "64Mi"}},
    });
    json!({"metadata": {"annotations": annotations}, "spec": spec})
}

/// Starts a container that repeats a command, with this volume at `/data`.
fn start_writer(cluster: &Cluster, docker: &Docker, name: &str, command: &str, mut volume: Value) {
    volume["name"] = "data".into();
    let script = format!("while :; do {command} && echo written; sleep 0.1; done");
    let container = json!({
        "name": "main", "image": IMAGE, "imagePullPolicy": "Never", "command": ["sh", "-c", script],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    let spec = json!({
        "nodeSelector": {"kubernetes.io/hostname": docker.node}, "terminationGracePeriodSeconds": 0,
        "volumes": [volume], "containers": [container],
    });
    cluster.create(&format!("pod/{name}"), json!({"spec": spec}));
    cluster.until_ready(&format!("pod/{name}"));
}

fn container_of(cluster: &Cluster, pod: &str) -> String {
    let pointer = "/status/containerStatuses/0/containerID";
    let id = cluster.field(&format!("pod/{pod}"), pointer);
    id.trim_start_matches("docker://").to_owned()
}

fn until_it_writes(cluster: &Cluster) {
    let before = cluster.logs("writer").len();
    eventually("the container writes again", || {
        let length = cluster.logs("writer").len();
        (length > before).then_some(()).ok_or(length)
    });
}

fn containers_with_a_replicated_claim_are_paused_during_a_sleep() {
    let docker = Docker::new();
    let mut cluster = cluster_on(&docker);
    let mut logind = Logind::start(cluster.directory());
    cluster.create("persistentvolumeclaim/data", replicated_claim(&json!({})));
    let write = "echo x >/data/file";
    let claim = json!({"persistentVolumeClaim": {"claimName": "data"}});
    start_writer(&cluster, &docker, "writer", write, claim);
    start_writer(&cluster, &docker, "other", write, json!({"emptyDir": {}}));
    let state = |cluster: &Cluster, pod: &str| {
        docker.inspect(&container_of(cluster, pod), "{{.State.Status}}")
    };

    logind.until_locks(1);
    logind.forge_sleep();
    until_it_writes(&cluster);
    for _ in 0..2 {
        logind.sleep();
        assert_eq!(state(&cluster, "writer"), "paused");
        assert_eq!(state(&cluster, "other"), "running");
        logind.wake();
        until_it_writes(&cluster);
    }
    // Without the bus, the end of the sleep cannot be announced.
    logind.sleep();
    drop(logind);
    until_it_writes(&cluster);
    let restarts = cluster.field("pod/writer", "/status/containerStatuses/0/restartCount");
    assert_eq!(restarts, "0");

    std::fs::remove_file(cluster.path("bus")).unwrap();
    let logind = Logind::start(cluster.directory());
    logind.until_locks(1);
    assert!(cluster.signal("TERM").success(), "{}", cluster.output());
    logind.until_locks(0);
}

fn three_machines() -> [Cluster; 3] {
    let members = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    for name in NAMES {
        members[0].until_ready(&format!("node/{name}"));
    }
    members
}

/// Returns the machine that writes the only volume, once all three copies vote.
fn writer(cluster: &Cluster) -> usize {
    eventually("the database has a writer", || {
        let pointer = "/metadata/annotations/coracle.dev~1placement";
        let text = cluster.fields("persistentvolumes", pointer).concat();
        let placement: Value = serde_json::from_str(&text).unwrap_or_default();
        let voters = placement["roster"]["voters"].as_array().map_or(0, Vec::len);
        let mut copies = placement["copies"].as_array().into_iter().flatten();
        let copy = copies.find(|copy| copy["id"] == placement["writer"] && voters == 3);
        let index = copy.and_then(|copy| NAMES.iter().position(|name| copy["node"] == *name));
        index.ok_or(text)
    })
}

fn until_suspect_is(cluster: &Cluster, node: &str, wanted: bool) {
    let path = format!("/api/v1/nodes/{node}");
    cluster.wait("the node's taints follow its sleep", &path, |node| {
        node["spec"]["taints"].to_string().contains("unreachable") == wanted
    });
}

fn a_machine_hands_over_before_its_sleep_and_keeps_its_pods() {
    const IDLES: &str = "localhost:1/idles:1";
    let members = three_machines();
    let database = replicated_claim(&json!({coracle_api::storage::DATABASE: "true"}));
    members[0].create("persistentvolumeclaim/data", database);
    let sql = |member: usize, statement: &str| {
        let arguments = ["sql", "persistentvolumeclaim/data", statement];
        members[member].coracle(&arguments).ok()
    };
    let sleeper = writer(&members[0]);
    let name = NAMES[sleeper];
    let other = (sleeper + 1) % 3;
    sql(
        other,
        "CREATE TABLE words (word); INSERT INTO words VALUES ('before')",
    );
    members[0].import(IDLES, &Guest::new().sleep(1000).forever().wat());
    let spec = json!({"nodeName": name, "terminationGracePeriodSeconds": 1});
    members[0].create_pod("idles", IDLES, spec);
    members[0].until_ready("pod/idles");
    members[0]
        .coracle(&["members", "transfer-leader", name])
        .ok();
    let mut logind = Logind::start(members[sleeper].directory());

    // The member still runs and sends heartbeats, so no timeout can be what moves these.
    logind.sleep();
    assert_ne!(machines::leader(&members, other), sleeper);
    assert_ne!(writer(&members[other]), sleeper);
    until_suspect_is(&members[other], name, true);

    members[sleeper].send_signal("STOP");
    sql(other, "INSERT INTO words VALUES ('during')");
    members[sleeper].send_signal("CONT");
    logind.wake();
    until_suspect_is(&members[other], name, false);
    let words = sql(sleeper, "SELECT word FROM words");
    assert_eq!(
        words.split_whitespace().collect::<Vec<_>>(),
        ["word", "before", "during"]
    );
    members[other].until_ready("pod/idles");
    let restarts = members[other].field("pod/idles", "/status/containerStatuses/0/restartCount");
    assert_eq!(restarts, "0");
}
