//! Checks that send HTTP requests, and what a report shows of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use axum::Router;
use axum::routing::{get, post};
use futures_util::future::try_join_all;
use http::StatusCode;
use tokio::time::{sleep, timeout};

use super::*;

const URL: &str = "http://db.default.pod/charges";

/// Counts each charge, and takes a while to confirm it.
async fn payments(context: Context) -> std::io::Result<()> {
    let charges = Arc::new(AtomicU32::new(0));
    let seen = Arc::clone(&charges);
    let count = async move || seen.load(Ordering::Relaxed).to_string();
    let charge = async move |_order: String| {
        charges.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(100)).await;
        "charged"
    };
    let router = Router::new()
        .route("/charges", post(charge).get(count))
        .route("/broken", get(async || StatusCode::BAD_GATEWAY))
        .route("/slow", get(std::future::pending::<()>))
        .route("/panics", get(async || assert_eq!("paid", "open")))
        .route("/binary", get(async || vec![0xff_u8]));
    context.serve(80, router).await
}

fn simulation() -> Simulation {
    let cluster = Cluster::builder().members(1).function("db", payments);
    Simulation::new(cluster, DATABASE)
}

async fn charge_each_order_once(cluster: &Cluster) -> CheckResult {
    let client = cluster.retrying_client();
    for round in 0..5 {
        try_join_all(["a", "b"].map(|user| client.post(URL, format!("{user}{round}")))).await?;
    }
    // These push the charges out of the end of the timeline.
    for _ in 0..10 {
        client.get(URL).await?;
    }
    assert_eq!(client.get(URL).await?.body(), "10");
    Ok(())
}

#[test]
fn a_lost_response_reveals_a_double_charge_whose_report_has_both_requests_and_replays() {
    let simulation = || {
        let simulation = simulation().faults([FaultKind::Reset]);
        simulation.check_during("charges", charge_each_order_once)
    };
    let found = finding(simulation());
    assert_eq!(found.plan().faults().len(), 1, "{found}");
    let report = found.to_string();
    assert!(report.contains(concat!("\n  at ", file!())), "{report}");
    let is_repeated = |rest: &str| {
        let order = rest.split('"').next().unwrap();
        let request = format!("POST /charges \"{order}\" from the host");
        report.matches(&request).count() > 1
    };
    let mut requests = report.split("POST /charges \"").skip(1);
    assert!(requests.any(is_repeated), "{report}");

    assert!(!report.contains("warning"), "{report}");
    assert_eq!(finding(simulation().seed(found.seed())).to_string(), report);
}

/// Puts the number of the attempt into each request, so that a retry has another body.
async fn charge_with_numbered_attempts(cluster: &Cluster) -> CheckResult {
    let client = cluster.retrying_client();
    let single_attempts = cluster.http_client();
    for order in 0..10 {
        for attempt in 1.. {
            let body = format!("order {order} attempt {attempt}");
            let sent = single_attempts.fetch(http::Request::post(URL).body(body)?);
            if matches!(timeout(Duration::from_secs(3), sent).await, Ok(Ok(_))) {
                break;
            }
            sleep(Duration::from_secs(1)).await;
        }
    }
    // These push the charges out of the end of the timeline.
    for _ in 0..10 {
        client.get(URL).await?;
    }
    assert_eq!(client.get(URL).await?.body(), "10");
    Ok(())
}

#[test]
fn the_report_has_a_repeated_request_whose_body_has_changed() {
    let simulation = simulation().faults([FaultKind::Reset]);
    let found = finding(simulation.check_during("charges", charge_with_numbered_attempts));
    let report = found.to_string();
    let is_repeated = |order: u32| {
        let request = format!("POST /charges \"order {order} attempt ");
        report.matches(&request).count() > 1
    };
    assert!((0..10).any(is_repeated), "{report}");
}

#[test]
fn a_response_to_a_process_that_has_crashed_is_shown_as_lost() {
    let shop = async |context: Context| {
        // Without faults, this charge is made after time zero, and confirmed a moment later.
        sleep(Duration::from_secs(3)).await;
        let request = http::Request::post("http://db/charges")
            .body(String::new())
            .unwrap();
        context.http_client().fetch(request).await.unwrap();
        context.termination().await;
    };
    let cluster = Cluster::builder().members(1);
    let cluster = cluster.function("db", payments).function("shop", shop);
    let manifest = [
        &DATABASE.replace("name: db}", "name: db, labels: {app: db}}"),
        "{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {selector: {app: db}, ports: [{port: 80}]}}",
        &DATABASE.replace("db", "shop"),
    ]
    .join("\n---\n");
    let plan = "crash shop at 0s on receipt 1 of db".parse().unwrap();
    let simulation = Simulation::new(cluster, manifest).duration(Duration::from_secs(5));
    let summary = simulation.seed(1).plan(plan).run().unwrap();
    let timeline = summary.last_run(Detail::Excerpt);
    for response in [
        "misses 200 \"charged\" for #1 POST /charges",
        "gets 200 \"charged\" for #2 POST /charges",
    ] {
        assert!(timeline.contains(response), "{timeline}");
    }
}

#[test]
fn a_request_that_never_succeeds_times_out_and_the_report_says_why() {
    for (url, cause) in [
        ("http://db.default.pod/broken", "failed: 502 Bad Gateway"),
        (
            "http://db.default.pod/slow",
            "failed: no response within 2s",
        ),
        ("http://mistyped/", "no such host"),
    ] {
        let simulation = simulation().check_during("asks", async move |cluster| {
            let client = cluster.retrying_client().timeout(Duration::from_secs(2));
            client.get(url).await?;
            Ok(())
        });
        let found = finding(simulation.timeout(Duration::from_secs(5)));
        assert!(found.problem().contains("did not finish"), "{found}");
        assert!(found.to_string().contains(cause), "{found}");
    }
}

#[test]
fn what_no_fault_can_cause_is_not_retried() {
    use std::io::ErrorKind::{InvalidData, InvalidInput};
    let simulation = simulation().check_during("asks", async |cluster| {
        let client = cluster.retrying_client();
        assert_eq!(client.get("http://db.default.pod/").await?.status(), 404);
        for (url, kind) in [
            ("not a url", InvalidInput),
            ("/charges", InvalidInput),
            ("http://db.default.pod/binary", InvalidData),
        ] {
            assert_eq!(client.get(url).await.unwrap_err().kind(), kind);
        }
        Ok(())
    });
    simulation.seed(0).run().unwrap();
}

#[test]
fn an_assertion_in_a_spawned_task_fails_the_seed_even_if_its_result_is_ignored() {
    for is_ignored in [true, false] {
        for simulation in [simulation(), simulation().allow_crashes()] {
            let simulation = simulation.check_during("spawns", async move |_| {
                let ended = tokio::spawn(async { panic!("charged twice") }).await;
                if !is_ignored {
                    ended?;
                }
                Ok(())
            });
            let report = finding(simulation.seed(0)).to_string();
            let expected = concat!("a task panicked: charged twice\n  at ", file!());
            assert!(report.contains(expected), "{report}");
            assert!(!report.contains("warning"), "{report}");
        }
    }
}

#[test]
fn a_panic_in_the_handler_of_a_function_counts_as_a_crash() {
    let simulation = || {
        simulation().seed(0).check_during("asks", async |cluster| {
            let request = http::Request::get("http://db.default.pod/panics").body(String::new())?;
            cluster.http_client().fetch(request).await?;
            Ok(())
        })
    };
    let problem = finding(simulation()).problem();
    assert!(problem.contains("left: \"paid\""), "{problem}");
    simulation().allow_crashes().run().unwrap();
}

#[test]
fn a_report_has_the_whole_error_of_a_closure_with_its_causes() {
    let list = || "item,".repeat(1_000);
    let simulation = simulation().check_during("parses", async move |_| {
        Err(anyhow::anyhow!("not JSON").context(list()).into())
    });
    let expected = format!("parses: {}\n    caused by: not JSON", list());
    assert_eq!(finding(simulation).problem(), expected);
}
