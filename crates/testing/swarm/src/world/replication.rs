//! Replicated volumes on the members' machines. This stands in for `volume-driver`: it answers the
//! calls of [`VolumeCopies`], and does the IO of real [`VolumeCopy`] machines.
//!
//! The copies share their member's network, crashes, pauses and disk latency. Full disks and
//! damaged blocks are left to [`crate::volume`].

mod copies;
mod imports;
mod links;
mod programs;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::volume::Disk;
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::{ObjectKey, Uid};
use coracle_base::Rng;
use coracle_engine::member_controller::{
    self, CopyCall, CopyOutcome, HistoryPoint, PlacedVolume, VolumeCopies, VolumeMoves,
};
use coracle_raft::{MemberId, PersistId, WalBatch};
use coracle_runtime::ContainerId;
use coracle_volume::copy::{Limits, Output, SessionId, SubmitError, Task, VolumeCopy, WaitId};
use coracle_volume::placement::{Duty, Identity, Report, StoreId};

use super::controller::Simulated;
use super::task::{Callback, Process};
use super::{EventKey, World};
use crate::Class;
use crate::invariants::journals::{Journal, Promised, Written};

/// The salt that separates these draws from all others.
const SEED_SALT: u64 = 0x636f_7069_6573;

/// The replicated volumes of all machines.
#[derive(Debug)]
pub(crate) struct Replication {
    /// Whether the machines' nodes hold copies. Otherwise nothing here is used.
    pub(crate) is_enabled: bool,
    /// By the name of the claim, so that a claim cannot get a new, empty volume unnoticed.
    pub(crate) promises: BTreeMap<String, Promised>,
    /// What each claim's program has written on its last stop signal.
    pub(crate) saves: BTreeMap<String, Result<Written, SubmitError>>,
    /// The archives of `coracle volume restore`, by the ID of the request.
    pub(crate) uploads: BTreeMap<String, Journal>,
    /// What the running restore of a namespace would replace.
    pub(crate) replacements: Vec<Replacement>,
    /// The volumes that such a restore has replaced. A pod on a lost node may still write to one.
    pub(super) replaced: BTreeSet<String>,
    /// The archives that `coracle snapshot restore` has left on the first member, by volume.
    restored: BTreeMap<String, Journal>,
    files: BTreeMap<StoreId, CopyFiles>,
    running: BTreeMap<CopyRun, RunningCopy>,
    /// Each member's latest process that has begun to hand over its copies.
    handing_over: BTreeMap<usize, Process>,
    /// The volume that each pod has mounted, and the containers that write, by member.
    pods: BTreeMap<usize, Pods>,
    limits: Limits,
    rng: Rng,
    /// The last number that was used for a record, a request, a store or a run.
    counter: u64,
}

/// A claim, its present volume, and the contents of the one that a restore gives it.
#[derive(Debug)]
pub(crate) struct Replacement {
    pub(crate) claim: String,
    pub(crate) volume: String,
    pub(crate) archive: Journal,
}

/// The directory of one copy.
#[derive(Debug)]
struct CopyFiles {
    member: usize,
    volume: String,
    uid: Uid,
    identity: Identity,
    /// A point at which the volume's placement listed the copy.
    listed: HistoryPoint,
    disk: Disk,
}

/// One run of a copy, from its start until it is closed or its member stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CopyRun(u64);

#[derive(Debug)]
struct RunningCopy {
    process: Process,
    volume: String,
    machine: VolumeCopy,
    placed: PlacedVolume,
    report: Report,
    /// The latest session that was mounted.
    session: Option<SessionId>,
    batches: VecDeque<(PersistId, WalBatch)>,
    tasks: VecDeque<Task>,
    timer: Option<EventKey>,
    /// Each gets its response, or `None` if the copy is closed first.
    waiters: BTreeMap<WaitId, Callback<Option<Output>>>,
    unreachable: BTreeSet<String>,
    /// The members to or from which a message was lost since the machine was last told.
    lossy: BTreeSet<MemberId>,
}

#[derive(Debug, Default)]
struct Pods {
    mounts: BTreeMap<Uid, Mount>,
    writing: BTreeSet<ContainerId>,
}

/// The file system of one session.
#[derive(Clone, Debug)]
struct Mount {
    claim: String,
    volume: String,
    run: CopyRun,
    session: SessionId,
    epoch: u64,
}

impl RunningCopy {
    /// The name of the volume's claim. All claims are in one namespace.
    fn claim(&self) -> &str {
        self.placed.claim.trim_start_matches("default/")
    }
}

impl Replication {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::seeded(seed ^ SEED_SALT);
        // Journals are small, and should still cause checkpoints and transfers of snapshots.
        let limits = Limits {
            checkpoint_bytes: 500 + rng.below(3000) as usize,
            tail_entries: rng.below(10),
            ..Limits::default()
        };
        Self {
            is_enabled: false,
            promises: BTreeMap::new(),
            saves: BTreeMap::new(),
            uploads: BTreeMap::new(),
            replacements: Vec::new(),
            replaced: BTreeSet::new(),
            restored: BTreeMap::new(),
            files: BTreeMap::new(),
            running: BTreeMap::new(),
            handing_over: BTreeMap::new(),
            pods: BTreeMap::new(),
            limits,
            rng,
            counter: 0,
        }
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// The volume of each copy on a member's disk.
    pub(crate) fn stored_volumes(&self, m: usize) -> Vec<String> {
        let stored = self.files.values().filter(|files| files.member == m);
        stored.map(|files| files.volume.clone()).collect()
    }

    fn runs_on(&self, m: usize) -> Vec<CopyRun> {
        let copies = self.running.iter();
        let own = copies.filter(|(_, copy)| copy.process.member == m);
        own.map(|(run, _)| *run).collect()
    }

    fn run_of(&self, m: usize, volume: &str) -> Option<CopyRun> {
        let mut copies = self.running.iter();
        let (run, _) =
            copies.find(|(_, copy)| copy.process.member == m && copy.volume == volume)?;
        Some(*run)
    }

    fn files_of(&mut self, identity: Identity) -> &mut CopyFiles {
        let files = self.files.get_mut(&identity.store);
        files.expect("the files of a running copy are never deleted")
    }
}

impl Simulated for VolumeCopies {
    fn call(world: &mut World, process: Process, call: CopyCall, reply: Callback<CopyOutcome>) {
        let delay = world.copy_disk_latency(process);
        world.after(process, delay, "follows a placement", move |world| {
            let outcome = CopyOutcome {
                report: world.do_duty(process, &call),
                must_retry: false,
            };
            world.delete_needless_copies(process.member, &call);
            reply.run(world, outcome);
        });
    }
}

impl World {
    /// Starts the controllers of the copies of a member that has caught up.
    pub(crate) fn start_volume_host(&mut self, m: usize) {
        if !self.replication.is_enabled {
            return;
        }
        let process = self.process(m);
        let node = self.members[m].name();
        let member = self.members[m].id;
        let restored = self.restored_volumes(m);
        self.start_controller(process, VolumeMoves::new(node.clone(), restored));
        self.start_controller(process, VolumeCopies { node, member });
        // No watch names a volume that was deleted while this node was away.
        for volume in self.replication.stored_volumes(m) {
            self.want_volume(process, &volume);
        }
        self.watch_links_later(process);
        self.use_databases_later(process);
    }

    /// Applies a member's power failure to its copies. Any prefix of their writes is on the disk.
    pub(super) fn volume_host_stopped(&mut self, m: usize) {
        for run in self.replication.runs_on(m) {
            let Replication { running, rng, .. } = &mut self.replication;
            if let Some(RunningCopy { batches, .. }) = running.get_mut(&run) {
                batches.truncate(rng.below(batches.len() as u64 + 1) as usize);
            }
            self.close_copy(run);
        }
        let Replication { files, rng, .. } = &mut self.replication;
        for files in files.values_mut().filter(|files| files.member == m) {
            files.disk.cut_power(rng);
        }
        self.replication.pods.remove(&m);
    }

    fn want_volume(&mut self, process: Process, volume: &str) {
        let key = ObjectKey::new(PERSISTENT_VOLUMES, "", volume);
        self.after(process, Duration::ZERO, "wants a volume", move |world| {
            world.step_controller::<VolumeCopies>(process, member_controller::Input::Wanted(key));
        });
    }

    fn copy_disk_latency(&mut self, process: Process) -> Duration {
        let disk = &self.members[process.member].disk;
        disk.latency(self.now.mono, &mut self.replication.rng)
    }

    /// Creates, starts, updates or closes a member's copy of a volume, and returns its report.
    fn do_duty(&mut self, process: Process, call: &CopyCall) -> Option<Report> {
        let m = process.member;
        let files = self.replication.files.values();
        let stored: Vec<Identity> = files
            .filter(|files| files.member == m && Some(&files.uid) == call.uid.as_ref())
            .map(|files| files.identity)
            .collect();
        let duty = call.volume.as_ref().map_or(Duty::Nothing, |volume| {
            volume.placement.duty(&self.members[m].name(), &stored)
        });
        if let Some(run) = self.replication.run_of(m, &call.name)
            && duty != Duty::Run(self.replication.running[&run].report.identity)
        {
            self.close_copy(run);
        }
        if let Duty::Report(identity, _) | Duty::Run(identity) = duty
            && let Some(files) = self.replication.files.get_mut(&identity.store)
            && files.listed.history != call.at.history
        {
            files.listed = call.at.clone();
        }
        match duty {
            Duty::Nothing => None,
            Duty::Create(copy) => {
                let store = StoreId(self.replication.next_number());
                let files = CopyFiles {
                    member: m,
                    volume: call.name.clone(),
                    uid: call.uid.clone()?,
                    identity: Identity { copy, store },
                    listed: call.at.clone(),
                    disk: Disk::default(),
                };
                self.replication.files.insert(store, files);
                self.do_duty(process, call)
            }
            Duty::Report(identity, state) => Some(Report::new(identity, state)),
            Duty::Run(identity) => {
                Some(self.keep_running(process, identity, call.volume.as_ref()?))
            }
        }
    }

    fn delete_needless_copies(&mut self, m: usize, call: &CopyCall) {
        self.replication.files.retain(|_, files| {
            let is_needless = files.member == m
                && files.volume == call.name
                && call.may_delete(&files.uid, files.identity, &files.listed);
            self.totals.add(Class::DeletedCopies, is_needless.into());
            !is_needless
        });
    }
}
