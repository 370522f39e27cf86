//! A stack moves from Docker Compose into a cluster with its data and its versions.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::{Value, json};

use super::container_data::{APPLY, check_refusal, cluster_on, coracle, until_rows_are};
use crate::harness::{Cluster, Docker, IMAGE, Registry};
use crate::tests;

tests! {
    a_named_volume_is_imported_once_and_keeps_owners_and_links: [Compose, Docker, Fuse],
    an_imported_directory_pins_nothing_and_its_original_stays: [Compose, Docker, Fuse],
    only_a_command_changes_the_version_behind_a_tag: [Compose, Docker, Registry],
    a_project_in_an_equally_named_directory_is_refused: [Compose],
}

/// Writes a project whose service adds a row to `/data/rows`, and prints that file in one line.
fn write_database(cluster: &Cluster, source: &str, row: &str, volumes: Value) {
    let script = format!(
        "trap exit TERM; echo {row} >>/data/rows; echo $$(cat /data/rows); sleep 9999 & wait"
    );
    let db = json!({"image": IMAGE, "user": "33", "command": ["sh", "-c", script], "volumes": [format!("{source}:/data")]});
    let project = json!({"name": "default", "services": {"db": db}, "volumes": volumes});
    cluster.write("compose.yaml", &project.to_string());
}

fn a_named_volume_is_imported_once_and_keeps_owners_and_links() {
    let docker = Docker::new();
    let cluster = cluster_on(&docker);
    let name = &docker.node;
    let label = format!("--label=coracle.dev/node={name}");
    docker.run(&["volume", "create", &label, name]).ok();
    let mount = format!("--volume={name}:/data");
    docker
        .run(&[
            "run",
            "-d",
            "--name",
            name,
            "--network=none",
            &label,
            &mount,
            IMAGE,
        ])
        .ok();
    let long = "ü".repeat(120);
    let fill = format!(
        "cd /data; umask 77; mkdir a a.b; echo years >a/{long}; busybox ln a/{long} hard; \
         busybox ln -s hard rows; busybox mkfifo pipe; busybox chown -R 33 ."
    );
    docker.run(&["exec", name, "sh", "-ec", &fill]).ok();
    let volumes = json!({"data": {"name": name, "external": true}});
    write_database(&cluster, "data", "one", volumes);
    check_refusal(&cluster, APPLY, &format!("the container {name} writes to"));
    docker.run(&["rm", "-f", name]).ok();

    coracle(&cluster, APPLY).ok();
    until_rows_are(&cluster, "years one");
    coracle(&cluster, "delete -f compose.yaml").ok();
    write_database(&cluster, "data", "two", json!({"data": {"name": name}}));
    coracle(&cluster, APPLY).ok();
    until_rows_are(&cluster, "years one two");
    coracle(&cluster, "delete -f compose.yaml").ok();
    // This fails if the import has left a container behind.
    docker.run(&["volume", "rm", name]).ok();
}

fn an_imported_directory_pins_nothing_and_its_original_stays() {
    let docker = Docker::new();
    let cluster = cluster_on(&docker);
    fs::create_dir(cluster.path("db")).unwrap();
    cluster.write("db/rows", "years\n");
    fs::set_permissions(cluster.path("db/rows"), fs::Permissions::from_mode(0o666)).unwrap();
    write_database(&cluster, "./db", "one", json!({}));
    let applied = coracle(&cluster, APPLY);
    assert!(applied.stderr.contains(" --import ./db"), "{applied:?}");
    until_rows_are(&cluster, "years one");

    write_database(&cluster, "./db", "two", json!({}));
    coracle(&cluster, &format!("{APPLY} --import ./db")).ok();
    until_rows_are(&cluster, "years one two");
    let again = coracle(&cluster, APPLY).ok();
    assert!(again.contains("deployment.apps/db unchanged"), "{again}");
    assert_eq!(
        cluster.field("deployment/db", "/spec/template/spec/nodeSelector"),
        ""
    );
    assert_eq!(
        fs::read_to_string(cluster.path("db/rows")).unwrap(),
        "years\none\n"
    );

    write_database(&cluster, "./other", "three", json!({}));
    check_refusal(&cluster, APPLY, "instead of its files in the claim");
    coracle(&cluster, "delete -f compose.yaml").ok();
}

fn only_a_command_changes_the_version_behind_a_tag() {
    let registry = Registry::open();
    let docker = Docker::new();
    let cluster = cluster_on(&docker);
    let name = format!("{}/wiki", registry.host);
    let release = |version: u32| {
        let built = format!("coracle.test/{}:{version}", docker.node);
        docker.image(
            &built,
            &format!("trap exit TERM; echo {version}; sleep 9999 & wait"),
        );
        registry.push_container(&docker, "wiki", &built);
        docker.run(&["image", "rm", &built]).ok();
    };
    let image_of = |deployment: &str| {
        cluster.field(
            &format!("deployment/{deployment}"),
            "/spec/template/spec/containers/0/image",
        )
    };
    let wiki = json!({"image": name});
    cluster.write(
        "compose.yaml",
        &json!({"name": "default", "services": {"wiki": wiki}}).to_string(),
    );
    release(1);
    coracle(&cluster, APPLY).ok();
    let first = image_of("wiki");
    assert!(first.starts_with(&format!("{name}@sha256:")), "{first}");

    // The push removes the tag from the Engine, which is then like that of another machine.
    release(2);
    coracle(&cluster, APPLY).ok();
    assert_eq!(image_of("wiki"), first);
    docker.run(&["pull", &name]).ok();
    coracle(&cluster, APPLY).ok();
    let ready = cluster.fields("pods", "/status/containerStatuses/0/ready");
    assert_ne!(ready, ["true", "true"], "the old version still serves");
    until_rows_are(&cluster, "2");
    coracle(&cluster, &format!("run {name} --name second --no-service")).ok();
    assert_eq!(image_of("second"), image_of("wiki"));

    docker.run(&["tag", &first, &name]).ok();
    check_refusal(&cluster, APPLY, "older than the one that runs");
}

fn a_project_in_an_equally_named_directory_is_refused() {
    let cluster = Cluster::up();
    let write = |parent: &str, top: &str, service: &str| {
        fs::create_dir_all(cluster.path(&format!("{parent}/default"))).unwrap();
        let project = format!(
            "{top}\nservices: {{{service}: {{image: 'coracle.dev/examples/web:v1', scale: 0}}}}"
        );
        cluster.write(&format!("{parent}/default/compose.yaml"), &project);
    };
    write("photos", "", "app");
    coracle(&cluster, "apply -f photos/default/compose.yaml").ok();
    write("wiki", "", "app");
    check_refusal(&cluster, "apply -f wiki/default", "photos/default");
    check_refusal(&cluster, "delete -f wiki/default", "photos/default");
    write("wiki", "name: default", "wiki");
    check_refusal(&cluster, "apply -f wiki/default", "no service in common");
    assert_eq!(cluster.names("deployments"), ["app"]);

    write("moved", "name: default", "app");
    coracle(&cluster, "apply -f moved/default").ok();
}
