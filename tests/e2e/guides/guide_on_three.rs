//! The beginner's guide on three machines, from the first `kubectl apply` to the loss of a machine,
//! with both WebAssembly and containers.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::harness::{
    Client, Cluster, Connections, Load, PASSWORD, Registry, RuntimeKind, USER, count_responses,
    eventually,
};
use crate::membership::kill_loop::name;
use crate::tests;

tests! {
    the_guide_works_with_wasm: [Kubectl, Registry, Members(3), Busy],
    the_guide_works_with_containers: [Kubectl, Registry, Docker, Members(3), Busy],
}

const DEPLOYMENT: &str = include_str!("../../../examples/web/deployment.yaml");
const CONFIG: &str = include_str!("../../../examples/web/configmap.yaml");
const PODS: &str = "/api/v1/namespaces/default/pods";
const NODE_PORT: u16 = 30_984;
/// The number of requests used to show that the replicas share the load.
const REQUESTS: usize = 10_000;

fn the_guide_works_with_wasm() {
    walk(&RuntimeKind::Wasm);
}

fn the_guide_works_with_containers() {
    walk(&RuntimeKind::containers());
}

fn walk(runs: &RuntimeKind) {
    let registry = Registry::private();
    let mut walk = Walk {
        runs,
        // By default, a lost machine's pods that have stand-ins are evicted after half a minute.
        machines: runs.machines(&["--pod-toleration", "1s"]),
    };
    walk.four_replicas_are_spread_over_the_machines();
    walk.the_service_balances_the_requests();
    walk.a_deleted_replica_is_replaced();
    walk.a_crashed_replica_restarts();
    walk.a_replica_over_its_memory_limit_is_killed_and_restarted();
    walk.an_update_under_load_drops_nothing();
    walk.a_private_image_is_denied_until_its_secret_is_there(&registry);
    walk.a_wrong_password_loops_and_the_right_one_heals();
    walk.the_pods_of_a_lost_machine_move_to_the_others();
}

struct Walk<'a> {
    runs: &'a RuntimeKind,
    machines: [Cluster; 3],
}

impl Walk<'_> {
    /// Returns the machine that the test talks to.
    fn cluster(&self) -> &Cluster {
        &self.machines[0]
    }

    fn kubectl(&self, arguments: &str) -> String {
        self.cluster().kubectl(arguments)
    }

    fn rolled_out(&self) {
        self.kubectl("rollout status deployment express-api-deployment --timeout=60s");
    }

    /// Runs `kubectl rollout restart`, which records the current second and fails if it is run
    /// twice within one.
    #[track_caller]
    fn restart(&self) {
        eventually("kubectl restarts the Deployment", || {
            let ran =
                self.cluster()
                    .run(&["rollout", "restart", "deployment", "express-api-deployment"]);
            if ran.code != Some(0) && ran.stderr.contains("within the past second") {
                Err(ran)
            } else {
                Ok(ran)
            }
        })
        .ok();
    }

    /// Returns the pods that are not terminating.
    fn pods(&self) -> Vec<Value> {
        let list = self.cluster().get(PODS);
        let pods = list["items"].as_array().expect("a list has items").iter();
        pods.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null())
            .cloned()
            .collect()
    }

    /// Waits until there are four replicas that are all ready and satisfy `holds`.
    #[track_caller]
    fn four_ready(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Vec<Value> {
        eventually(what, || {
            let pods = self.pods();
            let is_good = |pod: &Value| is_ready(pod) && holds(pod);
            if pods.len() == 4 && pods.iter().all(is_good) {
                Ok(pods)
            } else {
                Err(pods)
            }
        })
    }

    /// Waits until a pod's container waits for this reason.
    #[track_caller]
    fn waiting(&self, reason: &str) -> String {
        eventually(&format!("a pod waits: {reason}"), || {
            let pods = self.pods();
            let waits = pods
                .iter()
                .find(|pod| container(pod)["state"]["waiting"]["reason"] == reason);
            waits.map(name).ok_or(pods)
        })
    }

    /// Returns the service's address on each machine.
    fn addresses(&self) -> [String; 3] {
        self.machines
            .each_ref()
            .map(|machine| format!("{}:{NODE_PORT}", machine.ip()))
    }

    fn four_replicas_are_spread_over_the_machines(&self) {
        let deployment = DEPLOYMENT.replace("coracle.dev/examples/web:v1", &self.runs.image("v1"));
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "express-api"}, "spec": {
            "type": "NodePort", "selector": {"app": "express-api"},
            "ports": [{"port": 80, "targetPort": 3000, "nodePort": NODE_PORT}]}});
        self.cluster()
            .kubectl_apply(&format!("{CONFIG}\n---\n{deployment}\n---\n{service}"));
        self.rolled_out();
        let pods = self.four_ready("four copies run", |_| true);
        let nodes: BTreeSet<&str> = pods
            .iter()
            .filter_map(|pod| pod["spec"]["nodeName"].as_str())
            .collect();
        assert_eq!(
            nodes,
            (0..3).map(|machine| self.runs.node(machine)).collect(),
            "every machine runs some of the pods"
        );
    }

    fn the_service_balances_the_requests(&self) {
        let pods: BTreeSet<String> = self.pods().iter().map(name).collect();
        // Two clients for each machine's node port.
        let addresses: Vec<String> = self.addresses().into_iter().cycle().take(6).collect();
        let counts = count_responses(&addresses, REQUESTS);
        assert_eq!(
            counts.keys().cloned().collect::<BTreeSet<_>>(),
            pods,
            "all of them answer"
        );
        let mean = REQUESTS / pods.len();
        for (pod, count) in &counts {
            assert!(
                count.abs_diff(mean) <= mean / 10,
                "{pod} has too many or too few: {counts:?}"
            );
        }
    }

    fn a_deleted_replica_is_replaced(&self) {
        let deleted = name(&self.pods()[0]);
        self.kubectl(&format!("delete pod {deleted} --wait=false"));
        self.four_ready("four copies run without the deleted one", |pod| {
            name(pod) != deleted
        });
    }

    /// Kills a container's process behind Kubernetes' back. A WebAssembly guest has no process, so
    /// there the instance of a request dies instead.
    fn a_crashed_replica_restarts(&self) {
        let pod = self.pods().remove(0);
        let died = name(&pod);
        if let RuntimeKind::Containers(containers) = self.runs {
            let dockers = &containers.machines;
            let label = format!("coracle.dev/pod={died}");
            let found = dockers.iter().flat_map(|docker| docker.containers(&label));
            let is_it = |id: &String| {
                dockers[0]
                    .inspect(id, "{{.Name}}")
                    .contains("_express-api-container_")
            };
            let id = found.into_iter().find(is_it).expect("it runs");
            dockers[0].run(&["kill", &id]).ok();
            self.four_ready("the killed copy runs again", |pod| {
                name(pod) != died || restarts(pod) == 1
            });
        } else {
            let response = self
                .cluster()
                .http()
                .get(&format!("{PODS}/{died}:3000/proxy/crash"));
            assert_eq!(response.code, 500, "{response:?}");
            self.four_ready("four copies run as before", |pod| restarts(pod) == 0);
        }
    }

    fn a_replica_over_its_memory_limit_is_killed_and_restarted(&self) {
        let pod = self.pods().remove(1);
        let greedy = name(&pod);
        let before = restarts(&pod);
        let response = self
            .cluster()
            .http()
            .get(&format!("{PODS}/{greedy}:3000/proxy/memory/400"));
        assert_eq!(
            response.code, 200,
            "this amount is within the limit: {response:?}"
        );
        // Use kubectl, which sends the request once. Other clients retry when there is no response,
        // and would kill it again.
        self.cluster()
            .run(&[
                "get",
                "--raw",
                &format!("{PODS}/{greedy}:3000/proxy/memory/600"),
            ])
            .fails();
        let pods = self.four_ready("the killed copy runs again", |pod| {
            name(pod) != greedy || restarts(pod) > before
        });
        let again = pods
            .iter()
            .find(|pod| name(pod) == greedy)
            .expect("it is one of the four");
        let end = &container(again)["lastState"]["terminated"];
        assert_eq!(
            (&end["reason"], &end["exitCode"]),
            (&json!("OOMKilled"), &json!(137)),
            "{again}"
        );
    }

    fn an_update_under_load_drops_nothing(&self) {
        let kept = if matches!(self.runs, RuntimeKind::Wasm) {
            Connections::KeptAlive
        } else {
            Connections::Reconnecting
        };
        let clients = self.addresses().into_iter().flat_map(|address| {
            let client = |connections| Client {
                address: address.clone(),
                path: "/",
                connections,
            };
            [client(Connections::OnePerRequest), client(kept)]
        });
        let load = Load::begin(clients);
        self.set_image(&self.runs.image("v2"));
        self.rolled_out();
        for answers in load.end(" v2, ") {
            assert!(answers.failures.is_empty(), "{answers:?}");
            assert!(
                answers.first.contains(" v1, ") && answers.last.contains(" v2, "),
                "{answers:?}"
            );
        }
    }

    fn set_image(&self, image: &str) {
        self.kubectl(&format!(
            "set image deployment/express-api-deployment express-api-container={image}"
        ));
    }

    fn a_private_image_is_denied_until_its_secret_is_there(&self, registry: &Registry) {
        let image = self.runs.push(registry, "express-api:v2.1.1");
        self.set_image(&image);
        let pod = self.waiting("ImagePullBackOff");
        let described = self.kubectl(&format!("describe pod {pod}"));
        let (_, events) = described.split_once("Events:").expect("there are some");
        assert!(
            events.contains(&format!("Failed to pull image \"{image}\"")),
            "{events}"
        );
        assert!(events.contains("pull access denied"), "{events}");
        let ready = self.pods().iter().filter(|pod| is_ready(pod)).count();
        assert!(
            ready >= 3,
            "the old version keeps serving: {ready} are ready"
        );
        self.kubectl(&format!(
            "create secret docker-registry registry --docker-server={} --docker-username={USER} --docker-password={PASSWORD}",
            registry.host
        ));
        let secrets = json!({"imagePullSecrets": [{"name": "registry"}]}).to_string();
        self.cluster()
            .run(&["patch", "serviceaccount", "default", "-p", &secrets])
            .ok();
        // Pods keep the Secrets that their ServiceAccount had when they were created.
        let denied = self
            .pods()
            .iter()
            .filter(|pod| !is_ready(pod))
            .map(name)
            .collect::<Vec<_>>()
            .join(" ");
        self.kubectl(&format!("delete pod {denied} --wait=false"));
        self.rolled_out();
        self.four_ready("the new version runs", |pod| {
            container(pod)["image"] == image.as_str()
        });
    }

    fn a_wrong_password_loops_and_the_right_one_heals(&self) {
        self.cluster()
            .kubectl_apply(&CONFIG.replace("correct-horse", "wrong-horse"));
        self.restart();
        let pod = self.waiting("CrashLoopBackOff");
        let printed = self.kubectl(&format!("logs {pod} --previous"));
        let message = "DatabaseConnectionError: db.example.internal: password authentication failed for user \"express\"";
        assert!(printed.contains(message), "{printed}");
        self.cluster().kubectl_apply(CONFIG);
        self.restart();
        self.rolled_out();
        self.four_ready("four stable copies run", |pod| restarts(pod) == 0);
    }

    fn the_pods_of_a_lost_machine_move_to_the_others(&mut self) {
        self.cluster()
            .coracle(&["settings", "--node-grace", "4s"])
            .ok();
        let lost = self.runs.node(2).to_owned();
        assert!(
            self.pods()
                .iter()
                .any(|pod| pod["spec"]["nodeName"] == lost.as_str()),
            "it runs some"
        );
        self.runs.lose(&mut self.machines, 2);
        let pods = self.four_ready("four copies run on the others", |pod| {
            pod["spec"]["nodeName"] != lost.as_str()
        });
        let counts = count_responses(&self.addresses()[..2], 200);
        assert_eq!(
            counts.keys().cloned().collect::<BTreeSet<_>>(),
            pods.iter().map(name).collect()
        );
    }
}

fn container(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]
}

fn restarts(pod: &Value) -> u64 {
    container(pod)["restartCount"].as_u64().unwrap_or_default()
}

fn is_ready(pod: &Value) -> bool {
    container(pod)["ready"] == true
}
