//! Kubernetes' largest cluster: `-- scale [GROUP..] [--nodes 5000] [--pods 150000]`.
//!
//! Each group runs in a process of its own, because freed memory would hide the next group's
//! allocations. Progress goes to standard error.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};

use crate::Report;

mod binding;
mod costs;
mod fleet;
mod full;
mod members;
mod worker;

/// The argument that selects this bench.
pub const ARGUMENT: &str = "scale";

const GROUPS: [&str; 7] = [
    "pods", "wasm", "binding", "growth", "full", "members", "worker",
];
/// How long a group may take.
const GROUP_MAX: Duration = Duration::from_mins(15);

#[derive(Clone, Copy, Debug)]
struct Size {
    nodes: usize,
    pods: usize,
}

impl Size {
    /// A cluster with at most this many pods, and as many pods on each node.
    fn at_most(self, pods: usize) -> Self {
        let pods = pods.min(self.pods);
        Self {
            nodes: (self.nodes * pods).div_ceil(self.pods),
            pods,
        }
    }
}

/// Runs the named groups, or all that need no other binary.
pub fn main(arguments: &[String]) -> anyhow::Result<()> {
    let mut size = Size {
        nodes: 5_000,
        pods: 150_000,
    };
    let mut groups = Vec::new();
    let mut arguments = arguments.iter().map(String::as_str);
    while let Some(argument) = arguments.next() {
        let mut number = || {
            let number = arguments.next().and_then(|text| text.parse::<usize>().ok());
            number
                .filter(|number| *number > 1)
                .with_context(|| format!("{argument} takes a number above 1"))
        };
        match argument {
            "--nodes" => size.nodes = number()?,
            "--pods" => size.pods = number()?,
            group if GROUPS.contains(&group) => groups.push(group),
            other => bail!(
                "{other} is not one of --nodes, --pods, {}",
                GROUPS.join(", ")
            ),
        }
    }
    ensure!(
        size.pods <= size.nodes * 100,
        "the bench needs a node for every 100 pods"
    );
    match groups[..] {
        [group] => return run(group, size),
        [] => groups.extend(GROUPS.iter().filter(|group| **group != "worker")),
        _ => {}
    }
    let mut failed = Vec::new();
    for group in groups {
        let arguments = format!(
            "{ARGUMENT} {group} --nodes {} --pods {}",
            size.nodes, size.pods
        );
        if !Command::new(std::env::current_exe()?)
            .args(arguments.split(' '))
            .status()?
            .success()
        {
            failed.push(group);
        }
    }
    ensure!(
        failed.is_empty(),
        "these groups failed: {}",
        failed.join(", ")
    );
    Ok(())
}

fn run(group: &str, size: Size) -> anyhow::Result<()> {
    progress(&format!("group {group}"));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let mut report = Report::default();
    let work = Box::pin(async {
        match group {
            "pods" => costs::fake(&mut report, size.at_most(20_000)).await,
            "wasm" => costs::wasm(&mut report, size.pods.min(10_000)).await,
            "binding" => {
                binding::measure(
                    &mut report,
                    Size {
                        pods: size.pods.min(20_000),
                        ..size
                    },
                )
                .await
            }
            "growth" => costs::growth(&mut report, size.at_most(100_000)).await,
            "full" => full::measure(&mut report, size).await,
            "worker" => worker::measure(&mut report, size.at_most(20_000)).await,
            _ => members::measure(&mut report, size.at_most(20_000)).await,
        }
    });
    let done = runtime.block_on(async { tokio::time::timeout(GROUP_MAX, work).await });
    // Exiting the process frees a large cluster faster than its destructors do.
    runtime.shutdown_background();
    report.end();
    done.with_context(|| format!("{group} takes longer than {GROUP_MAX:?}"))?
}

#[expect(clippy::print_stderr, reason = "a long bench reports progress")]
pub(crate) fn progress(line: &str) {
    eprintln!("# {line}");
}
