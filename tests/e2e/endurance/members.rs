//! Three members, each a process of its own, and the operations on them.
//!
//! A process ends when this module ends it, and at no other time. The first member is never killed, so that it shows any growth.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::NAMES;
use super::figures::Figures;
use crate::harness::{Cluster, Ran};

/// How long a start may take, and an end.
const START: Duration = Duration::from_mins(2);
const END: Duration = Duration::from_mins(1);
/// The polling interval.
const LOOK: Duration = Duration::from_millis(100);
/// A program that goes on when a file may not grow: writes fail then, as they do on a full disk.
const RUN: &str = "trap '' XFSZ; exec \"$0\" \"$@\"";
/// The bytes that a member with a full disk may still print.
const LAST_WORDS: usize = 64 << 10;
/// The text in the program's log that marks an internal defect.
const DEFECT: &str = "a defect";

/// The processes.
pub(super) struct Members {
    clusters: [Cluster; 3],
    program: PathBuf,
    figures: Figures,
}

impl Members {
    /// Starts three members that vote.
    pub(super) fn start(program: &Path) -> Result<Self, String> {
        let clusters = [(); 3].map(|()| Cluster::elsewhere());
        let mut members = Self { clusters, program: program.to_owned(), figures: Figures::begin() };
        let listen = members.clusters.each_ref().map(|cluster| format!("{}:0", cluster.ip()));
        members.begin(0, &["up", "--listen", &listen[0], "--name", NAMES[0]]);
        members.until_up(0)?;
        let token = done(&members.clusters[0].coracle(&["token", "create"]))?;
        let address = members.clusters[0].address();
        for place in 1..3 {
            let own = ["--listen", &listen[place], "--name", NAMES[place]];
            members.begin(place, &[&["join", &address, "--token", token.trim()][..], &own].concat());
            members.until_up(place)?;
        }
        let deadline = Instant::now() + START;
        loop {
            let table = done(&members.clusters[0].coracle(&["members"]))?;
            if table.lines().filter(|line| line.contains(" leader ") || line.contains(" follower ")).count() == 3 {
                return Ok(members);
            }
            if Instant::now() > deadline {
                return Err(format!("three members do not all vote within {START:?}: {table}"));
            }
            sleep(LOOK);
        }
    }

    pub(super) fn clusters(&self) -> &[Cluster; 3] {
        &self.clusters
    }

    pub(super) fn figures(&self) -> &Figures {
        &self.figures
    }

    fn begin(&mut self, place: usize, arguments: &[&str]) {
        let cluster = &mut self.clusters[place];
        let mut command = Command::new("sh");
        command.args(["-c", RUN]).arg(&self.program);
        command.env("HOME", cluster.directory()).env_remove("KUBECONFIG").env_remove("XDG_DATA_HOME");
        cluster.begin(command, arguments);
        self.figures.note(place, cluster.pid());
    }

    /// Starts a member again, which then waits until there is a majority.
    pub(super) fn begin_again(&mut self, place: usize) {
        self.begin(place, &["up"]);
    }

    /// Waits until a member says that it is up.
    pub(super) fn until_up(&mut self, place: usize) -> Result<(), String> {
        let deadline = Instant::now() + START;
        loop {
            self.check()?;
            if self.clusters[place].output().contains("Press Ctrl-C to stop.") {
                return Ok(());
            }
            if Instant::now() > deadline {
                let printed = self.clusters[place].output();
                return Err(format!("{} is not up within {START:?}: {printed}", NAMES[place]));
            }
            sleep(LOOK);
        }
    }

    /// Whether all of them still run that should, and none found a defect.
    pub(super) fn check(&mut self) -> Result<(), String> {
        for (cluster, name) in self.clusters.iter_mut().zip(NAMES) {
            if let Some(status) = cluster.has_ended() {
                let output = cluster.output();
                return Err(format!("{name} ended by itself ({status}): {}", last_lines(&output)));
            }
        }
        Ok(())
    }

    /// Checks that a member's output reports no defect.
    fn check_output(&self, place: usize) -> Result<(), String> {
        let output = self.clusters[place].output();
        match output.lines().find(|line| line.contains(DEFECT)) {
            Some(line) => Err(format!("{} found a defect of its own: {line}", NAMES[place])),
            None => Ok(()),
        }
    }

    /// Waits for the end of a process that was asked for, or brought about.
    fn end(&mut self, place: usize, why: &str) -> Result<ExitStatus, String> {
        let deadline = Instant::now() + END;
        loop {
            if let Some(status) = self.clusters[place].has_ended() {
                self.figures.note(place, 0);
                self.check_output(place)?;
                return Ok(status);
            }
            if Instant::now() > deadline {
                return Err(format!("{} still runs {END:?} after {why}", NAMES[place]));
            }
            sleep(LOOK);
        }
    }

    pub(super) fn kill(&mut self, place: usize) -> Result<(), String> {
        self.clusters[place].tell("KILL");
        self.end(place, "it was killed").map(drop)
    }

    /// Asks a member to stop, which it must do in good order.
    pub(super) fn stop(&mut self, place: usize) -> Result<(), String> {
        self.clusters[place].tell("INT");
        let status = self.end(place, "it was asked to stop")?;
        if status.success() {
            return Ok(());
        }
        let output = self.clusters[place].output();
        Err(format!("{} was asked to stop, and failed ({status}): {}", NAMES[place], last_lines(&output)))
    }

    pub(super) fn sleep(&self, place: usize) {
        self.clusters[place].tell("STOP");
    }

    pub(super) fn wake(&self, place: usize) {
        self.clusters[place].tell("CONT");
    }

    /// Lets a member's log grow no more, as on a full disk: the member must say so, and end.
    pub(super) fn fill_disk(&mut self, place: usize) -> Result<(), String> {
        let cluster = &self.clusters[place];
        // The limit holds for the file of the output, too. It ignores the log's length, which a snapshot may cut at any moment.
        let limit = format!("--fsize={}:", cluster.output().len() + LAST_WORDS);
        let limited = Command::new("prlimit").args(["--pid", &cluster.pid().to_string(), &limit]).status();
        if !limited.is_ok_and(|status| status.success()) {
            return Err(format!("prlimit {limit} failed"));
        }
        let status = self.end(place, "its disk was full")?;
        let output = self.clusters[place].output();
        if status.code() == Some(1) && output.contains("cannot be written: ") {
            return Ok(());
        }
        Err(format!("{} ended with {status} when its disk was full: {}", NAMES[place], last_lines(&output)))
    }

    /// Stops all of them, one after the other.
    pub(super) fn stop_all(&mut self) -> Result<(), String> {
        (0..3).rev().try_for_each(|place| self.stop(place))
    }

    /// Leaves the files of all of them for a later diagnosis; where they are.
    pub(super) fn keep_files(&mut self) -> String {
        let paths = self.clusters.iter_mut().map(|cluster| cluster.keep_files().display().to_string());
        paths.collect::<Vec<_>>().join(", ")
    }
}

/// The output of a command that must succeed.
pub(super) fn done(ran: &Ran) -> Result<String, String> {
    if ran.code == Some(0) { Ok(ran.stdout.clone()) } else { Err(format!("a command failed: {ran:?}")) }
}

fn last_lines(output: &str) -> String {
    let lines: Vec<&str> = output.lines().collect();
    lines[lines.len().saturating_sub(5)..].join(" ")
}
