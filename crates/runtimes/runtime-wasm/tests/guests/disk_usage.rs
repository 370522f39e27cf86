//! Disk limits, for guests of each version of WASI.

use std::fs;
use std::sync::Arc;

use coracle_runtime::{
    ContainerId, ContainerSpec, Footprint, RuntimeCommand, RuntimeEvent, StorageLimits,
    VolumeSource,
};
use coracle_runtime_wasm::{NodeMemory, WasmOptions};
use coracle_test_targets::needs_wasm_targets;

use crate::mounts::{PROGRAMS, check, mount, world, write};
use crate::standard_library::everything;
use crate::support::{OTHER_POD, POD, World, spec};

const MIB: u64 = 1 << 20;

fn empty_dir(size_limit: u64) -> VolumeSource {
    VolumeSource::EmptyDir {
        size_limit: Some(size_limit),
        in_memory: false,
    }
}

/// Runs steps with each program, in a new volume of 1 MiB at `/v`.
#[track_caller]
fn check_in_small_volume(world: &World, name: &str, steps: &[(&str, &str)]) {
    for program in PROGRAMS {
        let volume = format!("{program}-{name}");
        write(world, &volume, empty_dir(MIB));
        check(world, program, name, &[mount(&volume, "/v")], steps);
    }
}

#[needs_wasm_targets]
#[test]
fn files_and_directories_can_be_synced() {
    let steps = [
        ("mkdir:/v/directory", "ok"),
        ("write:1:/v/directory/file", "ok"),
        ("sync:/v/directory/file", "ok"),
        ("sync-data:/v/directory/file", "ok"),
        ("sync:/v/directory", "ok"),
        ("sync-data:/v/directory", "ok"),
        ("sync:/v", "ok"),
        ("sync:/tmp", "ok"),
    ];
    check_in_small_volume(&world(), "syncs", &steps);
}

#[needs_wasm_targets]
#[test]
fn every_way_to_grow_a_volume_fails_at_its_limit() {
    let steps = [
        ("write:600:/v/a", "ok"),
        ("write:600:/v/b", "full"),
        ("remove:/v/b", "ok"),
        ("pwrite:2000:/v/a", "full"),
        ("resize:2000:/v/a", "full"),
        ("size:/v/a", "614400"),
        ("extend:600:/v/a", "full"),
        ("write:2000:/tmp/large", "ok"),
        ("rename:/tmp/large:/v/large", "cross-device"),
        ("link:/tmp/large:/v/large", "cross-device"),
        ("touch:1000:/v/empty", "full"),
        ("mkdir:/v/directory", "full"),
        ("symlink:a:/v/link", "full"),
        // A full volume still takes writes that need no new space.
        ("pwrite:10:/v/a", "ok"),
        ("rename:/v/a:/v/b", "ok"),
    ];
    check_in_small_volume(&world(), "grows", &steps);
}

#[needs_wasm_targets]
#[test]
fn space_comes_back_when_a_file_has_lost_its_last_name_and_its_last_descriptor() {
    let steps = [
        ("write:600:/v/a", "ok"),
        ("link:/v/a:/v/second", "ok"),
        ("link:/v/a:/v/third", "ok"),
        ("write:300:/v/b", "ok"),
        ("rename:/v/a:/v/second", "ok"),
        ("remove:/v/second", "ok"),
        ("remove:/v/third", "ok"),
        ("write:600:/v/b", "full"),
        ("hold:/v/a", "ok"),
        ("remove:/v/a", "ok"),
        ("write:600:/v/b", "full"),
        ("close:/v/a", "ok"),
        ("write:900:/v/b", "ok"),
        // Opening truncates the file.
        ("write:900:/v/b", "ok"),
        ("resize:500:/v/b", "ok"),
        ("write:400:/v/c", "ok"),
        ("rename:/v/c:/v/b", "ok"),
        ("write:500:/v/c", "ok"),
    ];
    check_in_small_volume(&world(), "frees", &steps);
}

#[needs_wasm_targets]
#[test]
fn the_files_from_before_a_restart_count_at_any_depth_and_each_only_once() {
    let state = tempfile::tempdir().unwrap();
    let volume = state.path().join(format!("pods/{POD}/volumes/v"));
    let deep = volume.join("deep");
    let outer = volume.join("outer");
    fs::create_dir_all(&deep).unwrap();
    fs::write(deep.join("file"), vec![1; 2 << 20]).unwrap();
    for _ in 0..30 {
        fs::create_dir(&outer).unwrap();
        fs::rename(&deep, outer.join("d".repeat(200))).unwrap();
        fs::rename(&outer, &deep).unwrap();
    }
    fs::write(volume.join("linked"), vec![1; 1 << 20]).unwrap();
    for number in 0..10 {
        fs::hard_link(volume.join("linked"), volume.join(number.to_string())).unwrap();
    }
    let mut options = WasmOptions::default();
    options.state_dir = Some(state.path().to_owned());
    let world = World::with(options);
    world.runtime.import("wasi1", everything()).unwrap();
    write(&world, "v", empty_dir(5 * MIB));
    check(
        &world,
        "wasi1",
        "first",
        &[mount("v", "/v")],
        &[("write:1024:/v/a", "ok")],
    );
    check(
        &world,
        "wasi1",
        "second",
        &[mount("v/part", "/v")],
        &[("write:1024:/v/b", "full")],
    );
}

/// Runs steps in a container with the volume `v` at `/v`, and returns their results in one line.
fn run(world: &World, id: &ContainerId, storage: StorageLimits, steps: &[&str]) -> String {
    let args = ["steps"]
        .iter()
        .chain(steps)
        .map(|step| (*step).to_owned())
        .collect();
    let mounts = vec![mount("v", "/v")];
    world
        .create(ContainerSpec {
            id: id.clone(),
            args,
            mounts,
            storage,
            ..spec("wasi1")
        })
        .unwrap();
    world.start(id).unwrap();
    assert_eq!(world.exit(id).code, 0);
    world.log(id, "stdout").replace('\n', " ")
}

fn main_of(pod: &str, instance: u32) -> ContainerId {
    ContainerId {
        pod: pod.into(),
        container: "main".to_owned(),
        instance,
    }
}

#[needs_wasm_targets]
#[test]
fn a_root_and_its_pod_have_limits_and_a_restart_frees_only_the_root() {
    let world = World::new();
    world.runtime.import("wasi1", everything()).unwrap();
    write(
        &world,
        "v",
        VolumeSource::EmptyDir {
            size_limit: None,
            in_memory: false,
        },
    );
    let limits = StorageLimits {
        container: Some(MIB),
        pod: Some(2 * MIB),
    };
    let steps = [
        "write:900:/tmp/a",
        "write:200:/tmp/b",
        "write:1000:/v/a",
        "write:200:/v/b",
    ];
    assert_eq!(
        run(&world, &main_of(POD, 0), limits, &steps),
        "ok full ok full "
    );
    assert_eq!(
        world.log(&main_of(POD, 0), "stderr"),
        "coracle: no space left: the container outside its volumes (limits.ephemeral-storage) may hold at most 1048576 bytes\n"
    );
    let steps = ["write:900:/tmp/a", "write:200:/v/b"];
    assert_eq!(run(&world, &main_of(POD, 1), limits, &steps), "ok full ");

    world.send(RuntimeCommand::MeasureStorage(POD.into()));
    let used = world.host.wait("StorageMeasured", |event| match event {
        RuntimeEvent::StorageMeasured { used, .. } => Some(used.clone()),
        _ => None,
    });
    assert_eq!(used.containers["main"], 900 << 10);
    assert_eq!(used.volumes["v"], (1_000 + 4 + 4) << 10);
    assert_eq!(used.inodes, 4);

    let steps = [
        "append:/tmp/a",
        "resize:1048577:/tmp/a",
        "resize:1048576:/tmp/a",
    ];
    assert_eq!(
        run(&world, &main_of(POD, 2), StorageLimits::default(), &steps),
        "ok full ok ",
        "the default is 1 GiB"
    );
}

#[needs_wasm_targets]
#[test]
fn pods_that_share_a_claim_share_its_size_and_are_charged_for_their_own_writes() {
    let world = World::new();
    world.runtime.import("wasi1", everything()).unwrap();
    world.add_other_pod();
    let claim = tempfile::tempdir().unwrap();
    let mount_claim = |pod: &str, size| {
        let source = VolumeSource::HostPath {
            path: claim.path().to_str().unwrap().into(),
            expects: "Directory".into(),
            protected: Vec::new(),
            fs_group: None,
            size_limit: Some(size),
        };
        world.send(RuntimeCommand::WriteVolume {
            pod: pod.into(),
            volume: "v".into(),
            source,
        });
    };
    let run = |pod, instance, step| {
        run(
            &world,
            &main_of(pod, instance),
            StorageLimits::default(),
            &[step],
        )
    };
    mount_claim(POD, MIB);
    mount_claim(OTHER_POD, MIB);
    assert_eq!(run(OTHER_POD, 0, "write:100:/v/other"), "ok ");
    assert_eq!(run(POD, 0, "write:600:/v/own"), "ok ");
    assert_eq!(run(OTHER_POD, 1, "extend:400:/v/other"), "full ");
    mount_claim(OTHER_POD, 2 * MIB);
    assert_eq!(run(OTHER_POD, 2, "extend:400:/v/other"), "ok ");

    world.send(RuntimeCommand::MeasureClaims {
        pod: POD.into(),
        directories: vec![claim.path().to_owned()],
    });
    let used = world.host.wait("ClaimsMeasured", |event| match event {
        RuntimeEvent::ClaimsMeasured { used, .. } => Some(used.clone()),
        _ => None,
    });
    assert_eq!(
        used.total,
        Footprint {
            bytes: (4 + 600 + 500) << 10,
            inodes: 3
        }
    );
    assert_eq!(
        used.added,
        Some(Footprint {
            bytes: 600 << 10,
            inodes: 1
        })
    );
}

#[test]
fn a_file_in_the_place_of_standard_output_is_counted_too() {
    const ENOSPC: i32 = 51;
    let guest = r#"(module
        (import "wasi_snapshot_preview1" "path_open" (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_renumber" (func $renumber (param i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
        (memory (export "memory") 1)
        (data (i32.const 0) "out")
        ;; One buffer of 65,536 bytes at address 0.
        (data (i32.const 8) "\00\00\00\00\00\00\01\00")
        (func (export "_start")
            (drop (call $open (i32.const 3) (i32.const 0) (i32.const 0) (i32.const 3) (i32.const 1)
                (i64.const 64) (i64.const 0) (i32.const 0) (i32.const 16)))
            (drop (call $renumber (i32.load (i32.const 16)) (i32.const 1)))
            (call $exit (call $write (i32.const 1) (i32.const 8) (i32.const 1) (i32.const 16)))))"#;
    let exit = World::new().run(guest, |spec| spec.storage.container = Some(32 << 10));
    assert_eq!(exit.code, ENOSPC);
}

#[needs_wasm_targets]
#[test]
fn a_stream_names_the_cause_of_its_failure_and_takes_writes_again_when_there_is_room() {
    let world = World::new();
    let id = world.launch_component("hostile", |spec| {
        spec.args = vec!["fill".to_owned()];
        spec.storage.container = Some(32 << 10);
    });
    assert_eq!(world.exit(&id).code, 0, "{}", world.log(&id, "stderr"));
    assert_eq!(world.log(&id, "stdout"), "insufficient-space\n");
    assert!(
        world
            .log(&id, "stderr")
            .starts_with("coracle: no space left")
    );
}

/// Runs steps in a container that has two volumes in memory, at `/a` and `/b`.
fn run_in_memory(world: &World, memory_limit: Option<u64>, steps: &[&str]) -> String {
    world.runtime.import("wasi1", everything()).unwrap();
    for name in ["a", "b"] {
        let source = VolumeSource::EmptyDir {
            size_limit: None,
            in_memory: true,
        };
        write(world, name, source);
    }
    let mut spec = spec("wasi1");
    spec.args = ["steps"].iter().chain(steps).map(|&it| it.into()).collect();
    spec.mounts = vec![mount("a", "/a"), mount("b", "/b")];
    spec.limits.memory = memory_limit;
    let id = spec.id.clone();
    world.create(spec).unwrap();
    world.start(&id).unwrap();
    assert_eq!(world.exit(&id).code, 0, "{}", world.log(&id, "stderr"));
    world.log(&id, "stdout").replace('\n', " ")
}

#[needs_wasm_targets]
#[test]
fn volumes_in_memory_together_stay_within_the_pods_memory_limit_and_the_nodes_budget() {
    let steps = [
        "write:1:/a/x",
        "resize:9000:/a/x",
        "write:1:/b/x",
        "resize:9000:/b/x",
        "remove:/a/x",
        "resize:9000:/b/x",
    ];
    let limited = run_in_memory(&World::new(), Some(16 * MIB), &steps);
    assert_eq!(limited, "ok ok ok full ok ok ");

    let mut options = WasmOptions::default();
    options.memory = Arc::new(NodeMemory::new(40 * MIB));
    let unlimited = run_in_memory(&World::with(options), None, &steps);
    assert_eq!(unlimited, "ok ok ok full ok ok ");
}
