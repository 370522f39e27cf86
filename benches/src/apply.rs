//! The CPU time of `coracle apply` for a file of many new objects, beside that of the binary in
//! `CORACLE_BENCH_EARLIER`. It counts the client and the member, until the member is idle again.

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::program::{self, Node, output};
use crate::report::{children_cpu, median};
use crate::{Report, Target};

const OBJECTS: usize = 1_000;
/// Each round needs a new cluster for each binary, and the earlier one takes long for Ingresses.
const ROUNDS: usize = 3;

/// The objects of a row.
struct Kind {
    what: &'static str,
    collection: &'static str,
    object: fn(usize) -> Value,
    /// Whether the cluster has done all its work for a stored object.
    is_settled: fn(&Value) -> bool,
}

const KINDS: [Kind; 2] = [
    Kind {
        what: "ConfigMaps",
        collection: "/api/v1/namespaces/default/configmaps",
        object: config_map,
        is_settled: |map| map["data"]["owner"] == map["metadata"]["name"],
    },
    Kind {
        what: "Ingresses",
        collection: "/apis/networking.k8s.io/v1/namespaces/default/ingresses",
        object: ingress,
        is_settled: |ingress| ingress["status"]["loadBalancer"]["ingress"].is_array(),
    },
];

pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let measured = program::named(program::MEASURED)?;
    let earlier = program::named(program::EARLIER)?;
    for kind in &KINDS {
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..ROUNDS {
            ours.push(cost(&measured, kind).await?);
            theirs.push(cost(&earlier, kind).await?);
        }
        let [ours, theirs] = [ours, theirs].map(median);
        let what = format!("applying {OBJECTS} {}", kind.what);
        report.time(&what, ours, Target::None);
        let what = format!("{}: CPU time beside the earlier binary", kind.what);
        let ratio = ours.div_duration_f64(theirs);
        report.figure(&what, ratio, "times", Target::AtMost(0.5));
    }
    Ok(())
}

async fn cost(program: &Path, kind: &Kind) -> anyhow::Result<Duration> {
    let directory = tempfile::tempdir()?;
    let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
    let options = ["--ingress-http", &address.to_string()];
    let node = Node::up(program, directory.path(), &options).await?;
    let backend = json!({"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}});
    let services = "/api/v1/namespaces/default/services";
    node.api.json("POST", services, &backend).await?;
    let file = directory.path().join("objects.yaml");
    let document = |number| format!("---\n{}\n", (kind.object)(number));
    std::fs::write(&file, (0..OBJECTS).map(document).collect::<String>())?;
    node.until_idle().await?;

    // `until_idle` runs programs of its own, so the children's time is read right around the client.
    let member_before = node.cpu()?;
    let client_before = children_cpu()?;
    let printed = output(node.command().args(["apply", "-f"]).arg(&file))?;
    let client = children_cpu()?.saturating_sub(client_before);
    node.until_idle().await?;
    let member = node.cpu()?.saturating_sub(member_before);

    let is_created =
        |(line, number): &(&str, usize)| line.ends_with(&format!("/{} created", name(*number)));
    let created = printed.lines().zip(0..).filter(is_created).count();
    ensure!(created == OBJECTS, "the command printed:\n{printed}");
    let list = node.api.json("GET", kind.collection, &Value::Null).await?;
    let stored = list["items"].as_array().into_iter().flatten();
    let settled = stored.filter(|object| (kind.is_settled)(object)).count();
    ensure!(
        settled == OBJECTS,
        "only {settled} {} are complete",
        kind.what
    );
    Ok(client + member)
}

fn name(number: usize) -> String {
    format!("site-{number}")
}

fn config_map(number: usize) -> Value {
    let name = name(number);
    json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"app": name}},
        "data": {"owner": name, "settings.toml": "level = \"info\"\n".repeat(10)},
    })
}

fn ingress(number: usize) -> Value {
    let name = name(number);
    let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name},
        "spec": {"rules": [{"host": format!("{name}.example.com"), "http": {"paths": [path]}}]},
    })
}
