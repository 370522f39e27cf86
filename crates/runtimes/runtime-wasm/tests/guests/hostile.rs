//! Guests that try to take more than their share must not affect anyone else.

use std::os::fd::AsRawFd as _;
use std::process::Command;

use coracle_runtime::{
    ContainerId, ContainerSpec, Limits, Mount, Propagation, Runtime as _, RuntimeCommand,
    RuntimeEvent, Session, SessionKind, SessionSpec, VolumeSource,
};
use coracle_runtime_wasm::WasmOptions;
use coracle_test_targets::needs_wasm_targets;
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _};
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::mounts;
use crate::support::{OTHER_POD, POD, World, block_on, component, spec};

const PRINTS_HELLO: &str = r#"(module
    (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
    (memory (export "memory") 1)
    (data (i32.const 0) "\10\00\00\00\05\00\00\00")
    (data (i32.const 16) "hello")
    (func (export "_start") (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8)))))"#;

/// Checks that another container runs unaffected.
#[track_caller]
fn neighbor_is_healthy(world: &World, name: &str) {
    world
        .runtime
        .import("neighbour", PRINTS_HELLO.as_bytes())
        .unwrap();
    let id = ContainerId {
        pod: POD.into(),
        container: name.to_owned(),
        instance: 0,
    };
    world
        .create(ContainerSpec {
            id: id.clone(),
            ..spec("neighbour")
        })
        .unwrap();
    world.start(&id).unwrap();
    assert_eq!(world.exit(&id).code, 0);
    assert_eq!(world.log(&id, "stdout"), "hello");
}

/// A pod whose volume is inside a host directory that also contains a secret.
struct Volume {
    world: World,
    directory: tempfile::TempDir,
}

impl Volume {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("secret"), "outside").unwrap();
        let mut options = WasmOptions::default();
        options.state_dir = Some(directory.path().to_owned());
        let world = World::with(options);
        let source = VolumeSource::EmptyDir {
            size_limit: None,
            in_memory: false,
        };
        world.send(RuntimeCommand::WriteVolume {
            pod: POD.into(),
            volume: "data".to_owned(),
            source,
        });
        world
            .runtime
            .import("hostile", &component("hostile"))
            .unwrap();
        Self { world, directory }
    }

    fn launch(&self, container: &str, args: &[&str]) -> ContainerId {
        let id = ContainerId {
            pod: POD.into(),
            container: container.to_owned(),
            instance: 0,
        };
        let args = args.iter().map(|arg| (*arg).to_owned()).collect();
        let mount = Mount {
            volume: "data".to_owned(),
            path: "/data".to_owned(),
            sub_path: None,
            read_only: false,
            propagation: Propagation::None,
        };
        self.world
            .create(ContainerSpec {
                id: id.clone(),
                args,
                mounts: vec![mount],
                ..spec("hostile")
            })
            .unwrap();
        self.world.start(&id).unwrap();
        id
    }
}

#[needs_wasm_targets]
#[test]
fn infinite_recursion_traps() {
    let world = World::new();
    let recurses = r#"(module (func $down (param i64) (result i64)
        (i64.add (call $down (i64.add (local.get 0) (i64.const 1))) (i64.const 1)))
        (func (export "_start") (drop (call $down (i64.const 0)))))"#;
    let exit = world.run(recurses, |_| {});
    assert_eq!(
        (exit.code, exit.message.as_deref()),
        (134, Some("wasm trap: call stack exhausted"))
    );
    neighbor_is_healthy(&world, "neighbour");
}

#[needs_wasm_targets]
#[test]
fn a_guest_whose_table_grows_forever_is_oom_killed() {
    let world = World::new();
    let grows = r#"(module (table 0 funcref) (func (export "_start")
        (loop $again (drop (table.grow (ref.null func) (i32.const 4096))) (br $again))))"#;
    let exit = world.run(grows, |spec| spec.limits.memory = Some(100 << 10));
    assert_eq!(
        (exit.code, exit.reason.as_deref()),
        (137, Some("OOMKilled"))
    );
    neighbor_is_healthy(&world, "neighbour");
}

#[needs_wasm_targets]
#[test]
fn no_path_or_link_lets_a_guest_escape_its_volume() {
    let volume = Volume::new();
    let id = volume.launch("main", &["escape"]);
    let exit = volume.world.exit(&id);
    let said = volume.world.log(&id, "stdout");
    assert_eq!(exit.code, 0, "{said}{}", volume.world.log(&id, "stderr"));
    assert!(
        said.lines().count() == 8 && !said.contains("is read"),
        "{said}"
    );
    assert_eq!(
        std::fs::read_to_string(volume.directory.path().join("secret")).unwrap(),
        "outside"
    );
}

#[needs_wasm_targets]
#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_guest_that_swaps_links_while_another_one_reads_gets_neither_out() {
    let volume = Volume::new();
    let swaps = volume.launch("swaps", &["swap", "1000000000"]);
    volume.world.wait_for_output(&swaps);
    let id = volume.launch("looks", &["look", "20000"]);
    assert_eq!(volume.world.exit(&id).code, 0);
    assert_eq!(volume.world.log(&id, "stdout"), "some inside, 0 outside\n");
    volume
        .world
        .send(RuntimeCommand::KillContainer(swaps.clone()));
    assert_eq!(volume.world.exit(&swaps).code, 137);
}

#[needs_wasm_targets]
#[test]
fn guests_blocked_on_a_file_do_not_starve_others_and_can_be_terminated() {
    let volume = Volume::new();
    // Another program in the pod could leave a named pipe there, and opening it blocks until there
    // is a writer.
    let pipe = volume
        .directory
        .path()
        .join(format!("pods/{POD}/volumes/data/pipe"));
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    // This is more than the number of pods on a node.
    let waiting: Vec<_> = (0..150)
        .map(|number| volume.launch(&format!("waits-{number}"), &["wait"]))
        .collect();
    neighbor_is_healthy(&volume.world, "neighbour");
    let looks = volume.launch("looks", &["look", "10"]);
    assert_eq!(volume.world.exit(&looks).code, 0);
    for id in &waiting {
        volume.world.send(RuntimeCommand::KillContainer(id.clone()));
    }
    assert!(waiting.iter().all(|id| volume.world.exit(id).code == 137));
}

#[needs_wasm_targets]
#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_guest_that_opens_files_forever_is_terminated_and_releases_them() {
    // Raise the limit as the `coracle` binary does, since it opens more files than its guests.
    let most = getrlimit(Resource::Nofile).maximum.unwrap_or(1 << 16);
    with_files(
        most,
        "a_guest_that_opens_files_forever_is_terminated_and_releases_them",
        endless_files,
    );
}

fn endless_files() {
    let volume = Volume::new();
    let id = volume.launch("main", &["open"]);
    let exit = volume.world.exit(&id);
    let said = volume.world.log(&id, "stdout");
    assert_eq!(exit.code, 134, "{said}{}", volume.world.log(&id, "stderr"));
    assert!(said.ends_with(" are open\n"), "{said}");
    neighbor_is_healthy(&volume.world, "neighbour");
    let id = volume.launch("again", &["open"]);
    assert_eq!(volume.world.exit(&id).code, 134);
    assert_eq!(volume.world.log(&id, "stdout"), said, "as many as before");
}

/// Runs a test in its own process with a limit of `count` open files, so that it starves no other
/// test.
fn with_files(count: u64, test: &str, run: impl FnOnce()) {
    const ALONE: &str = "CORACLE_TEST_ALONE";
    if std::env::var_os(ALONE).is_some() {
        let mut files = getrlimit(Resource::Nofile);
        files.current = Some(count);
        setrlimit(Resource::Nofile, files).unwrap();
        return run();
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    let ran = command
        .args(["--exact", "--include-ignored", "--nocapture"])
        .arg(format!("hostile::{test}"))
        .env(ALONE, "yes")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&ran.stdout);
    assert!(
        ran.status.success() && said.contains("1 passed"),
        "{said}{}",
        String::from_utf8_lossy(&ran.stderr)
    );
}

#[needs_wasm_targets]
#[test]
fn a_guest_with_many_files_exits_before_the_process_runs_out_of_descriptors() {
    with_files(
        4_000,
        "a_guest_with_many_files_exits_before_the_process_runs_out_of_descriptors",
        many_files,
    );
}

fn many_files() {
    let volume = Volume::new();
    let id = volume.launch("main", &["open", "1"]);
    let exit = volume.world.exit(&id);
    let why = exit.message.unwrap_or_default();
    assert!(
        exit.code == 134 && why.starts_with("the node runs out of open files, and 750 of"),
        "{} {why}",
        exit.code
    );
    neighbor_is_healthy(&volume.world, "neighbour");
}

#[needs_wasm_targets]
#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn a_pod_that_hoards_files_leaves_descriptors_for_the_node_and_other_pods() {
    with_files(
        1_024,
        "a_pod_that_hoards_files_leaves_descriptors_for_the_node_and_other_pods",
        kept_files,
    );
}

fn kept_files() {
    let world = mounts::world();
    world.add_other_pod();
    let launch = |pod: &str, container: &str, program, steps: &[&str]| {
        let id = ContainerId {
            pod: pod.into(),
            container: container.to_owned(),
            instance: 0,
        };
        mounts::launch(&world, &id, program, &[], steps);
        id
    };
    let hoard = ["hoard:/dev/termination-log"];
    let streams = world
        .exit(&launch(POD, "streams", "wasi3", &hoard))
        .message
        .unwrap_or_default();
    assert!(
        streams.starts_with("the node runs out of open files, and 192 of"),
        "{streams}"
    );
    let module = launch(POD, "module", "wasi1", &hoard);
    world.wait_for_log(&module, "stdout", "\n");
    assert_eq!(
        world.log(&module, "stdout"),
        "Some(33) after 191\n",
        "EMFILE, and the root counts too"
    );
    let left: Vec<_> = std::iter::from_fn(|| std::fs::File::open("/").ok()).collect();
    assert!(left.len() > 512, "the node has {} left", left.len());
    drop(left);
    for program in mounts::PROGRAMS {
        let other = launch(OTHER_POD, program, program, &["append:/tmp/file"; 300]);
        assert_eq!(
            (world.exit(&other).code, world.log(&other, "stdout")),
            (0, "ok\n".repeat(300)),
            "{program}"
        );
    }
}

#[needs_wasm_targets]
#[test]
fn a_pods_connections_count_as_its_open_files() {
    with_files(
        1_024,
        "a_pods_connections_count_as_its_open_files",
        kept_connections,
    );
}

fn kept_connections() {
    let world = World::new();
    world.add_other_pod();
    world
        .runtime
        .import("sockets", crate::sockets::program())
        .unwrap();
    let start = |pod: &str, args: [&str; 2]| {
        let id = ContainerId {
            pod: pod.into(),
            container: "main".to_owned(),
            instance: 0,
        };
        world
            .create(ContainerSpec {
                id: id.clone(),
                args: args.map(str::to_owned).into(),
                ..spec("sockets")
            })
            .unwrap();
        world.start(&id).unwrap();
        world.wait_for_output(&id);
        id
    };
    start(OTHER_POD, ["hold", "0.0.0.0:7000"]);
    let id = start(POD, ["crowd", "10.42.0.6:7000"]);
    world.exit(&id);
    let kept: usize = world.log(&id, "stdout").trim().parse().unwrap();
    assert!((180..=192).contains(&kept), "{kept}");
}

#[needs_wasm_targets]
#[test]
fn a_pod_is_rejected_if_it_would_take_the_last_file_descriptors() {
    with_files(
        1_000,
        "a_pod_is_rejected_if_it_would_take_the_last_file_descriptors",
        last_files,
    );
}

fn last_files() {
    let world = World::new();
    // By then the files that the runtime opens at startup are closed, and leave no gaps in the
    // descriptor numbers.
    neighbor_is_healthy(&world, "first");
    let mut taken = Vec::new();
    while taken
        .last()
        .is_none_or(|file: &std::fs::File| file.as_raw_fd() < 900)
    {
        taken.push(std::fs::File::open("/").unwrap());
    }
    let created = |event: &RuntimeEvent| match event {
        RuntimeEvent::SandboxCreated { pod, result } if *pod == OTHER_POD.into() => {
            Some(result.clone())
        }
        _ => None,
    };
    world.add_other_pod();
    let refused = world.host.wait("answer", created).unwrap_err();
    assert!(refused.message().contains("ulimit -n"), "{refused}");
    taken.clear();
    world.add_other_pod();
    world.host.wait("sandbox", |event| created(event)?.ok());
}

/// Waits for input on stdin, then writes 1 MiB in 32 KiB pieces.
const FLOODS_STDOUT: &str = r#"(module
    (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
    (memory (export "memory") 2)
    (data (i32.const 0) "\00\00\01\00\00\80\00\00")
    (func (export "_start") (local $left i32)
        (drop (call $read (i32.const 0) (i32.const 0) (i32.const 1) (i32.const 8)))
        (local.set $left (i32.const 1048576))
        (loop $again
            (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8)))
            (local.set $left (i32.sub (local.get $left) (i32.load (i32.const 8))))
            (br_if $again (local.get $left)))))"#;

#[needs_wasm_targets]
#[test]
fn an_attached_client_that_does_not_read_blocks_a_guests_output() {
    let world = World::new();
    world
        .runtime
        .import("core", FLOODS_STDOUT.as_bytes())
        .unwrap();
    world
        .runtime
        .import("command", &crate::wasi3::guest("command"))
        .unwrap();
    let args = ["pour", "1048576"].map(str::to_owned).into();
    for mut wanted in [
        spec("core"),
        ContainerSpec {
            args,
            ..spec("command")
        },
    ] {
        let image = wanted.image.clone();
        wanted.id.container.clone_from(&image);
        wanted.terminal.stdin = true;
        let id = wanted.id.clone();
        world.create(wanted).unwrap();
        world.start(&id).unwrap();
        let mut attached = attach(&world, &image);
        block_on(attached.stdin.as_mut().unwrap().write_all(b"!")).unwrap();
        world.wait_for_output(&id);
        neighbor_is_healthy(&world, &format!("beside-{image}"));
        let written = world.log(&id, "stdout").len();
        assert!(written < 512 << 10, "{image} went on: {written} bytes");
        let mut all = vec![0; 1 << 20];
        block_on(attached.stdout.as_mut().unwrap().read_exact(&mut all)).unwrap();
        assert_eq!(world.exit(&id).code, 0);
    }
}

fn attach(world: &World, container: &str) -> Session {
    let spec = SessionSpec {
        pod: POD.into(),
        container: container.to_owned(),
        kind: SessionKind::Attach,
        stdin: true,
        stdout: true,
        stderr: false,
        tty: false,
    };
    block_on(world.runtime.session(spec)).unwrap()
}

#[needs_wasm_targets]
#[test]
fn a_guest_over_its_task_limit_is_terminated() {
    let world = World::new();
    world
        .runtime
        .import("command", &crate::wasi3::guest("command"))
        .unwrap();
    let limits = Limits {
        memory: Some(64 << 20),
        ..Limits::default()
    };
    let wanted = ContainerSpec {
        args: vec!["bomb".to_owned()],
        limits,
        ..spec("command")
    };
    let id = wanted.id.clone();
    world.create(wanted).unwrap();
    world.start(&id).unwrap();
    let exit = world.exit(&id);
    assert_eq!(exit.code, 134, "{exit:?}");
    neighbor_is_healthy(&world, "neighbour");
}

#[test]
fn the_code_of_shared_libraries_counts_toward_the_descriptors_of_their_namespace() {
    with_files(
        128,
        "the_code_of_shared_libraries_counts_toward_the_descriptors_of_their_namespace",
        shared_libraries,
    );
}

/// The namespace gets 48 descriptors, and each library may hold 20.
fn shared_libraries() {
    let library = format!(
        r#"(component
            (core module $m {} (func (export "f")))
            (core instance $i (instantiate $m))
            (func (export "f") (canon lift (core func $i "f"))))"#,
        "(memory 0)".repeat(20)
    );
    let world = World::new();
    let failure_of = |name: &str| {
        let library = library.replace("$m", &format!("${name}"));
        let started = world.launch(&library, |spec| {
            name.clone_into(&mut spec.id.container);
            let annotations = &mut spec.pod.annotations;
            annotations.insert("coracle.dev/instances".into(), "shared".into());
        });
        world.host.wait("outcome", |event| match event {
            RuntimeEvent::ReadinessReported { id, ready: true } if *id == started => Some(None),
            RuntimeEvent::ContainerExited { id, exit } if *id == started => {
                Some(exit.message.clone())
            }
            _ => None,
        })
    };
    assert_eq!(failure_of("first"), None);
    assert_eq!(failure_of("second"), None);
    let message = failure_of("third").unwrap();
    assert!(message.contains("file descriptors"), "{message}");
}

#[test]
fn the_code_of_commands_counts_once_toward_the_descriptors_of_their_namespace() {
    with_files(
        128,
        "the_code_of_commands_counts_once_toward_the_descriptors_of_their_namespace",
        waiting_commands,
    );
}

/// The namespace gets 48 descriptors, and each program may hold 20.
fn waiting_commands() {
    let world = World::new();
    let launch = |name: &str, program: u8| {
        let module = format!(
            r#"(module
                (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
                (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
                (memory (export "memory") 1) {}
                (data (i32.const 0) "\08\00\00\00\02\00\00\00{program}\n")
                (func (export "_start")
                    (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 16)))
                    (drop (call $read (i32.const 0) (i32.const 0) (i32.const 1) (i32.const 16)))))"#,
            "(memory 0)".repeat(19)
        );
        world.launch(&module, |spec| {
            name.clone_into(&mut spec.id.container);
            spec.terminal.stdin = name != "refused";
        })
    };
    world.wait_for_output(&launch("first", 1));
    world.wait_for_output(&launch("replica", 1));
    let second = launch("second", 2);
    world.wait_for_output(&second);
    let message = world.exit(&launch("refused", 3)).message.unwrap();
    assert!(message.contains("file descriptors"), "{message}");

    world.send(RuntimeCommand::KillContainer(second.clone()));
    world.exit(&second);
    world.wait_for_output(&launch("third", 3));
}
