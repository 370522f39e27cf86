//! The tests' requirements on the machine. The first test with a requirement checks it, once.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use rustix::process::{Resource, getrlimit, setrlimit};

use super::names::unique;
use super::{MemoryCgroup, address, docker};

const REDIRECTED: &str = "another cluster's rules redirect the connections to containers: stop that cluster, \
                          or remove its leftovers as docs/reference/network.md says";

/// A test's requirement on the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// kubectl.
    Kubectl,
    /// kubectl of the server's version. Another version prints other words, and encodes an object
    /// differently.
    CurrentKubectl,
    /// Docker Engine at its usual socket, its client, and a static busybox to make images of.
    Docker,
    /// Docker Engines of the test's own beside the machine's: `dockerd`, and root.
    OwnDocker,
    /// The rights of root.
    Root,
    /// A memory cgroup of the test's own.
    Cgroups,
    /// A registry of the test's own: Debian's `docker-registry`.
    Registry,
    /// Network namespaces: `ip`, `iptables`, and root.
    Namespaces,
    /// A terminal for kubectl: `script` of util-linux makes one.
    Terminal,
    /// Rust's targets `wasm32-wasip1` and `wasm32-wasip2`.
    WasmTargets,
    /// The compiler that built the example's module. Another release, or another host, gives other
    /// bytes.
    PinnedRust,
    /// Another program, by its name.
    Program(&'static str),
    /// A module of python3.
    Python(&'static str),
    /// This many processes that are one cluster, each at an address of its own. They mostly wait,
    /// so the test counts as two.
    Members(u32),
    /// A processor for clients that send requests without a pause. The test counts as three.
    Busy,
    /// The processors: the test measures time or processor time, or would disturb those that wait.
    /// It runs alone.
    Alone,
}

impl Need {
    /// Checks the requirement. The answer names the missing tool and its source.
    fn look(self) -> Option<String> {
        let missing = |is_there: bool, what: &str| (!is_there).then(|| what.to_owned());
        match self {
            Self::Kubectl => missing(
                succeeds("kubectl", &["version", "--client"]),
                "kubectl is not installed",
            ),
            Self::CurrentKubectl => {
                let version = Command::new("kubectl")
                    .args(["version", "--client"])
                    .output();
                missing(
                    version
                        .is_ok_and(|version| version.stdout.starts_with(b"Client Version: v1.36.")),
                    "kubectl 1.36 is not installed",
                )
            }
            Self::Docker => missing(
                succeeds("docker", &["version"]),
                "Docker Engine does not answer",
            )
            .or_else(|| {
                missing(
                    docker::busybox().is_some(),
                    "there is no static busybox (Debian: busybox-static)",
                )
            })
            .or_else(|| missing(!is_redirected(), REDIRECTED)),
            Self::OwnDocker => {
                missing(is_root(), "only root can start a Docker Engine").or_else(|| {
                    missing(
                        succeeds("dockerd", &["--version"]),
                        "dockerd is not installed",
                    )
                })
            }
            Self::Root => missing(is_root(), "the tests do not run as root"),
            Self::Cgroups => missing(
                MemoryCgroup::new(1 << 30).is_some(),
                "this user cannot make a memory cgroup",
            ),
            Self::Registry => missing(
                succeeds("docker-registry", &["--version"]),
                "docker-registry is not installed",
            )
            .or_else(|| Self::Program("curl").look()),
            Self::Namespaces => missing(
                succeeds("ip", &["-V"]),
                "ip is not installed (Debian: iproute2)",
            )
            .or_else(|| {
                missing(
                    succeeds("iptables", &["--version"]),
                    "iptables is not installed",
                )
            })
            .or_else(|| {
                missing(
                    may_have_namespaces(),
                    "only root can make network namespaces",
                )
            }),
            Self::Terminal => missing(
                succeeds("script", &["--version"]),
                "script is not installed (Debian: bsdutils)",
            ),
            Self::WasmTargets => {
                let why = coracle_test_targets::wasm_targets_missing!();
                missing(why.is_empty(), why)
            }
            Self::PinnedRust => {
                let pinned = include_str!("../../../rust-toolchain.toml")
                    .split('"')
                    .nth(1)
                    .expect("it names a channel");
                let version = rustc_prints(&["--version"]);
                // A distribution adds its own remark in further parentheses.
                let is_pinned = version.starts_with(&format!("rustc {pinned} ("))
                    && version.matches('(').count() == 1;
                let is_host =
                    rustc_prints(&["--print", "host-tuple"]) == "x86_64-unknown-linux-gnu";
                missing(
                    is_pinned && is_host,
                    &format!("the compiler is not rustup's Rust {pinned} for Linux on x86-64"),
                )
            }
            Self::Program(name) => missing(is_installed(name), &format!("{name} is not installed")),
            Self::Python(module) => missing(
                succeeds("python3", &["-c", &format!("import {module}")]),
                &format!("python3 has no module {module}"),
            ),
            Self::Members(_) => missing(
                address::is_own_possible(),
                "the loopback network has one address here",
            ),
            Self::Busy | Self::Alone => None,
        }
    }
}

thread_local! {
    /// The requirements of the test that this thread runs.
    pub(super) static DECLARED: Cell<Option<&'static [Need]>> = const { Cell::new(None) };
}

/// An undeclared use would pass in CI, and fail for a newcomer without kubectl.
pub(super) fn check_kubectl_is_declared() {
    let is_declared =
        |needs: &[Need]| needs.contains(&Need::Kubectl) || needs.contains(&Need::CurrentKubectl);
    assert!(
        DECLARED.get().is_none_or(is_declared),
        "the test runs kubectl: add `Kubectl` to its requirements"
    );
}

/// A message about the unmet requirements; `None` if all are met.
pub(crate) fn missing(needs: &[Need]) -> Option<String> {
    static LOOKED: Mutex<BTreeMap<Need, Option<String>>> = Mutex::new(BTreeMap::new());
    let mut looked = LOOKED.lock().unwrap_or_else(PoisonError::into_inner);
    needs
        .iter()
        .find_map(|need| looked.entry(*need).or_insert_with(|| need.look()).clone())
}

/// How many of the tests that run at a time one with these needs counts for.
pub(crate) fn slots(needs: &[Need]) -> u32 {
    let slots = needs.iter().map(|need| match need {
        Need::Busy => 3,
        Need::Members(count) => (*count).min(2),
        _ => 1,
    });
    slots.max().unwrap_or(1)
}

/// Lets this process have as many files open as the system allows: clusters run in it, with their
/// clients.
pub(crate) fn allow_all_files() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).expect("a process may raise its limit to the maximum");
}

/// The output of rustc for these arguments.
pub(crate) fn rustc_prints(arguments: &[&str]) -> String {
    let output = Command::new("rustc")
        .args(arguments)
        .output()
        .expect("rustc runs");
    String::from_utf8_lossy(&output.stdout)
        .trim_end()
        .to_owned()
}

fn succeeds(program: &str, arguments: &[&str]) -> bool {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Whether a program is where programs are looked for. Not all of them say their version.
fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|folder| folder.join(program).is_file())
}

/// Whether a cluster outside the tests has changed this machine's network. The tests do that only
/// in namespaces of their own.
fn is_redirected() -> bool {
    let routes = Command::new("ip")
        .args(["route", "show", "proto", "67"])
        .output();
    routes.is_ok_and(|routes| !routes.stdout.is_empty())
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn may_have_namespaces() -> bool {
    let probe = format!("coracle-probe-{}", unique());
    let is_made = succeeds("ip", &["netns", "add", &probe]);
    succeeds("ip", &["netns", "delete", &probe]);
    is_made && Path::new("/run/netns").is_dir()
}
