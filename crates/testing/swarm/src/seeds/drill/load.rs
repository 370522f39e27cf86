//! The load and the faults of a drill: workloads with Secrets, clients, and workers that are cut
//! off or taken over.

use std::time::Duration;

use coracle_api::resources::PODS;
use coracle_api::{Method, Request, UserInfo};
use serde_json::json;

use crate::seeds::Run;
use crate::{MemberId, Outcome};

/// The DaemonSet gives every worker a pod. The other pods come and go, and a worker may have their
/// Secrets only while it runs them. No pod has a claim, because its volume would be lost with its
/// machine.
const WORKLOADS: &str = r#"
    secret/web data.token=d2Vi
    secret/db data.password=ZGI=
    secret/unused data.password=bm9ib2R5
    daemonset/agent terminationGracePeriodSeconds=1
    deployment/front replicas=2 terminationGracePeriodSeconds=1 spec.template.spec.containers=[{"name":"c","image":"v1","envFrom":[{"secretRef":{"name":"web"}}]}]
    statefulset/store replicas=3 terminationGracePeriodSeconds=1 spec.template.spec.containers=[{"name":"c","image":"v1","envFrom":[{"secretRef":{"name":"db"}}]}]"#;
const MERGE_PATCH: &str = "application/merge-patch+json";

impl Run<'_> {
    pub(super) fn create_drill_workloads(&mut self) {
        self.c.apply(WORKLOADS);
    }

    /// Scales or rolls a workload through any member.
    pub(super) fn change_drill_workload(&mut self) {
        let members = self.c.member_ids();
        let via = self.pick(&members);
        let object = self.pick(&["deployment/front", "statefulset/store"]);
        let change = self.pick(&[
            "replicas=1",
            "replicas=2",
            "replicas=4",
            "image=v1",
            "image=v2",
        ]);
        self.c.apply_via(via, &format!("{object} {change}"));
    }

    /// Writes a value that every member has on its disk, so that no disaster may lose it.
    pub(super) fn write_marker(&mut self) -> u64 {
        self.value += 1;
        self.c
            .apply(&format!("configmap/marker data.value={}", self.value));
        self.c.run_until_members_agree();
        self.value
    }

    /// Gives every register a known value, because a new history starts without one.
    pub(super) fn overwrite_registers(&mut self, via: MemberId) {
        for register in 0..self.plan.registers {
            self.value += 1;
            let ticket = self.c.via(via).put(&format!("r{register}"), self.value);
            let outcome = self.c.wait(ticket);
            assert!(
                matches!(outcome, Outcome::Acknowledged(_)),
                "a new incarnation takes no write: {outcome:?}"
            );
        }
    }

    /// Lets clients and users work for a while, at least a quarter of `most`, while faults strike.
    pub(super) fn run_under_faults(&mut self, most: Duration) {
        let until = self.c.elapsed() + self.up_to(most).max(most / 4);
        self.c.set_network(self.plan.network_conditions);
        while self.c.elapsed() < until {
            match self.rng.below(12) {
                0 | 1 => self.inject(),
                2 => self.change_drill_workload(),
                3 => self.disrupt_a_worker(),
                _ => self.operate(),
            }
            self.run_up_to(Duration::from_millis(500));
        }
    }

    fn disrupt_a_worker(&mut self) {
        let workers = self.c.worker_ids();
        if workers.is_empty() {
            return;
        }
        let worker = self.pick(&workers);
        if self.rng.below(3) > 0 {
            let attacks = self.attacks_of(&self.c.node_of(worker));
            let attack = self.pick(&attacks);
            self.c.attack_from(worker, attack);
        } else if let Some(member) = self.c.upstream_of(worker) {
            self.c.cut_machines(worker, member);
        }
    }

    /// Writes with which a stolen worker would reach beyond its own pods.
    fn attacks_of(&mut self, node: &str) -> Vec<Request> {
        let request = |method, path: &str| Request::new(method, path, UserInfo::node(node));
        let patch = |path: &str| request(Method::Patch, path).content_type(MERGE_PATCH);
        let other_node = self.c.node_of(self.c.member_ids()[0]);
        let namespace = "/api/v1/namespaces/default";
        let thief = json!({
            "kind": "Pod", "apiVersion": "v1", "metadata": {"generateName": "thief-"},
            "spec": {"nodeName": node, "containers": [
                {"name": "c", "image": "v1", "envFrom": [{"secretRef": {"name": "unused"}}]},
            ]},
        });
        let mut attacks = vec![
            request(Method::Post, &format!("{namespace}/pods")).json(thief),
            request(Method::Get, &format!("{namespace}/secrets/unused")).json(json!({})),
            patch(&format!("{namespace}/secrets/db")).json(json!({"data": {"password": "eA=="}})),
            patch(&format!("/api/v1/nodes/{node}"))
                .json(json!({"metadata": {"labels": {"trusted": "yes"}}})),
            patch(&format!("/api/v1/nodes/{other_node}/status"))
                .json(json!({"status": {"capacity": {"pods": "0"}}})),
            patch("/apis/apps/v1/namespaces/default/deployments/front")
                .json(json!({"spec": {"replicas": 0}})),
        ];
        // A bound pod never changes its node, so these stay forbidden however late they arrive.
        let mut pods = self.c.view().list(&PODS, Some("default"));
        if let Some(pod) = pods.find(|pod| pod.attribute("spec.nodeName") == other_node) {
            let path = format!("{namespace}/pods/{}", pod.key().name);
            let uid = &pod.metadata().uid;
            attacks.extend([
                request(Method::Delete, &path).json(json!({"preconditions": {"uid": uid}})),
                patch(&format!("{path}/status"))
                    .json(json!({"metadata": {"uid": uid}, "status": {"phase": "Failed"}})),
            ]);
        }
        attacks
    }
}
