//! The memory and CPU time per pod.

use std::time::Duration;

use anyhow::ensure;
use coracle::Cluster;

use super::fleet::{Fleet, IMAGE, cpu, resident, until_quiet};
use super::{Size, progress};
use crate::members::{Extras, Member, free_address};
use crate::rounds::median_of;
use crate::wasm::SLEEPS;
use crate::{Report, Target};

/// The allocator returns freed pages after a delay.
const MEMORY_RELEASE: Duration = Duration::from_secs(5);
/// How many steps of growth the bench measures at each end.
const STEPS: usize = 9;

/// One Deployment on fake nodes. The memory includes the pods' share of their nodes.
pub(super) async fn fake(report: &mut Report, Size { nodes, pods }: Size) -> anyhow::Result<()> {
    let before = resident()?;
    let (_cluster, mut fleet) = Fleet::start(Cluster::builder().nodes(0).fake_nodes(nodes)).await?;
    let without_pods = resident()?;
    let each = cost(&mut fleet, pods, cpu).await?.div_f64(pods as f64);
    report.time(
        &format!("CPU time for each pod of a Deployment of {pods}, until Ready"),
        each,
        Target::AtMost(1.0),
    );
    let after = resident_when_idle().await?;
    let since = |before: f64| (after - before) / 1e3 / pods as f64;
    report.figure(
        "resident memory for each idle fake pod, everything counted",
        since(before),
        "KB",
        Target::AtMost(25.0),
    );
    report.figure(
        &format!("  without the empty cluster of {nodes} nodes"),
        since(without_pods),
        "KB",
        Target::None,
    );
    Ok(())
}

/// Sleeping guests on one node, as in `wasm-density`.
pub(super) async fn wasm(report: &mut Report, pods: usize) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let builder = Cluster::builder()
        .data_dir(directory.path())
        .image(IMAGE, SLEEPS.as_bytes());
    let (cluster, mut fleet) =
        Fleet::start(builder.node_capacity(64_000, 64 << 30, u32::try_from(pods)?)).await?;
    // Each guest directory takes a file descriptor, and the machine may not allow two per pod.
    fleet.has_tokens = false;
    // The first pod compiles the image.
    fleet.grow(1).await?;
    let before = resident()?;
    fleet.grow(pods).await?;
    let each = (resident_when_idle().await? - before) / 1e3 / (pods - 1) as f64;
    report.figure(
        &format!("resident memory for each of {pods} idle WebAssembly pods"),
        each,
        "KB",
        Target::AtMost(90.0),
    );
    cluster.shutdown().await?;
    Ok(())
}

/// Compares the cost of the last few thousand pods in a full cluster with the first few thousand in
/// an empty one.
///
/// The machine's speed drifts by more than the two differ. So two processes take turns, and the
/// figure is the median ratio of their steps.
pub(super) async fn growth(report: &mut Report, Size { nodes, pods }: Size) -> anyhow::Result<()> {
    ensure!(
        pods >= 2 * STEPS,
        "the growth needs at least {} pods",
        2 * STEPS
    );
    let step = (pods / (2 * STEPS)).min(1000);
    let directory = tempfile::tempdir()?;
    let extras = Extras {
        fake_nodes: Some(nodes),
        ..Extras::default()
    };
    let start = || Member::start(directory.path(), free_address()?, None, &extras);
    let young = start()?;
    let old = start()?;
    let mut few = Fleet::new(young.api());
    let mut many = Fleet::new(old.api());
    let before = pods - STEPS * step;
    many.grow(before).await?;
    tokio::time::sleep(MEMORY_RELEASE).await;
    let mut pairs = Vec::new();
    for number in 1..=STEPS {
        let first = cost(&mut few, number * step, || young.cpu()).await?;
        let last = cost(&mut many, before + number * step, || old.cpu()).await?;
        pairs.push((first, last));
    }
    progress(&format!("the pairs of steps take {pairs:?}"));
    let median =
        |figure: fn(&(Duration, Duration)) -> f64| median_of(pairs.iter().map(figure).collect());
    let what = format!("CPU time for {step} pods on {nodes} nodes, at the beginning");
    report.figure(
        &what,
        median(|(first, _)| first.as_secs_f64() * 1e3),
        "ms",
        Target::None,
    );
    let what = format!("  at the end of {pods}");
    report.figure(
        &what,
        median(|(_, last)| last.as_secs_f64() * 1e3),
        "ms",
        Target::None,
    );
    report.figure(
        "  ratio",
        median(|(first, last)| last.div_duration_f64(*first)),
        "",
        Target::AtMost(1.3),
    );
    Ok(())
}

/// Returns the time on the CPU clock `cpu` that it takes to grow to this many Ready pods.
async fn cost(
    fleet: &mut Fleet,
    pods: usize,
    cpu: impl Fn() -> anyhow::Result<Duration>,
) -> anyhow::Result<Duration> {
    let before = cpu()?;
    fleet.grow(pods).await?;
    Ok(cpu()?.saturating_sub(before))
}

async fn resident_when_idle() -> anyhow::Result<f64> {
    until_quiet().await?;
    tokio::time::sleep(MEMORY_RELEASE).await;
    resident()
}
