//! Schedules probes and applies their thresholds. The runtime executes them.
//!
//! The rules come from
//! <https://kubernetes.io/docs/concepts/configuration/liveness-readiness-startup-probes/> and the
//! kubelet's prober.

use std::time::Duration;

use coracle_api::typed::{Container, HTTPGetAction, Probe, seconds};
use coracle_base::Instant;
use coracle_runtime::{ProbeAction, ProbeId, ProbeResult};
use serde_json::Value;

use crate::spec::env::EnvError;
use crate::spec::pod_spec::non_empty;

/// Why the handler of a probe or a lifecycle hook is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HandlerError {
    #[error("couldn't find port: {name} in container {container}")]
    PortNotFound { name: String, container: String },
    #[error("invalid port number: {0}")]
    InvalidPort(i64),
    #[error("missing probe handler for container {container}")]
    MissingInProbe { container: String },
    #[error("the hook has no known handler")]
    MissingInHook,
    #[error(transparent)]
    Expansion(#[from] EnvError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeKind {
    Startup,
    Liveness,
    Readiness,
}

impl ProbeKind {
    /// Returns the name used in Event messages.
    pub(crate) const fn title(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Liveness => "Liveness",
            Self::Readiness => "Readiness",
        }
    }
}

/// A probe's verdict, reached once the same result has repeated often enough to meet its threshold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Passed,
    Failed,
}

/// The state of one of a container's probes.
#[derive(Clone, Debug)]
pub(crate) struct Prober {
    pub(crate) kind: ProbeKind,
    pub(crate) action: Result<ProbeAction, HandlerError>,
    pub(crate) timeout: Duration,
    /// Overrides the pod's grace period when this probe causes a restart.
    pub(crate) grace: Option<Duration>,
    initial_delay: Duration,
    period: Duration,
    success_threshold: u32,
    failure_threshold: u32,
    /// The end of the initial delay.
    earliest: Option<Instant>,
    next: Option<Instant>,
    in_flight: Option<ProbeId>,
    streak: (Verdict, u32),
}

impl Prober {
    pub(crate) fn new(kind: ProbeKind, probe: Probe<'_>, container: Container<'_>) -> Self {
        let positive = |number: i64, default: u32| {
            u32::try_from(number)
                .ok()
                .filter(|n| *n > 0)
                .unwrap_or(default)
        };
        Self {
            kind,
            action: action(probe, container),
            timeout: Duration::from_secs(positive(probe.timeout_seconds(), 1).into()),
            grace: probe.termination_grace_period_seconds().map(seconds),
            initial_delay: Duration::from_secs(positive(probe.initial_delay_seconds(), 0).into()),
            period: Duration::from_secs(positive(probe.period_seconds(), 10).into()),
            success_threshold: positive(probe.success_threshold(), 1),
            failure_threshold: positive(probe.failure_threshold(), 3),
            earliest: None,
            next: None,
            in_flight: None,
            streak: (Verdict::Failed, 0),
        }
    }

    /// Starts probing a container that has run for `ran`, after its initial delay.
    pub(crate) fn begin(&mut self, ran: Duration, now: Instant) {
        self.streak = (Verdict::Failed, 0);
        self.in_flight = None;
        self.earliest = Some(now + self.initial_delay.saturating_sub(ran));
        self.next = self.earliest;
    }

    /// Skips the rest of the current period. The initial delay still applies, and a stopped prober
    /// stays stopped.
    pub(crate) fn skip_period(&mut self) {
        self.next = self.next.and(self.earliest);
    }

    /// Stops probing until the next [`Self::begin`].
    pub(crate) fn end(&mut self) {
        self.next = None;
        self.in_flight = None;
    }

    /// Ignores the result of the probe in flight.
    pub(crate) fn abandon(&mut self) {
        self.in_flight = None;
    }

    /// Moves the next probe and the end of the initial delay.
    pub(crate) fn postpone(&mut self, delay: Duration) {
        self.earliest = self.earliest.map(|earliest| earliest + delay);
        self.next = self.next.map(|next| next + delay);
    }

    pub(crate) fn is_active(&self) -> bool {
        self.next.is_some()
    }

    pub(crate) fn next(&self) -> Option<Instant> {
        self.next.filter(|_| self.in_flight.is_none())
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.next().is_some_and(|next| next <= now)
    }

    pub(crate) fn sent(&mut self, id: ProbeId, now: Instant) {
        self.in_flight = Some(id);
        self.next = Some(now + self.period);
    }

    /// Returns whether `id` is the probe in flight, and if so marks it as completed.
    pub(crate) fn takes(&mut self, id: ProbeId) -> bool {
        let mine = self.in_flight == Some(id);
        if mine {
            self.in_flight = None;
        }
        mine
    }

    /// Counts a result, and returns a verdict once enough consecutive results agree.
    pub(crate) fn count(&mut self, result: &ProbeResult) -> Option<Verdict> {
        let (verdict, threshold) = match result {
            ProbeResult::Success => (Verdict::Passed, self.success_threshold),
            ProbeResult::Failure(_) => (Verdict::Failed, self.failure_threshold),
            // An error says nothing about the container, so it leaves the streak unchanged.
            ProbeResult::Error(_) => return None,
        };
        let streak = if self.streak.0 == verdict {
            self.streak.1.saturating_add(1)
        } else {
            1
        };
        self.streak = (verdict, streak);
        (streak >= threshold).then_some(verdict)
    }
}

/// Resolves a port given by number or by name.
fn port(port: &Value, container: Container<'_>) -> Result<u16, HandlerError> {
    let number = match port.as_str() {
        None => port.as_i64().unwrap_or(0),
        Some(name) => match container.ports().find(|port| port.name() == name) {
            Some(named) => named.container_port(),
            None => name.parse().map_err(|_| HandlerError::PortNotFound {
                name: name.into(),
                container: container.name().into(),
            })?,
        },
    };
    u16::try_from(number)
        .ok()
        .filter(|port| *port > 0)
        .ok_or(HandlerError::InvalidPort(number))
}

/// Builds the HTTP request of a probe or hook.
pub(crate) fn http(
    get: HTTPGetAction<'_>,
    container: Container<'_>,
) -> Result<ProbeAction, HandlerError> {
    let headers = get
        .http_headers()
        .map(|header| (header.name().into(), header.value().into()));
    let path = get.path();
    Ok(ProbeAction::Http {
        host: non_empty(get.host()).map(str::to_owned),
        port: port(get.port(), container)?,
        path: if path.starts_with('/') {
            path.into()
        } else {
            format!("/{path}")
        },
        https: get.scheme() == "HTTPS",
        headers: headers.collect(),
    })
}

fn action(probe: Probe<'_>, container: Container<'_>) -> Result<ProbeAction, HandlerError> {
    if let Some(get) = probe.http_get().present() {
        http(get, container)
    } else if let Some(socket) = probe.tcp_socket().present() {
        let host = non_empty(socket.host()).map(str::to_owned);
        Ok(ProbeAction::Tcp {
            host,
            port: port(socket.port(), container)?,
        })
    } else if let Some(grpc) = probe.grpc().present() {
        let number =
            u16::try_from(grpc.port()).map_err(|_| HandlerError::InvalidPort(grpc.port()))?;
        Ok(ProbeAction::Grpc {
            port: number,
            service: grpc.service().unwrap_or_default().into(),
        })
    } else if let Some(exec) = probe.exec().present() {
        Ok(ProbeAction::Exec {
            command: exec.command().map(str::to_owned).collect(),
        })
    } else {
        Err(HandlerError::MissingInProbe {
            container: container.name().into(),
        })
    }
}
