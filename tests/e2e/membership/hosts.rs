//! Three machines on an unreliable network. Each member has its own network namespace.

use serde_json::{Value, json};

use crate::harness::http::HttpResponse;
use crate::harness::{Advice, Cluster, Hosts, eventually};

pub(crate) mod addresses;
pub(crate) mod outages;
pub(crate) mod restarts;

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
