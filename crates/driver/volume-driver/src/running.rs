//! One running copy: a [`VolumeCopy`] under a lock, and the execution of its outputs.
//!
//! The copy has no thread of its own. Whichever thread has an input takes the lock and steps the
//! machine, so a commit passes only through its caller, the links' thread and a disk thread.
//! Nothing waits for the disk or the network while it holds the lock.

mod account;
mod disk;
mod queued;
mod wakeups;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_api::ObjectKey;
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_base::caught;
use coracle_base::{Instant, Rng};
use coracle_disk::volume::{CopyStore, OpenedCopy};
use coracle_engine::member_controller::PlacedVolume;
use coracle_member_handle::clock::Clock;
use coracle_peers::volume_links::Unsent;
use coracle_raft::MemberId;
use coracle_raft::link::{Parts, Traffic};
use coracle_runtime::budget::{Budgets, Guard, Loan, Owner};
use coracle_volume::copy::{
    Input, Limits, Message, Output, Saved, SessionId, StartError, SubmitError, VolumeCopy, WaitId,
};
use coracle_volume::placement::{CopyState, Placement, Report};
use coracle_volume::{FileError, Mount, Operation, Tree};
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, mpsc};

use self::account::Account;
use self::disk::DiskWork;
use self::wakeups::{Response, Wakeups};
use crate::backend::Session;
use crate::files::CopyName;
use crate::status::CopyStatus;
use crate::threads::Threads;

/// How long after a link has dropped a message the machine is told that the link works again.
const CONGESTION_DELAY: Duration = Duration::from_secs(1);
/// How often a copy looks at its allowance while that matters, if nothing else steps it.
const ALLOWANCE_INTERVAL: Duration = Duration::from_millis(500);

/// What a copy gets from its host.
#[derive(Debug)]
pub(crate) struct Surroundings {
    /// The name of the PersistentVolume.
    pub(crate) volume: String,
    pub(crate) node: String,
    pub(crate) clock: Clock,
    pub(crate) threads: Arc<Threads>,
    pub(crate) budgets: Budgets,
    pub(crate) owner: Owner,
    /// The memory of the messages that wait for a link.
    pub(crate) queued: Arc<Loan>,
    /// Asks the host's controller to look at a volume. It merges repeated keys.
    pub(crate) wanted: mpsc::UnboundedSender<ObjectKey>,
    pub(crate) limits: Limits,
    pub(crate) _descriptors: Guard,
}

#[derive(Debug)]
pub(crate) struct RunningCopy {
    pub(crate) name: CopyName,
    pub(crate) store: Arc<CopyStore>,
    /// The claim's size in bytes.
    pub(crate) capacity: AtomicU64,
    /// The epoch of the latest placement that the machine has seen.
    pub(crate) epoch: AtomicU64,
    host: Surroundings,
    state: Mutex<State>,
    /// Signals that the timer must fire earlier, or that the copy has ended.
    rearm: Notify,
    /// Signals that some work on disk has finished.
    disk_idle: Condvar,
    /// Signals to an idle commit thread that there is a batch, or that the copy has ended.
    batch_queued: Condvar,
}

#[derive(Debug)]
struct State {
    /// `None` once the copy has ended.
    machine: Option<VolumeCopy>,
    has_failed: bool,
    placement: Placement,
    /// `NAMESPACE/NAME`.
    claim: String,
    members: BTreeMap<String, MemberId>,
    /// The nodes that the machine takes for unreachable.
    unreachable: BTreeSet<String>,
    /// The nodes whose link has dropped a message although it is up.
    congested: BTreeSet<String>,
    /// When the timer fires. It may be earlier than the machine needs.
    timer: Option<Instant>,
    waiters: BTreeMap<WaitId, SyncSender<Output>>,
    last_wait: WaitId,
    /// The file system of the latest session.
    mount: Option<(SessionId, Weak<Mount<Session>>)>,
    report: Report,
    /// The state in the report that the API has.
    published: Option<CopyState>,
    disk: DiskWork,
    account: Account,
}

impl State {
    fn charge(&mut self) {
        let bytes = self.machine.as_ref().map_or(0, VolumeCopy::memory_bytes);
        self.account.charge(bytes);
    }
}

/// A request that the machine has taken.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) id: WaitId,
    /// Gets the response, or closes if the copy ends first.
    pub(crate) response: Receiver<Output>,
}

impl RunningCopy {
    pub(crate) fn start(
        host: Surroundings,
        name: CopyName,
        opened: OpenedCopy,
        placement: &Placement,
        rng: Rng,
    ) -> Result<Arc<Self>, StartError> {
        let saved = Saved {
            log: opened.raft.unwrap_or_default(),
            snapshot: opened.checkpoint,
        };
        let identity = name.identity;
        let now = host.clock.now();
        let machine = VolumeCopy::new(now, identity, placement.clone(), saved, host.limits, rng)?;
        let mut account = Account::new(&host.budgets, &host.owner);
        account.charge(machine.memory_bytes());
        let state = State {
            machine: Some(machine),
            has_failed: false,
            placement: placement.clone(),
            claim: String::new(),
            members: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            congested: BTreeSet::new(),
            timer: None,
            waiters: BTreeMap::new(),
            last_wait: WaitId(0),
            mount: None,
            report: Report::new(identity, CopyState::CatchingUp),
            published: None,
            disk: DiskWork::new(opened.log),
            account,
        };
        let copy = Arc::new(Self {
            name,
            store: opened.store,
            capacity: AtomicU64::new(0),
            epoch: AtomicU64::new(placement.epoch),
            host,
            state: Mutex::new(state),
            rearm: Notify::new(),
            disk_idle: Condvar::new(),
            batch_queued: Condvar::new(),
        });
        copy.host.threads.add(&copy);
        let timer = Arc::clone(&copy).run_timer();
        copy.host.threads.runtime.spawn(timer);
        Ok(copy)
    }

    /// Takes over what a view says about the volume, and returns the copy's report. The first call
    /// sets the copy in motion.
    pub(crate) fn follow(self: &Arc<Self>, volume: &PlacedVolume) -> Report {
        self.capacity.store(volume.capacity, Ordering::Relaxed);
        let mut state = self.state.lock();
        state.published = volume.report.as_ref().map(|report| report.state);
        state.claim.clone_from(&volume.claim);
        let has_other_members = state.members != volume.members;
        state.members.clone_from(&volume.members);
        let input = if state.placement == volume.placement {
            Input::Tick
        } else {
            state.placement.clone_from(&volume.placement);
            Input::Placement(volume.placement.clone())
        };
        self.step_locked(&mut state, input);
        self.epoch.store(volume.placement.epoch, Ordering::Release);
        drop(state);
        if has_other_members {
            self.host.threads.relink();
        }
        self.follow_links();
        self.state.lock().report.clone()
    }

    /// The members that the copy needs links to.
    pub(crate) fn members(&self) -> Vec<MemberId> {
        self.state.lock().members.values().copied().collect()
    }

    /// Tells the machine about each link that has come up or gone down.
    pub(crate) fn follow_links(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let links = &self.host.threads.links;
        let is_up = |node: &String| state.members.get(node).is_some_and(|id| links.is_up(*id));
        let nodes = state.placement.copies.iter().map(|copy| &copy.node);
        let down: BTreeSet<String> = nodes
            .filter(|node| **node != self.host.node && !is_up(node))
            .cloned()
            .collect();
        let before = std::mem::replace(&mut state.unreachable, down.clone());
        for node in before.symmetric_difference(&down).cloned() {
            let reachable = !down.contains(&node);
            self.step_locked(&mut state, Input::Link { node, reachable });
        }
    }

    /// See [`VolumeCopy::message_buffer`].
    pub(crate) fn message_buffer(&self, length: usize) -> Option<Vec<u8>> {
        self.state.lock().machine.as_mut()?.message_buffer(length)
    }

    /// Handles a message from another member.
    pub(crate) fn receive(self: &Arc<Self>, from: MemberId, bytes: &Bytes) {
        // An empty message says that the sender's copy has ended.
        let decoded = (!bytes.is_empty()).then(|| Message::decode(bytes));
        let mut state = self.state.lock();
        let mut members = state.members.iter();
        let Some(node) = members.find_map(|(node, id)| (*id == from).then(|| node.clone())) else {
            return;
        };
        let input = match decoded {
            Some(Ok(message)) => Input::Message { node, message },
            Some(Err(error)) => {
                let volume = &self.host.volume;
                return tracing::debug!(volume, node, %error, "a copy's message cannot be read");
            }
            // The link still works, but the heartbeats must start again to notice the loss.
            None => Input::Link {
                node,
                reachable: true,
            },
        };
        if let Some(machine) = &mut state.machine {
            machine.reuse_message(self.host.clock.now().mono, bytes);
        }
        // This is the links' thread, which sends the responses to several messages together.
        let wakeups = self.step_locked(&mut state, input);
        drop(state);
        drop(wakeups);
    }

    pub(crate) fn step(self: &Arc<Self>, input: Input) {
        self.step_locked(&mut self.state.lock(), input);
    }

    /// Gives the machine an input that has a response.
    pub(crate) fn request(self: &Arc<Self>, input: impl FnOnce(WaitId) -> Input) -> Request {
        let (sender, response) = sync_channel(1);
        let mut state = self.state.lock();
        state.last_wait.0 += 1;
        let id = state.last_wait;
        if state.machine.is_some() {
            state.waiters.insert(id, sender);
            let wakeups = self.step_locked(&mut state, input(id));
            drop(state);
            wakeups.send_directly();
        }
        Request { id, response }
    }

    /// Returns the one file system of a session.
    pub(crate) fn mount_of(self: &Arc<Self>, id: SessionId) -> Arc<Mount<Session>> {
        let mut state = self.state.lock();
        let latest = state.mount.as_ref();
        let existing = latest.filter(|(session, _)| *session == id);
        if let Some(mount) = existing.and_then(|(_, mount)| mount.upgrade()) {
            return mount;
        }
        // A late caller of an earlier session must not displace the current one.
        let is_latest = latest.is_none_or(|(session, _)| *session <= id);
        let copy = Arc::clone(self);
        let mount = Arc::new(Mount::new(Session { copy, id }));
        if is_latest {
            state.mount = Some((id, Arc::downgrade(&mount)));
        }
        mount
    }

    pub(crate) fn working_tree(&self, session: SessionId) -> Result<Tree, FileError> {
        let state = self.state.lock();
        let machine = state.machine.as_ref().ok_or(FileError::Fenced)?;
        machine.working_tree(session).cloned()
    }

    pub(crate) fn writes_alone(&self, session: SessionId) -> bool {
        let state = self.state.lock();
        let machine = state.machine.as_ref();
        machine.is_some_and(|machine| machine.writes_alone(session))
    }

    /// Makes a change in a session, and returns the tree right after it.
    pub(crate) fn submit(
        &self,
        session: SessionId,
        operation: Operation,
    ) -> Result<Tree, SubmitError> {
        let capacity = self.capacity.load(Ordering::Relaxed);
        let reserve = &self.host.threads.reserve;
        reserve.refresh();
        let state = &mut *self.state.lock();
        let machine = state.machine.as_mut().ok_or(FileError::Fenced)?;
        machine.allow(state.account.allowance(reserve));
        let now = self.host.clock.now();
        let submitted = caught(|| machine.submit(now, session, operation, capacity).cloned());
        state.charge();
        self.arm(state);
        submitted.unwrap_or_else(|panic| {
            self.fail(state, &panic);
            Err(FileError::Fenced.into())
        })
    }

    /// Starts to sync the changes of the latest session, if there has been one.
    pub(crate) fn flush(self: &Arc<Self>) -> Option<Request> {
        let session = self.state.lock().mount.as_ref()?.0;
        Some(self.request(|wait| Input::Sync(wait, session)))
    }

    pub(crate) fn claim(&self) -> String {
        self.state.lock().claim.clone()
    }

    pub(crate) fn is_writer(&self) -> bool {
        self.is_writer_in(&self.state.lock().placement)
    }

    fn is_writer_in(&self, placement: &Placement) -> bool {
        placement.writer == Some(self.name.identity.copy)
    }

    /// Returns the nodes of the other copies whose link is down.
    pub(crate) fn unreachable(&self) -> BTreeSet<String> {
        self.state.lock().unreachable.clone()
    }

    /// Returns whether the link to any other copy is up.
    pub(crate) fn reaches_another(&self) -> bool {
        let links = &self.host.threads.links;
        self.members().into_iter().any(|member| links.is_up(member))
    }

    /// See [`VolumeCopy::can_pass_leadership`].
    pub(crate) fn can_pass_leadership(&self) -> bool {
        let state = self.state.lock();
        let machine = state.machine.as_ref();
        machine.is_some_and(VolumeCopy::can_pass_leadership)
    }

    /// See [`VolumeCopy::has_handed_over`]. Nobody waits for a copy that has ended.
    pub(crate) fn has_handed_over(&self) -> bool {
        let state = self.state.lock();
        let machine = state.machine.as_ref();
        machine.is_none_or(|machine| machine.has_handed_over(state.published))
    }

    /// Returns `None` if the copy has ended.
    pub(crate) fn status(&self) -> Option<CopyStatus> {
        let state = self.state.lock();
        let machine = state.machine.as_ref()?;
        let progress = machine.progress();
        let copy = self.name.identity.copy;
        let capacity = self.capacity.load(Ordering::Relaxed);
        Some(CopyStatus {
            volume: self.host.volume.clone(),
            copy: copy.0,
            incarnation: progress.incarnation,
            is_leader: progress.is_leader,
            is_voter: state.report.roster.voters.contains(&copy),
            applied: progress.applied,
            used: machine.committed_tree().usage(capacity).used,
            pending_bytes: progress.pending_bytes as u64,
            missing_blocks: progress.missing_blocks as u64,
            repaired_blocks: progress.repaired_blocks,
            log_commits: state.disk.commits,
            peers: progress.peers,
        })
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state.lock().machine.is_none()
    }

    /// Returns whether the copy has ended because of its disk or a defect.
    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().has_failed
    }

    /// Drops the machine, and fails every call that waits or comes later. It does not block.
    pub(crate) fn end(&self) {
        self.end_locked(&mut self.state.lock());
    }

    /// Ends the copy, and waits until its files are closed.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        self.end_locked(&mut state);
        self.close_files(&mut state);
        drop(state);
        self.host.threads.remove(self);
    }

    fn end_locked(&self, state: &mut State) {
        if state.machine.take().is_none() {
            return;
        }
        state.charge();
        state.waiters.clear();
        state.disk.drop_tasks();
        for member in state.members.values() {
            let links = &self.host.threads.links;
            links.send(
                *member,
                self.name.uid.as_str(),
                Traffic::Bulk,
                Parts::default(),
            );
        }
        self.rearm.notify_one();
        self.batch_queued.notify_one();
        self.notify_host();
    }

    /// Ends a copy whose state in memory can no longer be trusted. The host opens it again.
    fn fail(&self, state: &mut State, error: &(dyn std::error::Error + 'static)) {
        let volume = &self.host.volume;
        tracing::error!(volume, error, "this node's copy of a volume has stopped");
        state.has_failed = true;
        self.end_locked(state);
    }

    fn notify_host(&self) {
        let key = ObjectKey::new(PERSISTENT_VOLUMES, "", &self.host.volume);
        // The controller has ended if the member is stopping.
        let _ = self.host.wanted.send(key);
    }

    fn step_locked(self: &Arc<Self>, state: &mut State, input: Input) -> Wakeups {
        let mut wakeups = Wakeups::default();
        let Some(machine) = &mut state.machine else {
            return wakeups;
        };
        let now = self.host.clock.now();
        machine.allow(state.account.allowance(&self.host.threads.reserve));
        match caught(|| machine.step(now, input)) {
            Ok(outputs) => {
                for output in outputs {
                    self.execute(state, output, &mut wakeups);
                }
            }
            Err(panic) => self.fail(state, &panic),
        }
        state.charge();
        self.start_disk_work(state);
        self.arm(state);
        wakeups
    }

    fn execute(self: &Arc<Self>, state: &mut State, output: Output, wakeups: &mut Wakeups) {
        match output {
            Output::Persist(id, batch) => state.disk.queue_batch(id, batch),
            Output::Task(task) => state.disk.queue_task(task),
            Output::Send { node, message } => {
                wakeups.messages.extend(self.send(state, node, message));
            }
            Output::Report(report) => {
                state.report = report;
                self.notify_host();
            }
            Output::Mounted(id, _) | Output::Pinned(id, _) | Output::Done(id, _) => {
                if let Some(waiter) = state.waiters.remove(&id) {
                    wakeups.responses.push(Response { waiter, output });
                }
            }
            Output::Fenced(session) => {
                let volume = &self.host.volume;
                tracing::info!(volume, session = session.0, "this node no longer writes");
            }
            Output::Restart => self.end_locked(state),
            Output::Lost => {
                let volume = &self.host.volume;
                tracing::error!(
                    volume,
                    "this node's copy of a volume is given up, because it or another copy was put back to an earlier state"
                );
            }
            Output::Halted(error) => {
                let volume = &self.host.volume;
                tracing::error!(volume, %error, "this node's copy of a volume has halted");
            }
        }
    }

    fn send(self: &Arc<Self>, state: &mut State, node: String, message: Message) -> Option<Unsent> {
        let links = &self.host.threads.links;
        let member = *state.members.get(&node).filter(|id| links.is_up(**id))?;
        let traffic = message.traffic();
        let unsent = queued::charge(&self.host.queued, traffic, message.encode())
            .and_then(|bytes| links.send(member, self.name.uid.as_str(), traffic, bytes));
        if unsent.is_some() || !state.congested.insert(node.clone()) {
            return unsent;
        }
        // An idle group has no heartbeats that would make up for the lost message.
        let copy = Arc::clone(self);
        self.host.threads.runtime.spawn(async move {
            tokio::time::sleep(CONGESTION_DELAY).await;
            let mut state = copy.state.lock();
            state.congested.remove(&node);
            let reachable = !state.unreachable.contains(&node);
            copy.step_locked(&mut state, Input::Link { node, reachable });
        });
        None
    }

    /// Moves the timer forward if necessary. It never moves back, because an early tick is harmless
    /// and costs less than waking the timer's thread after every step.
    fn arm(&self, state: &mut State) {
        let wakeup = state.machine.as_ref().and_then(VolumeCopy::next_wakeup);
        // Nothing announces that other copies need memory, or that the disk has space again.
        let must_look = state.account.is_above_minimum() || !state.waiters.is_empty();
        let look = must_look.then(|| self.host.clock.now().mono + ALLOWANCE_INTERVAL);
        if let Some(wakeup) = wakeup.into_iter().chain(look).min()
            && state.timer.is_none_or(|timer| wakeup < timer)
        {
            state.timer = Some(wakeup);
            self.rearm.notify_one();
        }
    }

    async fn run_timer(self: Arc<Self>) {
        while !self.has_ended() {
            let due = self.state.lock().timer;
            tokio::select! {
                biased;
                () = self.host.clock.wake_at(due) => self.tick(),
                () = self.rearm.notified() => {}
            }
        }
    }

    fn tick(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.timer = None;
        if !state.waiters.is_empty() && state.account.is_disk_short(&self.host.threads.reserve) {
            let threads = Arc::clone(&self.host.threads);
            tokio::task::spawn_blocking(move || threads.reserve.refresh());
        }
        self.step_locked(&mut state, Input::Tick);
    }
}
