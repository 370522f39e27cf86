//! Compares what replicated volumes cost a single member of two binaries: the memory for busy
//! databases, and the CPU time for a large write.

use std::path::Path;

use anyhow::Result;
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::{BASELINE, each, side_by_side};
use crate::load::ApiConnection;
use crate::program::{self, Node, until};
use crate::report::anonymous_memory;
use crate::volumes::{CLAIMS, WRITES_IMAGE, claim, run_pod};
use crate::{Report, Target};

/// Writes about 250 kB to a database whose size stays the same.
const REWRITE: &str = "UPDATE t SET value = randomblob(250000)";
/// The rewrites of all databases together, which is 40 MB for each of 16.
const REWRITES: usize = 2560;
const CLIENTS: usize = 4;
/// Adds 1 MB.
const INSERT: &str = "INSERT INTO t VALUES (randomblob(1000000))";

/// Measures by how much busy databases, and a `VACUUM`, raise a member's resident memory.
pub async fn memory(report: &mut Report) -> Result<()> {
    let measured = program::named(program::MEASURED)?;
    let baseline = program::named(BASELINE)?;
    let few = growth_with(&measured, 16).await?;
    report.figure(
        "a member's growth with 16 busy databases",
        few,
        "MiB",
        Target::None,
    );
    let earlier = growth_with(&baseline, 16).await?;
    report.figure("  the baseline", earlier, "MiB", Target::None);
    report.figure("  ratio", few / earlier, "", Target::AtMost(0.2));
    let many = growth_with(&measured, 100).await?;
    report.figure("the same with 100", many, "MiB", Target::None);
    report.figure("  beside 16", many / few, "times", Target::AtMost(1.5));
    let own = growth_with_vacuum(&measured).await?;
    report.figure(
        "its growth with a database of 30 MB and a VACUUM",
        own,
        "MiB",
        Target::None,
    );
    let earlier = growth_with_vacuum(&baseline).await?;
    report.figure("  the baseline", earlier, "MiB", Target::None);
    report.figure("  ratio", own / earlier, "", Target::None);
    Ok(())
}

/// Returns the highest growth in MiB, counted from before the databases exist.
async fn growth_with(program: &Path, databases: usize) -> Result<f64> {
    let dir = tempfile::tempdir()?;
    let node = &Node::up(program, dir.path(), &[]).await?;
    let before = resident_mib(node)?;
    create_databases(node, databases).await?;
    let clients = (0..CLIENTS).map(|client| async move {
        let mut connection = node.api.connect().await?;
        let mut peak = before;
        for number in (client..REWRITES).step_by(CLIENTS) {
            sql(&mut connection, number % databases, REWRITE).await?;
            peak = peak.max(resident_mib(node)?);
        }
        anyhow::Ok(peak)
    });
    let peaks = try_join_all(clients).await?;
    Ok(peaks.into_iter().fold(before, f64::max) - before)
}

async fn growth_with_vacuum(program: &Path) -> Result<f64> {
    let dir = tempfile::tempdir()?;
    let node = Node::up(program, dir.path(), &[]).await?;
    create_databases(&node, 1).await?;
    let before = resident_mib(&node)?;
    let mut connection = node.api.connect().await?;
    for _ in 0..30 {
        sql(&mut connection, 0, INSERT).await?;
    }
    sql(&mut connection, 0, "VACUUM").await?;
    node.until_idle().await?;
    Ok(resident_mib(&node)? - before)
}

fn resident_mib(node: &Node) -> Result<f64> {
    Ok(anonymous_memory(node.pid())? as f64 / f64::from(1 << 20))
}

/// Creates databases with a table of one row.
async fn create_databases(node: &Node, count: usize) -> Result<()> {
    let mut connection = node.api.connect().await?;
    for number in 0..count {
        let mut claim = claim(&format!("database-{number}"), "replicated");
        claim["metadata"]["annotations"] = json!({"coracle.dev/database": "true"});
        node.api.json("POST", CLAIMS, &claim).await?;
        let table = "CREATE TABLE IF NOT EXISTS t AS SELECT x'' AS value";
        until("the database has its table", async || {
            sql(&mut connection, number, table).await.ok()
        })
        .await?;
    }
    Ok(())
}

async fn sql(connection: &mut ApiConnection, database: usize, sql: &str) -> Result<()> {
    let path = format!("/coracle/v1/namespaces/default/pvc/database-{database}/sql");
    connection
        .bytes("POST", &path, &json!({"sql": sql}))
        .await?;
    Ok(())
}

/// Measures the CPU time of a pod that writes 256 MiB. The guest is built in `scratch`.
pub async fn writes(report: &mut Report, scratch: &Path) -> Result<()> {
    let guests = crate::wasm::built(scratch, "benches/guests", "--example=writes")?;
    let guest = std::fs::read(guests.join("examples/writes.wasm"))?;
    let rows = [(
        "writing 256 MiB to a replicated claim, per MiB",
        Target::AtMost(0.77),
    )];
    side_by_side(report, rows, async |program, _, both| {
        let dir = tempfile::tempdir()?;
        let node = Node::up(program, dir.path(), &[]).await?;
        node.api.import(WRITES_IMAGE, guest.clone()).await?;
        node.api
            .json("POST", CLAIMS, &claim("data", "replicated"))
            .await?;
        let run = async |workload: &str| {
            run_pod(&node.api, workload, "data", writer(workload)).await?;
            node.until_idle().await
        };
        // This creates the volume and compiles the guest.
        run("nothing").await?;
        Ok([each(&node, both, 256, run("large")).await?])
    })
    .await
}

fn writer(workload: &str) -> Value {
    json!({"image": WRITES_IMAGE, "args": ["/data/file", workload]})
}
