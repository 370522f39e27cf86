//! The CPU time and the disk writes that three members need for the workloads of the guest `writes`.
//!
//! CPU times exclude what idle members and a pod without work use, because that would make any two
//! claims look alike. They include the checkpoint that a volume takes once it is idle.

use std::ops::{AddAssign, Range};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};
use tokio::try_join;

use super::{CLAIMS, WRITES_IMAGE, claim, run_pod};
use crate::program::{Node, until};
use crate::{Report, Target};

/// How often the claims take turns.
const ROUNDS: u32 = 3;
/// The target for both workloads beside the earlier binary.
const EARLIER_RATIO_MAX: f64 = 0.6;
/// When a volume takes its last checkpoint, counted from the end of its last pod.
const LAST_CHECKPOINT: Range<Duration> = Duration::from_secs(29)..Duration::from_secs(31);
/// The members have finished their work once they use at most a tenth of this time.
const QUIET_TIME: Duration = Duration::from_millis(200);
/// How long the idle members are measured.
const IDLE_TIME: Duration = Duration::from_secs(5);

/// What all members have used together in some time.
#[derive(Clone, Copy, Default)]
struct Cost {
    seconds: f64,
    cpu_seconds: f64,
    written_bytes: f64,
}

impl AddAssign for Cost {
    fn add_assign(&mut self, other: Self) {
        self.seconds += other.seconds;
        self.cpu_seconds += other.cpu_seconds;
        self.written_bytes += other.written_bytes;
    }
}

impl Cost {
    fn so_far(members: &[Node]) -> Result<Self> {
        let mut cost = Self {
            written_bytes: disk_writes()? as f64,
            ..Self::default()
        };
        for member in members {
            cost.cpu_seconds += member.cpu()?.as_secs_f64();
        }
        Ok(cost)
    }

    async fn during(members: &[Node], work: impl Future<Output = Result<()>>) -> Result<Self> {
        let started = Instant::now();
        let before = Self::so_far(members)?;
        work.await?;
        let after = Self::so_far(members)?;
        Ok(Self {
            seconds: started.elapsed().as_secs_f64(),
            cpu_seconds: after.cpu_seconds - before.cpu_seconds,
            written_bytes: after.written_bytes - before.written_bytes,
        })
    }

    async fn of_waiting(members: &[Node], time: Duration) -> Result<Self> {
        let wait = async {
            sleep(time).await;
            Ok(())
        };
        Self::during(members, wait).await
    }

    /// The CPU seconds beyond those that idle members use in the same time.
    fn above(self, idle: Self) -> f64 {
        self.cpu_seconds - idle.cpu_seconds * self.seconds / idle.seconds
    }
}

/// Returns the bytes that were written to the disk of the temporary directory, by any process.
///
/// A process's own counter in `/proc` is no substitute. It counts a whole folio of the page cache
/// when one page of it changes, although only that page is written.
fn disk_writes() -> Result<u64> {
    /// The position of "write sectors" and their size, from Linux's `Documentation/block/stat.rst`.
    const FIELD: usize = 6;
    const SECTOR_BYTES: u64 = 512;

    let device = Command::new("stat")
        .args(["--printf", "%Hd:%Ld"])
        .arg(std::env::temp_dir())
        .output()?;
    let path = format!("/sys/dev/block/{}/stat", str::from_utf8(&device.stdout)?);
    let counters = std::fs::read_to_string(path).context("TMPDIR must be on a block device")?;
    let sectors = counters.split_whitespace().nth(FIELD);
    Ok(sectors
        .context("the kernel counts writes")?
        .parse::<u64>()?
        * SECTOR_BYTES)
}

/// On a busy machine, a claim's last checkpoint may already have been counted for a later workload.
struct Missed {
    claim: String,
    late: Duration,
}

/// A claim for one workload, and what that has cost so far.
struct Subject<'a> {
    members: &'a [Node],
    claim: String,
    workload: &'static str,
    pods: u32,
    last_pod_ended: Instant,
    work: Cost,
    /// The cost of as many pods that write nothing.
    overhead: Cost,
}

impl<'a> Subject<'a> {
    async fn new(members: &'a [Node], class: &str, workload: &'static str) -> Result<Self> {
        let name = format!("{class}-{workload}");
        let mut claim = claim(&name, class);
        if workload == "gibibyte" {
            claim["spec"]["resources"]["requests"]["storage"] = json!("9Gi");
        }
        members[0].api.json("POST", CLAIMS, &claim).await?;
        let mut subject = Self {
            members,
            claim: name,
            workload,
            pods: 0,
            last_pod_ended: Instant::now(),
            work: Cost::default(),
            overhead: Cost::default(),
        };
        // This creates the volume and compiles the guest.
        subject.run("nothing").await?;
        Ok(subject)
    }

    /// Runs a pod, and waits for the checkpoints and the copy that it has left behind.
    async fn run(&mut self, workload: &str) -> Result<Cost> {
        self.pods += 1;
        let members = self.members;
        let name = format!("{}-{}", self.claim, self.pods);
        let container = json!({"image": WRITES_IMAGE, "args": ["/data/file", workload]});
        let work = async {
            run_pod(&members[0].api, &name, &self.claim, container).await?;
            self.last_pod_ended = Instant::now();
            until("the members are quiet", async || {
                let cost = Cost::of_waiting(members, QUIET_TIME).await.ok()?;
                (cost.cpu_seconds <= cost.seconds / 10.0).then_some(())
            })
            .await
        };
        Cost::during(members, work).await
    }

    async fn run_round(&mut self) -> Result<()> {
        let overhead = self.run("nothing").await?;
        let work = self.run(self.workload).await?;
        self.overhead += overhead;
        self.work += work;
        Ok(())
    }

    async fn add_last_checkpoint(&mut self) -> Result<Option<Missed>> {
        let Range { start, end } = LAST_CHECKPOINT;
        let late = self.last_pod_ended.elapsed().checked_sub(start);
        sleep_until(self.last_pod_ended + start).await;
        let rest = end.saturating_sub(self.last_pod_ended.elapsed());
        self.work += Cost::of_waiting(self.members, rest).await?;
        let claim = self.claim.clone();
        Ok(late.map(|late| Missed { claim, late }))
    }

    fn cpu_millis_per_round(&self, idle: Cost) -> f64 {
        (self.work.above(idle) - self.overhead.above(idle)) * 1e3 / f64::from(ROUNDS)
    }

    fn bytes_per_copy(&self) -> f64 {
        self.work.written_bytes / self.members.len() as f64
    }
}

/// One workload on both kinds of claim, and on a replicated claim of the earlier binary.
struct Comparison<'a> {
    local: Subject<'a>,
    replicated: Subject<'a>,
    earlier: Option<Subject<'a>>,
}

impl<'a> Comparison<'a> {
    async fn run(
        members: &'a [Node],
        earlier_members: Option<&'a [Node]>,
        workload: &'static str,
    ) -> Result<Self> {
        let mut local = Subject::new(members, "local", workload).await?;
        let mut replicated = Subject::new(members, "replicated", workload).await?;
        let mut earlier = match earlier_members {
            Some(members) => Some(Subject::new(members, "replicated", workload).await?),
            None => None,
        };
        for _ in 0..ROUNDS {
            for subject in [&mut local, &mut replicated]
                .into_iter()
                .chain(&mut earlier)
            {
                subject.run_round().await?;
            }
        }
        Ok(Self {
            local,
            replicated,
            earlier,
        })
    }

    fn report(&self, report: &mut Report, what: &str, idle: Idle, ratio_max: f64) {
        let replicated = self.replicated.cpu_millis_per_round(idle.measured);
        let local = self.local.cpu_millis_per_round(idle.measured);
        report.figure(what, replicated, "ms", Target::None);
        report.figure("  a local claim", local, "ms", Target::None);
        report.figure(
            "  ratio",
            replicated / local,
            "times",
            Target::AtMost(ratio_max),
        );
        if let Some(earlier) = &self.earlier {
            let earlier = earlier.cpu_millis_per_round(idle.earlier);
            report.figure("  the earlier binary", earlier, "ms", Target::None);
            let target = Target::AtMost(EARLIER_RATIO_MAX);
            report.figure("  beside that", replicated / earlier, "times", target);
        }
    }
}

/// What the members of each binary use without work.
#[derive(Clone, Copy)]
struct Idle {
    measured: Cost,
    earlier: Cost,
}

/// Waits for the last checkpoints of one cluster's volumes, in the order of their last pods.
async fn add_last_checkpoints(subjects: Vec<&mut Subject<'_>>) -> Result<Vec<Missed>> {
    let mut missed = Vec::new();
    for subject in subjects {
        missed.extend(subject.add_last_checkpoint().await?);
    }
    Ok(missed)
}

/// `earlier` are the members of the earlier binary, if there is one.
pub(super) async fn measure(
    report: &mut Report,
    members: &[Node],
    earlier: Option<&[Node]>,
) -> Result<()> {
    // Each workload has its own volume, so that they wait for their last checkpoints together.
    let mut large = Comparison::run(members, earlier, "large").await?;
    let mut syncs = Comparison::run(members, earlier, "syncs").await?;
    let mut scattered = Subject::new(members, "replicated", "scattered").await?;
    scattered.run("large").await?;
    scattered.run_round().await?;
    let own = vec![&mut large.replicated, &mut syncs.replicated, &mut scattered];
    let others = large.earlier.iter_mut().chain(&mut syncs.earlier).collect();
    let missed = try_join!(add_last_checkpoints(own), add_last_checkpoints(others))?;
    for Missed { claim, late } in missed.0.into_iter().chain(missed.1) {
        let what = format!("too late for the checkpoint of {claim}");
        report.figure(&what, late.as_secs_f64(), "s", Target::AtMost(0.0));
    }
    let (measured, earlier) = try_join!(
        Cost::of_waiting(members, IDLE_TIME),
        Cost::of_waiting(earlier.unwrap_or_default(), IDLE_TIME),
    )?;
    let idle = Idle { measured, earlier };

    let ratio = large.replicated.bytes_per_copy() / f64::from(ROUNDS * (256 << 20));
    let what = "bytes that a copy writes for 256 MiB";
    report.figure(what, ratio, "times", Target::AtMost(1.2));
    let ratio = scattered.bytes_per_copy() / f64::from(10_000 * 4096);
    let what = "  for 10,000 scattered pages";
    report.figure(what, ratio, "times", Target::AtMost(4.0));
    large.report(report, "CPU time for 256 MiB", idle, 6.0);
    syncs.report(report, "CPU time for 2,000 small syncs", idle, 4.5);
    let rate = measured.cpu_seconds * 1e3 / measured.seconds;
    report.figure("CPU time of the idle members", rate, "ms/s", Target::None);
    Ok(())
}

/// Fills a volume. Each GiB leaves its last checkpoint to the next, which favors only the first.
pub(super) async fn growth(report: &mut Report, members: &[Node]) -> Result<()> {
    let mut subject = Subject::new(members, "replicated", "gibibyte").await?;
    let idle = Cost::of_waiting(members, IDLE_TIME).await?;
    let mut seconds = [0.0; 8];
    for (number, seconds) in (1..).zip(&mut seconds) {
        *seconds = subject.run(subject.workload).await?.above(idle);
        let what = format!("CPU time for GiB {number} of a volume");
        report.figure(&what, *seconds, "s", Target::None);
    }
    let [first, .., eighth] = seconds;
    let what = "  the eighth beside the first";
    report.figure(what, eighth / first, "times", Target::AtMost(1.3));
    Ok(())
}
