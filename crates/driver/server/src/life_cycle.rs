//! What the routes that stop and start members need from the code that runs the members.

use coracle_api::{Status, UserInfo};
use coracle_engine::MemberRecord;
use coracle_engine::membership::life_cycle::StopRequest;
use coracle_routes::types::{HeldServices, NeededServices, StopReport};
use futures_util::future::BoxFuture;

/// Stops and starts members for the clients of one member. `coracle-member` implements it.
///
/// The server has already authorized `user`. Other members are asked in that user's name, so they
/// authorize the request again.
pub trait LifeCycle: std::fmt::Debug + Send + Sync {
    /// Prepares this process for its stop, and returns the outcome. The process stops afterward,
    /// even if the future is dropped.
    fn prepare<'a>(
        &'a self,
        request: StopRequest,
        user: &'a UserInfo,
    ) -> BoxFuture<'a, Result<StopReport, Status>>;

    /// Stops this process in the background, so that the client gets its response first.
    fn shut_down(&self, user: &UserInfo);

    /// Holds back the Compose services that pods on other members need while the cluster stops.
    fn hold_services(&self, request: HeldServices) -> BoxFuture<'_, NeededServices>;

    /// Stops one member, in this process or on another machine, while the others keep running.
    fn stop_member<'a>(
        &'a self,
        member: &'a MemberRecord,
        user: &'a UserInfo,
    ) -> BoxFuture<'a, Result<StopReport, Status>>;

    /// Restarts a member of this process, and waits until it runs. If that member is still
    /// stopping, its stop finishes first.
    fn start_member<'a>(&'a self, member: &'a MemberRecord) -> BoxFuture<'a, Result<(), Status>>;

    /// Returns whether this member or its process has begun to stop, which cannot be undone.
    fn is_stopping(&self) -> bool;
}
