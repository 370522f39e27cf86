//! A full disk. The member keeps running, can restart, accepts deletions, and accepts all writes
//! again once there is space.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use crate::command_line::develop::until_contains;
use crate::data::kept_files::{create_claim, local_claim, until_kept};
use crate::harness::{Advice, Cluster, Notes, Options, eventually, finish, machines, program};
use crate::tests;

tests! {
    a_program_that_has_filled_the_disk_deletes_a_file_of_its_claim_and_writes_again: [Namespaces, WasmTargets],
    a_file_of_a_claim_is_deleted_although_both_other_disks_are_full: [Namespaces, WasmTargets, Members(3)],
    a_deleted_file_of_a_claim_frees_the_disk_while_the_program_keeps_writing: [WasmTargets],
    a_member_runs_starts_and_accepts_deletions_on_a_full_disk: [Namespaces],
    a_leader_with_a_full_disk_does_not_stop_the_writes_of_other_members: [Namespaces, Members(3)],
    kept_files_go_before_a_low_disk_puts_the_node_under_pressure: [Namespaces],
    a_restore_costs_no_other_claim_its_only_copy: [Namespaces],
    a_restore_costs_no_claim_on_another_node_its_only_copy: [Namespaces, Members(2)],
    why_advises_freeing_space_for_a_database_on_a_full_disk: [Namespaces],
    a_log_that_cannot_be_overwritten_stops_the_process_and_loses_no_acknowledged_write: [Program("prlimit")],
}

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";

/// A 32 MiB file system mounted over a directory until the value is dropped.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn over(directory: &Path) -> Self {
        let mut mount = Command::new("mount");
        mount
            .args(["-t", "tmpfs", "-o", "size=32m,mode=700", "small"])
            .arg(directory);
        finish(mount).ok();
        Self(directory.to_owned())
    }

    /// Uses up all free space.
    fn fill(&self) {
        let file = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.0.join("videos"));
        let filled = std::io::copy(
            &mut std::io::repeat(1).take(64 << 20),
            &mut file.expect("a file is created"),
        );
        assert_eq!(
            filled.expect_err("the disk is small").kind(),
            std::io::ErrorKind::StorageFull
        );
    }

    /// Uses up all but this many bytes.
    fn leave(&self, bytes: usize) {
        let space = rustix::fs::statvfs(&self.0).unwrap();
        let free = usize::try_from(space.f_bavail * space.f_frsize).unwrap();
        fs::write(self.0.join("videos"), vec![1; free - bytes]).unwrap();
    }

    fn free(&self) {
        fs::remove_file(self.0.join("videos")).expect("the file exists");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Stops the background process on drop, even after a failed assertion.
struct Detached<'a>(&'a Cluster);

impl Drop for Detached<'_> {
    fn drop(&mut self) {
        self.0.coracle(&["down", "--data-dir", "data"]);
    }
}

/// Creates a 200 KiB ConfigMap, and returns the response's code and body. The code is 0 if there
/// was no response.
fn create(cluster: &Cluster, name: &str) -> (u16, String) {
    let body = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": name}, "data": {"a": "x".repeat(200 << 10)}});
    let response = cluster.http().send(
        "POST",
        MAPS,
        "application/json",
        body.to_string().into_bytes(),
    );
    response.map_or((0, String::new()), |response| {
        (response.code, response.text)
    })
}

/// Creates ConfigMaps until one is not acknowledged. Returns the names of the others, and the last
/// response.
fn create_until_refused(cluster: &Cluster) -> (Vec<String>, (u16, String)) {
    let mut created = Vec::new();
    for name in (0..100).map(|number| format!("map-{number}")) {
        match create(cluster, &name) {
            (201, _) => created.push(name),
            refusal => return (created, refusal),
        }
    }
    panic!("the cluster refuses no write")
}

#[track_caller]
fn delete(cluster: &Cluster, path: &str) {
    let response = cluster
        .http()
        .send("DELETE", path, "application/json", Vec::new())
        .expect("the member answers");
    assert_eq!(response.code, 200, "{response:?}");
    eventually("it is gone", || {
        Some(cluster.http().get(path))
            .filter(|response| response.code != 404)
            .map_or(Ok(()), Err)
    });
}

#[track_caller]
fn until_created(cluster: &Cluster, name: &str) {
    eventually("a write is accepted", || match create(cluster, name) {
        // A write that got no response may still have taken effect.
        (201 | 409, _) => Ok(()),
        other => Err(other),
    });
}

fn a_member_runs_starts_and_accepts_deletions_on_a_full_disk() {
    // The data, the keys, the kubeconfig and the output of `up -d` share the disk, as on a laptop.
    let cluster = Cluster::not_started();
    let disk = SmallDisk::over(cluster.directory());
    let _detached = Detached(&cluster);
    let up = |arguments: &[&str]| {
        let usual = [
            "up",
            "-d",
            "--data-dir",
            "data",
            "--docker",
            "off",
            "--host-network",
            "off",
        ];
        cluster.coracle(&[&usual, arguments].concat()).ok();
        eventually("the member is ready", || {
            match cluster
                .http()
                .send("GET", "/readyz", "text/plain", Vec::new())
            {
                Ok(response) if response.code == 200 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    };
    up(&["--listen", &format!("{}:0", cluster.ip())]);
    cluster.write(
        "more.yaml",
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: more}}",
    );
    let pod = json!({"metadata": {"name": "hog"}, "spec": {"containers": [{"name": "c", "image": "absent", "imagePullPolicy": "Never"}]}});
    cluster
        .http()
        .send(
            "POST",
            PODS,
            "application/json",
            pod.to_string().into_bytes(),
        )
        .expect("the member answers");
    cluster.wait("the node has the pod", &format!("{PODS}/hog"), |pod| {
        pod["status"]["containerStatuses"].is_array()
    });
    until_created(&cluster, "before");

    disk.fill();
    let (created, (code, text)) = create_until_refused(&cluster);
    assert!(
        code == 507 && text.contains("the disk of this member is full"),
        "{code} {text}"
    );
    delete(&cluster, &format!("{MAPS}/before"));
    assert_eq!(
        cluster.coracle(&["down", "--data-dir", "data"]).ok(),
        "Coracle has stopped on this machine.\n"
    );
    // Without its last block, the output file cannot take another line.
    for output in
        fs::read_dir(cluster.path(".local/share/coracle-logs")).expect("the output has a directory")
    {
        fs::write(output.expect("it can be listed").path(), "").expect("the file is emptied");
    }
    disk.fill();
    up(&["-f", "more.yaml"]);
    assert_eq!(create(&cluster, "refused").0, 507);
    delete(&cluster, &format!("{PODS}/hog"));

    disk.free();
    until_created(&cluster, "after");
    for name in created {
        cluster.get(&format!("{MAPS}/{name}"));
    }
}

fn a_leader_with_a_full_disk_does_not_stop_the_writes_of_other_members() {
    let mut full = Cluster::not_started();
    fs::create_dir(full.data_dir()).expect("cannot create a directory");
    let disk = SmallDisk::over(&full.data_dir());
    full.start(&[
        "--nodes",
        "0",
        "--name",
        "full",
        "--listen",
        &format!("{}:0", full.ip()),
    ]);
    let token = machines::token(&full);
    let others =
        ["second", "third"].map(|name| full.joined(&token, &["--nodes", "0", "--name", name]));
    eventually("all three vote", || {
        let table = machines::table(&full);
        if table
            .iter()
            .all(|row| matches!(&*row[2], "leader" | "follower"))
        {
            Ok(())
        } else {
            Err(table)
        }
    });
    disk.fill();
    // These writes exceed the reserved space.
    for number in 0..48 {
        until_created(&others[0], &format!("map-{number}"));
    }
    disk.free();
    full.wait(
        "the member has caught up",
        &format!("{MAPS}/map-47"),
        |_| true,
    );
    until_created(&full, "after");
}

fn a_log_that_cannot_be_overwritten_stops_the_process_and_loses_no_acknowledged_write() {
    let mut cluster = Cluster::not_started();
    let mut command = Command::new("sh");
    command
        .args(["-c", "trap '' XFSZ; exec \"$@\"", "sh"])
        .arg(program(cluster.directory()).get_program());
    command.env("HOME", cluster.directory());
    cluster.run_program(
        command,
        &[
            "up",
            "--nodes",
            "0",
            "--listen",
            &format!("{}:0", cluster.ip()),
        ],
    );
    let answered: Vec<String> = (0..6).map(|number| format!("before-{number}")).collect();
    for name in &answered {
        until_created(&cluster, name);
    }
    // This limit also fails writes into the reserve, as a full copy-on-write file system does.
    let mut limit = Command::new("prlimit");
    limit.args([
        "--pid",
        &cluster.pid().to_string(),
        &format!("--fsize={}:", 1 << 20),
    ]);
    finish(limit).ok();
    assert_ne!(create(&cluster, "unanswered").0, 201);
    let status = cluster.wait_for_exit();
    let printed = cluster.output();
    assert_eq!(status.code(), Some(1), "{printed}");
    let last = printed.lines().last().unwrap_or_default();
    assert!(
        last.starts_with("error: ") && last.contains("raft.log cannot be written: "),
        "{printed}"
    );
    assert!(
        last.ends_with("free up space on that disk, then start again"),
        "{printed}"
    );
    assert!(!printed.contains("panicked"), "{printed}");

    cluster.start(&["--nodes", "0"]);
    for name in answered {
        cluster.get(&format!("{MAPS}/{name}"));
    }
}

fn a_restore_costs_no_other_claim_its_only_copy() {
    let mut cluster = Cluster::not_started();
    fs::create_dir_all(cluster.data_dir()).unwrap();
    let disk = SmallDisk::over(&cluster.data_dir());
    cluster.start(&["--name", "a", "--listen", &format!("{}:0", cluster.ip())]);
    let run = |line: &str| cluster.coracle(&line.split(' ').collect::<Vec<_>>());
    fs::write(local_claim(&cluster, "only", "a").join("note"), "tea").unwrap();
    cluster.delete("pvc/only");
    until_kept(&cluster, "default/only", 1);
    fs::create_dir(cluster.path("files")).unwrap();
    fs::write(cluster.path("files/photo"), vec![1; 2 << 20]).unwrap();
    create_claim(&cluster, "photos", "replicated", "a");
    run("volume restore photos --from files").ok();
    cluster.delete("pvc/photos");
    until_kept(&cluster, "default/photos", 1);
    local_claim(&cluster, "other", "a");
    create_claim(&cluster, "photos", "replicated", "a");
    // A node sets 2 MiB of this disk aside when it opens its first copy, which happens after the
    // claim is bound. If that came after the next step, it would make the disk low.
    eventually("the copy is open", || {
        let list = run("volume list").ok();
        list.contains("a (follower").then_some(()).ok_or(list)
    });

    // The disk is low with less than 3.2 MiB.
    disk.leave(5 << 20);
    for restore in ["photos", "other --from files"] {
        let refusal = run(&format!("volume restore {restore}")).fails();
        assert!(refusal.contains("the last copy of others"), "{refusal}");
    }

    disk.free();
    run("volume restore photos").ok();
    disk.leave(2 << 20);
    until_kept(&cluster, "default/photos", 0);
    until_kept(&cluster, "default/only", 1);
}

fn a_restore_costs_no_claim_on_another_node_its_only_copy() {
    let mut a = Cluster::not_started();
    fs::create_dir_all(a.data_dir()).unwrap();
    let disk = SmallDisk::over(&a.data_dir());
    a.start(&["--name", "a", "--listen", &format!("{}:0", a.ip())]);
    let _b = a.joined(&machines::token(&a), &["--name", "b"]);
    let only = local_claim(&a, "only", "a");
    fs::write(only.join("film"), vec![1; 8 << 20]).unwrap();
    a.delete("pvc/only");
    until_kept(&a, "default/only", 1);
    fs::create_dir(a.path("files")).unwrap();
    fs::write(a.path("files/photo"), vec![1; 3 << 20]).unwrap();
    create_claim(&a, "photos", "replicated", "b");
    eventually("both nodes have a copy", || {
        let list = a.coracle(&["volume", "list"]).ok();
        (list.contains("a (") && list.contains("b ("))
            .then_some(())
            .ok_or(list)
    });

    // The disk is low with less than 3.2 MiB.
    disk.leave(5 << 20);
    let restore = [
        "volume", "restore", "photos", "--from", "files", "--to", "b",
    ];
    let refusal = a.coracle(&restore).fails();
    assert!(
        refusal.contains("the node a has room for these"),
        "{refusal}"
    );
    let id = until_kept(&a, "default/only", 1).remove(0);

    let list = Advice::at(&refusal, "free some space, or choose among").run(&a);
    assert!(list.ok().contains(&id));
    let purge = Advice::at(&refusal, "` with `coracle volume purge");
    purge.with(&format!("{id} --yes")).run(&a).ok();
    a.coracle(&restore).ok();
}

fn kept_files_go_before_a_low_disk_puts_the_node_under_pressure() {
    let mut cluster = Cluster::not_started();
    fs::create_dir_all(cluster.data_dir()).unwrap();
    let disk = SmallDisk::over(&cluster.data_dir());
    cluster.start(&["--name", "a", "--listen", &format!("{}:0", cluster.ip())]);
    // Another tenant's files are the oldest, but smaller.
    cluster.create("namespace/shop", json!({}));
    let claims = "/api/v1/namespaces/shop/persistentvolumeclaims";
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = json!({"metadata": {"name": "orders"}, "spec": spec});
    cluster.request("POST", claims, &claim).ok();
    fs::create_dir(cluster.path("files")).unwrap();
    cluster.write("files/note", "tea");
    cluster.until_ready("node/a");
    cluster
        .coracle(&["volume", "restore", "orders", "-nshop", "--from=files"])
        .ok();
    cluster.request("DELETE", claims, &json!({})).ok();
    until_kept(&cluster, "shop/orders", 1);
    for name in ["old", "new"] {
        fs::write(
            local_claim(&cluster, name, "a").join("file"),
            vec![1; 4 << 20],
        )
        .unwrap();
        cluster.delete(&format!("pvc/{name}"));
        until_kept(&cluster, &format!("default/{name}"), 1);
    }

    disk.leave(2 << 20);
    cluster.wait("an Event names the claim", "/api/v1/events", |events| {
        events
            .to_string()
            .contains("default/old, because the disk is almost full")
    });
    until_kept(&cluster, "default/old", 0);
    until_kept(&cluster, "shop/orders", 1);
    until_kept(&cluster, "default/new", 1);
    assert!(
        !cluster
            .read("node/a")
            .text
            .contains("KubeletHasDiskPressure")
    );
}

fn why_advises_freeing_space_for_a_database_on_a_full_disk() {
    let cluster = Cluster::up();
    // The member's own log stays writable, so that the copy can report.
    let copies = cluster.data_dir().join("replicated");
    fs::create_dir_all(&copies).expect("a directory is created");
    let disk = SmallDisk::over(&copies);
    let metadata = json!({"name": "notes", "annotations": {"coracle.dev/database": "true"}});
    let spec = json!({"storageClassName": "replicated", "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "64Mi"}}});
    let claim = json!({"metadata": metadata, "spec": spec});
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    cluster.request("POST", claims, &claim).ok();
    let sql = |statement| cluster.coracle(&["sql", "pvc/notes", statement]);
    sql("CREATE TABLE t (a)").ok();

    disk.fill();
    sql("INSERT INTO t VALUES (randomblob(8000000))").fails();

    let advice = eventually("the full disk is reported", || {
        let why = cluster.coracle(&["why", "pvc/notes"]).stdout;
        if why.contains("has a full disk") {
            Ok(why)
        } else {
            Err(why)
        }
    });
    assert!(advice.contains("Free what its copies"), "{advice}");
    assert!(!advice.contains("revive"), "{advice}");
}

fn node_a() -> Cluster {
    Cluster::with(&Options {
        arguments: &["--name", "a"],
        ..Options::default()
    })
}

fn a_program_that_has_filled_the_disk_deletes_a_file_of_its_claim_and_writes_again() {
    let mut cluster = node_a();
    let copies = cluster.data_dir().join("replicated");
    fs::create_dir_all(&copies).expect("a directory is created");
    let disk = SmallDisk::over(&copies);
    let notes = Notes::start_in("replicated", &cluster, "notes", "a");
    notes.add(&cluster, "monday");
    assert_ne!(cluster.read(&notes.url("store/40")).code, 200);
    // Another program takes the last bytes.
    disk.fill();

    cluster.read(&notes.url("delete")).ok();
    cluster.read(&notes.url("store/16")).ok();
    notes.add(&cluster, "tuesday");

    cluster.kill();
    cluster.start(&["--name", "a"]);
    notes.until_served(&cluster, &["monday", "tuesday"]);
}

fn a_deleted_file_of_a_claim_frees_the_disk_while_the_program_keeps_writing() {
    let cluster = node_a();
    let notes = Notes::start_in("replicated", &cluster, "notes", "a");
    cluster.read(&notes.url("store/40")).ok();
    let mut copies = fs::read_dir(cluster.data_dir().join("replicated")).expect("it exists");
    let copy = copies.next().expect("there is a copy").expect("it is read");
    let stored = || {
        fs::metadata(copy.path().join("blocks"))
            .expect("it exists")
            .len()
    };
    assert!(stored() > 32 << 20);

    cluster.read(&notes.url("delete")).ok();
    eventually("the file of blocks has shrunk", || {
        notes.add(&cluster, "busy");
        if stored() < 1 << 20 {
            Ok(())
        } else {
            Err(stored())
        }
    });
    let status = cluster.coracle(&["status", "--all"]).ok();
    assert!(status.contains("volume logs"), "{status}");
}

fn a_file_of_a_claim_is_deleted_although_both_other_disks_are_full() {
    let [a, b, c] = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    let disks = [&b, &c].map(|member| {
        let copies = member.data_dir().join("replicated");
        fs::create_dir_all(&copies).expect("a directory is created");
        SmallDisk::over(&copies)
    });
    let notes = Notes::start_in("replicated", &a, "notes", "a");
    until_contains("3 of 3", || a.coracle(&["why", "pvc/notes"]).stdout);
    a.read(&notes.url("store/8")).ok();
    disks.iter().for_each(SmallDisk::fill);

    a.read(&notes.url("delete")).ok();
    a.read(&notes.url("store/2")).ok();
}
