//! Services, and the pods behind them.

use std::time::Duration;

use coracle::Cluster;
use coracle_why::{Overview, Verdict, Verdicts};
use k8s_openapi::api::core::v1::Event;
use kube::api::ListParams;

use super::{
    TRAPPING, apply_and_settle, assert_fails, builder, fetch_json, object, spec, why, with_guests,
    workload,
};

/// Returns the causes in the list of verdicts, and those in the status.
async fn causes_elsewhere(cluster: &Cluster) -> [Vec<String>; 2] {
    let verdicts: Verdicts = fetch_json(cluster, None, "verdicts").await.unwrap();
    let status: Overview = fetch_json(cluster, None, "status").await.unwrap();
    let unhealthy = status
        .pods
        .unwrap()
        .unhealthy
        .into_iter()
        .chain(status.failing);
    [
        verdicts.items.into_iter().map(|it| it.cause).collect(),
        unhealthy.map(|it| it.cause).collect(),
    ]
}

#[tokio::test(start_paused = true)]
async fn a_deployment_that_has_scaled_to_zero_and_its_service_are_healthy() {
    let cluster = builder().fake_nodes(1).start().await.unwrap();
    let deployment = workload("Deployment", &spec("image: 'web:1'", ""), "replicas: 0").replace(
        "name: web",
        "name: web, annotations: {coracle.dev/scale-to-zero: 5s}",
    );
    apply_and_settle(
        &cluster,
        &(deployment
            + &object(
                "Service",
                "spec: {selector: {app: web}, ports: [{port: 80}]}",
            )),
    )
    .await;
    for kind in ["deploy", "svc"] {
        let found = why(&cluster, kind).await;
        let cause = "Deployment web has scaled to zero, and the next connection starts it.";
        assert_eq!((found.verdict, &*found.cause), (Verdict::Healthy, cause));
    }
    apply_and_settle(
        &cluster,
        &object(
            "Service",
            "spec: {selector: {app: wbe}, ports: [{port: 80}]}",
        ),
    )
    .await;
    assert_fails(
        &why(&cluster, "svc").await,
        "No pod has the labels app=wbe that the Service selects.",
    );
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_traps_leaves_few_events_and_is_not_healthy_until_it_stops_trapping() {
    let cluster = with_guests()
        .image("trapping:1", TRAPPING)
        .start()
        .await
        .unwrap();
    let service = object(
        "Service",
        "spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}",
    );
    apply_and_settle(
        &cluster,
        &(workload("Deployment", &spec("image: 'trapping:1'", ""), "") + &service),
    )
    .await;
    assert_eq!(why(&cluster, "service").await.verdict, Verdict::Healthy);

    let events = kube::Api::<Event>::default_namespaced(cluster.client());
    let failures = ListParams::default().fields("reason=HandlerFailed");
    for round in 1..=2 {
        for _ in 0..30 {
            let request = http::Request::get("/api/v1/namespaces/default/services/web:80/proxy/");
            let response = cluster
                .client()
                .send(request.body(Vec::new().into()).unwrap())
                .await
                .unwrap();
            assert_eq!(response.status(), 500);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        let counts: Vec<_> = events
            .list(&failures)
            .await
            .unwrap()
            .into_iter()
            .map(|event| event.count)
            .collect();
        assert_eq!(counts, [Some(round)]);
        let cause =
            "The handler of container c fails: wasm trap: wasm `unreachable` instruction executed.";
        for kind in ["service", "deployment"] {
            assert_fails(&why(&cluster, kind).await, cause);
        }
        // The status names only the pod, and not its ReplicaSet, Deployment and Service.
        assert_eq!(
            causes_elsewhere(&cluster).await,
            [vec![cause; 4], vec![cause]]
        );
        tokio::time::sleep(Duration::from_mins(11)).await;
        assert!(causes_elsewhere(&cluster).await.concat().is_empty());
        assert_eq!(why(&cluster, "service").await.verdict, Verdict::Healthy);
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_that_answers_with_500s_is_not_healthy_until_it_stops() {
    // A handler that returns without a response does not trap, and its clients get 500.
    let silent = String::from_utf8_lossy(TRAPPING).replace(" unreachable", "");
    let builder = with_guests().image("erring:1", silent.into_bytes());
    let cluster = builder.start().await.unwrap();
    let service = object(
        "Service",
        "spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}",
    );
    apply_and_settle(
        &cluster,
        &(workload("Deployment", &spec("image: 'erring:1'", ""), "") + &service),
    )
    .await;
    for _ in 0..3 {
        assert_eq!(why(&cluster, "service").await.verdict, Verdict::Healthy);
        let request = http::Request::get("/api/v1/namespaces/default/services/web:80/proxy/");
        let request = request.body(Vec::new().into()).unwrap();
        assert_eq!(cluster.client().send(request).await.unwrap().status(), 500);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    for kind in ["service", "deployment"] {
        let cause = "Container c fails its requests: 3 of 3 recent responses were server errors, most recently 500.";
        assert_fails(&why(&cluster, kind).await, cause);
    }
    tokio::time::sleep(Duration::from_mins(11)).await;
    assert_eq!(why(&cluster, "service").await.verdict, Verdict::Healthy);
}

#[tokio::test(start_paused = true)]
async fn the_ingress_reports_the_errors_of_any_backend_until_a_rollout_replaces_it() {
    let cluster = builder().fake_nodes(1).start().await.unwrap();
    let deployment = |image: &str| workload("Deployment", &spec(image, ""), "");
    let service = object(
        "Service",
        "spec: {selector: {app: web}, ports: [{port: 80}]}",
    );
    apply_and_settle(&cluster, &(deployment("image: 'web:1'") + &service)).await;
    // A cluster under virtual time has no Ingress, so the test writes the Event.
    let report = object(
        "Event",
        "reason: ServerErrors, type: Warning, message: many failed, \
         lastTimestamp: '2026-01-01T00:00:20Z', \
         involvedObject: {kind: Service, namespace: default, name: web}",
    );
    apply_and_settle(&cluster, &report).await;
    let cause = "Service web fails its requests through the Ingress: many failed.";
    for kind in ["service", "deployment"] {
        assert_fails(&why(&cluster, kind).await, cause);
    }
    assert_eq!(
        causes_elsewhere(&cluster).await,
        [vec![cause; 3], vec![cause; 2]]
    );
    apply_and_settle(&cluster, &deployment("image: 'web:2'")).await;
    assert_eq!(why(&cluster, "service").await.verdict, Verdict::Healthy);
}

#[tokio::test(start_paused = true)]
async fn a_service_with_a_wrong_selector_or_port_says_so() {
    let cluster = builder().fake_nodes(1).start().await.unwrap();
    apply_and_settle(
        &cluster,
        &workload(
            "ReplicaSet",
            &spec("image: 'web:1', ports: [{containerPort: 3000}]", ""),
            "",
        ),
    )
    .await;
    let service = async |app: &str, port: u16| {
        apply_and_settle(
            &cluster,
            &object(
                "Service",
                &format!(
                    "spec: {{selector: {{app: {app}}}, ports: [{{port: 80, targetPort: {port}}}]}}"
                ),
            ),
        )
        .await;
        why(&cluster, "svc").await
    };
    assert_fails(
        &service("wbe", 3000).await,
        "No pod has the labels app=wbe that the Service selects.",
    );
    assert_fails(
        &service("web", 80).await,
        "The Service sends to port 80, but its pods declare 3000.",
    );
    assert_eq!(
        service("web", 3000).await.cause,
        "The Service routes to 1 ready pod."
    );
}
