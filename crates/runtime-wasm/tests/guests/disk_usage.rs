//! Disk limits, for guests of each version of WASI.

use std::fs;

use coracle_runtime::VolumeSource;
use coracle_runtime_wasm::WasmOptions;
use coracle_test_targets::needs_wasm_targets;

use crate::mounts::{PROGRAMS, check, mount, world, write};
use crate::standard_library::everything;
use crate::support::{POD, World};

const MIB: u64 = 1 << 20;

fn empty_dir(size_limit: u64) -> VolumeSource {
    VolumeSource::EmptyDir { size_limit: Some(size_limit), in_memory: false }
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
    let (deep, outer) = (volume.join("deep"), volume.join("outer"));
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
    check(&world, "wasi1", "first", &[mount("v", "/v")], &[("write:1024:/v/a", "ok")]);
    check(&world, "wasi1", "second", &[mount("v/part", "/v")], &[("write:1024:/v/b", "full")]);
}
