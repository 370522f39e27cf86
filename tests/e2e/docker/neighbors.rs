//! Connections from a container to a Service whose endpoint is on the same bridge. The kernel carries
//! them, which shows when they outlive the member.

use std::process::Command;

use super::without_root::unprivileged;
use crate::harness::{Cluster, CommandOutput, Docker, Engine, Hosts, eventually, finish, program};
use crate::tests;

tests! {
    a_policy_applies_between_containers_or_its_pod_does_not_start: [Kubectl, Docker, OwnDocker, Namespaces, Program("nft"), Program("setpriv")],
    a_connection_between_containers_follows_the_dialer_and_outlives_the_member: [Kubectl, Docker, OwnDocker, Namespaces, Program("nft")],
    without_root_the_kernel_carries_what_it_can_and_the_member_the_rest: [Kubectl, Docker, OwnDocker, Namespaces, Program("nft"), Program("setpriv")],
}

/// The Service has two ready endpoints, of which only `server` listens. It echoes what it receives.
const APPLICATION: &str = "
{apiVersion: v1, kind: Service, metadata: {name: echo}, spec: {selector: {app: echo}, ports: [{port: 7, targetPort: 7000}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: server, labels: {app: echo}}, spec: {terminationGracePeriodSeconds: 0,
  containers: [{name: server, image: 'coracle.test/busybox:1', command: [busybox, nc, -ll, -p, '7000', -e, cat]}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: deaf, labels: {app: echo}}, spec: {terminationGracePeriodSeconds: 0,
  containers: [{name: deaf, image: 'coracle.test/busybox:1'}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: client, labels: {app: client}}, spec: {terminationGracePeriodSeconds: 0,
  containers: [{name: client, image: 'coracle.test/busybox:1'}]}}
";

const ONLY_FRIENDS: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: friends}
spec: {podSelector: {matchLabels: {app: echo}}, ingress: [{from: [{podSelector: {matchLabels: {role: friend}}}]}]}
";

/// A machine with its own Engine. The fields are dropped in this order.
struct Machine {
    cluster: Cluster,
    docker: Docker,
    _engine: Engine,
    hosts: Hosts,
    program: fn(&Cluster) -> Command,
}

impl Machine {
    fn with_application(program: fn(&Cluster) -> Command) -> Self {
        let hosts = Hosts::new(1);
        let engine = Engine::new(Some(hosts.name(0)));
        let mut machine = Self {
            cluster: Cluster::not_started(),
            docker: Docker::at(&engine.host()),
            _engine: engine,
            hosts,
            program,
        };
        machine.start();
        machine.apply(APPLICATION);
        let ready = "--for=condition=Ready";
        machine.kubectl(&["wait", "pod", "--all", ready, "--timeout=80s"]);
        machine.until_served();
        machine
    }

    fn start(&mut self) {
        let program = self.hosts.on(0, &(self.program)(&self.cluster));
        let up = ["up", "--name", &self.docker.node];
        let arguments = [&up[..], &["--docker", self.docker.socket()]].concat();
        self.cluster.run_program(program, &arguments);
    }

    fn kubectl(&self, arguments: &[&str]) -> String {
        let command = [&["kubectl"], arguments].concat();
        self.hosts.run_on(0, &self.cluster, &command).ok()
    }

    fn apply(&self, manifest: &str) {
        self.cluster.write("manifest.yaml", manifest);
        self.kubectl(&["apply", "-f", "manifest.yaml"]);
    }

    fn on_host(&self, script: &str) -> String {
        self.hosts.exec(0, &["sh", "-c", script]).ok()
    }

    /// Runs a script in a container, without the member's help.
    fn inside(&self, container: &str, script: &str) -> CommandOutput {
        let label = format!("coracle.dev/container={container}");
        let id = self.docker.containers(&label).remove(0);
        self.docker.run(&["exec", &id, "sh", "-c", script])
    }

    /// Sends a line over a new connection to a port of the Service.
    fn call(&self, port: u16) -> CommandOutput {
        let script = format!("echo hello | busybox nc -w 20 echo {port}");
        self.inside("client", &script)
    }

    fn until_refused(&self, port: u16) {
        eventually("a new connection is refused", || {
            let ran = self.call(port);
            let is_refused = ran.stderr.contains("Connection refused");
            is_refused.then_some(()).ok_or(ran)
        });
    }

    /// Waits until the Service answers, and the Dialer gives a verdict on each SYN.
    fn until_served(&self) {
        eventually("a new connection is served", || {
            let ran = self.call(7);
            (ran.stdout == "hello\n").then_some(()).ok_or(ran)
        });
        self.until_refused(8);
    }

    /// Opens a connection that stays open.
    fn connect(&self, name: &str) {
        let script = format!(
            "cd /tmp; busybox mkfifo {name}; busybox nc echo 7 <>{name} >{name}.out 2>&1 &"
        );
        self.inside("client", &script).ok();
        self.echoes(name, "connected");
    }

    fn echoes(&self, connection: &str, line: &str) {
        let script = format!("echo {line} 1<>/tmp/{connection}");
        self.inside("client", &script).ok();
        eventually(&format!("{connection:?} echoes {line:?}"), || {
            let ran = self.inside("client", &format!("cat /tmp/{connection}.out"));
            ran.stdout.contains(line).then_some(()).ok_or(ran)
        });
    }

    /// Lists the open connections that the server has.
    fn clients(&self) -> String {
        let script = "busybox netstat -tn | busybox grep ESTABLISHED";
        self.inside("server", script).ok()
    }
}

fn a_connection_between_containers_follows_the_dialer_and_outlives_the_member() {
    let mut machine = Machine::with_application(|cluster| program(cluster.directory()));
    // The endpoint that does not listen comes first for two of these.
    for _ in 0..4 {
        assert_eq!(machine.call(7).ok(), "hello\n");
    }
    machine.connect("early");
    let client = machine.kubectl(&["get", "pod/client", "-o", "jsonpath={.status.podIP}"]);
    let clients = machine.clients();
    assert!(clients.contains(&format!("{client}:")), "{clients}");

    machine.apply(ONLY_FRIENDS);
    machine.until_refused(7);
    machine.echoes("early", "denied");
    machine.kubectl(&["label", "pod/client", "role=friend"]);
    machine.until_served();
    machine.connect("friend");
    let service = machine.kubectl(&["get", "service/echo", "-o", "jsonpath={.spec.clusterIP}"]);

    machine.cluster.signal("KILL");
    for connection in ["early", "friend"] {
        machine.echoes(connection, "killed");
    }
    let without_verdict = machine.inside("client", &format!("busybox nc -w 20 {service} 7"));
    assert!(
        without_verdict.stderr.contains("Connection refused"),
        "{without_verdict:?}"
    );

    machine.start();
    machine.until_served();
    machine.echoes("early", "restarted");
}

fn without_root_the_kernel_carries_what_it_can_and_the_member_the_rest() {
    let mut machine = Machine::with_application(unprivileged);
    machine.connect("bridged");
    machine.cluster.signal("KILL");
    eventually("the helper has removed the table", || {
        let tables = machine.on_host("nft list tables");
        (!tables.contains("coracle")).then_some(()).ok_or(tables)
    });
    machine.echoes("bridged", "killed");

    // Not every Engine shows the host's rules the packets within a bridge.
    machine.on_host("echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables");
    machine.start();
    machine.until_served();
    machine.connect("routed");
    machine.cluster.send_signal("STOP");
    machine.echoes("routed", "paused");
    machine.cluster.send_signal("CONT");

    machine.on_host("iptables -I FORWARD -j DROP");
    assert_eq!(machine.call(7).ok(), "hello\n");
}

fn a_policy_applies_between_containers_or_its_pod_does_not_start() {
    let mut machine = Machine::with_application(unprivileged);
    // Since version 27.3, Docker leaves this off.
    machine.on_host("echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables");
    let server = machine.kubectl(&["get", "pod/server", "-o", "jsonpath={.status.podIP}"]);
    let direct = format!("echo hello | busybox nc -w 20 {server} 7000");
    assert_eq!(machine.inside("client", &direct).ok(), "hello\n");
    machine.apply(ONLY_FRIENDS);
    eventually("a direct connection is refused", || {
        let ran = machine.inside("client", &direct);
        let is_refused = ran.stderr.contains("Connection refused");
        is_refused.then_some(()).ok_or(ran)
    });
    machine.kubectl(&["label", "pod/client", "role=friend"]);
    machine.until_served();

    machine.kubectl(&["delete", "pod", "--all"]);
    machine.cluster.signal("INT");
    machine.program = without_br_netfilter;
    machine.start();
    machine.apply(APPLICATION);
    machine.kubectl(&[
        "wait",
        "pod/client",
        "--for=condition=Ready",
        "--timeout=80s",
    ]);
    eventually("why gives the command", || {
        let why = machine.cluster.coracle_command(&["why", "pod/server"]);
        let ran = finish(machine.hosts.on(0, &why));
        let has_remedy = ran.stdout.contains("sudo modprobe br_netfilter");
        has_remedy.then_some(()).ok_or(ran)
    });
    assert_eq!(
        machine.docker.containers("coracle.dev/container=server"),
        [""; 0]
    );

    // On its own, the pod has nobody to keep out. Then it is the newcomer that has to wait.
    machine.kubectl(&["delete", "pod/client", "pod/deaf"]);
    let ready = "--for=condition=Ready";
    machine.kubectl(&["wait", "pod/server", ready, "--timeout=80s"]);
    machine.apply(APPLICATION);
    eventually("the client waits for the module", || {
        let why = machine.cluster.coracle_command(&["why", "pod/client"]);
        let ran = finish(machine.hosts.on(0, &why));
        ran.stdout.contains("br_netfilter").then_some(()).ok_or(ran)
    });
}

/// Hides the module's settings from a member, and gives it a `modprobe` that loads nothing.
fn without_br_netfilter(cluster: &Cluster) -> Command {
    let member = program(cluster.directory());
    // `ip netns exec` has given the script a mount namespace of its own.
    let script = "mount -t tmpfs none /proc/sys/net/bridge; mkdir -p \"$HOME/bin\"; ln -sf /bin/false \"$HOME/bin/modprobe\"; \
        PATH=$HOME/bin:$PATH exec \"$0\" \"$@\"";
    let mut command = Command::new("sh");
    command.args(["-ec", script]).arg(member.get_program());
    command.env("HOME", cluster.directory());
    command
}
