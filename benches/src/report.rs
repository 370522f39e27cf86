//! Figures and their targets, printed as they come.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::{Duration, Instant};

use anyhow::Context as _;

/// The target for a figure.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    AtMost(f64),
    AtLeast(f64),
    /// The figure has no target.
    None,
}

/// Prints figures, and counts those that miss their target.
#[derive(Debug, Default)]
pub struct Report {
    met: usize,
    missed: usize,
    /// The lines of an earlier run that no figure has been compared with yet.
    baseline: Vec<String>,
}

impl Report {
    /// A report that compares each figure with the same one in the output of an earlier run.
    pub fn beside(earlier: &str) -> Self {
        Self {
            baseline: earlier.lines().map(str::to_owned).collect(),
            ..Self::default()
        }
    }

    /// Takes the earlier run's next figure with this label. Labels such as "ratio" repeat.
    fn take_earlier(&mut self, label: &str) -> Option<f64> {
        let mut lines = self.baseline.iter().enumerate();
        let (index, figure) = lines.find_map(|(index, line)| {
            let figure = line.strip_prefix(label)?.split_whitespace().next()?;
            Some((index, figure.parse().ok()?))
        })?;
        self.baseline.remove(index);
        Some(figure)
    }

    /// Prints a figure with its unit.
    #[expect(clippy::print_stdout, reason = "a bench prints its figures")]
    pub fn figure(&mut self, what: &str, value: f64, unit: &str, target: Target) {
        let (wanted, met) = match target {
            Target::AtMost(most) => (format!("at most {most} {unit}"), Some(value <= most)),
            Target::AtLeast(least) => (format!("at least {least} {unit}"), Some(value >= least)),
            Target::None => (String::new(), None),
        };
        let verdict = match met {
            Some(true) => "met",
            Some(false) => "MISSED",
            None => "",
        };
        self.met += usize::from(met == Some(true));
        self.missed += usize::from(met == Some(false));
        let label = format!("{what:<72} ");
        let compared = self.take_earlier(&label).map_or_default(|earlier| {
            format!(" {:.2} times the baseline's {earlier:.2}", value / earlier)
        });
        println!("{label}{value:>10.2} {unit:<6} {wanted:<24} {verdict:<6}{compared}");
    }

    /// Prints a duration in milliseconds.
    pub fn time(&mut self, what: &str, time: Duration, target: Target) {
        self.figure(what, time.as_secs_f64() * 1e3, "ms", target);
    }

    /// Prints the closing summary line.
    #[expect(clippy::print_stdout, reason = "a bench prints its figures")]
    pub fn end(&self) {
        println!("{} of {} targets met", self.met, self.met + self.missed);
    }
}

pub(crate) fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

/// How long a future takes.
pub(crate) async fn timed<T>(future: impl Future<Output = T>) -> (Duration, T) {
    let started = Instant::now();
    let value = future.await;
    (started.elapsed(), value)
}

/// A stopwatch for the CPU time of this process's threads.
pub(crate) struct CpuTime {
    /// Each thread's CPU time at the start, in nanoseconds.
    before: BTreeMap<OsString, u64>,
}

impl CpuTime {
    /// The CPU time of all threads.
    pub(crate) fn of_all() -> anyhow::Result<Self> {
        Ok(Self { before: threads()? })
    }

    /// Returns the CPU time since the start. Threads that have exited are not counted, but the
    /// measured threads are never idle for long enough to exit.
    pub(crate) fn used(&self) -> anyhow::Result<Duration> {
        let since =
            |(thread, now): (_, u64)| now - self.before.get(&thread).copied().unwrap_or_default();
        Ok(Duration::from_nanos(
            threads()?.into_iter().map(since).sum(),
        ))
    }
}

/// Returns each thread's CPU time in nanoseconds, by thread ID.
fn threads() -> anyhow::Result<BTreeMap<OsString, u64>> {
    let mut threads = BTreeMap::new();
    for task in std::fs::read_dir("/proc/self/task")? {
        let task = task?;
        // A thread that has just exited has no such file.
        let Ok(text) = std::fs::read_to_string(task.path().join("schedstat")) else {
            continue;
        };
        let nanos = text
            .split_whitespace()
            .next()
            .and_then(|field| field.parse().ok());
        threads.insert(
            task.file_name(),
            nanos.context("/proc/self/task/*/schedstat has no CPU time")?,
        );
    }
    anyhow::ensure!(!threads.is_empty(), "/proc/self/task names no thread");
    Ok(threads)
}

/// Returns the CPU time that another process has used.
pub(crate) fn process_cpu(pid: u32) -> anyhow::Result<Duration> {
    cpu_in_stat(pid, 11)
}

/// Returns the CPU time of the children that this process has waited for.
pub(crate) fn children_cpu() -> anyhow::Result<Duration> {
    cpu_in_stat(std::process::id(), 13)
}

/// Adds a user time and the system time after it. `field` counts from the process's state.
fn cpu_in_stat(pid: u32, field: usize) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields: Vec<&str> = stat
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .collect();
    let ticks: u64 = fields[field].parse::<u64>()? + fields[field + 1].parse::<u64>()?;
    // A tick is a hundredth of a second on Linux.
    Ok(Duration::from_millis(ticks * 10))
}

/// The resident bytes of another process.
pub(crate) fn process_memory(pid: u32) -> anyhow::Result<u64> {
    bytes_in_status(pid, "VmRSS:")
}

/// The most resident bytes that another process has had since [`forget_peak_memory`].
pub(crate) fn peak_memory(pid: u32) -> anyhow::Result<u64> {
    bytes_in_status(pid, "VmHWM:")
}

pub(crate) fn forget_peak_memory(pid: u32) -> anyhow::Result<()> {
    // proc_pid_clear_refs(5) explains the number.
    Ok(std::fs::write(format!("/proc/{pid}/clear_refs"), "5")?)
}

fn bytes_in_status(pid: u32, name: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .context("it runs")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? << 10)
}
