//! The steps that start, stop, add and remove members, and those on their data directories.

use std::fs;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::application::IMAGE;
use super::failure::{Kind, Result};
use super::machine::{Machine, Process};
use super::session::{Backup, OUTSIDE, Session};
use super::stats::Outcome;
use super::step::{Step, Storage, choose};

/// How long a machine stays without power. With the default settings, a failover takes half of it.
const OUTAGE: Duration = Duration::from_secs(25);

/// Returns pod addresses that no neighboring sequence has. A stopped member holds no network in
/// the Engine, so another cluster could otherwise take its part.
fn pod_range() -> String {
    static GIVEN: AtomicU32 = AtomicU32::new(0);
    let number = std::process::id() + GIVEN.fetch_add(1, Ordering::Relaxed);
    format!("10.{}.0.0/16", 128 + number % 100)
}

impl Session<'_> {
    pub(super) fn machines_where(&self, holds: impl Fn(&Machine) -> bool) -> Vec<usize> {
        (0..OUTSIDE)
            .filter(|machine| holds(&self.machines[*machine]))
            .collect()
    }

    pub(super) fn members(&self) -> Vec<usize> {
        self.machines_where(|machine| machine.is_member)
    }

    pub(super) fn running(&self) -> Vec<usize> {
        self.machines_where(|machine| machine.process.is_some())
    }

    pub(super) fn stopped(&self) -> Vec<usize> {
        self.machines_where(|machine| machine.is_member && machine.process.is_none())
    }

    pub(super) fn has_majority(&self) -> bool {
        let voters = self.machines_where(|machine| machine.votes);
        let running = self.machines_where(|machine| machine.votes && machine.process.is_some());
        self.stopped().is_empty() || running.len() > voters.len() / 2
    }

    pub(super) fn found_cluster(&mut self) -> Result {
        let process = self.spawn_member(0, &format!("up --pod-range {}", pod_range()));
        self.adopt(0, process);
        self.settle()?;
        let file = self.machines[0].home.join("ledger.wasm");
        fs::write(file, &self.shared.guest).expect("the guest is written");
        self.require(0, &format!("coracle image import {IMAGE} ledger.wasm"))?;
        Ok(())
    }

    fn spawn_member(&mut self, machine: usize, verb: &str) -> Process {
        // Beside the context of an earlier data directory, the new one would get another name.
        let _ = fs::remove_file(self.machines[machine].kubeconfig());
        self.spawn(machine, &self.machines[machine].start_line(verb))
    }

    fn adopt(&mut self, machine: usize, process: Process) {
        let machine = &mut self.machines[machine];
        machine.process = Some(process);
        machine.is_member = true;
        machine.was_killed = false;
    }

    fn start(&mut self, machine: usize) {
        let process = self.spawn_member(machine, "up");
        self.adopt(machine, process);
    }

    fn start_stopped(&mut self) {
        for machine in self.stopped() {
            self.start(machine);
        }
    }

    /// Starts the stopped members, and lets the cluster settle.
    pub(super) fn start_all(&mut self) -> Result {
        if self.stopped().is_empty() {
            return Ok(());
        }
        self.start_stopped();
        self.settle()
    }

    /// Waits for the exit of a member that was told to stop.
    fn until_exited(&mut self, machine: usize) -> Result {
        if let Some(process) = self.machines[machine].process.take() {
            self.finish(process, &format!("member {}", self.machines[machine].name))?;
        }
        Ok(())
    }

    pub(super) fn kill(&mut self, machine: usize) -> Result {
        if let Some(process) = &mut self.machines[machine].process {
            process.signal(Signal::KILL);
        }
        self.note_kill(machine);
        self.until_exited(machine)
    }

    fn note_kill(&mut self, machine: usize) {
        self.machines[machine].was_killed = true;
        for application in &mut self.applications {
            application.forget_unsaved();
        }
    }

    /// Kills a member and leaves it off. It chooses the one with the step's files, if they are
    /// outside Coracle.
    pub(super) fn power_cut(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        self.kill(self.host_of(step.storage).unwrap_or(machine))?;
        // The duration is the fault itself. Pods that stay where they are show no condition.
        std::thread::sleep(OUTAGE);
        Ok(Outcome::Succeeded)
    }

    /// Stops a member as a service manager does, if it is running.
    pub(super) fn terminate(&mut self, machine: usize) -> Result {
        if let Some(process) = &mut self.machines[machine].process {
            process.signal(Signal::TERM);
            self.record(&format!("SIGTERM for {}", self.machines[machine].name));
        }
        self.until_exited(machine)
    }

    fn down_line(&self, machine: usize) -> String {
        format!(
            "coracle down --yes --data-dir {}",
            self.machines[machine].data_dir
        )
    }

    /// Runs `down` again, because a command that did not succeed may have left the member running.
    fn finish_stop(&mut self, machine: usize, outcome: Outcome) -> Result {
        if outcome != Outcome::Succeeded {
            self.run(machine, &self.down_line(machine))?;
        }
        self.until_exited(machine)
    }

    pub(super) fn down(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        let outcome = self.attempt(step, machine, &self.down_line(machine))?;
        self.finish_stop(machine, outcome)?;
        Ok(outcome)
    }

    pub(super) fn down_each(&mut self, mut step: Step, first: usize) -> Result<Outcome> {
        let outcome = self.down(step, first)?;
        step.interruption = None;
        while let Some(next) = choose(&self.running(), step.variant) {
            self.settle()?;
            self.down(step, next)?;
        }
        Ok(outcome)
    }

    pub(super) fn down_all(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        let outcome = self.attempt(step, machine, "coracle down --all")?;
        for machine in self.running() {
            self.finish_stop(machine, outcome)?;
        }
        Ok(outcome)
    }

    /// Runs `up` or `join` with the step's interruption, after which the member is not running.
    pub(super) fn attempt_start(
        &mut self,
        step: Step,
        machine: usize,
        verb: &str,
    ) -> Result<Outcome> {
        let began = Instant::now();
        let mut process = self.spawn_member(machine, verb);
        if self.interrupt(step, &mut process)? {
            if !self.finish(process, "the start")?.succeeded {
                self.note_kill(machine);
            }
            return Ok(Outcome::Interrupted);
        }
        self.adopt(machine, process);
        self.until(|session| session.check_started())?;
        self.shared.stats.set_duration(step.action, began.elapsed());
        Ok(Outcome::Succeeded)
    }

    /// Adds a machine. A removed one follows "Joining again" in `docs/operate/members.md`.
    pub(super) fn join(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        self.start_all()?;
        let volumes = self.machines[machine].volumes();
        let data_dir = self.machines[machine].data_dir.clone();
        let former = format!("former-{}", self.unique());
        if self.machines[machine].data_path().exists() {
            self.require(machine, &format!("mv {data_dir} {former}"))?;
        }

        let host = choose(&self.running(), step.variant).expect("all members run");
        let output = self.insist(host, "coracle token create")?;
        let token = output.lines().find(|line| !line.contains(' '));
        let token = token.expect("the token has a line of its own");
        let verb = format!("join {} --token {token}", self.machines[host].api_address());
        let outcome = self.attempt_start(step, machine, &verb)?;
        if outcome == Outcome::Interrupted {
            self.start_stopped();
            self.until(|session| session.check_listening())?;
            let process = self.spawn_member(machine, &verb);
            self.adopt(machine, process);
            self.until(|session| session.check_started())?;
        }

        for name in &volumes {
            self.require(machine, &format!("mkdir -p {data_dir}/volumes"))?;
            self.require(
                machine,
                &format!("mv {former}/volumes/{name} {data_dir}/volumes"),
            )?;
        }
        Ok(outcome)
    }

    /// Runs a removal, and returns whether it asks only about files that joining again brings back.
    fn asks_about_local_files(&mut self, host: usize, line: &str) -> Result<bool> {
        let output = self.run(host, line)?.output;
        Ok(output.contains("pass --yes") && !output.contains("these replicated claims"))
    }

    /// Removes a member. The owner never confirms the loss of a replicated claim.
    pub(super) fn remove(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        for storage in Storage::OUTSIDE {
            if self.host_of(storage) == Some(machine) {
                self.retire(storage)?;
            }
        }
        // Kept files leave the cluster with their node.
        if self
            .applications
            .iter()
            .any(|it| it.acknowledged != it.expected)
        {
            self.repair()?;
        }
        if self.stopped() != [machine] || !self.has_majority() {
            self.start_all()?;
        }
        let name = self.machines[machine].name;
        let others = self.machines_where(|it| it.is_member && it.name != name);
        let host = choose(&others, step.variant).expect("it is not the last member");
        let line = format!("coracle members remove {name}");
        self.machines[machine].is_leaving = true;
        let confirmed = format!("{line} --yes");
        let mut outcome = self.attempt(step, host, &line)?;
        if outcome == Outcome::Refused && self.asks_about_local_files(host, &line)? {
            outcome = self.attempt(step, host, &confirmed)?;
        }
        if outcome == Outcome::Interrupted {
            // The removal may be half done, so the owner finishes it.
            self.start_stopped();
            self.until(|session| session.is_listed(host, name))?;
            if self.asks_about_local_files(host, &line)? {
                self.run(host, &confirmed)?;
            }
        }
        if outcome == Outcome::Succeeded || !self.until(|session| session.is_listed(host, name))? {
            self.terminate(machine)?;
            self.machines[machine].leave();
        } else {
            self.machines[machine].is_leaving = false;
            self.insist(host, &format!("kubectl uncordon {name}"))?;
        }
        self.start_stopped();
        Ok(outcome)
    }

    pub(super) fn rotate_key(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        self.terminate(machine)?;
        let data_dir = &self.machines[machine].data_dir;
        let line = format!("coracle keys rotate --data-dir {data_dir}");
        let outcome = self.attempt(step, machine, &line)?;
        self.start(machine);
        Ok(outcome)
    }

    pub(super) fn copy_directory(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        self.terminate(machine)?;
        let copy = format!("data-{}", self.unique());
        let original = std::mem::replace(&mut self.machines[machine].data_dir, copy.clone());
        self.require(machine, &format!("cp -a {original} {copy}"))?;
        let tries_copy_first = step.variant.is_multiple_of(2);
        if tries_copy_first {
            self.start(machine);
            self.settle()?;
        }
        let verb = if step.variant.is_multiple_of(3) {
            "keys rotate"
        } else {
            "down --delete-data --yes"
        };
        let line = format!("coracle {verb} --data-dir {original}");
        let outcome = self.attempt(step, machine, &line)?;
        if !tries_copy_first {
            self.start(machine);
        }
        Ok(outcome)
    }

    /// Starts a member while its data directory is missing or empty, and then with the directory.
    pub(super) fn late_disk(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        self.terminate(machine)?;
        let data_dir = self.machines[machine].data_dir.clone();
        self.require(machine, &format!("mv {data_dir} unmounted"))?;
        if step.variant.is_multiple_of(2) {
            self.require(machine, &format!("mkdir {data_dir}"))?;
        }
        let mut process = self.spawn_member(machine, "up");
        let was_interrupted = self.interrupt(step, &mut process)?;
        self.until(|_| match process.status() {
            _ if process.is_up() => Err(Kind::StartedEmpty.because(process.output())),
            Some(_) => Ok(()),
            None => Err(Kind::Stuck.because("`up` has neither started nor failed")),
        })?;
        self.finish(process, "the start")?;
        self.require(machine, &format!("rm -rf {data_dir}"))?;
        self.require(machine, &format!("mv unmounted {data_dir}"))?;
        self.start(machine);
        Ok(if was_interrupted {
            Outcome::Interrupted
        } else {
            Outcome::Refused
        })
    }

    /// Goes back to a backup. The owner confirms the destruction of everything else.
    pub(super) fn restore_cluster(&mut self, step: Step, backup: Backup) -> Result<Outcome> {
        for machine in self.machines_where(|it| it.data_path().exists()) {
            let line = format!("{} --delete-data", self.down_line(machine));
            // A stop fails if it cannot commit all changes, and then deletes nothing.
            if !self.run(machine, &line)?.succeeded {
                self.require(machine, &line)?;
            }
            self.until_exited(machine)?;
            self.machines[machine].leave();
        }
        let machine = backup.machine;
        self.copy_backup_keys(machine);
        let data_dir = &self.machines[machine].data_dir;
        let line = format!(
            "coracle snapshot restore {} --data-dir {data_dir}",
            backup.file
        );
        let outcome = self.attempt(step, machine, &line)?;
        if !self.machines[machine].data_path().exists() {
            self.require(machine, &line)?;
        }
        self.applications = backup.applications;
        // The backup may be older than the shop, so the next release begins another one.
        self.shop = None;
        self.searched.clear();
        self.start(machine);
        // The backup has their objects, but their files may be on a machine that has left.
        self.until(|session| session.check_started())?;
        for storage in Storage::OUTSIDE {
            self.retire(storage)?;
        }
        Ok(outcome)
    }
}
