//! The rounds in which one member stops the members on all other machines.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::annotations::compose::ServiceName;
use coracle_api::workload::shutdown::REMAINING_PODS_TIME_MAX;
use coracle_raft::MemberId;
use coracle_store::View;

use super::stop_order::StopOrder;
use crate::MemberRecord;

/// How often a member that is preparing its stop must show that it is still running. Its pods may
/// take long to save, so the time that its response takes does not show that.
pub const SILENCE_WAIT: Duration = Duration::from_mins(1);
/// How long a prepared member may keep responding. It still has to terminate its remaining pods.
pub const EXIT_WAIT: Duration = REMAINING_PODS_TIME_MAX.saturating_add(Duration::from_secs(25));
/// How long a member may take to say which services it needs, before no other waits for it.
pub const HOLD_WAIT: Duration = Duration::from_secs(10);

/// Why a step of another member's stop has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    #[error("it does not respond")]
    Silent,
    /// `status` is the HTTP status with its reason, such as `403 Forbidden`.
    #[error("it responds with {status}")]
    Refused { status: String },
    #[error("its response cannot be read")]
    Malformed,
    #[error("it keeps responding")]
    Running,
}

impl PeerError {
    /// Returns the message for the user who wanted to stop `peer`.
    pub fn not_stopped(&self, peer: &MemberRecord) -> String {
        format!("{} may still be running: {self}", peer.name)
    }
}

/// What the member that stops the cluster does next. It asks all the listed members at once, and
/// the round ends when each has responded or failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Round {
    /// Tell these members, which may include this one, which Compose services they must
    /// [hold back](ClusterStop::held_on), and [report](ClusterStop::report_needed) their responses.
    HoldServices(Vec<MemberRecord>),
    /// Let this member and its `peers` save their claims, and [report](ClusterStop::report_saved)
    /// each peer as soon as it has. Meanwhile, repeat [`Self::HoldServices`] for `holding`.
    SaveClaims {
        peers: Vec<MemberRecord>,
        holding: Vec<MemberRecord>,
    },
    /// Terminate the remaining pods of this member and of these peers. There is nothing to report,
    /// because a peer that fails here terminates them when it is ended.
    StopPods(Vec<MemberRecord>),
    /// End these peers, and [report](ClusterStop::report_running) those that keep responding.
    End(Vec<MemberRecord>),
}

/// The last round that has begun.
#[derive(Clone, Copy, Debug)]
enum Phase {
    New,
    FirstHold,
    Saving,
    LastHold,
    StoppingPods,
    Ending,
}

/// Stops a cluster of several machines.
///
/// If the members stopped one by one, the last ones would have no majority left, and their pods
/// could not save. So all of them finish a [`Round`] before any begins the next, and no member ends
/// before the pods of all have exited.
#[derive(Debug)]
pub struct ClusterStop {
    phase: Phase,
    order: StopOrder,
    /// The members whose Compose services depend on another member's, or the other way round.
    holding: Vec<MemberRecord>,
    /// The other members. Those that could not be asked to save take no part in later rounds.
    peers: Vec<MemberRecord>,
    saved: BTreeMap<MemberId, Result<Vec<String>, PeerError>>,
    problems: Vec<String>,
}

impl ClusterStop {
    /// Plans the stop that the member `own` leads. `members` includes it.
    pub fn new(own: MemberId, members: Vec<MemberRecord>, view: &View) -> Self {
        let order = StopOrder::new(view);
        let mut holding = members.clone();
        holding.retain(|member| order.involves(&member.name));
        let mut peers = members;
        peers.retain(|peer| peer.id != own);
        Self {
            phase: Phase::New,
            order,
            holding,
            peers,
            saved: BTreeMap::new(),
            problems: Vec::new(),
        }
    }

    /// Begins the next round, or returns `None` if only this member is left to stop.
    /// `has_shut_down` says whether the node of that name is known to have stopped in order.
    pub fn next_round(&mut self, has_shut_down: impl Fn(&str) -> bool) -> Option<Round> {
        let (phase, round) = match self.phase {
            // No member may signal a service before it knows that another one needs it.
            Phase::New => (Phase::FirstHold, Round::HoldServices(self.holding.clone())),
            Phase::FirstHold => {
                let peers = self.peers.clone();
                let holding = self.holding.clone();
                (Phase::Saving, Round::SaveClaims { peers, holding })
            }
            // The last repetition may have come before the last exit.
            Phase::Saving => (Phase::LastHold, Round::HoldServices(self.holding.clone())),
            // The remaining pods may need any member until they have exited, for a connection or
            // for the majority.
            Phase::LastHold => {
                self.keep_peers_that_saved(has_shut_down);
                (Phase::StoppingPods, Round::StopPods(self.peers.clone()))
            }
            Phase::StoppingPods => (Phase::Ending, Round::End(self.peers.clone())),
            Phase::Ending => return None,
        };
        self.phase = phase;
        Some(round)
    }

    /// Returns the services of a member that pods on other members still need.
    pub fn held_on(&self, member: &MemberRecord) -> Vec<ServiceName> {
        self.order.held_on(&member.name)
    }

    /// Records which services the remaining pods of a member need. It responds with `None` until it
    /// has begun to stop them.
    pub fn report_needed(
        &mut self,
        member: &MemberRecord,
        response: Result<Option<Vec<ServiceName>>, PeerError>,
    ) {
        match response {
            Ok(Some(needed)) => self.order.report(&member.name, &needed),
            Ok(None) => {}
            // The member is down, or its version is too old to take part.
            Err(_) => self.order.report(&member.name, &[]),
        }
    }

    /// Records a peer's messages about what it could not save. Nobody waits for it any longer.
    pub fn report_saved(&mut self, peer: &MemberRecord, response: Result<Vec<String>, PeerError>) {
        self.order.report(&peer.name, &[]);
        self.saved.insert(peer.id, response);
    }

    /// Records that a peer could not be ended.
    pub fn report_running(&mut self, peer: &MemberRecord, error: &PeerError) {
        self.problems.push(error.not_stopped(peer));
    }

    /// Returns the messages about the peers: what they could not save, and which may still run.
    pub fn into_problems(self) -> Vec<String> {
        self.problems
    }

    fn keep_peers_that_saved(&mut self, has_shut_down: impl Fn(&str) -> bool) {
        for peer in std::mem::take(&mut self.peers) {
            let name = &peer.name;
            let response = self.saved.remove(&peer.id);
            match response.expect("the round has ended for every peer") {
                Ok(problems) => {
                    let named = problems.iter().map(|problem| format!("{name}: {problem}"));
                    self.problems.extend(named);
                    self.peers.push(peer);
                }
                Err(PeerError::Silent) if has_shut_down(name) => {}
                Err(error) => self.problems.push(error.not_stopped(&peer)),
            }
        }
    }
}
