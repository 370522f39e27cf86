//! Machine information on macOS and Windows. It comes from `sysinfo` wherever that crate is cheap
//! and exact.

use std::sync::LazyLock;

use parking_lot::{Mutex, MutexGuard};
use sysinfo::{MemoryRefreshKind, Product, System};
#[cfg(windows)]
use windows_sys::Win32::Foundation::FILETIME;
#[cfg(windows)]
use windows_sys::Win32::System::ProcessStatus;
#[cfg(windows)]
use windows_sys::Win32::System::Threading;

use super::Names;
use crate::Amount;
#[cfg(windows)]
use crate::win32::checked;
#[cfg(windows)]
use crate::win32::nanos;

fn system() -> Option<MutexGuard<'static, System>> {
    static SYSTEM: LazyLock<Option<Mutex<System>>> =
        LazyLock::new(|| System::new().ok().map(Mutex::new));
    SYSTEM.as_ref().map(Mutex::lock)
}

/// Reads the machine's names and IDs.
pub fn names() -> Names {
    Names {
        // macOS appends the domain of the current network.
        host: System::host_name()
            .unwrap_or_default()
            .split('.')
            .next()
            .unwrap_or_default()
            .to_owned(),
        kernel: System::kernel_version().unwrap_or_default(),
        machine_id: Product::uuid().unwrap_or_default(),
        boot_id: String::new(),
    }
}

/// The machine's memory in bytes. Reclaimable pages count as available.
pub fn memory() -> Option<Amount> {
    let mut system = system()?;
    system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
    // On macOS `available_memory` includes the pages that programs are using.
    let capacity = system.total_memory();
    (capacity > 0).then(|| Amount {
        capacity,
        available: capacity.saturating_sub(system.used_memory()),
    })
}

/// Returns `None`, because only Linux reports a limit on process IDs.
pub fn process_ids() -> Option<Amount> {
    None
}

/// The resident memory of this process, in bytes.
#[cfg(unix)]
pub fn resident() -> Option<u64> {
    let mut system = system()?;
    let own = sysinfo::Pid::from_u32(std::process::id());
    let refresh_kind = sysinfo::ProcessRefreshKind::nothing().with_memory();
    system.refresh_processes_specifics(
        sysinfo::ProcessesToUpdate::Some(&[own]),
        false,
        refresh_kind,
    );
    system.process(own).map(sysinfo::Process::memory)
}

/// The resident memory of this process, in bytes.
#[cfg(windows)]
#[expect(
    unsafe_code,
    reason = "sysinfo would list all processes for each measurement"
)]
pub fn resident() -> Option<u64> {
    let mut counters = ProcessStatus::PROCESS_MEMORY_COUNTERS::default();
    let size = size_of_val(&counters) as u32;
    // SAFETY: `counters` is valid for writes of `size` bytes.
    checked(unsafe {
        ProcessStatus::K32GetProcessMemoryInfo(
            Threading::GetCurrentProcess(),
            &raw mut counters,
            size,
        )
    })
    .ok()?;
    Some(counters.WorkingSetSize as u64)
}

/// Returns the busy time of all CPUs since the first call, in nanoseconds.
#[cfg(unix)]
pub fn cpu_nanos() -> Option<u64> {
    use std::time::Instant;

    static LAST: Mutex<Option<(Instant, u64)>> = Mutex::new(None);
    let mut system = system()?;
    let mut last = LAST.lock();
    let now = Instant::now();
    // sysinfo reports only the percentage since its previous reading.
    system.refresh_cpu_usage();
    let cores = f64::from(system.global_cpu_usage()) / 100.0 * system.cpus().len() as f64;
    let sum = last.map_or(0, |(at, sum)| {
        sum + (now.duration_since(at).as_nanos() as f64 * cores) as u64
    });
    *last = Some((now, sum));
    Some(sum)
}

/// Returns the busy time of all CPUs since boot, in nanoseconds.
#[cfg(windows)]
#[expect(unsafe_code, reason = "sysinfo reports only percentages")]
pub fn cpu_nanos() -> Option<u64> {
    let [mut idle, mut kernel, mut user] = [FILETIME::default(); 3];
    // SAFETY: all three output pointers are valid.
    checked(unsafe { Threading::GetSystemTimes(&raw mut idle, &raw mut kernel, &raw mut user) })
        .ok()?;
    // The kernel's time includes the idle time.
    Some(nanos(kernel).saturating_sub(nanos(idle)) + nanos(user))
}
