//! Traffic between the containers of one Compose file, under the measured binary and under Docker
//! Compose. It needs Docker Engine, `docker-compose`, Redis, a static busybox, and the host network,
//! so no other cluster may run.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};

use super::{SOCKET, import};
use crate::program::{MEASURED, Node, named, output};
use crate::rounds::{ROUNDS, median_of};
use crate::{Report, Target};

const IMAGE: &str = "coracle.bench/neighbors:1";
/// Fills the directory `$1` with this machine's programs.
const FILL_IMAGE: &str = r#"
programs=$(which redis-server redis-benchmark bash dd head sleep)
cp -L --parents $(ldd $programs | grep -o '/[^ ]* ' | sort -u) "$1"
mkdir -p "$1/bin"
cp -L $programs /bin/busybox "$1/bin"
chmod 755 "$1"
"#;
const PROJECT: &str = r#"
name: coracle-bench
x-common: &common {image: "coracle.bench/neighbors:1", pull_policy: never, restart: always, stop_grace_period: 1s}
services:
  redis: {<<: *common, command: [redis-server, --save, "", --protected-mode, "no"]}
  stream: {<<: *common, command: [busybox, nc, -ll, -p, "9000", -e, /bin/dd, if=/dev/zero, bs=256K, count=8K]}
  bench-client: {<<: *common, command: [sleep, infinity], depends_on: [redis, stream]}
"#;
/// The length of the stream in [`PROJECT`].
const STREAM_BYTES: u64 = 2 << 30;
const REQUESTS: u32 = 50_000;
/// The unit of `/proc/stat`.
const TICK_MICROS: f64 = 10_000.0;

/// The client's container on one side, and its figures in each round.
struct Side {
    container: String,
    request_micros: Vec<f64>,
    gigabytes_per_second: Vec<f64>,
}

impl Side {
    /// Finds the container whose label of this name says that it is the client.
    fn with_label(label: &str) -> anyhow::Result<Self> {
        let filter = format!("label={label}=bench-client");
        let found = output(Command::new("docker").args(["ps", "-q", "--filter", &filter]))?;
        ensure!(!found.is_empty(), "no container has the {filter}");
        Ok(Self {
            container: found.trim().to_owned(),
            request_micros: Vec::new(),
            gigabytes_per_second: Vec::new(),
        })
    }

    fn run(&self, script: &str) -> anyhow::Result<String> {
        output(Command::new("docker").args(["exec", &self.container, "bash", "-ec", script]))
    }

    fn run_round(&mut self) -> anyhow::Result<()> {
        // The container reads the machine's counters, so that `docker exec` is not measured.
        let counters = self.run(&format!(
            "head -1 /proc/stat; redis-benchmark -h redis -c 1 -n {REQUESTS} -t get -q >/dev/null; head -1 /proc/stat"
        ))?;
        let (before, after) = counters.split_once('\n').context("no counters")?;
        let micros = (busy_ticks(after)? - busy_ticks(before)?) * TICK_MICROS;
        self.request_micros.push(micros / f64::from(REQUESTS));

        let copied = self.run("dd of=/dev/null bs=256K </dev/tcp/stream/9000 2>&1")?;
        // The last line reads "2147483648 bytes (2.1 GB, 2.0 GiB) copied, 0.9 s, 2.4 GB/s".
        let seconds = copied
            .split_once(&format!("\n{STREAM_BYTES} bytes"))
            .and_then(|(_, rest)| rest.split_once("copied, ")?.1.split_once(" s"));
        let (seconds, _) = seconds.with_context(|| format!("the stream broke off: {copied}"))?;
        let speed = STREAM_BYTES as f64 / 1e9 / seconds.parse::<f64>()?;
        self.gigabytes_per_second.push(speed);
        Ok(())
    }
}

/// Adds up the time in programs, in the kernel and in interrupts, from the first line of
/// `/proc/stat`.
fn busy_ticks(line: &str) -> anyhow::Result<f64> {
    let columns = line.split_whitespace().skip(1).map(str::parse::<f64>);
    let ticks = columns.collect::<Result<Vec<_>, _>>()?;
    let [user, nice, system, _idle, _waiting, hard, soft, ..] = ticks[..] else {
        anyhow::bail!("/proc/stat has too few columns: {line}");
    };
    Ok(user + nice + system + hard + soft)
}

/// Runs the project twice at the same time, and lets the two clients take turns.
pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let program = named(MEASURED)?;
    let files = tempfile::tempdir()?;
    let fill = ["-ec", FILL_IMAGE, "bash"];
    output(Command::new("bash").args(fill).arg(files.path()))?;
    import(files.path(), IMAGE)?;

    let home = tempfile::tempdir()?;
    let project = home.path().join("compose.yaml");
    std::fs::write(&project, PROJECT)?;
    let engine = std::env::var("DOCKER_HOST").unwrap_or_else(|_| SOCKET.to_owned());
    let socket = engine.trim_start_matches("unix://");
    let arguments = ["--memory", "--docker", socket, "--host-network", "auto"];
    let node = Node::up(&program, home.path(), &arguments).await?;
    let compared = compare(report, &node, &project);
    let removed = compose(&project, &["down"]);
    node.stop()?;
    compared.and(removed)
}

fn compose(project: &Path, arguments: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new("docker-compose");
    output(command.arg("-f").arg(project).args(arguments)).map(drop)
}

fn compare(report: &mut Report, node: &Node, project: &Path) -> anyhow::Result<()> {
    compose(project, &["up", "--detach"])?;
    let mut peer = Side::with_label("com.docker.compose.service")?;
    let apply = ["apply", "--wait", "5m", "-f"];
    output(node.command().args(apply).arg(project))?;
    let mut ours = Side::with_label("coracle.dev/container")?;
    for _ in 0..ROUNDS {
        peer.run_round()?;
        ours.run_round()?;
    }

    let our_time = median_of(ours.request_micros);
    let peer_time = median_of(peer.request_micros);
    let what = "the machine's CPU time for a Redis request between containers";
    report.figure(what, our_time, "µs", Target::None);
    report.figure("  under Compose", peer_time, "µs", Target::None);
    report.figure("  ratio", our_time / peer_time, "", Target::AtMost(1.2));

    let our_speed = median_of(ours.gigabytes_per_second);
    let peer_speed = median_of(peer.gigabytes_per_second);
    let what = "a stream between containers";
    report.figure(what, our_speed, "GB/s", Target::None);
    report.figure("  under Compose", peer_speed, "GB/s", Target::None);
    report.figure("  ratio", our_speed / peer_speed, "", Target::AtLeast(0.85));
    Ok(())
}
