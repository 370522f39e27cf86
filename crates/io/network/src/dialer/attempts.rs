//! The order in which one client tries the endpoints of a Service, and when it waits for new ones.

use std::collections::VecDeque;
use std::time::Duration;

use coracle_api::Revision;
use coracle_runtime::{OpenError, OpenErrorKind};
use coracle_store::View;
use tokio::time::Instant;

use super::balancer::Order;
use super::endpoints::{self, Candidates, Endpoint, Unroutable};
use super::{
    End, Protocol, ServicePort, WhileTerminating, is_member_node, is_silent, is_terminating,
    own_pods, permit_endpoint, refused,
};
use crate::DataPlane;
use crate::failover::{self, Selection, update};
use crate::scale_to_zero::Hold;

/// How long a connection waits for new endpoints when all known ones refuse it. A terminating pod
/// starts refusing a few milliseconds before its endpoint is removed.
const ENDPOINTS_TIMEOUT: Duration = Duration::from_secs(2);

/// The endpoints that one client tries.
#[derive(Debug)]
pub(super) struct Attempts<'a> {
    plane: &'a DataPlane,
    to: &'a ServicePort,
    hold: Hold<'a>,
    untried: Order,
    /// The untried endpoints whose machine was silent when their turn came.
    postponed: VecDeque<Endpoint>,
    affinity: Option<Duration>,
    /// The revision of the last change when the endpoints were read, or `None` before the first
    /// read.
    seen: Option<Revision>,
    /// Whether network policies have denied every one of these endpoints so far.
    is_denied: bool,
    /// Whether one of these endpoints has failed because its machine did not respond.
    has_met_silence: bool,
    /// Whether one has failed whose pod [exits with another node](failover::exits_with_node).
    has_met_stop: bool,
    /// Why the last attempt failed.
    last: OpenError,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(plane: &'a DataPlane, to: &'a ServicePort) -> Self {
        Self {
            plane,
            to,
            hold: Hold::new(plane, to),
            untried: Order::default(),
            postponed: VecDeque::new(),
            affinity: None,
            seen: None,
            is_denied: true,
            has_met_silence: false,
            has_met_stop: false,
            last: OpenError::other(String::new()),
        }
    }

    /// Returns the next endpoint that network policies allow. Waits for new endpoints after the
    /// last one.
    pub(super) async fn next(&mut self) -> Result<Endpoint, OpenError> {
        let plane = self.plane;
        let to = self.to;
        loop {
            while let Some(endpoint) = self.next_untried() {
                match permit_endpoint(plane, &to.from, &endpoint, Protocol::Tcp) {
                    Ok(()) => {
                        self.is_denied = false;
                        return Ok(endpoint);
                    }
                    Err(denied) => self.last = denied,
                }
            }
            match self.seen {
                None => {}
                // A denial by policy is not a transient failure, so there is nothing to wait for.
                Some(_) if self.is_denied => return Err(self.last.clone()),
                Some(_) if self.hold.expects_pods => self.hold.wait().await?,
                Some(_) if self.is_failing_over() => self.hold.wait_to_retry().await?,
                Some(seen) => {
                    let mut views = plane.views.clone();
                    let changed =
                        views.wait_for(|view| endpoints::last_change(view, &to.service) != seen);
                    if !matches!(
                        tokio::time::timeout_at(self.hold.arrival + ENDPOINTS_TIMEOUT, changed)
                            .await,
                        Ok(Ok(_))
                    ) {
                        return Err(self.last.clone());
                    }
                    self.check_client()?;
                }
            }
            let (candidates, seen) = candidates(plane, &mut self.hold, to).await?;
            self.affinity = candidates.affinity;
            self.seen = Some(seen);
            self.is_denied = true;
            self.has_met_silence = false;
            self.has_met_stop = false;
            self.untried = plane.balancer.order(to, candidates, Instant::now());
        }
    }

    /// A silent machine costs the client seconds, and its pods still count as ready for a while, so
    /// they come last.
    fn next_untried(&mut self) -> Option<Endpoint> {
        for endpoint in self.untried.by_ref() {
            if !is_silent(self.plane, &endpoint) {
                return Some(endpoint);
            }
            self.postponed.push_back(endpoint);
        }
        self.postponed.pop_front()
    }

    fn is_failing_over(&self) -> bool {
        let view = self.plane.view();
        // If the cluster replaces no pod, this member may be the one that is cut off. It has as
        // long to return as any other.
        let may_return =
            self.has_met_silence && self.hold.arrival.elapsed() < view.settings().patience();
        ((may_return || self.has_met_stop) && self.to.waits_for_failover())
            || expects_replacement(self.plane, &view, self.to)
    }

    pub(super) fn failed(&mut self, endpoint: &Endpoint, error: OpenError) {
        let plane = self.plane;
        if let Some((node, pod)) = &endpoint.pod {
            // A member of this process that has stopped is neither local nor remote.
            let is_absent =
                error.kind == OpenErrorKind::Unreachable || !is_member_node(plane, node);
            self.has_met_silence |= is_absent && failover::fails_over(&plane.view(), node);
            self.has_met_stop |=
                *node != plane.node && failover::exits_with_node(&plane.view(), node, pod);
        }
        self.last = error;
    }

    /// See [`Hold::while_opening`].
    pub(super) async fn while_opening<T>(&mut self, opening: impl Future<Output = T>) -> T {
        self.hold.while_opening(opening).await
    }

    /// See [`Hold::check_client`].
    pub(super) fn check_client(&self) -> Result<(), OpenError> {
        self.hold.check_client()
    }

    pub(super) fn connected(&self, endpoint: &Endpoint) {
        self.plane
            .balancer
            .connected(self.to, endpoint, self.affinity, Instant::now());
    }
}

/// The endpoints of a port, and the last change of EndpointSlices. Waits for the first endpoint of
/// a Service that scales to zero, is failing over or is being updated.
pub(super) async fn candidates(
    plane: &DataPlane,
    hold: &mut Hold<'_>,
    to: &ServicePort,
) -> Result<(Candidates, Revision), OpenError> {
    loop {
        let view = hold.demand();
        let retries = match own_pods::candidates(plane, &view, to) {
            Ok(candidates) if awaits_successor(plane, &view, to, &candidates) => true,
            // An attempt on a silent machine ends when that returns, so it too needs its turn.
            Ok(candidates) if are_silent(plane, to, &candidates) && !hold.has_turn()? => true,
            Ok(candidates) => return Ok((candidates, endpoints::last_change(&view, &to.service))),
            Err(Unroutable::Endpoints(_)) if hold.is_scaled => false,
            Err(Unroutable::LocalEndpoints(_)) if hold.expects_pods => false,
            Err(Unroutable::Endpoints(_)) if expects_replacement(plane, &view, to) => true,
            Err(error) => return Err(refused(&view, to, &error)),
        };
        // Do not keep an old view alive during the wait.
        drop(view);
        if retries {
            hold.wait_to_retry().await?;
        } else {
            hold.wait().await?;
        }
    }
}

fn are_silent(plane: &DataPlane, to: &ServicePort, candidates: &Candidates) -> bool {
    let mut endpoints = candidates.endpoints.iter();
    to.waits_for_failover() && endpoints.all(|endpoint| is_silent(plane, endpoint))
}

/// Whether a client should wait although pods listen, because they are
/// [shutting down](update::is_shutting_down) or [starting up](update::is_starting_up).
fn awaits_successor(
    plane: &DataPlane,
    view: &View,
    to: &ServicePort,
    candidates: &Candidates,
) -> bool {
    let rejects_clients = |endpoint: &Endpoint| {
        let pod = endpoint.pod.as_ref().and_then(|(_, pod)| view.by_uid(pod));
        let now = plane.api.now().wall;
        pod.is_some_and(|pod| match endpoint.while_terminating {
            WhileTerminating::Connect => update::is_shutting_down(pod, now),
            WhileTerminating::Refuse => update::is_starting_up(view, pod, now),
        })
    };
    candidates.endpoints.iter().all(rejects_clients)
        // The successor may be waiting for this very client to exit.
        && !matches!(&to.from, End::Pod(client) if is_terminating(view, client))
        && expects_replacement(plane, view, to)
}

/// Whether a client should wait for the pod that takes over from one that was deleted, or is on a
/// silent machine.
fn expects_replacement(plane: &DataPlane, view: &View, to: &ServicePort) -> bool {
    let service = endpoints::service(view, &to.service);
    let selector = service.as_ref().and_then(|it| it.spec.selector.as_ref());
    let Some(selector) = selector.filter(|it| !it.is_empty() && to.waits_for_failover()) else {
        return false;
    };
    let selection = Selection {
        namespace: &to.service.namespace,
        selector,
    };
    let now = plane.api.now().wall;
    failover::expects_replacement(view, &plane.scaler.outages, selection, now)
        || update::expects_successor(view, selection, now)
}
