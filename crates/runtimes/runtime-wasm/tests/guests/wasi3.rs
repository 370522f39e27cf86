//! WASI 0.3 guests: commands, and services whose instances handle many requests.

use std::future::poll_fn;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

use coracle_runtime::{
    ByteStream, ContainerId, ContainerSpec, EXIT_STATUS_UNKNOWN, Exit, Limits, ProbeAction,
    ProbeResult, Runtime as _, RuntimeCommand, RuntimeEvent, Terminal,
};
use coracle_runtime_wasm::WasmOptions;
use coracle_test_targets::needs_wasm_targets;

use crate::support::{
    OTHER_POD, POD, World, block_on, check_truncated_response, exchange_over, filler, request_over,
    spec,
};

/// `tests/programs/wasi3`, built once in each process that runs tests.
pub(crate) fn guest(name: &str) -> Vec<u8> {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let built = BUILT.get_or_init(|| {
        let manifest = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/programs/wasi3/Cargo.toml"
        );
        let target = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("test-guests");
        let status = Command::new(env!("CARGO"))
            .args([
                "build",
                "--quiet",
                "--locked",
                "--release",
                "--examples",
                "--target",
                "wasm32-wasip2",
                "--manifest-path",
                manifest,
            ])
            .arg("--target-dir")
            .arg(&target)
            .env_remove("CARGO_ENCODED_RUSTFLAGS")
            .status()
            .unwrap();
        assert!(status.success(), "the guests do not build");
        target.join("wasm32-wasip2/release/examples")
    });
    std::fs::read(built.join(name).with_extension("wasm")).unwrap()
}

pub(crate) fn world() -> World {
    let world = World::new();
    world.add_other_pod();
    world.runtime.import("command", &guest("command")).unwrap();
    world.runtime.import("service", &guest("service")).unwrap();
    world
}

fn start(world: &World, pod: &str, container: &str, args: &[&str], limits: Limits) -> ContainerId {
    let id = ContainerId {
        pod: pod.into(),
        container: container.to_owned(),
        instance: 0,
    };
    let args = args.iter().map(|arg| (*arg).to_owned()).collect();
    world
        .create(ContainerSpec {
            id: id.clone(),
            args,
            limits,
            ..spec("command")
        })
        .unwrap();
    world.start(&id).unwrap();
    id
}

/// Runs a command to completion.
fn run(world: &World, container: &str, args: &[&str], limits: Limits) -> (Exit, String) {
    let id = start(world, POD, container, args, limits);
    (world.exit(&id), world.log(&id, "stdout"))
}

/// Starts the service and waits until it listens.
pub(crate) fn serving(world: &World, limits: Limits) -> ContainerId {
    let service = ContainerSpec {
        limits,
        ..spec("service")
    };
    let id = service.id.clone();
    world.create(service).unwrap();
    world.start(&id).unwrap();
    while world.probe(ProbeAction::Tcp {
        host: None,
        port: 8080,
    }) != ProbeResult::Success
    {}
    id
}

/// Sends a request over a new connection, and returns the response's status and body.
pub(crate) fn get(world: &World, path: &str) -> (u16, String) {
    split(&request_over(world.open(8080).unwrap(), &request(path)))
}

/// Sends a request without waiting for the response.
fn begin(world: &World, path: &str) -> ByteStream {
    let mut stream = world.open(8080).unwrap();
    block_on(poll_fn(|cx| {
        stream.as_mut().poll_write(cx, request(path).as_bytes())
    }))
    .unwrap();
    stream
}

/// Makes instances spin, one after another. A request sent any earlier could share a spinning
/// instance and wait forever.
fn spin(world: &World, id: &ContainerId, instances: usize) -> Vec<ByteStream> {
    let begun = |times| {
        let spinning = begin(world, "/spin");
        world.wait_for_log_times(id, "stderr", "request 1 spins\n", times);
        spinning
    };
    (1..=instances).map(begun).collect()
}

pub(crate) fn request(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: web:8080\r\nconnection: close\r\n\r\n")
}

pub(crate) fn split(answer: &str) -> (u16, String) {
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    // The body is one data chunk followed by the final chunk.
    let body = match body.split_once("\r\n") {
        Some((_, chunk)) if head.contains("chunked") => {
            chunk.trim_end_matches("0\r\n\r\n").trim_end_matches("\r\n")
        }
        _ => body,
    };
    (status, body.to_owned())
}

#[needs_wasm_targets]
#[test]
fn a_command_prints_and_exits_with_its_own_code() {
    let world = world();
    let (exit, said) = run(&world, "hello", &["hello", "world"], Limits::default());
    assert_eq!((exit.code, said.as_str()), (0, "hello world\n"));
    let (failed, _) = run(&world, "fail", &["fail"], Limits::default());
    assert_eq!(
        (failed.code, failed.message.as_deref()),
        (1, Some(EXIT_STATUS_UNKNOWN))
    );
    assert_eq!(
        run(&world, "one", &["exit", "1"], Limits::default())
            .0
            .message,
        None
    );
    assert_eq!(
        run(&world, "exit", &["exit", "7"], Limits::default())
            .0
            .code,
        7
    );
    assert_eq!(
        run(&world, "trap", &["trap"], Limits::default()).0.code,
        134
    );
}

#[needs_wasm_targets]
#[test]
fn a_command_detects_its_terminal_and_its_lines_end_with_crlf() {
    let world = world();
    let terminal = Terminal {
        tty: true,
        ..Terminal::default()
    };
    let args = vec!["terminal".to_owned()];
    let wanted = ContainerSpec {
        terminal,
        args,
        ..spec("command")
    };
    let id = wanted.id.clone();
    world.create(wanted).unwrap();
    world.start(&id).unwrap();
    assert_eq!(world.exit(&id).code, 0);
    assert_eq!(world.log(&id, "stdout"), "a terminal: true\r\n");
}

#[needs_wasm_targets]
#[test]
fn a_command_can_be_stopped_even_while_it_spins() {
    let world = world();
    let id = start(&world, POD, "spin", &["spin"], Limits::default());
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 143);
    let id = start(&world, POD, "sleep", &["sleep", "3600"], Limits::default());
    world.send(RuntimeCommand::KillContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 137);
}

#[needs_wasm_targets]
#[test]
fn a_command_that_imports_termination_is_notified_while_it_does_other_work() {
    let world = World::new();
    world
        .runtime
        .import("steadfast", &guest("steadfast"))
        .unwrap();
    let id = spec("steadfast").id;
    world.create(spec("steadfast")).unwrap();
    world.start(&id).unwrap();
    world.wait_for_log(
        &id,
        "stdout",
        &format!("{POD} is asked to end: false\nit works\nit works\n"),
    );
    assert_eq!(world.host.readiness_reports(), [false]);
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 7);
    world.wait_for_log(&id, "stdout", "it is asked to end: true\n");
    assert_eq!(world.host.readiness_reports(), [false, true]);
}

#[needs_wasm_targets]
#[test]
fn the_limits_of_a_command_hold() {
    let world = world();
    let memory = Limits {
        memory: Some(16 << 20),
        ..Limits::default()
    };
    let (exit, _) = run(&world, "grow", &["grow"], memory);
    assert_eq!(
        (exit.code, exit.reason.as_deref()),
        (137, Some("OOMKilled"))
    );
    let fuel = Limits {
        fuel: Some(50_000_000),
        ..Limits::default()
    };
    let (exit, _) = run(&world, "fuel", &["spin"], fuel);
    assert_eq!(
        (exit.code, exit.reason.as_deref()),
        (137, Some("FuelExhausted"))
    );
}

#[needs_wasm_targets]
#[test]
fn a_socket_listens_on_without_its_stream_of_connections() {
    let (_, said) = run(&world(), "main", &["never-accept"], Limits::default());
    assert_eq!(said, "Ok(())\n");
}

#[needs_wasm_targets]
#[test]
fn a_service_that_was_built_as_a_binary_serves_without_its_main() {
    let world = World::new();
    let id = spec("binary").id;
    world.runtime.import("binary", &guest("binary")).unwrap();
    world.create(spec("binary")).unwrap();
    world.start(&id).unwrap();
    while world.probe(ProbeAction::Tcp {
        host: None,
        port: 8080,
    }) != ProbeResult::Success
    {
        assert_eq!(world.log(&id, "stderr"), "");
    }
    assert_eq!(get(&world, "/count").0, 200);
}

#[needs_wasm_targets]
#[test]
fn sockets_are_the_pods() {
    let world = world();
    let server = start(
        &world,
        OTHER_POD,
        "main",
        &["serve", "7000"],
        Limits::default(),
    );
    world.wait_for_output(&server);
    let (_, said) = run(
        &world,
        "ask",
        &["ask", "other.test", "7000", "hello"],
        Limits::default(),
    );
    assert_eq!(said, "heard \"hello\"\n");
    let long = "x".repeat(100_000);
    let (_, said) = run(
        &world,
        "long",
        &["ask", "other.test", "7000", &long],
        Limits::default(),
    );
    assert_eq!(said.len(), long.len() + "heard \"\"\n".len());
    let (_, said) = run(
        &world,
        "refused",
        &["ask", "other.test", "7001", "hello"],
        Limits::default(),
    );
    assert_eq!(said, "error ErrorCode::ConnectionRefused\n");
    let datagrams = start(
        &world,
        OTHER_POD,
        "datagrams",
        &["udp-serve", "7000"],
        Limits::default(),
    );
    world.wait_for_output(&datagrams);
    let (_, said) = run(
        &world,
        "udp",
        &["udp-ask", "other.test", "7000", "hello"],
        Limits::default(),
    );
    assert_eq!(said, "heard \"hello\"\n");
    assert_eq!(exchange_over(world.open_other(7000), "hello"), "hello");
}

#[needs_wasm_targets]
#[test]
fn an_instance_answers_many_requests_and_another_comes_after_its_last() {
    let world = world();
    let id = serving(&world, Limits::default());
    for number in 1..=128 {
        assert_eq!(
            get(&world, "/count"),
            (200, format!("request {number} of this instance\n"))
        );
    }
    assert_eq!(
        get(&world, "/count"),
        (200, "request 1 of this instance\n".to_owned())
    );
    assert_eq!(get(&world, "/log").0, 200);
    assert_eq!(world.log(&id, "stdout"), "asked 2 times\n");
    assert_eq!(get(&world, "/nothing").0, 404);
}

#[needs_wasm_targets]
#[test]
fn an_idle_instance_exits() {
    let world = world();
    serving(&world, Limits::default());
    for _ in 0..2 {
        assert_eq!(
            get(&world, "/count"),
            (200, "request 1 of this instance\n".to_owned())
        );
        // Only instances hold memory.
        while world.usage().memory_bytes > 0 {
            std::thread::yield_now();
        }
    }
}

#[needs_wasm_targets]
#[test]
fn an_instance_answers_a_request_while_another_one_waits() {
    // With more instances, a different one could respond.
    let mut options = WasmOptions::default();
    options.max_instances = 1;
    let world = World::with(options);
    world.runtime.import("service", &guest("service")).unwrap();
    serving(&world, Limits::default());
    let stream = world.open(8080).unwrap();
    let waiting = std::thread::spawn(move || request_over(stream, &request("/fetch?gate:5000")));
    block_on(world.host.gate_reached());
    assert_eq!(
        get(&world, "/count"),
        (200, "request 2 of this instance\n".to_owned())
    );
    world.host.open_gate();
    assert_eq!(split(&waiting.join().unwrap()).0, 502);
}

#[needs_wasm_targets]
#[test]
fn a_request_is_answered_by_another_instance_where_the_one_that_waited_spins() {
    let world = world();
    let id = serving(&world, Limits::default());
    let _spinning = begin(&world, "/spin?gate:5000");
    block_on(world.host.gate_reached());
    world.host.open_gate();
    world.wait_for_log(&id, "stderr", "request 1 spins\n");
    assert_eq!(
        get(&world, "/count"),
        (200, "request 1 of this instance\n".to_owned())
    );
}

#[needs_wasm_targets]
#[test]
fn requests_of_a_guest_go_through_the_hosts_dialer() {
    let world = world();
    serving(&world, Limits::default());
    assert_eq!(
        get(&world, "/fetch?peer:8080"),
        (200, "peer:8080 says 200\n".to_owned())
    );
    let (status, why) = get(&world, "/fetch?peer:4000");
    assert!(
        status == 502 && why.contains("ConnectionRefused"),
        "{status} {why}"
    );
}

#[needs_wasm_targets]
#[test]
fn one_write_is_taken_whole_in_a_response_and_in_a_request() {
    let world = world();
    serving(&world, Limits::default());
    for path in ["/once", "/post-once"] {
        for bytes in [0, 1_000, 100_000, 3_000_000] {
            let request = format!("GET {path}?{bytes} HTTP/1.0\r\nhost: web\r\n\r\n");
            let answer = request_over(world.open(8080).unwrap(), &request);
            let (_, body) = answer.split_once("\r\n\r\n").unwrap();
            assert_eq!(body.len(), bytes, "{path}: {answer:.200}");
            assert!(body.chars().eq(('a'..='z').cycle().take(bytes)), "{path}");
        }
    }
}

#[needs_wasm_targets]
#[test]
fn a_body_is_echoed_as_it_streams_in() {
    let world = world();
    serving(&world, Limits::default());
    let body = "y".repeat(40_000);
    let head = format!(
        "POST /echo HTTP/1.0\r\nhost: web\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    let answer = request_over(world.open(8080).unwrap(), &(head + &body));
    assert!(
        answer.starts_with("HTTP/1.0 200 OK\r\n"),
        "{}",
        &answer[..60]
    );
    assert_eq!(answer.split_once("\r\n\r\n").unwrap().1.len(), body.len());
}

#[needs_wasm_targets]
#[test]
fn a_large_service_answers_every_request_while_its_quick_code_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = WasmOptions::default();
    options.state_dir = Some(dir.path().to_owned());
    let world = World::with(options);
    // The sections of another component, without its header.
    let unused = wat::parse_str(format!(
        "(component (core module (func return {})))",
        filler()
    ))
    .unwrap();
    world
        .runtime
        .import("service", &[&guest("service"), &unused[8..]].concat())
        .unwrap();
    serving(&world, Limits::default());
    let mut instances_since = 0;
    while instances_since < 2 {
        let (status, body) = get(&world, "/count");
        assert_eq!(status, 200);
        let is_optimized = std::fs::read_dir(dir.path().join("compiled"))
            .unwrap()
            .next()
            .is_some();
        instances_since += u32::from(is_optimized && body.starts_with("request 1 of"));
    }
}

#[needs_wasm_targets]
#[test]
fn a_trap_fails_the_in_flight_requests_with_500_and_the_service_continues() {
    let world = world();
    let id = serving(&world, Limits::default());
    assert_eq!(get(&world, "/count").0, 200);
    assert_eq!(get(&world, "/trap").0, 500);
    world.wait_for_log(&id, "stderr", "a request failed");
    world.wait_for_log(
        &id,
        "stderr",
        "GET /trap: the guest exited without a response",
    );
    check_truncated_response(&world, &id);
    assert_eq!(get(&world, "/error").0, 500);
    world.wait_for_log(&id, "stderr", "responded with an error");
    assert_eq!(get(&world, "/count").0, 200);
}

#[needs_wasm_targets]
#[test]
fn a_request_that_spins_ends_with_its_client() {
    let world = world();
    let id = serving(&world, Limits::default());
    let spinning = spin(&world, &id, 1);
    assert_eq!(get(&world, "/count").0, 200);
    drop(spinning);
    // If the request were still spinning, it would block the container's exit forever.
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 0);
}

#[needs_wasm_targets]
#[test]
fn requests_end_with_their_runtime() {
    let world = world();
    let id = serving(&world, Limits::default());
    let _spinning = spin(&world, &id, 20);
    assert_eq!(get(&world, "/count").0, 200);
    world.end();
}

#[needs_wasm_targets]
#[test]
fn the_limits_of_a_service_hold_for_all_its_instances() {
    let world = world();
    let id = serving(
        &world,
        Limits {
            memory: Some(16 << 20),
            ..Limits::default()
        },
    );
    assert_eq!(get(&world, "/count").0, 200);
    assert_eq!(get(&world, "/grow").0, 500);
    let exit = world.exit(&id);
    assert_eq!(
        (exit.code, exit.reason.as_deref()),
        (137, Some("OOMKilled"))
    );
}

#[needs_wasm_targets]
#[test]
fn the_fuel_of_a_service_is_counted_and_ends() {
    let world = world();
    let id = serving(
        &world,
        Limits {
            fuel: Some(1_000_000_000),
            ..Limits::default()
        },
    );
    assert_eq!(get(&world, "/count").0, 200);
    let used = || world.usage().fuel.unwrap();
    let one = used();
    assert!(one > 0);
    assert_eq!(get(&world, "/count").0, 200);
    assert!(used() > one);
    // The request may or may not get a response.
    request_over(world.open(8080).unwrap(), &request("/spin"));
    let exit = world.exit(&id);
    assert_eq!(
        (exit.code, exit.reason.as_deref()),
        (137, Some("FuelExhausted"))
    );
}

#[needs_wasm_targets]
#[test]
fn a_client_that_leaves_a_stream_ends_no_task_of_another_request() {
    // With more instances, the second request could go to a different one.
    let mut options = WasmOptions::default();
    options.max_instances = 1;
    let world = World::with(options);
    world.runtime.import("service", &guest("service")).unwrap();
    let id = serving(&world, Limits::default());
    assert_eq!(get(&world, "/later?gate:5000").0, 200);
    block_on(world.host.gate_reached());
    let mut leaving = begin(&world, "/endless");
    block_on(poll_fn(|cx| leaving.as_mut().poll_read(cx, &mut [0; 64]))).unwrap();
    drop(leaving);
    world.wait_for_log(&id, "stderr", "request 2 cleans up\n");
    world.host.open_gate();
    world.wait_for_log(&id, "stderr", "the task of request 1 is done\n");
    assert_eq!(
        get(&world, "/count"),
        (200, "request 1 of this instance\n".to_owned())
    );
}

/// Asks a service to stop while a task waits at the gate after its response.
fn stopping_with_a_task(world: &World) -> ContainerId {
    let id = serving(world, Limits::default());
    assert_eq!(get(world, "/later?gate:5000").0, 200);
    block_on(world.host.gate_reached());
    assert!(world.runtime.is_busy(&id.pod));
    world.send(RuntimeCommand::StopContainer(id.clone()));
    // The ports close once the service has begun to stop.
    let began = std::time::Instant::now();
    while world.open(8080).is_ok() {
        assert!(began.elapsed() < crate::support::TIMEOUT);
        std::thread::yield_now();
    }
    id
}

#[needs_wasm_targets]
#[test]
fn a_stopping_service_waits_for_a_task_that_outlives_its_response() {
    let world = world();
    let id = stopping_with_a_task(&world);
    world.host.open_gate();
    assert_eq!(world.exit(&id).code, 0);
    let log = world.log(&id, "stderr");
    assert!(log.contains("the task of request 1 is done"), "{log}");
}

#[needs_wasm_targets]
#[test]
fn a_task_that_the_grace_period_cuts_off_is_reported() {
    let world = world();
    let id = stopping_with_a_task(&world);
    world.send(RuntimeCommand::KillContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 137);
    world.host.wait("WorkInterrupted", |event| {
        matches!(event, RuntimeEvent::WorkInterrupted { .. }).then_some(())
    });
}

#[needs_wasm_targets]
#[test]
fn an_outgoing_request_beyond_the_limit_is_an_error() {
    let world = world();
    let id = serving(&world, Limits::default());
    let _client = begin(&world, &format!("/flood?gate:{}", crate::support::GATE));
    world.wait_for_log(&id, "stderr", "\n");
    let log = world.log(&id, "stderr");
    assert!(log.contains("ConnectionLimitReached"), "{log}");
}

#[needs_wasm_targets]
#[test]
fn the_tasks_of_a_guest_count_as_its_memory() {
    let limits = Limits {
        memory: Some(16 << 20),
        ..Limits::default()
    };
    let (exit, _) = run(&world(), "bomb", &["bomb"], limits);
    assert_eq!(exit.reason.as_deref(), Some("OOMKilled"), "{exit:?}");
}
