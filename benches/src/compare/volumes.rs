//! Compares what replicated volumes cost a single member of two binaries: the memory for busy
//! databases, and the CPU time for a large write.

use std::ops::{Div as _, Sub as _};
use std::path::Path;

use anyhow::Result;
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::{BASELINE, each, side_by_side};
use crate::load::ApiConnection;
use crate::program::{self, Node, until};
use crate::report::{anonymous_memory, process_memory};
use crate::volumes::{CLAIMS, WRITES_IMAGE, claim, run_pod};
use crate::{Report, Target};

/// Writes about 250 kB to a database whose size stays the same.
const REWRITE: &str = "UPDATE t SET value = randomblob(250000)";
/// The rewrites of all databases together, which is 40 MB for each of 16.
const REWRITES: usize = 2560;
const CLIENTS: usize = 4;
/// Adds 1 MB.
const INSERT: &str = "INSERT INTO t VALUES (randomblob(1000000))";

/// A member's memory, in MiB.
#[derive(Clone, Copy)]
struct Memory {
    resident: f64,
    /// The part that is not in mapped files, such as the program's code.
    anonymous: f64,
}

impl Memory {
    fn of(node: &Node) -> Result<Self> {
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        Ok(Self {
            resident: mib(process_memory(node.pid())?),
            anonymous: mib(anonymous_memory(node.pid())?),
        })
    }

    fn combine(self, other: Self, operation: fn(f64, f64) -> f64) -> Self {
        Self {
            resident: operation(self.resident, other.resident),
            anonymous: operation(self.anonymous, other.anonymous),
        }
    }

    fn report(self, report: &mut Report, what: &str) {
        report.figure(what, self.resident, "MiB", Target::None);
        report.figure("    anonymous", self.anonymous, "MiB", Target::None);
    }

    fn report_ratio(self, report: &mut Report, what: &str, other: Self, target: Target) {
        let ratio = self.combine(other, f64::div);
        report.figure(what, ratio.resident, "", target);
        report.figure("    anonymous", ratio.anonymous, "", Target::None);
    }
}

/// Measures by how much busy databases, and a `VACUUM`, raise a member's resident memory.
pub async fn memory(report: &mut Report) -> Result<()> {
    let measured = program::named(program::MEASURED)?;
    let baseline = program::named(BASELINE)?;
    let few = growth_with(&measured, 16).await?;
    few.report(report, "a member's growth with 16 busy databases");
    let earlier = growth_with(&baseline, 16).await?;
    earlier.report(report, "  the baseline");
    few.report_ratio(report, "  ratio", earlier, Target::AtMost(0.2));
    let many = growth_with(&measured, 100).await?;
    many.report(report, "the same with 100");
    many.report_ratio(report, "  beside 16", few, Target::AtMost(1.5));
    let own = growth_with_vacuum(&measured).await?;
    own.report(report, "its growth with a database of 30 MB and a VACUUM");
    let earlier = growth_with_vacuum(&baseline).await?;
    earlier.report(report, "  the baseline");
    own.report_ratio(report, "  ratio", earlier, Target::None);
    Ok(())
}

/// Returns the highest growth, counted from before the databases exist.
async fn growth_with(program: &Path, databases: usize) -> Result<Memory> {
    let dir = tempfile::tempdir()?;
    let node = &Node::up(program, dir.path(), &[]).await?;
    let before = Memory::of(node)?;
    create_databases(node, databases).await?;
    let clients = (0..CLIENTS).map(|client| async move {
        let mut connection = node.api.connect().await?;
        let mut peak = before;
        for number in (client..REWRITES).step_by(CLIENTS) {
            sql(&mut connection, number % databases, REWRITE).await?;
            peak = peak.combine(Memory::of(node)?, f64::max);
        }
        anyhow::Ok(peak)
    });
    let peaks = try_join_all(clients).await?;
    let peak = peaks
        .into_iter()
        .fold(before, |peak, own| peak.combine(own, f64::max));
    Ok(peak.combine(before, f64::sub))
}

async fn growth_with_vacuum(program: &Path) -> Result<Memory> {
    let dir = tempfile::tempdir()?;
    let node = Node::up(program, dir.path(), &[]).await?;
    create_databases(&node, 1).await?;
    let before = Memory::of(&node)?;
    let mut connection = node.api.connect().await?;
    for _ in 0..30 {
        sql(&mut connection, 0, INSERT).await?;
    }
    sql(&mut connection, 0, "VACUUM").await?;
    node.until_idle().await?;
    Ok(Memory::of(&node)?.combine(before, f64::sub))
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
