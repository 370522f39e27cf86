//! The CPU time and priority of the calling thread.

#![expect(unsafe_code, reason = "the standard library has neither")]

#[cfg(windows)]
use windows_sys::Win32::Foundation::FILETIME;
#[cfg(windows)]
use windows_sys::Win32::System::Threading;

/// The maximum lag of [`cpu_nanos`], in nanoseconds. Windows counts in ticks of 1/64 second.
pub const CPU_LAG_NANOS: u64 = if cfg!(windows) { 15_625_000 } else { 0 };

/// Returns this thread's CPU time, in nanoseconds.
#[cfg(unix)]
pub fn cpu_nanos() -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `time` is valid for writes, and the clock exists on every Unix that wasmtime runs on.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    if result == 0 {
        time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
    } else {
        0
    }
}

/// Returns this thread's CPU time, in nanoseconds.
#[cfg(windows)]
pub fn cpu_nanos() -> u64 {
    let [mut created, mut exited, mut kernel, mut user] = [FILETIME::default(); 4];
    // SAFETY: all output pointers are valid, and a thread may always query itself.
    unsafe {
        Threading::GetThreadTimes(
            Threading::GetCurrentThread(),
            &raw mut created,
            &raw mut exited,
            &raw mut kernel,
            &raw mut user,
        );
    }
    crate::win32::nanos(kernel) + crate::win32::nanos(user)
}

/// Raises this thread's niceness to that of the main thread plus `niceness`. Where the kernel
/// refuses, the thread keeps its priority.
///
/// Its own niceness cannot be the base, because it may have been started by a thread of its pool.
#[cfg(target_os = "linux")]
pub fn lower_priority(niceness: i32) {
    use rustix::process::{getpid, getpriority_process, setpriority_process};

    // On Linux, `None` means the calling thread. The kernel clamps the niceness to its maximum.
    if let Ok(main) = getpriority_process(Some(getpid()))
        && let Ok(inherited) = getpriority_process(None)
    {
        let _ = setpriority_process(None, inherited.max(main + niceness));
    }
}

/// Lowers this thread's priority by one class. Only Linux has priority levels that share a CPU
/// proportionally.
#[cfg(not(target_os = "linux"))]
pub fn lower_priority(_niceness: i32) {
    // SAFETY: the calls take no pointers.
    unsafe {
        #[cfg(windows)]
        Threading::SetThreadPriority(
            Threading::GetCurrentThread(),
            Threading::THREAD_PRIORITY_BELOW_NORMAL,
        );
        #[cfg(target_os = "macos")]
        libc::pthread_set_qos_class_self_np(libc::qos_class_t::QOS_CLASS_UTILITY, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn a_thread_that_its_own_pool_has_started_is_not_lowered_twice() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let expected = (niceness() + 3).min(19);
        let second = move || {
            lower_priority(3);
            niceness()
        };
        let first = std::thread::spawn(move || {
            lower_priority(3);
            std::thread::spawn(second).join().unwrap()
        });
        assert_eq!(first.join().unwrap(), expected);
    }

    #[test]
    fn a_thread_is_not_charged_while_it_waits_for_another() {
        let before = cpu_nanos();
        assert!(
            std::thread::spawn(|| (0..10_000_000).any(|_| cpu_nanos() > 100_000_000))
                .join()
                .unwrap()
        );
        assert!(cpu_nanos() - before < 50_000_000);
    }
}
