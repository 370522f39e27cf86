//! Divides the machine's resources between the member and its pods, and measures them so that the
//! node agent can detect pressure.
//!
//! Only real nodes on the system clock use this module. Fake nodes and virtual time never depend on
//! the machine.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_member_handle::{Error, ErrorKind};
use coracle_node::{Availability, Measurements, NodeConfig, Signal};
use coracle_node_driver::images::Images;
use coracle_node_driver::node::NodeMessage;
use coracle_node_driver::volumes::VolumeNodes;
use coracle_os::{Amount, disk, machine};
#[cfg(feature = "wasm")]
use coracle_runtime_wasm::NodeMemory;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::config::ClusterConfig;
use crate::heap;

/// By default, a member reserves a quarter of the memory for itself and the system, up to this
/// limit.
const RESERVED_BYTES_MAX: u64 = 2 << 30;
/// The shortest and the longest time between measurements.
const INTERVAL_MIN: Duration = Duration::from_millis(50);
const INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The fastest rate at which other processes are assumed to allocate memory, in bytes per
/// millisecond. The next measurement is scheduled before they could use up what is left.
const FILL_RATE: u64 = 4 << 20;
/// How long the purge of kept files may take before the node agent learns of a low disk.
const PURGE_WAIT: Duration = Duration::from_secs(30);

/// Sets the node's eviction thresholds and reserved resources. Returns the memory limit for all
/// guests combined, in bytes.
///
/// # Errors
///
/// Fails if the options leave no memory for pods.
pub(super) fn reserve(options: &ClusterConfig, config: &mut NodeConfig) -> Result<u64, Error> {
    config.eviction = options.eviction.clone();
    let capacity = config.capacity.memory;
    let threshold = config.eviction.of(Signal::Memory, capacity);
    // If the embedder sets a capacity explicitly, all of it goes to the pods.
    let by_default = || {
        options
            .capacity
            .is_none()
            .then_some(RESERVED_BYTES_MAX.min(capacity / 4))
    };
    if let Some(own) = options.reserved_memory.or_else(by_default) {
        let reserved = own.saturating_add(threshold);
        if reserved >= capacity {
            let [own, threshold, capacity] = [own, threshold, capacity].map(|bytes| bytes >> 20);
            let message = format!(
                "the reserved memory ({own} MiB) and the eviction threshold ({threshold} MiB) leave pods nothing \
                 of the node's {capacity} MiB: lower one of them"
            );
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        config.reserved.insert("memory", reserved);
    }
    if let Some(disk) = config.extended.get("ephemeral-storage") {
        config.reserved.insert(
            "ephemeral-storage",
            config.eviction.of(Signal::NodeDisk, *disk),
        );
    }
    // The limit is above the allocatable memory, so the agent can evict pods before the runtime has
    // to kill them.
    Ok(config.allocatable("memory").saturating_add(threshold))
}

/// Measures the machine of one node.
#[derive(Debug)]
pub(super) struct Meter {
    #[cfg_attr(
        not(feature = "docker"),
        expect(dead_code, reason = "it names the data directory of Docker Engine")
    )]
    pub(super) images: Arc<Images>,
    pub(super) volumes: Arc<VolumeNodes>,
    pub(super) shutdown: tokio_util::sync::CancellationToken,
    pub(super) node: String,
    /// A directory on the file system that holds the node's state.
    pub(super) directory: PathBuf,
    #[cfg(feature = "wasm")]
    pub(super) guests: Arc<NodeMemory>,
}

impl Meter {
    /// Sends measurements to the node, and keeps free heap memory from counting as used, until the
    /// member stops.
    pub(super) async fn run(self, messages: mpsc::UnboundedSender<NodeMessage>) {
        let measure = async {
            let mut resolver = None;
            let mut purging_since = None;
            loop {
                // A laptop gets different name servers and search domains on each network.
                let newest = super::machine::machine_resolver();
                if resolver.replace(newest.clone()).as_ref() != Some(&newest) {
                    let _ = messages.send(NodeMessage::agent(
                        self.node.as_str(),
                        coracle_node::Input::Resolver(newest),
                    ));
                }
                let (mut measurements, interval) = self.measure();
                // Kept files go first, so that they cost no pod and do not taint the node.
                if !self.volumes.reclaim_disk(&self.node, &self.directory) {
                    purging_since = None;
                } else if purging_since.get_or_insert_with(Instant::now).elapsed() < PURGE_WAIT {
                    measurements
                        .retain(|signal, _| matches!(signal, Signal::Memory | Signal::Pids));
                }
                let _ = messages.send(NodeMessage::agent(
                    self.node.as_str(),
                    coracle_node::Input::Measured(measurements),
                ));
                tokio::time::sleep(interval).await;
            }
        };
        let both = async { tokio::join!(measure, heap::trim_while_scarce()) };
        self.shutdown.run_until_cancelled(both).await;
    }

    /// Returns the available resources, and the time until the next measurement.
    fn measure(&self) -> (Measurements, Duration) {
        let mut measurements = Measurements::new();
        let mut interval = INTERVAL_MAX;
        if let Some((
            Amount {
                capacity,
                available,
            },
            resident,
        )) = machine::memory().zip(machine::resident())
        {
            #[cfg(feature = "wasm")]
            let for_pods = {
                self.guests.follow_machine(capacity, available, resident);
                available.min(self.guests.available())
            };
            #[cfg(not(feature = "wasm"))]
            let for_pods = {
                let _ = resident;
                available
            };
            measurements.insert(
                Signal::Memory,
                Availability {
                    capacity,
                    available: for_pods,
                },
            );
            interval =
                Duration::from_millis(available / FILL_RATE).clamp(INTERVAL_MIN, INTERVAL_MAX);
        }
        let (bytes, inodes) = file_system(&self.directory).unzip();
        #[cfg(feature = "docker")]
        let of_engine = self
            .images
            .docker_root()
            .and_then(|root| file_system(&root))
            .map(|(bytes, _)| bytes);
        #[cfg(not(feature = "docker"))]
        let of_engine = None;
        let others = [
            (Signal::NodeDisk, bytes),
            (Signal::ImageDisk, of_engine),
            (Signal::Inodes, inodes),
            (Signal::Pids, machine::process_ids()),
        ];
        // A file system without a fixed number of inodes reports a capacity of zero, so those are
        // filtered out below.
        let known = others
            .into_iter()
            .filter_map(|(signal, availability)| Some((signal, availability?)));
        let known = known.map(
            |(
                signal,
                Amount {
                    capacity,
                    available,
                },
            )| {
                (
                    signal,
                    Availability {
                        capacity,
                        available,
                    },
                )
            },
        );
        measurements.extend(known.filter(|(_, availability)| availability.capacity > 0));
        (measurements, interval)
    }
}

/// Returns the bytes and inodes of the file system that holds a directory.
fn file_system(directory: &Path) -> Option<(Amount, Amount)> {
    disk::space(directory)
        .ok()
        .map(|space| (space.bytes, space.inodes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The allocatable memory and the guests' limit on a machine of this size, all in MiB.
    fn shares(options: &ClusterConfig, mebibytes: u64) -> Result<(u64, u64), String> {
        let mut config = NodeConfig::new("n");
        config.capacity.memory = mebibytes << 20;
        let guests = reserve(options, &mut config).map_err(|error| error.to_string())?;
        Ok((config.allocatable("memory") >> 20, guests >> 20))
    }

    #[test]
    fn the_member_reserves_a_quarter_of_a_small_machine_by_default() {
        let usual = ClusterConfig::default;
        let reserving = |bytes| ClusterConfig {
            reserved_memory: Some(bytes),
            ..usual()
        };
        let with_capacity = ClusterConfig {
            capacity: Some(coracle_node::Capacity {
                cpu_millis: 1_000,
                memory: 1 << 30,
                pods: 10,
            }),
            ..usual()
        };
        assert_eq!(
            [shares(&usual(), 1_024), shares(&usual(), 65_536)],
            [Ok((668, 768)), Ok((63_388, 63_488))]
        );
        assert_eq!(shares(&reserving(512 << 20), 1_024), Ok((412, 512)));
        assert_eq!(shares(&with_capacity, 1_024), Ok((1_024, 1_124)));
        assert!(
            shares(&reserving(1 << 30), 1_024)
                .unwrap_err()
                .contains("leave pods nothing")
        );
    }
}
