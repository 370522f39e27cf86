//! Claims under virtual time, and the faults of disks, with guests of each version of WASI.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::SystemTime;

use coracle::simulation::{FaultTarget, WorkloadFault};
use coracle_test_targets::needs_wasm_targets;

use super::network::wasi3;
use super::*;
use crate::support::component::{component, program};

const TIMEOUT: Duration = Duration::from_mins(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Enough pods that one crash of each loses something in both kinds of volume.
const REPLICAS: usize = 8;

/// Reports the sizes of the files that the previous instance has left, and then writes them again.
const WRITES: &[&str] = &[
    "size:/claim/synced",
    "size:/scratch/synced",
    "size:/claim/unsynced",
    "size:/scratch/unsynced",
    "write:1:/claim/new",
    "sync-data:/claim/new",
    "rename:/claim/new:/claim/synced",
    "sync:/claim",
    "write:1:/scratch/synced",
    "sync:/scratch/synced",
    "write:1:/claim/unsynced",
    "write:1:/scratch/unsynced",
];
/// The number of steps of [`WRITES`] that report a size.
const SIZES: usize = 4;

static WASI1: LazyLock<Vec<u8>> = LazyLock::new(|| program("everything", "wasm32-wasip1"));

/// A StatefulSet whose pods run steps on a claim and an `emptyDir`, and then sleep.
struct Database {
    cluster: Cluster,
    steps: &'static [&'static str],
    /// The output from before this time belongs to earlier instances.
    since: SystemTime,
}

impl Database {
    async fn start(builder: ClusterBuilder, guest: &[u8], steps: &'static [&'static str]) -> Self {
        let cluster = builder.image("steps", guest).start().await.unwrap();
        let since = cluster.now();
        Self {
            cluster,
            steps,
            since,
        }
    }

    async fn apply(&self, replicas: usize) {
        self.apply_with_class(replicas, "local").await;
    }

    async fn apply_with_class(&self, replicas: usize, class: &str) {
        let args = [&["steps"][..], self.steps, &["sleep:86400:/"][..]].concat();
        let mounts = json!([
            {"name": "claim", "mountPath": "/claim"},
            {"name": "scratch", "mountPath": "/scratch"},
        ]);
        let pod = json!({
            "containers": [{"name": "c", "image": "steps", "args": args, "volumeMounts": mounts}],
            "volumes": [{"name": "scratch", "emptyDir": {}}],
        });
        let claim = json!({
            "storageClassName": class,
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Mi"}},
        });
        let set = json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
            "spec": {
                "replicas": replicas, "podManagementPolicy": "Parallel", "serviceName": "db",
                "selector": {"matchLabels": {"app": "db"}},
                "template": {"metadata": {"labels": {"app": "db"}}, "spec": pod},
                "volumeClaimTemplates": [{"metadata": {"name": "claim"}, "spec": claim}],
            },
        });
        self.cluster.apply(&set.to_string()).await.unwrap();
    }

    /// Waits until a new instance of a pod has run all its steps, and returns their results.
    async fn results(&self, number: usize) -> Vec<String> {
        let pod = format!("pod/db-{number}");
        let deadline = self.cluster.now() + TIMEOUT;
        loop {
            let lines = self.cluster.logs(&pod).read().await.unwrap_or_default();
            let new = lines.into_iter().filter(|line| line.time >= self.since);
            let results: Vec<String> = new.map(|line| line.text).collect();
            if results.len() >= self.steps.len() {
                return results;
            }
            assert!(
                self.cluster.now() < deadline,
                "{pod} has printed only {results:?}: {:#}",
                Value::from(pods(&self.cluster).await)
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the sizes that a pod has found in [`WRITES`], after checking its other steps.
    async fn sizes(&self, number: usize) -> Vec<String> {
        let mut results = self.results(number).await;
        let others = results.split_off(SIZES);
        assert_eq!(others, vec!["ok"; WRITES.len() - SIZES], "db-{number}");
        results
    }

    /// Lets the pods' statuses catch up, and ignores the output so far.
    async fn next_instance(&mut self) {
        tokio::time::sleep(Duration::from_secs(2)).await;
        self.since = self.cluster.now();
    }

    /// Checks that a crash has spared the synced files, and has lost some of the others.
    async fn check_losses(&self) {
        let mut found = Vec::new();
        for number in 0..REPLICAS {
            found.push(self.sizes(number).await);
        }
        let column = |index: usize| -> BTreeSet<&str> {
            found.iter().map(|sizes| sizes[index].as_str()).collect()
        };
        let whole = BTreeSet::from(["1024"]);
        for synced in [column(0), column(1)] {
            assert_eq!(synced, whole, "{found:?}");
        }
        let possible = BTreeSet::from(["fails", "0", "512", "1024"]);
        for unsynced in [column(2), column(3)] {
            assert!(unsynced.is_subset(&possible), "{found:?}");
            assert_ne!(unsynced, whole, "{found:?}");
        }
    }
}

fn pod(number: usize) -> FaultTarget {
    FaultTarget::Pod {
        namespace: "default".into(),
        name: format!("db-{number}"),
    }
}

async fn start_replicas(guest: &[u8]) -> Database {
    let mut database = Database::start(virtual_cluster(), guest, WRITES).await;
    database.apply(REPLICAS).await;
    for number in 0..REPLICAS {
        assert_eq!(database.sizes(number).await, ["fails"; SIZES]);
    }
    database.next_instance().await;
    database
}

async fn check_crashes_of_pods(guest: &[u8]) {
    let database = start_replicas(guest).await;
    for number in 0..REPLICAS {
        let crash = WorkloadFault::Crash(pod(number));
        database.cluster.faults().inject(crash).await.unwrap();
    }
    database.check_losses().await;
}

/// `io_error` is what the guest prints for `EIO` from a write or a sync.
async fn check_failing_disks(guest: &[u8], io_error: &str) {
    for class in ["local", "replicated"] {
        check_failing_claims(guest, io_error, class).await;
    }
}

async fn check_failing_claims(guest: &[u8], io_error: &str, class: &str) {
    const STEPS: &[&str] = &["write:1:/claim/a", "write:1:/tmp/a", "sync:/claim"];
    let mut database = Database::start(virtual_cluster(), guest, STEPS).await;
    let errors = WorkloadFault::DiskErrors {
        target: pod(0),
        percent: 100,
    };
    let errors = database.cluster.faults().inject(errors).await.unwrap();
    let full = WorkloadFault::DiskFull(pod(1));
    let full = database.cluster.faults().inject(full).await.unwrap();
    database.apply_with_class(3, class).await;
    assert_eq!(database.results(0).await, [io_error; 3]);
    assert_eq!(database.results(1).await, ["full", "full", "ok"]);
    assert_eq!(database.results(2).await, ["ok"; 3]);

    database.next_instance().await;
    for (number, fault) in [errors, full].into_iter().enumerate() {
        database.cluster.faults().heal(fault).await.unwrap();
        database
            .cluster
            .faults()
            .crash_pod(&format!("db-{number}"))
            .unwrap();
        assert_eq!(database.results(number).await, ["ok"; 3]);
    }
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_claim_loses_nothing_in_a_restart_of_its_container_its_member_or_its_pod() {
    let mut database = Database::start(virtual_cluster().members(3), &WASI1, WRITES).await;
    database.apply(1).await;
    assert_eq!(database.sizes(0).await, ["fails"; SIZES]);

    database.next_instance().await;
    database.cluster.faults().crash_pod("db-0").unwrap();
    assert_eq!(database.sizes(0).await, ["1024"; SIZES]);

    database.next_instance().await;
    let node = pods(&database.cluster).await[0]["spec"]["nodeName"].take();
    let id = node.as_str().unwrap().strip_prefix("coracle-").unwrap();
    let id: u64 = id.parse().unwrap();
    database.cluster.member(id).kill();
    database.cluster.member(id).start().await.unwrap();
    assert_eq!(database.sizes(0).await, ["1024"; SIZES]);

    database.next_instance().await;
    database.cluster.faults().evict_pod("db-0").await.unwrap();
    assert_eq!(database.sizes(0).await, ["1024", "fails", "1024", "fails"]);
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_replicated_claim_follows_its_pod_off_a_crashed_node_with_what_was_synced() {
    // The log is readable only once the pod has a status, and the crash must follow the writes soon.
    const STEPS: &[&str] = &[
        "size:/claim/synced",
        "size:/claim/unsynced",
        "sleep:2:/",
        "write:1:/claim/synced",
        "sync:/claim/synced",
        "write:1:/claim/unsynced",
    ];
    let mut database = Database::start(virtual_cluster().members(3), &WASI1, STEPS).await;
    database.apply_with_class(1, "replicated").await;
    assert_eq!(database.results(0).await[..2], ["fails", "fails"]);

    let node = pods(&database.cluster).await[0]["spec"]["nodeName"].take();
    let crash = WorkloadFault::Crash(FaultTarget::node(node.as_str().unwrap()));
    database.cluster.faults().inject(crash).await.unwrap();
    database.next_instance().await;
    assert_eq!(database.results(0).await[..2], ["1024", "fails"]);

    database.next_instance().await;
    database.cluster.faults().evict_pod("db-0").await.unwrap();
    assert_eq!(database.results(0).await[..2], ["1024", "1024"]);
}

#[tokio::test(start_paused = true)]
async fn the_files_of_a_claim_are_removed_with_the_claim_or_with_the_cluster() {
    let cluster = virtual_cluster()
        .function("locate", async |context| {
            context.log(context.host_path("/claim").unwrap().display());
        })
        .start()
        .await
        .unwrap();
    let manifest = |name: &str| {
        format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}},
                spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}}}
---
{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{restartPolicy: Never,
    volumes: [{{name: v, persistentVolumeClaim: {{claimName: {name}}}}}],
    containers: [{{name: c, image: locate, volumeMounts: [{{name: v, mountPath: /claim}}]}}]}}}}"
        )
    };
    let mut directories = Vec::new();
    for name in ["deleted", "kept"] {
        cluster.apply(&manifest(name)).await.unwrap();
        let pod = format!("pod/{name}");
        let succeeded = cluster.wait_for(&pod, "phase=Succeeded", TIMEOUT).await;
        succeeded.unwrap();
        let lines = cluster.logs(&pod).read().await.unwrap();
        directories.push(PathBuf::from(&lines[0].text));
    }
    let exist = || -> Vec<bool> { directories.iter().map(|path| path.is_dir()).collect() };
    assert_eq!(exist(), [true, true], "{directories:?}");
    // The temporary path differs between runs, so no object may contain it.
    let volumes = read(&cluster, "/api/v1/persistentvolumes").await;
    assert!(!volumes.to_string().contains("coracle-disks"), "{volumes}");

    cluster.delete(&manifest("deleted")).await.unwrap();
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert_eq!(exist(), [false, true]);
    cluster.shutdown().await.unwrap();
    assert_eq!(exist(), [false, false]);
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_crash_of_a_node_loses_only_what_was_not_synced() {
    let database = start_replicas(&WASI1).await;
    let crash = WorkloadFault::Crash(FaultTarget::Node("coracle".into()));
    let crash = database.cluster.faults().inject(crash).await.unwrap();
    database.cluster.faults().heal(crash).await.unwrap();
    database.check_losses().await;
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn the_disk_faults_of_pods_reach_guests_of_wasi_0_1() {
    check_crashes_of_pods(&WASI1).await;
    check_failing_disks(&WASI1, "fails").await;
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn the_disk_faults_of_pods_reach_guests_of_wasi_0_2() {
    let guest = component("hostile");
    check_crashes_of_pods(&guest).await;
    // wasi-libc reports every failed write as `EIO`, so this guest takes that code for a full disk.
    check_failing_disks(&guest, "full").await;
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn the_disk_faults_of_pods_reach_guests_of_wasi_0_3() {
    let guest = wasi3("command");
    check_crashes_of_pods(&guest).await;
    check_failing_disks(&guest, "fails").await;
}
