//! What a plan can do to an application: inject a fault, or change it through the API.

use std::fmt;
use std::mem::discriminant;
use std::str::FromStr;
use std::time::Duration;

use coracle_runtime::{FaultScope, FaultTarget, WorkloadFault};

use crate::plan::PlanError;

/// What a [`PlannedFault`](crate::PlannedFault) does.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Disruption {
    /// A fault of the network, a machine, a disk or a store.
    Fault(WorkloadFault),
    /// Evicts this pod, unless it is gone or a disruption budget forbids it.
    Evict(FaultTarget),
    /// Changes the number of replicas until it is healed.
    Scale {
        /// `deployment/NAME` or `statefulset/NAME`, with `NAMESPACE/` in front unless that is
        /// `default`.
        workload: String,
        /// The new number.
        replicas: u16,
    },
    /// Starts a rolling update of all workloads that have an image at time zero.
    Update {
        /// That image, as the manifest names it.
        from: String,
        /// The image that replaces it.
        to: String,
    },
}

impl Disruption {
    /// Returns whether it does all its damage at once, so that a duration would mean nothing.
    pub(crate) fn is_momentary(&self) -> bool {
        match self {
            Self::Fault(WorkloadFault::Crash(target)) => !matches!(target, FaultTarget::Node(_)),
            Self::Fault(fault) => matches!(fault, WorkloadFault::Silence(_)),
            Self::Evict(_) | Self::Update { .. } => true,
            Self::Scale { .. } => false,
        }
    }

    /// Returns how long after its healing a message or a call may still be held up by it.
    pub(crate) fn longest_delay(&self) -> Duration {
        match self {
            Self::Fault(WorkloadFault::Latency { delay, jitter, .. }) => *delay + *jitter,
            Self::Fault(WorkloadFault::StoreLatency { jitter, .. }) => *jitter,
            _ => Duration::ZERO,
        }
    }

    pub(crate) fn is_same_kind(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Fault(one), Self::Fault(other)) => discriminant(one) == discriminant(other),
            _ => discriminant(self) == discriminant(other),
        }
    }

    /// Returns the pods, workloads and nodes that it names.
    pub(crate) fn targets(&self) -> Vec<&FaultTarget> {
        match self {
            Self::Fault(fault) => FaultScope::of(fault).targets(),
            Self::Evict(pod) => vec![pod],
            Self::Scale { .. } | Self::Update { .. } => Vec::new(),
        }
    }

    /// Returns the same as [`Self::targets`], in the same order.
    pub(crate) fn targets_mut(&mut self) -> Vec<&mut FaultTarget> {
        match self {
            Self::Fault(fault) => fault.targets_mut(),
            Self::Evict(pod) => vec![pod],
            Self::Scale { .. } | Self::Update { .. } => Vec::new(),
        }
    }

    pub(crate) fn names_workload(&self) -> bool {
        self.targets()
            .iter()
            .any(|target| target.workload_name().is_some())
    }

    pub(crate) fn is_on_network(&self) -> bool {
        match self {
            Self::Fault(fault) => matches!(FaultScope::of(fault), FaultScope::Network(_)),
            _ => false,
        }
    }
}

impl From<WorkloadFault> for Disruption {
    fn from(fault: WorkloadFault) -> Self {
        Self::Fault(fault)
    }
}

/// Formats as a command, such as `evict db-0`.
impl fmt::Display for Disruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fault(fault) => fault.fmt(f),
            Self::Evict(pod) => write!(f, "evict {pod}"),
            Self::Scale { workload, replicas } => write!(f, "scale {workload} to {replicas}"),
            Self::Update { from, to } => write!(f, "update {from} to {to}"),
        }
    }
}

impl FromStr for Disruption {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let words: Vec<&str> = text.split_whitespace().collect();
        Ok(match words[..] {
            ["evict", pod] => Self::Evict(pod.parse()?),
            ["scale", workload, "to", replicas] => Self::Scale {
                workload: workload.to_owned(),
                replicas: replicas
                    .parse()
                    .map_err(|_| PlanError::Replicas(replicas.to_owned()))?,
            },
            ["update", from, "to", to] => Self::Update {
                from: from.to_owned(),
                to: to.to_owned(),
            },
            _ => Self::Fault(text.parse()?),
        })
    }
}
