//! Decides how members stop, and when one may start again.
//!
//! A member survives `kill -9`, but its pods get no time to save, and the other members need
//! seconds to notice that it has gone. An orderly stop avoids both. It has three parts:
//!
//! 1. The [`Preparation`] saves the data of pods, and hands the member's work to others if they
//!    keep running. [`StoppingProcess`] chooses it, and [`MemberStop`] orders its steps.
//! 2. The pods that still run in the process exit, while they still have their network.
//! 3. The driver ends the member's tasks and closes its log, which needs no decision.
//!
//! A client asks for a stop with a [`StopRequest`]. If it stops a cluster of several machines, the
//! member that it has asked leads the others through the same parts, with a [`ClusterStop`].
//!
//! No failure ends a stop early, because the machine may be about to switch off. A step that fails
//! or runs out of time leaves a message for the user, and the next one begins.
//!
//! Two steps wait for other members, and have rules of their own: [`super::handover`] for the pods
//! that move away, and [`super::dependents`] for the pods elsewhere that need this member's vote.
//!
//! A sleep of the machine is no stop, and has steps of its own: [`MemberSleep`].

mod cluster_stop;
mod member_sleep;
mod member_stop;
mod stop_order;

use std::time::Duration;

use coracle_api::workload::shutdown::STOP_TIME_MAX;
use coracle_raft::MemberId;

pub use self::cluster_stop::{ClusterStop, EXIT_WAIT, HOLD_WAIT, PeerError, Round, SILENCE_WAIT};
pub use self::member_sleep::{
    MemberSleep, SLEEP_HANDOVER_WAIT, SleepInput, SleepOutput, SleepStep, has_announced_sleep,
    writes_movable_database,
};
pub use self::member_stop::{
    ADDRESS_WAIT, COPIES_WAIT, DEMOTION_WAIT, FLUSH_WAIT, LEADERSHIP_WAIT, MemberStop, Preparation,
    StopStep, Unsaved, ends_majority,
};
use crate::MemberRecord;

/// How long a prepared process waits for its client's second request.
const CLIENT_WAIT: Duration = Duration::from_secs(5);
/// How long a restarted member may take to find a leader and catch up. After that it is stopped
/// again, because a half-started member would block the next attempt.
pub const CATCH_UP_WAIT: Duration = Duration::from_secs(30);

/// A process that stops with all of its members.
#[derive(Clone, Copy, Debug)]
pub struct StoppingProcess {
    /// Whether the cluster has no data directory, so that its claims end with the process.
    pub is_in_memory: bool,
    /// Whether the process has a single member, which responds. Several members of one process are
    /// the whole cluster, so none of them could take over from another.
    pub can_hand_over: bool,
}

impl StoppingProcess {
    /// Chooses the preparation if the members on other machines, if there are any, keep running.
    pub fn preparation(self) -> Preparation {
        if self.can_hand_over && !self.is_in_memory {
            Preparation::HandOver
        } else {
            self.preparation_with_cluster()
        }
    }

    /// Chooses the preparation if all other members stop too.
    pub fn preparation_with_cluster(self) -> Preparation {
        if self.is_in_memory {
            Preparation::SaveDataOutsideCluster
        } else {
            Preparation::SaveClaims
        }
    }
}

/// A request that prepares a process for its stop, and is answered with the outcome.
///
/// A process that exits may not deliver its last response, so its client ends it with a second
/// request. The first one cannot be undone: the process stops even if its client goes away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopRequest {
    /// Only this process stops.
    Process,
    /// The whole cluster stops, and this member leads the others with a [`ClusterStop`].
    Cluster,
    /// Another member stops the cluster, and has reached [`Round::SaveClaims`].
    SaveClaims,
    /// Another member stops the cluster, and has reached [`Round::StopPods`].
    StopPods,
}

impl StopRequest {
    /// Chooses the preparation of the process that has received the request.
    pub fn preparation(self, process: StoppingProcess) -> Preparation {
        match self {
            Self::Process => process.preparation(),
            Self::Cluster | Self::SaveClaims | Self::StopPods => process.preparation_with_cluster(),
        }
    }

    /// How long after its response the process stops without a further request. In a stop of the
    /// cluster, a member keeps voting for as long as the others may take to save.
    pub fn wait_max(self) -> Duration {
        match self {
            Self::Process | Self::Cluster => CLIENT_WAIT,
            Self::SaveClaims | Self::StopPods => STOP_TIME_MAX,
        }
    }
}

/// The refusal to stop the only running member of a process that has several.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("member {} is the last one that runs; `coracle down` stops it", member.0)]
pub struct LastMember {
    member: MemberId,
}

/// Checks that a client may stop one of the `members` that share a process. With none of them
/// running, nothing could serve a request to restart one or to stop the process.
pub fn check_is_not_last(
    member: MemberId,
    members: &[MemberRecord],
    responds: impl Fn(MemberId) -> bool,
) -> Result<(), LastMember> {
    let runs_beside = |other: &MemberRecord| other.id != member && responds(other.id);
    if members.iter().any(runs_beside) {
        return Ok(());
    }
    Err(LastMember { member })
}

/// A member that is to start again inside its process.
#[derive(Clone, Copy, Debug)]
pub struct Restart {
    /// Whether the process has stopped all of its members, on request or after a failure.
    pub has_process_stopped: bool,
    pub is_running: bool,
    /// Whether the member has written its log to a file, or to memory that outlives it.
    pub has_log: bool,
}

/// Why a member may not start again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartRefusal {
    /// The stop of a process is final, because it releases what the members share.
    ProcessStopped,
    /// A second instance would need the port and the log of the first.
    Running,
    /// The member would found a new, empty cluster, and report that as a restart.
    NoLog,
}

impl Restart {
    /// Checks that the member may start. It does not matter whether it was stopped or killed.
    pub fn check(self) -> Result<(), RestartRefusal> {
        if self.has_process_stopped {
            Err(RestartRefusal::ProcessStopped)
        } else if self.is_running {
            Err(RestartRefusal::Running)
        } else if !self.has_log {
            Err(RestartRefusal::NoLog)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests;
