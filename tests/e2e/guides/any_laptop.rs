//! What a client on a fourth machine sees of the laptops guide's cluster.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{io, thread};

use coracle_api::cluster::settings::PATIENCE;
use coracle_api::json::items;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use super::shell_guides::{Machines, NAMES, VISITOR, after_the_laptops_guide, follow_on};
use crate::harness::{Advice, Docker, IMAGE, Logind, Test, built_example, eventually};
use crate::tests;

tests! {
    a_closed_lid_fails_no_new_request_and_ends_the_open_connections: [Kubectl, Namespaces, Program("curl"), Members(3)],
    a_request_on_a_machine_that_was_cut_off_waits_for_the_new_writer: [Kubectl, Namespaces, Program("curl"), WasmTargets, Members(3)],
    a_request_waits_while_a_crashed_member_restarts_or_is_removed: [Kubectl, Namespaces, Program("curl"), Members(3)],
    the_owner_is_told_that_the_address_ends_with_the_majority: [Namespaces, Program("curl"), Members(3)],
    a_restored_cluster_gets_the_address_and_the_name_only_when_its_owner_says_so: [Namespaces, Program("curl"), Members(3)],
    the_address_reaches_a_local_service_on_another_machine: [Namespaces, Program("curl"), Members(3)],
    a_free_address_serves_the_api_and_the_ingress_and_no_other_is_accepted: [Namespaces, Program("curl"), Members(3)],
    ports_are_closed_in_a_cafe_until_the_owner_or_a_majority_opens_them: [Namespaces, Program("curl"), Members(3)],
    the_address_leaves_a_machine_with_another_web_server: [Namespaces, Program("curl"), Members(3)],
    connections_to_the_address_end_before_a_stopping_holder_gives_it_up: [Namespaces, Program("curl"), Members(3)],
    the_address_leaves_a_machine_before_its_sleep_and_can_return_after_it:
        [Namespaces, Program("curl"), Members(3), Program("dbus-daemon"), Program("systemd-inhibit"), Python("jeepney")],
    a_host_port_is_closed_in_a_cafe: [Namespaces, Docker, OwnDocker, Program("curl"), Members(3)],
    the_name_leads_to_a_live_member: [Namespaces, Program("avahi-daemon"), Program("curl"), Members(3)],
    the_name_works_beside_the_dns_server_and_after_a_move_to_a_bridge: [Namespaces, Program("avahi-daemon"), Members(2)],
    each_workload_survives_each_laptop_as_the_status_predicts: [Namespaces, Program("tc"), Program("curl"), WasmTargets, Members(3)],
}

/// The others need Avahi, Engines or minutes, so they run only if the first argument names this module.
pub(crate) const QUICK_TESTS: &[Test] = TESTS.split_at(11).0;

const GUIDE: &str = include_str!("../../../docs/guides/laptops.md");
const ADDRESS: &str = "192.168.1.50";
const WEB: u16 = 30080;
const SINGLE: u16 = 30082;
const PINNED: u16 = 30083;
const WORKLOADS: [(&str, u16); 4] = [
    ("web", WEB),
    ("todo", 30081),
    ("single", SINGLE),
    ("pinned", PINNED),
];
const INGRESS: &str = "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web}, \
                       spec: {defaultBackend: {service: {name: web, port: {number: 3000}}}}}";
/// A request for a pod without a stand-in is held for the whole patience before its pod even starts.
const REQUEST_TIMEOUT: Duration = PATIENCE.saturating_add(Duration::from_secs(30));

#[derive(Clone, Copy, Debug)]
enum Fault {
    Stop,
    Unplug,
    Kill,
}

/// The guide's manifest with one replica, under another name and port.
fn manifest(name: &str, port: u16) -> String {
    let mut blocks = GUIDE.split("```");
    let web = blocks
        .find_map(|block| block.strip_prefix("yaml\n"))
        .unwrap();
    web.replace(": web", &format!(": {name}"))
        .replace("replicas: 3", "replicas: 1")
        .replace(&WEB.to_string(), &port.to_string())
}

fn pinned_to(node: &str, manifest: &str) -> String {
    let selector = format!("nodeSelector: {{kubernetes.io/hostname: {node}}}");
    manifest.replace("containers:", &format!("{selector}\n      containers:"))
}

impl Machines {
    /// Starts three members with a shared address.
    fn with_address() -> Self {
        let machines = Self::new();
        follow_on(&machines, GUIDE.split_once("## 3.").unwrap().0);
        machines
            .run(0, &format!("coracle settings --address {ADDRESS}"))
            .ok();
        machines
    }

    /// Starts three members without a shared address. `kitchen` runs a web server behind an Ingress.
    fn serve_web(&self) {
        follow_on(self, GUIDE.split_once("## 3.").unwrap().0);
        self.apply(&format!(
            "{}---\n{INGRESS}",
            pinned_to("kitchen", &manifest("web", WEB))
        ));
    }

    fn apply(&self, manifest: &str) {
        self.homes[0].write("more.yaml", manifest);
        self.run(0, "coracle apply -f more.yaml --wait").ok();
    }

    /// Requests a page from the fourth machine.
    fn visit(&self, host: &str, port: u16) -> io::Result<()> {
        self.hosts.inside(VISITOR, || get(host, port))
    }

    fn holders(&self) -> Vec<usize> {
        let holds = |host: &usize| {
            self.hosts
                .exec(*host, &["ip", "address"])
                .ok()
                .contains(ADDRESS)
        };
        (0..VISITOR).filter(holds).collect()
    }

    fn only_holder(&self) -> Result<usize, Vec<usize>> {
        match self.holders()[..] {
            [holder] => Ok(holder),
            ref holders => Err(holders.to_vec()),
        }
    }

    fn until_prints(&self, host: usize, command: &str, text: &str) {
        eventually(&format!("`{command}` prints {text}"), || {
            let ran = self.run(host, command);
            if ran.stdout.contains(text) {
                Ok(())
            } else {
                Err(ran)
            }
        });
    }

    /// Waits until everything works, and returns the workloads that would not survive a machine.
    fn at_risk_without(&self, host: usize) -> Vec<Value> {
        for (name, port) in WORKLOADS {
            eventually(&format!("{name} answers"), || self.visit(ADDRESS, port));
        }
        eventually("all copies have caught up", || {
            let ran = self.run(host, "coracle volume list");
            if ran.stdout.matches("follower, lag 0").count() == 2 {
                Ok(())
            } else {
                Err(ran)
            }
        });
        let status: Value = eventually("nothing needs attention", || {
            let ran = self.run(host, "coracle status -o json");
            let status = serde_json::from_str(&ran.stdout).ok();
            status.filter(|_| ran.code == Some(0)).ok_or(ran)
        });
        let risks = items(&status, "workloadRisks").iter();
        risks
            .filter(|risk| risk["node"] == NAMES[host])
            .flat_map(|risk| items(risk, "subjects"))
            .cloned()
            .collect()
    }

    /// Stops a member while the visitor keeps calling the stateless workloads.
    fn stop_unnoticed(&self, host: usize) {
        let hosts = &self.hosts;
        let (stopping, stopped) = std::sync::mpsc::channel::<()>();
        let calls = move || {
            let pause = Duration::from_millis(20);
            while stopped.recv_timeout(pause) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
                get(ADDRESS, WEB).expect("no request to web fails");
                get(ADDRESS, SINGLE).expect("no request to single fails");
            }
        };
        thread::scope(|scope| {
            scope.spawn(|| hosts.inside(VISITOR, calls));
            self.run(host, "coracle down --yes").ok();
            drop(stopping);
        });
    }
}

fn get(host: &str, port: u16) -> io::Result<()> {
    let address = SocketAddr::new(host.parse().unwrap(), port);
    let mut stream = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: home\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.starts_with("HTTP/1.1 200") {
        Ok(())
    } else {
        Err(io::Error::other(response))
    }
}

fn a_closed_lid_fails_no_new_request_and_ends_the_open_connections() {
    let machines = Machines::with_address();
    // This workload allows no stand-in, so its clients wait for the eviction.
    let recreated =
        manifest("recreated", PINNED).replace("replicas: 1", "strategy: {type: Recreate}");
    let unused = manifest("unused", WEB).replace("replicas: 1", "replicas: 0");
    let victim = eventually("a machine has the address", || {
        machines.holders().pop().ok_or(())
    });
    let [survivor, third] = [1, 2].map(|offset| (victim + offset) % VISITOR);
    let others = format!("{} {}", NAMES[survivor], NAMES[third]);
    machines.run(0, &format!("kubectl cordon {others}")).ok();
    machines.apply(&[manifest("single", SINGLE), recreated, unused].join("---\n"));
    machines.run(0, &format!("kubectl uncordon {others}")).ok();
    let survivor = format!("192.168.1.1{survivor}");
    let hosts = &machines.hosts;
    let mut open = eventually("a connection through another machine is open", || {
        let mut stream =
            hosts.inside(VISITOR, || TcpStream::connect((survivor.as_str(), SINGLE)))?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: home\r\n\r\n")?;
        stream.read_exact(&mut [0])?;
        io::Result::Ok(stream)
    });
    // Linux fails a connection after three seconds without an ARP reply, and on a busy machine the
    // address takes longer to move. A client that has just used the address does not ask again.
    eventually("the address answers", || machines.visit(ADDRESS, SINGLE));

    hosts.plug(victim, false);
    // A Service that simply has no pods refuses, instead of letting its client time out.
    let refuses = |port| {
        let error = hosts.inside(VISITOR, || get(&survivor, port)).unwrap_err();
        assert_ne!(error.kind(), io::ErrorKind::WouldBlock);
    };
    thread::scope(|scope| {
        let survivor = survivor.as_str();
        let keep_calling = |host, port| {
            scope.spawn(move || hosts.inside(VISITOR, || get(host, port)).expect("it waits"))
        };
        let first = keep_calling(survivor, PINNED);
        // New requests meet every step of the failover.
        while !first.is_finished() {
            for (host, port) in [(ADDRESS, SINGLE), (survivor, SINGLE), (survivor, PINNED)] {
                keep_calling(host, port);
            }
            thread::sleep(Duration::from_millis(100));
        }
    });
    refuses(WEB);
    if let Err(error) = open.read_to_end(&mut Vec::new()) {
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}

fn a_request_waits_while_a_crashed_member_restarts_or_is_removed() {
    let machines = Machines::new();
    follow_on(&machines, GUIDE.split_once("## 3.").unwrap().0);
    let probe =
        "readinessProbe: {tcpSocket: {port: 3000}, initialDelaySeconds: 4, periodSeconds: 1}";
    let slow = |name, port| manifest(name, port).replace("env:", &format!("{probe}\n        env:"));
    let recreated = slow("recreated", PINNED).replace("replicas: 1", "strategy: {type: Recreate}");
    machines.run(0, "kubectl cordon desk laptop").ok();
    machines.apply(&[slow("single", SINGLE), recreated].join("---\n"));
    machines.run(0, "kubectl uncordon desk laptop").ok();
    let hosts = &machines.hosts;
    let crash_and_then = |host, command| {
        kill_process(machines.member_on(2), Signal::KILL).unwrap();
        machines.until_prints(
            0,
            "kubectl get node kitchen -o yaml",
            "node.kubernetes.io/unreachable",
        );
        thread::scope(|scope| {
            for port in [SINGLE, PINNED] {
                scope.spawn(move || {
                    hosts
                        .inside(VISITOR, || get("192.168.1.10", port))
                        .expect(command);
                });
            }
            machines.run(host, command).ok();
        });
    };
    crash_and_then(2, "coracle up -d");
    machines.until_prints(0, "kubectl get events", "Staying");
    crash_and_then(0, "coracle members remove kitchen --yes");
    machines.until_prints(0, "coracle why deployment/single", "1 available");
}

fn a_request_on_a_machine_that_was_cut_off_waits_for_the_new_writer() {
    let machines = Machines::new();
    follow_on(&machines, GUIDE.split_once("## 3.").unwrap().0);
    let program = built_example("todo", "todo.wasm");
    std::fs::write(machines.homes[0].path("todo.wasm"), program).unwrap();
    machines
        .run(0, "coracle image import todo:v1 todo.wasm")
        .ok();
    let blocks = GUIDE
        .split("```")
        .filter_map(|it| it.strip_prefix("yaml\n"));
    let todo = blocks.last().unwrap().replace("replicas: 3", "replicas: 1");
    machines.apply(&pinned_to("desk", &todo));
    let add = "curl -sf -m 60 http://127.0.0.1:30081 -d";
    machines.run(0, &format!("{add} first")).ok();
    let copies = "desk (writer, lag 0), kitchen (follower, lag 0), laptop (follower, lag 0)";
    machines.until_prints(1, "coracle volume list", copies);

    machines.hosts.plug(0, false);
    machines.until_prints(1, "coracle volume list", "desk (unreachable)");
    machines.until_prints(1, "coracle volume list", "(writer");
    machines
        .run(0, &format!("({add} second || echo failed) >added 2>&1 &"))
        .ok();
    machines.until_prints(0, "ss -Htn state established", "127.0.0.1:30081");
    machines.hosts.plug(0, true);
    let added = eventually("the request has ended", || {
        let added = machines.run(0, "cat added").ok();
        Some(added).filter(|it| !it.is_empty()).ok_or(())
    });
    assert_eq!(added.trim(), "second");
}

fn each_workload_survives_each_laptop_as_the_status_predicts() {
    let machines = after_the_laptops_guide();
    machines.apply(&manifest("single", SINGLE));
    machines.apply(&pinned_to("laptop", &manifest("pinned", PINNED)));
    for fault in [Fault::Stop, Fault::Unplug, Fault::Kill] {
        // Wherever the address is at first, its holder's turn comes.
        for (host, machine) in NAMES[..VISITOR].iter().enumerate() {
            let at_risk = machines.at_risk_without(host);
            match fault {
                Fault::Stop => machines.stop_unnoticed(host),
                Fault::Unplug => machines.hosts.plug(host, false),
                Fault::Kill => kill_process(machines.member_on(host), Signal::KILL).unwrap(),
            }
            let when = format!("after {fault:?} of {machine}");
            eventually(&format!("another machine has the address {when}"), || {
                let holders = machines.holders();
                if holders.len() == 1 && holders != [host] {
                    Ok(())
                } else {
                    Err(holders)
                }
            });
            for (name, port) in WORKLOADS {
                let answers = format!("{name} answers {when}");
                if at_risk.contains(&json!(format!("deployment/{name}"))) {
                    assert_eq!(name, "pinned", "nothing else depends on {machine}");
                    assert!(machines.visit(ADDRESS, port).is_err(), "{answers}");
                } else {
                    eventually(&answers, || machines.visit(ADDRESS, port));
                }
            }
            match fault {
                Fault::Unplug => machines.hosts.plug(host, true),
                Fault::Stop | Fault::Kill => drop(machines.run(host, "coracle up -d").ok()),
            }
        }
    }
    machines.until_prints(
        VISITOR,
        &format!("curl -m 5 http://{ADDRESS}:30081"),
        "item 50",
    );
}

/// Checks the API's certificate for a host, at an address.
fn check_api(machines: &Machines, host: &str, address: &str) {
    let ca = machines.run(1, r#"eval "$(coracle credentials)"; cat "$CORACLE_CA""#);
    machines.homes[VISITOR].write("ca.crt", &ca.ok());
    let curl =
        format!("curl -m 5 --cacert ca.crt --connect-to ::{address}: https://{host}:6443/livez");
    machines.until_prints(VISITOR, &curl, "ok");
}

/// Checks that a new user's kubeconfig names the shared address, and that the administrator's can.
fn check_kubeconfigs(machines: &Machines) {
    for command in [
        "coracle user add joe --namespace default --output -".to_owned(),
        format!("coracle kubeconfig --print --server {ADDRESS}"),
    ] {
        let kubeconfig = machines.run(0, &command).ok();
        let server = kubeconfig.lines().find(|line| line.contains("server:"));
        assert!(server.unwrap().contains(ADDRESS), "{command}: {server:?}");
        machines.homes[VISITOR].write("given.kubeconfig", &kubeconfig);
        machines.until_prints(VISITOR, "coracle list --kubeconfig given.kubeconfig", "web");
    }
}

fn a_free_address_serves_the_api_and_the_ingress_and_no_other_is_accepted() {
    let machines = Machines::new();
    machines.serve_web();
    let set = |address: &str| machines.run(0, &format!("coracle settings --address {address}"));
    for (address, reason) in [
        ("192.168.1.13", "is in use"),
        ("192.168.1.10", "is in use"),
        ("192.168.1.255", "reserved"),
        ("192.168.2.50", "none of its known networks"),
        ("home", "not an IPv4 address"),
    ] {
        let error = set(address).fails();
        assert!(error.contains(reason), "{address}: {error}");
    }
    set(ADDRESS).ok();
    eventually("the Ingress answers", || machines.visit(ADDRESS, 80));
    check_api(&machines, ADDRESS, ADDRESS);
    check_kubeconfigs(&machines);
    machines.until_prints(1, "coracle list", &format!("{ADDRESS}:{WEB}"));
    // The cluster's own use of the address is no conflict.
    set(ADDRESS).ok();
    assert!(!machines.run(0, "coracle members").ok().contains(ADDRESS));
    set("none").ok();
    eventually("no machine has the address", || {
        machines.holders().pop().map_or(Ok(()), Err)
    });
}

fn a_restored_cluster_gets_the_address_and_the_name_only_when_its_owner_says_so() {
    let machines = Machines::with_address();
    machines.until_prints(0, "coracle status", ".local");
    machines.run(0, "coracle snapshot save a.backup").ok();
    // The original is silent, as it is for some seconds in each failover.
    machines.run(0, "coracle down --all").ok();
    machines.run(0, "coracle down --delete-data --yes").ok();
    let restore = "coracle snapshot restore a.backup --data-dir ~/.local/share/coracle";
    let restored = machines.run(0, restore).ok();
    machines.run(0, "coracle up -d --listen 0.0.0.0:6443").ok();
    let token = machines.run(0, "coracle token create").ok();
    let token = token.lines().next().unwrap();
    machines.run(1, "coracle down --delete-data --yes").ok();
    let join = format!("coracle join -d 192.168.1.10:6443 --token {token}");
    machines.run(1, &join).ok();
    let status = machines.run(0, "coracle status").stdout;
    let has_name = |word: &str| word.rsplit_once('.').is_some_and(|(_, top)| top == "local");
    assert!(!status.split_whitespace().any(has_name), "{status}");
    assert!(!status.contains(ADDRESS), "{status}");

    let take_over = format!("coracle settings --address {ADDRESS}");
    assert!(restored.contains(&take_over), "{restored}");
    machines.run(0, &take_over).ok();
    check_api(&machines, ADDRESS, ADDRESS);
    machines.until_prints(0, "coracle status", ".local");
}

fn the_address_reaches_a_local_service_on_another_machine() {
    let machines = Machines::with_address();
    // Whichever machine holds the address, it lacks one of these pods.
    for (node, port) in [("desk", SINGLE), ("laptop", PINNED)] {
        let local = "type: NodePort\n  externalTrafficPolicy: Local";
        let manifest = manifest(node, port).replace("type: NodePort", local);
        machines.apply(&pinned_to(node, &manifest));
        eventually(&format!("the pod on {node} answers"), || {
            machines.visit(ADDRESS, port)
        });
        machines.visit("192.168.1.12", port).unwrap_err();
    }
}

fn the_owner_is_told_that_the_address_ends_with_the_majority() {
    let machines = Machines::with_address();
    let warns_of_stop = |host| {
        let down = machines.run(host, "coracle down --yes 2>&1").ok();
        down.contains("the cluster has no majority")
    };
    assert!(!warns_of_stop(0));
    machines.until_prints(1, "coracle status", &format!("but not at {ADDRESS}"));
    assert!(warns_of_stop(1));
    assert!(!warns_of_stop(2), "no member is left to be affected");
}

/// Connects to the shared address, and leaves the connection open after the start of a response.
fn keep_alive(port: u16) -> io::Result<TcpStream> {
    let address = SocketAddr::new(ADDRESS.parse().unwrap(), port);
    let mut stream = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: home\r\n\r\n")?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}

fn connections_to_the_address_end_before_a_stopping_holder_gives_it_up() {
    const VERSIONS: [&str; 2] = ["http1.1", "http2"];
    let machines = Machines::new();
    machines.serve_web();
    machines
        .run(0, &format!("coracle settings --address {ADDRESS}"))
        .ok();
    check_api(&machines, ADDRESS, ADDRESS);
    let token = machines.run(1, r#"eval "$(coracle credentials)"; echo "$CORACLE_TOKEN""#);
    let token = token.ok();
    let token = token.trim();
    for version in VERSIONS {
        let watch = format!(
            "curl -sSN -m 120 --{version} --cacert ca.crt --oauth2-bearer {token} \
             'https://{ADDRESS}:6443/api/v1/namespaces?watch=true'"
        );
        let background = format!("({watch}; echo exit $?) >{version}.log 2>&1 &");
        machines.run(VISITOR, &background).ok();
        machines.until_prints(VISITOR, &format!("cat {version}.log"), "ADDED");
    }
    let idle = [WEB, 80].map(|port| {
        eventually("the port answers", || {
            machines.hosts.inside(VISITOR, || keep_alive(port))
        })
    });
    let opened = Instant::now();
    eventually("no connection counts as new", || {
        let age = opened.elapsed();
        (age > Duration::from_secs(2)).then_some(()).ok_or(age)
    });

    let holder = eventually("a member has the address", || machines.only_holder());
    machines.run(holder, "coracle down --yes").ok();
    for mut stream in idle {
        let ended = stream.read_to_end(&mut Vec::new());
        assert!(ended.is_ok(), "{stream:?}: {ended:?}");
    }
    for version in VERSIONS {
        machines.until_prints(VISITOR, &format!("tail -2 {version}.log"), "exit 0");
    }
}

fn the_address_leaves_a_machine_before_its_sleep_and_can_return_after_it() {
    let machines = Machines::with_address();
    let mut loginds = [0, 1, 2].map(|host| Logind::start(machines.homes[host].directory()));
    let holder = || eventually("a member has the address", || machines.only_holder());
    let first = holder();
    loginds[first].sleep();
    assert!(!machines.holders().contains(&first));
    assert_ne!(holder(), first);

    // The members go on voting, because their machines do not really sleep.
    loginds[first].wake();
    for other in (0..VISITOR).filter(|host| *host != first) {
        loginds[other].sleep();
    }
    assert_eq!(holder(), first);
}

/// Avahi's daemon on the fourth machine, with a `/run` of its own.
struct Avahi(Child);

impl Avahi {
    fn start(machines: &Machines) -> Self {
        // The daemon looks up its user even if it stays root.
        let script = r"mount -t tmpfs none /run && cd /run &&
            echo avahi:x:0:0::/: >passwd && mount --bind passwd /etc/passwd &&
            echo avahi:x:0: >group && mount --bind group /etc/group &&
            printf '[server]\nenable-dbus=no\n' >avahi.conf &&
            exec avahi-daemon --no-drop-root --no-chroot --no-rlimits -f /run/avahi.conf";
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script]);
        let daemon = machines
            .hosts
            .on(VISITOR, &command)
            .stderr(Stdio::null())
            .spawn();
        Self(daemon.expect("it starts"))
    }

    /// Resolves a name as nss-mdns does, and returns the address or the error's last word.
    fn resolve(&self, family: &str, name: &str) -> io::Result<String> {
        let root = format!("/proc/{}/root", self.0.id());
        let mut socket = UnixStream::connect(root + "/run/avahi-daemon/socket")?;
        socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        socket.write_all(format!("RESOLVE-HOSTNAME-{family} {name}\n").as_bytes())?;
        let answer = io::read_to_string(socket)?;
        Ok(answer
            .split_whitespace()
            .last()
            .unwrap_or_default()
            .to_owned())
    }

    fn until_resolves(&self, name: &str, to: &[&str]) -> String {
        eventually(&format!("{name} is one of {to:?}"), || {
            match self.resolve("IPV4", name) {
                Ok(address) if to.contains(&address.as_str()) => Ok(address),
                other => Err(other),
            }
        })
    }
}

impl Drop for Avahi {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn the_address_leaves_a_machine_with_another_web_server() {
    let machines = Machines::with_address();
    let only_holder = || machines.only_holder();
    let first = eventually("a member has the address", only_holder);
    let _other = machines.hosts.inside(first, || {
        std::net::TcpListener::bind(("0.0.0.0", WEB)).unwrap()
    });
    machines.homes[0].write("web.yaml", &manifest("web", WEB));
    machines.run(0, "coracle apply -f web.yaml").ok();
    eventually("another member has the address", || {
        only_holder().and_then(|holder| (holder != first).then_some(()).ok_or(vec![holder]))
    });
    eventually("the Service answers", || machines.visit(ADDRESS, WEB));
}

fn the_name_leads_to_a_live_member() {
    let machines = Machines::new();
    machines.serve_web();
    let avahi = Avahi::start(&machines);
    let name = machines
        .run(0, r"coracle list | grep -o 'coracle-.*\.local'")
        .ok();
    let name = name.trim();
    let mut addresses = vec!["192.168.1.10", "192.168.1.11", "192.168.1.12"];
    let first = avahi.until_resolves(name, &addresses);
    eventually("the Service answers", || machines.visit(&first, WEB));
    check_api(&machines, name, &first);
    // Without an answer, a lookup of both families would wait for five seconds.
    eventually("the name has its address in IPv6's form too", || {
        let address = avahi.resolve("IPV6", name);
        match &address {
            Ok(address) if address.starts_with("::ffff:192.168.1.") => Ok(()),
            _ => Err(address),
        }
    });

    let lost = addresses.iter().position(|it| *it == first).unwrap();
    machines.hosts.plug(lost, false);
    addresses.remove(lost);
    avahi.until_resolves(name, &addresses);

    machines
        .run(
            (lost + 1) % VISITOR,
            &format!("coracle settings --address {ADDRESS}"),
        )
        .ok();
    avahi.until_resolves(name, &[ADDRESS]);
}

fn the_name_works_beside_the_dns_server_and_after_a_move_to_a_bridge() {
    const DESK: &str = "192.168.1.10";
    let machines = Machines::new();
    let taken = machines
        .hosts
        .inside(0, || std::net::UdpSocket::bind("127.0.0.2:5353").unwrap());
    // Of two members, only the first one votes. So it leads, and answers to the name.
    let session = format!(
        "```console
desk$ coracle up -d --listen 0.0.0.0:6443 --dns 127.0.0.1:5353
...
laptop$ coracle join -d {DESK}:6443 --token TOKEN
...
```"
    );
    follow_on(&machines, &session);
    machines.until_prints(
        1,
        "coracle status",
        "desk cannot answer to the cluster's name",
    );
    drop(taken);
    let name = machines
        .run(0, r"coracle status | grep -o 'coracle-.*\.local$'")
        .ok();
    Avahi::start(&machines).until_resolves(name.trim(), &[DESK]);

    let to_bridge = format!(
        "ip link add lan up type bridge && ip address flush dev eth0 && ip link set eth0 master lan && \
         ip address add {DESK}/24 dev lan && ip route add default via 192.168.1.1"
    );
    machines.hosts.exec(0, &["sh", "-c", &to_bridge]).ok();
    // A new resolver has nothing in its cache.
    Avahi::start(&machines).until_resolves(name.trim(), &[DESK]);
}

fn ports_are_closed_in_a_cafe_until_the_owner_or_a_majority_opens_them() {
    const KITCHEN: usize = 2;
    let machines = Machines::new();
    machines
        .run(KITCHEN, "ip route add default via 192.168.1.1")
        .ok();
    let meet_router = |hardware: &str| {
        let command = format!("ip neighbour replace 192.168.1.1 dev eth0 lladdr {hardware}");
        machines.hosts.exec(KITCHEN, &["sh", "-c", &command]).ok();
    };
    meet_router("02:00:00:00:00:01");
    machines.serve_web();
    let until_open = |address: &str| {
        for port in [WEB, 80] {
            eventually("the port is open", || machines.visit(address, port));
        }
    };
    let check_closed = |address: &str| {
        machines.until_prints(
            KITCHEN,
            "coracle status",
            "kitchen is in the unknown network",
        );
        for port in [WEB, 80] {
            let curl = format!("curl -sSm 5 127.0.0.1:{port} || (coracle list; cat up.log) >&2");
            machines.until_prints(KITCHEN, &curl, "Hello");
            machines.visit(address, port).unwrap_err();
        }
    };
    until_open("192.168.1.12");

    // The café has the same addresses as the home, but another router.
    machines.hosts.plug(0, false);
    machines.hosts.plug(1, false);
    meet_router("02:00:00:00:00:02");
    check_closed("192.168.1.12");
    machines.run(KITCHEN, "coracle members trust-network").ok();
    until_open("192.168.1.12");

    // The laptop starts in the next network, and a second one follows it there.
    kill_process(machines.member_on(KITCHEN), Signal::KILL).unwrap();
    for host in 1..NAMES.len() {
        machines.hosts.move_to(host, &format!("192.168.7.1{host}"));
    }
    machines.run(KITCHEN, "coracle up >up.log 2>&1 &").ok();
    check_closed("192.168.7.12");
    machines.hosts.plug(1, true);
    until_open("192.168.7.12");
}

fn a_host_port_is_closed_in_a_cafe() {
    const PORT: u16 = 8099;
    const IN_CAFE: &str = "192.168.7.10";
    let machines = Machines::with_docker();
    let _docker = Docker::at(&machines.engines[0].host());
    follow_on(&machines, GUIDE.split_once("## 3.").unwrap().0);
    let container = json!({
        "name": "main", "image": IMAGE, "ports": [{"containerPort": 80, "hostPort": PORT}],
        "command": ["sh", "-c", "echo Hello >index.html; exec httpd -f"],
    });
    let spec = json!({"nodeName": NAMES[0], "containers": [container]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}, "spec": spec});
    machines.apply(&pod.to_string());
    eventually("the port is open", || machines.visit("192.168.1.10", PORT));

    machines.hosts.move_to(VISITOR, "192.168.7.13");
    machines.hosts.move_to(0, IN_CAFE);
    machines.until_prints(0, "coracle status", "has closed the cluster's ports there.");
    let curl = format!("curl -m 2 {IN_CAFE}:{PORT} || echo closed");
    machines.until_prints(VISITOR, &curl, "closed");
    machines.until_prints(0, &curl, "Hello");
    let status = || machines.run(0, "coracle status").stdout;
    let trust = Advice::awaited(status, "To open them, run on");
    machines
        .run(0, &format!("coracle {}", trust.arguments().join(" ")))
        .ok();
    machines.until_prints(VISITOR, &curl, "Hello");
}
