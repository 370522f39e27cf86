//! The steps that prepare a member for its machine's sleep, and that follow the sleep.
//!
//! The system announces a sleep, and waits a few seconds for those who hold its delay lock. A member
//! needs that time for two things:
//!
//! - The kernel cannot freeze a process that waits for a FUSE server which is already frozen, and
//!   then does not sleep. So the containers with a replicated claim are paused first.
//! - The other members would need seconds to notice the silence. So this one hands over whatever can
//!   move without harm. Its pods stay, and keep their patience.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::resources::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_api::storage::attribute;
use coracle_api::typed::{Node, PersistentVolumeClaim};
use coracle_base::Instant;
use coracle_store::View;
use coracle_volume::ReplicatedVolume;
use coracle_volume::placement::{Demand, NodeState};

/// How long the handover may delay a sleep. It is less than logind's default limit of five seconds,
/// and matters because the network may go down at the same announcement.
pub const SLEEP_HANDOVER_WAIT: Duration = Duration::from_secs(4);
/// How long the machine may stay awake after an announcement before the member assumes that it has
/// missed the end. The time asleep does not count, because the monotonic clock stands still.
const AWAKE_MAX: Duration = Duration::from_mins(2);

/// Something that a driver does before a sleep. A step with nothing to do finishes at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SleepStep {
    /// Pause the pods whose containers mount a replicated claim. A container cannot be paused in
    /// the middle of a sync, so meanwhile fail the syncs that have lost their majority.
    PauseContainers,
    /// Commit what those containers have written without a sync.
    FlushVolumes,
    /// Pass the leadership to another voter.
    PassLeadership,
    /// Announce the sleep in the Node, which makes it suspect, and wait for [`has_announced_sleep`].
    Announce,
    /// Give up the cluster's shared address.
    ReleaseAddress,
    /// Wait until the node no longer [`writes_movable_database`].
    AwaitDatabases,
    /// Pass on the leadership of the volumes that the node does not write.
    PassVolumeLeadership,
    /// Like [`Self::PassLeadership`]. Another member on its way to sleep may have passed it back.
    PassLeadershipAgain,
}

/// An input of [`MemberSleep::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SleepInput {
    /// The machine is about to sleep. A handover needs members on other machines, and a majority.
    Announced { can_hand_over: bool },
    /// A step has finished, or has failed.
    Finished(SleepStep),
    /// The machine has woken up, or has failed to sleep.
    Woke,
    /// Time has passed.
    Tick,
}

/// An output of [`MemberSleep::step`], which the driver executes in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SleepOutput {
    /// Run a step beside the others, and report it with [`SleepInput::Finished`].
    Begin(SleepStep),
    /// Stop waiting for a step, and do not report it.
    Abandon(SleepStep),
    /// Let the machine sleep.
    ReleaseLock,
    /// Ask the system to wait for this member before the next sleep.
    TakeLock,
    /// Undo [`SleepStep::PauseContainers`], even if it has not finished.
    ResumeContainers,
    /// Undo [`SleepStep::Announce`] and [`SleepStep::ReleaseAddress`].
    Return,
}

/// Orders the steps around a sleep. The driver holds the delay lock when it creates the machine.
///
/// ```text
/// PauseContainers    PassLeadership
/// FlushVolumes       Announce                ReleaseAddress
///                    AwaitDatabases
///                    PassVolumeLeadership
/// PassLeadershipAgain
/// ```
#[derive(Debug, Default)]
pub struct MemberSleep(Option<Sleep>);

#[derive(Debug)]
struct Sleep {
    announced_at: Instant,
    can_hand_over: bool,
    /// Whether the time for the handover is over.
    is_late: bool,
    /// The lock is held for as long as there are any.
    running: BTreeSet<SleepStep>,
}

impl MemberSleep {
    /// Handles one input.
    pub fn step(&mut self, now: Instant, input: SleepInput) -> Vec<SleepOutput> {
        let Some(sleep) = &mut self.0 else {
            return match input {
                SleepInput::Announced { can_hand_over } => self.begin(now, can_hand_over),
                SleepInput::Finished(_) | SleepInput::Woke | SleepInput::Tick => Vec::new(),
            };
        };
        match input {
            SleepInput::Woke => self.end(),
            SleepInput::Tick if now >= sleep.announced_at + AWAKE_MAX => self.end(),
            SleepInput::Tick if now >= sleep.announced_at + SLEEP_HANDOVER_WAIT => sleep.hurry(),
            SleepInput::Finished(step) => sleep.finish(step),
            SleepInput::Announced { .. } | SleepInput::Tick => Vec::new(),
        }
    }

    /// Returns when the next [`SleepInput::Tick`] is due.
    pub fn next_wakeup(&self) -> Option<Instant> {
        let sleep = self.0.as_ref()?;
        let wait = if sleep.is_late || sleep.running.is_empty() {
            AWAKE_MAX
        } else {
            SLEEP_HANDOVER_WAIT
        };
        Some(sleep.announced_at + wait)
    }

    fn begin(&mut self, now: Instant, can_hand_over: bool) -> Vec<SleepOutput> {
        let mut running = BTreeSet::from([SleepStep::PauseContainers]);
        // The leadership goes first, so that one leader sees the handover through.
        running.extend(can_hand_over.then_some(SleepStep::PassLeadership));
        let out = running.iter().copied().map(SleepOutput::Begin).collect();
        self.0 = Some(Sleep {
            announced_at: now,
            can_hand_over,
            is_late: false,
            running,
        });
        out
    }

    fn end(&mut self) -> Vec<SleepOutput> {
        let Some(sleep) = self.0.take() else {
            return Vec::new();
        };
        let is_locked = !sleep.running.is_empty();
        let mut out = Vec::from_iter(sleep.running.into_iter().map(SleepOutput::Abandon));
        out.extend((!is_locked).then_some(SleepOutput::TakeLock));
        out.push(SleepOutput::ResumeContainers);
        out.extend(sleep.can_hand_over.then_some(SleepOutput::Return));
        out
    }
}

impl Sleep {
    fn finish(&mut self, step: SleepStep) -> Vec<SleepOutput> {
        let was_running = self.running.remove(&step);
        assert!(was_running, "{step:?} has finished without having begun");
        let next = self.steps_after(step);
        self.running.extend(&next);
        let mut out = Vec::from_iter(next.into_iter().map(SleepOutput::Begin));
        out.extend(self.running.is_empty().then_some(SleepOutput::ReleaseLock));
        out
    }

    /// Gives up the handover. The pause goes on for as long as the system waits, because the machine
    /// cannot sleep without it.
    fn hurry(&mut self) -> Vec<SleepOutput> {
        self.is_late = true;
        let late = self
            .running
            .extract_if(.., |step| *step != SleepStep::PauseContainers);
        let mut out = Vec::from_iter(late.map(SleepOutput::Abandon));
        if !out.is_empty() && self.running.is_empty() {
            out.push(SleepOutput::ReleaseLock);
        }
        out
    }

    fn steps_after(&self, step: SleepStep) -> Vec<SleepStep> {
        use SleepStep::{
            Announce, AwaitDatabases, FlushVolumes, PassLeadership, PassLeadershipAgain,
            PassVolumeLeadership, PauseContainers, ReleaseAddress,
        };
        if self.is_late || !self.can_hand_over {
            return Vec::new();
        }
        match step {
            PauseContainers => vec![FlushVolumes],
            PassLeadership => vec![Announce, ReleaseAddress],
            Announce => vec![AwaitDatabases],
            // A database's new writer would otherwise have to wait for an election.
            AwaitDatabases => vec![PassVolumeLeadership],
            FlushVolumes | ReleaseAddress | PassVolumeLeadership if self.running.is_empty() => {
                vec![PassLeadershipAgain]
            }
            FlushVolumes | ReleaseAddress | PassVolumeLeadership | PassLeadershipAgain => {
                Vec::new()
            }
        }
    }
}

/// Returns whether the cluster knows that a node is about to sleep, or has no use for that.
pub fn has_announced_sleep(node: &str, view: &View) -> bool {
    let object = view.object(&ObjectKey::new(NODES, "", node));
    object.is_none_or(|object| {
        let value = object.value(None);
        Node(&value).is_sleeping() || !Node(&value).is_ready()
    })
}

/// Returns whether a node writes a database that gets another writer once the node is suspect.
pub fn writes_movable_database(node: &str, view: &View) -> bool {
    let state_of = |name: &str| {
        let state = NodeState::stored(view.object(&ObjectKey::new(NODES, "", name))?)?;
        Some(NodeState {
            suspect: state.suspect || name == node,
            ..state
        })
    };
    view.list(&PERSISTENT_VOLUMES, None).any(|object| {
        let volume = ReplicatedVolume::stored(object);
        let Some(volume) = volume.filter(|volume| volume.epoch_on(node).is_some()) else {
            return false;
        };
        let mut observed = volume.observe(state_of);
        observed.demand = Demand::Anywhere;
        is_database(object.attribute(attribute::CLAIM), view)
            && volume.placement.reconcile(&observed).writer_node() != Some(node)
    })
}

/// `claim` is `NAMESPACE/NAME`.
fn is_database(claim: &str, view: &View) -> bool {
    let (namespace, name) = claim.split_once('/').unwrap_or_default();
    let object = view.object(&ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, namespace, name));
    object.is_some_and(|object| PersistentVolumeClaim(&object.value(None)).is_database())
}

#[cfg(test)]
mod tests {
    use super::SleepOutput::{Abandon, Begin, ReleaseLock, ResumeContainers, Return, TakeLock};
    use super::SleepStep::{
        Announce, AwaitDatabases, FlushVolumes, PassLeadership, PassLeadershipAgain,
        PassVolumeLeadership, PauseContainers, ReleaseAddress,
    };
    use super::*;

    const IN_CLUSTER: SleepInput = SleepInput::Announced {
        can_hand_over: true,
    };
    const ALONE: SleepInput = SleepInput::Announced {
        can_hand_over: false,
    };

    fn step(sleep: &mut MemberSleep, input: SleepInput) -> Vec<SleepOutput> {
        sleep.step(Instant::ZERO, input)
    }

    fn finish(sleep: &mut MemberSleep, finished: SleepStep) -> Vec<SleepOutput> {
        step(sleep, SleepInput::Finished(finished))
    }

    fn tick(sleep: &mut MemberSleep) -> Vec<SleepOutput> {
        sleep.step(sleep.next_wakeup().unwrap(), SleepInput::Tick)
    }

    #[test]
    fn the_lock_is_released_after_the_last_step_and_each_sleep_is_undone() {
        let mut sleep = MemberSleep::default();
        for _ in 0..2 {
            let first = step(&mut sleep, IN_CLUSTER);
            assert_eq!(first, [Begin(PauseContainers), Begin(PassLeadership)]);
            for (finished, next) in [
                (PassLeadership, vec![Begin(Announce), Begin(ReleaseAddress)]),
                (Announce, vec![Begin(AwaitDatabases)]),
                (AwaitDatabases, vec![Begin(PassVolumeLeadership)]),
                (PassVolumeLeadership, vec![]),
                (PauseContainers, vec![Begin(FlushVolumes)]),
                (FlushVolumes, vec![]),
                (ReleaseAddress, vec![Begin(PassLeadershipAgain)]),
                (PassLeadershipAgain, vec![ReleaseLock]),
            ] {
                assert_eq!(finish(&mut sleep, finished), next, "{finished:?}");
            }
            let after = step(&mut sleep, SleepInput::Woke);
            assert_eq!(after, [TakeLock, ResumeContainers, Return]);
            assert_eq!(sleep.next_wakeup(), None);
        }
    }

    #[test]
    fn a_member_on_its_own_only_pauses_its_containers() {
        let mut sleep = MemberSleep::default();
        assert_eq!(step(&mut sleep, SleepInput::Woke), []);
        assert_eq!(step(&mut sleep, ALONE), [Begin(PauseContainers)]);
        assert_eq!(step(&mut sleep, ALONE), []);
        assert_eq!(finish(&mut sleep, PauseContainers), [ReleaseLock]);
        let after = step(&mut sleep, SleepInput::Woke);
        assert_eq!(after, [TakeLock, ResumeContainers]);
    }

    #[test]
    fn a_handover_without_a_network_is_given_up() {
        let mut sleep = MemberSleep::default();
        step(&mut sleep, IN_CLUSTER);
        finish(&mut sleep, PauseContainers);
        let due = Instant::ZERO + SLEEP_HANDOVER_WAIT;
        assert_eq!(sleep.next_wakeup(), Some(due));
        let given_up = [Abandon(FlushVolumes), Abandon(PassLeadership), ReleaseLock];
        assert_eq!(tick(&mut sleep), given_up);
    }

    #[test]
    fn a_slow_pause_keeps_the_lock() {
        let mut sleep = MemberSleep::default();
        step(&mut sleep, IN_CLUSTER);
        assert_eq!(tick(&mut sleep), [Abandon(PassLeadership)]);
        assert_eq!(finish(&mut sleep, PauseContainers), [ReleaseLock]);
    }

    #[test]
    fn a_sleep_that_has_not_waited_for_the_steps_is_undone_too() {
        let mut sleep = MemberSleep::default();
        step(&mut sleep, IN_CLUSTER);
        finish(&mut sleep, PauseContainers);
        finish(&mut sleep, FlushVolumes);
        let after = step(&mut sleep, SleepInput::Woke);
        assert_eq!(after, [Abandon(PassLeadership), ResumeContainers, Return]);
    }

    #[test]
    fn containers_resume_if_the_end_of_a_sleep_is_never_reported() {
        let mut sleep = MemberSleep::default();
        step(&mut sleep, ALONE);
        finish(&mut sleep, PauseContainers);
        assert_eq!(sleep.next_wakeup(), Some(Instant::ZERO + AWAKE_MAX));
        assert_eq!(tick(&mut sleep), [TakeLock, ResumeContainers]);
    }
}
