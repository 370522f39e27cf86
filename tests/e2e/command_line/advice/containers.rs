//! Advice about containers and their machine. Much of it names commands of other programs.

use std::process::Command;
use std::time::Duration;

use serde_json::json;

use super::{coracle, why};
use crate::command_line::develop::until_contains;
use crate::docker::container_data::cluster_on;
use crate::docker::without_root::unprivileged;
use crate::harness::{
    Advice, Cluster, DOCKER_HOST, Docker, Engine, Hosts, IMAGE, eventually, eventually_within,
    finish, program, unique,
};
use crate::tests;

tests! {
    a_firewall_is_opened_for_containers_as_advised: [Docker, OwnDocker, Namespaces, Program("nft")],
    a_missing_image_is_built_and_its_stubborn_pod_killed_as_advised: [Kubectl, Docker],
    the_images_of_a_printed_project_are_built_as_advised: [Compose, Docker],
    a_remote_engine_is_left_as_advised: [Program("docker")],
    a_port_that_needs_root_is_allowed_as_advised: [Namespaces, Program("setpriv"), Program("sysctl")],
    fuse_is_set_up_for_a_user_as_advised: [DockerEngine, Fuse, Root, Program("fusermount3"), Program("setpriv")],
}

fn a_missing_image_is_built_and_its_stubborn_pod_killed_as_advised() {
    let docker = Docker::new();
    let cluster = cluster_on(&docker);
    let image = format!("127.0.0.1:1/absent:{}", unique());
    cluster.create_pod("web", &image, json!({"terminationGracePeriodSeconds": 600}));
    let events = || cluster.events("involvedObject.name=web");
    let build = Advice::awaited(events, "an image that is built on this node needs no");
    cluster.write(".dockerignore", "*");
    // As the first process of its container, this ignores SIGTERM.
    let dockerfile = format!("FROM {IMAGE}\nCMD [\"sleep\", \"9999\"]");
    cluster.write("Dockerfile", &dockerfile);
    build.run(&cluster).ok();
    cluster.until_ready("pod/web");

    cluster.request("DELETE", "pod/web", &json!({})).ok();
    let kill = Advice::awaited(|| why(&cluster, "pod/web"), "Kill this pod now");
    kill.run(&cluster).ok();
    cluster.until_gone("pod/web");
    docker.run(&["image", "rm", &image]).ok();
}

fn the_images_of_a_printed_project_are_built_as_advised() {
    let docker = Docker::new();
    let user = Cluster::not_started();
    let project = json!({"name": docker.node, "services": {"web": {"build": "."}}});
    user.write("compose.yaml", &project.to_string());
    user.write("Dockerfile", &format!("FROM {IMAGE}"));
    let printed = coracle(&user, "apply -f compose.yaml -o yaml");
    let build = Advice::at(&printed.stderr, "Nothing was built. These objects");
    build.run(&user).ok();

    let manifest = printed.ok();
    let (_, rest) = manifest.split_once("image: ").expect(&manifest);
    let image = rest.lines().next().unwrap_or_default();
    docker.run(&["image", "rm", image]).ok();
}

fn a_remote_engine_is_left_as_advised() {
    let mut cluster = Cluster::not_started();
    let config = cluster.path("docker");
    let configured = |mut command: Command| {
        command
            .env("DOCKER_CONFIG", &config)
            .env_remove("DOCKER_HOST");
        command
    };
    for line in [
        "context create here --docker host=unix:///absent",
        "context create remote --docker host=tcp://127.0.0.1:1",
        "context use remote",
    ] {
        let mut docker = Command::new("docker");
        docker.args(line.split(' '));
        finish(configured(docker)).ok();
    }
    let listen = format!("{}:0", cluster.ip());
    let start = |cluster: &mut Cluster| {
        let up = ["up", "--docker", "auto", "--listen", &listen];
        cluster.run_program(configured(program(cluster.directory())), &up);
        cluster.signal("INT");
        cluster.output()
    };

    let switch = Advice::at(&start(&mut cluster), "but a node needs a Unix socket");
    finish(configured(switch.with("here").command(&cluster))).ok();
    let output = start(&mut cluster);
    assert!(!output.contains("Containers are off"), "{output}");
}

fn a_port_that_needs_root_is_allowed_as_advised() {
    const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: web},
        spec: {type: LoadBalancer, ports: [{port: 81}]}}";
    let hosts = Hosts::new(1);
    let mut cluster = Cluster::not_started();
    cluster.run_program(hosts.on(0, &unprivileged(&cluster)), &["up"]);
    cluster.write("web.yaml", SERVICE);
    let apply = || hosts.run_on(0, &cluster, &["apply", "-f", "web.yaml", "--wait"]);

    let allow = Advice::at(&apply().stdout, "that port needs root; to allow it");
    finish(hosts.on(0, &allow.command(&cluster))).ok();
    eventually("the port is open", || {
        let applied = apply();
        (applied.code == Some(0)).then_some(()).ok_or(applied)
    });
}

fn fuse_is_set_up_for_a_user_as_advised() {
    /// Runs a program as `nobody`, with FUSE as Debian installs it. The mounts are private, so the
    /// machine's own `/etc/fuse.conf` stays as it is.
    const AS_NOBODY: &str = r#"
        mkdir own
        mount -t tmpfs none own
        cd own
        mknod -m 666 fuse c 10 229
        install -m 4755 "$(command -v fusermount3)" .
        touch fuse.conf coracle
        mount --bind fuse /dev/fuse
        mount --bind fuse.conf /etc/fuse.conf
        mount --bind "$0" coracle
        chown 65534 "$HOME"
        export PATH="$PWD:$PATH" XDG_RUNTIME_DIR="$HOME"
        docker=$(stat -c %g /var/run/docker.sock)
        exec setpriv --reuid 65534 --regid 65534 --groups $docker coracle "$@"
    "#;
    let docker = Docker::without_image(DOCKER_HOST);
    let mut cluster = Cluster::not_started();
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", AS_NOBODY]);
    command.arg(program(cluster.directory()).get_program());
    command.current_dir(cluster.directory());
    command.env("HOME", cluster.directory());
    let name = &docker.node;
    let socket = docker.socket();
    let up = format!(
        "up --name {name} --docker {socket} --listen {}:0",
        cluster.ip()
    );
    cluster.run_program(command, &up.split(' ').collect::<Vec<_>>());

    let explain = || why(&cluster, &format!("node/{name}"));
    let allow = Advice::awaited(explain, "echo user_allow_other");
    let line = format!(
        r#"sudo() {{ "$@"; }}; echo {}"#,
        allow.arguments().join(" ")
    );
    let mut shell = Command::new("nsenter");
    shell.arg(format!("--mount=/proc/{}/ns/mnt", cluster.pid()));
    shell.args(["sh", "-ec", &line]);
    finish(shell).ok();
    eventually("the node can mount volumes", || {
        let text = explain();
        let is_set_up = text.contains("is ready") && !text.contains("FUSE");
        is_set_up.then_some(()).ok_or(text)
    });
}

/// A machine with a firewall, and a pod that waits for its node to pass the check of containers.
struct Guarded {
    cluster: Cluster,
    docker: Docker,
    _engine: Engine,
    hosts: Hosts,
}

impl Guarded {
    fn new(firewall: &str) -> Self {
        let hosts = Hosts::new(1);
        hosts.exec(0, &["sh", "-ec", firewall]).ok();
        let engine = Engine::new(Some(hosts.name(0)));
        let docker = Docker::at(&engine.host());
        let mut cluster = Cluster::not_started();
        let up = format!("up --name {} --docker {}", docker.node, docker.socket());
        let program = hosts.on(0, &program(cluster.directory()));
        cluster.run_program(program, &up.split(' ').collect::<Vec<_>>());
        let spec = json!({"containers": [{"name": "main", "image": IMAGE}]});
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}, "spec": spec});
        cluster.write("pod.yaml", &pod.to_string());
        hosts.run_on(0, &cluster, &["apply", "-f", "pod.yaml"]);
        Self {
            cluster,
            docker,
            _engine: engine,
            hosts,
        }
    }

    fn why(&self) -> String {
        let node = format!("node/{}", self.docker.node);
        self.hosts.run_on(0, &self.cluster, &["why", &node]).stdout
    }

    #[track_caller]
    fn follow(&self, advice: &Advice) -> String {
        finish(self.hosts.on(0, &advice.command(&self.cluster))).ok()
    }
}

fn a_firewall_is_opened_for_containers_as_advised() {
    // A check takes half a minute to fail, so the two machines wait at the same time.
    let input = Guarded::new(
        "nft 'table inet filter { chain input { type filter hook input priority 0; policy drop; \
         iif lo accept; ct state established accept; }; }'",
    );
    let output = Guarded::new("iptables -A OUTPUT -o coracle+ -m conntrack --ctstate NEW -j DROP");
    for machine in [&input, &output] {
        eventually_within(Duration::from_mins(2), "the check fails", || {
            let text = machine.why();
            text.contains("firewall").then_some(()).ok_or(text)
        });
    }

    input.follow(&Advice::at(&input.why(), "first in its input chain"));
    let route = Advice::at(&output.why(), "`, and `ip route get");
    assert!(output.follow(&route).contains("dev coracle"));
    output.follow(&Advice::at(
        &output.why(),
        "must allow output to the bridge",
    ));
    for machine in [input, output] {
        until_contains("is ready", || machine.why());
    }
}
