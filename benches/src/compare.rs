//! Compares the CPU time of two binaries: `CORACLE_BENCH_PROGRAM` and `CORACLE_BENCH_BASELINE`.
//!
//! The machine's speed varies from second to second, so both binaries do the same work at the same
//! time, in new processes for each round. Each reported ratio is the median over all rounds.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use tokio::sync::Barrier;

use crate::load::{self, Api, ApiConnection, Load, Writes};
use crate::program::{self, Node};
use crate::report::process_cpu;
use crate::rounds::median_of;
use crate::scale::{Fleet, progress};
use crate::{Report, Target};

pub mod api;
pub mod envtest;
pub(crate) mod etcd;
pub mod guests;
pub mod volumes;

/// The variable that names the earlier binary.
const BASELINE: &str = "CORACLE_BENCH_BASELINE";
const ROUNDS: usize = 7;
const PODS: usize = 5_000;
/// As many pods on each node as in Kubernetes' largest cluster.
const NODES: usize = PODS.div_ceil(30);
const CLIENTS: usize = 32;
const CREATES: usize = 10_000;
const READS: usize = 30_000;
/// How long the nodes get to finish starting.
const START_REST: Duration = Duration::from_secs(1);

/// The rows, each with the target of its ratio.
const ROWS: [(&str, Target); 4] = [
    ("a fake pod until Ready", Target::AtMost(1.0)),
    (
        "the same beside an unrelated policy and webhook",
        Target::AtMost(0.7),
    ),
    (
        "a create of a 1 KiB ConfigMap, TLS, 32 clients, fsync",
        Target::AtMost(1.0),
    ),
    ("a get of it", Target::AtMost(1.0)),
];

/// Measures the control plane of both binaries.
pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    side_by_side(report, ROWS, async |program, _, both| {
        let plain = pod(program, both, false).await?;
        let with_operator = pod(program, both, true).await?;
        let [create, get] = requests(program, both).await?;
        Ok([plain, with_operator, create, get])
    })
    .await
}

/// One of the two binaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Measured,
    Baseline,
}

/// Runs the rounds, and reports each row. `times` gives one binary's microseconds for each row.
async fn side_by_side<const N: usize>(
    report: &mut Report,
    rows: [(&str, Target); N],
    times: impl AsyncFn(&Path, Side, &Barrier) -> anyhow::Result<[f64; N]>,
) -> anyhow::Result<()> {
    let programs = [
        program::named(program::MEASURED)?,
        program::named(BASELINE)?,
    ];
    let mut rounds = Vec::new();
    for number in 0..ROUNDS {
        let both = Barrier::new(2);
        let of = |side: Side| Box::pin(times(&programs[side as usize], side, &both));
        let round: [[f64; N]; 2] = tokio::try_join!(of(Side::Measured), of(Side::Baseline))?.into();
        progress(&format!(
            "round {number}, microseconds of the program and of the baseline: {round:.0?}"
        ));
        rounds.push(round);
    }
    for (row, (what, target)) in rows.into_iter().enumerate() {
        let median = |figure: fn(f64, f64) -> f64| {
            let figures = rounds
                .iter()
                .map(|[own, baseline]| figure(own[row], baseline[row]));
            median_of(figures.collect())
        };
        report.figure(what, median(|own, _| own), "us", Target::None);
        report.figure(
            "  the baseline",
            median(|_, baseline| baseline),
            "us",
            Target::None,
        );
        report.figure(
            "  ratio",
            median(|own, baseline| own / baseline),
            "",
            target,
        );
    }
    Ok(())
}

/// Returns the node's CPU time per operation, in microseconds, for work that consists of `count`
/// operations. Both sides start and finish together.
async fn each<T>(
    node: &Node,
    both: &Barrier,
    count: usize,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<f64> {
    both.wait().await;
    let before = process_cpu(node.pid())?;
    work.await?;
    let used = process_cpu(node.pid())?.saturating_sub(before);
    both.wait().await;
    Ok(used.as_secs_f64() * 1e6 / count as f64)
}

async fn pod(program: &Path, both: &Barrier, has_operator: bool) -> anyhow::Result<f64> {
    let dir = tempfile::tempdir()?;
    let node = Node::up(
        program,
        dir.path(),
        &[
            "--memory",
            "--nodes",
            "0",
            "--fake-nodes",
            &NODES.to_string(),
        ],
    )
    .await?;
    if has_operator {
        install_operator(&node.api).await?;
    }
    tokio::time::sleep(START_REST).await;
    each(&node, both, PODS, Fleet::new(node.api.clone()).grow(PODS)).await
}

/// Installs a policy for ConfigMaps and a webhook for Secrets, and checks that both are in force.
async fn install_operator(api: &Api) -> anyhow::Result<()> {
    let rules = |resource: &str| json!([{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": [resource]}]);
    let validations = json!([{"expression": "object.metadata.name != 'refused'"}]);
    let policy = json!({"matchConstraints": {"resourceRules": rules("configmaps")}, "validations": validations});
    let binding = json!({"policyName": "operator", "validationActions": ["Deny"]});
    let webhook = json!({
        "name": "operator.example.com", "rules": rules("secrets"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": "https://127.0.0.1:1/"},
    });
    for (resource, mut object) in [
        ("validatingadmissionpolicies", json!({"spec": policy})),
        (
            "validatingadmissionpolicybindings",
            json!({"spec": binding}),
        ),
        (
            "validatingwebhookconfigurations",
            json!({"webhooks": [webhook]}),
        ),
    ] {
        object["metadata"] = json!({"name": "operator"});
        api.bytes(
            "POST",
            &format!("/apis/admissionregistration.k8s.io/v1/{resource}"),
            &object,
        )
        .await?;
    }
    for resource in ["configmaps", "secrets"] {
        let path = format!("/api/v1/namespaces/default/{resource}");
        let object = json!({"metadata": {"name": "refused"}});
        let refusal = api
            .bytes("POST", &path, &object)
            .await
            .err()
            .map(|error| error.to_string());
        ensure!(
            refusal
                .as_ref()
                .is_some_and(|reason| reason.contains("operator")),
            "a write of {resource}: {refusal:?}"
        );
    }
    Ok(())
}

/// Measures one create and one get.
async fn requests(program: &Path, both: &Barrier) -> anyhow::Result<[f64; 2]> {
    let dir = tempfile::tempdir()?;
    let node = Node::up(program, dir.path(), &["--nodes", "0", "--fake-nodes", "1"]).await?;
    let create = each(
        &node,
        both,
        CREATES,
        load::run(&node.api, "map", CLIENTS, CREATES),
    )
    .await?;
    Ok([
        create,
        each(
            &node,
            both,
            READS,
            load::run(&Reader(node.api.clone()), "", CLIENTS, READS),
        )
        .await?,
    ])
}

/// A load that reads the first ConfigMap in place of each write.
#[derive(Clone)]
struct Reader<T>(T);

impl Load for Reader<Api> {
    type Connection = Reader<ApiConnection>;

    async fn open(&self) -> anyhow::Result<Self::Connection> {
        self.0.connect().await.map(Reader)
    }
}

impl Writes for Reader<ApiConnection> {
    async fn write(&mut self, _: &str) -> anyhow::Result<()> {
        self.0
            .bytes(
                "GET",
                "/api/v1/namespaces/default/configmaps/map-000000",
                &Value::Null,
            )
            .await
            .map(drop)
    }
}
