//! Services that get more requests than they have instances for, or whose requests hang.

use std::time::Duration;

use coracle::Cluster;
use coracle_test_targets::needs_wasm_targets;
use coracle_why::{Overview, Verdict};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::{apply_and_settle, assert_fails, builder, fetch_json, object, spec, why, workload};
use crate::support::component::{built_project, component};

/// A service for each version of WASI, with the same paths.
fn programs() -> [Vec<u8>; 2] {
    let project = "../crates/runtimes/runtime-wasm/tests/programs/wasi3";
    let wasi3 = built_project(project, &["--examples"]).join("examples/service.wasm");
    [component("visited"), std::fs::read(wasi3).unwrap()]
}

/// Runs a program as the Deployment and the Service `web`. Its memory has room for one instance.
async fn serving(program: Vec<u8>, annotations: &str) -> Cluster {
    let builder = builder().nodes(1).image("web:1", program);
    let cluster = builder.start().await.unwrap();
    let container = "image: 'web:1', resources: {limits: {memory: 4Mi}}, \
        livenessProbe: {httpGet: {path: /count, port: 8080}, periodSeconds: 3}";
    let deployment = workload("Deployment", &spec(container, ""), "").replace(
        "metadata: {labels",
        &format!("metadata: {{annotations: {{{annotations}}}, labels"),
    );
    let ports = "spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}";
    apply_and_settle(&cluster, &(deployment + &object("Service", ports))).await;
    cluster
}

/// Returns a response's status, and its body unless that is cut short.
async fn get(cluster: &Cluster, path: &str) -> (u16, Option<String>) {
    let url = format!("/api/v1/namespaces/default/services/web:80/proxy{path}");
    let request = http::Request::get(url).body(Vec::new().into()).unwrap();
    let response = cluster.client().send(request).await.unwrap();
    let status = response.status().as_u16();
    let body = response.into_body().collect_bytes().await.ok();
    (
        status,
        body.map(|body| String::from_utf8_lossy(&body).into_owned()),
    )
}

async fn unhealthy_pods(cluster: &Cluster) -> Vec<String> {
    let status: Overview = fetch_json(cluster, None, "status").await.unwrap();
    let unhealthy = status.pods.unwrap().unhealthy;
    unhealthy.into_iter().map(|pod| pod.cause).collect()
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_service_that_queues_and_then_sheds_says_so_and_is_not_restarted() {
    for program in programs() {
        let cluster = serving(program, "coracle.dev/instances: fresh").await;
        let visitors = join_all([(); 3].map(|()| get(&cluster, "/sleep?60")));
        let observer = async {
            sleep(Duration::from_secs(10)).await;
            let queues = "Requests to container c wait for a free instance.";
            let found = why(&cluster, "deployment").await;
            assert_eq!((found.verdict, &*found.cause), (Verdict::Waiting, queues));
            assert_eq!(unhealthy_pods(&cluster).await, [queues]);

            sleep(Duration::from_secs(25)).await;
            let sheds =
                "Container c refuses requests with 503, because it has no capacity for them.";
            for kind in ["service", "deployment"] {
                assert_fails(&why(&cluster, kind).await, sheds);
            }
            assert_eq!(unhealthy_pods(&cluster).await, [sheds]);
        };
        let (responses, ()) = tokio::join!(visitors, observer);

        let mut statuses: Vec<u16> = responses.iter().map(|response| response.0).collect();
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 503, 503]);
        assert_eq!(why(&cluster, "service").await.verdict, Verdict::Healthy);
        cluster.shutdown().await.unwrap();
    }
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_request_without_progress_ends_at_its_deadline_and_a_stream_goes_on() {
    for program in programs() {
        let annotations = "coracle.dev/instances: fresh, coracle.dev/handler-timeout: 4500ms";
        let cluster = serving(program, annotations).await;

        let began = Instant::now();
        assert_eq!(get(&cluster, "/sleep?3600").await.0, 504);
        assert_eq!(began.elapsed().as_secs(), 4);
        // This takes ten seconds, and the next stream stalls in its fifth pause.
        assert_eq!(get(&cluster, "/drip?4").await, (200, Some("....".into())));
        assert_eq!(get(&cluster, "/drip?5").await, (200, None));

        let cause = "The handler of container c fails: the handler made no progress for 4.5s.";
        assert_fails(&why(&cluster, "service").await, cause);
        cluster.shutdown().await.unwrap();
    }
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_pooled_instance_is_reused_until_it_has_been_idle() {
    let builder = builder().nodes(1).image("web:1", component("visited"));
    let cluster = builder.start().await.unwrap();
    let pod = "{apiVersion: v1, kind: Pod, spec: {containers: [{name: c, image: 'web:1'}]}, \
        metadata: {name: web, labels: {app: web}, annotations: {coracle.dev/instances: pooled}}}\n";
    let ports = "spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}";
    apply_and_settle(&cluster, &(pod.to_owned() + &object("Service", ports))).await;

    for (pause, seen) in [(0, 1), (5, 2), (21, 1)] {
        sleep(Duration::from_secs(pause)).await;
        let expected = format!("request {seen} of this instance\n");
        assert_eq!(get(&cluster, "/count").await, (200, Some(expected)));
    }
    cluster.shutdown().await.unwrap();
}
