//! Advice about containers and their machine. Much of it names commands of other programs.

use std::process::Command;

use serde_json::json;

use super::{coracle, why};
use crate::command_line::develop::until_contains;
use crate::docker::container_data::cluster_on;
use crate::docker::without_root::unprivileged;
use crate::harness::{
    Advice, Cluster, Docker, Engine, Hosts, IMAGE, eventually, finish, program, unique,
};
use crate::tests;

tests! {
    a_missing_image_is_built_and_its_stubborn_pod_killed_as_advised: [Kubectl, Docker],
    the_images_of_a_printed_project_are_built_as_advised: [Compose, Docker],
    a_remote_engine_is_left_as_advised: [Program("docker")],
    a_port_that_needs_root_is_allowed_as_advised: [Namespaces, Program("setpriv"), Program("sysctl")],
    a_firewall_is_opened_for_containers_as_advised: [Docker, OwnDocker, Namespaces, Program("nft")],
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
        let up = format!(
            "up --name {} --docker {} --host-network auto",
            docker.node,
            docker.socket()
        );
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

    input.follow(&Advice::awaited(|| input.why(), "first in its input chain"));
    let route = Advice::awaited(|| output.why(), "`, and `ip route get");
    assert!(output.follow(&route).contains("dev coracle"));
    output.follow(&Advice::at(
        &output.why(),
        "must allow output to the bridge",
    ));
    for machine in [input, output] {
        until_contains("is ready", || machine.why());
    }
}
