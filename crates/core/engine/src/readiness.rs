//! Decides which requests a member may answer from its own state, and which must first pass the
//! read barrier.

use coracle_api::{Method, Request};
use coracle_apiserver::ServerOptions;
use coracle_apiserver::rbac::check_request;
use coracle_runtime::barrier;
use coracle_store::View;

use crate::QuorumLoss;

/// Whether a view is the cluster's state, and not the empty one of a starting member.
pub fn has_state(view: &View) -> bool {
    view.total_bytes() > 0
}

/// How far a member's published view can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The member may lack writes that were acknowledged before its start. It publishes the view of
    /// an empty store.
    Starting,
    /// The view has every write from before the start. Other members may have acknowledged newer
    /// ones.
    Current,
    /// The member is current and the only one, so its view is always the newest.
    Alone,
}

impl Readiness {
    /// Whether a linearizable read needs [`crate::Input::Read`].
    pub fn needs_barrier(self) -> bool {
        self != Self::Alone
    }

    /// The same for a guest's read. A write can succeed on a starting member, whose view is empty.
    pub fn needs_barrier_for(self, barrier: barrier::Barrier) -> bool {
        let is_shared = self == Self::Current && barrier == barrier::Barrier::Shared;
        self.needs_barrier() && !is_shared
    }
}

/// The state that a driver has published for its [`crate::ControlPlane`]. Each call returns the
/// newest value.
///
/// The driver must publish a view before the readiness that describes it. The state machines read
/// them in the opposite order, so a view is never older than the readiness that they have seen.
pub trait Published {
    /// [`crate::ControlPlane::readiness`].
    fn readiness(&self) -> Readiness;
    /// [`crate::ControlPlane::current_view`], or the view of an empty store until there is one.
    fn view(&self) -> View;
    /// [`crate::ControlPlane::view`], which may lack acknowledged writes.
    fn last_view(&self) -> View;
    /// [`crate::ControlPlane::quorum_loss`].
    fn quorum_loss(&self) -> Option<QuorumLoss>;
}

/// When a request passes the read barrier, after which the view has every earlier acknowledged
/// write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Barrier {
    /// The request runs on any view.
    Never,
    /// Before the request runs.
    First,
    /// The request first runs without the barrier, on a view that may be stale.
    ///
    /// If it yields a single transaction, that is safe: the preconditions check its assumptions at
    /// its position in the log, and after a conflict it runs on a view that includes that position.
    /// Any other result is dropped, and the request runs again behind the barrier.
    ///
    /// Inputs outside the preconditions (roles, limits, a custom kind's schema) may be as old as
    /// the view. kube-apiserver has the same lag from its watches.
    UnlessProposed,
}

impl Barrier {
    /// The barrier of a client's request.
    pub(crate) fn of(request: &Request, options: &ServerOptions, member: &impl Published) -> Self {
        // The responses to these paths do not depend on the state, although their authorization
        // may.
        let is_stateless = || matches!(request.path.as_str(), "/livez" | "/healthz" | "/version");
        match member.readiness() {
            Readiness::Alone => Self::Never,
            Readiness::Starting
                if is_stateless() && check_request(options, &member.view(), request).is_ok() =>
            {
                Self::Never
            }
            // A starting member publishes an empty view, which was never the cluster's state. It
            // must not be used even for `resourceVersion=0`, which accepts any past state.
            Readiness::Starting => Self::First,
            Readiness::Current if is_stateless() => Self::Never,
            Readiness::Current => match request.method {
                Method::Post | Method::Put | Method::Patch | Method::Delete => Self::UnlessProposed,
                Method::Get | Method::Head if has_resource_version(request) => Self::Never,
                _ => Self::First,
            },
        }
    }
}

fn has_resource_version(request: &Request) -> bool {
    request
        .query
        .iter()
        .find(|(name, _)| name == "resourceVersion")
        .is_some_and(|(_, value)| !value.is_empty())
}
