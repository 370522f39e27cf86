//! The data of containers: the volumes that an image declares, and other writers of bind mounts.

use serde_json::json;

use crate::harness::{
    Advice, Cluster, CommandOutput, Docker, IMAGE, Options, eventually, finish, program,
};
use crate::tests;

tests! {
    compose_keeps_an_images_volume_even_below_a_named_one: [Compose, Docker, Fuse],
    run_keeps_an_images_volume_whether_or_not_an_option_names_it: [Docker],
    a_manifest_that_does_not_mount_an_images_volume_gets_a_warning: [Docker],
    a_client_without_the_engine_starts_nothing_that_could_lose_data: [Compose, Docker],
    a_project_is_refused_while_something_else_may_write_to_its_data: [Compose, Docker],
}

/// Adds `$ROW` to a file that only its user may write, and prints that file in one line.
const DATABASE: &str = "coracle.test/database-with-volume:1";
pub(super) const APPLY: &str = "apply -f compose.yaml --wait";

pub(crate) fn cluster_on(docker: &Docker) -> Cluster {
    let arguments = ["--name", &docker.node, "--docker", docker.socket()];
    Cluster::with(&Options {
        arguments: &arguments,
        ..Options::default()
    })
}

fn cluster_with_database(docker: &Docker) -> Cluster {
    let cluster = cluster_on(docker);
    let dockerfile = format!(
        "FROM {IMAGE}
        RUN for tool in cp rm; do busybox ln -s busybox /bin/$tool; done && mkdir -p /srv/db \
            && echo seed >/srv/db/rows && busybox chown -R 33 /srv/db
        VOLUME /srv/db/
        USER 33
        CMD trap exit TERM; echo $ROW >>/srv/db/rows; echo $(cat /srv/db/rows); sleep 9999 & wait"
    );
    let context = cluster.path("image");
    std::fs::create_dir(&context).unwrap();
    cluster.write("image/Dockerfile", &dockerfile);
    docker
        .run(&["build", "-t", DATABASE, context.to_str().unwrap()])
        .ok();
    cluster
}

pub(super) fn coracle(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.coracle(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
pub(super) fn until_rows_are(cluster: &Cluster, rows: &str) {
    eventually("the database prints its rows", || {
        // A replaced pod may be gone before its log is read.
        let pods = cluster.names("pods");
        let [pod] = &pods[..] else {
            return Err(format!("{pods:?}"));
        };
        let log = cluster.logs(pod);
        if log.trim() == rows { Ok(()) } else { Err(log) }
    });
}

#[track_caller]
pub(super) fn check_refusal(cluster: &Cluster, line: &str, reason: &str) {
    let error = coracle(cluster, line).fails();
    assert!(error.contains(reason), "{error}");
}

fn compose_keeps_an_images_volume_even_below_a_named_one() {
    let docker = Docker::new();
    let cluster = cluster_with_database(&docker);
    let write = |image: &str, row: &str| {
        let db = json!({"image": image, "pull_policy": "never", "environment": {"ROW": row}, "volumes": ["parent:/srv:nocopy"]});
        let project = json!({"name": "default", "services": {"db": db}, "volumes": {"parent": {}}});
        cluster.write("compose.yaml", &project.to_string());
    };
    for row in ["one", "two"] {
        write(DATABASE, row);
        coracle(&cluster, APPLY).ok();
    }
    until_rows_are(&cluster, "seed one two");
    assert!(!cluster.events("reason=UnmountedVolume").contains("VOLUME"));

    write("coracle.test/absent:1", "three");
    check_refusal(&cluster, APPLY, "would start without its claim");
    coracle(&cluster, "delete -f compose.yaml").ok();
}

fn run_keeps_an_images_volume_whether_or_not_an_option_names_it() {
    let docker = Docker::new();
    let cluster = cluster_with_database(&docker);
    let run = format!("run {DATABASE} --name kept --no-service");
    coracle(&cluster, &format!("{run} -e ROW=one")).ok();
    check_refusal(&cluster, &format!("{run} --replicas 2"), "the same files");
    coracle(&cluster, &format!("{run} -e ROW=two --volume /srv/db")).ok();
    until_rows_are(&cluster, "seed one two");
    let deleted = coracle(&cluster, "delete kept");
    let delete = Advice::at(&deleted.stderr, "keeps its files. Delete them with");
    delete.run(&cluster).ok();
    cluster.until_gone(delete.arguments()[1]);
}

fn a_manifest_that_does_not_mount_an_images_volume_gets_a_warning() {
    let docker = Docker::new();
    let cluster = cluster_with_database(&docker);
    let spec = json!({"containers": [{"name": "db", "image": DATABASE}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db"}, "spec": spec});
    cluster.write("pod.yaml", &pod.to_string());
    let applied = coracle(&cluster, "apply -f pod.yaml --wait");
    assert!(applied.stderr.contains(r#"["/srv/db"]"#), "{applied:?}");
}

fn a_client_without_the_engine_starts_nothing_that_could_lose_data() {
    let docker = Docker::new();
    let cluster = cluster_with_database(&docker);
    let apply = |db: serde_json::Value| {
        let project = json!({"name": "default", "services": {"db": db}});
        cluster.write("compose.yaml", &project.to_string());
        let mut command = program(cluster.directory());
        command.args(["apply", "-f", "compose.yaml", "--data-dir", "data"]);
        command.current_dir(cluster.directory());
        command.env("DOCKER_HOST", "unix:///absent");
        finish(command)
    };
    let error = apply(json!({"image": DATABASE, "volumes": ["/srv/db"]})).fails();
    assert!(error.contains("cannot check that no other"), "{error}");

    apply(json!({"image": DATABASE})).ok();
    cluster.wait("the container is refused", "/api/v1/pods", |pods| {
        pods.to_string()
            .contains("a restart would delete the files")
    });
}

fn a_project_is_refused_while_something_else_may_write_to_its_data() {
    let docker = Docker::new();
    let cluster = cluster_on(&docker);
    // A node never touches a container without its cluster's label, but the harness removes this.
    let name = &docker.node;
    let files = cluster.path("files");
    std::fs::create_dir(&files).unwrap();
    let start = |options: &str| {
        let line = format!(
            "run -d --name {name} -l coracle.dev/node={name} --network none {options} {IMAGE}"
        );
        docker.run(&line.split(' ').collect::<Vec<_>>()).ok();
    };
    let db = json!({"image": IMAGE, "volumes": ["./files:/data"], "stop_grace_period": "1s"});
    let mut project = json!({"name": name, "services": {"db": db}});
    cluster.write("compose.yaml", &project.to_string());

    start(&format!("--restart always -v {}:/old", files.display()));
    check_refusal(&cluster, APPLY, &format!("the container {name} writes to"));
    docker.run(&["stop", "-t", "0", name]).ok();
    let error = coracle(&cluster, APPLY).fails();
    assert!(error.contains("starts again at boot"), "{error}");
    for step in Advice::at(&error, "remove it with: docker stop").steps() {
        step.run(&cluster).ok();
    }

    let labels = [
        &format!("project={name}"),
        "service=db",
        "oneoff=False",
        "config-hash=1",
    ]
    .map(|label| format!("-l com.docker.compose.{label}"))
    .join(" ");
    start(&format!(
        "-v /data --restart always --stop-timeout 0 {labels}"
    ));
    let error = coracle(&cluster, APPLY).fails();
    assert!(error.contains("Compose still runs this project"), "{error}");
    for step in [
        Advice::at(&error, "To keep an anonymous one, use"),
        Advice::at(&error, "` and `docker stop"),
    ] {
        step.with(name).run(&cluster).ok();
    }
    coracle(&cluster, "apply -f compose.yaml --dry-run").ok();
    docker.run(&["start", name]).ok();
    let error = coracle(&cluster, APPLY).fails();
    let down = Advice::at(&error, "remove it with: docker compose");
    // The option removes the anonymous volume, which nothing else would.
    down.with("--volumes").run(&cluster).ok();
    assert!(!cluster.names("namespaces").contains(name));

    // Its own pod is no obstacle the second time, unlike for a second copy such as that of `dev`.
    coracle(&cluster, APPLY).ok();
    coracle(&cluster, APPLY).ok();
    let second = "apply -f compose.yaml -n second --dry-run";
    check_refusal(
        &cluster,
        second,
        &format!("in the namespace {name} writes to"),
    );
    project["x-shared-paths"] = json!(["./files"]);
    cluster.write("compose.yaml", &project.to_string());
    coracle(&cluster, second).ok();
    coracle(&cluster, "delete -f compose.yaml").ok();
}
