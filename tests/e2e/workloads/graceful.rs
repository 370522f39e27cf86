//! Planned changes lose no requests on any route to the Service, whether an update, a scale-down,
//! or draining and stopping a machine. A machine that dies loses only its requests in flight.

use serde_json::{Value, json};

use crate::harness::machines::leader;
use crate::harness::{Client, Cluster, Connections, Load, Responses, RuntimeKind, eventually};
use crate::tests;

tests! {
    planned_disruptions_lose_no_request_with_wasm: [Kubectl, Members(3), Busy],
    planned_disruptions_lose_no_request_with_containers: [Kubectl, Docker, Members(3), Busy],
    a_machine_failure_loses_only_its_own_requests_with_wasm: [Members(3), Busy],
    a_machine_failure_loses_only_its_own_requests_with_containers: [Docker, Members(3), Busy],
}

const DEPLOYMENT: &str = include_str!("../../../examples/web/deployment.yaml");
const CONFIG: &str = include_str!("../../../examples/web/configmap.yaml");
/// The node ports of the application, and of the pod that calls it.
const PORTS: [u16; 2] = [30_986, 30_987];
/// How long a machine may be unresponsive.
const NODE_GRACE: &str = "4s";

fn planned_disruptions_lose_no_request_with_wasm() {
    planned_disruptions_lose_no_request(&RuntimeKind::Wasm);
}

fn planned_disruptions_lose_no_request_with_containers() {
    planned_disruptions_lose_no_request(&RuntimeKind::containers());
}

fn a_machine_failure_loses_only_its_own_requests_with_wasm() {
    a_machine_failure_loses_only_its_own_requests(&RuntimeKind::Wasm);
}

fn a_machine_failure_loses_only_its_own_requests_with_containers() {
    a_machine_failure_loses_only_its_own_requests(&RuntimeKind::containers());
}

fn planned_disruptions_lose_no_request(runs: &RuntimeKind) {
    let mut machines = runs.machines(&[]);
    deploy(runs, &machines, 0);
    let kubectl = |arguments: &str| machines[0].kubectl(arguments);
    let rolled_out = || kubectl("rollout status deployment express-api-deployment --timeout=60s");
    let all = [0, 1, 2];
    nothing_fails("an update", clients(runs, &machines, &all), || {
        let image = runs.image("v2");
        kubectl(&format!(
            "set image deployment/express-api-deployment express-api-container={image}"
        ));
        rolled_out();
    });
    kubectl("scale deployment express-api-deployment --replicas=6");
    rolled_out();
    nothing_fails("fewer copies", clients(runs, &machines, &all), || {
        kubectl("scale deployment express-api-deployment --replicas=2");
        pods_are(&machines[0], 2, "");
    });
    kubectl("scale deployment express-api-deployment --replicas=4");
    rolled_out();
    let drained = runs.node(2);
    nothing_fails("a drain", clients(runs, &machines, &all), || {
        kubectl(&format!("drain {drained} --timeout=60s"));
        rolled_out();
        pods_are(&machines[0], 4, drained);
    });
    // No client uses that machine's address any more.
    let load = Load::begin(clients(runs, &machines, &all[..2]));
    assert!(machines[2].signal("INT").success());
    none_failed("the stop of a drained machine", &load.end(""));
}

fn a_machine_failure_loses_only_its_own_requests(runs: &RuntimeKind) {
    // By default, a lost machine's pods that have stand-ins are evicted after half a minute.
    let mut machines = runs.machines(&["--pod-toleration", "1s"]);
    machines[0]
        .coracle(&["settings", "--node-grace", NODE_GRACE])
        .ok();
    // The leader is the worst machine to lose, because nothing is decided until the others have
    // elected a new one.
    let lost = leader(&machines, 0);
    let [one, other] = [(lost + 1) % 3, (lost + 2) % 3];
    deploy(runs, &machines, one);
    let load = Load::begin(clients(runs, &machines, &[one, other]));
    runs.lose(&mut machines, lost);
    pods_are(&machines[one], 4, runs.node(lost));
    for answers in load.end("") {
        assert!(
            answers.failures.len() <= 1,
            "more than the requests in flight: {answers:?}"
        );
    }
}

/// Deploys the example application with its Service. Also deploys, on the `asking` machine, a pod
/// with its own Service that calls the application by name (`/fetch?express-api`).
fn deploy(runs: &RuntimeKind, machines: &[Cluster; 3], asking: usize) {
    let cluster = &machines[asking];
    let deployment = DEPLOYMENT.replace("coracle.dev/examples/web:v1", &runs.image("v1"));
    let service = |name: &str, app: &str, node_port: u16| {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {
            "type": "NodePort", "selector": {"app": app},
            "ports": [{"port": 80, "targetPort": 3000, "nodePort": node_port}]}})
    };
    let asker = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "asker", "labels": {"app": "asker"}}, "spec": {
        "nodeSelector": {"kubernetes.io/hostname": runs.node(asking)},
        "containers": [{"name": "asker", "image": RuntimeKind::Wasm.image("v1"), "ports": [{"containerPort": 3000}],
            "envFrom": [{"configMapRef": {"name": "express-api-config"}}]}]}});
    let api_service = service("express-api", "express-api", PORTS[0]);
    let asker_service = service("asker", "asker", PORTS[1]);
    cluster.apply(
        &[
            CONFIG,
            &deployment,
            &api_service.to_string(),
            &asker_service.to_string(),
            &asker.to_string(),
        ]
        .join("\n---\n"),
    );
    cluster.until_ready("deployment/express-api-deployment");
    cluster.until_ready("pod/asker");
    // A pod is Ready a moment before every machine routes to it. Wait for a response through each
    // node port, starting with the asking machine, so that no later request is too early.
    let all = [asking, (asking + 1) % 3, (asking + 2) % 3];
    Load::begin(clients(runs, machines, &all)).end("");
}

/// Clients of the node ports of the `asked` machines, and of slow requests. The first machine also
/// calls the Service by its cluster name.
fn clients(runs: &RuntimeKind, machines: &[Cluster; 3], asked: &[usize]) -> Vec<Client> {
    let kept = if matches!(runs, RuntimeKind::Wasm) {
        Connections::KeptAlive
    } else {
        Connections::Reconnecting
    };
    let client = |machine: usize, port: u16, path: &'static str, connections: Connections| Client {
        address: format!("{}:{port}", machines[machine].ip()),
        path,
        connections,
    };
    let mut clients = vec![client(
        asked[0],
        PORTS[1],
        "/fetch?express-api",
        Connections::OnePerRequest,
    )];
    for machine in asked {
        clients.push(client(*machine, PORTS[0], "/", Connections::OnePerRequest));
        clients.push(client(*machine, PORTS[0], "/", kept));
        clients.push(client(
            *machine,
            PORTS[0],
            "/wait/200",
            Connections::OnePerRequest,
        ));
        clients.push(client(*machine, PORTS[0], "/wait/200", kept));
    }
    clients
}

#[track_caller]
fn nothing_fails(what: &str, clients: Vec<Client>, planned: impl FnOnce()) {
    let load = Load::begin(clients);
    planned();
    none_failed(what, &load.end(""));
}

#[track_caller]
fn none_failed(what: &str, answers: &[Responses]) {
    let failures: Vec<_> = answers
        .iter()
        .flat_map(|answers| &answers.failures)
        .collect();
    let answered: u64 = answers.iter().map(|answers| answers.count).sum();
    assert!(
        failures.is_empty(),
        "{what} failed {} requests, and {answered} succeeded: {failures:#?}",
        failures.len()
    );
}

/// Waits until there are `count` ready replicas, with none on this machine and none terminating on
/// another.
#[track_caller]
fn pods_are(cluster: &Cluster, count: usize, away_from: &str) {
    eventually("the pods reach the expected state", || {
        let list = cluster.get("/api/v1/namespaces/default/pods?labelSelector=app%3Dexpress-api");
        let pods = list["items"].as_array().expect("a list has items");
        // A lost machine's pods stay terminating until a user removes the machine.
        let is_left = |pod: &&Value| {
            pod["spec"]["nodeName"] != away_from || pod["metadata"]["deletionTimestamp"].is_null()
        };
        let is_good = |pod: &Value| {
            pod["status"]["containerStatuses"][0]["ready"] == true
                && pod["spec"]["nodeName"] != away_from
        };
        let left: Vec<&Value> = pods.iter().filter(is_left).collect();
        if left.len() == count && left.into_iter().all(is_good) {
            Ok(())
        } else {
            Err(list.clone())
        }
    });
}
