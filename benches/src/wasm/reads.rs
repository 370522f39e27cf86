//! The CPU time of a request with twenty reads, on a member of three that neither leads nor writes.
//! The binary in `CORACLE_BENCH_PROGRAM` takes turns with that in `CORACLE_BENCH_EARLIER`.

#[path = "../../guests/reads/data.rs"]
mod data;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tempfile::TempDir;

use super::sqlite::{command, serve};
use crate::members::leader_known_to;
use crate::network::{Exchange, requests_for};
use crate::program::{self, Node, until};
use crate::report::process_cpu;
use crate::rounds::ROUNDS;
use crate::volumes::writer;
use crate::{Report, Target};

const REQUESTS_PER_ROUND: usize = 200;

pub(super) async fn measure(report: &mut Report, module: &Path) -> anyhow::Result<()> {
    let ours = Subject::start(program::MEASURED, 0, module).await?;
    let earlier = Subject::start(program::EARLIER, 1, module).await?;
    let expected: String = data::page_keys().map(data::name).collect();
    let body = expected.leak().as_bytes();
    for (store, path) in [("SQLite", "/sqlite"), ("the key-value store", "/keys")] {
        let page = Exchange { path, body };
        let mut used = [Duration::ZERO; 2];
        for round in 0..=ROUNDS {
            for (subject, used) in [&ours, &earlier].into_iter().zip(&mut used) {
                let cost = subject.cost(page).await?;
                // The first round warms up.
                if round > 0 {
                    *used += cost;
                }
            }
        }
        let [now, before] = used.map(|time| time / (ROUNDS * REQUESTS_PER_ROUND) as u32);
        let what = format!("twenty reads of {store}");
        report.time(&format!("CPU time of {what}"), now, Target::None);
        report.time("  with the earlier binary", before, Target::None);
        let what = format!("{what}: CPU time beside the earlier binary");
        let ratio = now.div_duration_f64(before);
        report.figure(&what, ratio, "times", Target::AtMost(0.25));
    }
    for subject in [ours, earlier] {
        let is_busy = busy(&subject.members).await?.contains(&subject.reader);
        ensure!(
            !is_busy,
            "the reading member has become the leader or the writer"
        );
    }
    Ok(())
}

/// Three members of one binary.
struct Subject {
    members: Vec<Node>,
    /// The member that gets the requests, and the address of its guest.
    reader: usize,
    address: SocketAddr,
    _directory: TempDir,
}

impl Subject {
    async fn start(variable: &str, cluster: usize, module: &Path) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let members = Node::three_of(&program::named(variable)?, directory.path()).await?;
        let start = async |number| serve(&members, number, cluster, module, command("/fill")).await;
        start(0).await?;
        let busy = busy(&members).await?;
        let reader = (1..members.len()).find(|number| !busy.contains(number));
        let reader = reader.context("the first member neither leads nor writes")?;
        Ok(Self {
            address: start(reader).await?,
            reader,
            members,
            _directory: directory,
        })
    }

    /// Returns the CPU time of one round, for the client and all members.
    async fn cost(&self, page: Exchange) -> anyhow::Result<Duration> {
        let cpu = || -> anyhow::Result<Duration> {
            let pids = self.members.iter().map(Node::pid);
            pids.chain([std::process::id()]).map(process_cpu).sum()
        };
        let before = cpu()?;
        requests_for(page, self.address, 1, REQUESTS_PER_ROUND, true).await?;
        Ok(cpu()?.saturating_sub(before))
    }
}

/// Returns the leader and the database's writer.
async fn busy(members: &[Node]) -> anyhow::Result<[usize; 2]> {
    let leader = until("there is a leader", async || {
        leader_known_to(&members[0].api).await
    });
    Ok([leader.await?, writer(members).await?])
}
