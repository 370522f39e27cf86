//! A member without a majority reports that at once, and answers some reads from its last state.
//!
//! Otherwise each request would time out waiting for a leader, and a laptop's owner could not see its running pods.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::{Method, Reason, Request, Status};
use coracle_apiserver::{Next, Resume, TunnelSpec};
use coracle_engine::ControlPlane;
use coracle_raft::MemberId;
use coracle_store::View;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::brain::Message;
use crate::peers::Network;
use crate::process::{Answer, Process};

/// How often a member without a leader looks whether the others are there.
const LOOK_EVERY: Duration = Duration::from_millis(150);
/// How often a member with a leader looks whether the leader is still there.
const LED_LOOK_EVERY: Duration = Duration::from_millis(500);
/// How many looks in a row find no majority before requests are refused: an election in a healthy group takes less.
const LOOKS: u32 = 4;

/// This member's Raft group, and whether the member is cut off from it.
#[derive(Debug)]
pub(crate) struct Quorum {
    group: watch::Sender<Group>,
    /// Why nothing can be changed here, while this member reaches no majority.
    cut_off: watch::Sender<Option<String>>,
    /// The newest state that this member has, whether or not a leader was heard of since the start.
    last: watch::Sender<View>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Group {
    leader: Option<MemberId>,
    voters: Vec<MemberId>,
}

impl Quorum {
    /// A member that has not looked yet; `empty` is the view of an empty store.
    pub(crate) fn new(empty: View) -> Self {
        Self {
            group: watch::Sender::new(Group::default()),
            cut_off: watch::Sender::new(None),
            last: watch::Sender::new(empty),
        }
    }

    /// The control plane has taken a step.
    pub(crate) fn note(&self, plane: &ControlPlane) {
        let (leader, voters) = (plane.leader(), &plane.membership().voters);
        let changed = self.group.send_if_modified(|group| {
            let changed = group.leader != leader || group.voters != *voters;
            if changed {
                *group = Group { leader, voters: voters.clone() };
            }
            changed
        });
        if changed && leader.is_some() {
            // A request that follows the new leader's first state must not meet the old verdict.
            self.cut_off.send_if_modified(|why| why.take().is_some());
        }
        self.last.send_if_modified(|last| {
            let changed = last.revision() != plane.view().revision();
            if changed {
                *last = plane.view().clone();
            }
            changed
        });
    }

    /// Why nothing can be changed here; `None` while a majority is there.
    pub(crate) fn why(&self) -> Option<String> {
        self.cut_off.borrow().clone()
    }

    /// The newest state that this member has, with or without a leader.
    pub(crate) fn last(&self) -> View {
        self.last.borrow().clone()
    }

    /// The leader that this member knows of, and the voters.
    pub(crate) fn leader_and_voters(&self) -> (Option<MemberId>, Vec<MemberId>) {
        let group = self.group.borrow();
        (group.leader, group.voters.clone())
    }

    /// Waits until this member reaches no majority, and says so.
    pub(crate) async fn lost(&self) -> String {
        let mut cut_off = self.cut_off.subscribe();
        // The sender lives as long as `self`, so the wait cannot fail.
        cut_off.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    /// Looks after the majority until the member stops.
    pub(crate) async fn watch(process: Arc<Process>) {
        let Some(network) = process.peers.network().cloned() else { return };
        let quorum = &process.standing.quorum;
        let watching = async {
            let mut group = quorum.group.subscribe();
            let mut looks = 0;
            loop {
                let now = group.borrow_and_update().clone();
                // A learner starts no election, so it keeps a lost leader. Only the connection shows the loss.
                let is_led = now.leader.is_some_and(|leader| leader == network.me || network.reaches(leader));
                if is_led || now.voters.is_empty() {
                    looks = 0;
                    quorum.cut_off.send_if_modified(|why| why.take().is_some());
                    let _ = timeout(LED_LOOK_EVERY, group.changed()).await;
                    continue;
                }
                let missing = missing(&network, &now.voters);
                looks = if missing.is_empty() { 0 } else { looks + 1 };
                let why = (looks >= LOOKS).then(|| without(&network, &missing));
                quorum.cut_off.send_if_modified(|current| {
                    let changed = *current != why;
                    if changed {
                        *current = why;
                    }
                    changed
                });
                if looks == LOOKS {
                    // A write whose client has heard of the loss must not go to the next leader.
                    let _ = process.brain.send(Message::CutOff).await;
                }
                let _ = timeout(LOOK_EVERY, group.changed()).await;
            }
        };
        tokio::select! {
            () = watching => {}
            () = process.shutdown.cancelled() => {}
        }
    }
}

/// The voters that do not answer, when those that do are no majority.
fn missing(network: &Network, voters: &[MemberId]) -> Vec<MemberId> {
    let is_away = |voter: &&MemberId| **voter != network.me && !network.reaches(**voter);
    let missing: Vec<MemberId> = voters.iter().filter(is_away).copied().collect();
    if (voters.len() - missing.len()) * 2 > voters.len() { Vec::new() } else { missing }
}

fn without(network: &Network, missing: &[MemberId]) -> String {
    let names: Vec<String> = missing.iter().map(|member| network.roster.name(*member)).collect();
    let verb = if names.len() == 1 { "does" } else { "do" };
    format!("no majority of the members is there: {} {verb} not answer", names.join(", "))
}

/// The refusal of a member without a majority. It has no `Retry-After`: clients that repeat a request for that reason would keep their users
/// waiting.
pub(crate) fn refused(why: &str) -> Status {
    let message = format!("{why}; until then this member changes nothing, and shows its last state to kubectl alone");
    Status::failure(503, Some(Reason::ServiceUnavailable), message)
}

/// The same for a write that may still take effect.
pub(crate) fn unknown(why: &str) -> Status {
    let message = format!("{why}; whether the change is made shows when a majority is there again");
    Status::failure(504, Some(Reason::Timeout), message)
}

/// Whether a request is a read by a person. A controller must not act on stale state, but a person gets a warning.
fn is_a_look(request: &Request) -> bool {
    let agent = request.user_agent.as_deref().unwrap_or_default();
    let by_hand = agent.starts_with("kubectl") || agent.starts_with("coracle/");
    let path: Vec<&str> = request.path.split('/').collect();
    let is_log = matches!(path[..], ["", "api", "v1", "namespaces", _, "pods", _, "log"]);
    matches!(request.method, Method::Get | Method::Head) && (by_hand || is_log)
}

impl Process {
    /// Answers a person's read from the last state, with a warning. `None`: the request is no such read, or needs more than the state.
    pub(crate) fn answer_from_last(&self, request: &Request) -> Option<Answer> {
        if !is_a_look(request) {
            return None;
        }
        let why = self.standing.quorum.why()?;
        let view = self.standing.quorum.last();
        let mut machine = self.machine(request.clone()).with_warning(format!("this is the last known state: {why}"));
        match machine.advance(&view, self.now(), Resume::Start) {
            Next::Respond(response) => Some(Answer::Response(response)),
            Next::List(listing) => Some(Answer::List(listing)),
            // A command in a pod is no look, though newer clients ask for it with GET.
            Next::Tunnel(log @ TunnelSpec::Log { .. }) => Some(Answer::Tunnel(log)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_api::UserInfo;

    use super::*;

    #[test]
    fn a_person_may_look_at_an_old_state_and_a_controller_may_not() {
        let asked = |method, path: &str, agent: &str| {
            let request = Request::new(method, path, UserInfo::admin("admin"));
            is_a_look(&Request { user_agent: Some(agent.into()), ..request })
        };
        let pods = "/api/v1/namespaces/default/pods";
        assert!(asked(Method::Get, pods, "kubectl/v1.36.0 (linux/amd64) kubernetes/0000000"));
        assert!(asked(Method::Get, pods, "coracle/0.1.0"));
        assert!(asked(Method::Get, &format!("{pods}/web/log"), "curl/8"));
        assert!(!asked(Method::Get, pods, "controller-manager/v1.36.0"));
        assert!(!asked(Method::Get, "/api/v1/namespaces/default/configmaps/log", "controller-manager/v1.36.0"));
        assert!(!asked(Method::Post, pods, "kubectl/v1.36.0"));
    }
}
