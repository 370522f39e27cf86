//! How much a member grows while it passes on a large result, or exports a large database.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context as _, ensure};

use super::page::{MANY_ROWS, READ_MANY};
use crate::program::{Node, output};
use crate::report::{forget_peak_memory, peak_memory, process_memory};
use crate::{Report, Target};

const POD: &str = "pod/orders-0";
const RESULT_BYTES: usize = MANY_ROWS * (88 + 3 * size_of::<i64>());
const FILL: &str = "CREATE TABLE filler AS
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 100000)
    SELECT randomblob(4000) FROM n";
const FILLED_BYTES: u64 = 400_000_000;

pub(super) async fn measure(
    report: &mut Report,
    node: &Node,
    guest: SocketAddr,
) -> anyhow::Result<()> {
    let sql = |arguments: &[&str]| output(node.command().args(["sql", POD]).args(arguments));
    let mut report_result = |reader: &str, bytes: u64| {
        let what = format!("memory for a result in {reader}, beside its size");
        let ratio = bytes as f64 / RESULT_BYTES as f64;
        report.figure(&what, ratio, "times", Target::AtMost(4.0));
    };

    let (table, bytes) = growth(node, || sql(&[READ_MANY])).await?;
    ensure!(table.lines().count() > MANY_ROWS, "rows are missing");
    report_result("coracle sql", bytes);

    let (own_bytes, bytes) = growth(node, || read_many(guest)).await?;
    report_result("a guest, without its own", bytes.saturating_sub(own_bytes));

    sql(&[FILL])?;
    let file = node.dir.join("export.db");
    let path = file.to_str().context("the path is not text")?;
    let (_, bytes) = growth(node, || sql(&["--export", path])).await?;
    ensure!(
        fs::metadata(&file)?.len() > FILLED_BYTES,
        "pages are missing"
    );
    let what = "memory for an export of 400 MB";
    report.figure(what, bytes as f64 / 1e6, "MB", Target::AtMost(32.0));
    Ok(())
}

/// Also returns by how many bytes the member grew at most.
async fn growth<T>(
    node: &Node,
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(T, u64)> {
    node.until_idle().await?;
    forget_peak_memory(node.pid())?;
    let before = process_memory(node.pid())?;
    let output = work()?;
    Ok((output, peak_memory(node.pid())?.saturating_sub(before)))
}

/// Returns by how many bytes the guest's own memory grew.
fn read_many(guest: SocketAddr) -> anyhow::Result<u64> {
    let mut stream = TcpStream::connect(guest)?;
    stream.write_all(b"GET /many HTTP/1.0\r\nHost: orders\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let body = response.lines().last().unwrap_or_default();
    body.parse().with_context(|| response.clone())
}
