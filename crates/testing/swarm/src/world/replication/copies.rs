//! Steps the running copies, and does what their outputs ask for.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use coracle_engine::Published as _;
use coracle_engine::member_controller::PlacedVolume;
use coracle_engine::membership::dependents::{Awaited, StoppingNode};
use coracle_engine::membership::needed_votes::needed_votes;
use coracle_raft::PersistId;
use coracle_volume::copy::{Input, Output, VolumeCopy, WaitId};
use coracle_volume::placement::{CopyState, Identity, Report};

use super::{CopyRun, RunningCopy};
use crate::world::World;
use crate::world::task::{Callback, Process};

impl World {
    /// Passes a placement to the copy on these files, and starts it if necessary.
    pub(super) fn keep_running(
        &mut self,
        process: Process,
        identity: Identity,
        placed: &PlacedVolume,
    ) -> Report {
        let volume = self.replication.files_of(identity).volume.clone();
        let open = self.replication.run_of(process.member, &volume);
        let run = open.unwrap_or_else(|| self.open_copy(process, identity, placed));
        let copy = self.replication.running.get_mut(&run).expect("it is open");
        let last_report = copy.report.clone();
        let before = std::mem::replace(&mut copy.placed, placed.clone());
        if before.placement == placed.placement {
            self.step_copy(run, Input::Tick);
        } else {
            let line = format_args!("{run:?} of {} sees {:?}", placed.claim, placed.placement);
            self.trace.note(self.now.mono, line);
            self.step_copy(run, Input::Placement(placed.placement.clone()));
        }
        self.follow_links(run);
        let is_handing_over = self.replication.handing_over.get(&process.member) == Some(&process);
        if open.is_none() && is_handing_over {
            self.step_copy(run, Input::Stop);
        }
        // A revival closes the copy, and asks for another call.
        let copy = self.replication.running.get(&run);
        copy.map_or(last_report, |copy| copy.report.clone())
    }

    fn open_copy(
        &mut self,
        process: Process,
        identity: Identity,
        placed: &PlacedVolume,
    ) -> CopyRun {
        let now = self.time_of(process.member);
        let rng = self.replication.rng.fork();
        let limits = self.replication.limits;
        let files = self.replication.files_of(identity);
        let placement = placed.placement.clone();
        let machine = VolumeCopy::new(now, identity, placement, files.disk.saved(), limits, rng);
        let copy = RunningCopy {
            process,
            volume: files.volume.clone(),
            machine: machine.expect("a copy starts from undamaged files"),
            placed: placed.clone(),
            report: Report::new(identity, CopyState::CatchingUp),
            session: None,
            batches: VecDeque::new(),
            tasks: VecDeque::new(),
            timer: None,
            waiters: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            lossy: BTreeSet::new(),
        };
        let run = CopyRun(self.replication.next_number());
        self.replication.running.insert(run, copy);
        run
    }

    /// Writes a copy's remaining batches, drops it, and fails the requests that wait for it.
    pub(super) fn close_copy(&mut self, run: CopyRun) {
        let Some(copy) = self.replication.running.remove(&run) else {
            return;
        };
        let disk = &mut self.replication.files_of(copy.report.identity).disk;
        for (_, batch) in copy.batches {
            disk.log.write(batch);
        }
        for waiter in copy.waiters.into_values() {
            self.answer_waiter(copy.process, waiter, None);
        }
        for peer in copy.placed.members.values() {
            self.note_loss(&copy.volume, copy.process.member, self.index_of(*peer));
        }
        self.want_volume(copy.process, &copy.volume);
    }

    /// Gives a copy an input that has a response. That is `None` if the copy is closed first.
    pub(super) fn ask_copy(
        &mut self,
        run: CopyRun,
        input: impl FnOnce(WaitId) -> Input,
        then: impl FnOnce(&mut Self, Option<Output>) + Send + 'static,
    ) {
        let wait = WaitId(self.replication.next_number());
        let Some(copy) = self.replication.running.get_mut(&run) else {
            return then(self, None);
        };
        copy.waiters.insert(wait, Callback::new(then));
        self.step_copy(run, input(wait));
    }

    fn answer_waiter(
        &mut self,
        process: Process,
        waiter: Callback<Option<Output>>,
        response: Option<Output>,
    ) {
        let label = format!("has its copy's answer {response:?}");
        self.after(process, Duration::ZERO, label, |world| {
            waiter.run(world, response);
        });
    }

    pub(super) fn step_copy(&mut self, run: CopyRun, input: Input) {
        let Some(copy) = self.replication.running.get(&run) else {
            return;
        };
        let now = self.time_of(copy.process.member);
        let copy = self.replication.running.get_mut(&run).expect("it is open");
        for output in copy.machine.step(now, input) {
            self.execute_for_copy(run, output);
        }
        self.set_copy_timer(run);
    }

    pub(super) fn set_copy_timer(&mut self, run: CopyRun) {
        let Some(copy) = self.replication.running.get_mut(&run) else {
            return;
        };
        let process = copy.process;
        let wakeup = copy.machine.next_wakeup();
        if let Some(timer) = copy.timer.take() {
            self.cancel(timer);
        }
        let tick = move |world: &mut Self| world.step_copy(run, Input::Tick);
        let timer = wakeup.map(|due| self.sleep_until(process, due, "ticks a copy", tick));
        let copy = self.replication.running.get_mut(&run).expect("it is open");
        copy.timer = timer;
    }

    fn execute_for_copy(&mut self, run: CopyRun, output: Output) {
        let Some(copy) = self.replication.running.get_mut(&run) else {
            return;
        };
        let process = copy.process;
        match output {
            Output::Persist(id, batch) => {
                copy.batches.push_back((id, batch));
                let delay = self.copy_disk_latency(process);
                self.after(process, delay, "syncs a copy's log", move |world| {
                    world.write_copy_log(run, id);
                });
            }
            Output::Task(task) => {
                copy.tasks.push_back(task);
                let delay = self.copy_disk_latency(process);
                self.after(process, delay, "runs a copy's task", move |world| {
                    world.run_oldest_task(run);
                });
            }
            Output::Send { node, message } => self.send_to_copy(run, &node, &message),
            Output::Report(report) => {
                let line = format_args!("{run:?} of {} has {report:?}", copy.placed.claim);
                self.trace.note(self.now.mono, line);
                copy.report = report;
                let volume = copy.volume.clone();
                self.want_volume(process, &volume);
            }
            Output::Mounted(wait, _) | Output::Pinned(wait, _) | Output::Done(wait, _) => {
                let waiter = copy.waiters.remove(&wait);
                let waiter = waiter.expect("a request gets one response");
                self.answer_waiter(process, waiter, Some(output));
            }
            // Programs learn of it from their next call.
            Output::Fenced(_) => {}
            Output::Restart => self.close_copy(run),
            Output::Lost => panic!("a copy of {} gives up its intact files", copy.claim()),
            Output::Halted(error) => panic!("a copy of {} has halted: {error}", copy.claim()),
        }
    }

    /// Makes all batches up to `last` durable, unless a later sync has overtaken this one.
    fn write_copy_log(&mut self, run: CopyRun, last: PersistId) {
        let Some(copy) = self.replication.running.get_mut(&run) else {
            return;
        };
        let Some(position) = copy.batches.iter().position(|(id, _)| *id == last) else {
            return;
        };
        let batches: Vec<_> = copy.batches.drain(..=position).collect();
        let identity = copy.report.identity;
        for (_, batch) in batches {
            self.replication.files_of(identity).disk.log.write(batch);
        }
        self.step_copy(run, Input::Persisted(last));
    }

    fn run_oldest_task(&mut self, run: CopyRun) {
        let Some(copy) = self.replication.running.get_mut(&run) else {
            return;
        };
        let task = copy.tasks.pop_front().expect("each task has one event");
        let identity = copy.report.identity;
        let outcome = task.run(&mut self.replication.files_of(identity).disk);
        self.step_copy(run, Input::Finished(outcome));
    }
}

// The steps of a shutdown.
impl World {
    /// Starts to commit the changes that nobody has synced.
    pub(crate) fn flush_copies(&mut self, m: usize) {
        for run in self.replication.runs_on(m) {
            if let Some(session) = self.replication.running[&run].session {
                self.ask_copy(run, |wait| Input::Sync(wait, session), |_, _| {});
            }
        }
    }

    pub(crate) fn are_copies_flushed(&self, m: usize) -> bool {
        let mut runs = self.replication.runs_on(m).into_iter();
        runs.all(|run| self.replication.running[&run].waiters.is_empty())
    }

    pub(crate) fn close_copies(&mut self, m: usize) {
        for run in self.replication.runs_on(m) {
            self.close_copy(run);
        }
    }

    pub(crate) fn awaits_demotions(&self, m: usize) -> bool {
        let member = &self.members[m];
        let responds = |other| self.is_linked(member.id, other);
        let needed = needed_votes(&member.name(), &member.view(), responds);
        needed.iter().any(|vote| vote.is_awaited)
    }

    pub(crate) fn have_copies_handed_over(&self, m: usize) -> bool {
        self.linked_runs(m).into_iter().all(|run| {
            let copy = &self.replication.running[&run];
            let published = copy.placed.report.as_ref().map(|report| report.state);
            copy.machine.has_handed_over(published)
        })
    }

    /// Tells the cluster to go on without a member's copies, including those that it opens later.
    pub(crate) fn hand_over_copies(&mut self, m: usize) {
        self.replication.handing_over.insert(m, self.process(m));
        for run in self.replication.runs_on(m) {
            self.step_copy(run, Input::Stop);
        }
    }

    pub(crate) fn announce_stop(&mut self, m: usize) {
        for run in self.linked_runs(m) {
            self.step_copy(run, Input::AnnounceStop);
        }
    }

    pub(crate) fn stop_writing(&mut self, m: usize) {
        for run in self.linked_runs(m) {
            let RunningCopy { placed, report, .. } = &self.replication.running[&run];
            if placed.placement.writer == Some(report.identity.copy) {
                self.step_copy(run, Input::Stop);
            }
        }
    }

    /// Whether pods on other nodes still need the votes of a member that has announced its stop.
    pub(crate) fn has_dependents(&self, m: usize, announced: coracle_base::Instant) -> bool {
        let Some(view) = self.members[m].serving_view() else {
            return false;
        };
        let running = &self.replication.running;
        let runs = self.replication.runs_on(m).into_iter();
        let node = StoppingNode {
            name: &self.members[m].name(),
            unreachable: runs
                .flat_map(|run| running[&run].unreachable.clone())
                .collect(),
            waited: self.now.mono.saturating_since(announced),
        };
        node.dependents(view).iter().any(|dependent| {
            let mut copies = running.values().filter(|it| it.volume == dependent.volume);
            dependent.awaited != Awaited::Commit
                || copies.any(|copy| copy.machine.progress().pending_bytes > 0)
        })
    }

    /// A member's copies that another node can hear.
    fn linked_runs(&self, m: usize) -> Vec<CopyRun> {
        let own = self.members[m].id;
        let mut runs = self.replication.runs_on(m);
        runs.retain(|run| {
            let mut peers = self.replication.running[run].placed.members.values();
            peers.any(|peer| *peer != own && self.is_linked(own, *peer))
        });
        runs
    }
}
