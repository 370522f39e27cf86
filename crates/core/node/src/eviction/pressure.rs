//! Eviction signals, their measurements, and the thresholds below which a node is under pressure.
//!
//! See <https://kubernetes.io/docs/concepts/scheduling-eviction/node-pressure-eviction/>. The
//! default thresholds are the kubelet's percentages, each with an absolute cap, because a tenth of
//! a large disk is far more than a node needs.

use std::collections::BTreeMap;
use std::str::FromStr;

use coracle_api::Quantity;

/// The cap on the default for `memory.available`, reached on machines with 1,000 MiB or more.
const MEMORY_BYTES_MAX: u64 = 100 << 20;
/// The cap on the defaults for `nodefs.available` and `imagefs.available`.
const DISK_BYTES_MAX: u64 = 2 << 30;
/// The cap on the default for `nodefs.inodesFree`.
const INODES_MAX: u64 = 100_000;
/// The cap on the default for `pid.available`. The kubelet has no default for this signal.
const PIDS_MAX: u64 = 1_000;

/// An eviction signal. The node handles shortages in the order of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// `memory.available`: the bytes still available to pods.
    Memory,
    /// `nodefs.available`: the free bytes on the file system that holds the node's state and the
    /// pods' volumes.
    NodeDisk,
    /// `imagefs.available`: the free bytes on the file system that holds Docker Engine's images and
    /// containers.
    ImageDisk,
    /// `nodefs.inodesFree`: the free inodes on the node's file system.
    Inodes,
    /// `pid.available`: the number of processes and threads that can still be started.
    Pids,
}

impl Signal {
    const ALL: [Self; 5] = [
        Self::Memory,
        Self::NodeDisk,
        Self::ImageDisk,
        Self::Inodes,
        Self::Pids,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory.available",
            Self::NodeDisk => "nodefs.available",
            Self::ImageDisk => "imagefs.available",
            Self::Inodes => "nodefs.inodesFree",
            Self::Pids => "pid.available",
        }
    }

    /// Returns the resource name used in Events and statuses.
    pub(crate) fn resource(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::NodeDisk | Self::ImageDisk => "ephemeral-storage",
            Self::Inodes => "inodes",
            Self::Pids => "pids",
        }
    }

    /// Returns whether the signal counts things rather than bytes.
    pub(crate) fn is_counted(self) -> bool {
        matches!(self, Self::Inodes | Self::Pids)
    }

    /// Returns the type of the corresponding Node condition.
    pub(crate) fn condition(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::NodeDisk | Self::ImageDisk | Self::Inodes => "DiskPressure",
            Self::Pids => "PIDPressure",
        }
    }

    pub(crate) fn default_threshold(self, capacity: u64) -> u64 {
        let (percent, cap) = match self {
            Self::Memory => (10, MEMORY_BYTES_MAX),
            Self::NodeDisk => (10, DISK_BYTES_MAX),
            Self::ImageDisk => (15, DISK_BYTES_MAX),
            Self::Inodes => (5, INODES_MAX),
            Self::Pids => (5, PIDS_MAX),
        };
        Threshold::BasisPoints(percent * 100).of(capacity).min(cap)
    }
}

/// The measurement of one signal, in its unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Availability {
    /// The total amount.
    pub capacity: u64,
    /// The amount that is left.
    pub available: u64,
}

/// One measurement of a machine. Signals that the operating system does not report are absent.
pub type Measurements = BTreeMap<Signal, Availability>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Threshold {
    Amount(u64),
    /// Hundredths of a percent of the capacity.
    BasisPoints(u64),
}

impl Threshold {
    fn parse(text: &str) -> Option<Self> {
        let number = |text: &str| {
            text.parse::<Quantity>()
                .ok()
                .filter(|number| number.millis() >= 0)
        };
        match text.strip_suffix('%') {
            Some(percent) => {
                let points = u64::try_from(number(percent)?.millis() / 10).ok()?;
                (points < 10_000).then_some(Self::BasisPoints(points))
            }
            None => u64::try_from(number(text)?.units()).ok().map(Self::Amount),
        }
    }

    fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Amount(amount) => amount,
            Self::BasisPoints(points) => {
                (u128::from(capacity) * u128::from(points) / 10_000) as u64
            }
        }
    }
}

/// The hard eviction thresholds of a node, parsed from the syntax of the kubelet's
/// `--eviction-hard`.
///
/// For example: `memory.available<200Mi,nodefs.available<5%`. A signal that is not listed keeps its
/// default, and a threshold of 0 disables it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EvictionThresholds(BTreeMap<Signal, Threshold>);

impl EvictionThresholds {
    /// Returns the available amount below which `signal` indicates pressure, given the resource's
    /// capacity.
    #[doc(hidden)]
    pub fn of(&self, signal: Signal, capacity: u64) -> u64 {
        self.0.get(&signal).map_or_else(
            || signal.default_threshold(capacity),
            |threshold| threshold.of(capacity),
        )
    }
}

/// Why a list of eviction thresholds is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseThresholdsError {
    /// An element of the list has no `<`.
    #[error("{0:?} is not of the form nodefs.available<5%")]
    Malformed(String),
    /// The name before the `<` is unknown.
    #[error("{name:?} is not an eviction signal: use {}", Signal::ALL.map(Signal::name).join(", "))]
    UnknownSignal {
        /// The name as it was written.
        name: String,
    },
    /// The amount after the `<` is invalid.
    #[error("{0:?} is neither a quantity such as 500Mi nor a percentage below 100%")]
    InvalidAmount(String),
}

impl FromStr for EvictionThresholds {
    type Err = ParseThresholdsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |part: &str| {
            let (name, amount) = part
                .split_once('<')
                .ok_or_else(|| ParseThresholdsError::Malformed(part.into()))?;
            let signal = Signal::ALL
                .into_iter()
                .find(|signal| signal.name() == name.trim())
                .ok_or_else(|| ParseThresholdsError::UnknownSignal { name: name.into() })?;
            let threshold = Threshold::parse(amount.trim())
                .ok_or_else(|| ParseThresholdsError::InvalidAmount(amount.into()))?;
            Ok((signal, threshold))
        };
        text.split(',')
            .map(parse)
            .collect::<Result<_, Self::Err>>()
            .map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_is_the_kubelets_share_of_a_small_machine_and_capped_on_a_large_one() {
        let of = |signal, capacity| EvictionThresholds::default().of(signal, capacity);
        assert_eq!(
            [
                of(Signal::NodeDisk, 200 << 20),
                of(Signal::NodeDisk, 1 << 40)
            ],
            [20 << 20, 2 << 30]
        );
        assert_eq!(
            [of(Signal::Memory, 500 << 20), of(Signal::Memory, 64 << 30)],
            [50 << 20, 100 << 20]
        );
    }

    #[test]
    fn a_given_threshold_has_no_cap_and_leaves_the_other_defaults() {
        let given: EvictionThresholds =
            "nodefs.available<12.5%, memory.available<1Gi,pid.available<0"
                .parse()
                .unwrap();
        let of = |signal| given.of(signal, 1 << 40);
        assert_eq!(Signal::ALL.map(of), [1 << 30, 1 << 37, 2 << 30, 100_000, 0]);
    }

    #[test]
    fn an_invalid_threshold_is_rejected_with_the_invalid_part() {
        for (text, part) in [
            ("memory.available=1Gi", "not of the form"),
            ("memory<1Gi", "\"memory\" is not an eviction signal"),
            ("memory.available<-1", "\"-1\" is neither"),
            ("nodefs.available<100%", "\"100%\" is neither"),
            ("nodefs.available<much", "\"much\" is neither"),
        ] {
            assert!(
                text.parse::<EvictionThresholds>()
                    .unwrap_err()
                    .to_string()
                    .contains(part),
                "{text}"
            );
        }
    }
}
