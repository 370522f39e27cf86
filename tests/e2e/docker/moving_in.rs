//! A stack moves from Docker Compose into a cluster with its data and its versions.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use serde_json::{Value, json};

use super::container_data::{APPLY, check_refusal, cluster_on, coracle, until_rows_are};
use crate::harness::{Advice, Cluster, Docker, IMAGE, Registry, eventually};
use crate::tests;

tests! {
    a_named_volume_is_imported_once_and_keeps_owners_and_links: [Compose, Docker, Fuse],
    an_imported_directory_pins_nothing_and_its_original_stays: [Compose, Docker, Fuse],
    only_a_command_changes_the_version_behind_a_tag: [Compose, Docker, Registry],
    a_project_in_an_equally_named_directory_is_refused: [Compose],
    a_project_without_a_recorded_origin_is_not_replaced_by_another: [Compose],
    an_imported_directory_is_not_mixed_up_with_other_projects: [Compose, Docker, Fuse],
    the_offered_command_imports_and_a_link_does_not_split_a_directory: [Compose],
    a_one_off_command_outlasts_an_apply_but_not_its_project: [Compose],
}

/// Builds an image that no other test has. The tests share an Engine, and deleting a project
/// removes the tag that it gave its image.
fn own_image(docker: &Docker, test: &str) -> String {
    let name = format!("coracle.test/{test}:1");
    docker.image(&name, &format!("echo {test}"));
    name
}

/// Writes a project whose service adds a row to `/data/rows`, and prints that file in one line.
fn write_database(cluster: &Cluster, image: &str, source: &str, row: &str, volumes: Value) {
    let script = format!(
        "trap exit TERM; echo {row} >>/data/rows; echo $$(cat /data/rows); sleep 9999 & wait"
    );
    let db = json!({"image": image, "user": "33", "command": ["sh", "-c", script], "volumes": [format!("{source}:/data")]});
    let project = json!({"name": "default", "services": {"db": db}, "volumes": volumes});
    cluster.write("compose.yaml", &project.to_string());
}

fn a_named_volume_is_imported_once_and_keeps_owners_and_links() {
    let docker = Docker::new();
    let image = own_image(&docker, "named-volume");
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
    write_database(&cluster, &image, "data", "one", volumes);
    check_refusal(&cluster, APPLY, &format!("the container {name} writes to"));
    docker.run(&["rm", "-f", name]).ok();

    coracle(&cluster, APPLY).ok();
    until_rows_are(&cluster, "years one");
    coracle(&cluster, "delete -f compose.yaml").ok();
    write_database(
        &cluster,
        &image,
        "data",
        "two",
        json!({"data": {"name": name}}),
    );
    coracle(&cluster, APPLY).ok();
    until_rows_are(&cluster, "years one two");
    coracle(&cluster, "delete -f compose.yaml").ok();

    // After an accident, Docker's volume is older than the files that the node keeps.
    cluster.delete(&format!("pvc/{}", cluster.names("pvc")[0]));
    crate::data::kept_files::until_kept(&cluster, "deleted", 1);
    let refusal = coracle(&cluster, APPLY).fails();
    let restore = Advice::at(&refusal, "To use them: ");
    restore.run(&cluster).ok();
    let purge = Advice::at(&refusal, "To import the old ones instead");
    purge.with("--yes").run(&cluster).ok();
    // This fails if the import has left a container behind.
    docker.run(&["volume", "rm", name]).ok();
}

fn an_imported_directory_pins_nothing_and_its_original_stays() {
    let docker = Docker::new();
    let image = own_image(&docker, "imported-directory");
    let cluster = cluster_on(&docker);
    fs::create_dir(cluster.path("db")).unwrap();
    cluster.write("db/rows", "years\n");
    fs::set_permissions(cluster.path("db/rows"), fs::Permissions::from_mode(0o666)).unwrap();
    write_database(&cluster, &image, "./db", "one", json!({}));
    let applied = coracle(&cluster, APPLY);
    let import = Advice::at(&applied.stderr, "This command copies them into replicated");
    assert!(import.arguments().ends_with(&["--import", "./db"]));
    until_rows_are(&cluster, "years one");

    write_database(&cluster, &image, "./db", "two", json!({}));
    import.run(&cluster).ok();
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

    write_database(&cluster, &image, "./other", "three", json!({}));
    let error = coracle(&cluster, APPLY).fails();
    let delete = Advice::at(&error, "Use the path that was imported");
    delete.with("compose.yaml").run(&cluster).ok();
    fs::create_dir(cluster.path("other")).unwrap();
    fs::set_permissions(cluster.path("other"), fs::Permissions::from_mode(0o777)).unwrap();
    coracle(&cluster, APPLY).ok();
    until_rows_are(&cluster, "three");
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
    let policy = "/spec/template/spec/containers/0/imagePullPolicy";
    assert_eq!(cluster.field("deployment/second", policy), "IfNotPresent");
    let mut job = cluster.coracle_command(&["run", &name, "--job", "--name", "once"]);
    let mut job = job.stdout(std::process::Stdio::null()).spawn().unwrap();
    let image = eventually("the Job exists", || {
        let mut images = cluster.fields("jobs", "/spec/template/spec/containers/0/image");
        images.pop().ok_or("there is none")
    });
    job.kill().and_then(|()| job.wait()).unwrap();
    assert_eq!(image, image_of("wiki"));

    docker.run(&["tag", &first, &name]).ok();
    let error = coracle(&cluster, APPLY).fails();
    let pull = Advice::at(&error, "is older than the one that runs");
    pull.run(&cluster).ok();
    coracle(&cluster, APPLY).ok();
    assert_eq!(image_of("wiki"), image);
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

/// Writes a project with a directory `data`, and one service that has no pods.
fn write_idle(cluster: &Cluster, directory: &str, service: &str, volumes: &[&str]) {
    fs::create_dir_all(cluster.path(&format!("{directory}/data"))).unwrap();
    let keys = json!({"image": "coracle.dev/examples/web:v1", "scale": 0, "volumes": volumes});
    let project = json!({"services": {service: keys}});
    cluster.write(&format!("{directory}/compose.yaml"), &project.to_string());
}

fn a_project_without_a_recorded_origin_is_not_replaced_by_another() {
    let cluster = Cluster::up();
    write_idle(&cluster, "photos/default", "photos", &[]);
    write_idle(&cluster, "wiki/default", "wiki", &[]);
    cluster.write(
        "objects.yaml",
        &coracle(&cluster, "apply -f photos/default -o yaml").ok(),
    );
    coracle(&cluster, "apply -f objects.yaml").ok();
    check_refusal(&cluster, "apply -f wiki/default", "no service in common");
    coracle(&cluster, "apply -f photos/default").ok();
}

fn an_imported_directory_is_not_mixed_up_with_other_projects() {
    let docker = Docker::new();
    let cluster = cluster_on(&docker);
    write_idle(&cluster, "photos/default", "app", &["./data:/data"]);
    let label = format!("--label=coracle.dev/node={}", docker.node);
    let mount = format!("--volume={}:/saved:ro", cluster.path("photos").display());
    let backup = docker
        .run(&["run", "-d", "--network=none", &label, &mount, IMAGE])
        .ok();
    let imported = coracle(
        &cluster,
        "apply -f photos/default --import photos/default/data",
    );
    docker.run(&["rm", "-f", backup.trim()]).ok();
    assert!(
        imported.stderr.contains("only the outdated original"),
        "{imported:?}"
    );
    imported.ok();

    write_idle(&cluster, "sync", "app", &["../photos/default/data:/data"]);
    check_refusal(&cluster, "apply -f sync", "is outdated");
    check_refusal(
        &cluster,
        "apply -f sync --import photos/default/data",
        "is outdated",
    );

    coracle(&cluster, "delete -f photos/default").ok();
    write_idle(&cluster, "wiki/default", "app", &["./data:/data"]);
    check_refusal(
        &cluster,
        "apply -f wiki/default",
        "photos/default/data, not those of",
    );
    coracle(&cluster, "apply -f photos/default").ok();
}

fn the_offered_command_imports_and_a_link_does_not_split_a_directory() {
    let cluster = Cluster::up();
    write_idle(&cluster, "shop", "app", &["./data:/data", "./link:/link"]);
    symlink("data", cluster.path("shop/link")).unwrap();
    for option in ["--dry-run", "-o yaml"] {
        let offer = coracle(&cluster, &format!("apply -f shop {option}")).stderr;
        assert!(offer.contains("coracle apply -f shop --import"), "{offer}");
    }
    check_refusal(
        &cluster,
        "apply -f shop --import shop/data --dry-run",
        "symbolic link",
    );
}

fn a_one_off_command_outlasts_an_apply_but_not_its_project() {
    let cluster = Cluster::up();
    write_idle(&cluster, "default", "app", &[]);
    coracle(&cluster, "apply -f default").ok();
    cluster.write(
        "job.yaml",
        &coracle(&cluster, "run --service app -o yaml -- migrate").ok(),
    );
    coracle(&cluster, "apply -f job.yaml").ok();
    coracle(&cluster, "apply -f default").ok();
    assert_eq!(cluster.names("jobs"), ["app-run"]);
    coracle(&cluster, "delete -f default").ok();
    assert!(cluster.names("jobs").is_empty());
}
