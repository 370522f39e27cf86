//! Three machines on an unreliable network. Each member has its own network namespace.

use std::process::Stdio;

use serde_json::{Value, json};

use crate::harness::http::HttpResponse;
use crate::harness::{Advice, Cluster, Hosts, eventually};
use crate::membership::host_environment::with_clock;
use crate::tests;

tests! {
    machines_that_move_to_another_network_find_each_other: [Namespaces, Members(3)],
    service_traffic_avoids_a_disconnected_machine: [Kubectl, Namespaces, Program("curl"), Program("ss"), Members(3)],
    a_disconnected_machine_commits_nothing_and_follows_when_it_is_back: [Namespaces, Members(3)],
    a_machine_partitioned_from_the_leader_does_not_disrupt_the_others: [Namespaces, Members(3)],
    a_machine_that_gets_another_address_is_found_again: [Namespaces, Members(3)],
    machines_that_find_no_peer_can_be_given_an_address: [Namespaces, Members(3)],
    a_machine_without_a_majority_shows_its_last_state_and_names_who_is_missing: [Kubectl, Namespaces, Members(3)],
    workers_behind_firewalls_reach_each_other_and_start_alone: [Namespaces, Program("nft"), Program("curl"), Members(3)],
    machines_behind_nat_and_a_firewall_are_full_members: [Namespaces, Program("nft"), Program("curl"), Members(3)],
    a_machine_joins_at_a_forwarded_port_and_remembers_it: [Namespaces, Program("nft"), Members(2)],
    a_machine_that_starts_alone_serves_a_rollout_that_ended_just_before_all_were_killed: [Namespaces, Program("curl"), Members(3)],
    a_machine_that_starts_alone_runs_its_pods_until_it_sees_their_deletion: [Namespaces, Program("curl"), Members(3)],
    a_machine_with_a_wrong_clock_rejoins_and_the_status_names_it: [Namespaces, Program("faketime"), Members(3)],
    a_machine_that_lost_its_data_joins_again_and_takes_its_old_name_and_vote: [Namespaces, Members(3)],
    a_machine_that_lost_its_data_gets_its_name_back_although_its_node_was_deleted: [Namespaces, Members(3)],
    a_network_that_loses_packets_slows_the_cluster_down_and_breaks_nothing: [Namespaces, Members(3)],
    a_log_entry_that_takes_seconds_to_cross_a_slow_link_arrives: [Namespaces, Program("tc"), Members(3)],
    pods_of_a_machine_that_is_lost_are_replaced_and_gone_from_it_before_it_is_ready_again: [Namespaces, Members(3)],
}

const DEPLOYMENT: &str = include_str!("../../../examples/web/deployment.yaml");
const CONFIG_MAP: &str = include_str!("../../../examples/web/configmap.yaml");
const SERVICE: &str = include_str!("../../../examples/web/service.yaml");

/// A cluster of three machines.
struct Machines {
    hosts: Hosts,
    members: Vec<Cluster>,
}

impl Machines {
    /// Starts three machines, all of them voters.
    fn up() -> Self {
        Self::up_on(Hosts::new(3))
    }

    fn up_on(hosts: Hosts) -> Self {
        let (mut machines, invitation) = Self::found(hosts);
        machines.join(&invitation);
        machines.join(&invitation);
        machines.until_three_vote();
        machines
    }

    fn until_three_vote(&self) {
        eventually("all three vote", || {
            let table = self.table(0);
            let voting = table
                .iter()
                .filter(|row| matches!(row[2].as_str(), "leader" | "follower"))
                .count();
            if voting == 3 { Ok(()) } else { Err(table) }
        });
    }

    /// Starts the first machine, and returns the join command that it prints.
    fn found(hosts: Hosts) -> (Self, String) {
        let mut first = Cluster::not_started();
        let program = hosts.on(0, &crate::harness::program(first.directory()));
        first.run_program(
            program,
            &["up", "--listen", "0.0.0.0:6443", "--name", "host-0"],
        );
        let output = first.output();
        let join = Advice::at(&output, "To add another machine, run this on it");
        let invitation = format!("coracle {}", join.arguments().join(" "));
        (
            Self {
                hosts,
                members: vec![first],
            },
            invitation,
        )
    }

    /// Runs the printed command on the next host, as a person would.
    fn join(&mut self, invitation: &str) {
        let host = self.members.len();
        let mut member = Cluster::not_started();
        let program = self
            .hosts
            .on(host, &crate::harness::program(member.directory()));
        let name = format!("host-{host}");
        let arguments: Vec<&str> = invitation
            .split_whitespace()
            .skip(1)
            .chain(["--name", &name])
            .collect();
        member.run_program(program, &arguments);
        self.members.push(member);
    }

    /// Stops a member and starts it again, without waiting for it to be up.
    fn restart(&mut self, host: usize) {
        self.members[host].signal("INT");
        self.start(host);
    }

    fn start(&mut self, host: usize) {
        let program = self.hosts.on(
            host,
            &crate::harness::program(self.members[host].directory()),
        );
        self.members[host].begin(program, &["up"]);
    }

    /// Runs the example's Deployment and Service, and returns the name of a pod on each host.
    fn deploy(&self) -> [String; 3] {
        // Until then, the pods of an unresponsive machine remain endpoints.
        self.hosts
            .run_on(0, &self.members[0], &["settings", "--node-grace", "5m"])
            .ok();
        self.on(0, |member| {
            member.apply(&[CONFIG_MAP, DEPLOYMENT, SERVICE].join("\n---\n"))
        });
        self.on(0, |member| member.until_ready("deployments"));
        [0, 1, 2].map(|host| {
            let pods = self.json(0, &format!("pods?fieldSelector=spec.nodeName=host-{host}"));
            pods["items"][0]["metadata"]["name"]
                .as_str()
                .expect("every machine runs pods")
                .to_owned()
        })
    }

    /// Returns the output of `coracle members` on a host.
    fn table(&self, host: usize) -> Vec<Vec<String>> {
        let table = self
            .hosts
            .run_on(host, &self.members[host], &["members"])
            .ok();
        table
            .lines()
            .skip(1)
            .map(|line| line.split_whitespace().map(str::to_owned).collect())
            .collect()
    }

    fn leader(&self, asked: usize) -> usize {
        eventually("there is a leader", || {
            let table = self.table(asked);
            let leader = table
                .iter()
                .find(|row| row[2] == "leader")
                .and_then(|row| row[0].parse::<usize>().ok());
            leader.map(|id| id - 1).ok_or(table)
        })
    }

    /// Runs a test's step in a host's network namespace.
    fn on<T>(&self, host: usize, step: impl FnOnce(&Cluster) -> T) -> T {
        self.hosts.inside(host, || step(&self.members[host]))
    }

    fn try_write(&self, host: usize, name: &str) -> HttpResponse {
        self.on(host, |member| {
            member.request(
                "POST",
                "configmaps?timeout=5s",
                &json!({"metadata": {"name": name}}),
            )
        })
    }

    /// Retries a write through a host until it gets a response.
    fn write_through(&self, host: usize, name: &str) {
        eventually("a write is acknowledged", || {
            let response = self.try_write(host, name);
            if matches!(response.code, 201 | 409) {
                Ok(())
            } else {
                Err(response)
            }
        });
    }

    fn has(&self, host: usize, config_map: &str) -> bool {
        coracle_api::json::items(&self.json(host, "configmaps"), "items")
            .iter()
            .any(|map| map["metadata"]["name"] == config_map)
    }

    fn json(&self, host: usize, what: &str) -> Value {
        eventually("the member has a majority and answers", || {
            let response = self.on(host, |member| member.read(what));
            if response.code == 200 {
                Ok(response.json())
            } else {
                Err(response)
            }
        })
    }
}

fn a_disconnected_machine_commits_nothing_and_follows_when_it_is_back() {
    let machines = Machines::up();
    let lost = machines.leader(0);
    let [one, other] = [(lost + 1) % 3, (lost + 2) % 3];
    machines.hosts.plug(lost, false);
    machines.write_through(one, "meanwhile");
    assert!(machines.has(other, "meanwhile"));
    assert!(machines.try_write(lost, "alone").code >= 500);
    machines.hosts.plug(lost, true);
    eventually("it has caught up", || {
        let response = machines.on(lost, |member| member.read("configmap/meanwhile"));
        if response.code == 200 {
            Ok(())
        } else {
            Err(response)
        }
    });
    for host in 0..3 {
        assert!(
            !machines.has(host, "alone"),
            "an unacknowledged write that reached no majority is discarded"
        );
    }
}

fn a_machine_partitioned_from_the_leader_does_not_disrupt_the_others() {
    let machines = Machines::up();
    let leader = machines.leader(0);
    let deaf = (leader + 1) % 3;
    let before = machines.table(leader)[leader][3].clone();
    machines.hosts.drop_packets_from(deaf, leader);
    for round in 0..5 {
        machines.write_through(leader, &format!("round-{round}"));
    }
    let table = machines.table(leader);
    assert_eq!(
        table[leader][2], "leader",
        "a member that cannot reach the leader does not replace it: {table:?}"
    );
    assert_eq!(table[leader][3], before, "and starts no terms");
}

fn a_machine_that_gets_another_address_is_found_again() {
    let machines = Machines::up();
    let moved = (machines.leader(0) + 1) % 3;
    let asked = (moved + 1) % 3;
    machines.hosts.move_to(moved, "10.77.0.77");
    eventually("the others know its new address", || {
        let table = machines.table(asked);
        let row = &table[moved];
        if row[7] == "10.77.0.77:6443" && row[2] != "down" {
            Ok(())
        } else {
            Err(table)
        }
    });
    machines.write_through(moved, "from-elsewhere");
    assert!(machines.has(asked, "from-elsewhere"));
    let chosen = machines.hosts.run(
        &machines.members[asked],
        &["kubeconfig", "--server", &format!("host-{moved}")],
    );
    assert!(chosen.ok().contains("https://10.77.0.77:6443"));
    assert_eq!(
        machines.json(asked, "nodes")["items"]
            .as_array()
            .map(Vec::len),
        Some(3),
        "the certificate has the new address"
    );
    eventually("its Node has the new address too", || {
        let node = machines.json(asked, &format!("node/host-{moved}"));
        if node["status"]["addresses"][0]["address"] == "10.77.0.77" {
            Ok(())
        } else {
            Err(node["status"].clone())
        }
    });
}

/// Returns a host's address on the second network, to which machines are moved.
fn elsewhere(host: usize) -> String {
    format!("10.88.0.{}", host + 1)
}

fn machines_that_move_to_another_network_find_each_other() {
    let mut machines = Machines::up();
    // Two of three have new addresses, and the third reaches neither at its old one.
    machines.hosts.move_to(0, "10.77.0.71");
    machines.hosts.move_to(1, "10.77.0.72");
    for host in 0..3 {
        machines.write_through(host, &format!("moved-{host}"));
    }
    // All have new addresses, and one of them is suspended meanwhile.
    machines.members[2].send_signal("STOP");
    for host in 0..3 {
        machines.hosts.move_to(host, &elsewhere(host));
    }
    machines.write_through(0, "while-one-slept");
    machines.members[2].send_signal("CONT");
    eventually("the suspended member has caught up", || {
        if machines.has(2, "while-one-slept") {
            Ok(())
        } else {
            Err(machines.table(0))
        }
    });
    // All are shut down for the move, and start somewhere else.
    for member in &mut machines.members {
        member.signal("INT");
    }
    for (host, member) in machines.members.iter_mut().enumerate() {
        machines
            .hosts
            .move_to(host, &format!("10.99.0.{}", host + 1));
        let program = machines
            .hosts
            .on(host, &crate::harness::program(member.directory()));
        member.begin(program, &["up"]);
    }
    for member in &mut machines.members {
        member.until_up();
    }
    machines.write_through(1, "at-the-end");
    eventually("all three are present", || {
        let table = machines.table(0);
        let there = table
            .iter()
            .filter(|row| matches!(row[2].as_str(), "leader" | "follower"))
            .count();
        if there == 3 { Ok(()) } else { Err(table) }
    });
}

fn machines_that_find_no_peer_can_be_given_an_address() {
    let mut machines = Machines::up();
    for host in 0..3 {
        // Many office and hotel networks do not carry multicast.
        machines
            .hosts
            .exec(
                host,
                &[
                    "iptables", "-A", "INPUT", "-p", "udp", "--dport", "5353", "-j", "DROP",
                ],
            )
            .ok();
        machines.hosts.move_to(host, &elsewhere(host));
    }
    // The third machine starts at its new address, while the others have kept running.
    let third = &mut machines.members[2];
    third.kill();
    let program = crate::harness::program(third.directory());
    third.begin(machines.hosts.on(2, &program), &["up"]);
    let join = |host: usize, address: &str| {
        machines.hosts.run_on(
            host,
            &machines.members[host],
            &["join", address, "--data-dir", "data"],
        )
    };
    eventually("the others are reported as unreachable", || {
        let ran = machines.hosts.run_on(0, &machines.members[0], &["members"]);
        if ran.stdout.contains("The cluster has no leader") {
            Ok(())
        } else {
            Err(ran)
        }
    });
    let nobody = join(0, "10.88.0.99:6443");
    assert!(
        nobody.fails().contains("no other member is found at"),
        "an unused address"
    );
    assert!(
        join(0, &format!("{}:6443", elsewhere(1)))
            .ok()
            .contains("host-1")
    );
    machines.write_through(0, "two-are-enough");
    let third = &machines.members[2];
    let follow = |advice: &Advice| machines.hosts.run_on(2, third, &advice.arguments()).ok();
    let join = Advice::awaited(|| third.output(), "run here with any member's address")
        .fill("ADDRESS:PORT", &format!("{}:6443", elsewhere(0)))
        .with("--data-dir data");
    let found = follow(&join);
    assert!(found.contains("host-0"), "{found}");
    machines.members[2].until_up();
    eventually(
        "the third member discovers the second through the first",
        || {
            let table = machines.table(2);
            let there = table
                .iter()
                .filter(|row| matches!(row[2].as_str(), "leader" | "follower"))
                .count();
            if there == 3 { Ok(()) } else { Err(table) }
        },
    );
}

fn a_machine_without_a_majority_shows_its_last_state_and_names_who_is_missing() {
    let mut machines = Machines::up();
    let here = json!({"nodeName": "host-2", "restartPolicy": "Never"});
    machines.on(2, |member| {
        member.create_pod("here", "coracle.dev/examples/web:v1", here);
    });
    let has_log = |machines: &Machines| {
        eventually("the log of a pod of this machine is shown", || {
            let ran = machines
                .hosts
                .run_on(2, &machines.members[2], &["logs", "here"]);
            if ran.stdout.contains("express-api v1 is starting") {
                Ok(())
            } else {
                Err(ran)
            }
        });
    };
    has_log(&machines);
    machines.write_through(0, "known");
    // The next entry persists the commit index without a delay, so that the write shows up after
    // a start without the others.
    machines.write_through(0, "next");
    eventually("every member has the writes", || {
        if machines.has(2, "next") {
            Ok(())
        } else {
            Err(())
        }
    });
    let run = |machines: &Machines, command: &[&str]| {
        machines.hosts.run_on(2, &machines.members[2], command)
    };
    let look = [
        "kubectl",
        "get",
        "configmap",
        "known",
        "--request-timeout=5s",
    ];
    let change = [
        "kubectl",
        "create",
        "configmap",
        "alone",
        "--from-literal=a=b",
        "--request-timeout=5s",
    ];
    let check = |machines: &Machines| {
        eventually("the last known state is shown and marked as stale", || {
            let ran = run(machines, &look);
            let marked = ran.stderr.contains(
                "last known state: no majority of the members is reachable: host-0, host-1",
            );
            if ran.code == Some(0) && marked {
                Ok(())
            } else {
                Err(ran)
            }
        });
        let refused = run(machines, &change);
        assert!(
            refused.fails().contains("host-0, host-1 do not answer"),
            "the rest is refused with a reason"
        );
        assert!(
            run(machines, &["kubectl", "get", "--raw", "/readyz"])
                .fails()
                .contains("quorum failed")
        );
        assert_eq!(
            run(machines, &["kubectl", "get", "--raw", "/livez"]).ok(),
            "ok"
        );
    };
    machines.hosts.plug(2, false);
    check(&machines);
    has_log(&machines);
    assert!(
        run(&machines, &["token", "create"])
            .fails()
            .contains("host-0, host-1 do not answer")
    );
    // A member that starts in this state keeps waiting for the others, but still responds.
    machines.restart(2);
    eventually("it reports which members it is waiting for", || {
        let output = machines.members[2].output();
        if output.contains("host-0 (10.77.0.1:6443), host-1 (10.77.0.2:6443)") {
            Ok(())
        } else {
            Err(output)
        }
    });
    check(&machines);
    machines.hosts.plug(2, true);
    machines.members[2].until_up();
    machines.write_through(2, "together-again");
}

fn a_network_that_loses_packets_slows_the_cluster_down_and_breaks_nothing() {
    let machines = Machines::up();
    for host in 0..3 {
        machines.hosts.lose(host, "0.05");
    }
    for round in 0..10 {
        machines.write_through(round % 3, &format!("lossy-{round}"));
    }
    for host in 0..3 {
        eventually("every machine has everything", || {
            let found = (0..10)
                .filter(|round| machines.has(host, &format!("lossy-{round}")))
                .count();
            if found == 10 { Ok(()) } else { Err(found) }
        });
    }
}

fn a_log_entry_that_takes_seconds_to_cross_a_slow_link_arrives() {
    let machines = Machines::up();
    let leader = machines.leader(0);
    machines.hosts.limit_rate("1mbit");
    let large = json!({"metadata": {"name": "large"}, "data": {"a": "x".repeat(450_000)}});
    eventually("the write is acknowledged", || {
        let response = machines.on(leader, |member| {
            member.request("POST", "configmaps", &large)
        });
        if matches!(response.code, 201 | 409) {
            Ok(())
        } else {
            Err(response)
        }
    });
    for host in 0..3 {
        assert!(machines.has(host, "large"));
    }
}

fn pods_of_a_machine_that_is_lost_are_replaced_and_gone_from_it_before_it_is_ready_again() {
    let machines = Machines::up();
    // Pods that stop at once would hide a node that does not wait for them.
    let manifest = format!(
        "{CONFIG_MAP}\n---\n{DEPLOYMENT}        lifecycle: {{preStop: {{sleep: {{seconds: 2}}}}}}\n"
    );
    machines.on(0, |member| member.apply(&manifest));
    let ready = |asked: usize| {
        let deployment = machines.json(asked, "deployment/express-api-deployment");
        deployment["status"]["readyReplicas"] == 4 && deployment["status"]["replicas"] == 4
    };
    eventually("four pods are ready", || {
        if ready(0) {
            Ok(())
        } else {
            Err(machines.json(0, "pods"))
        }
    });
    let lost = 2;
    let on_lost = |asked: usize| -> Vec<Value> {
        let pods = machines.json(asked, "pods");
        let pods = pods["items"].as_array().cloned().unwrap_or_default();
        pods.into_iter()
            .filter(|pod| pod["spec"]["nodeName"] == format!("host-{lost}"))
            .collect()
    };
    let before: Vec<Value> = on_lost(0)
        .into_iter()
        .map(|pod| pod["metadata"]["uid"].clone())
        .collect();
    assert!(!before.is_empty(), "every machine runs pods");
    machines.hosts.plug(lost, false);
    eventually("its pods are replaced", || {
        let deployment = machines.json(0, "deployment/express-api-deployment");
        let leaving = on_lost(0)
            .iter()
            .all(|pod| !pod["metadata"]["deletionTimestamp"].is_null());
        if leaving && deployment["status"]["readyReplicas"] == 4 {
            Ok(())
        } else {
            Err(deployment)
        }
    });
    let taints = machines.json(0, "node/host-2")["spec"]["taints"].clone();
    let keys: Vec<&str> = taints
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|taint| taint["key"].as_str())
        .collect();
    assert!(keys.contains(&"node.kubernetes.io/unreachable"), "{taints}");
    machines.hosts.plug(lost, true);
    let at_once = eventually("the machine's node is ready again", || {
        let node = machines.json(0, "node/host-2");
        let conditions = node["status"]["conditions"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let ready = conditions
            .iter()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        if ready {
            Ok(on_lost(0))
        } else {
            Err(conditions)
        }
    });
    let stayed: Vec<&Value> = at_once
        .iter()
        .filter(|pod| before.contains(&pod["metadata"]["uid"]))
        .collect();
    assert!(
        stayed.is_empty(),
        "its stale pods were removed before it became ready: {stayed:?}"
    );
    eventually("four pods are ready", || {
        if ready(0) {
            Ok(())
        } else {
            Err(machines.json(0, "pods"))
        }
    });
}

fn service_traffic_avoids_a_disconnected_machine() {
    let machines = Machines::up();
    let [_, _, name] = machines.deploy();
    let path = format!("/api/v1/namespaces/default/pods/{name}:3000/proxy/wait/600000");
    let waiting = machines.members[0].kubectl_command(&["get", "--raw", &path]);
    let mut waiting = machines.hosts.on(0, &waiting);
    let mut waiting = waiting
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("kubectl starts");
    eventually("the pod receives the request", || {
        let sockets = machines
            .hosts
            .exec(
                2,
                &[
                    "ss",
                    "-Htn",
                    "state",
                    "established",
                    "src",
                    "10.77.0.3:6443",
                ],
            )
            .ok();
        if sockets.lines().count() > 2 {
            Ok(())
        } else {
            Err(sockets)
        }
    });
    machines.hosts.plug(2, false);
    let explanation = machines
        .hosts
        .run_on(
            0,
            &machines.members[0],
            &["why", "deployment/express-api-deployment"],
        )
        .stdout;
    assert!(
        explanation.contains("Node host-2 is lost") && !explanation.contains("4 available"),
        "{explanation}"
    );
    let ask = || {
        let curl = [
            "curl",
            "-s",
            "--max-time",
            "10",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code} %{time_total}",
        ];
        let asked = machines
            .hosts
            .exec(0, &[&curl[..], &["http://127.0.0.1:30080/"]].concat())
            .ok();
        let (code, seconds) = asked.split_once(' ').expect("two words");
        assert_eq!(
            code, "200",
            "no request is refused because of a lost machine"
        );
        seconds.parse::<f64>().expect("a number")
    };
    eventually("the unresponsive machine is tried last", || {
        let seconds: Vec<f64> = (0..12).map(|_| ask()).collect();
        if seconds.iter().all(|seconds| *seconds < 1.0) {
            Ok(())
        } else {
            Err(seconds)
        }
    });
    eventually(
        "a client that is waiting for its response gets an error",
        || match waiting.try_wait() {
            Ok(Some(ended)) if !ended.success() => Ok(()),
            other => Err(other),
        },
    );
}

fn machines_behind_nat_and_a_firewall_are_full_members() {
    let hosts = Hosts::new(3);
    hosts.put_behind_nat(1, None);
    hosts.close_firewall(2);
    let mut machines = Machines::up_on(hosts);
    let pods = machines.deploy();
    for (host, pod) in (0..3).flat_map(|host| pods.iter().map(move |pod| (host, pod))) {
        eventually("each member shows the log of each pod", || {
            let ran = machines
                .hosts
                .run_on(host, &machines.members[host], &["logs", pod]);
            if ran.stdout.contains("express-api v1 is starting") {
                Ok(())
            } else {
                Err(ran)
            }
        });
        machines
            .on(host, |member| {
                member.read(&format!("pod/{pod}:3000/proxy/"))
            })
            .ok();
        machines
            .hosts
            .exec(
                host,
                &["curl", "-sf", "--max-time", "20", "http://127.0.0.1:30080/"],
            )
            .ok();
    }
    for host in 0..3 {
        eventually("the status does not promise to survive the relay", || {
            let ran = machines
                .hosts
                .run_on(host, &machines.members[host], &["status"]);
            let says_so = ran.stdout.contains("If host-0 fails, ")
                && ran
                    .stdout
                    .contains("host-1 and host-2 reach each other only through");
            says_so.then_some(()).ok_or(ran)
        });
    }
    machines.members[0].signal("INT");
    eventually("the status names the address that has no path", || {
        let ran = machines.hosts.run_on(1, &machines.members[1], &["status"]);
        if ran.stdout.contains("host-1 cannot reach host-2 at ")
            && ran.stdout.contains("10.77.0.3:6443 (no answer in time)")
        {
            Ok(())
        } else {
            Err(ran)
        }
    });
    machines.hosts.exec(2, &["nft", "flush ruleset"]).ok();
    machines.write_through(2, "one-of-two-dials");
    assert!(machines.has(1, "one-of-two-dials"));
}

fn workers_behind_firewalls_reach_each_other_and_start_alone() {
    let hosts = Hosts::new(3);
    hosts.put_behind_nat(1, None);
    hosts.close_firewall(2);
    let (mut machines, invitation) = Machines::found(hosts);
    for _ in 0..2 {
        machines.join(&format!("{invitation} --worker"));
    }
    machines.on(0, |member| member.until_ready("nodes"));
    let until_served = |machines: &Machines, host, pod: &str| {
        eventually("the node port forwards to the pod", || {
            let ran = machines.hosts.exec(
                host,
                &["curl", "-sf", "--max-time", "10", "http://127.0.0.1:30080/"],
            );
            if ran.stdout.contains(pod) {
                Ok(())
            } else {
                Err(ran)
            }
        });
    };
    let pods = machines.deploy();
    for pod in &pods {
        (0..3).for_each(|host| until_served(&machines, host, pod));
        assert!(
            machines
                .on(0, |member| member.logs(pod))
                .contains("express-api v1 is starting")
        );
    }
    machines.hosts.plug(2, false);
    machines.restart(2);
    until_served(&machines, 2, &pods[2]);
    machines.hosts.plug(2, true);
    machines.members[2].until_up();
    until_served(&machines, 2, &pods[1]);
}

fn a_machine_joins_at_a_forwarded_port_and_remembers_it() {
    let hosts = Hosts::new(2);
    hosts.put_behind_nat(0, Some(7443));
    hosts.close_firewall(1);
    hosts
        .exec(1, &["ip", "route", "add", "default", "via", Hosts::HUB])
        .ok();
    let (mut machines, invitation) = Machines::found(hosts);
    let command: Vec<&str> = invitation.split_whitespace().skip(1).collect();
    let refused = machines.hosts.run_on(
        1,
        &Cluster::not_started(),
        &[&command[..], &["--data-dir", "data"]].concat(),
    );
    assert!(refused.fails().contains(
        "cannot reach the cluster at 192.168.0.2:6443 from 10.77.0.2: no answer in time"
    ));
    let forwarded = format!("{}:7443", Hosts::HUB);
    machines.join(&invitation.replace("192.168.0.2:6443", &forwarded));
    eventually("the member keeps the address", || {
        let file = std::fs::read_to_string(machines.members[1].data_dir().join("member.json"))
            .unwrap_or_default();
        if file.contains(&forwarded) {
            Ok(())
        } else {
            Err(file)
        }
    });
    machines.restart(1);
    machines.members[1].until_up();
    machines.write_through(1, "after-the-restart");
}

fn a_machine_that_starts_alone_runs_its_pods_until_it_sees_their_deletion() {
    let mut machines = Machines::up();
    let [_, _, pod] = machines.deploy();
    eventually("the pod is an endpoint", || {
        let ran = machines.hosts.exec(
            2,
            &["curl", "-sf", "--max-time", "10", "http://127.0.0.1:30080/"],
        );
        if ran.stdout.contains(&pod) {
            Ok(())
        } else {
            Err(ran)
        }
    });
    // The next entry persists the commit index without a delay.
    for name in ["first", "second"] {
        machines.write_through(2, name);
    }
    machines.hosts.plug(2, false);
    machines.restart(2);
    let is_served = |machines: &Machines, wanted| {
        let ran = machines.hosts.exec(
            2,
            &["curl", "-sf", "--max-time", "10", "http://127.0.0.1:30080/"],
        );
        if (ran.code == Some(0)) == wanted {
            Ok(())
        } else {
            Err(ran)
        }
    };
    eventually("its own pod answers at the node port", || {
        is_served(&machines, true)
    });
    machines.write_through(0, "the-others-go-on");
    machines.on(0, |member| member.delete("deployments"));
    machines.hosts.plug(2, true);
    machines.members[2].until_up();
    machines.on(0, |member| member.until_gone(&format!("pod/{pod}")));
    eventually("the pod has stopped", || is_served(&machines, false));
}

fn a_machine_that_starts_alone_serves_a_rollout_that_ended_just_before_all_were_killed() {
    let mut machines = Machines::up();
    let until_served = |machines: &Machines, version: &str| {
        eventually(&format!("version {version} answers"), || {
            let curl = ["curl", "-sf", "--max-time", "10", "127.0.0.1:30080"];
            let ran = machines.hosts.exec(2, &curl);
            if ran.stdout.contains(version) {
                Ok(())
            } else {
                Err(ran)
            }
        });
    };
    for version in ["first-version", "second-version"] {
        // The page shows the host name. Without a probe, the rollout takes well under a second.
        let spec = format!("nodeName: host-2\n      hostname: {version}\n      containers:");
        let (deployment, _) = DEPLOYMENT.split_once("readinessProbe").unwrap();
        let deployment = deployment
            .trim_end()
            .replace("replicas: 4", "replicas: 1")
            .replace("containers:", &spec);
        machines.on(0, |member| {
            member.apply(&[CONFIG_MAP, &deployment, SERVICE].join("\n---\n"))
        });
        until_served(&machines, version);
    }
    // The next entry persists the commit index without a delay.
    for name in ["first", "second"] {
        machines.write_through(2, name);
    }
    for member in machines.members.iter_mut().rev() {
        member.signal("KILL");
    }
    machines.start(2);
    until_served(&machines, "second-version");
}

fn a_machine_with_a_wrong_clock_rejoins_and_the_status_names_it() {
    let mut machines = Machines::up();
    for (offset, words) in [("-2h", "behind"), ("+3d", "ahead of")] {
        machines.members[2].signal("INT");
        let program = with_clock(&machines.members[2], offset);
        machines.members[2].run_program(machines.hosts.on(2, &program), &["up"]);
        machines.write_through(2, &offset[1..]);
        eventually("the status names the clock", || {
            let status = machines
                .hosts
                .run_on(0, &machines.members[0], &["status"])
                .stdout;
            if status.contains("The clock of host-2 is") && status.contains(words) {
                Ok(())
            } else {
                Err(status)
            }
        });
    }
}

fn a_machine_that_lost_its_data_joins_again_and_takes_its_old_name_and_vote() {
    let mut machines = Machines::up();
    machines
        .members
        .pop()
        .expect("there are three")
        .signal("KILL");
    machines.write_through(0, "two-are-left");
    let token = machines
        .hosts
        .run_on(0, &machines.members[0], &["token", "create"])
        .ok();
    let token = token
        .split_whitespace()
        .find(|word| word.contains("::"))
        .expect("it prints the token");
    let join = format!("coracle join 10.77.0.1:6443 --token {token}");

    let mut worker = Cluster::not_started();
    let program = machines
        .hosts
        .on(2, &crate::harness::program(worker.directory()));
    let command = format!("{join} --name host-2 --worker");
    worker.begin(program, &command.split(' ').skip(1).collect::<Vec<_>>());
    eventually("a worker is told who can give it the name", || {
        let output = worker.output();
        let has_advice = output.contains("coracle members remove 3");
        has_advice.then_some(()).ok_or(output)
    });
    drop(worker);

    machines.join(&join);
    machines.until_three_vote();
    let table = machines.table(0);
    let names: Vec<&str> = table.iter().map(|row| row[1].as_str()).collect();
    assert_eq!(names, ["host-0", "host-1", "host-2"]);
    machines.hosts.plug(0, false);
    machines.write_through(2, "one-more-may-go");
}

fn a_machine_that_lost_its_data_gets_its_name_back_although_its_node_was_deleted() {
    let mut machines = Machines::up();
    machines.members.remove(2).signal("KILL");
    machines.write_through(0, "two-are-left");
    machines.on(0, |member| member.delete("node/host-2"));
    let created = machines
        .hosts
        .run_on(0, &machines.members[0], &["token", "create"])
        .ok();
    let token = created.split_whitespace().find(|word| word.contains("::"));
    let token = token.expect("it prints the token");
    machines.join(&format!("coracle join 10.77.0.1:6443 --token {token}"));
    machines.until_three_vote();
    let table = machines.table(0);
    let names: Vec<&str> = table.iter().map(|row| row[1].as_str()).collect();
    assert_eq!(names, ["host-0", "host-1", "host-2"]);
}
