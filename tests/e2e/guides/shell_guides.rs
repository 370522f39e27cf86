//! Follows the shell-only guides word for word. Each machine in a guide is a host with its own home
//! directory.

use std::cell::Cell;
use std::fs;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::harness::logind::{BUS_VARIABLE, bus_in};
use crate::harness::{
    Cluster, CommandOutput, Engine, Hosts, built_example, eventually, eventually_within, finish,
    finish_within, program,
};
use crate::tests;

tests! {
    the_first_tutorial_holds: [Namespaces, CurrentKubectl, Program("curl")],
    the_guide_to_three_laptops_holds: [Namespaces, Program("tc"), Program("curl"), WasmTargets, Members(3)],
    the_guide_from_source_to_a_service_holds: [Namespaces, Program("curl"), WasmTargets, Members(3)],
    the_three_laptops_of_the_tour_serve_the_example: [Namespaces, Program("curl"), Members(3)],
    the_guide_to_yaml_over_http_holds: [Namespaces, Program("curl")],
    the_guide_to_undoing_a_deletion_holds: [Namespaces],
    the_guide_to_compose_holds: [
        Namespaces, Docker, OwnDocker, Fuse, Members(3), Busy, Program("curl"), Compose,
        Program("nginx"), Program("pg_ctlcluster"), Program("redis-server")
    ],
}

/// The machine names in the prompts. An empty prompt and all files belong to the first.
pub(super) const NAMES: [&str; 4] = ["desk", "laptop", "kitchen", "visitor"];
/// The last machine is only a client.
pub(super) const VISITOR: usize = 3;
/// A reader repeats these commands until the cluster has done its work.
const REPEATED: [&str; 14] = [
    DEV,
    "coracle image list",
    "coracle logs",
    "coracle members",
    "coracle status",
    "coracle volume list",
    "grep -v key-value-scope",
    "grep -x",
    "coracle why",
    "curl http",
    "kubectl get",
    "kubectl logs",
    "api /api",
    "sed s/correct-horse",
];
/// The test freezes the machine's member instead, until the next command on that machine.
const SUSPEND: &str = "systemctl suspend";
/// Keeps a machine's variables, functions and directory from one command to the next.
const SHELL: &str = r#"touch shell; . ./shell; cd "$PWD"; echo "$1" >/proc/sys/kernel/hostname; coracle() { "$0" "$@"; }
    trap '{ export -p; declare -f; } >~/shell' EXIT; eval "$2""#;
/// This command occupies a terminal until the text says [`INTERRUPT`].
const DEV: &str = "coracle dev";
const INTERRUPT: &str = "Press Ctrl-C in the first terminal";
/// Starts [`DEV`] unless it is running, and prints its output so far.
const SHOW_DEV: &str =
    r#"[ -e ~/dev.pid ] || { "$0" dev >~/dev.out 2>&1 & echo $! >~/dev.pid; }; cat ~/dev.out"#;
const STOP_DEV: &str = "kill -INT $(cat ~/dev.pid) && rm ~/dev.pid";
/// How long a step may take if it builds, copies and starts several container images.
const CONTAINER_STEP: Duration = Duration::from_mins(6);

pub(super) struct Machines {
    /// One for each machine, or none.
    pub(super) engines: Vec<Engine>,
    pub(super) hosts: Hosts,
    pub(super) homes: [Cluster; 4],
    suspended: Cell<Option<Suspended>>,
}

#[derive(Clone, Copy)]
struct Suspended {
    host: usize,
    member: Pid,
}

impl Machines {
    pub(super) fn new() -> Self {
        let machines = Self {
            engines: Vec::new(),
            hosts: Hosts::new(NAMES.len()),
            homes: NAMES.map(|_| Cluster::not_started()),
            suspended: Cell::new(None),
        };
        for host in 0..NAMES.len() {
            machines.hosts.move_to(host, &format!("192.168.1.1{host}"));
        }
        machines
    }

    pub(super) fn with_docker() -> Self {
        let mut machines = Self::new();
        for host in 0..VISITOR {
            machines
                .engines
                .push(Engine::new(Some(machines.hosts.name(host))));
        }
        machines
    }

    pub(super) fn member_on(&self, host: usize) -> Pid {
        let file = self.homes[host].path(".local/share/coracle/server.json");
        let server: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
        let pid = server["pid"].as_i64().and_then(|pid| pid.try_into().ok());
        pid.and_then(Pid::from_raw).expect("the file has a pid")
    }

    fn suspend(&self, host: usize) {
        let member = self.member_on(host);
        kill_process(member, Signal::STOP).expect("the member runs");
        self.suspended.set(Some(Suspended { host, member }));
    }

    pub(super) fn run(&self, host: usize, line: &str) -> CommandOutput {
        if let Some(suspended) = self.suspended.get().filter(|it| it.host == host) {
            self.suspended.set(None);
            let _ = kill_process(suspended.member, Signal::CONT);
        }
        let home = self.homes[host].directory();
        let mut shell = Command::new("unshare");
        shell.arg("--uts");
        let engine = self.engines.get(host);
        if engine.is_some() {
            // `Hosts::on` would hide the member's FUSE mounts from the Engine.
            shell.args([
                "nsenter",
                &format!("--net=/run/netns/{}", self.hosts.name(host)),
            ]);
        }
        shell
            .args(["bash", "-c", SHELL])
            .arg(program(home).get_program())
            .args([NAMES[host], line]);
        shell
            .current_dir(home)
            .env("HOME", home)
            .env(BUS_VARIABLE, bus_in(home))
            .env("CARGO_TARGET_DIR", "target")
            .env("no_proxy", "*")
            .env("DOCKER_HOST", "unix:///absent");
        for name in [
            "KUBECONFIG",
            "RUSTFLAGS",
            "XDG_CONFIG_HOME",
            "XDG_DATA_HOME",
        ] {
            shell.env_remove(name);
        }
        if let Some(engine) = engine {
            shell.env("DOCKER_HOST", engine.host());
            return finish_within(CONTAINER_STEP, shell);
        }
        finish(self.hosts.on(host, &shell))
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        self.run(0, STOP_DEV);
        (0..VISITOR).for_each(|host| drop(self.run(host, "coracle down --yes")));
    }
}

/// Returns whether the output matches the guide's, in which three dots stand for any text. A
/// command may only fail if the guide shows a curl error.
fn shows(ran: &CommandOutput, expected: &str) -> bool {
    let words = |text: &str| format!("^{}$", text.split_whitespace().collect::<String>());
    let fails = expected.contains("curl: (");
    let output = words(&[ran.stdout.as_str(), if fails { &ran.stderr } else { "" }].concat());
    let rest = words(&expected.replace("...", "*"))
        .split('*')
        .try_fold(&*output, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some() && (ran.code != Some(0)) == fails
}

/// The host, the command and the expected output of each prompt in a block.
fn steps(block: &str) -> Vec<(usize, &str, String)> {
    let mut steps = Vec::new();
    for line in block.lines() {
        match line.split_once("$ ") {
            Some((name, command)) => {
                steps.push((
                    NAMES.iter().position(|known| *known == name).unwrap_or(0),
                    command,
                    String::new(),
                ));
            }
            None => steps
                .last_mut()
                .expect("a block begins with a prompt")
                .2
                .extend([line, "\n"]),
        }
    }
    steps
}

/// Follows a guide. `files` are what its reader has brought along.
pub(super) fn follow(machines: &Machines, guide: &str, files: &[(&str, &[u8])]) {
    for (name, bytes) in files {
        fs::write(machines.homes[0].path(name), bytes).expect("a file is written");
    }
    follow_on(machines, guide);
}

pub(super) fn follow_on(machines: &Machines, guide: &str) {
    let timeout = if machines.engines.is_empty() {
        Duration::from_mins(1)
    } else {
        CONTAINER_STEP
    };
    let mut token = String::new();
    for [prose, block] in guide.split("```").collect::<Vec<_>>().as_chunks().0 {
        if prose.contains(INTERRUPT) {
            machines.run(0, STOP_DEV).ok();
            eventually("the temporary cluster stops", || {
                let output = machines.run(0, "cat ~/dev.out").ok();
                let has_stopped = output.ends_with("The temporary cluster is gone.\n");
                if has_stopped { Ok(()) } else { Err(output) }
            });
        }
        if let Some(("json" | "rust" | "yaml", file)) = block.split_once('\n') {
            machines.homes[0].write(
                prose.rsplit('`').nth(1).expect("the text names the file"),
                file,
            );
            continue;
        }
        for (host, command, expected) in steps(
            block
                .strip_prefix("console\n")
                .expect("it is a file or a shell"),
        ) {
            if command == SUSPEND {
                machines.suspend(host);
                continue;
            }
            let line = if command == DEV { SHOW_DEV } else { command };
            let ran =
                eventually_within(timeout, &format!("`{command}` prints\n{expected}"), || {
                    let ran = machines.run(host, &line.replace(" TOKEN", &format!(" {token}")));
                    if shows(&ran, &expected) {
                        return Ok(ran);
                    }
                    assert!(
                        REPEATED.iter().any(|start| command.starts_with(start)),
                        "{ran:?}\nthe guide:\n{expected}"
                    );
                    Err(ran)
                });
            token = ran
                .stdout
                .split_whitespace()
                .find(|word| word.contains("::"))
                .map_or(token, str::to_owned);
        }
    }
}

fn the_first_tutorial_holds() {
    follow(
        &Machines::new(),
        include_str!("../../../docs/guides/first-application.md"),
        &[],
    );
}

fn the_guide_to_three_laptops_holds() {
    after_the_laptops_guide();
}

pub(super) fn after_the_laptops_guide() -> Machines {
    // The guide's machines have no access to a registry, so they cannot build it.
    let todo = built_example("todo", "todo.wasm");
    let program = [("todo.wasm", todo.as_slice())];
    let machines = Machines::new();
    // A poor wireless network.
    machines.hosts.limit_rate("10mbit");
    follow(
        &machines,
        include_str!("../../../docs/guides/laptops.md"),
        &program,
    );
    machines
}

fn the_guide_from_source_to_a_service_holds() {
    follow(
        &Machines::new(),
        include_str!("../../../docs/guides/develop.md"),
        &[],
    );
}

fn the_three_laptops_of_the_tour_serve_the_example() {
    let mut blocks = include_str!("../../../docs/start.md").split("```");
    let block = blocks.find(|block| block.contains("desk$ ")).unwrap();
    // The tour shows no output, so any will do, except from the last command.
    let commands: Vec<&str> = block.lines().skip(1).collect();
    let session = commands.join("\n...\n") + "\nHello from express-api v1...";

    let machines = Machines::new();
    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples");
    std::os::unix::fs::symlink(examples, machines.homes[0].path("examples")).unwrap();
    follow_on(&machines, &format!("```console\n{session}\n```"));
}

fn the_guide_to_yaml_over_http_holds() {
    let program = [("web.wasm", coracle_cli::BUILTIN_IMAGES[0].1)];
    follow(
        &Machines::new(),
        include_str!("../../../docs/guides/yaml-over-http.md"),
        &program,
    );
}

fn the_guide_to_undoing_a_deletion_holds() {
    follow(
        &Machines::new(),
        include_str!("../../../docs/guides/undo.md"),
        &[],
    );
}

fn the_guide_to_compose_holds() {
    let machines = Machines::with_docker();
    machines.engines[0].build_substitutes();
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/notes");
    machines.run(0, &format!("cp -r '{example}' .")).ok();
    let plugin = "docker compose version || { mkdir -p .docker/cli-plugins && ln -s \"$(command -v docker-compose)\" .docker/cli-plugins; }";
    machines.run(0, plugin).ok();
    follow_on(&machines, include_str!("../../../docs/guides/compose.md"));
}
