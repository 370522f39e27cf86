//! A namespace whose work blocks forever must leave threads for the others.

use std::fs::File;
use std::process::Command;

use coracle_runtime::{
    ContainerId, ContainerSpec, Mount, Propagation, Runtime as _, RuntimeCommand, RuntimeKind,
    Sandbox, SessionKind, SessionSpec, VolumeSource,
};
use coracle_runtime_wasm::WasmOptions;
use futures_util::AsyncWriteExt as _;

use crate::support::{OTHER_ADDRESS, OTHER_POD, POD, World, block_on, spec};

/// Prints a path, and opens it in the working directory for reading.
const OPENS_PIPE: &str = r#"(module
    (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
    (import "wasi_snapshot_preview1" "path_open"
        (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
    (memory (export "memory") 1)
    (data (i32.const 0) "\10\00\00\00\04\00\00\00")
    (data (i32.const 16) "pipe")
    (func (export "_start")
        (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8)))
        (drop (call $open (i32.const 3) (i32.const 0) (i32.const 16) (i32.const 4) (i32.const 0)
            (i64.const 2) (i64.const 0) (i32.const 0) (i32.const 8)))))"#;

/// A pod whose volume has a named pipe without a writer.
struct Blocked {
    world: World,
    directory: tempfile::TempDir,
}

impl Blocked {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut options = WasmOptions::default();
        options.state_dir = Some(directory.path().to_owned());
        let world = World::with(options);
        world.send(RuntimeCommand::WriteVolume {
            pod: POD.into(),
            volume: "data".to_owned(),
            source: VolumeSource::EmptyDir {
                size_limit: None,
                in_memory: false,
            },
        });
        // Without the volume, the module finds no pipe.
        assert_eq!(world.run(OPENS_PIPE, |_| {}).code, 0);
        let blocked = Self { world, directory };
        let made = Command::new("mkfifo").arg(blocked.pipe()).status();
        assert!(made.unwrap().success());
        blocked
    }

    fn pipe(&self) -> std::path::PathBuf {
        let pipe = format!("pods/{POD}/volumes/data/pipe");
        self.directory.path().join(pipe)
    }

    fn launch(&self, name: &str) -> ContainerId {
        let mut spec = ContainerSpec {
            mounts: vec![Mount {
                volume: "data".to_owned(),
                path: "/data".to_owned(),
                sub_path: None,
                read_only: false,
                propagation: Propagation::None,
            }],
            working_dir: Some("/data".to_owned()),
            ..spec("guest")
        };
        name.clone_into(&mut spec.id.container);
        let id = spec.id.clone();
        self.world.create(spec).unwrap();
        self.world.start(&id).unwrap();
        self.world.wait_for_output(&id);
        id
    }

    fn check_other_namespace_uses_files(&self) {
        self.world.send(RuntimeCommand::CreateSandbox(Sandbox {
            namespace: "other".into(),
            ..Sandbox::new(RuntimeKind::Wasm, OTHER_POD.into(), OTHER_ADDRESS)
        }));
        let in_other_pod = |spec: &mut ContainerSpec| spec.id.pod = OTHER_POD.into();
        assert_eq!(self.world.run(OPENS_PIPE, in_other_pod).code, 0);
    }
}

/// Lets the blocked threads end.
impl Drop for Blocked {
    fn drop(&mut self) {
        let _ = File::options().read(true).write(true).open(self.pipe());
    }
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
fn modules_that_were_killed_in_a_file_call_leave_threads_for_another_namespace() {
    let blocked = Blocked::new();
    let launch = |number| blocked.launch(&format!("waits-{number}"));
    let waiting: Vec<_> = (0..560).map(launch).collect();
    for id in &waiting {
        let kill = RuntimeCommand::KillContainer(id.clone());
        blocked.world.send(kill);
    }
    assert!(waiting.iter().all(|id| blocked.world.exit(id).code == 137));
    blocked.check_other_namespace_uses_files();
}

#[test]
fn tools_that_wait_for_their_clients_leave_threads_for_another_namespace() {
    let blocked = Blocked::new();
    blocked.launch("waits");
    let open_tar = |_| {
        let opening = blocked.world.runtime.session(SessionSpec {
            pod: POD.into(),
            container: "waits".to_owned(),
            kind: SessionKind::Exec(["tar", "-xf", "-"].map(String::from).into()),
            stdin: true,
            stdout: true,
            stderr: true,
            tty: false,
        });
        block_on(opening).unwrap()
    };
    let mut sessions: Vec<_> = (0..250).map(open_tar).collect();
    blocked.check_other_namespace_uses_files();

    // The last one has been waiting for a thread.
    let mut last = sessions.pop().unwrap();
    drop(sessions);
    block_on(last.stdin.as_mut().unwrap().close()).unwrap();
    block_on(last.exit).unwrap();
}
