//! Uploads, calls, replaces and removes plugins, while some of them trap, spin and allocate.
//!
//! This file uses nothing from the other tests, so it can also be part of a program. It reads the
//! process's usage from `/proc`, so that process must run nothing else.

use std::cell::Cell;
use std::fmt;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle::Cluster;
use coracle::component::{Call, CallErrorKind};
use coracle::plugin::{Instances, Plugin};
use futures_util::{StreamExt as _, stream};
use tokio::time::{MissedTickBehavior, interval};

use self::bindings::Tenant;

mod bindings {
    coracle::bindgen!(Tenant {
        inline: "package test:endurance; world tenant { export handle: func(input: u32) -> u32; }",
    });
}

const TENANTS: usize = 50;
/// How many plugins are changed or called at the same time.
const AT_ONCE: usize = 16;
/// The pace of the calls that run during changes.
const CALL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a call may wait for its pod after a restart, and how long the final cleanup may take.
const TIMEOUT: Duration = Duration::from_mins(2);
const SPIN_TIMEOUT: Duration = Duration::from_millis(50);
const PLUGIN_MEMORY: u64 = 8 << 20;

// The inputs of a plugin.
const INNOCENT: u32 = 0;
const TRAP: u32 = 1;
const SPIN: u32 = 2;
const ALLOCATE: u32 = 3;
/// Among this many plugins, one traps, one spins and one allocates.
const GROUP_SIZE: usize = 20;

// A cluster keeps the history of its objects, even after they are gone. Raft's log holds up to
// 64 MiB and a tail of 16 MiB, and the watch window up to 64 MiB.
const HISTORY_BYTES_PER_PLUGIN: u64 = 768 << 10;
const HISTORY_BYTES_MAX: u64 = (64 + 16 + 64) << 20;
/// An idle cluster drops its history after this long, except for the tail of the log.
const HISTORY_TTL: Duration = Duration::from_mins(5);
const LOG_TAIL_BYTES_MAX: u64 = 16 << 20;

// What may remain regardless of the number of plugins, such as the allocator's partly used pages
// and the warm slots of wasmtime's pool.
const MEMORY_SLACK: u64 = 32 << 20;
const FILE_BYTES_SLACK: u64 = 64 << 10;
const FILES_SLACK: usize = 8;
/// The machine code of this many removed images may stay.
const ORPHANED_CODE_FILES_MAX: usize = 256;
const DESCRIPTORS_SLACK: usize = 8;

/// What the last check allows for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum History {
    Kept,
    /// The scenario waits for several minutes.
    Expired,
}

/// Runs the scenario with this many plugins, all of which exist at the same time. It prints its
/// progress to standard error, and panics if a check fails.
pub(crate) async fn run(plugins: usize, history: History) {
    let directory = tempfile::tempdir().unwrap();
    let mut host = Host::start(directory.path()).await;

    // The first plugins pay for the engine, the compiler and their threads.
    let first = ALLOCATE as usize + 1;
    host.upload(0..first).await;
    host.replace(0..first).await;
    host.remove_last(first).await;
    let before = Usage::measure(directory.path());

    // Each restart finds the plugins in another state. The last one comes early enough that it
    // cannot hide what an update or a removal leaks.
    let half = plugins / 2;
    host.upload(0..half).await;
    host = host.restart().await;
    host.upload(half..plugins).await;
    host.call_all().await;
    host.replace(0..half).await;
    host = host.restart().await;
    host.replace(half..plugins).await;
    host.call_all().await;
    host.remove_last(plugins - half).await;
    host.remove_last(half).await;

    assert!(host.cluster.plugins().await.unwrap().is_empty());
    assert!(host.cluster.images().await.unwrap().is_empty());
    let history_bytes = HISTORY_BYTES_MAX.min(plugins as u64 * HISTORY_BYTES_PER_PLUGIN);
    host.wait_for_usage(&before.allowing_for(history_bytes), TIMEOUT)
        .await;
    if history == History::Expired {
        let limit = before.allowing_for(LOG_TAIL_BYTES_MAX);
        host.wait_for_usage(&limit, HISTORY_TTL + TIMEOUT).await;
    }
    host.cluster.shutdown().await.unwrap();
}

struct Host {
    directory: PathBuf,
    cluster: Cluster,
    /// The plugins, each at the index of its number.
    deployed: Vec<Deployed>,
}

impl Host {
    async fn start(directory: &Path) -> Self {
        let builder = Cluster::builder().data_dir(directory);
        Self {
            directory: directory.to_owned(),
            cluster: Box::pin(builder.start()).await.unwrap(),
            deployed: Vec::new(),
        }
    }

    /// Restarts the cluster, and calls every plugin without waiting for it to be ready.
    async fn restart(self) -> Self {
        let began = Instant::now();
        self.cluster.shutdown().await.unwrap();
        let mut host = Self::start(&self.directory).await;
        for mut deployed in self.deployed {
            let found = host.cluster.find_plugin(&name(deployed.number)).await;
            deployed.plugin = found.unwrap();
            host.deployed.push(deployed);
        }
        for_each(&host.deployed, Deployed::call).await;
        host.report("restarted", host.deployed.len(), began);
        host
    }

    async fn upload(&mut self, numbers: Range<usize>) {
        let began = Instant::now();
        let uploads = stream::iter(numbers).map(|number| Deployed::new(&self.cluster, number));
        let uploads = uploads.buffered(AT_ONCE).collect::<Vec<_>>();
        let uploaded = while_calling(&self.deployed, uploads).await;
        let count = uploaded.len();
        self.deployed.extend(uploaded);
        self.report("uploaded", count, began);
    }

    async fn call_all(&self) {
        let began = Instant::now();
        for_each(&self.deployed, Deployed::call).await;
        self.report("called", self.deployed.len(), began);
    }

    async fn replace(&self, numbers: Range<usize>) {
        let began = Instant::now();
        let replaced = &self.deployed[numbers];
        while_calling(&self.deployed, for_each(replaced, Deployed::replace)).await;
        self.report("replaced", replaced.len(), began);
    }

    async fn remove_last(&mut self, count: usize) {
        let began = Instant::now();
        let removed = self.deployed.split_off(self.deployed.len() - count);
        while_calling(&self.deployed, for_each(&removed, Deployed::remove)).await;
        self.report("removed", count, began);
    }

    /// Waits for the node to free what the removed plugins had, which it does in the background.
    async fn wait_for_usage(&self, limit: &Usage, timeout: Duration) {
        let began = Instant::now();
        let mut polls = interval(Duration::from_secs(1));
        loop {
            polls.tick().await;
            let usage = Usage::measure(&self.directory);
            if usage.is_within(limit) {
                print(&format!("at the end: {usage}\nthe limits: {limit}"));
                return;
            }
            if began.elapsed() > timeout {
                let mut files = list(&self.directory);
                files.sort_by_key(|file| std::cmp::Reverse(file.bytes));
                for file in files.iter().take(40) {
                    print(&format!("{:>10} {}", file.bytes, file.path.display()));
                }
                panic!("too much is left: {usage}\nthe limits: {limit}");
            }
        }
    }

    fn report(&self, verb: &str, count: usize, began: Instant) {
        let seconds = began.elapsed().as_secs_f64();
        let rate = count as f64 / seconds;
        let usage = Usage::measure(&self.directory);
        print(&format!(
            "{verb} {count} plugins in {seconds:.1} s ({rate:.0} a second): {usage}"
        ));
    }
}

struct Deployed {
    number: usize,
    plugin: Plugin<Tenant>,
    /// The last version whose rollout has returned: 0 or 1.
    version: Cell<usize>,
}

impl Deployed {
    async fn new(cluster: &Cluster, number: usize) -> Self {
        let instances = if number.is_multiple_of(3) {
            Instances::Pooled
        } else {
            Instances::Fresh
        };
        let builder = cluster.plugin::<Tenant>(&name(number));
        let builder = builder.wasm(component(answer(number, 0)));
        let builder = builder.memory(PLUGIN_MEMORY).instances(instances);
        let deployed = Self {
            number,
            plugin: builder.deploy().await.unwrap(),
            version: Cell::new(0),
        };
        deployed.call().await;
        deployed
    }

    async fn replace(&self) {
        let update = self.plugin.update(component(answer(self.number, 1)));
        let updated = while_calling(std::slice::from_ref(self), update).await;
        updated.unwrap();
        self.version.set(1);
        self.call().await;
    }

    async fn remove(&self) {
        self.plugin.remove().await.unwrap();
        let error = self.send(INNOCENT).await.unwrap_err();
        assert_eq!(error.kind(), CallErrorKind::NotFound, "{error}");
    }

    /// Makes an innocent call. Some plugins get a harmful one at the same time.
    async fn call(&self) {
        tokio::join!(self.call_harmfully(), self.call_innocently());
    }

    async fn call_innocently(&self) {
        let plugin = &self.plugin;
        let expected = answer(self.number, self.version.get())..=answer(self.number, 1);
        match self.send(INNOCENT).await {
            Ok(answer) => assert!(expected.contains(&answer), "{plugin:?} answers {answer}"),
            Err(error) => panic!("an innocent call to {plugin:?} failed: {error:?}"),
        }
    }

    async fn call_harmfully(&self) {
        use CallErrorKind::{OutOfMemory, Timeout, Trap, Unavailable};

        let input = (self.number % GROUP_SIZE) as u32;
        let expected: &[CallErrorKind] = match input {
            TRAP => &[Trap],
            // Its timeout is so short that it can expire before the call starts.
            SPIN => &[Timeout, Unavailable],
            ALLOCATE => &[OutOfMemory],
            _ => return,
        };
        let error = self.send(input).await.unwrap_err();
        let plugin = &self.plugin;
        assert!(expected.contains(&error.kind()), "{plugin:?}: {error:?}");
    }

    fn send(&self, input: u32) -> Call<'_, u32> {
        let plugin = &self.plugin;
        let call = plugin.call(async move |tenant, store| tenant.call_handle(store, input).await);
        call.timeout(if input == SPIN { SPIN_TIMEOUT } else { TIMEOUT })
    }
}

fn name(number: usize) -> String {
    format!("tenant-{}/plugin-{number}", number % TENANTS)
}

/// Each version of each plugin has its own answer, and therefore its own image and code.
fn answer(number: usize, version: usize) -> u32 {
    (2 * number + version) as u32
}

fn component(answer: u32) -> String {
    format!(
        r#"(component
    (core module $m
        (memory 1)
        (func (export "f") (param $input i32) (result i32)
            (if (i32.eq (local.get $input) (i32.const {TRAP})) (then unreachable))
            (if (i32.eq (local.get $input) (i32.const {SPIN})) (then (loop $again (br $again))))
            (if (i32.eq (local.get $input) (i32.const {ALLOCATE}))
                (then (loop $again
                    (memory.fill
                        (i32.mul (memory.grow (i32.const 1)) (i32.const 65536))
                        (i32.const 1)
                        (i32.const 65536))
                    (br $again))))
            (i32.const {answer})))
    (core instance $i (instantiate $m))
    (func (export "handle") (param "input" u32) (result u32) (canon lift (core func $i "f"))))"#
    )
}

async fn for_each<'a, F>(plugins: &'a [Deployed], action: impl FnMut(&'a Deployed) -> F)
where
    F: Future<Output = ()>,
{
    let plugins = stream::iter(plugins);
    plugins.for_each_concurrent(AT_ONCE, action).await;
}

/// Calls the plugins in turn for as long as `work` runs. The last call is finished, not canceled.
async fn while_calling<T>(plugins: &[Deployed], work: impl Future<Output = T>) -> T {
    let is_done = Cell::new(false);
    let calls = async {
        let mut pace = interval(CALL_INTERVAL);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for deployed in plugins.iter().cycle().take_while(|_| !is_done.get()) {
            deployed.call().await;
            pace.tick().await;
        }
    };
    let work = async {
        let result = work.await;
        is_done.set(true);
        result
    };
    let (result, ()) = tokio::join!(work, calls);
    result
}

/// What the process and its data directory use.
struct Usage {
    /// Resident memory that no file backs.
    memory: u64,
    descriptors: usize,
    /// The size of Raft's log and snapshots.
    raft_bytes: u64,
    /// The number of files in the store of machine code.
    code_files: usize,
    /// The number and size of all other files. Directories count toward the number.
    files: usize,
    file_bytes: u64,
}

impl Usage {
    fn measure(directory: &Path) -> Self {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with("RssAnon:"));
        let kibibytes = line.unwrap().split_whitespace().nth(1).unwrap();
        let files = list(directory).into_iter();
        let (raft, others): (Vec<_>, Vec<_>) = files.partition(File::belongs_to_raft);
        let (code, others): (Vec<_>, Vec<_>) = others.into_iter().partition(File::is_stored_code);
        Self {
            memory: kibibytes.parse::<u64>().unwrap() << 10,
            descriptors: fs::read_dir("/proc/self/fd").unwrap().count(),
            raft_bytes: raft.iter().map(|file| file.bytes).sum(),
            code_files: code.len(),
            files: others.len(),
            file_bytes: others.iter().map(|file| file.bytes).sum(),
        }
    }

    /// Returns the most that may be in use while the cluster keeps this many bytes of history.
    fn allowing_for(&self, history: u64) -> Self {
        Self {
            memory: self.memory + history + MEMORY_SLACK,
            descriptors: self.descriptors + DESCRIPTORS_SLACK,
            raft_bytes: self.raft_bytes + history,
            code_files: self.code_files + ORPHANED_CODE_FILES_MAX,
            files: self.files + FILES_SLACK,
            file_bytes: self.file_bytes + FILE_BYTES_SLACK,
        }
    }

    fn is_within(&self, limit: &Self) -> bool {
        self.memory <= limit.memory
            && self.descriptors <= limit.descriptors
            && self.raft_bytes <= limit.raft_bytes
            && self.code_files <= limit.code_files
            && self.files <= limit.files
            && self.file_bytes <= limit.file_bytes
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} MiB of memory, {} descriptors, {} MiB of Raft's files, {} files of code, \
             {} other files with {} KiB",
            self.memory >> 20,
            self.descriptors,
            self.raft_bytes >> 20,
            self.code_files,
            self.files,
            self.file_bytes >> 10,
        )
    }
}

/// A file, or a directory, which has no bytes.
struct File {
    path: PathBuf,
    bytes: u64,
}

impl File {
    fn is_stored_code(&self) -> bool {
        self.path
            .parent()
            .is_some_and(|it| it.ends_with("wasm/compiled"))
    }

    fn belongs_to_raft(&self) -> bool {
        let mut names = self.path.iter();
        names.any(|name| name == "raft.log" || name == "snapshots")
    }
}

/// Lists everything below a directory, except for what the node removes in the meantime.
fn list(directory: &Path) -> Vec<File> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        let path = entry.path();
        let bytes = if metadata.is_dir() {
            files.extend(list(&path));
            0
        } else {
            metadata.len()
        };
        files.push(File { path, bytes });
    }
    files
}

#[expect(clippy::print_stderr, reason = "a long test shows its progress")]
fn print(line: &str) {
    eprintln!("{line}");
}
