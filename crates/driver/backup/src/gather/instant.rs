//! Takes the nodes through the capture of some volumes, as [`Attempts`] plans it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_engine::recovery::instant::{Attempts, NodeWork, Plan};
use coracle_node_driver::volumes::capture::{Capture, Failures, Wanted};
use coracle_node_driver::volumes::{VolumeError, Volumes};
use futures_util::future::join_all;

use super::{Lack, Purpose};
use crate::parts::AWAITS_RESTORE;

/// The time for a disturbance to pass.
const RETRY: Duration = Duration::from_secs(1);

/// Volumes as they were at one instant. Dropping this frees what the nodes hold for them.
pub(crate) struct Captured {
    attempts: Attempts,
    purpose: Purpose,
    /// The volumes whose restore has begun since they were listed.
    restoring: BTreeSet<String>,
    /// The volumes that have needed a node of an earlier version.
    outdated: BTreeSet<String>,
    /// The last plan, and a capture on each of its nodes.
    plan: Plan,
    captures: BTreeMap<String, Arc<Capture>>,
    /// Whether the current attempt has had a setback, and whether that one may pass.
    has_failed: bool,
    is_disturbed: bool,
}

impl Captured {
    pub(crate) async fn take(volumes: &Volumes, wanted: &[Wanted], purpose: Purpose) -> Self {
        let mut this = Self {
            attempts: Attempts::new(wanted.iter().map(|it| it.name.clone())),
            purpose,
            restoring: BTreeSet::new(),
            outdated: BTreeSet::new(),
            plan: Plan::new(),
            captures: BTreeMap::new(),
            has_failed: false,
            is_disturbed: false,
        };
        loop {
            this.attempt(volumes, wanted).await;
            if !std::mem::take(&mut this.has_failed) {
                return this;
            }
            if std::mem::take(&mut this.is_disturbed) {
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    /// Returns the capture that has a volume.
    pub(crate) fn of(&self, volume: &str) -> Result<&Arc<Capture>, Lack> {
        if self.restoring.contains(volume) {
            return Err(Lack(AWAITS_RESTORE.into()));
        }
        let found = self.plan.iter().find(|(_, it)| it.volumes.contains(volume));
        let (node, _) = found.ok_or_else(|| Lack(self.attempts.reason(volume).to_owned()))?;
        Ok(&self.captures[node])
    }

    /// Whether a volume is missing because a node has not been upgraded yet.
    #[cfg_attr(
        not(feature = "scheduled-backups"),
        expect(dead_code, reason = "only a schedule needs it")
    )]
    pub(crate) fn awaits_upgrade(&self, volume: &str) -> bool {
        self.outdated.contains(volume)
    }

    fn plan_now(&self, volumes: &Volumes) -> Plan {
        let view = volumes.link.replica.view();
        self.attempts.plan(&view, &|node| volumes.is_down(node))
    }

    fn note_restores(&mut self, volumes: &Volumes, wanted: &[Wanted]) {
        let view = volumes.link.replica.view();
        let names = wanted.iter().map(|it| &it.name);
        let left_out = names.filter(|name| self.purpose.leaves_out(&view, name));
        self.restoring.extend(left_out.cloned());
    }

    async fn attempt(&mut self, volumes: &Volumes, wanted: &[Wanted]) {
        let prepared = self.plan_now(volumes);
        self.prepare(volumes, &prepared, wanted).await;
        if self.has_failed {
            return;
        }
        // The copies may have taken long, and pods may have come and gone.
        self.note_restores(volumes, wanted);
        let mut plan = prepared;
        let later = self.plan_now(volumes);
        for (node, work) in &mut plan {
            work.writers = later.get(node).map_or_default(|it| it.writers.clone());
        }
        plan.retain(|_, work| *work != NodeWork::default());
        let captures = self.captures.clone();
        for (node, work) in plan.iter().filter(|(_, work)| !work.writers.is_empty()) {
            if !self.has_failed {
                let pods = work.writers.keys().cloned().collect();
                self.note(node, work, captures[node].pause(pods).await);
            }
        }
        if !self.has_failed {
            let finished = join_all(plan.keys().map(|node| captures[node].finish())).await;
            self.note_all(&plan, finished);
        }
        let has_captured = !self.has_failed;
        let resumed = join_all(plan.keys().map(|node| captures[node].resume())).await;
        if has_captured {
            self.note_all(&plan, resumed);
        } else {
            // Ending a capture ends its pause too.
            for (node, _) in plan.keys().zip(resumed).filter(|(_, it)| it.is_err()) {
                self.captures.remove(node);
            }
        }
        if !self.has_failed {
            self.confirm(volumes, &plan).await;
        }
        self.note_restores(volumes, wanted);
        self.plan = plan;
    }

    async fn prepare(&mut self, volumes: &Volumes, plan: &Plan, wanted: &[Wanted]) {
        self.captures.retain(|node, _| plan.contains_key(node));
        for (node, work) in plan {
            if self.captures.contains_key(node) {
                continue;
            }
            match Capture::begin(volumes.clone(), node.clone()).await {
                Ok(capture) => drop(self.captures.insert(node.clone(), Arc::new(capture))),
                Err(error) => {
                    if matches!(error, VolumeError::Outdated) {
                        self.outdated.extend(work.dependents().into_iter().cloned());
                    }
                    self.attempts.refuse_all(work, node, &error.to_string());
                    self.has_failed = true;
                    self.is_disturbed |= !work.writers.is_empty();
                }
            }
        }
        if self.has_failed {
            return;
        }
        let prepared = join_all(plan.iter().map(|(node, work)| {
            let own = wanted.iter().filter(|it| work.volumes.contains(&it.name));
            self.captures[node].prepare(own.cloned().collect())
        }));
        let prepared = prepared.await;
        self.note_all(plan, prepared);
    }

    /// Checks that no pod has started meanwhile that was not paused.
    async fn confirm(&mut self, volumes: &Volumes, plan: &Plan) {
        let pauses = |plan: &Plan| plan.values().any(|work| !work.writers.is_empty());
        if let Err(status) = volumes.link.catch_up().await
            && pauses(plan)
        {
            for (node, work) in plan {
                self.note(node, work, Err(status.clone().into()));
            }
        } else if !self.attempts.confirm(plan, &self.plan_now(volumes)) {
            self.has_failed = true;
            self.is_disturbed = true;
        }
    }

    fn note_all(&mut self, plan: &Plan, outcomes: Vec<Result<Failures, VolumeError>>) {
        for ((node, work), outcome) in plan.iter().zip(outcomes) {
            self.note(node, work, outcome);
        }
    }

    fn note(&mut self, node: &str, work: &NodeWork, outcome: Result<Failures, VolumeError>) {
        let Failures { lasting, passing } = match outcome {
            Ok(failures) => failures,
            Err(error) => {
                self.attempts.disturb_all(work, node, &error.to_string());
                // A failed pause leaves the copies usable, but a node that has restarted has none.
                if !matches!(error, VolumeError::Io(_)) {
                    self.captures.remove(node);
                }
                self.has_failed = true;
                self.is_disturbed = true;
                return;
            }
        };
        // A worker may name any volume, but speaks only for its own.
        for volume in &work.volumes {
            if let Some(reason) = lasting.get(volume) {
                self.attempts.refuse(volume, node, reason);
                self.has_failed = true;
            } else if let Some(reason) = passing.get(volume) {
                self.attempts.disturb(volume, node, reason);
                self.has_failed = true;
                self.is_disturbed = true;
            }
        }
    }
}
