//! The first start of a program in each language: the table in `docs/performance.md`.
//!
//! It measures the binary that `CORACLE_BENCH_PROGRAM` names, so two versions can be compared. It
//! needs kubectl and the examples' toolchains: Go, clang with lld and wasi-libc, and the Python
//! packages `ziglang` and `componentize-py`.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::objects::PODS;
use crate::program::{self, Node, Process, output, until};
use crate::report::{process_cpu, process_memory};
use crate::{Report, Target};

/// The examples of `examples/guests/hello/build` whose programs print a line at their start, with
/// the target for that line in milliseconds.
const EXAMPLES: [(&str, Target); 8] = [
    ("go-job", Target::AtMost(800.0)),
    ("go", Target::None),
    ("python", Target::AtMost(3_500.0)),
    ("c", Target::None),
    ("c-clang", Target::None),
    ("zig", Target::None),
    ("rust-wasip1", Target::None),
    ("rust-net", Target::None),
];
/// Idle threads exit after ten seconds, and the allocator then releases their memory.
const MEMORY_RELEASE: Duration = Duration::from_secs(12);
/// The number of pods over which memory use is averaged.
const IDLE_PODS: u32 = 20;
const MIB: f64 = 1_048_576.0;

/// Measures the examples that `wanted` accepts, each on a new cluster.
pub async fn measure(report: &mut Report, wanted: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    for (name, target) in EXAMPLES.into_iter().filter(|(name, _)| wanted(name)) {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("guest.wasm");
        output(
            Command::new(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/../examples/guests/hello/build"
            ))
            .arg(name)
            .arg(&file),
        )?;
        report.figure(
            &format!("{name}: size"),
            file.metadata()?.len() as f64 / 1e3,
            "kB",
            Target::None,
        );
        Node::up(&program::named(program::MEASURED)?, dir.path(), &[])
            .await?
            .measure(report, &file, target)
            .await?;
        if let Some(took) = in_wasmtime(&file) {
            report.time(
                "  first line from `wasmtime run` without its cache",
                took,
                Target::None,
            );
        }
    }
    Ok(())
}

/// Returns `None` if wasmtime is not on the `PATH` or the program printed nothing.
fn in_wasmtime(file: &Path) -> Option<Duration> {
    let started = Instant::now();
    let mut command = Command::new("wasmtime");
    command
        .args(["run", "-C", "cache=n"])
        .arg(file)
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut process = Process(command.spawn().ok()?);
    BufReader::new(process.0.stdout.take()?)
        .lines()
        .next()?
        .ok()
        .map(|_| started.elapsed())
}

impl Node {
    /// Creates a pod and waits for its first line of output. Returns `false` if the memory limit,
    /// in bytes, was too low.
    async fn starts(&self, name: &str, limit: u64) -> anyhow::Result<bool> {
        let resources =
            json!({"limits": {"memory": limit.to_string()}, "requests": {"memory": "1"}});
        let container =
            json!({"name": "main", "image": "example.com/guest:1", "resources": resources});
        let spec = json!({"restartPolicy": "Never", "containers": [container]});
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        let mut api = self.api.connect().await?;
        api.bytes("POST", PODS, &pod).await?;
        let path = format!("{PODS}/{name}/log");
        let log = until("the pod prints", async || {
            api.bytes("GET", &path, &Value::Null)
                .await
                .ok()
                .filter(|log| log.contains(&b'\n'))
        });
        Ok(log.await?.starts_with(b"starting"))
    }

    fn compiles(&self) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.pid()))
            .into_iter()
            .flatten()
            .flatten();
        threads
            .filter_map(|thread| std::fs::read(thread.path().join("comm")).ok())
            .any(|name| name.starts_with(b"coracle-compile"))
    }

    async fn measure(self, report: &mut Report, file: &Path, target: Target) -> anyhow::Result<()> {
        let pid = self.pid();
        let resident = || process_memory(pid).map(|bytes| bytes as f64 / MIB);
        let cpu = process_cpu(pid)?;
        let memory = resident()?;
        let started = Instant::now();
        output(
            self.command()
                .args(["image", "import", "example.com/guest:1"])
                .arg(file),
        )?;
        let mut too_little = 0_u64;
        let mut enough = 64 << 20;
        ensure!(
            self.starts("first", enough).await?,
            "the program does not start"
        );
        report.time(
            "  from the import to the pod's first line",
            started.elapsed(),
            target,
        );
        report.time(
            "  the node's CPU time until then",
            process_cpu(pid)?.saturating_sub(cpu),
            Target::None,
        );
        sleep(Duration::from_secs(1)).await;
        until("the code is optimized", async || {
            (!self.compiles()).then_some(())
        })
        .await?;
        report.time(
            "  the same until the code is optimized",
            process_cpu(pid)?.saturating_sub(cpu),
            Target::None,
        );
        sleep(MEMORY_RELEASE).await;
        report.figure(
            "  resident memory that stays, the pod's included",
            resident()? - memory,
            "MiB",
            Target::None,
        );
        while enough - too_little > 64 << 10 {
            let limit = too_little.midpoint(enough);
            if self.starts(&format!("limit-{limit}"), limit).await? {
                enough = limit;
            } else {
                too_little = limit;
            }
        }
        report.figure(
            "  the least limits.memory for that line",
            enough as f64 / MIB,
            "MiB",
            Target::None,
        );
        // The pods of the search leave free memory behind, which would hide the cost of the next
        // ones.
        sleep(MEMORY_RELEASE).await;
        let memory = resident()?;
        for number in 0..IDLE_PODS {
            ensure!(
                self.starts(&format!("idle-{number}"), 2 * enough).await?,
                "a further pod does not start"
            );
        }
        sleep(MEMORY_RELEASE).await;
        report.figure(
            "  resident memory of a further idle pod (of a job: a finished pod)",
            (resident()? - memory) / f64::from(IDLE_PODS),
            "MiB",
            Target::None,
        );
        output(
            self.command()
                .args(["down", "--data-dir"])
                .arg(self.dir.join("data")),
        )
        .map(drop)
    }
}
