//! Machines that are disconnected, or whose links are slow or lose packets.

use std::process::Stdio;

use serde_json::{Value, json};

use super::{CONFIG_MAP, DEPLOYMENT, Machines};
use crate::harness::eventually;
use crate::tests;

tests! {
    service_traffic_avoids_a_disconnected_machine: [Kubectl, Namespaces, Program("curl"), Program("ss"), Members(3)],
    a_disconnected_machine_commits_nothing_and_follows_when_it_is_back: [Namespaces, Members(3)],
    a_machine_partitioned_from_the_leader_does_not_disrupt_the_others: [Namespaces, Members(3)],
    a_machine_without_a_majority_shows_its_last_state_and_names_who_is_missing: [Kubectl, Namespaces, Members(3)],
    a_network_that_loses_packets_slows_the_cluster_down_and_breaks_nothing: [Namespaces, Members(3)],
    a_log_entry_that_takes_seconds_to_cross_a_slow_link_arrives: [Namespaces, Program("tc"), Members(3)],
    pods_of_a_machine_that_is_lost_are_replaced_and_gone_from_it_before_it_is_ready_again: [Namespaces, Members(3)],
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
        for script in [
            "get configmap known -o name",
            "wait --for=condition=Ready node/host-0",
        ] {
            let words = format!("kubectl {script} --request-timeout=5s");
            let ran = run(machines, &words.split(' ').collect::<Vec<_>>());
            assert!(ran.fails().contains("host-0, host-1 do not answer"));
        }
        for person in ["describe", "logs"] {
            run(machines, &["kubectl", person, "pod/here"]).ok();
        }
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
    // By default, a lost machine's pods that have stand-ins are evicted after half a minute.
    let settings = ["settings", "--node-grace", "4s", "--pod-toleration", "2s"];
    machines
        .hosts
        .run_on(0, &machines.members[0], &settings)
        .ok();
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
