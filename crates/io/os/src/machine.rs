//! Information about the machine: its names, memory and CPU time.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod other;

#[cfg(target_os = "linux")]
pub use linux::cpu_nanos;
#[cfg(target_os = "linux")]
pub use linux::memory;
#[cfg(target_os = "linux")]
pub use linux::names;
#[cfg(target_os = "linux")]
pub use linux::process_ids;
#[cfg(target_os = "linux")]
pub use linux::resident;
#[cfg(not(target_os = "linux"))]
pub use other::cpu_nanos;
#[cfg(not(target_os = "linux"))]
pub use other::memory;
#[cfg(not(target_os = "linux"))]
pub use other::names;
#[cfg(not(target_os = "linux"))]
pub use other::process_ids;
#[cfg(not(target_os = "linux"))]
pub use other::resident;

/// The names of a machine. Each is empty if the system does not report it.
#[derive(Clone, Debug)]
pub struct Names {
    pub host: String,
    /// The kernel version.
    pub kernel: String,
    /// An ID that is stable for the lifetime of the machine.
    pub machine_id: String,
    /// An id that changes at each boot. Only Linux has one.
    pub boot_id: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_reports_its_name_memory_and_cpu_time() {
        let names = names();
        let memory = memory().unwrap();
        assert!(
            !names.host.is_empty() && !names.kernel.is_empty(),
            "{names:?}"
        );
        assert!(
            (1..memory.capacity).contains(&memory.available),
            "{memory:?}"
        );
        assert!((1..memory.capacity).contains(&resident().unwrap()));
        assert!(cpu_nanos().unwrap() <= cpu_nanos().unwrap());
    }
}
