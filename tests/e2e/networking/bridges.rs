//! Containers of two hosts, each with its own Engine. The tests reach Services and pods by address
//! over TCP and UDP, and check node-local policies.

use crate::harness::{Cluster, CommandOutput, Docker, Engine, Hosts, eventually};
use crate::tests;

tests! {
    containers_of_two_hosts_reach_services_and_pods_and_policies_hold_on_their_bridges_too: [Kubectl, Docker, OwnDocker, Namespaces, Program("nft"), Program("curl"), Members(2)],
    a_connect_is_refused_where_nothing_listens: [Kubectl, Docker, OwnDocker, Namespaces, Program("nft"), Members(2)],
    a_container_sees_the_address_of_its_client: [Kubectl, Docker, OwnDocker, Namespaces, Program("nft"), Program("curl"), Members(2)],
    each_member_of_one_process_keeps_local_traffic_on_its_node: [Kubectl, Docker, OwnDocker, Namespaces, Program("nft"), Members(3)],
}

const IMAGE: &str = "coracle.test/datagrams:1";

/// The second host has a TCP and UDP server with its Service. The first has the clients, and
/// another server on their bridge.
const APPLICATION: &str = "
apiVersion: v1
kind: Pod
metadata: {name: far, labels: {app: far}}
spec: {nodeName: host-1, terminationGracePeriodSeconds: 1, containers: [
  {name: tcp, image: coracle.test/datagrams:1, command: [sh, -c, 'hostname > /tmp/index.html; exec httpd -f -p 8080 -h /tmp']},
  {name: udp, image: coracle.test/datagrams:1, command: [datagrams, serve, '9053']}]}
---
apiVersion: v1
kind: Service
metadata: {name: far}
spec:
  type: NodePort
  selector: {app: far}
  ports:
  - {name: tcp, port: 80, targetPort: 8080, nodePort: 31880}
  - {name: udp, protocol: UDP, port: 53053, targetPort: 9053, nodePort: 31853}
---
apiVersion: v1
kind: Pod
metadata: {name: near, labels: {app: near}}
spec: {nodeName: host-0, terminationGracePeriodSeconds: 1, containers: [
  {name: tcp, image: coracle.test/datagrams:1, command: [sh, -c, 'hostname > /tmp/index.html; exec httpd -f -p 8080 -h /tmp']},
  {name: udp, image: coracle.test/datagrams:1, command: [datagrams, serve, '9053']}]}
---
apiVersion: v1
kind: Pod
metadata: {name: friend, labels: {app: friend}}
spec: {nodeName: host-0, terminationGracePeriodSeconds: 1, containers: [
  {name: main, image: coracle.test/datagrams:1, command: [sleep, '100000']}]}
---
apiVersion: v1
kind: Pod
metadata: {name: stranger, labels: {app: stranger}}
spec: {nodeName: host-0, terminationGracePeriodSeconds: 1, containers: [
  {name: main, image: coracle.test/datagrams:1, command: [sleep, '100000']}]}
";

/// Each node has a server that responds with its client's address.
const MIRRORS: &str = r##"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: mirror}
spec:
  selector: {matchLabels: {app: mirror}}
  template:
    metadata: {labels: {app: mirror}}
    spec: {terminationGracePeriodSeconds: 0, containers: [{name: main, image: "coracle.test/busybox:1", command: [sh, -c,
      'mkdir /tmp/cgi-bin; cd /tmp; printf "#!/bin/sh\necho; echo \$REMOTE_ADDR \$(hostname)" >cgi-bin/index.cgi; chmod +x cgi-bin/*; exec httpd -f -p 0.0.0.0:80']}]}
---
{apiVersion: v1, kind: Service, metadata: {name: local}, spec: {type: NodePort, selector: {app: mirror}, internalTrafficPolicy: Local,
  externalTrafficPolicy: Local, ports: [{name: open, port: 80, nodePort: 31880}, {name: closed, port: 81}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: empty}, spec: {selector: {app: none}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: client}, spec: {nodeName: host-0, terminationGracePeriodSeconds: 0,
  containers: [{name: main, image: "coracle.test/busybox:1", command: [sleep, "100000"]}]}}
"##;

struct World {
    hosts: Hosts,
    // Dropped before the Engines, because the members remove their containers.
    members: Vec<Cluster>,
    _engines: Vec<Engine>,
}

impl World {
    fn up() -> Self {
        let hosts = Hosts::new(2);
        let mut engines = Vec::new();
        for host in 0..2 {
            let engine = Engine::new(Some(hosts.name(host)));
            let docker = Docker::at(&engine.host());
            docker.tool(IMAGE, env!("CARGO_BIN_EXE_datagrams"));
            engines.push(engine);
        }
        let sockets: Vec<String> = engines
            .iter()
            .map(|engine| engine.host().trim_start_matches("unix://").to_owned())
            .collect();
        let mut first = Cluster::not_started();
        let mut second = Cluster::not_started();
        let program = hosts.on(0, &crate::harness::program(first.directory()));
        let common = |host: usize| ["--docker", sockets[host].as_str()];
        let up = ["up", "--listen", "0.0.0.0:6443", "--name", "host-0"];
        first.run_program(program, &[&up[..], &common(0)].concat());
        let output = first.output();
        let line = output
            .lines()
            .find(|line| line.trim().starts_with("coracle join"))
            .expect("the output has the join command");
        let mut join: Vec<&str> = line.split_whitespace().skip(1).collect();
        join.extend(["--name", "host-1"]);
        join.extend(common(1));
        second.run_program(
            hosts.on(1, &crate::harness::program(second.directory())),
            &join,
        );
        Self {
            hosts,
            members: vec![first, second],
            _engines: engines,
        }
    }

    fn kubectl(&self, arguments: &[&str]) -> CommandOutput {
        self.hosts
            .run_on(0, &self.members[0], &[&["kubectl"], arguments].concat())
    }

    fn apply(&self, manifest: &str) {
        self.members[0].write("manifest.yaml", manifest);
        self.kubectl(&["apply", "-f", "manifest.yaml"]).ok();
    }

    fn field(&self, what: &str, path: &str) -> String {
        self.kubectl(&["get", what, "-o", &format!("jsonpath={{{path}}}")])
            .ok()
    }

    /// Starts the mirrors, and returns the name and the address of each.
    fn mirrors(&self) -> Vec<(String, String)> {
        self.apply(MIRRORS);
        self.kubectl(&["rollout", "status", "daemonset/mirror", "--timeout=80s"])
            .ok();
        let pods = self
            .kubectl(&["get", "pods", "-l", "app=mirror", "-o", "name"])
            .ok();
        pods.lines()
            .map(|pod| {
                (
                    pod.trim_start_matches("pod/").to_owned(),
                    self.field(pod, ".status.podIP"),
                )
            })
            .collect()
    }

    /// Runs a command in a pod.
    fn exec(&self, pod: &str, command: &[&str]) -> CommandOutput {
        self.kubectl(&[&["exec", pod, "--"], command].concat())
    }

    /// Fetches a page from inside a pod.
    fn page(&self, pod: &str, address: &str) -> Result<String, CommandOutput> {
        let ran = self.exec(pod, &["wget", "-q", "-O-", &format!("http://{address}/")]);
        if ran.code == Some(0) {
            Ok(ran.stdout)
        } else {
            Err(ran)
        }
    }

    /// Sends a datagram from inside a pod and returns the reply.
    fn datagram(&self, pod: &str, address: &str) -> Result<String, CommandOutput> {
        let ran = self.exec(pod, &["datagrams", "ask", address, "hello"]);
        if ran.code == Some(0) {
            Ok(ran.stdout)
        } else {
            Err(ran)
        }
    }

    #[track_caller]
    fn answers(&self, pod: &str, name: &str, tcp: &str, udp: &str) {
        eventually(
            &format!("{pod} has the page of {name} at {tcp}"),
            || match self.page(pod, tcp) {
                Ok(page) if page == format!("{name}\n") => Ok(()),
                other => Err(other),
            },
        );
        eventually(
            &format!("{pod} has an answer of {name} at {udp}"),
            || match self.datagram(pod, udp) {
                Ok(response) if response == format!("{name}: hello\n") => Ok(()),
                other => Err(other),
            },
        );
    }

    #[track_caller]
    fn is_refused(&self, pod: &str, tcp: &str, udp: &str) {
        eventually(&format!("{pod} gets nothing from {tcp}"), || {
            match self.page(pod, tcp) {
                Ok(page) => Err(page),
                Err(_) => Ok(()),
            }
        });
        eventually(&format!("{pod} gets nothing from {udp}"), || {
            match self.datagram(pod, udp) {
                Ok(response) => Err(response),
                Err(_) => Ok(()),
            }
        });
    }
}

fn containers_of_two_hosts_reach_services_and_pods_and_policies_hold_on_their_bridges_too() {
    let world = World::up();
    world.apply(APPLICATION);
    world
        .kubectl(&[
            "wait",
            "pod",
            "--all",
            "--for=condition=Ready",
            "--timeout=80s",
        ])
        .ok();
    let service = world.field("service/far", ".spec.clusterIP");
    let [far, near] =
        ["far", "near"].map(|pod| world.field(&format!("pod/{pod}"), ".status.podIP"));
    services_and_pods_are_reached(&world, &service, &far);
    policies_hold_on_the_bridge(&world, &near, &far);
    for mut member in world.members {
        member.signal("INT");
    }
}

fn a_connect_is_refused_where_nothing_listens() {
    let world = World::up();
    let mut closed = vec![("empty".to_owned(), "80"), ("local".to_owned(), "81")];
    for (_, address) in world.mirrors() {
        eventually("the open port answers", || world.page("client", &address));
        closed.push((address, "81"));
    }
    for (host, port) in closed {
        let ran = world.exec("client", &["busybox", "nc", &host, port]);
        assert!(ran.stderr.contains("Connection refused"), "{ran:?}");
    }
    let ran = world.hosts.exec(
        0,
        &[
            "busybox",
            "nc",
            &world.field("service/empty", ".spec.clusterIP"),
            "80",
        ],
    );
    assert!(ran.stderr.contains("Connection refused"), "{ran:?}");
}

fn a_container_sees_the_address_of_its_client() {
    let world = World::up();
    for host in world
        .mirrors()
        .iter()
        .map(|(_, address)| address.as_str())
        .chain(["local"])
    {
        eventually("the server answers", || world.page("client", host));
        let own = world.field("pod/client", ".status.podIP");
        eventually(&format!("{host} sees {own}"), || {
            match world.page("client", host) {
                Ok(page) if page.starts_with(&format!("{own} ")) => Ok(()),
                other => Err(other),
            }
        });
    }
    world
        .hosts
        .exec(1, &["ip", "address", "add", "10.77.0.99/32", "dev", "lo"])
        .ok();
    let url = format!("http://{}:31880/", Hosts::address(0));
    let page = world
        .hosts
        .exec(
            1,
            &[
                "curl",
                "-s",
                "--max-time",
                "10",
                "--interface",
                "10.77.0.99",
                &url,
            ],
        )
        .ok();
    assert!(page.starts_with("10.77.0.99 "), "{page}");
}

fn each_member_of_one_process_keeps_local_traffic_on_its_node() {
    let hosts = Hosts::new(1);
    let mut cluster = Cluster::not_started();
    let engine = Engine::new(Some(hosts.name(0)));
    let socket = Docker::at(&engine.host()).socket().to_owned();
    let program = hosts.on(0, &crate::harness::program(cluster.directory()));
    cluster.run_program(program, &["up", "--members", "3", "--docker", &socket]);
    let world = World {
        hosts,
        members: vec![cluster],
        _engines: vec![engine],
    };
    for (pod, _) in world.mirrors() {
        let page = eventually("the Service answers", || world.page(&pod, "local"));
        assert!(page.contains(&pod), "{pod} has reached {page}");
    }
    world
        .kubectl(&[
            "wait",
            "nodes",
            "--all",
            "--for=condition=coracle.dev/HostNetwork",
            "--timeout=60s",
        ])
        .ok();
    assert!(
        !world.members[0].output().contains("do not reach Services"),
        "{}",
        world.members[0].output()
    );
}

fn services_and_pods_are_reached(world: &World, service: &str, far: &str) {
    world.answers(
        "friend",
        "far",
        &format!("{service}:80"),
        &format!("{service}:53053"),
    );
    let pod = format!("{far}:8080");
    world.answers("friend", "far", &pod, &format!("{far}:9053"));
    let page = world
        .page("friend", "far.default.svc.cluster.local")
        .expect("its name resolves to it");
    assert_eq!(page, "far\n");
    // From the machine itself, through the Service's address and through a node port on either
    // host.
    let program = env!("CARGO_BIN_EXE_datagrams");
    for address in [
        format!("{service}:53053"),
        format!("{}:31853", Hosts::address(0)),
        format!("{}:31853", Hosts::address(1)),
    ] {
        eventually(&format!("the machine has an answer at {address}"), || {
            let ran = world.hosts.exec(0, &[program, "ask", &address, "hello"]);
            if ran.stdout == "far: hello\n" {
                Ok(())
            } else {
                Err(ran)
            }
        });
    }
    let page = world.hosts.exec(
        0,
        &[
            "curl",
            "-s",
            "--max-time",
            "10",
            &format!("http://{}:31880/", Hosts::address(0)),
        ],
    );
    assert_eq!(page.ok(), "far\n");
}

fn policies_hold_on_the_bridge(world: &World, near: &str, far: &str) {
    let tcp = format!("{near}:8080");
    let udp = format!("{near}:9053");
    for pod in ["friend", "stranger"] {
        world.answers(pod, "near", &tcp, &udp);
    }
    eventually("a pod of another host reaches it", || {
        world.page("far", &tcp)
    });
    world.apply(
        "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: friends}
spec:
  podSelector: {matchLabels: {app: near}}
  policyTypes: [Ingress]
  ingress:
  - from: [{podSelector: {matchLabels: {app: friend}}}]
    ports: [{port: 8080}, {port: 9053, protocol: UDP}]
",
    );
    world.is_refused("stranger", &tcp, &udp);
    eventually("nor does a pod of another host", || {
        match world.page("far", &tcp) {
            Ok(page) => Err(page),
            Err(_) => Ok(()),
        }
    });
    world.answers("friend", "near", &tcp, &udp);
    // A server on the hub between the hosts plays the outside world.
    let _outside = world.hosts.serve_on_hub(9099);
    let beyond = format!("{}:9099", Hosts::HUB);
    let reached = |pod: &str| world.page(pod, &beyond);
    eventually("a container reaches external hosts", || reached("stranger"));
    world.apply(
        "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: inside}
spec:
  podSelector: {matchLabels: {app: stranger}}
  policyTypes: [Egress]
  egress:
  - to: [{podSelector: {matchLabels: {app: far}}}]
",
    );
    eventually(
        "a container can no longer reach external hosts",
        || match reached("stranger") {
            Ok(page) => Err(page),
            Err(_) => Ok(()),
        },
    );
    let pod = format!("{far}:8080");
    eventually("the peers that the policy allows are reachable", || {
        world.page("stranger", &pod)
    });
    eventually("pods that the policy does not select still connect", || {
        reached("friend")
    });
    world.kubectl(&["delete", "networkpolicy", "--all"]).ok();
    world.answers("stranger", "near", &tcp, &udp);
    eventually("all pods connect without policies", || reached("stranger"));
}
