//! Guest sockets on the virtual network, tested with a `std` program in several pods and
//! containers.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use coracle_runtime::{
    ByteStream, ContainerId, ContainerSpec, Limits, ProbeAction, ProbeResult, Runtime as _,
    RuntimeCommand, RuntimeEvent, RuntimeKind, Sandbox, StreamSpec,
};
use coracle_test_targets::needs_wasm_targets;

use crate::support::{OTHER_ADDRESS, OTHER_POD, POD, World, block_on, exchange_over, spec};

/// `tests/programs/sockets.rs`, built once in each process that runs tests.
pub(crate) fn program() -> &'static [u8] {
    static PROGRAM: OnceLock<Vec<u8>> = OnceLock::new();
    PROGRAM.get_or_init(|| build("sockets"))
}

/// Builds a single-file program from `tests/programs`.
pub(crate) fn build(name: &str) -> Vec<u8> {
    let source = format!("{}/tests/programs/{name}.rs", env!("CARGO_MANIFEST_DIR"));
    let directory = tempfile::tempdir().unwrap();
    let built = directory.path().join("program.wasm");
    let flags = [
        "--edition",
        "2024",
        "--target",
        "wasm32-wasip2",
        "-C",
        "opt-level=1",
        "-C",
        "strip=symbols",
    ];
    let status = Command::new("rustc")
        .args(flags)
        .arg(source)
        .arg("-o")
        .arg(&built)
        .status()
        .unwrap();
    assert!(status.success(), "the program does not build");
    std::fs::read(built).unwrap()
}

fn world() -> World {
    let world = World::new();
    world.add_other_pod();
    world.runtime.import("sockets", program()).unwrap();
    world
}

/// Starts the program in a container.
fn start(world: &World, pod: &str, container: &str, args: &[&str]) -> ContainerId {
    start_with(world, pod, container, args, Limits::default())
}

fn start_with(
    world: &World,
    pod: &str,
    container: &str,
    args: &[&str],
    limits: Limits,
) -> ContainerId {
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
            ..spec("sockets")
        })
        .unwrap();
    world.start(&id).unwrap();
    id
}

/// Runs the program to completion, and returns its output.
#[track_caller]
fn run(world: &World, pod: &str, container: &str, args: &[&str]) -> String {
    let id = start(world, pod, container, args);
    let exit = world.exit(&id);
    let said = world.log(&id, "stdout");
    let complained = world.log(&id, "stderr");
    let expected = i32::from(said.starts_with("error "));
    assert_eq!(exit.code, expected, "{said:?}, {complained:?}, {exit:?}");
    said
}

/// Starts the program and waits until it has bound its port.
fn serving(world: &World, pod: &str, container: &str, args: &[&str]) -> ContainerId {
    let id = start(world, pod, container, args);
    world.wait_for_output(&id);
    id
}

#[needs_wasm_targets]
#[test]
fn a_client_that_a_shared_sandbox_accepts_before_the_guest_listens_is_answered() {
    let world = world();
    let pod = "7d1f5f2e-0000-4000-8000-000000000003";
    world.send(RuntimeCommand::CreateSandbox(Sandbox::new(
        RuntimeKind::Container,
        pod.into(),
        [10, 42, 0, 7].into(),
    )));
    serving(&world, pod, "main", &["serve", "0.0.0.0:7000"]);
    let client = world.host.first_client.lock().unwrap().take().unwrap();
    assert!(exchange_over(block_on(client.0).unwrap(), "hello\n").contains("heard \"hello\""));
}

#[needs_wasm_targets]
#[test]
fn a_guest_listens_on_a_port_of_its_choice_and_serves_any_client() {
    let world = world();
    let id = serving(&world, POD, "main", &["serve", "0.0.0.0:7000"]);
    assert_eq!(world.log(&id, "stdout"), "listening at 0.0.0.0:7000\n");
    assert_eq!(
        world.probe(ProbeAction::Tcp {
            host: None,
            port: 7000
        }),
        ProbeResult::Success
    );
    let from = Some(SocketAddr::from(([192, 0, 2, 7], 0)));
    let stream = block_on(world.runtime.open(StreamSpec::Port {
        pod: POD.into(),
        port: 7000,
        from,
    }))
    .unwrap();
    assert_eq!(
        exchange_over(stream, "hello\n"),
        "web-0 heard \"hello\" from 192.0.2.7\n"
    );
    assert!(world.open(7001).is_err());
}

#[needs_wasm_targets]
#[test]
fn listening_on_a_declared_port_is_reported() {
    let world = world();
    for (container, at, port) in [
        ("other", "0.0.0.0:7001", 7000),
        ("inside", "127.0.0.1:7002", 7002),
        ("main", "0.0.0.0:7000", 7000),
    ] {
        let id = ContainerId {
            pod: POD.into(),
            container: container.to_owned(),
            instance: 0,
        };
        let args = vec!["serve".to_owned(), at.to_owned()];
        world
            .create(ContainerSpec {
                id: id.clone(),
                args,
                ports: vec![port],
                ..spec("sockets")
            })
            .unwrap();
        world.start(&id).unwrap();
        world.wait_for_output(&id);
    }
    world.host.wait("a waiting server", |event| {
        matches!(event, RuntimeEvent::Listening { .. }).then_some(())
    });
    assert_eq!(world.host.listening(), ["main"]);
    assert_eq!(world.host.readiness_reports(), [false, true]);
}

#[needs_wasm_targets]
#[test]
fn pods_listen_on_the_same_port_and_find_each_other_by_name_and_address() {
    let world = world();
    serving(&world, POD, "main", &["serve", "10.42.0.5:7000"]);
    serving(&world, OTHER_POD, "main", &["serve", "0.0.0.0:7000"]);
    let said = run(&world, POD, "client", &["ask", "other.test:7000", "hi"]);
    assert_eq!(
        said,
        "from 10.42.0.6:7000 at 10.42.0.5: other-0 heard \"hi\" from 10.42.0.5\n"
    );
    let said = run(
        &world,
        OTHER_POD,
        "client",
        &["ask", "10.42.0.5:7000", "hi"],
    );
    assert_eq!(
        said,
        "from 10.42.0.5:7000 at 10.42.0.6: web-0 heard \"hi\" from 10.42.0.6\n"
    );
}

#[needs_wasm_targets]
#[test]
fn containers_of_a_pod_share_its_ports_and_its_loopback() {
    let world = world();
    serving(&world, POD, "main", &["serve", "0.0.0.0:7000"]);
    assert_eq!(
        run(&world, POD, "again", &["serve", "0.0.0.0:7000"]),
        "error AddrInUse\n"
    );
    assert_eq!(
        run(&world, POD, "beside", &["serve", "127.0.0.1:7000"]),
        "error AddrInUse\n"
    );
    let said = run(&world, POD, "client", &["ask", "127.0.0.1:7000", "hi"]);
    assert_eq!(
        said,
        "from 127.0.0.1:7000 at 127.0.0.1: web-0 heard \"hi\" from 127.0.0.1\n"
    );
    let said = run(&world, POD, "by-address", &["ask", "10.42.0.5:7000", "hi"]);
    assert!(said.ends_with("from 10.42.0.5\n"), "{said}");
    assert_eq!(
        run(&world, POD, "foreign", &["serve", "10.42.0.6:7001"]),
        "error AddrNotAvailable\n"
    );
    assert_eq!(
        run(&world, POD, "refused", &["ask", "127.0.0.1:7001", "hi"]),
        "error ConnectionRefused\n"
    );
}

#[needs_wasm_targets]
#[test]
fn a_loopback_listener_is_reachable_only_inside_its_pod() {
    let world = world();
    serving(&world, POD, "main", &["serve", "127.0.0.1:7000"]);
    assert!(world.open(7000).is_err());
    assert_eq!(
        run(
            &world,
            OTHER_POD,
            "client",
            &["ask", "10.42.0.5:7000", "hi"]
        ),
        "error ConnectionRefused\n"
    );
    assert!(run(&world, POD, "client", &["ask", "localhost:7000", "hi"]).contains("heard \"hi\""));
    // A port-forward connects from this address.
    let from = Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    let stream = block_on(world.runtime.open(StreamSpec::Port {
        pod: POD.into(),
        port: 7000,
        from,
    }))
    .unwrap();
    assert_eq!(
        exchange_over(stream, "hello\n"),
        "web-0 heard \"hello\" from 127.0.0.1\n"
    );
}

#[needs_wasm_targets]
#[test]
fn large_transfers_arrive_intact_with_a_slow_reader() {
    let world = world();
    let id = serving(&world, POD, "main", &["pour", "0.0.0.0:7000", "3000000"]);
    let stream = world.open(7000).unwrap();
    crate::support::echo(stream);
    assert_eq!(world.exit(&id).code, 0);
    assert!(
        world
            .log(&id, "stdout")
            .ends_with("poured 3000000, back 3000000, the same: true\n")
    );
}

#[needs_wasm_targets]
#[test]
fn datagrams_go_between_pods_and_come_back_to_the_port_that_sent_them() {
    let world = world();
    serving(&world, OTHER_POD, "main", &["udp-serve", "0.0.0.0:7000"]);
    let said = run(&world, POD, "client", &["udp-ask", "other.test:7000", "hi"]);
    assert_eq!(said, "heard \"hi\", 2 bytes, from 10.42.0.5:6000\n");
    let said = run(
        &world,
        POD,
        "long",
        &["udp-ask", "10.42.0.6:7000", "long:60000"],
    );
    assert!(said.contains(", 60000 bytes,"), "{said}");
    let said = run(
        &world,
        OTHER_POD,
        "inside",
        &["udp-ask", "127.0.0.1:7000", "hi"],
    );
    assert_eq!(said, "heard \"hi\", 2 bytes, from 127.0.0.1:6000\n");
    assert_eq!(
        run(&world, OTHER_POD, "again", &["udp-serve", "0.0.0.0:7000"]),
        "error AddrInUse\n"
    );
    // The TCP port with the same number is independent.
    serving(&world, OTHER_POD, "streams", &["serve", "0.0.0.0:7000"]);
}

#[needs_wasm_targets]
#[test]
fn names_are_resolved_by_the_node() {
    let world = world();
    assert_eq!(
        run(&world, POD, "known", &["lookup", "other.test"]),
        "other.test is [10.42.0.6]\n"
    );
    assert!(run(&world, POD, "unknown", &["lookup", "nobody.test"]).starts_with("error "));
}

#[needs_wasm_targets]
#[test]
fn a_stopped_guest_blocked_in_accept_exits_and_releases_its_port() {
    let world = world();
    let id = serving(&world, POD, "main", &["serve", "0.0.0.0:7000"]);
    world.send(RuntimeCommand::StopContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 143);
    assert!(world.open(7000).is_err());
    serving(&world, POD, "again", &["serve", "0.0.0.0:7000"]);
}

#[needs_wasm_targets]
#[test]
fn connections_are_charged_to_the_container_that_opens_them() {
    let world = world();
    serving(&world, OTHER_POD, "main", &["hold", "0.0.0.0:7000"]);
    let limits = |memory: u64| Limits {
        memory: Some(memory),
        ..Limits::default()
    };
    let few = start_with(
        &world,
        POD,
        "few",
        &["take", "10.42.0.6:7000", "20"],
        limits(8 << 20),
    );
    assert_eq!(
        (world.exit(&few).code, world.log(&few, "stdout").as_str()),
        (0, "took 20\n")
    );
    let greedy = start_with(
        &world,
        POD,
        "greedy",
        &["take", "10.42.0.6:7000", "1000"],
        limits(8 << 20),
    );
    let exit = world.exit(&greedy);
    assert_eq!(
        (exit.code, exit.reason.as_deref()),
        (137, Some("OOMKilled"))
    );
    // The listening guest survives.
    assert!(run(&world, POD, "after", &["take", "10.42.0.6:7000", "1"]).ends_with("took 1\n"));
}

#[needs_wasm_targets]
#[test]
fn connections_that_a_full_container_has_no_memory_for_are_refused() {
    let world = world();
    let limits = Limits {
        memory: Some(4 << 20),
        ..Limits::default()
    };
    let server = start_with(&world, OTHER_POD, "main", &["hold", "0.0.0.0:7000"], limits);
    world.wait_for_output(&server);
    assert_eq!(
        run(&world, POD, "client", &["take", "10.42.0.6:7000", "200"]),
        "error ConnectionRefused\n"
    );
    // The incoming traffic has not terminated the guest. A stop would wait for its connections.
    world.send(RuntimeCommand::KillContainer(server.clone()));
    let exit = world.exit(&server);
    assert_eq!((exit.code, exit.reason), (137, None));
}

#[needs_wasm_targets]
#[test]
fn a_pod_has_a_thousand_sockets_and_no_more() {
    let world = world();
    let said = run(&world, POD, "main", &["many"]);
    assert_eq!(said, "1024 sockets, then true\n");
    assert!(run(&world, POD, "after", &["lookup", "other.test"]).contains("10.42.0.6"));
}

#[needs_wasm_targets]
#[test]
fn a_socket_neither_binds_nor_connects_to_a_mapped_or_broadcast_address() {
    let world = world();
    for (kind, at) in [
        ("mapped", "[::ffff:127.0.0.1]:7000"),
        ("broadcast", "255.255.255.255:7000"),
    ] {
        for args in [&["ask", at, "hi"][..], &["serve", at], &["udp-serve", at]] {
            assert_eq!(
                run(&world, POD, &format!("{kind}-{}", args[0]), args),
                "error InvalidInput\n",
                "{args:?}"
            );
        }
    }
}

#[needs_wasm_targets]
#[test]
fn a_lookup_gives_no_mapped_address() {
    // The brackets keep the standard library from parsing the address itself.
    assert_eq!(
        run(&world(), POD, "main", &["lookup", "[::ffff:10.42.0.6]"]),
        "[::ffff:10.42.0.6] is [10.42.0.6]\n"
    );
}

#[needs_wasm_targets]
#[test]
fn a_socket_at_the_ipv6_wildcard_answers_the_datagrams_of_an_ipv4_client() {
    let world = world();
    serving(&world, OTHER_POD, "main", &["udp-serve", "[::]:7000"]);
    let said = run(&world, POD, "client", &["udp-ask", "other.test:7000", "hi"]);
    assert_eq!(said, "heard \"hi\", 2 bytes, from ::ffff:10.42.0.5:6000\n");
}

#[needs_wasm_targets]
#[test]
fn allowed_hosts_restrict_the_lookups_connections_and_datagrams_of_sockets() {
    let world = world();
    serving(&world, OTHER_POD, "tcp", &["serve", "0.0.0.0:7000"]);
    serving(&world, OTHER_POD, "udp", &["udp-serve", "0.0.0.0:7001"]);
    let restricted = |container: &str, allowed: &str, args: &[&str]| {
        let id = ContainerId {
            pod: POD.into(),
            container: container.to_owned(),
            instance: 0,
        };
        let args = args.iter().map(|arg| (*arg).to_owned()).collect();
        let mut spec = ContainerSpec {
            id: id.clone(),
            args,
            ..spec("sockets")
        };
        spec.pod
            .annotations
            .insert("coracle.dev/allowed-hosts".into(), allowed.into());
        world.create(spec).unwrap();
        world.start(&id).unwrap();
        id
    };
    let by_address = format!("{OTHER_ADDRESS}:7000");
    let socket = format!("does not allow a socket to {by_address}");
    for (index, (allowed, to, expected)) in [
        ("other.test:7000", "other.test:7000", "heard"),
        (&by_address, &by_address, "heard"),
        ("other.test:7001", "other.test:7000", &socket),
        ("other.test", &by_address, &socket),
        (
            "https://other.test:7000",
            "other.test:7000",
            "does not allow the lookup of \"other.test\"",
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let id = restricted(&format!("c{index}"), allowed, &["ask", to, "hello"]);
        let code = world.exit(&id).code;
        let log = world.log(&id, "stdout") + &world.log(&id, "stderr");
        assert!(
            log.contains(expected) && (code == 0) == (expected == "heard"),
            "{allowed} to {to}: {code} {log}"
        );
    }
    let sender = restricted(
        "sender",
        "other.test:7000",
        &["udp-ask", "other.test:7001", "hello"],
    );
    world.wait_for_log(
        &sender,
        "stderr",
        &format!("does not allow a socket to {OTHER_ADDRESS}:7001"),
    );
}

/// Starts a server, connects clients that send nothing yet, and stops it.
fn stopping_with_clients(world: &World, count: usize) -> (ContainerId, Vec<ByteStream>) {
    let id = serving(world, POD, "main", &["serve", "0.0.0.0:7000"]);
    let clients = (0..count).map(|_| world.open(7000).unwrap()).collect();
    world.send(RuntimeCommand::StopContainer(id.clone()));
    let deadline = Instant::now() + Duration::from_mins(1);
    while world.open(7000).is_ok() {
        assert!(Instant::now() < deadline, "it still takes new clients");
        std::thread::yield_now();
    }
    (id, clients)
}

#[needs_wasm_targets]
#[test]
fn a_stopping_server_gets_no_new_clients_and_ends_after_those_that_it_has() {
    let world = world();
    let (id, clients) = stopping_with_clients(&world, 2);
    for client in clients {
        assert!(exchange_over(client, "hello\n").contains("heard \"hello\""));
    }
    assert_eq!(world.exit(&id).code, 143);
}

#[needs_wasm_targets]
#[test]
fn a_client_does_not_keep_a_server_beyond_its_grace_period() {
    let world = world();
    let (id, _clients) = stopping_with_clients(&world, 1);
    world.send(RuntimeCommand::KillContainer(id.clone()));
    assert_eq!(world.exit(&id).code, 137);
}
