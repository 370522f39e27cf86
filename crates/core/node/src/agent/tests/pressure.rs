//! Tests for resource pressure: the Node's conditions, admission, and the choice of the pod to
//! evict.

use coracle_runtime::{RuntimeError, RuntimeEvent, StoredImage};
use serde_json::{Value, json};

use super::harness::{Harness, pod, secs};
use crate::{Availability, Input, NodeConfig, Signal};

const MIB: u64 = 1 << 20;

/// Measures a signal once a second. Its capacity is 1,000 Mi.
fn measure(h: &mut Harness, signal: Signal, available: u64, seconds: u64) {
    h.run_until_idle();
    for _ in 0..seconds {
        h.step(Input::Measured(
            [(
                signal,
                Availability {
                    capacity: 1_000 * MIB,
                    available,
                },
            )]
            .into(),
        ));
        h.advance(secs(1));
    }
}

/// Runs a pod that uses `used` Mi. `spec` holds additional spec fields.
fn run(h: &mut Harness, name: &'static str, used: u64, request: Option<&str>, spec: Value) {
    let mut pod = pod(name);
    if let Some(request) = request {
        pod["spec"]["containers"][0]["resources"] = json!({"requests": {"memory": request}});
    }
    for (field, value) in spec.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    h.used.insert(name, used * MIB);
    h.apply(pod);
    h.run_until_idle();
}

fn pressure(h: &Harness) -> Vec<&str> {
    let conditions = h.node_status()["conditions"].as_array().unwrap().iter();
    let types = conditions
        .filter(|c| c["status"] == "True")
        .filter_map(|c| c["type"].as_str());
    types.filter(|kind| kind.ends_with("Pressure")).collect()
}

/// Returns the pods that a one-minute shortage evicts, in order.
fn evicted_by(h: &mut Harness, signal: Signal) -> Vec<&'static str> {
    let mut evicted = Vec::new();
    for _ in 0..60 {
        measure(h, signal, 0, 1);
        let is_new = |name: &&str| {
            h.has(name) && h.status(name)["reason"] == "Evicted" && !evicted.contains(name)
        };
        let new: Vec<_> = h.used.keys().copied().filter(is_new).collect();
        assert!(new.len() <= 1, "{new:?} went at once");
        evicted.extend(new);
    }
    evicted
}

#[test]
fn each_signal_sets_its_condition_until_five_minutes_after_the_shortage() {
    for (signal, condition) in [
        (Signal::Memory, "MemoryPressure"),
        (Signal::NodeDisk, "DiskPressure"),
        (Signal::ImageDisk, "DiskPressure"),
        (Signal::Inodes, "DiskPressure"),
        (Signal::Pids, "PIDPressure"),
    ] {
        let mut h = Harness::new();
        measure(&mut h, signal, 0, 2);
        assert_eq!(pressure(&h), [condition]);
        let writes = h.node_writes();
        measure(&mut h, signal, 500 * MIB, 299);
        assert_eq!((pressure(&h), h.node_writes()), (vec![condition], writes));
        measure(&mut h, signal, 500 * MIB, 1);
        assert_eq!(pressure(&h), [""; 0]);
    }
}

#[test]
fn a_plugin_is_admitted_and_kept_under_any_pressure_unless_it_needs_the_disk() {
    let plugin = |name: &str, denied: &str| {
        let mut pod = pod(name);
        let denied = format!("entry-points,{denied}");
        pod["metadata"]["annotations"] = json!({"coracle.dev/denied-capabilities": denied});
        pod
    };
    let mut h = Harness::new();
    h.used.insert("busy", 500 * MIB);
    h.apply(plugin("busy", "files"));
    run(&mut h, "web", 10, None, json!({}));
    assert_eq!(evicted_by(&mut h, Signal::Memory), ["web"]);

    measure(&mut h, Signal::NodeDisk, 0, 2);
    h.apply(plugin("new", "files"));
    h.apply(plugin("with-disk", "listening"));
    h.run_until_idle();
    let is_rejected = |name: &str| h.status(name)["reason"] == "Evicted";
    assert_eq!(["new", "with-disk"].map(is_rejected), [false, true]);
}

#[test]
fn the_label_of_a_plugin_does_not_prevent_an_eviction() {
    let mut labeled = pod("busy");
    labeled["metadata"]["labels"] = json!({"coracle.dev/plugin": "busy"});
    labeled["metadata"]["annotations"] = json!({"coracle.dev/denied-capabilities": "files"});
    let mut h = Harness::new();
    h.used.insert("busy", 500 * MIB);
    h.apply(labeled);
    h.run_until_idle();
    assert_eq!(evicted_by(&mut h, Signal::Memory), ["busy"]);
}

#[test]
fn a_brief_shortage_changes_nothing() {
    let mut h = Harness::new();
    run(&mut h, "web", 500, None, json!({}));
    for available in [0, 100 * MIB, 0, 100 * MIB] {
        measure(&mut h, Signal::Memory, available, 1);
    }
    assert_eq!((pressure(&h), h.running()), (vec![], 1));
}

#[test]
fn pods_above_their_request_are_evicted_first_by_priority_and_then_by_excess_and_critical_ones_never()
 {
    let mut h = Harness::new();
    run(&mut h, "a-within", 400, Some("500Mi"), json!({}));
    run(&mut h, "b-important", 300, None, json!({"priority": 10}));
    run(&mut h, "c-little-above", 210, Some("200Mi"), json!({}));
    run(&mut h, "d-far-above", 50, None, json!({}));
    run(
        &mut h,
        "e-critical",
        900,
        None,
        json!({"priority": 2_000_000_000}),
    );
    assert_eq!(
        evicted_by(&mut h, Signal::Memory),
        ["d-far-above", "c-little-above", "b-important", "a-within"]
    );
}

#[test]
fn an_eviction_that_ends_the_shortage_is_the_only_one_and_its_pod_reports_why() {
    let mut h = Harness::new();
    run(&mut h, "hog", 600, Some("64Mi"), json!({}));
    run(&mut h, "web", 30, None, json!({}));
    measure(&mut h, Signal::Memory, 99 * MIB, 3);
    measure(&mut h, Signal::Memory, 699 * MIB, 60);
    let status = h.status("hog");
    assert_eq!(
        [
            &status["phase"],
            &status["reason"],
            &h.status("web")["phase"]
        ],
        ["Failed", "Evicted", "Running"]
    );
    assert_eq!(
        status["message"],
        "The node was low on resource: memory. Threshold quantity: 102400Ki, available: 101376Ki. \
         The pod was using 614400Ki, request is 65536Ki. "
    );
    assert_eq!(h.condition("hog", "DisruptionTarget"), "True");
}

#[test]
fn a_long_grace_period_does_not_shield_a_deleted_pod() {
    let mut h = Harness::new();
    let stop = json!({"preStop": {"sleep": {"seconds": 3_600}}});
    run(
        &mut h,
        "hog",
        600,
        None,
        json!({"containers": [{"name": "c", "image": "img", "lifecycle": stop}]}),
    );
    run(&mut h, "web", 30, None, json!({}));
    h.advance(secs(2));
    h.delete("hog", 3_600);
    measure(&mut h, Signal::Memory, 0, 2);
    h.advance(secs(5));
    assert_eq!(
        (h.has("hog"), h.status("web")["phase"].as_str()),
        (false, Some("Running"))
    );
}

#[test]
fn a_full_disk_loses_its_unused_images_before_any_pod() {
    let mut h = Harness::new();
    run(&mut h, "web", 30, None, json!({}));
    let in_use = h.status("web")["containerStatuses"][0]["imageID"]
        .as_str()
        .unwrap()
        .to_owned();
    h.images = [&in_use, "unused"]
        .map(|id| StoredImage {
            id: id.into(),
            size: 1,
        })
        .into();
    measure(&mut h, Signal::NodeDisk, 0, 1);
    assert_eq!(
        h.images,
        [StoredImage {
            id: in_use,
            size: 1
        }]
    );
    measure(&mut h, Signal::NodeDisk, 100 * MIB, 5);
    assert_eq!(h.running(), 1);
}

#[test]
fn an_image_that_cannot_be_removed_is_reported_on_the_node() {
    let mut h = Harness::new();
    h.run_until_idle();
    h.node_events.clear();
    h.step(Input::Runtime(RuntimeEvent::ImageRemoved {
        id: "unused".into(),
        result: Err(RuntimeError::new("disk error")),
    }));
    assert_eq!(
        h.node_events,
        ["Warning ImageGCFailed Failed to remove image \"unused\": disk error"]
    );
}

#[test]
fn a_node_that_starts_on_a_full_disk_keeps_its_images_until_it_knows_its_pods() {
    let mut h = Harness::unsynced();
    h.images = vec![StoredImage {
        id: "needed".into(),
        size: 1,
    }];
    measure(&mut h, Signal::NodeDisk, 0, 2);
    assert_eq!(h.images.len(), 1);
}

#[test]
fn a_full_disk_spares_a_pod_without_files_but_not_one_that_may_fill_a_host_path() {
    let mut h = Harness::new();
    run(
        &mut h,
        "host",
        0,
        None,
        json!({"volumes": [{"name": "v", "hostPath": {"path": "/var"}}]}),
    );
    run(&mut h, "little", 2, None, json!({}));
    run(&mut h, "much", 500, None, json!({}));
    run(&mut h, "nothing", 0, None, json!({}));
    assert_eq!(
        evicted_by(&mut h, Signal::NodeDisk),
        ["much", "little", "host"]
    );
}

#[test]
fn a_full_disk_evicts_the_pod_with_a_large_copy_of_its_image_first() {
    let mut h = Harness::new();
    run(&mut h, "little", 2, None, json!({}));
    run(&mut h, "unpacked", 0, None, json!({}));
    h.image_copies.insert("unpacked", 100 * MIB);
    assert_eq!(evicted_by(&mut h, Signal::NodeDisk), ["unpacked", "little"]);
}

#[test]
fn a_full_disk_evicts_the_pod_whose_claim_grows_and_spares_its_readers_and_a_larger_claim() {
    let mut h = Harness::new();
    for (name, claim, size) in [
        ("database", "database", 600),
        ("hog", "hog", 300),
        ("a-reader", "hog", 300),
    ] {
        h.local_claim(claim);
        h.claim_bytes.insert(name, size * MIB);
        let mount = json!({"name": "v", "mountPath": "/data", "readOnly": name != claim});
        let spec = json!({"containers": [{"name": "c", "image": "img", "volumeMounts": [mount]}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]});
        run(&mut h, name, 0, None, spec);
    }
    for second in 0..5 {
        h.claim_bytes
            .extend(["hog", "a-reader"].map(|name| (name, (300 + 10 * second) * MIB)));
        measure(&mut h, Signal::NodeDisk, 50 * MIB, 1);
    }
    assert_eq!(h.status("hog")["reason"], "Evicted");
    assert_eq!(evicted_by(&mut h, Signal::NodeDisk), ["hog"]);
}

/// Runs a pod that may write to a claim.
fn run_with_claim(h: &mut Harness, name: &'static str, claim: &str) {
    let container =
        json!({"name": "c", "image": "img", "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": claim}});
    run(
        h,
        name,
        0,
        None,
        json!({"containers": [container], "volumes": [volume]}),
    );
}

#[test]
fn a_claim_that_exhausts_the_disk_or_its_inodes_gets_only_its_writer_evicted() {
    for signal in [Signal::NodeDisk, Signal::Inodes] {
        let mut h = Harness::new();
        h.local_claim("data");
        run_with_claim(&mut h, "hog", "data");
        run(&mut h, "idle", 0, None, json!({}));
        run(&mut h, "with-files", 2, None, json!({}));
        for second in 0..5 {
            h.claim_bytes.insert("hog", (500 + 10 * second) * MIB);
            measure(&mut h, signal, 0, 1);
        }
        assert_eq!(evicted_by(&mut h, signal), ["hog"], "{signal:?}");
    }
}

#[test]
fn of_two_pods_that_share_a_claim_only_the_one_that_fills_it_is_evicted() {
    let mut h = Harness::new();
    h.local_claim("shared");
    run_with_claim(&mut h, "a-quiet", "shared");
    run_with_claim(&mut h, "hog", "shared");
    for second in 0..5 {
        h.claim_bytes
            .extend(["a-quiet", "hog"].map(|name| (name, (500 + 10 * second) * MIB)));
        h.added_bytes
            .extend([("a-quiet", 400 * MIB), ("hog", (100 + 10 * second) * MIB)]);
        measure(&mut h, Signal::NodeDisk, 0, 1);
    }
    assert_eq!(evicted_by(&mut h, Signal::NodeDisk), ["hog"]);
}

#[test]
fn a_lack_of_inodes_evicts_the_pod_that_has_them() {
    let mut h = Harness::new();
    run(&mut h, "few", 2, None, json!({}));
    run(&mut h, "many", 500, None, json!({}));
    assert_eq!(evicted_by(&mut h, Signal::Inodes), ["many"]);
}

#[test]
fn a_lack_of_process_ids_evicts_the_pods_with_the_most_processes_and_no_guest() {
    let mut h = Harness::new();
    for (name, processes) in [("few", 1), ("guest", 0), ("many", 9)] {
        run(&mut h, name, processes, None, json!({}));
    }
    assert_eq!(evicted_by(&mut h, Signal::Pids), ["many", "few"]);
}

#[test]
fn memory_pressure_refuses_only_best_effort_pods_and_disk_pressure_all_but_critical_ones() {
    let tolerations = json!([{"key": "node.kubernetes.io/memory-pressure", "operator": "Exists"}]);
    for (signal, admitted) in [
        (Signal::Memory, &["critical", "requests", "tolerates"][..]),
        (Signal::NodeDisk, &["critical"]),
    ] {
        let mut h = Harness::new();
        measure(&mut h, signal, 0, 2);
        run(&mut h, "plain", 0, None, json!({}));
        run(&mut h, "requests", 0, Some("1Mi"), json!({}));
        run(
            &mut h,
            "tolerates",
            0,
            None,
            json!({"tolerations": tolerations}),
        );
        run(
            &mut h,
            "critical",
            0,
            None,
            json!({"priority": 2_000_001_000}),
        );
        let running: Vec<_> = h
            .used
            .keys()
            .copied()
            .filter(|name| h.status(name)["phase"] == "Running")
            .collect();
        assert_eq!(running, admitted);
        let message = format!(
            "Pod was rejected: The node had condition: [{}]. ",
            signal.condition()
        );
        assert_eq!(
            [&h.status("plain")["reason"], &h.status("plain")["message"]],
            ["Evicted", &message]
        );
    }
}

#[test]
fn reserved_memory_is_not_allocatable() {
    let mut config = NodeConfig::new("node-1");
    config.reserved.insert("memory", 256 * MIB);
    let mut h = Harness::with(config);
    h.synced();
    run(&mut h, "large", 0, Some("769Mi"), json!({}));
    let status = h.node_status();
    assert_eq!(
        [
            &status["capacity"]["memory"],
            &status["allocatable"]["memory"]
        ],
        ["1048576Ki", "786432Ki"]
    );
    assert_eq!(h.status("large")["reason"], "OutOfmemory");
}
