//! Components with SQLite databases, on one member and on three.

use std::time::Duration;

use coracle::{Cluster, ClusterBuilder};
use coracle_api::{Method, Request, UserInfo};
use coracle_test_targets::needs_wasm_targets;
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::support::component::component;
use coracle_test_support::requests::SendRequest as _;
use coracle_test_support::wait::eventually_async;

/// A timeout that nothing here should reach.
const TIMEOUT: Duration = Duration::from_mins(2);
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";

pub(crate) fn builder() -> ClusterBuilder {
    let builder = Cluster::builder().image("sqlite", component("examples/sqlite"));
    builder.interfaces(coracle_spin::interfaces())
}

async fn get(cluster: &Cluster, path: &str) -> Value {
    let request = Request::new(Method::Get, path, UserInfo::admin("admin"));
    cluster.request(request).await.value()
}

/// Runs the guest as a Deployment behind a Service of the same name. `template` has the pod's
/// annotations and its node.
pub(crate) async fn deploy(cluster: &Cluster, name: &str, mut template: Value) {
    let labels = json!({"app": name});
    template["metadata"]["labels"] = labels.clone();
    template["spec"]["containers"] =
        json!([{"name": "main", "image": "sqlite", "ports": [{"containerPort": 8080}]}]);
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]},
    });
    for object in [deployment, service] {
        cluster.apply(&object.to_string()).await.unwrap();
    }
    eventually_async("the guest serves", TIMEOUT, async || {
        // This label is invalid, so it creates no claim.
        try_sql(cluster, &format!("{name}/a:b"), "").await
    })
    .await;
}

/// Returns the guest's own response, or `None` if the request did not reach it.
pub(crate) async fn try_sql(cluster: &Cluster, target: &str, statements: &str) -> Option<String> {
    let request = http::Request::post(format!("http://{target}")).body(statements.to_owned());
    let response = cluster.http_client().fetch(request.unwrap()).await.ok()?;
    let text = String::from_utf8_lossy(response.body()).trim().to_owned();
    matches!(response.status().as_u16(), 200 | 500).then_some(text)
}

pub(crate) async fn sql(cluster: &Cluster, target: &str, statements: &str) -> String {
    let response = try_sql(cluster, target, statements).await;
    response.expect("the guest responds")
}

fn in_scope(scope: &str) -> Value {
    json!({"metadata": {"annotations": {"coracle.dev/key-value-scope": scope}}})
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn a_canary_gets_no_database_until_it_says_whose_data_it_wants() {
    let cluster = builder().start().await.unwrap();
    deploy(&cluster, "shop", json!({})).await;
    deploy(&cluster, "canary", json!({})).await;
    let create = "CREATE TABLE t (a);\nINSERT INTO t VALUES (35)";
    assert_eq!(sql(&cluster, "shop", create).await, "");

    let refusal = sql(&cluster, "canary", create).await;
    let cause = eventually_async("the canary is failing", TIMEOUT, async || {
        let explanation = cluster.why("deployment/canary").await.ok()?;
        (explanation.verdict == coracle_why::Verdict::Failing).then_some(explanation.cause)
    })
    .await;
    for text in [refusal, cause] {
        for scope in ["deployment.shop", "deployment.canary"] {
            let line = format!("`coracle.dev/key-value-scope: {scope}`");
            assert!(text.contains(&line), "{text}");
        }
    }
    let claims = get(&cluster, CLAIMS).await;
    assert_eq!(claims["items"].as_array().unwrap().len(), 1);
    let canary = "/apis/apps/v1/namespaces/default/deployments/canary";
    let mut canary = get(&cluster, canary).await;
    canary["metadata"] = json!({"name": "canary"});
    let wait = coracle::ApplyOptions::new().wait(TIMEOUT).force(true);
    let error = cluster.apply_with(canary, &wait).await.unwrap_err();
    assert!(error.to_string().contains("deployment.shop`"), "{error}");

    deploy(&cluster, "canary", in_scope("deployment.shop")).await;
    eventually_async("the canary has the row", TIMEOUT, async || {
        let response = try_sql(&cluster, "canary", "SELECT a FROM t").await;
        response.filter(|text| text == "35")
    })
    .await;
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn of_the_workloads_that_open_the_first_database_together_only_one_gets_it() {
    let cluster = builder().members(3).start().await.unwrap();
    // Two of them share a member.
    let names = ["shop", "canary", "migration"];
    for (name, node) in names
        .into_iter()
        .zip(["coracle-1", "coracle-1", "coracle-2"])
    {
        deploy(&cluster, name, json!({"spec": {"nodeName": node}})).await;
    }
    let responses = join_all(names.map(|name| sql(&cluster, name, "SELECT 1"))).await;
    let served = responses.iter().filter(|response| *response == "1");
    assert_eq!(served.count(), 1, "{responses:?}");
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn a_workload_gets_its_own_database_on_demand_which_outlives_its_pods() {
    let cluster = builder().start().await.unwrap();
    deploy(&cluster, "todo", json!({})).await;
    deploy(&cluster, "other", in_scope("deployment.other")).await;
    let create = "CREATE TABLE t (a);\nINSERT INTO t VALUES (35)";
    assert_eq!(sql(&cluster, "todo", create).await, "");
    let claim = format!("{CLAIMS}/sqlite.default.deployment.todo.default");
    let claim = get(&cluster, &claim).await;
    assert_eq!(claim["spec"]["storageClassName"], "replicated");
    assert_eq!(
        sql(&cluster, "todo/?v1", "SELECT a + ? FROM t").await,
        "[Value::Integer(42)]\nError::InvalidConnection"
    );
    for stranger in ["other", "todo/second"] {
        let response = sql(&cluster, stranger, "SELECT a FROM t").await;
        assert!(response.contains("no such table"), "{response}");
    }
    assert_eq!(sql(&cluster, "todo/a:b", "").await, "Error::NoSuchDatabase");

    let pods = "/api/v1/namespaces/default/pods";
    let deletion = Request::new(Method::Delete, pods, UserInfo::admin("admin"));
    let deletion = deletion.query("gracePeriodSeconds", "0");
    assert!(cluster.request(deletion).await.is_success());
    eventually_async("the new pod has the row", TIMEOUT, async || {
        let response = try_sql(&cluster, "todo", "SELECT a FROM t").await;
        response.filter(|text| text == "35")
    })
    .await;
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_database_serves_until_the_last_pod_that_may_open_it_is_gone() {
    let cluster = builder().start().await.unwrap();
    deploy(&cluster, "todo", json!({})).await;
    deploy(&cluster, "other", json!({})).await;
    // The claim of the second label is named by a digest.
    let databases = ["todo", "todo/Odd.Label"];
    for database in databases {
        let create = "CREATE TABLE t (a);\nINSERT INTO t VALUES (35)";
        assert_eq!(sql(&cluster, database, create).await, "");
    }

    let delete = |path: &str| Request::new(Method::Delete, path, UserInfo::admin("admin"));
    assert!(cluster.request(delete(CLAIMS)).await.is_success());
    eventually_async("Events say why both claims stay", TIMEOUT, async || {
        for database in databases {
            assert_eq!(sql(&cluster, database, "SELECT a FROM t").await, "35");
        }
        let events = get(&cluster, "/api/v1/namespaces/default/events").await;
        (events.to_string().matches("DatabaseInUse").count() == 2).then_some(())
    })
    .await;

    let claim = get(&cluster, CLAIMS).await["items"][0]["metadata"]["name"].take();
    let why = format!("/coracle/v1/why?kind=pvc&name={}", claim.as_str().unwrap());
    let why = http::Request::get(why).body(Vec::new()).unwrap();
    let found = cluster.client().request_text(why).await.unwrap();
    assert!(
        found.contains("1 pod that may still open its database: todo-"),
        "{found}"
    );
    assert!(!found.contains("kubectl edit"), "{found}");

    let workload = "/apis/apps/v1/namespaces/default/deployments/todo";
    assert!(cluster.request(delete(workload)).await.is_success());
    eventually_async("the claims are gone", TIMEOUT, async || {
        (get(&cluster, CLAIMS).await["items"] == json!([])).then_some(())
    })
    .await;
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn a_quota_and_a_denied_capability_withhold_a_database() {
    let cluster = builder().start().await.unwrap();
    let quota = json!({
        "apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "small"},
        "spec": {"hard": {"requests.storage": "1Mi"}},
    });
    cluster.apply(&quota.to_string()).await.unwrap();
    deploy(&cluster, "todo", json!({})).await;
    let annotations = json!({"coracle.dev/denied-capabilities": "key-value"});
    deploy(
        &cluster,
        "denied",
        json!({"metadata": {"annotations": annotations}}),
    )
    .await;
    let response = sql(&cluster, "todo", "SELECT 1").await;
    assert!(response.contains("exceeded quota"), "{response}");
    assert_eq!(
        sql(&cluster, "denied", "SELECT 1").await,
        "Error::AccessDenied"
    );
    assert_eq!(get(&cluster, CLAIMS).await["items"], json!([]));
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn a_statement_that_exceeds_the_nodes_memory_fails_and_its_pod_goes_on() {
    let builder = builder().node_capacity(2_000, 32 << 20, 10);
    let cluster = builder.start().await.unwrap();
    deploy(&cluster, "todo", json!({})).await;
    let fill = "PRAGMA temp.cache_size = 100000;\n\
        CREATE TEMP TABLE t AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) \
        SELECT zeroblob(1000000) FROM n LIMIT 60";
    let response = sql(&cluster, "todo", fill).await;
    assert!(
        response.contains("spare memory has no room") && response.contains("pod default/todo-"),
        "{response}"
    );
    assert_eq!(sql(&cluster, "todo", "SELECT 1").await, "1");
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn a_statement_ends_with_its_pod() {
    let cluster = builder().start().await.unwrap();
    let annotations = json!({"coracle.dev/key-value-scope": "shared"});
    let template = json!({"metadata": {"annotations": annotations}});
    deploy(&cluster, "slow", template.clone()).await;
    deploy(&cluster, "other", template).await;
    assert_eq!(sql(&cluster, "slow", "CREATE TABLE t (a)").await, "");
    // The second statement holds the write lock for minutes.
    let slow = "INSERT INTO t VALUES (1);\n\
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000000000) \
        INSERT INTO t SELECT count(*) FROM n";
    let delete_slow_pod = async {
        eventually_async("the slow statement is next", TIMEOUT, async || {
            (sql(&cluster, "other", "SELECT count(*) FROM t").await == "1").then_some(())
        })
        .await;
        let pods = "/api/v1/namespaces/default/pods";
        let deletion = Request::new(Method::Delete, pods, UserInfo::admin("admin"))
            .query("labelSelector", "app=slow")
            .query("gracePeriodSeconds", "0");
        assert!(cluster.request(deletion).await.is_success());
    };
    tokio::join!(try_sql(&cluster, "slow", slow), delete_slow_pod);
    assert_eq!(sql(&cluster, "other", "DELETE FROM t").await, "");
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn every_function_of_version_3_works() {
    let builder = builder().image("library", component("examples/sqlite_async"));
    let cluster = builder.start().await.unwrap();
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "library"},
        "spec": {"containers": [{"name": "main", "image": "library"}]},
    });
    cluster.apply(&pod.to_string()).await.unwrap();
    cluster
        .wait_for("pod/library", "Ready", TIMEOUT)
        .await
        .unwrap();
    let library = cluster.component("pod/library").unwrap();
    let report = library.call_wave("report()").await.unwrap();
    assert_eq!(report.as_deref(), Some("\"a [2, 2, 1, 3, 5, 6, 7]\""));
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
async fn an_abandoned_transaction_is_rolled_back_and_its_remainder_does_not_run() {
    let cluster = builder().start().await.unwrap();
    deploy(&cluster, "todo", json!({})).await;
    let statements = [
        "CREATE TABLE t (a)",
        "PRAGMA foreign_keys = OFF",
        "BEGIN IMMEDIATE",
        "INSERT INTO t VALUES (1)",
        "SLEEP 17000",
        "INSERT INTO t VALUES (2)",
        "INSERT INTO t VALUES (3)",
        "COMMIT",
        "SELECT count(*) FROM t",
        "PRAGMA foreign_keys",
    ];
    let response = sql(&cluster, "todo/?continue", &statements.join(";\n")).await;
    let error =
        "Error::Io(\"the transaction was rolled back: the connection was idle for 15 seconds\")";
    assert_eq!(
        response.lines().collect::<Vec<_>>(),
        [error, error, error, "0", "0"]
    );
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
async fn pods_on_three_members_share_one_database_which_survives_its_writer() {
    let cluster = builder().members(3).start().await.unwrap();
    let nodes = ["coracle-1", "coracle-2", "coracle-3"];
    for node in nodes {
        let annotations = json!({"coracle.dev/key-value-scope": "bank"});
        let template =
            json!({"metadata": {"annotations": annotations}, "spec": {"nodeName": node}});
        deploy(&cluster, node, template).await;
    }
    assert_eq!(
        sql(&cluster, nodes[0], "CREATE TABLE t AS SELECT 0 AS n").await,
        ""
    );
    let increment = "BEGIN IMMEDIATE;\nSELECT n FROM t;\nUPDATE t SET n = n + 1;\nCOMMIT";
    let requests = (0..30).map(|number| sql(&cluster, nodes[number % 3], increment));
    let seen = join_all(requests).await;
    let mut seen: Vec<u32> = seen.iter().map(|text| text.parse().expect(text)).collect();
    seen.sort_unstable();
    assert_eq!(seen, (0..30).collect::<Vec<_>>());

    let volumes = get(&cluster, "/api/v1/persistentvolumes").await;
    let placement = &volumes["items"][0]["metadata"]["annotations"]["coracle.dev/placement"];
    let placement: Value = serde_json::from_str(placement.as_str().unwrap()).unwrap();
    let mut copies = placement["copies"].as_array().unwrap().iter();
    let writer = copies
        .find(|copy| copy["id"] == placement["writer"])
        .unwrap();
    let writer = nodes
        .iter()
        .position(|node| writer["node"] == *node)
        .unwrap();
    cluster.member(writer as u64 + 1).kill();
    let survivor = nodes[(writer + 1) % 3];
    let count = eventually_async("another member has the database", TIMEOUT, async || {
        try_sql(&cluster, survivor, increment)
            .await?
            .parse::<u32>()
            .ok()
    });
    assert_eq!(count.await, 30);
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn a_connection_sees_nothing_of_the_previous_one() {
    let cluster = builder().start().await.unwrap();
    deploy(&cluster, "todo", json!({})).await;
    assert_eq!(sql(&cluster, "todo", "CREATE TABLE t (a)").await, "");
    let probe = "SELECT changes() + total_changes() + last_insert_rowid() + count(*) \
        FROM sqlite_temp_schema;\nPRAGMA foreign_keys";
    for previous in [
        "INSERT INTO t VALUES (1)",
        "CREATE TEMP TABLE mine (a)",
        "PRAGMA foreign_keys = OFF",
        "BEGIN;\nINSERT INTO t VALUES (2)",
    ] {
        assert_eq!(sql(&cluster, "todo", previous).await, "");
        assert_eq!(sql(&cluster, "todo", probe).await, "0\n1", "{previous}");
    }
    assert_eq!(sql(&cluster, "todo", "SELECT a FROM t").await, "1");
    cluster.shutdown().await.unwrap();
}
