//! Backups of claims whose pods write all the time.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{
    Cluster, Docker, Notes, Options, commits_in, eventually, finish, machines, tally_program,
};
use crate::tests;

tests! {
    all_claims_of_a_guest_on_another_member_are_saved_at_one_instant: [WasmTargets, Members(2), Program("tar")],
    the_claims_of_two_pods_on_two_members_are_saved_at_one_instant: [WasmTargets, Members(2)],
    a_container_is_saved_at_one_instant_and_goes_on_afterwards: [Docker],
    a_member_thaws_a_container_that_it_has_left_frozen: [Docker],
    commands_that_start_during_backups_succeed_and_leave_nothing_frozen: [Docker, Kubectl],
    a_scheduled_backup_with_an_unreadable_claim_is_incomplete_and_replaces_no_complete_one: [WasmTargets],
}

const GUEST: &str = "localhost:1/tally:1";

/// Starts the pod `tally` on a node, with a claim of each of these classes.
fn start_tally(cluster: &Cluster, node: &str, mut container: Value, classes: &[&str]) {
    cluster.until_ready(&format!("node/{node}"));
    let mut volumes = Vec::new();
    let mut mounts = Vec::new();
    for (number, class) in classes.iter().enumerate() {
        let name = format!("data-{number}");
        let spec = json!({"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}});
        cluster.create(&format!("pvc/{name}"), json!({"spec": spec}));
        volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        mounts.push(json!({"name": name, "mountPath": format!("/{name}")}));
    }
    container["name"] = "main".into();
    container["args"] = mounts.iter().map(|it| it["mountPath"].clone()).collect();
    container["volumeMounts"] = mounts.into();
    let spec = json!({
        "nodeSelector": {"kubernetes.io/hostname": node},
        "terminationGracePeriodSeconds": 1,
        "containers": [container],
        "volumes": volumes,
    });
    cluster.create("pod/tally", json!({"spec": spec}));
    cluster.until_ready("pod/tally");
    eventually("the pod has its files", || {
        let log = cluster.logs("tally");
        log.contains("counting").then_some(()).ok_or(log)
    });
}

fn import_guest(cluster: &Cluster) -> Value {
    fs::write(cluster.path("tally.wasm"), tally_program()).unwrap();
    let import = ["image", "import", GUEST, "tally.wasm"];
    cluster.coracle(&import).ok();
    json!({"image": GUEST})
}

/// Saves and restores a backup, checks that it comes from one instant, and returns its commits.
fn back_up(cluster: &Cluster, claims: usize) -> u64 {
    let directory = tempfile::tempdir().unwrap();
    let [file, restored] = ["backup", "restored"].map(|name| directory.path().join(name));
    let [file, data_dir] = [&file, &restored].map(|path| path.to_str().unwrap());
    cluster.coracle(&["snapshot", "save", file]).ok();
    let restore = ["snapshot", "restore", file, "--data-dir", data_dir];
    cluster.coracle(&restore).ok();

    let read = |number| {
        let volume = cluster.field(&format!("pvc/data-{number}"), "/spec/volumeName");
        let mut files = restored.join("volumes").join(&volume);
        // A replicated volume stays an archive until its node starts.
        if !files.exists() {
            let mut tar = Command::new("tar");
            tar.arg("-xf").arg(format!("volumes-restored/{volume}"));
            tar.arg("files").current_dir(&restored);
            finish(tar).ok();
            files = restored.join("files");
        }
        fs::read(files.join("tally")).unwrap()
    };
    let files: Vec<_> = (0..claims).map(read).collect();
    commits_in(&files).expect("the backup comes from one instant")
}

/// Checks several backups, and that the pod has gone on writing after them.
fn check_backups(cluster: &Cluster, claims: usize) {
    let mut commits = 0;
    for _ in 0..3 {
        commits = eventually("the pod goes on writing", || {
            let found = back_up(cluster, claims);
            (found > commits).then_some(found).ok_or(found)
        });
    }
    let restarts = cluster.field("pod/tally", "/status/containerStatuses/0/restartCount");
    assert_eq!(restarts, "0");
}

fn named(arguments: &[&str]) -> Cluster {
    Cluster::with(&Options {
        arguments: &[&["--name"], arguments].concat(),
        ..Options::default()
    })
}

fn all_claims_of_a_guest_on_another_member_are_saved_at_one_instant() {
    let a = named(&["a"]);
    let _b = a.joined(&machines::token(&a), &["--name", "b"]);
    let classes = ["local", "replicated", "local"];
    start_tally(&a, "b", import_guest(&a), &classes);
    check_backups(&a, classes.len());
}

/// A client stores an upload in one claim, and then its row in the other.
fn the_claims_of_two_pods_on_two_members_are_saved_at_one_instant() {
    let a = named(&["a"]);
    let _b = a.joined(&machines::token(&a), &["--name", "b"]);
    let uploads = Notes::start(&a, "uploads", "a");
    let rows = Notes::start(&a, "rows", "b");
    let volume = |claim: &str| a.field(&format!("pvc/{claim}"), "/spec/volumeName");
    let volumes = ["uploads", "rows"].map(volume);
    std::thread::scope(|scope| {
        let backups = scope.spawn(|| {
            for round in 0..4 {
                let [file, restored] = ["backup", "restored"].map(|it| format!("{it}-{round}"));
                a.coracle(&["snapshot", "save", &file]).ok();
                a.coracle(&["snapshot", "restore", &file, "--data-dir", &restored])
                    .ok();
                let [uploads, rows] = volumes.each_ref().map(|volume| {
                    let files = fs::read_dir(a.path(&restored).join("volumes").join(volume));
                    let texts = files
                        .unwrap()
                        .map(|it| fs::read_to_string(it.unwrap().path()));
                    texts
                        .map(|text| text.unwrap().lines().count())
                        .sum::<usize>()
                });
                assert!(
                    uploads == rows || uploads == rows + 1,
                    "{uploads} uploads, {rows} rows"
                );
            }
        });
        while !backups.is_finished() {
            uploads.add(&a, "photo");
            rows.add(&a, "photo");
        }
    });
}

fn cluster_with_container(docker: &Docker) -> Cluster {
    let cluster = named(&[&docker.node, "--docker", docker.socket()]);
    let container = json!({
        "image": docker.test_program("tally"),
        "command": ["tally"],
        "securityContext": {"runAsUser": rustix::process::geteuid().as_raw()},
    });
    start_tally(&cluster, &docker.node, container, &["local"]);
    cluster
}

fn a_container_is_saved_at_one_instant_and_goes_on_afterwards() {
    let docker = Docker::new();
    check_backups(&cluster_with_container(&docker), 1);
}

/// Docker Engine 20.10.24 refuses a command in a frozen container, so the node makes it wait.
fn commands_that_start_during_backups_succeed_and_leave_nothing_frozen() {
    let docker = Docker::new();
    let cluster = named(&[&docker.node, "--docker", docker.socket()]);
    let container = json!({
        "image": "coracle.test/busybox:1",
        "command": ["sh", "-c", "echo counting; sleep 3600"],
    });
    start_tally(&cluster, &docker.node, container, &["local"]);

    std::thread::scope(|scope| {
        let backups = scope.spawn(|| {
            for number in 0..10 {
                let file = format!("{number}.backup");
                cluster.coracle(&["snapshot", "save", &file]).ok();
            }
        });
        while !backups.is_finished() {
            assert_eq!(cluster.kubectl("exec tally -- echo running"), "running\n");
        }
    });
}

fn a_member_thaws_a_container_that_it_has_left_frozen() {
    let docker = Docker::new();
    let mut cluster = cluster_with_container(&docker);
    let container = &docker.containers("coracle.dev/container=main")[0];
    cluster.kill();
    // This is what remains if a service manager kills the pause's watchdog with the member.
    docker.run(&["pause", container]).ok();

    cluster.start(&["--name", &docker.node, "--docker", docker.socket()]);
    eventually("the container runs again", || {
        let state = docker.inspect(container, "{{.State.Status}}");
        (state == "running").then_some(()).ok_or(state)
    });
}

fn a_scheduled_backup_with_an_unreadable_claim_is_incomplete_and_replaces_no_complete_one() {
    let backups = tempfile::tempdir().unwrap();
    let directory = backups.path().to_str().unwrap();
    let cluster = named(&["a"]);
    let passphrase = cluster.passphrase_option();
    let schedule = ["--backup-every=2s", "--backup-keep=1", &passphrase];
    cluster
        .coracle(&[&["settings", "--backup-dir", directory], &schedule[..]].concat())
        .ok();
    let names = |is_incomplete: bool| -> Vec<String> {
        eventually("the backups are listed", || {
            let all = cluster.scheduled_backups(backups.path());
            let wanted = all.iter().filter(|it| it.is_complete != is_incomplete);
            let ids = wanted.map(|it| it.id.clone()).collect();
            (!all.is_empty()).then_some(ids).ok_or(())
        })
    };
    eventually("a backup is complete", || names(false).pop().ok_or(()));
    start_tally(&cluster, "a", import_guest(&cluster), &["local"]);

    // An archive cannot hold a path of this length.
    let volume = cluster.field("pvc/data-0", "/spec/volumeName");
    let deep = vec!["d".repeat(200); 16].join("/");
    fs::create_dir_all(cluster.data_dir().join("volumes").join(volume).join(deep)).unwrap();
    let earlier = names(true);
    let first = eventually("a backup is incomplete", || {
        let mut incomplete = names(true).into_iter();
        incomplete.find(|name| !earlier.contains(name)).ok_or(())
    });
    let complete = names(false);
    eventually("another one has replaced it", || {
        let incomplete = names(true);
        (!incomplete.contains(&first))
            .then_some(())
            .ok_or(incomplete)
    });
    assert_eq!(complete.len(), 1);
    assert_eq!(names(false), complete);
}
