//! `coracle-swarm`, which runs many seeds of the swarm in sequence, or replays one.
//!
//! Only this part of the crate has a clock, to report the speed. A run depends on its seed alone.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is a binary"
)]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use coracle_swarm::seeds::{Plan, Report};
use coracle_swarm::{Mutation, Totals};

const USAGE: &str =
    "usage: coracle-swarm [--seeds N] [--first SEED] [--seed SEED] [--trace LINES] [--mutation NAME [--control]] [--steady | --claims | --volumes]

  --seeds N      runs N seeds (default 100), prints totals and the rate, and stops at the first failure
  --first SEED   starts at this seed (default 1)
  --seed SEED    replays one seed, and prints its plan, its result and, if it fails, the last events
  --trace LINES  how many of the last events to print (default 60)
  --mutation NAME  injects a deliberate bug, named by its Mutation variant
  --control      runs the plan of that mutation without the mutation, which must pass
  --steady       runs ten operations a second without pods or faults, to measure the simulator's overhead
  --claims       runs only each seed's cluster with replicated claims, which otherwise every fourth seed has
  --volumes      runs the swarm of one replicated volume instead, which has its own mutations";

/// The command line.
#[derive(Debug)]
struct Arguments {
    seeds: u64,
    first: u64,
    seed: Option<u64>,
    trace: Option<usize>,
    mutation: Option<Mutation>,
    control: bool,
    steady: bool,
    claims: bool,
    volumes: bool,
    volume_mutation: Option<coracle_swarm::volume::Mutation>,
}

impl Arguments {
    fn parse(mut words: impl Iterator<Item = String>) -> Option<Self> {
        let mut arguments = Self {
            seeds: 100,
            first: 1,
            seed: None,
            trace: None,
            mutation: None,
            control: false,
            steady: false,
            claims: false,
            volumes: false,
            volume_mutation: None,
        };
        let mut mutation = None;
        while let Some(word) = words.next() {
            if word == "--mutation" {
                mutation = Some(words.next()?);
                continue;
            }
            let mut number = || words.next()?.parse::<u64>().ok();
            match &*word {
                "--seeds" => arguments.seeds = number()?,
                "--first" => arguments.first = number()?,
                "--seed" => arguments.seed = Some(number()?),
                "--trace" => arguments.trace = Some(usize::try_from(number()?).ok()?),
                "--control" => arguments.control = true,
                "--steady" => arguments.steady = true,
                "--claims" => arguments.claims = true,
                "--volumes" => arguments.volumes = true,
                _ => return None,
            }
        }
        match mutation {
            Some(name) if arguments.volumes => {
                arguments.volume_mutation = Some(coracle_swarm::volume::Mutation::named(&name)?);
            }
            Some(name) => arguments.mutation = Some(Mutation::named(&name)?),
            None => {}
        }
        if arguments.volumes && (arguments.steady || arguments.trace.is_some()) {
            return None;
        }
        // A mutation has its own plan.
        if arguments.claims
            && (arguments.steady || arguments.volumes || arguments.mutation.is_some())
        {
            return None;
        }
        Some(arguments)
    }

    fn plan(&self, seed: u64) -> Plan {
        let mut plan = match self.mutation {
            Some(mutation) => Plan::against(mutation, seed),
            None if self.steady => Plan::steady(seed),
            None if self.claims => Plan::claims(seed),
            None => Plan::drawn(seed),
        };
        if self.control {
            plan.mutation = None;
        }
        plan.trace_lines = self.trace.unwrap_or(plan.trace_lines);
        plan
    }
}

fn main() -> ExitCode {
    let Some(arguments) = Arguments::parse(std::env::args().skip(1)) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    let good = match arguments.seed {
        _ if arguments.volumes => volumes(&arguments),
        Some(seed) => replay(&arguments.plan(seed)),
        None => many(&arguments),
    };
    if good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs a plan. A failed run has already printed its last events and the command that replays it.
fn attempt(plan: &Plan) -> Option<Report> {
    catch_unwind(AssertUnwindSafe(|| plan.run())).ok()
}

fn replay(plan: &Plan) -> bool {
    println!("{plan}");
    let report = attempt(plan);
    if let Some(report) = &report {
        println!("{report}\n{}", report.totals);
    }
    report.is_some()
}

/// Runs a range of seeds in sequence, with periodic progress reports.
fn many(arguments: &Arguments) -> bool {
    let mut throughput = Throughput::begin();
    let mut totals = Totals::default();
    for (done, seed) in (1..).zip(arguments.first..arguments.first + arguments.seeds) {
        let Some(report) = attempt(&arguments.plan(seed)) else {
            println!("seed {seed} failed after {} good ones: {totals}", done - 1);
            return false;
        };
        totals = totals.plus(&report.totals);
        if let Some(rate) = throughput.add(report.elapsed) {
            println!("{done} seeds, {rate}");
        }
    }
    println!("{} seeds, {}: {totals}", arguments.seeds, throughput.rate());
    true
}

/// Runs one seed or a range of seeds of a replicated volume.
fn volumes(arguments: &Arguments) -> bool {
    let first = arguments.seed.unwrap_or(arguments.first);
    let count = arguments.seed.map_or(arguments.seeds, |_| 1);
    let mutation = arguments.volume_mutation.filter(|_| !arguments.control);
    let mut totals = coracle_swarm::volume::Totals::default();
    for seed in first..first + count {
        match catch_unwind(|| coracle_swarm::volume::run(seed, mutation)) {
            Ok(Ok(more)) => totals.add(&more),
            Ok(Err(failure)) => {
                println!("{failure}");
                return false;
            }
            Err(_) => {
                println!("seed {seed} panicked");
                return false;
            }
        }
    }
    println!("{count} seeds: {totals}");
    true
}

/// Measures virtual time against real time.
#[derive(Debug)]
struct Throughput {
    begun: Instant,
    reported: Duration,
    simulated: Duration,
}

/// The interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

impl Throughput {
    fn begin() -> Self {
        Self {
            begun: now(),
            reported: Duration::ZERO,
            simulated: Duration::ZERO,
        }
    }

    /// Adds simulated time, and returns the rate when a report is due.
    fn add(&mut self, simulated: Duration) -> Option<String> {
        self.simulated += simulated;
        let taken = now() - self.begun;
        (taken >= self.reported + REPORT_INTERVAL).then(|| {
            self.reported = taken;
            self.rate()
        })
    }

    fn rate(&self) -> String {
        let simulated = self.simulated.as_secs_f64();
        let taken = (now() - self.begun).as_secs_f64();
        format!(
            "{simulated:.0} virtual seconds in {taken:.1} s, {:.0} a second",
            simulated / taken
        )
    }
}

#[expect(clippy::disallowed_methods, reason = "the binary reports its speed")]
fn now() -> Instant {
    Instant::now()
}
