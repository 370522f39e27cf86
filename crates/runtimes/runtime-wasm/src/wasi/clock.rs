//! The monotonic clock of guests on the system's time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime};

use wasmparser::{Parser, Payload};
use wasmtime_wasi::HostMonotonicClock;

/// The custom section in which a snapshot has the last instant that its guest has read.
const SECTION: &str = "coracle:clock";

/// A clock that starts at the time since 1970, and then ignores changes to the system's time.
///
/// wasmtime's starts at zero in each instance. A snapshot keeps the instants that its guest has
/// read, so they must mean the same in later instances, on other members and after restarts.
#[derive(Debug)]
pub(crate) struct MonotonicClock {
    started_at: Instant,
    first_reading: u64,
    last_reading: Arc<AtomicU64>,
}

impl MonotonicClock {
    /// Starts a clock at `floor` or later, even if the system's time is behind that.
    ///
    /// All instances of a container share `lead`, the nanoseconds by which they are ahead of the
    /// system. Otherwise each would start at the floor, and no time would pass between calls.
    pub(crate) fn start(floor: u64, lead: &AtomicU64, last_reading: Arc<AtomicU64>) -> Self {
        let system = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let system = u64::try_from(system.as_nanos()).unwrap_or(u64::MAX);
        lead.fetch_max(floor.saturating_sub(system), Ordering::Relaxed);
        Self {
            started_at: Instant::now(),
            first_reading: system.saturating_add(lead.load(Ordering::Relaxed)),
            last_reading,
        }
    }
}

impl HostMonotonicClock for MonotonicClock {
    fn resolution(&self) -> u64 {
        wasmtime_wasi::clocks::MonotonicClock::default().resolution()
    }

    fn now(&self) -> u64 {
        let elapsed = u64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let reading = self.first_reading.saturating_add(elapsed);
        self.last_reading.store(reading, Ordering::Relaxed);
        reading
    }
}

/// Records in a snapshot that the clocks of its instances must not start before this instant.
pub(crate) fn add_floor(snapshot: &mut Vec<u8>, floor: u64) {
    const CUSTOM_SECTION_ID: u8 = 0;
    let contents = [
        &[SECTION.len() as u8][..],
        SECTION.as_bytes(),
        &floor.to_le_bytes(),
    ]
    .concat();
    let header = [CUSTOM_SECTION_ID, contents.len() as u8];
    snapshot.reserve_exact(header.len() + contents.len());
    snapshot.extend(header);
    snapshot.extend(contents);
}

/// Returns the latest instant that [`add_floor`] has recorded in a binary, or 0.
pub(crate) fn floor_of(binary: &[u8]) -> u64 {
    let payloads = Parser::new(0).parse_all(binary).map_while(Result::ok);
    let floors = payloads.filter_map(|payload| match payload {
        Payload::CustomSection(section) if section.name() == SECTION => {
            section.data().try_into().ok().map(u64::from_le_bytes)
        }
        _ => None,
    });
    floors.max().unwrap_or(0)
}
