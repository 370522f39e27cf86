//! Advice that starts and stops a machine's member. The commands name no port and no directory, so
//! each test has a network and a home directory of its own.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};

use crate::command_line::develop::until_contains;
use crate::harness::logind::{BUS_VARIABLE, bus_in};
use crate::harness::{Advice, CommandOutput, Hosts, User, eventually, finish};
use crate::tests;

tests! {
    a_cluster_in_the_background_is_started_changed_and_stopped_as_advised: [Namespaces],
    a_restored_cluster_gets_its_shared_address_back_as_advised: [Namespaces],
    a_service_is_installed_and_started_again_as_advised: [Namespaces, Program("systemd")],
}

const MAP: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: map}}";

/// A machine without Docker. Its member is stopped on drop.
struct Machine {
    user: User,
    /// The words that run a program on the machine.
    prefix: String,
}

impl Machine {
    fn new(prefix: String) -> Self {
        let user = User::new();
        Self { user, prefix }
    }

    fn on(hosts: &Hosts) -> Self {
        Self::new(format!("ip netns exec {}", hosts.name(0)))
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut words = self.prefix.split(' ');
        let mut command = Command::new(words.next().expect("a split has a first part"));
        command.args(words).args(["env", "-C"]);
        command.arg(self.user.directory());
        command.arg(self.user.coracle_command(&[]).get_program());
        command.args(arguments).env_clear();
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.env("HOME", self.user.directory());
        command.env("DOCKER_HOST", "unix:///absent");
        command.env(BUS_VARIABLE, bus_in(self.user.directory()));
        command
    }

    fn run(&self, line: &str) -> CommandOutput {
        finish(self.command(&line.split(' ').collect::<Vec<_>>()))
    }

    fn follow(&self, advice: &Advice) -> CommandOutput {
        finish(self.command(&advice.arguments()))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.run("down --yes");
    }
}

fn a_cluster_in_the_background_is_started_changed_and_stopped_as_advised() {
    let hosts = Hosts::new(1);
    let machine = Machine::on(&hosts);
    let mut without_systemd = machine.user.coracle_command(&["service", "install"]);
    without_systemd.env("PATH", "/absent");
    let up = Advice::at(&finish(without_systemd).fails(), "systemd cannot be used");
    machine.follow(&up).ok();

    let warning = machine.run("token create").stderr;
    let restart = Advice::at(&warning, "other machines cannot reach this cluster yet");
    for step in restart.steps() {
        machine.follow(&step).ok();
    }
    assert_eq!(machine.run("token create").stderr, "");

    let error = machine.run("service install --print --port 1").fails();
    let help = Advice::at(&error, "; `coracle up --help");
    assert!(machine.follow(&help).ok().contains("--listen"));
    machine.user.write("map.yaml", MAP);
    let error = machine.run("service install --print -f map.yaml").fails();
    let apply = Advice::at(&error, "it keeps its state, and").with("map.yaml");
    machine.follow(&apply).ok();
    machine.run("delete configmap/map").ok();

    let error = machine.run("up --node-grace 1m").fails();
    let settings = Advice::at(&error, "use `coracle settings`").with("--node-grace 1m");
    machine.follow(&settings).ok();
    machine.run("up --node-grace 1m").ok();

    let error = machine.run("up --kubeconfig other").fails();
    let print = Advice::at(&error, "with another --kubeconfig; this prints one");
    machine.user.write("other", &machine.follow(&print).ok());
    machine.run("up --kubeconfig other").ok();

    let error = User::new().coracle(&["down", "--all"]).fails();
    let down = Advice::at(&error, "no member is running on this machine; run");
    machine.follow(&down).ok();
    let error = machine.run("list").fails();
    let up = Advice::at(&error, "start a cluster with `coracle up").with("-d");
    machine.follow(&up).ok();
    machine.run("list").ok();

    let error = machine.run("up -d -f -").fails();
    let apply = Advice::at(&error, "has no standard input; start it");
    let mut command = machine.command(&apply.arguments());
    command.stdin(File::open(machine.user.path("map.yaml")).unwrap());
    assert!(command.output().unwrap().status.success());
    machine.run("delete configmap/map").ok();
}

fn a_restored_cluster_gets_its_shared_address_back_as_advised() {
    const ADDRESS: &str = "10.77.0.50";
    let hosts = Hosts::new(1);
    let machine = Machine::on(&hosts);
    machine.run("up -d --listen 0.0.0.0:6443").ok();
    machine.run(&format!("settings --address {ADDRESS}")).ok();
    machine.run("snapshot save a.backup").ok();
    machine.run("down").ok();

    let restored = machine.run("snapshot restore a.backup --data-dir new").ok();
    machine
        .run("up -d --listen 0.0.0.0:6443 --data-dir new")
        .ok();
    let addresses = || hosts.exec(0, &["ip", "address"]).ok();
    assert!(!addresses().contains(ADDRESS));
    let settings = Advice::at(&restored, "If the old cluster is gone for good");
    machine.follow(&settings).ok();
    until_contains(ADDRESS, addresses);
}

/// The systemd of a user, with a network, a cgroup and a `/run` of its own. It stops its services
/// on drop.
struct Systemd {
    /// It has the namespaces, and cleans up when its standard input ends.
    shell: Child,
}

impl Systemd {
    /// Only a user other than root has a systemd of its own. In the namespace, root is such a user.
    const AS_USER: &str =
        "unshare --user --map-user 1000 --map-group 1000 env XDG_RUNTIME_DIR=/run/user";
    const SCRIPT: &str = r#"
        ip link set lo up
        mount -t tmpfs none /run
        mkdir -p /run/systemd/system /run/user
        cd /run
        mount -t cgroup2 none /sys/fs/cgroup
        group=/sys/fs/cgroup/coracle-test-$$
        mkdir $group
        sh -ec 'echo $$ >$0/cgroup.procs; exec $1 systemd --user' $group "$0" &
        set +e
        read -r line
        kill $!
        wait
        find $group -type d -delete
    "#;

    /// Starts systemd, and returns it with its machine.
    fn start() -> (Self, Machine) {
        // The prefix needs the shell's PID, which needs the machine's home directory.
        let mut machine = Machine::new(String::new());
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "sh", "-ec", Self::SCRIPT, Self::AS_USER]);
        command.env("HOME", machine.user.directory());
        command.env_remove("XDG_CONFIG_HOME");
        let shell = command.stdin(Stdio::piped()).spawn().expect("it starts");
        let pid = shell.id();
        machine.prefix = format!("nsenter --target {pid} --mount --net {}", Self::AS_USER);
        let systemd = Self { shell };
        let socket = format!("/proc/{pid}/cwd/user/systemd/private");
        eventually("systemd listens", || fs::metadata(&socket));
        (systemd, machine)
    }
}

impl Drop for Systemd {
    fn drop(&mut self) {
        // This closes the shell's standard input first.
        let _ = self.shell.wait();
    }
}

fn a_service_is_installed_and_started_again_as_advised() {
    let (_systemd, machine) = Systemd::start();
    machine.run("up -d").ok();
    let error = machine.run("service status").fails();
    let install = Advice::at(&error, "no service is installed;");
    let error = machine.follow(&install).fails();
    let down = Advice::at(&error, "the cluster is running outside the service");
    machine.follow(&down).ok();
    machine.follow(&install).ok();
    machine.run("service status").ok();

    machine.run("down").ok();
    let status = || machine.run("service status").stderr;
    let start = Advice::awaited(status, "the service is not running;");
    machine.follow(&start).ok();
    machine.run("service status").ok();
    machine.run("list").ok();
}
