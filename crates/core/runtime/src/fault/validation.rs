//! The limits on a fault's values.

use std::time::Duration;

use coracle_api::selector::{is_dns_label, is_dns_subdomain};

use super::{FaultTarget, Link, WorkloadFault};

/// The longest delay, including its jitter. Delayed data waits in memory.
const LATENCY_MAX: Duration = Duration::from_hours(1);
/// The largest clock skew: ten years. A guest's clock cannot show a time before 1970.
const CLOCK_SKEW_MAX: Duration = Duration::from_hours(24 * 3650);

/// The reason why a [`WorkloadFault`] is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidFault {
    /// The name of a namespace, a pod or a node is malformed.
    #[error("{0:?} cannot be the name of a namespace, a pod or a node")]
    Name(String),
    /// A link leads from a pod to the same pod.
    #[error("a network fault cannot come between the pod {0} and itself")]
    SamePod(FaultTarget),
    /// A percentage is 0 or above 100.
    #[error("a percentage must be from 1 to 100, not {0}")]
    Percent(u8),
    /// The delay and the jitter add up to zero, or to more than an hour.
    #[error("a delay must be longer than zero and at most an hour")]
    Latency,
    /// A clock skew is zero, or more than ten years.
    #[error("a clock must be off by at least a millisecond and at most ten years")]
    ClockSkew,
}

impl WorkloadFault {
    /// Checks the names and the ranges of the values, but not whether the targets exist.
    ///
    /// # Errors
    ///
    /// Returns the first problem.
    #[doc(hidden)]
    pub fn validate(&self) -> Result<(), InvalidFault> {
        match self {
            Self::Partition(link) | Self::Reset(link) | Self::Silence(link) => check_link(link),
            Self::Latency {
                link,
                delay,
                jitter,
            } => {
                check_delay(delay.saturating_add(*jitter))?;
                check_link(link)
            }
            Self::StoreLatency { target, jitter } => {
                check_delay(*jitter)?;
                check_target(target)
            }
            Self::DatagramLoss { link, percent }
            | Self::DatagramDuplication { link, percent }
            | Self::DatagramReordering { link, percent }
            | Self::SplitSegments { link, percent } => {
                check_percent(*percent)?;
                check_link(link)
            }
            Self::Crash(target)
            | Self::Pause(target)
            | Self::DiskFull(target)
            | Self::TornAppends(target)
            | Self::LostNames(target) => check_target(target),
            Self::ClockSkew { target, millis } => {
                let skew = Duration::from_millis(millis.unsigned_abs());
                if skew.is_zero() || skew > CLOCK_SKEW_MAX {
                    return Err(InvalidFault::ClockSkew);
                }
                check_target(target)
            }
            Self::DiskErrors { target, percent }
            | Self::SyncErrors { target, percent }
            | Self::StoreErrors { target, percent }
            | Self::LostReplies { target, percent }
            | Self::ShortWrites { target, percent } => {
                check_percent(*percent)?;
                check_target(target)
            }
        }
    }
}

fn check_delay(longest: Duration) -> Result<(), InvalidFault> {
    if longest.is_zero() || longest > LATENCY_MAX {
        return Err(InvalidFault::Latency);
    }
    Ok(())
}

fn check_percent(percent: u8) -> Result<(), InvalidFault> {
    if (1..=100).contains(&percent) {
        Ok(())
    } else {
        Err(InvalidFault::Percent(percent))
    }
}

fn check_link(link: &Link) -> Result<(), InvalidFault> {
    check_target(&link.from)?;
    match &link.to {
        // A link from a node to itself is valid: it covers the traffic between that node's pods.
        Some(to @ FaultTarget::Pod { .. }) if *to == link.from => {
            Err(InvalidFault::SamePod(to.clone()))
        }
        Some(to) => check_target(to),
        None => Ok(()),
    }
}

fn check_target(target: &FaultTarget) -> Result<(), InvalidFault> {
    match target {
        FaultTarget::Pod { namespace, .. } if !is_dns_label(namespace) => {
            Err(InvalidFault::Name(namespace.clone()))
        }
        FaultTarget::Pod { name, .. } | FaultTarget::Node(name) if !is_dns_subdomain(name) => {
            Err(InvalidFault::Name(name.clone()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_outside_its_range_is_refused() {
        let name = |name: &str| InvalidFault::Name(name.to_owned());
        for (words, expected) in [
            ("crash Db", name("Db")),
            ("crash a.b/pod/db", name("a.b")),
            ("partition db from node/A", name("A")),
            (
                "partition db from pod/db",
                InvalidFault::SamePod(FaultTarget::pod("db")),
            ),
            ("fail 0% of the writes of db", InvalidFault::Percent(0)),
            (
                "lose 101% of the datagrams from a to b",
                InvalidFault::Percent(101),
            ),
            ("delay traffic from a to b by 0s", InvalidFault::Latency),
            (
                "delay traffic from a to b by 1s to 61m",
                InvalidFault::Latency,
            ),
            ("set the clock of a back by 0s", InvalidFault::ClockSkew),
            ("set the clock of a back by 90000h", InvalidFault::ClockSkew),
        ] {
            let fault: WorkloadFault = words.parse().unwrap();
            assert_eq!(fault.validate(), Err(expected), "{words}");
        }
    }
}
