//! The idle memory of a worker beside that of a voter. Both run the binary that
//! `CORACLE_BENCH_PROGRAM` names.

use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;

use super::Size;
use super::fleet::Fleet;
use crate::program::{MEASURED, Node, Process, named, output, until};
use crate::report::process_memory;
use crate::{Report, Target};

/// How long the cluster is idle before the measurement.
const REST: Duration = Duration::from_secs(30);

pub(super) async fn measure(report: &mut Report, Size { nodes, pods }: Size) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let arguments = ["--nodes", "0", "--fake-nodes", &nodes.to_string()];
    let leader = Node::up(&named(MEASURED)?, directory.path(), &arguments).await?;
    let token = output(leader.command().args(["token", "create"]))?;
    let join = async |name: &str, more: &[&str]| {
        let mut join = leader.command();
        join.args([
            "join",
            &leader.api.address.to_string(),
            "--token",
            token.trim(),
            "--name",
            name,
        ])
        .args(more);
        join.args([
            "--listen",
            "127.0.0.1:0",
            "--docker",
            "off",
            "--host-network",
            "off",
        ]);
        join.arg("--data-dir")
            .arg(leader.dir.join(name))
            .env("KUBECONFIG", leader.dir.join(format!("{name}.yaml")));
        let process = Process(join.stdout(Stdio::null()).spawn()?);
        // All pods must be fake ones.
        let path = format!("/api/v1/nodes/{name}");
        until("the node is cordoned", async || {
            let mut node = leader.api.json("GET", &path, &Value::Null).await.ok()?;
            node["spec"]["unschedulable"] = true.into();
            leader.api.json("PUT", &path, &node).await.ok()
        })
        .await?;
        anyhow::Ok(process)
    };
    // The leader also runs the fake nodes, so a follower is the fair comparison.
    let voter = join("voter", &[]).await?;
    let worker = join("worker", &["--worker"]).await?;
    output(leader.command().args(["members", "promote", "voter"]))?;
    Fleet::new(leader.api.clone()).grow(pods).await?;
    tokio::time::sleep(REST).await;
    let megabytes = |pid| process_memory(pid).map(|bytes| bytes as f64 / 1e6);
    let of_voter = megabytes(voter.0.id())?.min(megabytes(leader.pid())?);
    let of_worker = megabytes(worker.0.id())?;
    report.figure(
        &format!("resident memory of the smaller voter at {pods} fake pods"),
        of_voter,
        "MB",
        Target::None,
    );
    report.figure("resident memory of a worker", of_worker, "MB", Target::None);
    report.figure(
        "the worker's share of the voter's",
        100.0 * of_worker / of_voter,
        "%",
        Target::AtMost(25.0),
    );
    Ok(())
}
