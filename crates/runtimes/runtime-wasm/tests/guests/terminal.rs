//! Containers whose standard streams are a terminal, and the clients attached to them.

use coracle_runtime::{
    ContainerId, RuntimeCommand, Session, SessionKind, SessionSpec, Terminal, TerminalSize,
};
use coracle_test_targets::needs_wasm_targets;
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::support::{POD, World, block_on};

const AT_A_TERMINAL: Terminal = Terminal {
    stdin: true,
    stdin_once: true,
    tty: true,
};

fn session(world: &World, kind: SessionKind) -> Client {
    use coracle_runtime::Runtime as _;
    let spec = SessionSpec {
        pod: POD.into(),
        container: "main".to_owned(),
        kind,
        stdin: true,
        stdout: true,
        stderr: false,
        tty: true,
    };
    let mut session = block_on(world.runtime.session(spec)).unwrap();
    assert!(session.stderr.is_none(), "a terminal has one output");
    session.resize.as_mut().unwrap()(TerminalSize {
        width: 80,
        height: 24,
    });
    Client {
        session,
        seen: String::new(),
    }
}

/// A client attached to the terminal.
struct Client {
    session: Session,
    seen: String,
}

impl Client {
    fn types(&mut self, keys: &str) {
        block_on(
            self.session
                .stdin
                .as_mut()
                .unwrap()
                .write_all(keys.as_bytes()),
        )
        .unwrap();
    }

    /// Reads until these words appear, and drops the earlier output.
    #[track_caller]
    fn sees(&mut self, words: &str) {
        while !self.seen.contains(words) {
            let mut buffer = [0; 1024];
            let count = block_on(self.session.stdout.as_mut().unwrap().read(&mut buffer)).unwrap();
            assert_ne!(count, 0, "no {words:?} in {:?}", self.seen);
            self.seen
                .push_str(std::str::from_utf8(&buffer[..count]).unwrap());
        }
        self.seen
            .drain(..self.seen.find(words).unwrap() + words.len());
    }

    fn exit(self) -> i32 {
        block_on(self.session.exit).unwrap()
    }
}

fn talkative(world: &World) -> ContainerId {
    let id = world.launch_component("talkative", |spec| spec.terminal = AT_A_TERMINAL);
    world.wait_for_log(&id, "stdout", "it listens\r\n");
    id
}

#[needs_wasm_targets]
#[test]
fn an_attached_client_types_lines_and_the_next_client_continues() {
    let world = World::new();
    let id = talkative(&world);
    assert_eq!(
        world.log(&id, "stdout"),
        "terminals [true, true, true] xterm\r\nit listens\r\n"
    );
    let mut first = session(&world, SessionKind::Attach);
    first.types("helo\x7flo\r");
    first.sees("helo\x08 \x08lo\r\nyou said \"hello\"\r\n");
    drop(first);
    let mut second = session(&world, SessionKind::Attach);
    second.types("again\r\x04");
    second.sees("again\r\nyou said \"again\"\r\ngood bye\r\n");
    assert_eq!((second.exit(), world.exit(&id).code), (0, 0));
    let log = world.log(&id, "stdout");
    assert!(
        log.ends_with("again\r\nyou said \"again\"\r\ngood bye\r\n"),
        "the log is what was to be seen: {log:?}"
    );
    assert_eq!(world.log(&id, "stderr"), "");
}

#[needs_wasm_targets]
#[test]
fn ctrl_c_terminates_a_container_as_sigint_would() {
    let world = World::new();
    let id = talkative(&world);
    let mut client = session(&world, SessionKind::Attach);
    client.types("half a line\x03");
    client.sees("half a line^C\r\n");
    assert_eq!((client.exit(), world.exit(&id).code), (130, 130));
}

#[needs_wasm_targets]
#[test]
fn a_program_that_handles_termination_is_notified_of_ctrl_c() {
    let world = World::new();
    let id = world.launch_component("steadfast", |spec| spec.terminal = AT_A_TERMINAL);
    world.wait_for_log(&id, "stdout", "terminating false");
    let mut client = session(&world, SessionKind::Attach);
    client.types("\x03");
    client.sees("^C\r\n");
    client.sees("told true true\r\n");
    assert_eq!(world.exit(&id).code, 1);
}

#[needs_wasm_targets]
#[test]
fn a_command_at_a_terminal_has_one_of_its_own() {
    let world = World::new();
    let id = world.launch_component("talkative", |spec| spec.terminal.stdin = true);
    world.wait_for_log(&id, "stdout", "terminals [false, false, false] \n");
    let exec = || session(&world, SessionKind::Exec(vec!["talk".to_owned()]));
    let mut client = exec();
    client.sees("terminals [true, true, true] xterm\r\nit listens\r\n");
    client.types("hello\r\x04");
    client.sees("hello\r\nyou said \"hello\"\r\ngood bye\r\n");
    assert_eq!(client.exit(), 0);
    let mut client = exec();
    client.sees("it listens");
    client.types("\x03");
    assert_eq!(client.exit(), 130);
    assert_eq!(
        session(&world, SessionKind::Exec(vec!["sh".to_owned()])).exit(),
        127
    );
    world.send(RuntimeCommand::KillContainer(id.clone()));
    assert_eq!(
        world.exit(&id).code,
        137,
        "what a command is told does not concern its container"
    );
}

#[test]
fn a_core_module_sees_a_character_device() {
    const DEVICE: &str = r#"(module
        (import "wasi_snapshot_preview1" "fd_fdstat_get" (func $stat (param i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
        (memory (export "memory") 1)
        (func (export "_start")
            (drop (call $stat (i32.const 1) (i32.const 0)))
            (call $exit (i32.load8_u (i32.const 0)))))"#;
    let world = World::new();
    assert_eq!(world.run(DEVICE, |spec| spec.terminal.tty = true).code, 2);
    assert_eq!(world.run(DEVICE, |spec| spec.id.instance = 1).code, 0);
}
