//! Machines that change their addresses, or are behind NAT or a firewall.

use super::Machines;
use crate::harness::{Advice, Cluster, Hosts, eventually};
use crate::tests;

tests! {
    machines_that_move_to_another_network_find_each_other: [Namespaces, Members(3)],
    a_machine_that_gets_another_address_is_found_again: [Namespaces, Members(3)],
    machines_that_find_no_peer_can_be_given_an_address: [Namespaces, Members(3)],
    workers_behind_firewalls_reach_each_other_and_start_alone: [Namespaces, Program("nft"), Program("curl"), Members(3)],
    machines_behind_nat_and_a_firewall_are_full_members: [Namespaces, Program("nft"), Program("curl"), Members(3)],
    a_machine_joins_at_a_forwarded_port_and_remembers_it: [Namespaces, Program("nft"), Members(2)],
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
