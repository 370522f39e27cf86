//! Replicated volumes, for guests of each WASI version.

use std::sync::{Arc, Mutex};

use coracle_base::Rng;
use coracle_runtime::{ContainerId, Mount, VolumeSource};
use coracle_runtime_wasm::WasmOptions;
use coracle_test_targets::needs_wasm_targets;
use coracle_volume::{FileError, FileSystem, MemoryVolume, OpenError, Volumes};

use crate::mounts::{PROGRAMS, check, launch, mount, world_with, write};
use crate::support::{POD, World};

/// A node's only volume.
#[derive(Debug)]
struct OneVolume(Mutex<Arc<MemoryVolume>>);

impl OneVolume {
    fn current(&self) -> Arc<MemoryVolume> {
        Arc::clone(&self.0.lock().unwrap())
    }
}

impl Volumes for OneVolume {
    fn mount(&self, _: &str, _: u64) -> Result<Arc<dyn FileSystem>, OpenError> {
        Ok(self.current())
    }

    fn point_in_time(&self, _: &str) -> Result<Arc<dyn FileSystem>, OpenError> {
        Err(OpenError::NoCopy)
    }
}

/// A pod whose volume `v` is replicated.
struct Replicated {
    world: World,
    volume: Arc<OneVolume>,
}

impl Replicated {
    fn new() -> Self {
        let empty = Arc::new(MemoryVolume::with_capacity(0));
        let volume = Arc::new(OneVolume(Mutex::new(empty)));
        let mut options = WasmOptions::default();
        options.volumes = Some(Arc::clone(&volume) as Arc<dyn Volumes>);
        Self {
            world: world_with(options),
            volume,
        }
    }

    /// Gives the next containers this session of the volume.
    fn switch_to(&self, session: MemoryVolume) {
        *self.volume.0.lock().unwrap() = Arc::new(session);
        let source = VolumeSource::Replicated {
            volume: "handle".to_owned(),
            epoch: 1,
            fs_group: None,
        };
        write(&self.world, "v", source);
    }

    fn empty(&self, capacity: u64) {
        self.switch_to(MemoryVolume::with_capacity(capacity));
    }

    fn fail_over(&self) {
        self.switch_to(self.volume.current().fail_over());
    }

    #[track_caller]
    fn check(&self, program: &str, container: &str, steps: &[(&str, &str)]) {
        check(&self.world, program, container, &[mount("v", "/v")], steps);
    }

    /// Runs steps with a volume at `/v`, and returns each with its result.
    fn run(&self, program: &str, container: &str, volume: &str, steps: &[String]) -> Vec<String> {
        let id = id(program, container);
        let steps: Vec<&str> = steps.iter().map(String::as_str).collect();
        launch(&self.world, &id, program, &[mount(volume, "/v")], &steps);
        assert_eq!(self.world.exit(&id).code, 0);
        let said = self.world.log(&id, "stdout");
        let results = steps.iter().zip(said.lines());
        results
            .map(|(step, result)| format!("{step} {result}"))
            .collect()
    }
}

fn id(program: &str, container: &str) -> ContainerId {
    ContainerId {
        pod: POD.into(),
        container: format!("{program}-{container}"),
        instance: 0,
    }
}

const NAMES: [&str; 8] = ["a", "b", "c", "d", "d/a", "d/b", "d/d", "d/d/a"];

fn random_step(rng: &mut Rng) -> String {
    let mut name = || NAMES[rng.below(NAMES.len() as u64) as usize];
    let path = format!("/v/{}", name());
    let other = name();
    let size = rng.below(150);
    match rng.below(20) {
        0 | 1 => format!("write:{size}:{path}"),
        2 => format!("append:{path}"),
        3 => format!("extend:{size}:{path}"),
        4 => format!("pwrite:{size}:{path}"),
        5 => format!("resize:{size}:{path}"),
        6 => format!("mkdir:{path}"),
        7 => format!("rmdir:{path}"),
        8 => format!("remove:{path}"),
        9 | 10 => format!("rename:/v/{other}:{path}"),
        11 => format!("link:/v/{other}:{path}"),
        12 => format!("symlink:{other}:{path}"),
        13 => format!("hold:{path}"),
        14 => "digest-held:/v".to_owned(),
        15 => format!("peek:{size}:{path}"),
        16 => format!("list:{path}"),
        17 => format!("size:{path}"),
        _ => format!("digest:{path}"),
    }
}

#[needs_wasm_targets]
#[test]
fn random_operations_give_the_same_results_as_in_a_local_directory_and_survive_a_failover() {
    let pod = Replicated::new();
    let inspections = ["digest", "list", "readlink"].into_iter();
    let inspection: Vec<String> = inspections
        .flat_map(|step| NAMES.map(|name| format!("{step}:/v/{name}")))
        .collect();
    for (program, seed) in PROGRAMS.into_iter().cycle().zip(0..9) {
        let mut rng = Rng::seeded(seed);
        let mut steps = vec!["mkdir:/v/d".to_owned(), "mkdir:/v/d/d".to_owned()];
        steps.extend((0..200).map(|_| random_step(&mut rng)));
        steps.push("sync:/v".to_owned());
        let local = format!("local-{seed}");
        let empty_dir = VolumeSource::EmptyDir {
            size_limit: None,
            in_memory: false,
        };
        write(&pod.world, &local, empty_dir);
        pod.empty(1 << 30);
        let compare = |phase: &str, steps: &[String]| {
            assert_eq!(
                pod.run(program, &format!("{phase}-{seed}"), "v", steps),
                pod.run(program, &format!("{phase}-{local}"), &local, steps),
                "{program} with seed {seed}"
            );
        };
        compare("before", &steps);
        pod.volume.current().checkpoint();
        pod.fail_over();
        compare("after", &inspection);
        // These changes meet names that the new mount has not looked up yet.
        pod.fail_over();
        let mut steps: Vec<String> = (0..50).map(|_| random_step(&mut rng)).collect();
        steps.extend_from_slice(&inspection);
        compare("again", &steps);
    }
}

#[needs_wasm_targets]
#[test]
fn a_sync_of_a_directory_makes_a_rename_and_the_times_before_it_durable() {
    let pod = Replicated::new();
    for program in PROGRAMS {
        pod.empty(1 << 20);
        let steps = [
            ("append:/v/new", "ok"),
            ("rename:/v/new:/v/current", "ok"),
            ("date:1000:/v/current", "ok"),
            ("append:/v/other", "ok"),
            ("date-at:2000:/v/other", "ok"),
            ("rename:/v/other:/v/second", "ok"),
            ("sync:/v", "ok"),
            ("write:1:/v/unsynced", "ok"),
        ];
        pod.check(program, "first", &steps);
        pod.fail_over();
        let steps = [
            ("list:/v", "current second"),
            ("read:/v/current", "+"),
            ("modified:/v/current", "1000"),
            ("modified:/v/second", "2000"),
        ];
        pod.check(program, "second", &steps);
    }
}

#[needs_wasm_targets]
#[test]
fn a_full_volume_refuses_writes_until_a_removed_file_is_closed() {
    let pod = Replicated::new();
    for program in PROGRAMS {
        pod.empty(1 << 20);
        let steps = [
            ("write:600:/v/a", "ok"),
            ("hold:/v/a", "ok"),
            ("remove:/v/a", "ok"),
            ("write:600:/v/b", "full"),
            ("close:/v/a", "ok"),
            ("write:900:/v/b", "ok"),
            ("rename:/v/b:/tmp/b", "cross-device"),
        ];
        pod.check(program, "full", &steps);
        let log = pod.world.log(&id(program, "full"), "stderr");
        assert!(log.contains("may hold at most 1048576 bytes"), "{log}");
    }
}

#[needs_wasm_targets]
#[test]
fn a_sync_fails_without_a_majority_and_the_log_says_why() {
    let pod = Replicated::new();
    pod.empty(1 << 20);
    let volume = pod.volume.current();
    volume.set_sync_error(Some(FileError::NoMajority));
    for program in PROGRAMS {
        let results = pod.run(program, "alone", "v", &["append:/v/a".to_owned()]);
        assert_ne!(results, ["append:/v/a ok"]);
        let log = pod.world.log(&id(program, "alone"), "stderr");
        assert!(log.contains("a majority of the volume's copies"), "{log}");
    }
}

#[needs_wasm_targets]
#[test]
fn sub_paths_single_files_and_read_only_mounts_reach_the_volume() {
    let pod = Replicated::new();
    for program in PROGRAMS {
        pod.empty(1 << 20);
        pod.check(program, "first", &[("append:/v/file", "ok")]);
        let mounts = [
            mount("v/new/part", "/part"),
            mount("v/file", "/etc/single"),
            Mount {
                read_only: true,
                ..mount("v", "/all")
            },
        ];
        let steps = [
            ("append:/part/inside", "ok"),
            ("append:/etc/single", "ok"),
            ("read:/etc/single", "++"),
            ("read:/all/new/part/inside", "+"),
            ("append:/all/file", "fails"),
            ("remove:/all/file", "fails"),
        ];
        check(&pod.world, program, "parts", &mounts, &steps);
        pod.fail_over();
        let steps = [("read:/v/file", "++"), ("read:/v/new/part/inside", "+")];
        pod.check(program, "last", &steps);
    }
}

#[needs_wasm_targets]
#[test]
fn a_program_takes_the_database_lock_that_an_earlier_one_has_left() {
    let pod = Replicated::new();
    for program in PROGRAMS {
        pod.empty(1 << 20);
        let steps = [("write:0:/v/db", "ok"), ("mkdir:/v/db.lock", "ok")];
        pod.check(program, "first", &steps);
        let steps = [("mkdir:/v/db.lock", "ok"), ("mkdir:/v/db.lock", "fails")];
        pod.check(program, "second", &steps);
    }
}
