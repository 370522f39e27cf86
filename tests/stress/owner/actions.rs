//! Turns a step into commands. Those about members are in `members.rs`, and those about the shop in
//! `releases.rs`.

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use super::application::Application;
use super::failure::{Kind, Result};
use super::observation::Claim;
use super::session::{Backup, OUTSIDE, Session};
use super::stats::Outcome;
use super::step::{Action, Disturbance, Step, Storage, choose};

/// Destinations that look remote. No machine of the test can reach them.
const URLS: [&str; 2] = ["s3://bucket", "user@nas:/backups"];

impl Session<'_> {
    /// Takes a step, unless there is nothing that it could act on, and checks the invariants.
    pub(super) fn take(&mut self, step: Step) -> Result {
        self.record(&format!("# {step}"));
        let began = Instant::now();
        let Some(machine) = choose(&self.candidates(step.action)?, step.machine) else {
            return Ok(());
        };
        let Some(outcome) = self.act(step, machine)? else {
            return Ok(());
        };
        self.is_in_doubt = outcome == Outcome::Interrupted;
        self.settle()?;
        self.is_in_doubt = false;
        self.open_scheduled_backups()?;
        self.shared
            .stats
            .count(step.action, outcome, began.elapsed());
        Ok(())
    }

    /// Starts the members that an action needs, and returns the machines on which it is possible.
    fn candidates(&mut self, action: Action) -> Result<Vec<usize>> {
        Ok(match action {
            Action::Up if !self.stopped().is_empty() => self.stopped(),
            Action::Up | Action::Down | Action::DownEach => self.running(),
            Action::Join => self.machines_where(|machine| !machine.is_member),
            Action::Remove if self.members().len() == 1 => Vec::new(),
            // Fewer members have no majority without one of them.
            Action::PowerCut if self.members().len() < 3 => Vec::new(),
            Action::Remove | Action::RotateKey | Action::CopyDirectory | Action::LateDisk => {
                self.members()
            }
            // The first eight wait for as long as one of their nodes is off, and the others need a
            // majority after they have stopped a member.
            Action::Canary
            | Action::Job
            | Action::RenameShop
            | Action::RunAgain
            | Action::Convert
            | Action::Move
            | Action::RestoreClaim
            | Action::RestoreNamespace
            | Action::PowerCut
            | Action::Schedule => {
                self.start_all()?;
                self.running()
            }
            _ => {
                if !self.has_majority() {
                    self.start_all()?;
                }
                self.running()
            }
        })
    }

    fn act(&mut self, step: Step, machine: usize) -> Result<Option<Outcome>> {
        let outcome = match step.action {
            Action::Apply => {
                let line = self.prepare_apply(step.storage, machine)?;
                self.attempt(step, machine, &line)?
            }
            Action::Rename
            | Action::Delete
            | Action::DeleteClaim
            | Action::DeleteNamespace
            | Action::Scale
            | Action::Rollout => return self.change_application(step, machine),
            Action::Canary | Action::Job | Action::RenameShop | Action::RunAgain => {
                self.release(step, machine)?
            }
            Action::Convert | Action::Move => return self.change_local_claim(step, machine),
            Action::RestoreClaim | Action::RestoreNamespace | Action::RestoreCluster => {
                return self.restore(step, machine);
            }
            Action::Down => self.down(step, machine)?,
            Action::DownEach => self.down_each(step, machine)?,
            Action::DownAll => self.down_all(step, machine)?,
            Action::Up => {
                self.terminate(machine)?;
                self.attempt_start(step, machine, "up")?
            }
            Action::PowerCut => self.power_cut(step, machine)?,
            Action::LateDisk => self.late_disk(step, machine)?,
            Action::Remove => self.remove(step, machine)?,
            Action::Join => self.join(step, machine)?,
            Action::RotateKey => self.rotate_key(step, machine)?,
            Action::CopyDirectory => self.copy_directory(step, machine)?,
            Action::ReplaceKeys => self.attempt(step, machine, "coracle keys replace --yes")?,
            Action::Save => self.save(step, machine)?,
            Action::SaveToUrl => self.save_to_url(step, machine)?,
            Action::Schedule => self.schedule(step, machine)?,
            Action::Purge => {
                for application in &mut self.applications {
                    application.acknowledged = &application.expected | &application.served;
                }
                self.attempt(step, machine, "coracle volume purge --all --yes")?
            }
            Action::Repair => {
                self.repair()?;
                Outcome::Succeeded
            }
        };
        Ok(Some(outcome))
    }

    /// Writes an application's manifest, and returns the options that name it.
    fn write_manifest(&mut self, storage: Storage, machine: usize) -> String {
        let host = self.machines[self.host_of(storage).unwrap_or(machine)].name;
        let outside = self.outside(storage);
        let created = match storage {
            Storage::Bind => fs::create_dir_all(outside.join(host)),
            Storage::Own => fs::create_dir_all(&outside),
            _ => Ok(()),
        };
        created.expect("a directory is created");
        let application = &self.applications[storage as usize];
        let file = format!("{storage}-{}.json", application.name);
        let manifest = application
            .manifest(&self.shared.images, &outside, host)
            .to_string();
        fs::write(self.machines[machine].home.join(&file), manifest).expect("a file is written");
        format!("-f {file} -n {storage}")
    }

    /// Returns the directory that has an application's files of each node, if Coracle has not.
    fn outside(&self, storage: Storage) -> PathBuf {
        self.directory.join(storage.to_string())
    }

    /// Returns the machine with the directory of an application whose rows are outside Coracle.
    pub(super) fn host_of(&self, storage: Storage) -> Option<usize> {
        let hosts = self.machines_where(|it| self.outside(storage).join(it.name).exists());
        hosts.first().copied()
    }

    /// Deletes such an application with its rows, before the owner gives up their machine.
    pub(super) fn retire(&mut self, storage: Storage) -> Result {
        self.application(storage).expected.clear();
        self.start_all()?;
        let machine = self.running()[0];
        for kind in ["namespace", "pv"] {
            let line = format!("kubectl delete {kind} {storage} --ignore-not-found");
            self.insist(machine, &line)?;
        }
        let line = format!("rm -rf {}", self.outside(storage).display());
        self.require(machine, &line)?;
        *self.application(storage) = Application::new(storage);
        Ok(())
    }

    fn create_namespace(&mut self, storage: Storage, machine: usize) -> Result {
        self.until(|session| {
            if !session.observe()?.has_namespace(storage) {
                session.require(machine, &format!("kubectl create namespace {storage}"))?;
            }
            Ok(())
        })
    }

    /// Returns the command that applies an application, and creates what that command needs.
    pub(super) fn prepare_apply(&mut self, storage: Storage, machine: usize) -> Result<String> {
        self.create_namespace(storage, machine)?;
        let manifest = self.write_manifest(storage, machine);
        Ok(format!(
            "coracle apply {manifest} --prune --applyset ledger"
        ))
    }

    fn change_application(&mut self, step: Step, machine: usize) -> Result<Option<Outcome>> {
        let observation = self.observe()?;
        let exists = |application: &Application| match step.action {
            // As in Kubernetes, a new pod with this volume may start on any machine.
            _ if application.storage == Storage::Own => false,
            // The old and the new pod would share the directory.
            Action::Rename if application.storage == Storage::Bind => false,
            Action::DeleteNamespace => observation.has_namespace(application.storage),
            Action::DeleteClaim => observation.claim(application) != Claim::Missing,
            _ => observation.replicas(application).is_some(),
        };
        let Some(storage) = nearest(&self.applications, step.storage, exists) else {
            return Ok(None);
        };
        let application = self.application(storage);
        let deployment = format!("deployment/{} -n {storage}", application.name);
        let line = match step.action {
            Action::Rename => {
                application.rename();
                self.prepare_apply(storage, machine)?
            }
            Action::Delete => {
                // A database's claim is not in the manifest, and outlives the workload.
                if storage != Storage::Database {
                    application.expected.clear();
                }
                format!("coracle delete {}", self.write_manifest(storage, machine))
            }
            Action::DeleteClaim => {
                application.expected.clear();
                let claim = application.claim();
                format!("kubectl delete pvc {claim} -n {storage} --wait=false")
            }
            Action::DeleteNamespace => {
                application.expected.clear();
                format!("kubectl delete namespace {storage} --wait=false")
            }
            Action::Scale => {
                let replicas = u8::from(observation.replicas(application) == Some(0));
                format!("kubectl scale {deployment} --replicas {replicas}")
            }
            _ => format!("kubectl set env {deployment} VERSION={}", self.unique()),
        };
        self.attempt(step, machine, &line).map(Some)
    }

    fn chosen_node(&self, step: Step) -> &'static str {
        let node = choose(&self.members(), step.variant).expect("a cluster has a member");
        self.machines[node].name
    }

    fn change_local_claim(&mut self, step: Step, machine: usize) -> Result<Option<Outcome>> {
        let observation = self.observe()?;
        // A container would need FUSE for a replicated claim.
        let storage = match (step.action, step.storage) {
            (Action::Move, Storage::Container) => Storage::Container,
            _ => Storage::Local,
        };
        let application = self.application(storage);
        if observation.claim(application) == Claim::Missing {
            return Ok(None);
        }
        let claim = format!("{} -n {}", application.claim(), application.storage);
        let line = match step.action {
            Action::Convert => format!("coracle volume convert {claim}"),
            _ if self.members().len() == 1 => return Ok(None),
            _ => format!(
                "coracle volume move {claim} --to {}",
                self.chosen_node(step)
            ),
        };
        self.attempt(step, machine, &line).map(Some)
    }

    fn save(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        let backup = Backup {
            file: format!("../{}.backup", self.unique()),
            machine,
            applications: self.applications.each_ref().map(Application::saved),
        };
        let mut client = machine;
        if !step.variant.is_multiple_of(2) {
            client = OUTSIDE;
            let kubeconfig = self.insist(machine, "coracle kubeconfig --print")?;
            fs::write(self.machines[client].kubeconfig(), kubeconfig).expect("a file is written");
        }
        let line = format!("coracle snapshot save {}", backup.file);
        let outcome = self.with_visitor(machine, |session| session.attempt(step, client, &line))?;
        if outcome != Outcome::Succeeded {
            return Ok(outcome);
        }
        // The client has the key. `machine` may lack it, if the client has fallen back on another.
        let inspect = format!("coracle snapshot inspect {}", backup.file);
        let contents = self.require(client, &inspect)?;
        for saved in backup
            .applications
            .iter()
            .filter(|it| !it.expected.is_empty())
        {
            let claim = format!("claim {}/{}", saved.storage, saved.claim());
            if !contents.lines().any(|line| line.trim().starts_with(&claim)) {
                let detail = format!("`{line}` succeeded, but the backup lacks the {claim}");
                return Err(Kind::FalseSuccess.because(detail));
            }
        }
        let rows = self.open_backup(&backup.file)?;
        // No other application always has a local claim.
        let lost = &backup.applications[Storage::Container as usize].expected - &rows;
        if !lost.is_empty() {
            let detail = format!("`{line}` succeeded, but the backup lacks the rows {lost:?}");
            return Err(Kind::BadBackup.because(detail));
        }
        self.backup = Some(backup);
        Ok(outcome)
    }

    fn save_to_url(&mut self, step: Step, machine: usize) -> Result<Outcome> {
        let url = URLS[step.variant % URLS.len()];
        let line = format!("coracle snapshot save {url}/{}.backup", self.unique());
        match self.attempt(step, machine, &line)? {
            Outcome::Succeeded => {
                let detail = format!("`{line}` succeeded, but nothing has left the machine");
                Err(Kind::FalseSuccess.because(detail))
            }
            outcome => Ok(outcome),
        }
    }

    fn restore(&mut self, step: Step, machine: usize) -> Result<Option<Outcome>> {
        if self.backup.is_none() {
            self.take(Step::plain(Action::Save, step.storage))?;
        }
        let Some(backup) = self.backup.clone() else {
            return Ok(None);
        };
        if step.action == Action::RestoreCluster {
            return self.restore_cluster(step, backup).map(Some);
        }
        let has_rows = |saved: &Application| !saved.expected.is_empty();
        let Some(storage) = nearest(&backup.applications, step.storage, has_rows) else {
            return Ok(None);
        };
        let saved = &backup.applications[storage as usize];
        let file = &backup.file;
        let line = if step.action == Action::RestoreClaim {
            self.create_namespace(storage, machine)?;
            let restore = self.application(storage).restore_line(&saved.claim());
            format!("{restore} --from {file} --to {}", self.chosen_node(step))
        } else {
            format!("coracle snapshot restore {file} --namespace {storage} --existing replace")
        };
        let before = std::mem::take(&mut self.application(storage).expected);
        let outcome = self.attempt(step, machine, &line)?;
        if outcome != Outcome::Succeeded {
            // Unless something is killed, the restore of a namespace changes all or nothing.
            let is_orderly = step
                .interruption
                .is_none_or(|it| it.disturbance == Disturbance::CtrlC);
            if step.action == Action::RestoreNamespace && is_orderly {
                self.application(storage).expected = before;
            }
            return Ok(Some(outcome));
        }
        let application = self.application(storage);
        if step.action == Action::RestoreClaim || application.name == saved.name {
            application.restore(saved);
        } else {
            // Clients reach the restored claim only if the backup also has the Service.
            application.acknowledged.extend(&saved.expected);
        }
        Ok(Some(outcome))
    }
}

/// Returns the preferred application if it is suitable, or else the next one that is.
fn nearest(
    applications: &[Application],
    preferred: Storage,
    is_suitable: impl Fn(&Application) -> bool,
) -> Option<Storage> {
    let (before, after) = applications.split_at(preferred as usize);
    let found = after.iter().chain(before).find(|it| is_suitable(it));
    found.map(|application| application.storage)
}
