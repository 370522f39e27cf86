//! Measures how many known bugs the simulation finds in two web applications, and that it finds
//! none in their correct versions. See `README.md`.

#![expect(clippy::print_stdout, reason = "the results are its output")]

mod client;
mod messaging;
mod shop;

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::{Parser, ValueEnum};
use coracle::Cluster;
use coracle::simulation::{Plan, Progress, Simulation, SimulationError};

const APPLICATIONS: &[Application] = &[shop::SHOP, messaging::MESSAGING];
const SEEDS_PER_BUG: u64 = 100;
const SEEDS_PER_CORRECT_APPLICATION: u64 = 1_000;
/// Seven eighths are 14 of all 16 bugs, and every bug of a small selection.
const BUGS_PER_ALLOWED_MISS: usize = 8;
const TARGET_DIRECTORY: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/web-programs");

#[derive(Parser)]
struct Options {
    part: Part,
    /// Applications or bugs [default: all]
    names: Vec<String>,
    /// How many seeds each variant runs [default: 1, 100 or 1000, by part]
    #[arg(long)]
    seeds: Option<u64>,
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// Injects exactly these faults
    #[arg(long)]
    plan: Option<Plan>,
    /// Shrinks the plan of each bug that is found, and prints its report
    #[arg(long)]
    report: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    /// Every variant passes without faults
    NoFaults,
    /// The faults reveal at least seven eighths of the bugs
    Bugs,
    /// The correct applications pass under faults
    Correct,
}

struct Application {
    /// Also the name of the program that handles its requests.
    name: &'static str,
    background_program: &'static str,
    /// Has `$BUG` in place of a bug's name.
    manifest: &'static str,
    add_check: fn(Simulation) -> Simulation,
    bugs: &'static [&'static str],
}

/// An application with at most one bug switched on.
struct Variant {
    application: &'static Application,
    bug: Option<&'static str>,
}

impl Variant {
    fn name(&self) -> &str {
        self.bug.unwrap_or(self.application.name)
    }

    fn matches(&self, name: &str) -> bool {
        name == self.name() || name == self.application.name
    }

    fn simulation(&self) -> Result<Simulation> {
        let Application {
            name,
            background_program,
            manifest,
            add_check,
            ..
        } = self.application;
        let cluster = Cluster::builder()
            .members(3)
            .interfaces(coracle_spin::interfaces())
            .image(format!("{name}:1"), program(&format!("examples/{name}"))?)
            .image(
                format!("{background_program}:1"),
                program(background_program)?,
            )
            .image("provider:1", program("examples/provider")?);
        let own = manifest.replace("$BUG", self.bug.unwrap_or("none"));
        let manifest = format!("{own}---\n{}", include_str!("provider.yaml"));
        Ok(add_check(Simulation::new(cluster, manifest)))
    }
}

impl Options {
    fn variants(&self) -> Result<Vec<Variant>> {
        let mut variants = Vec::new();
        for application in APPLICATIONS {
            let bugs = application.bugs.iter().copied().map(Some).chain([None]);
            variants.extend(bugs.map(|bug| Variant { application, bug }));
        }
        variants.retain(|variant| match self.part {
            Part::NoFaults => true,
            Part::Bugs => variant.bug.is_some(),
            Part::Correct => variant.bug.is_none(),
        });
        for name in &self.names {
            let is_known = variants.iter().any(|variant| variant.matches(name));
            ensure!(is_known, "this part has no application or bug `{name}`");
        }
        if !self.names.is_empty() {
            variants.retain(|variant| self.names.iter().any(|name| variant.matches(name)));
        }
        Ok(variants)
    }

    fn simulation(&self, variant: &Variant) -> Result<Simulation> {
        let mut simulation = variant.simulation()?.first_seed(self.first_seed);
        simulation = match self.part {
            Part::NoFaults => simulation.seeds(1).faults([]),
            Part::Bugs => simulation.seeds(SEEDS_PER_BUG),
            Part::Correct => simulation.seeds(SEEDS_PER_CORRECT_APPLICATION),
        };
        if let Some(seeds) = self.seeds {
            simulation = simulation.seeds(seeds);
        }
        if let Some(plan) = &self.plan {
            simulation = simulation.plan(plan.clone());
        }
        Ok(simulation)
    }
}

fn main() -> Result<()> {
    let options = Options::parse();
    let variants = options.variants()?;
    build_programs()?;
    match options.part {
        Part::NoFaults | Part::Correct => expect_no_alarm(&options, &variants),
        Part::Bugs => expect_findings(&options, &variants),
    }
}

fn expect_no_alarm(options: &Options, variants: &[Variant]) -> Result<()> {
    let mut failed = Vec::new();
    for variant in variants {
        let name = variant.name();
        match options.simulation(variant)?.run() {
            Ok(summary) => {
                let Progress { runs, cpu_time, .. } = summary.progress();
                println!("{name}: {summary}\n{runs} runs took {cpu_time:.1?} of CPU time");
            }
            Err(error) => {
                println!("{name}: {error}");
                failed.push(name);
            }
        }
    }
    ensure!(failed.is_empty(), "these must pass: {}", failed.join(", "));
    Ok(())
}

fn expect_findings(options: &Options, variants: &[Variant]) -> Result<()> {
    let mut found = 0;
    for variant in variants {
        if is_found(options, variant)? {
            found += 1;
        }
    }
    let total = variants.len();
    let required = total - total / BUGS_PER_ALLOWED_MISS;
    println!("found {found} of {total} bugs");
    ensure!(found >= required, "at least {required} must be found");
    Ok(())
}

/// Searches for a bug. It is an error if the variant cannot run, or fails without faults.
fn is_found(options: &Options, variant: &Variant) -> Result<bool> {
    let name = variant.name();
    let result = options.simulation(variant)?.run_with(|progress| {
        // Only a report needs the plan shrunk.
        if progress.failing_seed.is_some() && !options.report {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    let finding = match result {
        Ok(summary) => {
            println!("{name}: MISSED up to seed {}", summary.last_seed());
            return Ok(false);
        }
        Err(SimulationError::Untested(summary)) => {
            println!("{name}: MISSED: {summary}");
            return Ok(false);
        }
        Err(SimulationError::Bug(finding)) => finding,
        Err(error) => bail!("{name} cannot run: {error}"),
    };

    let seed = finding.seed();
    let without_faults = variant.simulation()?.seed(seed).faults([]).run();
    without_faults.map_err(|error| anyhow!("{name} fails without faults: {error}"))?;

    println!("{name}: found at seed {seed}: {}", finding.problem());
    if options.report {
        println!("{finding}");
    }
    Ok(true)
}

fn build_programs() -> Result<()> {
    let status = Command::new(env!("CARGO"))
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/web/programs"))
        .args([
            "build",
            "--quiet",
            "--locked",
            "--release",
            "--bins",
            "--examples",
        ])
        .args([
            "--target",
            "wasm32-wasip2",
            "--target-dir",
            TARGET_DIRECTORY,
        ])
        .env_remove("CARGO_ENCODED_RUSTFLAGS")
        .status()?;
    ensure!(status.success(), "the programs do not build");
    Ok(())
}

fn program(name: &str) -> Result<Vec<u8>> {
    let path = Path::new(TARGET_DIRECTORY).join(format!("wasm32-wasip2/release/{name}.wasm"));
    fs::read(&path).with_context(|| format!("cannot read {}", path.display()))
}
