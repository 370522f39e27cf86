//! A Job as WebAssembly and as a container: the time from its creation until it is Complete, and
//! the memory of a running one.
//!
//! Both programs do nothing, so the figures are the cost of the runtime. The containers need Docker
//! Engine, root and busybox-static.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::load::Watch;
use crate::members::{Extras, Member, WasmNode, free_address};
use crate::report::median;
use crate::{Report, Target, containers, wasm};

const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const ENDS: &str = r#"(module (memory (export "memory") 1) (func (export "_start")))"#;
/// The number of Jobs that are timed in sequence.
const RUNS: usize = 20;
const TIMEOUT: Duration = Duration::from_mins(5);
/// How long allocators get to release the memory used during startup.
const MEMORY_RELEASE: Duration = Duration::from_secs(5);

/// One side of the comparison.
struct Side {
    name: &'static str,
    /// A container that exits at once, and one that sleeps.
    ends: Value,
    sleeps: Value,
    /// The number of concurrent Jobs for the memory measurement: enough to stand out from the
    /// noise.
    together: usize,
    /// The bytes that the runtime uses outside the member's process.
    outside: fn() -> anyhow::Result<u64>,
}

/// Measures both sides, each on a member of its own with fsync.
pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut images = Vec::new();
    let mut module = |name: &str, text: &str| {
        let image = format!("example.com/{name}:1");
        let file = directory.path().join(name);
        std::fs::write(&file, text)?;
        images.push((image.clone(), file));
        anyhow::Ok(json!({"name": "main", "image": image}))
    };
    let ends = module("ends", ENDS)?;
    let sleeps = module("sleeps", wasm::SLEEPS)?;
    let extras = Extras {
        wasm: Some(WasmNode { pods: 1000, images }),
        ..Extras::default()
    };
    let member = Member::start(
        &directory.path().join("wasm"),
        free_address()?,
        None,
        &extras,
    )?;
    Side {
        name: "WebAssembly",
        ends,
        sleeps,
        together: 300,
        outside: || Ok(0),
    }
    .measure(report, member)
    .await?;
    if let Err(error) = containers::image() {
        report.figure(
            &format!("no containers to compare with: {error:#}"),
            0.0,
            "",
            Target::None,
        );
        return Ok(());
    }
    let sleep = |seconds: &str| json!({"name": "main", "image": containers::IMAGE, "command": ["/bin/sleep", seconds]});
    let (member, node) = containers::one_node(
        &directory.path().join("docker"),
        Path::new(containers::SOCKET),
    )?;
    let side = Side {
        name: "container",
        ends: sleep("0"),
        sleeps: sleep("1000000"),
        together: 20,
        outside: engine_memory,
    };
    let result = side.measure(report, member).await;
    containers::remove(&[&node, containers::OURS])?;
    result
}

impl Side {
    async fn measure(&self, report: &mut Report, member: Member) -> anyhow::Result<()> {
        let api = member.api();
        let mut client = api.connect().await?;
        let mut jobs = api.watch(JOBS, None).await?;
        let mut run = async |name: String, container: &Value, is_reached: fn(&Value) -> bool| {
            let pod = json!({"restartPolicy": "Never", "containers": [container]});
            let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": {"template": {"spec": pod}}});
            let began = Instant::now();
            client.bytes("POST", JOBS, &job).await?;
            until(&mut jobs, &name, is_reached).await?;
            anyhow::Ok(began.elapsed())
        };
        let mut times = Vec::new();
        for number in 0..=RUNS {
            times.push(
                run(format!("ends-{number}"), &self.ends, |status| {
                    status["completionTime"].is_string()
                })
                .await?,
            );
        }
        let first = times.remove(0);
        report.time(
            &format!("a {} Job from create to Complete, fsync, median", self.name),
            median(times),
            Target::None,
        );
        report.time("  the first one of the node", first, Target::None);
        let mut used = Vec::new();
        for numbers in [0..=0, 1..=self.together] {
            for number in numbers {
                run(format!("sleeps-{number}"), &self.sleeps, |status| {
                    status["ready"] == 1
                })
                .await?;
            }
            tokio::time::sleep(MEMORY_RELEASE).await;
            used.push(member.resident()? + (self.outside)()?);
        }
        let each = used[1].saturating_sub(used[0]) as f64 / self.together as f64 / 1024.0;
        report.figure(
            &format!("  memory for each of {} running Jobs", self.together),
            each,
            "KiB",
            Target::None,
        );
        Ok(())
    }
}

async fn until(jobs: &mut Watch, name: &str, is_reached: fn(&Value) -> bool) -> anyhow::Result<()> {
    loop {
        let job = tokio::time::timeout(TIMEOUT, jobs.next())
            .await
            .with_context(|| format!("Job {name} is stuck"))??;
        if job["metadata"]["name"] == name && is_reached(&job["status"]) {
            return Ok(());
        }
    }
}

/// Returns the proportional set size, in bytes, of the Engine's daemons, its shims and their
/// children. Kernel memory is not included.
fn engine_memory() -> anyhow::Result<u64> {
    let field = |pid: &str, file: &str, name: &str| {
        let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
        Some(
            text.lines()
                .find_map(|line| line.strip_prefix(name))?
                .split_whitespace()
                .next()?
                .to_owned(),
        )
    };
    let is_engine = |pid: &str| {
        field(pid, "status", "Name:")
            .is_some_and(|name| name == "dockerd" || name.starts_with("containerd"))
    };
    let pids =
        std::fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let kibibytes: u64 = pids
        .filter(|pid| {
            is_engine(pid) || field(pid, "status", "PPid:").is_some_and(|parent| is_engine(&parent))
        })
        .filter_map(|pid| field(&pid, "smaps_rollup", "Pss:")?.parse::<u64>().ok())
        .sum();
    anyhow::ensure!(
        kibibytes > 0,
        "cannot read the memory of Docker Engine: run as root on the Engine's machine"
    );
    Ok(kibibytes << 10)
}
