//! The state of one sequence, and how it runs, interrupts and records commands.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::application::{Application, Images};
use super::backups::SCHEDULED;
use super::failure::{Kind, Result, TIMEOUT};
use super::machine::{Machine, Process};
use super::releases::Shop;
use super::stats::{Outcome, Stats};
use super::step::{Disturbance, Step, Storage, choose};

/// The file that has every command of a sequence, with its output.
pub(super) const TRANSCRIPT: &str = "transcript";
/// The machines that can be members are the first three.
const MACHINES: [&str; 5] = ["a", "b", "c", "outside", "spare"];
/// The machine that only ever has a kubeconfig.
pub(super) const OUTSIDE: usize = 3;
/// The machine on which the owner tries out backups.
pub(super) const SPARE: usize = 4;
/// How long a command may go on after a member was killed, before the owner presses Ctrl-C.
const PATIENCE_AFTER_KILL: Duration = Duration::from_secs(2);
/// The limits of the pause between polls. Within them, it grows with the time waited.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// What all sequences have in common.
pub(super) struct Shared {
    pub(super) program: PathBuf,
    pub(super) guest: Vec<u8>,
    pub(super) images: Images,
    pub(super) stats: Stats,
}

/// A backup whose command has succeeded.
#[derive(Clone)]
pub(super) struct Backup {
    /// Its path, relative to any home directory.
    pub(super) file: String,
    /// The machine whose member was asked for it.
    pub(super) machine: usize,
    pub(super) applications: [Application; Storage::ALL.len()],
}

/// A command that has exited.
pub(super) struct Finished {
    pub(super) succeeded: bool,
    pub(super) output: String,
}

pub(super) struct Session<'a> {
    pub(super) shared: &'a Shared,
    /// The parent of the home directories.
    pub(super) directory: PathBuf,
    pub(super) machines: [Machine; MACHINES.len()],
    pub(super) applications: [Application; Storage::ALL.len()],
    /// `None` until a step needs it.
    pub(super) shop: Option<Shop>,
    /// How many node ports all shops have taken.
    pub(super) ports_taken: u16,
    /// The latest backup.
    pub(super) backup: Option<Backup>,
    /// The files that the owner has already searched for rows, as options of `volume restore`.
    pub(super) searched: BTreeSet<String>,
    /// Whether the last command was interrupted, so that its request may still take effect.
    pub(super) is_in_doubt: bool,
    transcript: File,
    began: Instant,
    last_number: u32,
}

impl<'a> Session<'a> {
    pub(super) fn new(shared: &'a Shared, directory: &Path) -> Self {
        fs::create_dir(directory.join(SCHEDULED)).expect("a directory is created");
        Self {
            shared,
            directory: directory.to_owned(),
            machines: MACHINES.map(|name| Machine::new(name, directory, &shared.program)),
            applications: Storage::ALL.map(Application::new),
            shop: None,
            ports_taken: 0,
            backup: None,
            searched: BTreeSet::new(),
            is_in_doubt: false,
            transcript: File::create(directory.join(TRANSCRIPT)).expect("a file is created"),
            began: Instant::now(),
            last_number: 0,
        }
    }

    pub(super) fn application(&mut self, storage: Storage) -> &mut Application {
        &mut self.applications[storage as usize]
    }

    /// Returns a new number, for a row or the name of a file.
    pub(super) fn unique(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn record(&self, text: &str) {
        let seconds = self.began.elapsed().as_secs_f32();
        let text = text.trim_end().replace('\n', "\n          ");
        writeln!(&self.transcript, "{seconds:7.2} {text}").expect("the transcript is written");
    }

    pub(super) fn spawn(&mut self, machine: usize, line: &str) -> Process {
        self.record(&format!("{}$ {line}", MACHINES[machine]));
        self.machines[machine].spawn(line)
    }

    /// Waits for a process to exit. `subject` names it in messages.
    pub(super) fn finish(&self, mut process: Process, subject: &str) -> Result<Finished> {
        let status = process.wait(TIMEOUT);
        let output = process.output();
        let Some(status) = status else {
            return Err(Kind::Stuck.because(format!("{subject} does not exit:\n{output}")));
        };
        self.record(&format!("{subject}: {status}\n{output}"));
        if output.contains("panic: ") {
            return Err(Kind::MemberFailed.because(format!("{subject} panicked:\n{output}")));
        }
        Ok(Finished {
            succeeded: status.success(),
            output,
        })
    }

    /// Runs a command that may fail.
    pub(super) fn run(&mut self, machine: usize, line: &str) -> Result<Finished> {
        let process = self.spawn(machine, line);
        self.finish(process, "the command")
    }

    /// Runs a command that has to succeed, and returns its output.
    pub(super) fn require(&mut self, machine: usize, line: &str) -> Result<String> {
        let Finished { succeeded, output } = self.run(machine, line)?;
        if succeeded {
            Ok(output)
        } else {
            Err(Kind::Stuck.because(format!("`{line}` fails: {output}")))
        }
    }

    /// Repeats a command until it succeeds, as the owner would while a member is still starting.
    pub(super) fn insist(&mut self, machine: usize, line: &str) -> Result<String> {
        self.until(|session| session.require(machine, line))
    }

    /// Runs the command that a step is about, with the step's interruption. An exit code of 0
    /// counts as a success whatever has happened meanwhile.
    pub(super) fn attempt(&mut self, step: Step, machine: usize, line: &str) -> Result<Outcome> {
        let began = Instant::now();
        let mut process = self.spawn(machine, line);
        let was_interrupted = self.interrupt(step, &mut process)?;
        let succeeded = self.finish(process, "the command")?.succeeded;
        if succeeded && !was_interrupted {
            self.shared.stats.set_duration(step.action, began.elapsed());
        }
        Ok(match (succeeded, was_interrupted) {
            (true, _) => Outcome::Succeeded,
            (false, true) => Outcome::Interrupted,
            (false, false) => Outcome::Refused,
        })
    }

    /// Interrupts a process if the step says so, unless it exits first. Returns whether it did.
    pub(super) fn interrupt(&mut self, step: Step, process: &mut Process) -> Result<bool> {
        let Some(interruption) = step.interruption else {
            return Ok(false);
        };
        let delay = self.shared.stats.duration(step.action) * interruption.percent / 100;
        if process.wait(delay).is_some() {
            return Ok(false);
        }
        self.record(&format!("{:?}", interruption.disturbance));
        let victim = choose(&self.running(), step.variant);
        match (interruption.disturbance, victim) {
            (Disturbance::CtrlC, _) => process.signal(Signal::INT),
            (Disturbance::Kill, _) | (_, None) => process.signal(Signal::KILL),
            (Disturbance::KillMember, Some(victim)) => {
                self.kill(victim)?;
                process.wait(PATIENCE_AFTER_KILL);
                process.signal(Signal::INT);
            }
        }
        Ok(true)
    }

    /// Polls until `look` succeeds, or has failed for longer than its kind of failure is tolerated.
    pub(super) fn until<T>(&mut self, mut look: impl FnMut(&mut Self) -> Result<T>) -> Result<T> {
        let began = Instant::now();
        let mut last_kind = None;
        let mut last_change = began;
        loop {
            self.check_processes()?;
            let failure = match look(self) {
                Ok(found) => return Ok(found),
                Err(failure) => failure,
            };
            if last_kind.replace(failure.kind) != Some(failure.kind) {
                last_change = Instant::now();
                self.record(&format!("waiting: {}", failure.detail));
            }
            if last_change.elapsed() >= failure.kind.tolerance() || began.elapsed() >= TIMEOUT {
                return Err(failure);
            }
            std::thread::sleep((began.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX));
        }
    }

    /// Adds the state of the cluster to the transcript, to explain a failure.
    pub(super) fn record_state(&mut self) {
        for machine in &self.machines {
            if let Some(process) = &machine.process {
                self.record(&format!("member {}:\n{}", machine.name, process.output()));
            }
        }
        let Some(&machine) = self.running().first() else {
            return;
        };
        for line in [
            "coracle status",
            "coracle volume list",
            "kubectl get pods,pvc,events --all-namespaces --output wide",
            "kubectl get pv --output yaml",
        ] {
            let _ = self.run(machine, line);
        }
    }
}
