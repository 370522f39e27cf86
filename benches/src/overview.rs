//! The CPU time of `coracle status` and `coracle list` on a large cluster, beside `kubectl get
//! pods`. It counts the client and the member, which is the binary in `CORACLE_BENCH_PROGRAM`.
//!
//! The peak memory of `list` needs GNU time.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::objects::deployment;
use crate::program::{self, Node, output, until};
use crate::report::children_cpu;
use crate::rounds::ROUNDS;
use crate::{Report, Target};

const SERVICES: usize = 1_000;
const PODS_PER_SERVICE: usize = 10;
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let program = program::named(program::MEASURED)?;
    let options = ["--name", "real", "--fake-nodes", "120"];
    let node = Node::up(&program, directory.path(), &options).await?;
    let kubectl = |arguments: &[&str]| {
        let mut kubectl = program::command("kubectl".as_ref(), &node.dir);
        kubectl.args(arguments);
        kubectl
    };
    output(&mut kubectl(&["cordon", "real"]))?;
    populate(&node).await?;
    let coracle = |name: &str| {
        let mut coracle = node.command();
        coracle.arg(name);
        coracle
    };

    let mut commands = [
        kubectl(&["get", "pods"]),
        coracle("status"),
        coracle("list"),
    ];
    let mut used = [Duration::ZERO; 3];
    for _ in 0..ROUNDS {
        for (command, used) in commands.iter_mut().zip(&mut used) {
            *used += cost(&node, command)?;
        }
    }
    let [theirs, status, list] = used;
    let what = format!(
        "kubectl get pods, with {} pods",
        SERVICES * PODS_PER_SERVICE
    );
    report.time(&what, theirs / ROUNDS as u32, Target::None);
    for (name, ours) in [("status", status), ("list", list)] {
        let what = format!("{name}: CPU time beside kubectl get pods");
        let ratio = ours.div_duration_f64(theirs);
        report.figure(&what, ratio, "times", Target::AtMost(1.5));
    }
    let peak = peak_of_list(&program, &node)? as f64 / 1e6;
    report.figure("list: peak memory", peak, "MB", Target::AtMost(32.0));
    Ok(())
}

/// Returns the most resident bytes that `coracle list` has had.
fn peak_of_list(program: &Path, node: &Node) -> anyhow::Result<u64> {
    let file = node.dir.join("peak");
    let mut timed = program::command("time".as_ref(), &node.dir);
    timed.args(["-f", "%M", "-o"]).arg(&file);
    let printed = output(timed.arg(program).arg("list"))?;
    let ready = format!("{PODS_PER_SERVICE}/{PODS_PER_SERVICE} ready");
    let lines = printed.lines().filter(|line| line.contains(&ready)).count();
    ensure!(lines == SERVICES, "`list` printed:\n{printed}");
    let kibibytes: u64 = std::fs::read_to_string(file)?.trim().parse()?;
    Ok(kibibytes << 10)
}

fn cost(node: &Node, command: &mut Command) -> anyhow::Result<Duration> {
    let before = node.cpu()? + children_cpu()?;
    output(command)?;
    Ok((node.cpu()? + children_cpu()?).saturating_sub(before))
}

/// Creates the Deployments and their Services, and waits until all pods are ready.
async fn populate(node: &Node) -> anyhow::Result<()> {
    let api = &node.api;
    for number in 0..SERVICES {
        let name = format!("app-{number}");
        let object = deployment(&name, "example.com/app:1", PODS_PER_SERVICE);
        let selector = object["spec"]["selector"]["matchLabels"].clone();
        api.json("POST", DEPLOYMENTS, &object).await?;
        let spec = json!({"selector": selector, "ports": [{"port": 80}]});
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
        api.json("POST", "/api/v1/namespaces/default/services", &service)
            .await?;
    }
    until("all pods are ready", async || {
        let list = api.json("GET", DEPLOYMENTS, &Value::Null).await.ok()?;
        let is_ready = |one: &Value| one["status"]["readyReplicas"] == PODS_PER_SERVICE;
        list["items"].as_array()?.iter().all(is_ready).then_some(())
    })
    .await
}
