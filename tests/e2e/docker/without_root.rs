//! Containers of a process that may not configure its machine's network. A helper on Docker Engine
//! does that instead, and exits with the process.

use std::process::Command;

use crate::harness::{Cluster, CommandOutput, Docker, Engine, Hosts, eventually, program};
use crate::tests;

tests! {
    without_root_a_helper_routes_containers_to_services_and_exits_with_its_process: [Kubectl, Docker, OwnDocker, Namespaces, Program("nft"), Program("setpriv"), Program("iptables"), Program("curl")],
    a_node_whose_engine_has_another_network_takes_no_containers_and_says_why: [Docker, OwnDocker, Namespaces, Program("setpriv")],
}

const APPLICATION: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec: {terminationGracePeriodSeconds: 1, containers: [
  {name: main, image: coracle.test/busybox:1, command: [sh, -c, 'hostname > /tmp/index.html; exec httpd -f -p 8080 -h /tmp']}]}
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec: {terminationGracePeriodSeconds: 1, containers: [
  {name: main, image: coracle.test/busybox:1, command: [sleep, '100000']}]}
";

/// Returns a command for the binary with all of root's capabilities except those for the network.
pub(crate) fn unprivileged(cluster: &Cluster) -> Command {
    let program = program(cluster.directory());
    let dropped = "-net_admin,-net_bind_service";
    let mut command = Command::new("setpriv");
    command
        .args(["--bounding-set", dropped, "--inh-caps", dropped])
        .arg(program.get_program());
    for (name, value) in program.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

fn without_root_a_helper_routes_containers_to_services_and_exits_with_its_process() {
    let hosts = Hosts::new(1);
    // The machine has a firewall like ufw, and a route like that of a hotspot.
    for command in [
        "iptables -P INPUT DROP",
        "iptables -A INPUT -i lo -j ACCEPT",
        "iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT",
        "ip route add blackhole 10.42.0.0/24",
    ] {
        hosts.exec(0, &["sh", "-c", command]).ok();
    }
    let engine = Engine::new(Some(hosts.name(0)));
    let docker = Docker::at(&engine.host());
    let mut cluster = Cluster::not_started();
    let up = ["up", "--name", &docker.node, "--docker", docker.socket()];
    cluster.run_program(hosts.on(0, &unprivileged(&cluster)), &up);
    assert!(
        !cluster.output().contains("it takes root"),
        "{}",
        cluster.output()
    );
    cluster.write("application.yaml", APPLICATION);
    let kubectl =
        |arguments: &[&str]| hosts.run_on(0, &cluster, &[&["kubectl"], arguments].concat());
    kubectl(&["apply", "-f", "application.yaml"]).ok();
    kubectl(&[
        "wait",
        "pod/web",
        "pod/client",
        "--for=condition=Ready",
        "--timeout=80s",
    ])
    .ok();
    eventually("a container reaches a Service by its name", || {
        let ran = kubectl(&["exec", "client", "--", "wget", "-q", "-O-", "http://shop/"]);
        if ran.code == Some(0) && ran.stdout == "web\n" {
            Ok(())
        } else {
            Err(ran)
        }
    });
    eventually("the helper lets the kernel refuse a closed port", || {
        let ran = kubectl(&["exec", "client", "--", "busybox", "nc", "shop", "81"]);
        if ran.stderr.contains("Connection refused") {
            Ok(())
        } else {
            Err(ran)
        }
    });
    eventually("the helper opens a port that needs root", || {
        let ran = hosts.exec(0, &["curl", "-sS", "--max-time", "20", "http://127.0.0.1/"]);
        (ran.stdout == "web\n").then_some(()).ok_or(ran)
    });
    let helpers = || {
        docker
            .run(&["ps", "-aq", "--filter", "name=coracle_HOST_NETWORK"])
            .ok()
    };
    assert_eq!(helpers().lines().count(), 1);

    let is_clean = || {
        let tables: CommandOutput = hosts.exec(0, &["nft", "list", "tables"]);
        let routes = hosts.exec(0, &["ip", "route", "show", "table", "main"]);
        let is_clean = !tables.stdout.contains("coracle")
            && !routes.stdout.contains("dev lo")
            && !hosts
                .exec(0, &["iptables", "-S", "INPUT"])
                .ok()
                .contains("coracle")
            && helpers().is_empty();
        if is_clean {
            Ok(())
        } else {
            Err((tables, routes, helpers()))
        }
    };
    assert!(is_clean().is_err());
    cluster.signal("KILL");
    eventually(
        "a killed process leaves no host network state behind",
        is_clean,
    );

    cluster.run_program(hosts.on(0, &unprivileged(&cluster)), &up);
    eventually("the helper has restarted", || {
        if is_clean().is_err() {
            Ok(())
        } else {
            Err("it is not")
        }
    });
    assert!(cluster.signal("INT").success());
    eventually("a graceful shutdown leaves nothing behind", is_clean);
}

fn a_node_whose_engine_has_another_network_takes_no_containers_and_says_why() {
    const CAUSE: &str = "the Engine has its own network";

    let hosts = Hosts::new(1);
    let engine = Engine::new(None);
    let docker = Docker::at(&engine.host());
    let mut cluster = Cluster::not_started();
    let up = ["up", "--name", &docker.node, "--docker"];
    let with_engine = [&up[..], &[docker.socket()]].concat();
    cluster.run_program(hosts.on(0, &unprivileged(&cluster)), &with_engine);
    cluster.write("application.yaml", APPLICATION);
    let coracle = |arguments: &[&str]| hosts.run_on(0, &cluster, arguments);
    let apply = ["apply", "-f", "application.yaml"];
    coracle(&apply).ok();
    eventually("the pod's explanation blames the node", || {
        let ran = coracle(&["why", "pod/web"]);
        if ran.stdout.starts_with("On node") && ran.stdout.contains(CAUSE) {
            Ok(())
        } else {
            Err(ran)
        }
    });
    let status = coracle(&["status"]);
    assert!(
        status.code != Some(0) && status.stdout.contains(CAUSE),
        "{status:?}"
    );
    assert!(coracle(&apply).stderr.contains(CAUSE));
    assert!(docker.containers("coracle.dev/container").is_empty());
    assert!(cluster.signal("INT").success());
    assert_eq!(docker.leftovers(), Vec::<String>::new());

    let without_engine = [&up[..], &["off"]].concat();
    cluster.run_program(hosts.on(0, &unprivileged(&cluster)), &without_engine);
    let node = format!("node/{}", docker.node);
    eventually("the node is healthy without containers", || {
        let ran = hosts.run_on(0, &cluster, &["why", &node]);
        if ran.stdout.contains("is ready") {
            Ok(())
        } else {
            Err(ran)
        }
    });
}
