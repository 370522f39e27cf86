//! The objects of a manifest that are in flight together.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use coracle::{ApplyOptions, ApplyOutcome, Cluster, ClusterClock, Manifest};
use coracle_api::UserInfo;
use coracle_api::resources::{CONFIG_MAPS, INGRESSES};
use coracle_manifest::report::Report;
use coracle_manifest::run::{Run, Verb};
use http::{Method, StatusCode};
use serde_json::{Value, json};

use super::Internals as _;

#[derive(Default)]
struct Counts {
    reads: usize,
    writes: usize,
    in_flight: usize,
    in_flight_max: usize,
}

/// Which request gets a 503.
#[derive(Clone, Copy)]
enum Outage {
    None,
    DryRunOf(&'static str),
    WriteOf(&'static str),
}

async fn cluster() -> Cluster {
    let builder = Cluster::builder().clock(ClusterClock::Virtual).members(3);
    builder.nodes(0).seed(1).start().await.unwrap()
}

/// Applies objects. Of the writes that are in flight together, the later ones arrive first.
async fn apply(cluster: &Cluster, objects: &[Value], outage: Outage) -> (Report, Counts) {
    let counts = Arc::new(Mutex::new(Counts::default()));
    let shared = Arc::clone(&counts);
    let observe = move |request: http::Request<Body>, next: Next| {
        observe(Arc::clone(&shared), outage, request, next)
    };
    let mut caller = coracle_server::http::caller(&cluster.server(), UserInfo::admin("admin"));
    caller.router = caller.router.layer(from_fn(observe));
    let run = Run {
        caller: &caller,
        verb: Verb::Apply,
        options: &ApplyOptions::new(),
        keeps_objects: false,
        progress: None,
    };
    let manifest = Manifest::from_objects(objects).unwrap();
    let report = Box::pin(run.report(&manifest)).await.unwrap();
    (report, std::mem::take(&mut counts.lock().unwrap()))
}

async fn observe(
    counts: Arc<Mutex<Counts>>,
    outage: Outage,
    request: http::Request<Body>,
    next: Next,
) -> Response {
    if request.method() == Method::GET {
        counts.lock().unwrap().reads += 1;
        return next.run(request).await;
    }
    let is_dry_run = request.uri().query().unwrap().contains("dryRun");
    let name = request.uri().path().rsplit('/').next().unwrap();
    let fails = match outage {
        Outage::None => false,
        Outage::DryRunOf(failing) => is_dry_run && name == failing,
        Outage::WriteOf(failing) => !is_dry_run && name == failing,
    };
    if fails {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    if is_dry_run {
        return next.run(request).await;
    }
    let position = {
        let mut counts = counts.lock().unwrap();
        counts.writes += 1;
        counts.in_flight += 1;
        counts.in_flight_max = counts.in_flight_max.max(counts.in_flight);
        counts.in_flight as u64
    };
    // The clock is virtual, so this only sets the order.
    tokio::time::sleep(Duration::from_millis(200 - 5 * position)).await;
    let response = next.run(request).await;
    counts.lock().unwrap().in_flight -= 1;
    response
}

fn map(name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"value": value}})
}

fn maps(count: usize) -> Vec<Value> {
    (0..count).map(|it| map(&format!("m{it}"), "")).collect()
}

/// The outcomes in the order of the report, each with the number of its repetitions.
fn outcomes(report: &Report) -> Vec<(ApplyOutcome, usize)> {
    let runs = report.objects.chunk_by(|a, b| a.outcome == b.outcome);
    runs.map(|run| (run[0].outcome, run.len())).collect()
}

fn stored_maps(cluster: &Cluster) -> BTreeMap<String, Value> {
    let view = cluster.server().replica.view();
    let maps = view.list(&CONFIG_MAPS, Some("default"));
    maps.filter(|map| map.key().name.starts_with('m'))
        .map(|map| (map.key().name.to_string(), map.value(None)["data"].take()))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn independent_objects_are_written_together_and_reported_in_order() {
    let cluster = cluster().await;
    let (report, counts) = apply(&cluster, &maps(100), Outage::None).await;
    assert_eq!(outcomes(&report), [(ApplyOutcome::Created, 100)]);
    assert!(report.objects.iter().map(|it| it.index).eq(0..100));
    assert_eq!((counts.writes, counts.in_flight_max), (100, 32));
    // Each pass reads only its first object, because the others are known to be new.
    assert_eq!(counts.reads, 2);

    let mut changed = maps(101);
    changed[40] = map("m40", "new");
    let (report, _) = apply(&cluster, &changed, Outage::None).await;
    let expected = [
        (ApplyOutcome::Unchanged, 40),
        (ApplyOutcome::Configured, 1),
        (ApplyOutcome::Unchanged, 59),
        (ApplyOutcome::Created, 1),
    ];
    assert_eq!(outcomes(&report), expected);
}

#[tokio::test(start_paused = true)]
async fn the_last_version_of_an_object_is_stored() {
    let cluster = cluster().await;
    let objects = [maps(5), vec![map("m3", "last")]].concat();
    let (report, _) = apply(&cluster, &objects, Outage::None).await;
    let expected = [(ApplyOutcome::Created, 5), (ApplyOutcome::Configured, 1)];
    assert_eq!(outcomes(&report), expected);
    assert_eq!(stored_maps(&cluster)["m3"]["value"], "last");
}

#[tokio::test(start_paused = true)]
async fn the_earlier_objects_get_a_quota_of_the_same_file() {
    let cluster = cluster().await;
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": {"secrets": "3"}}});
    let secret =
        |it| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": format!("s{it}")}});
    let objects: Vec<Value> = [quota].into_iter().chain((0..8).map(secret)).collect();
    let (report, counts) = apply(&cluster, &objects, Outage::None).await;
    let expected = [(ApplyOutcome::Created, 4), (ApplyOutcome::Refused, 5)];
    assert_eq!(outcomes(&report), expected);
    assert_eq!(counts.in_flight_max, 1);
}

#[tokio::test(start_paused = true)]
async fn the_earlier_ingress_gets_a_host() {
    let cluster = cluster().await;
    let ingress = |namespace: &str, host: &str| {
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": host, "namespace": namespace},
            "spec": {"ingressClassName": "ours", "rules": [{"host": host}]},
        })
    };
    let objects = [
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "other"}}),
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "ours"}, "spec": {"controller": coracle_api::ingress::CONTROLLER}}),
        ingress("default", "a.example"),
        ingress("other", "b.example"),
        ingress("default", "c.example"),
        ingress("other", "c.example"),
    ];
    let (report, counts) = apply(&cluster, &objects, Outage::None).await;
    let expected = [(ApplyOutcome::Created, 5), (ApplyOutcome::Refused, 1)];
    assert_eq!(outcomes(&report), expected);
    assert_eq!(counts.in_flight_max, 3);
}

#[tokio::test(start_paused = true)]
async fn the_check_reports_only_its_first_mistakes() {
    let cluster = cluster().await;
    let mut objects = maps(50);
    for object in &mut objects[1..] {
        object["unknown"] = true.into();
    }
    let (report, counts) = apply(&cluster, &objects, Outage::None).await;
    let expected = [
        (ApplyOutcome::Skipped, 1),
        (ApplyOutcome::Refused, 20),
        (ApplyOutcome::Skipped, 29),
    ];
    assert_eq!(outcomes(&report), expected);
    assert_eq!(counts.writes, 0);
}

#[tokio::test(start_paused = true)]
async fn an_outage_ends_the_writes_after_those_in_flight_and_the_report_names_them() {
    let cluster = cluster().await;
    let (report, counts) = apply(&cluster, &maps(50), Outage::DryRunOf("m5")).await;
    assert_eq!((report.code, counts.writes), (503, 0));

    let (report, _) = apply(&cluster, &maps(50), Outage::WriteOf("m5")).await;
    let expected = [
        (ApplyOutcome::Created, 5),
        (ApplyOutcome::Refused, 1),
        (ApplyOutcome::Created, 27),
        (ApplyOutcome::Skipped, 17),
    ];
    assert_eq!(outcomes(&report), expected);
    assert_eq!(stored_maps(&cluster).len(), 32);
}

#[tokio::test]
async fn each_of_many_ingresses_gets_its_address_also_after_a_later_change() {
    let address = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    let builder = Cluster::builder().ingress_http(address);
    let cluster = builder.start().await.unwrap();
    let observer = coracle_server::http::observer(&cluster.server());
    let ingress = |number: usize| {
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": format!("i{number}")},
            "spec": {"rules": [{"host": format!("h{number}.example")}]},
        })
    };
    for numbers in [0..100, 100..101] {
        let count = numbers.end;
        let manifest = Manifest::from_objects(numbers.map(ingress)).unwrap();
        cluster.apply(manifest).await.unwrap();
        let published = observer.until(Duration::from_mins(1), |view| {
            let all = view.list(&INGRESSES, None).map(|it| it.value(None));
            let published = all.filter(|it| it["status"]["loadBalancer"]["ingress"].is_array());
            (published.count() == count).then_some(())
        });
        published.await.unwrap();
    }
    cluster.shutdown().await.unwrap();
}
