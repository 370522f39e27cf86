//! Follows the shell-only guides word for word. Each machine in a guide is a host with its own home
//! directory.

use std::process::Command;

use crate::harness::{Cluster, CommandOutput, Hosts, eventually, finish, program};
use crate::tests;

tests! {
    the_guide_to_three_laptops_holds: [Namespaces, Program("curl"), Members(3)],
    the_guide_to_yaml_over_http_holds: [Namespaces, Program("curl")],
}

/// The machine names in the prompts. An empty prompt and all files belong to the first.
const NAMES: [&str; 3] = ["desk", "laptop", "kitchen"];
/// A reader repeats these commands until the cluster has done its work.
const REPEATED: [&str; 5] = [
    "coracle members",
    "coracle why",
    "curl http",
    "api /api",
    "sed s/correct-horse",
];
/// Keeps a machine's variables and functions from one command to the next.
const SHELL: &str = r#"touch shell; . ./shell; echo "$1" >/proc/sys/kernel/hostname; coracle() { "$0" "$@"; }
    trap '{ export -p; declare -f; } >shell' EXIT; eval "$2""#;

struct Machines {
    hosts: Hosts,
    homes: [Cluster; 3],
}

impl Machines {
    fn run(&self, host: usize, line: &str) -> CommandOutput {
        let home = self.homes[host].directory();
        let mut shell = Command::new("unshare");
        shell
            .args(["--uts", "bash", "-c", SHELL])
            .arg(program(home).get_program())
            .args([NAMES[host], line]);
        shell
            .current_dir(home)
            .env("HOME", home)
            .env("no_proxy", "*")
            .env("DOCKER_HOST", "unix:///absent");
        for name in ["KUBECONFIG", "XDG_CONFIG_HOME", "XDG_DATA_HOME"] {
            shell.env_remove(name);
        }
        finish(self.hosts.on(host, &shell))
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        (0..NAMES.len()).for_each(|host| drop(self.run(host, "coracle down")));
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

fn follow(guide: &str) {
    let machines = Machines {
        hosts: Hosts::new(NAMES.len()),
        homes: NAMES.map(|_| Cluster::not_started()),
    };
    (0..NAMES.len()).for_each(|host| machines.hosts.move_to(host, &format!("192.168.1.1{host}")));
    let mut token = String::new();
    for [prose, block] in guide.split("```").collect::<Vec<_>>().as_chunks().0 {
        if let Some(file) = block.strip_prefix("yaml\n") {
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
            let ran = eventually(&format!("`{command}` prints\n{expected}"), || {
                let ran = machines.run(host, &command.replace(" TOKEN", &format!(" {token}")));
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

fn the_guide_to_three_laptops_holds() {
    follow(include_str!("../../docs/guides/laptops.md"));
}

fn the_guide_to_yaml_over_http_holds() {
    follow(include_str!("../../docs/guides/yaml-over-http.md"));
}
