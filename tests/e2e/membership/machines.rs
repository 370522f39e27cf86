//! A cluster of three processes that stand in for three machines: joining, losing any of them, and
//! carrying on.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Lines};
use std::process::{Child, ChildStdout, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde_json::{Value, json};

use crate::harness::machines::{self, leader, row, table, token};
use crate::harness::{Advice, Cluster, Http, Token, eventually};
use crate::membership::kill_loop::{CONFIG_MAPS, EXAMPLE, StopOnDrop, name, whole, write};
use crate::tests;

tests! {
    a_pod_with_an_unknown_handler_gets_a_node_that_reports_it: [Members(2)],
    another_scheduler_binds_a_pod_to_a_node_that_is_no_member_and_has_no_logs: [Kubectl],
    a_removed_member_stops_and_its_pods_are_replaced: [Members(3)],
    any_of_three_machines_serves_the_cluster_and_any_may_be_lost: [Kubectl, Members(3)],
    a_suspended_leader_is_replaced_and_follows_when_it_resumes: [Members(3)],
    three_machines_killed_at_once_neither_lose_nor_invent_writes: [Members(3)],
    a_cluster_can_shrink_to_one_member: [Members(3)],
    a_voter_that_stays_silent_gives_its_vote_to_a_spare: [Members(3)],
    an_invalid_token_is_rejected_with_the_reason: [Kubectl, Members(2)],
    a_machine_without_the_others_waits_for_them_and_says_so: [Members(3)],
    the_second_of_two_machines_shows_its_last_state_while_the_first_sleeps: [Kubectl, Members(2)],
}

/// How many writes are acknowledged before all members are killed.
const WRITES: usize = 300;

/// A cluster of three processes, all of them voters.
pub(crate) fn three() -> [Cluster; 3] {
    let members = machines::three([&[], &["--name", "second"], &["--name", "third"]]);
    assert_eq!(row(&members[0], 2)[1], "second");
    members
}

/// Retries a write through a member until it gets a response.
fn write_through(cluster: &Cluster, name: &str) {
    let body =
        json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": name}}).to_string();
    eventually("a write is acknowledged", || {
        match cluster.http().send(
            "POST",
            CONFIG_MAPS,
            "application/json",
            body.clone().into_bytes(),
        ) {
            // An earlier request that got no response may have been written.
            Ok(response) if matches!(response.code, 201 | 409) => Ok(()),
            other => Err(other),
        }
    });
}

fn config_maps(cluster: &Cluster) -> BTreeSet<String> {
    let list = cluster.get(CONFIG_MAPS);
    list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .map(name)
        .collect()
}

fn any_of_three_machines_serves_the_cluster_and_any_may_be_lost() {
    let mut members = three();
    members[2].apply(EXAMPLE);
    for cluster in &members {
        cluster.wait("the Deployment is ready", DEPLOYMENT, |deployment| {
            deployment["status"]["readyReplicas"] == 4
        });
    }
    let pods = members[0].get("/api/v1/namespaces/default/pods");
    let nodes: BTreeSet<String> = items(&pods)
        .iter()
        .map(|pod| pod["spec"]["nodeName"].to_string())
        .collect();
    assert_eq!(nodes.len(), 3, "every machine runs pods: {pods}");
    for pod in items(&pods) {
        for cluster in &members {
            let logs = cluster.logs(&name(pod));
            assert!(logs.contains("express-api v1 is starting"), "{logs}");
            let path = format!("/api/v1/namespaces/default/pods/{}:3000/proxy/", name(pod));
            let response = cluster.http().get(&path);
            assert!(
                response.text.contains(&name(pod)),
                "any machine reaches any pod: {response:?}"
            );
        }
    }
    for round in 0..3 {
        let lost = leader(&members, 0);
        let [one, other] = [(lost + 1) % 3, (lost + 2) % 3];
        let mut watch = Watching::begin(&members[other]);
        members[lost].signal("KILL");
        let written: Vec<String> = (0..5)
            .map(|number| format!("lost-{round}-{number}"))
            .collect();
        for name in &written {
            write_through(&members[one], name);
            assert!(
                config_maps(&members[other]).contains(name),
                "the other member sees it immediately"
            );
        }
        assert_eq!(
            watch.until(&format!("lost-{round}-4")),
            written,
            "a watch on a surviving member continues without a gap"
        );
        assert_eq!(row(&members[one], lost as u64 + 1)[2], "down");
        members[lost].start(&[]);
        assert!(
            config_maps(&members[lost]).contains(&written[4]),
            "the restarted member has caught up"
        );
        members[0].wait("the Deployment is ready", DEPLOYMENT, |deployment| {
            deployment["status"]["readyReplicas"] == 4
        });
    }
    let chosen = members[0]
        .coracle(&["kubeconfig", "--server", "third"])
        .ok();
    assert!(chosen.contains(&members[2].address()), "{chosen}");
}

pub(crate) const DEPLOYMENT: &str =
    "/apis/apps/v1/namespaces/default/deployments/express-api-deployment";

fn items(list: &Value) -> &Vec<Value> {
    list["items"].as_array().expect("a list has items")
}

/// A `kubectl get -w` of ConfigMaps, which stays on one stream for as long as its member runs.
struct Watching {
    kubectl: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Watching {
    fn begin(cluster: &Cluster) -> Self {
        let mut kubectl = cluster.kubectl_command(&["get", "configmaps", "--watch", "-o", "name"]);
        let mut kubectl = kubectl
            .stdout(Stdio::piped())
            .spawn()
            .expect("kubectl starts");
        let lines = BufReader::new(kubectl.stdout.take().expect("it is piped")).lines();
        let mut watch = Self { kubectl, lines };
        // The existing objects come first.
        watch.until("kube-root-ca.crt");
        watch
    }

    /// The received names that share the prefix of `last`, up to `last`.
    fn until(&mut self, last: &str) -> Vec<String> {
        let (beginning, _) = last.rsplit_once('-').expect("a name has a dash");
        let names = self
            .lines
            .by_ref()
            .map(|line| line.expect("the watch continues").replace("configmap/", ""));
        let mut seen = Vec::new();
        for name in names.filter(|name| name.starts_with(beginning)) {
            seen.push(name);
            if seen.last().is_some_and(|name| name == last) {
                break;
            }
        }
        seen
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        let _ = self.kubectl.kill();
        let _ = self.kubectl.wait();
    }
}

fn a_suspended_leader_is_replaced_and_follows_when_it_resumes() {
    let mut members = three();
    let stopped = leader(&members, 0);
    let [one, other] = [(stopped + 1) % 3, (stopped + 2) % 3];
    members[stopped].send_signal("STOP");
    write_through(&members[one], "meanwhile");
    let next = leader(&members, other);
    assert_ne!(next, stopped);
    members[stopped].send_signal("CONT");
    // A read through the member sees the writes made while it was stopped, because it catches up
    // before it responds.
    assert!(config_maps(&members[stopped]).contains("meanwhile"));
    eventually("it follows", || {
        let row = row(&members[one], stopped as u64 + 1);
        if row[2] == "follower" {
            Ok(())
        } else {
            Err(row)
        }
    });
    let id = (stopped + 1).to_string();
    let asked = one;
    members[asked]
        .coracle(&["members", "stop", &id, "--yes"])
        .ok();
    assert!(
        members[stopped].wait_for_exit().success(),
        "a member on another machine shuts down gracefully"
    );
    assert_eq!(row(&members[asked], stopped as u64 + 1)[2], "down");
    write_through(&members[other], "two-of-three");
    members[stopped].start(&[]);
    assert!(config_maps(&members[stopped]).contains("two-of-three"));
}

fn three_machines_killed_at_once_neither_lose_nor_invent_writes() {
    let mut members = three();
    let stop = AtomicBool::new(false);
    let number = AtomicU64::new(0);
    let answered: BTreeSet<String> = std::thread::scope(|scope| {
        let kubeconfigs = members.each_ref().map(|member| member.kubeconfig());
        let stop = &stop;
        let number = &number;
        let writers: Vec<_> = kubeconfigs
            .into_iter()
            .map(|kubeconfig| {
                scope.spawn(move || write(&Http::new(&kubeconfig, Token::Admin), number, stop))
            })
            .collect();
        let stopping = StopOnDrop(stop);
        eventually("there is load", || {
            let written = number.load(Ordering::Relaxed);
            if written > WRITES as u64 {
                Ok(())
            } else {
                Err(written)
            }
        });
        for member in &mut members {
            member.signal("KILL");
        }
        drop(stopping);
        writers
            .into_iter()
            .flat_map(|writer| writer.join().expect("a writer does not panic"))
            .collect()
    });
    assert!(
        answered.len() >= WRITES / 2,
        "{} of {number:?} writes were acknowledged",
        answered.len()
    );
    for member in &mut members {
        let program = crate::harness::program(member.directory());
        member.begin(program, &["up"]);
    }
    for member in &mut members {
        member.until_up();
    }
    for member in &members {
        let list = member.get(CONFIG_MAPS);
        let there: BTreeSet<String> = items(&list)
            .iter()
            .filter(|item| whole(item))
            .map(name)
            .collect();
        let lost: Vec<_> = answered.difference(&there).collect();
        assert!(
            lost.is_empty(),
            "of {} acknowledged writes, these were lost: {lost:?}",
            answered.len()
        );
        let asked = |name: &&String| {
            name.strip_prefix("write-")
                .and_then(|n| n.parse().ok())
                .is_some_and(|n: u64| n < number.load(Ordering::Relaxed))
        };
        let made_up: Vec<_> = there
            .iter()
            .filter(|name| name.starts_with("write-") && !asked(name))
            .collect();
        assert!(made_up.is_empty(), "no client wrote these: {made_up:?}");
    }
}

fn a_removed_member_stops_and_its_pods_are_replaced() {
    let mut members = three();
    members[0].apply(EXAMPLE);
    members[0].wait("the Deployment is ready", DEPLOYMENT, |deployment| {
        deployment["status"]["readyReplicas"] == 4
    });
    let removed = members[0].coracle(&["members", "remove", "3"]).ok();
    assert_eq!(removed, "Member 3 is removed.\n");
    assert!(!members[2].wait_for_exit().success());
    let output = members[2].output();
    assert!(
        output.contains("this member was removed from the cluster"),
        "{output}"
    );
    assert_eq!(table(&members[0]).len(), 2);
    members[1].wait(
        "its pods are gone",
        "/api/v1/namespaces/default/pods",
        |pods| {
            items(pods)
                .iter()
                .all(|pod| pod["spec"]["nodeName"] != "third")
        },
    );
    members[0].wait("they are replaced", DEPLOYMENT, |deployment| {
        deployment["status"]["readyReplicas"] == 4
    });
    let anew = members[2].coracle(&[
        "up",
        "--data-dir",
        &members[2].data_dir().to_string_lossy(),
        "--kubeconfig",
        "other-kubeconfig",
    ]);
    assert!(
        anew.fails().contains("was removed from the cluster"),
        "it does not come back"
    );
    let again = members[0].joined(&token(&members[1]), &["--name", "third"]);
    let row = row(&again, 4);
    assert_eq!(
        (row[1].as_str(), row[2].as_str()),
        ("third", "learner"),
        "an ID is never reused"
    );
}

fn a_cluster_can_shrink_to_one_member() {
    let mut members = three();
    for gone in [2, 1] {
        members[0]
            .coracle(&["members", "remove", &(gone + 1).to_string()])
            .ok();
        assert!(!members[gone].wait_for_exit().success());
        write_through(&members[0], &format!("without-{gone}"));
        assert_eq!(
            members[0].names("nodes").len(),
            gone,
            "the member did not register its Node again"
        );
    }
    assert_eq!(table(&members[0]).len(), 1);
}

fn a_voter_that_stays_silent_gives_its_vote_to_a_spare() {
    let mut members = three();
    let spare = members[0].joined(&token(&members[0]), &["--name", "fourth"]);
    assert_eq!(
        row(&members[0], 4)[2],
        "learner",
        "the fourth machine runs pods"
    );
    let settings = members[0]
        .coracle(&["settings", "--voter-silence", "5s", "--node-grace", "8s"])
        .ok();
    let settings: Vec<&str> = settings.split_whitespace().collect();
    assert_eq!(
        settings[..6],
        [
            "node-grace",
            "8s",
            "pod-toleration",
            "22s",
            "voter-silence",
            "5s"
        ]
    );
    members[2].signal("KILL");
    eventually("the spare votes", || {
        let row = row(&members[0], 4);
        if row[2] == "follower" {
            Ok(())
        } else {
            Err(row)
        }
    });
    // The three running members are voters now, so the cluster survives losing one more.
    members[1].signal("KILL");
    write_through(&members[0], "two-of-three");
    assert!(config_maps(&spare).contains("two-of-three"));
}

fn an_invalid_token_is_rejected_with_the_reason() {
    let cluster = Cluster::up();
    let other = Cluster::up();
    let join = |token: &str| {
        let address = cluster.address();
        let data = cluster.directory().join("joining");
        let arguments = [
            "join",
            &address,
            "--token",
            token,
            "--listen",
            "127.0.0.1:0",
            "--data-dir",
        ];
        let refused = cluster
            .coracle(&[&arguments[..], &[&data.to_string_lossy()]].concat())
            .fails();
        let _ = std::fs::remove_dir_all(&data);
        assert_eq!(refused.trim_end().lines().count(), 1, "one line: {refused}");
        refused
    };
    let good = token(&cluster);
    assert!(join("secret").contains("the join token is malformed"));
    assert!(
        join(&token(&other)).contains("is not the token's cluster"),
        "nothing is sent to another"
    );
    let (head, _) = good.rsplit_once('.').expect("a token has a dot");
    assert!(join(&format!("{head}.0000000000000000")).contains("it is unknown"));
    let short = cluster
        .coracle(&["token", "create", "--ttl", "1s"])
        .ok()
        .trim()
        .to_owned();
    eventually("the token expires", || {
        let list = cluster.coracle(&["token", "list"]).ok();
        if list.contains("(expired)") {
            Ok(())
        } else {
            Err(list)
        }
    });
    assert!(join(&short).contains("it expired at"));
    let once = cluster
        .coracle(&["token", "create", "--uses", "1", "--description", "for one"])
        .ok()
        .trim()
        .to_owned();
    let member = cluster.joined(&once, &[]);
    assert!(join(&once).contains("it has no uses left"));
    assert!(
        !cluster.coracle(&["token", "list"]).ok().contains(&once),
        "no secret is shown"
    );
    cluster.coracle(&["token", "revoke", &good]).ok();
    let refusal = join(&good);
    assert!(refusal.contains("it is unknown"), "{refusal}");
    let new = Advice::at(&refusal, "the join token is refused").run(&cluster);
    cluster.joined(new.ok().trim(), &["--worker", "--name", "late"]);
    drop(member);
    // A join token gives no access to data, neither as a bearer token nor through its Secret.
    let (_, credential) = good.rsplit_once("::").expect("a token has two parts");
    let asked = cluster.run(&[
        "get",
        "secrets",
        "-A",
        "--token",
        credential,
        "--kubeconfig",
        "/dev/null",
    ]);
    assert!(asked.code != Some(0), "{asked:?}");
}

fn a_machine_without_the_others_waits_for_them_and_says_so() {
    let mut members = three();
    for member in &mut members {
        member.signal("KILL");
    }
    let program = crate::harness::program(members[0].directory());
    members[0].begin(program, &["up"]);
    eventually("it reports that it is waiting", || {
        let output = members[0].output();
        if output.contains("Waiting for the other members") {
            Ok(())
        } else {
            Err(output)
        }
    });
    members[1].start(&[]);
    members[0].until_up();
    write_through(&members[0], "two-of-three");
    let stopped = members[1].signal("INT");
    assert!(stopped.success(), "{}", members[1].output());
    let refused = members[0]
        .try_create("configmap/one-of-three", json!({}))
        .status();
    assert!(
        refused.contains("no majority of the members is reachable"),
        "one member of three has no quorum: {refused}"
    );
    assert!(
        members[0].signal("INT").success(),
        "a member without a quorum can be stopped"
    );
}

fn the_second_of_two_machines_shows_its_last_state_while_the_first_sleeps() {
    let first = Cluster::up();
    // The second member gets no vote, because two voters tolerate no more failures than one.
    let second = first.joined(&token(&first), &["--name", "second"]);
    write_through(&first, "known");
    eventually("the write is on both", || {
        if config_maps(&second).contains("known") {
            Ok(())
        } else {
            Err(())
        }
    });
    first.send_signal("STOP");
    eventually("the last known state is shown and marked as stale", || {
        let ran = second.run(&["get", "configmap", "known", "--request-timeout=5s"]);
        if ran.code == Some(0) && ran.stderr.contains("last known state") {
            Ok(())
        } else {
            Err(ran)
        }
    });
    first.send_signal("CONT");
    write_through(&second, "together-again");
}

fn another_scheduler_binds_a_pod_to_a_node_that_is_no_member_and_has_no_logs() {
    let cluster = Cluster::up();
    cluster.apply("apiVersion: v1\nkind: Node\nmetadata: {name: far}");
    cluster.kubectl(r#"run p --image=i --overrides={"spec":{"schedulerName":"other"}}"#);
    cluster
        .kubectl(r#"patch pod p --subresource=status -p {"status":{"nominatedNodeName":"far"}}"#);
    let bind = |label: &str| {
        cluster.write(
            "binding.yaml",
            &format!(
                "apiVersion: v1\nkind: Binding\nmetadata: {{name: p, labels: {{a: {label}}}}}\ntarget: {{name: far}}"
            ),
        );
        cluster.run(&["create", "-f", "binding.yaml"])
    };
    assert!(bind("two words").fails().contains("metadata.labels"));
    bind("word").ok();
    assert_eq!(cluster.field("pod/p", "/status/nominatedNodeName"), "");
    assert_eq!(
        cluster.kubectl("get pods -o name --field-selector status.nominatedNodeName=far"),
        ""
    );
    cluster.kubectl(
        r#"patch pod p --subresource=status -p {"status":{"containerStatuses":[{"name":"p","state":{"running":{}}}]}}"#,
    );
    assert!(
        cluster
            .run(&["logs", "p"])
            .fails()
            .contains(r#"no running member has the logs of node "far""#)
    );
}

fn a_pod_with_an_unknown_handler_gets_a_node_that_reports_it() {
    let first = Cluster::up();
    let _second = first.joined(&token(&first), &["--name", "second"]);
    first.until_ready("nodes");
    first.create("runtimeclass/other", json!({"handler": "other"}));
    first.create_pod("p", "i", json!({"runtimeClassName": "other"}));
    eventually("its node names the handler", || {
        let events = first.events("involvedObject.name=p");
        if events.contains(r#"no runtime for "other""#) {
            Ok(())
        } else {
            Err(events)
        }
    });
}
