//! The owner's test: seeded random sequences of real commands on one to three real members, with
//! applications that record what they stored. `design/testing.md` lists the checks.
//!
//! Run it with `cargo test --workspace --test stress -- owner --commands 100`.

mod actions;
mod album;
mod application;
mod backups;
mod checks;
mod failure;
mod machine;
mod members;
mod observation;
mod releases;
mod repair;
mod session;
mod stats;
mod step;

use std::io::Write as _;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use std::{fs, thread};

use clap::{Parser, ValueEnum as _};
use proptest::strategy::{Strategy as _, ValueTree};
use proptest::test_runner::{Config, RngSeed, TestRunner};

use crate::harness::{DOCKER_HOST, Docker, Need, missing, test_guest};
use application::Images;
use failure::Failure;
use session::{Session, Shared};
use stats::Stats;
use step::{Action, Step};

/// The argument that selects this run.
pub(crate) const COMMAND: &str = "owner";
const NEEDS: [Need; 5] = [
    Need::Kubectl,
    Need::Docker,
    Need::WasmTargets,
    Need::Members(3),
    Need::Program("tar"),
];

/// Runs random sequences of an owner's commands, and checks that none of them loses data.
#[derive(Debug, Parser)]
#[command(name = COMMAND)]
struct Arguments {
    /// Start sequences until this many commands have run. Those that only prepare or check another
    /// do not count
    #[arg(long, value_name = "N", default_value_t = 1000)]
    commands: usize,
    /// The seed of the first sequence; each further one adds 1. Timing still differs
    #[arg(long, value_name = "N")]
    seed: Option<u32>,
    /// The most commands in a sequence, after its first joins and applications
    #[arg(long, value_name = "N", default_value = "50")]
    length: NonZeroUsize,
    /// How many shorter sequences to try after a failure
    #[arg(long, value_name = "N", default_value_t = 40)]
    shrink: usize,
    /// How many sequences run side by side
    #[arg(long, value_name = "N", default_value = "4")]
    jobs: NonZeroUsize,
    /// Choose among these kinds of commands instead of all
    #[arg(long, value_name = "KIND,...", value_delimiter = ',')]
    only: Vec<Action>,
    /// Start further sequences after one has failed
    #[arg(long)]
    keep_going: bool,
    /// Run these steps, as a failure prints them, instead of random ones
    #[arg(long, value_name = "STEP", num_args = 1..)]
    #[arg(conflicts_with_all = ["commands", "seed", "length", "shrink", "jobs", "only", "keep_going"])]
    replay: Vec<Step>,
    /// The `coracle` binary to run instead of the one built with the tests. A relative path starts
    /// at the workspace root
    #[arg(long, value_name = "FILE", default_value = env!("CARGO_BIN_EXE_coracle-under-test"), hide_default_value = true)]
    program: PathBuf,
}

/// A sequence that has failed.
struct Counterexample {
    /// The steps, up to the one that failed.
    steps: Vec<Step>,
    failure: Failure,
    /// The directory with the transcript and the machines' files.
    files: PathBuf,
}

impl Counterexample {
    fn print(&self, title: &str) {
        let steps: Vec<String> = self.steps.iter().map(Step::to_string).collect();
        print_line(&format!(
            "{title}: {}\n  transcript: {}\n  {COMMAND} --replay {}",
            self.failure,
            self.files.join(session::TRANSCRIPT).display(),
            steps.join(" ")
        ));
    }
}

fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Runs with the process's arguments. Prints a line for each sequence, and a table at the end.
pub(crate) fn run() -> ExitCode {
    let arguments = Arguments::parse_from(std::env::args().skip(1));
    if let Some(missing) = missing(&NEEDS) {
        print_line(&format!("error: {missing}"));
        return ExitCode::FAILURE;
    }
    machine::handle_ctrl_c();
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    let docker = Docker::without_image(DOCKER_HOST);
    let shared = Shared {
        program: directory.path().join("coracle"),
        guest: test_guest("ledger"),
        images: Images {
            ledger: docker.test_program("ledger"),
            tally: docker.test_program("tally"),
        },
        stats: Stats::default(),
    };
    // Copy the binary, so that a later build cannot replace it.
    let original = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).join(&arguments.program);
    if let Err(error) = fs::copy(&original, &shared.program) {
        print_line(&format!("error: {}: {error}", original.display()));
        return ExitCode::FAILURE;
    }

    let began = Instant::now();
    let mut failures = 0;
    if arguments.replay.is_empty() {
        failures = search(&arguments, &shared);
    } else if let Err(found) = run_sequence(&shared, &arguments.replay) {
        found.print("FAILED");
        failures = 1;
    }
    print_line(&shared.stats.table());
    for action in shared.stats.always_refused() {
        print_line(&format!("FAILED: `{action}` has never succeeded"));
        failures += 1;
    }
    print_line(&format!(
        "{} commands in {} s, {failures} failures.",
        shared.stats.commands(),
        began.elapsed().as_secs()
    ));
    ExitCode::from(u8::from(failures > 0))
}

/// Runs random sequences, and returns how many of them failed.
fn search(arguments: &Arguments, shared: &Shared) -> u64 {
    let first_seed = u64::from(arguments.seed.unwrap_or_else(|| fastrand::u32(..)));
    print_line(&format!("{COMMAND} --seed {first_seed}"));
    let next_seed = AtomicU64::new(first_seed);
    let failures = AtomicU64::new(0);
    let work = || {
        while shared.stats.commands() < arguments.commands
            && (arguments.keep_going || failures.load(Ordering::Relaxed) == 0)
        {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            let tree = generate(arguments, seed);
            let Err(found) = run_sequence(shared, &tree.current()) else {
                let commands = shared.stats.commands();
                print_line(&format!("seed {seed} passed; {commands} commands so far"));
                continue;
            };
            failures.fetch_add(1, Ordering::Relaxed);
            found.print(&format!("seed {seed} FAILED"));
            if found.steps.is_empty() {
                // The program cannot even start a cluster.
                return;
            }
            if arguments.shrink > 0 {
                shrink(shared, tree, found, arguments.shrink).print(&format!("seed {seed} shrunk"));
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..arguments.jobs.get() {
            scope.spawn(work);
        }
    });
    failures.into_inner()
}

fn generate(arguments: &Arguments, seed: u64) -> impl ValueTree<Value = Vec<Step>> {
    let actions = if arguments.only.is_empty() {
        Action::value_variants()
    } else {
        &arguments.only
    };
    let mut runner = TestRunner::new(Config {
        rng_seed: RngSeed::Fixed(seed),
        ..Config::default()
    });
    step::sequences(actions, arguments.length.get())
        .new_tree(&mut runner)
        .expect("the strategy rejects nothing")
}

/// Looks for a simpler sequence that fails in the same way.
///
/// A run takes up to minutes. So unlike proptest's own loop, this one does not spend any on a change
/// that comes after the failing step.
fn shrink(
    shared: &Shared,
    mut tree: impl ValueTree<Value = Vec<Step>>,
    mut simplest: Counterexample,
    mut runs_left: usize,
) -> Counterexample {
    while runs_left > 0 && tree.simplify() {
        let mut steps = tree.current();
        steps.truncate(simplest.steps.len());
        if steps == simplest.steps {
            continue;
        }
        runs_left -= 1;
        match run_sequence(shared, &steps) {
            Err(found) if found.failure.kind == simplest.failure.kind => simplest = found,
            _ => _ = tree.complicate(),
        }
    }
    simplest
}

/// Runs steps on a new cluster, and then brings back every row.
fn run_sequence(shared: &Shared, steps: &[Step]) -> Result<(), Counterexample> {
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    let mut begun = Vec::new();
    let mut session = Session::new(shared, directory.path());
    let mut run = || {
        session.found_cluster()?;
        session.deploy_album()?;
        for step in steps {
            begun.push(*step);
            session.take(*step)?;
        }
        session.repair()?;
        session.check_shop()?;
        session.open_scheduled_backups()
    };
    let Err(failure) = run() else {
        return Ok(());
    };
    session.record(&format!("FAILED: {failure}"));
    session.record_state();
    Err(Counterexample {
        steps: begun,
        failure,
        files: directory.keep(),
    })
}
