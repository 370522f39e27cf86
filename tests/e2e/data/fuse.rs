//! Replicated volumes for containers: the FUSE mount itself, and real databases on it.
//!
//! A process must not use its own mount, so other programs make all the calls.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use coracle_fuse::{Mount, PinError};
use coracle_runtime::budget::{Budgets, Owner};
use coracle_volume::{FileError, FileSystem, MemoryVolume};
use serde_json::{Value, json};

use crate::harness::{Cluster, CommandOutput, Docker, Options, eventually, finish};
use crate::tests;

tests! {
    redis_with_its_defaults_keeps_its_keys_on_a_replicated_claim_over_a_shutdown: [Kubectl, Docker, Fuse, Program("redis-server")],
    postgresql_keeps_its_rows_on_a_replicated_claim_over_a_kill_and_a_restart: [Kubectl, Docker, Fuse, Program("pg_ctlcluster")],
    sqlite_in_wal_mode_keeps_its_rows_on_a_replicated_claim_over_a_kill: [Kubectl, Docker, Fuse, Program("sqlite3")],
    random_calls_give_the_same_results_as_in_a_local_directory: [Fuse, Python("mmap")],
    only_what_a_program_has_synced_survives_a_failover: [Fuse],
    pipes_and_sockets_carry_data_and_keep_their_type_over_a_failover: [Fuse, Python("socket")],
    a_program_sees_a_full_volume_and_a_failed_sync: [Fuse],
    a_pinned_sub_path_cannot_be_replaced_with_a_link: [Fuse],
    a_sub_path_appears_although_a_program_has_just_missed_or_removed_it: [Fuse],
    a_sync_keeps_the_earlier_writes_to_a_file_that_is_still_open: [Fuse, Python("os")],
    a_fenced_mount_stops_opening_the_files_that_the_kernel_has_cached: [Fuse],
    the_mount_point_shows_nothing_and_is_gone_with_the_mount: [Fuse],
}

const CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, \
                     spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], \
                     resources: {requests: {storage: 1Gi}}}}";

fn mount(volume: &Arc<MemoryVolume>) -> Mount {
    let files = Arc::clone(volume) as Arc<dyn FileSystem>;
    Mount::new(files, &Budgets::default(), Owner::claim("shop", "data")).unwrap()
}

fn empty(capacity: u64) -> Arc<MemoryVolume> {
    Arc::new(MemoryVolume::with_capacity(capacity))
}

/// Runs a shell script in a mounted volume, and stops at its first failure.
fn shell(mount: &Mount, script: &str) -> CommandOutput {
    let mut command = Command::new("sh");
    command
        .env("LC_ALL", "C")
        .args(["-ec", &format!("cd \"$0\"; {script}")])
        .arg(mount.path());
    finish(command)
}

fn random_calls_give_the_same_results_as_in_a_local_directory() {
    for seed in 0..10 {
        let local = tempfile::tempdir().unwrap();
        let mount = mount(&empty(1 << 30));
        let mut command = Command::new("python3");
        command
            .args(["-c", include_str!("fuse/operations.py")])
            .args([seed.to_string().as_str(), "1000"])
            .args([local.path(), mount.path()]);
        finish(command).ok();
    }
}

fn only_what_a_program_has_synced_survives_a_failover() {
    let syncs = [
        "echo kept | dd of=file conv=fsync",
        "echo kept | dd of=file conv=fdatasync",
        "echo kept | dd of=file oflag=dsync",
        "echo kept >new; mv new file; sync .",
    ];
    for sync in syncs {
        let volume = empty(1 << 20);
        let old = mount(&volume);
        shell(&old, &format!("{sync}; echo lost >unsynced")).ok();
        let new = mount(&Arc::new(volume.fail_over()));
        assert_eq!(shell(&new, "ls; cat file").ok(), "file\nkept\n", "{sync}");
        let mut late = Command::new("mkdir");
        late.env("LC_ALL", "C").arg(old.path().join("late"));
        let fenced = finish(late).fails();
        assert!(fenced.contains("Input/output error"), "{fenced}");
    }
}

fn pipes_and_sockets_carry_data_and_keep_their_type_over_a_failover() {
    let volume = empty(1 << 20);
    let old = mount(&volume);
    let pipe = "echo piped >pipe & cat pipe";
    assert_eq!(shell(&old, &format!("mkfifo pipe; {pipe}")).ok(), "piped\n");
    let socket = "python3 -c \"from socket import *; \
        server = socket(AF_UNIX); server.bind('socket'); server.listen(); \
        client = socket(AF_UNIX); client.connect('socket'); client.send(b'sent'); \
        print(server.accept()[0].recv(4).decode())\"";
    assert_eq!(shell(&old, &format!("{socket}; sync .")).ok(), "sent\n");
    shell(&old, "mknod null c 1 3").fails();

    let new = mount(&Arc::new(volume.fail_over()));
    let again = shell(&new, &format!("stat -c %F *; {pipe}; rm socket; {socket}"));
    assert_eq!(again.ok(), "fifo\nsocket\npiped\nsent\n");
}

fn a_program_sees_a_full_volume_and_a_failed_sync() {
    let volume = empty(1 << 20);
    let mount = mount(&volume);
    assert_eq!(shell(&mount, "stat -f -c '%b %S' .").ok(), "256 4096\n");
    let full = shell(&mount, "dd if=/dev/urandom of=large bs=64k count=32").fails();
    assert!(full.contains("No space left on device"), "{full}");
    shell(&mount, "rm large").ok();
    eventually("the space is free again", || {
        let ran = shell(&mount, "dd if=/dev/urandom of=small bs=64k count=8");
        if ran.code == Some(0) {
            Ok(())
        } else {
            Err(ran)
        }
    });

    volume.set_sync_error(Some(FileError::NoMajority));
    let failed = shell(&mount, "sync small").fails();
    assert!(failed.contains("Input/output error"), "{failed}");
}

fn a_pinned_sub_path_cannot_be_replaced_with_a_link() {
    let mount = mount(&empty(1 << 20));
    let pinned = mount.pin(Path::new("a/b")).unwrap();
    for attack in ["rmdir a/b", "mv a c", "mkdir d; mv -T d a/b"] {
        let refused = shell(&mount, attack).fails();
        assert!(refused.contains("resource busy"), "{refused}");
    }
    drop(pinned);
    shell(&mount, "rmdir a/b; ln -s / a/b").ok();
    assert_eq!(mount.pin(Path::new("a/b")).unwrap_err(), PinError::Symlink);
}

fn a_sub_path_appears_although_a_program_has_just_missed_or_removed_it() {
    for script in ["test ! -e a", "mkdir a; rmdir a", "mkdir a; mv a b"] {
        let mount = mount(&empty(1 << 20));
        shell(&mount, script).ok();
        let _pinned = mount.pin(Path::new("a")).unwrap();
        shell(&mount, "test -d a").ok();
    }
}

fn a_sync_keeps_the_earlier_writes_to_a_file_that_is_still_open() {
    let volume = empty(1 << 20);
    let script = "python3 -c \"from os import *; \
        write(open('file', O_WRONLY | O_CREAT), b'kept'); fsync(open('.', O_RDONLY))\"";
    shell(&mount(&volume), script).ok();
    let new = mount(&Arc::new(volume.fail_over()));
    assert_eq!(shell(&new, "cat file").ok(), "kept");
}

fn a_fenced_mount_stops_opening_the_files_that_the_kernel_has_cached() {
    let volume = empty(1 << 20);
    let old = mount(&volume);
    shell(&old, "echo cached >file; cat file").ok();
    let _new = volume.fail_over();
    eventually("the file cannot be read", || {
        let ran = shell(&old, "cat file");
        if ran.code == Some(0) {
            Err(ran)
        } else {
            Ok(())
        }
    });
}

fn the_mount_point_shows_nothing_and_is_gone_with_the_mount() {
    let mount = mount(&empty(1 << 20));
    assert_eq!(shell(&mount, "ls -A ..").ok(), "");
    let point = mount.path().parent().unwrap().to_owned();
    drop(mount);
    assert!(!point.exists());
}

/// A database in the pod `db-0`, which mounts a replicated claim at `/data`.
struct Database<'a> {
    docker: &'a Docker,
    cluster: Cluster,
    /// The command that runs its last argument as SQL.
    client: &'a [&'a str],
    rows: u32,
}

impl<'a> Database<'a> {
    fn arguments(docker: &Docker) -> [&str; 4] {
        ["--name", &docker.node, "--docker", "/var/run/docker.sock"]
    }

    fn start(docker: &'a Docker, mut spec: Value, client: &'a [&'a str]) -> Self {
        let cluster = Cluster::with(&Options {
            arguments: &Self::arguments(docker),
            ..Options::default()
        });
        if spec["terminationGracePeriodSeconds"].is_null() {
            spec["terminationGracePeriodSeconds"] = json!(1);
        }
        spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
        let labels = json!({"app": "db"});
        let template = json!({"metadata": {"labels": labels}, "spec": spec});
        let spec = json!({"selector": {"matchLabels": labels}, "template": template});
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"}, "spec": spec});
        cluster.apply(&format!("---\n{CLAIM}\n---\n{set}"));
        Self {
            docker,
            cluster,
            client,
            rows: 0,
        }
    }

    fn query(&self, sql: &str) -> String {
        let command = [&["exec", "db-0", "--"][..], self.client, &[sql][..]].concat();
        let output = eventually("the database answers", || {
            let ran = self.cluster.run(&command);
            if ran.code == Some(0) {
                Ok(ran.stdout)
            } else {
                Err(ran.stderr)
            }
        });
        output.trim().to_owned()
    }

    /// Adds a row, and checks that all earlier ones are there.
    fn add_row(&mut self) {
        self.rows += 1;
        let sql = format!(
            "create table if not exists t (n int unique); \
             insert into t values ({}) on conflict do nothing; select count(*) from t",
            self.rows
        );
        assert_eq!(self.query(&sql), self.rows.to_string());
    }

    fn restart_node(&mut self, signal: &str) {
        self.cluster.signal(signal);
        self.cluster.start(&Self::arguments(self.docker));
    }
}

fn redis_with_its_defaults_keeps_its_keys_on_a_replicated_claim_over_a_shutdown() {
    const IMAGE: &str = "coracle.test/redis-on-a-claim:1";
    let docker = Docker::new();
    docker.tool(IMAGE, "/usr/bin/redis-server");
    let spec = json!({
        "terminationGracePeriodSeconds": 30,
        "containers": [{
            "name": "main",
            "image": IMAGE,
            "command": ["redis-server", "--dir", "/data"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }],
    });
    let client = [
        "sh",
        "-c",
        r#"printf '%s\nQUIT\n' "$0" | busybox nc 127.0.0.1 6379 | busybox grep ^:"#,
    ];
    let mut database = Database::start(&docker, spec, &client);
    assert_eq!(database.query("INCR starts"), ":1");
    database.restart_node("TERM");
    assert_eq!(database.query("INCR starts"), ":2");
}

fn postgresql_keeps_its_rows_on_a_replicated_claim_over_a_kill_and_a_restart() {
    const IMAGE: &str = "coracle.test/postgresql:1";
    let docker = Docker::new();
    docker.postgresql(IMAGE);
    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    let spec = json!({"containers": [{"name": "main", "image": IMAGE, "volumeMounts": mounts}]});
    let client = ["psql", "-h", "127.0.0.1", "-qAtc"];
    let mut database = Database::start(&docker, spec, &client);
    database.add_row();
    for signal in ["KILL", "INT"] {
        database.restart_node(signal);
        database.add_row();
    }
}

fn sqlite_in_wal_mode_keeps_its_rows_on_a_replicated_claim_over_a_kill() {
    const IMAGE: &str = "coracle.test/sqlite:1";
    let docker = Docker::new();
    docker.tool(IMAGE, "/usr/bin/sqlite3");
    // This connection stays open. The others therefore share its memory-mapped index, and leave
    // their rows in the log.
    let script = "{ echo 'pragma journal_mode=wal; create table if not exists open (n);'; \
                  echo '.shell touch /tmp/open'; sleep 1000000; } | sqlite3 /data/db";
    let spec = json!({
        "securityContext": {"fsGroup": 50},
        "containers": [{
            "name": "main",
            "image": IMAGE,
            "command": ["/bin/sh", "-c", script],
            "volumeMounts": [{"name": "data", "mountPath": "/data", "subPath": "sqlite"}],
        }],
    });
    let client = ["sh", "-c", r#"test -f /tmp/open && sqlite3 /data/db "$0""#];
    let mut database = Database::start(&docker, spec, &client);
    database.add_row();
    database.add_row();
    assert_eq!(database.query("pragma journal_mode"), "wal");
    database.restart_node("KILL");
    database.add_row();
    assert_eq!(database.query("pragma integrity_check"), "ok");
}
