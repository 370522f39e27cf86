//! The mounts of replicated volumes, on three members in three processes: a handover between
//! guests, and a container's programs through FUSE beside a `local` claim. The latter need Docker
//! Engine, root, and Debian's PostgreSQL.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::members::{Extras, Member, WasmNode, three};
use crate::program::output;
use crate::volumes::{CLAIMS, claim, run_to_end};
use crate::wasm::built;
use crate::{Report, Target, containers};

const GUEST_IMAGE: &str = "example.com/names:1";
const PROGRAMS_IMAGE: &str = "coracle.bench/programs:1";
const CLASSES: [&str; 2] = ["local", "replicated"];
const FILES: u32 = 40_000;
/// The kernel reports CPU time in steps of 10 ms, so it takes many handovers to compare them.
const HANDOVERS: u32 = 30;

/// A script for a container that has a claim of each class.
struct Workload {
    part: &'static str,
    what: &'static str,
    script: &'static str,
    user: u32,
    ratio_min: f64,
}

const WORKLOADS: [Workload; 4] = [
    Workload {
        part: "mounts-untar",
        what: "untar of 1,000 files through FUSE, as root",
        script: include_str!("mounts/untar.sh"),
        user: 0,
        ratio_min: 0.25,
    },
    Workload {
        part: "mounts-untar",
        what: "the same as another user, without restoring owners and modes",
        script: include_str!("mounts/untar.sh"),
        user: 999,
        ratio_min: 0.25,
    },
    Workload {
        part: "mounts-pgbench",
        what: "pgbench through FUSE, 1 client",
        script: concat!("CLIENTS=1\n", include_str!("mounts/pgbench.sh")),
        user: 999,
        ratio_min: 0.4,
    },
    Workload {
        part: "mounts-pgbench",
        what: "the same with 4 clients",
        script: concat!("CLIENTS=4\n", include_str!("mounts/pgbench.sh")),
        user: 999,
        ratio_min: 0.4,
    },
];

/// Runs the selected parts. `target` is where the guests are built.
pub async fn measure(
    report: &mut Report,
    wanted: impl Fn(&str) -> bool,
    target: &Path,
) -> anyhow::Result<()> {
    if wanted("mounts-handover") {
        handovers(report, target).await?;
    }
    let mut workloads = Vec::from(WORKLOADS);
    workloads.retain(|workload| wanted(workload.part));
    if workloads.is_empty() {
        return Ok(());
    }
    if let Err(error) = import_programs() {
        let what = format!("no containers to measure with: {error:#}");
        report.figure(&what, 0.0, "", Target::None);
        return Ok(());
    }
    let with_docker = Extras {
        docker: Some(containers::SOCKET.into()),
        ..Extras::default()
    };
    let extras = [with_docker, wasm_node(Vec::new()), wasm_node(Vec::new())];
    let directory = tempfile::tempdir()?;
    let members = three(directory.path(), &extras).await?;
    let result = programs(report, &members[0], &workloads).await;
    let node = format!("label=coracle.dev/node={}", members[0].name);
    drop(members);
    containers::remove(&[&node])?;
    result
}

fn wasm_node(images: Vec<(String, PathBuf)>) -> Extras {
    Extras {
        wasm: Some(WasmNode { pods: 110, images }),
        ..Extras::default()
    }
}

/// Runs a container to its end on a member, with each claim at `/CLAIM`, and returns its log.
async fn run_on(
    member: &Member,
    name: &str,
    claims: &[&str],
    mut container: Value,
) -> anyhow::Result<String> {
    let mount = |claim| json!({"name": claim, "mountPath": format!("/{claim}")});
    let volume = |claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
    container["name"] = json!("main");
    container["volumeMounts"] = claims.iter().map(mount).collect();
    let volumes: Value = claims.iter().map(volume).collect();
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "restartPolicy": "Never", "containers": [container], "volumes": volumes,
            "nodeSelector": {"kubernetes.io/hostname": member.name},
        },
    });
    let log = run_to_end(&member.api(), name, &pod).await?;
    Ok(String::from_utf8(log.into())?)
}

async fn handovers(report: &mut Report, target: &Path) -> anyhow::Result<()> {
    let guests = tokio::task::block_in_place(|| built(target, "benches/guests", "--examples"))?;
    let images = vec![(GUEST_IMAGE.to_owned(), guests.join("examples/names.wasm"))];
    let extras = std::array::from_fn(|_| wasm_node(images.clone()));
    let directory = tempfile::tempdir()?;
    let members = three(directory.path(), &extras).await?;
    let api = members[0].api();
    for name in ["empty", "full"] {
        api.json("POST", CLAIMS, &claim(name, "replicated")).await?;
    }
    write_files(&members, 0, "full", FILES).await?;
    // Each member compiles the guest, and the first one removes the files of its mount.
    for turn in 1..=HANDOVERS {
        write_files(&members, turn, "empty", 1).await?;
    }
    let mut empty = Duration::ZERO;
    let mut full = Duration::ZERO;
    for turn in HANDOVERS + 1..=2 * HANDOVERS {
        empty += write_files(&members, turn, "empty", 1).await?;
        full += write_files(&members, turn, "full", 1).await?;
    }
    let what = "CPU time for a handover with 40,000 files";
    report.time(what, full / HANDOVERS, Target::None);
    report.time("  an empty volume", empty / HANDOVERS, Target::None);
    let ratio = full.div_duration_f64(empty);
    report.figure("  ratio", ratio, "times", Target::AtMost(1.5));
    Ok(())
}

/// Writes files on the member whose turn it is, and returns the CPU time of all members.
async fn write_files(
    members: &[Member],
    turn: u32,
    claim: &str,
    count: u32,
) -> anyhow::Result<Duration> {
    let cpu = || -> anyhow::Result<Duration> { members.iter().map(Member::cpu).sum() };
    let member = &members[turn as usize % members.len()];
    let container = json!({"image": GUEST_IMAGE, "args": [format!("/{claim}"), count.to_string()]});
    let before = cpu()?;
    run_on(member, &format!("{claim}-{turn}"), &[claim], container).await?;
    Ok(cpu()?.saturating_sub(before))
}

fn import_programs() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let arguments = ["-ec", include_str!("mounts/image.sh"), "bash"];
    output(Command::new("bash").args(arguments).arg(directory.path()))?;
    containers::import(directory.path(), PROGRAMS_IMAGE)
}

async fn programs(
    report: &mut Report,
    member: &Member,
    workloads: &[Workload],
) -> anyhow::Result<()> {
    let api = member.api();
    for class in CLASSES {
        api.json("POST", CLAIMS, &claim(class, class)).await?;
    }
    for (number, workload) in workloads.iter().enumerate() {
        let container = json!({
            "image": PROGRAMS_IMAGE,
            "command": ["/bin/bash", "-o", "pipefail", "-ec", workload.script],
            "securityContext": {"runAsUser": workload.user},
        });
        let log = run_on(member, &format!("programs-{number}"), &CLASSES, container).await?;
        let replicated = median_rate(&log, "replicated")?;
        let local = median_rate(&log, "local")?;
        report.figure(workload.what, replicated, "/s", Target::None);
        report.figure("  a local claim", local, "/s", Target::None);
        let target = Target::AtLeast(workload.ratio_min);
        report.figure("  ratio", replicated / local, "", target);
    }
    Ok(())
}

/// Returns the median of the lines `CLASS RATE` in a log.
fn median_rate(log: &str, class: &str) -> anyhow::Result<f64> {
    let rate = |line: &str| line.strip_prefix(class)?.trim().parse().ok();
    let mut rates: Vec<f64> = log.lines().filter_map(rate).collect();
    rates.sort_by(f64::total_cmp);
    let median = rates.get(rates.len() / 2).copied();
    median.with_context(|| format!("the log has no rates: {log}"))
}
