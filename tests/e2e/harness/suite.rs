//! The runner of this executable: it takes libtest's arguments and prints its lines, and knows each
//! test's requirements.
//!
//! Only the smoke tests run by default. The others behave like tests with `#[ignore]`: they need
//! `--ignored` or `--include-ignored`.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::panic::resume_unwind;
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use libtest_mimic::{Arguments, Completion, Failed, Trial};

use super::needs::Need;
use super::turns::Turns;
use super::{needs, panics};

/// With the value `all`, an unmet requirement fails a test. Otherwise the runner ignores that test.
const REQUIRE: &str = "CORACLE_TESTS_REQUIRE";
/// The reason for ignoring a test that is no smoke test. `.ci/run` accepts no other reason.
const SLOW_TEST: &str = "slow; run `cargo test --workspace --tests -- --ignored`";
/// After this time a test is named that still runs, as libtest does it.
const SLOW: Duration = Duration::from_mins(1);

/// One test. The macro [`tests`](crate::tests) makes it.
#[derive(Debug)]
pub(crate) struct Test {
    /// The path of its module, the crate's name included.
    pub(crate) module: &'static str,
    pub(crate) name: &'static str,
    pub(crate) run: fn(),
    pub(crate) needs: &'static [Need],
}

/// Declares the tests of a module: the name of each function, and its requirements.
///
/// ```ignore
/// tests! {
///     a_pod_is_served: [Kubectl],
///     a_container_is_served: [Kubectl, Docker],
/// }
/// ```
#[macro_export]
macro_rules! tests {
    ($($name:ident: [$($need:ident $(($of:expr))?),*],)*) => {
        /// The tests of this module.
        pub(crate) const TESTS: &[$crate::harness::Test] = &[$($crate::harness::Test {
            module: module_path!(),
            name: stringify!($name),
            run: $name,
            needs: &[$($crate::harness::Need::$need $(($of))?),*],
        }),*];
    };
}

/// libtest's arguments. It takes any number of filters, libtest-mimic one.
#[derive(Debug, Parser)]
#[command(disable_version_flag = true)]
struct CommandLine {
    #[command(flatten)]
    usual: Arguments,
    /// More filters: a test runs when one of them fits.
    #[arg(value_name = "FILTER")]
    others: Vec<String>,
}

/// The settings and state of one run.
#[derive(Debug)]
struct Run {
    turns: Turns,
    /// A test that lacks something fails, and is not ignored.
    is_strict: bool,
    /// The full names of the tests that run by default.
    smoke_tests: &'static [&'static str],
    /// The tests that run, and since when.
    running: Mutex<BTreeMap<String, Instant>>,
    /// The duration, start and name of each test that has ended.
    ended: Mutex<Vec<(Duration, Instant, String)>>,
}

/// A test's place in the queue. Dropping it lets the next test ask for a turn.
///
/// Without it the threads ask in any order, and an early exclusive test empties the machine in the
/// middle of a run.
#[derive(Debug)]
struct Ticket {
    previous: Option<Receiver<()>>,
    _next: Sender<()>,
}

/// Runs the tests of these modules as the arguments of the process say. `smoke_tests` has the full
/// names of those that run by default.
pub(crate) fn run(modules: &[&'static [Test]], smoke_tests: &'static [&'static str]) -> ExitCode {
    let CommandLine { mut usual, others } = CommandLine::parse();
    let is_strict = match std::env::var(REQUIRE).as_deref() {
        Ok("all") => true,
        Ok("") | Err(_) => false,
        Ok(other) => {
            let _ = writeln!(
                std::io::stderr(),
                "error: {REQUIRE} is {other:?}: it may be `all`"
            );
            return ExitCode::FAILURE;
        }
    };
    panics::watch();
    needs::allow_all_files();
    let mut tests: Vec<(usize, &'static Test)> = modules
        .iter()
        .copied()
        .flat_map(|module| module.iter().enumerate())
        .collect();
    for name in smoke_tests {
        let exists = tests.iter().any(|(_, test)| test.full_name() == *name);
        assert!(exists, "the smoke test {name} does not exist");
    }
    if !others.is_empty() {
        let filters = [&others[..], &[usual.filter.take().unwrap_or_default()]].concat();
        let fits = |name: &str, filter: &String| {
            if usual.exact {
                name == filter
            } else {
                name.contains(filter)
            }
        };
        tests.retain(|(_, test)| filters.iter().any(|filter| fits(&test.full_name(), filter)));
    }
    // Busy tests are the longest and begin first. Exclusive tests come last. Tests of several
    // members mostly wait, so they run among the small ones, which compute. They advance faster, so
    // small tests fill the end. The modules take turns, because the tests of one module compete for
    // one resource, such as Docker or the compiler.
    tests.sort_by_key(|(row, test)| {
        let is_busy = test.needs.contains(&Need::Busy);
        let round = if is_busy {
            *row
        } else {
            *row / needs::slots(test.needs) as usize
        };
        (test.needs.contains(&Need::Alone), !is_busy, round)
    });
    let run = Arc::new(Run {
        turns: Turns::new(usual.test_threads),
        is_strict,
        smoke_tests,
        running: Mutex::default(),
        ended: Mutex::default(),
    });
    let mut last = None;
    let mut trials = Vec::new();
    for (_, test) in tests {
        let (next, receiver) = mpsc::channel();
        let ticket = Ticket {
            previous: last.replace(receiver),
            _next: next,
        };
        trials.push(test.trial(&run, &usual, ticket));
    }
    // Each test waits for its turn by itself.
    usual.test_threads = usual.test_threads.or(Some(trials.len().max(1)));
    let watching = Arc::clone(&run);
    thread::spawn(move || watching.name_slow_tests());
    let conclusion = libtest_mimic::run(&usual, trials);
    run.print_times();
    conclusion.exit_code()
}

impl Test {
    /// As libtest names a test: `module::function`.
    fn full_name(&self) -> String {
        let module = self
            .module
            .split_once("::")
            .map_or("", |(_, module)| module);
        format!("{module}::{}", self.name)
    }

    fn trial(&'static self, run: &Arc<Run>, arguments: &Arguments, ticket: Ticket) -> Trial {
        let name = self.full_name();
        let is_slow = !run.smoke_tests.contains(&name.as_str());
        let selects_ignored = arguments.ignored || arguments.include_ignored;
        if is_slow && !selects_ignored && !arguments.list {
            // libtest-mimic prints no reason for a test with the flag below.
            return Trial::ignorable_test(name, || Ok(Completion::ignored_with(SLOW_TEST)));
        }
        let run = Arc::clone(run);
        Trial::ignorable_test(name, move || run.test(self, ticket)).with_ignored_flag(is_slow)
    }
}

impl Run {
    fn test(&self, test: &'static Test, ticket: Ticket) -> Result<Completion, Failed> {
        if let Some(previous) = &ticket.previous {
            let _ = previous.recv();
        }
        if let Some(missing) = needs::missing(test.needs) {
            return if self.is_strict {
                Err(missing.into())
            } else {
                Ok(Completion::ignored_with(missing))
            };
        }
        let turn = self.turns.wait(test.needs);
        drop(ticket);
        let name = test.full_name();
        let began = Instant::now();
        self.running().insert(name.clone(), began);
        let Test { needs, run, .. } = *test;
        let run = move || {
            needs::DECLARED.set(Some(needs));
            run();
        };
        // In a thread of its name, which a panic names.
        let ended = thread::Builder::new()
            .name(name.clone())
            .spawn(run)
            .map(thread::JoinHandle::join);
        self.running().remove(&name);
        self.ended
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push((began.elapsed(), began, name));
        drop(turn);
        match ended {
            Ok(Ok(())) => Ok(Completion::Completed),
            Ok(Err(panic)) => resume_unwind(panic),
            Err(error) => Err(format!("no thread can be started: {error}").into()),
        }
    }

    fn running(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Instant>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Names each test that takes long, once, for as long as the process lives.
    fn name_slow_tests(&self) {
        let mut named = Vec::new();
        loop {
            thread::sleep(Duration::from_secs(1));
            let slow: Vec<String> = self
                .running()
                .iter()
                .filter(|(_, since)| since.elapsed() > SLOW)
                .map(|(name, _)| name.clone())
                .collect();
            for name in slow {
                if !named.contains(&name) {
                    let _ = writeln!(
                        std::io::stdout(),
                        "test {name} has been running for over 60 seconds"
                    );
                    named.push(name);
                }
            }
        }
    }

    /// Prints each test's duration and start, the slowest first.
    fn print_times(&self) {
        let mut ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(first) = ended.iter().map(|(_, began, _)| *began).min() {
            ended.sort_unstable_by(|a, b| b.cmp(a));
            let _ = writeln!(std::io::stdout(), "    took  began at  test");
            for (took, began, name) in &*ended {
                let took = took.as_secs_f64();
                let began = began.duration_since(first).as_secs_f64();
                let _ = writeln!(std::io::stdout(), "{took:6.1} s  {began:6.1} s  {name}");
            }
        }
    }
}
