//! Other processes, and this process's terminal.

#![cfg_attr(
    windows,
    expect(
        unsafe_code,
        reason = "the standard library knows neither foreign processes nor consoles"
    )
)]

use std::io;
#[cfg(windows)]
use std::os::windows::io::AsRawHandle as _;
#[cfg(windows)]
use std::os::windows::io::FromRawHandle as _;
#[cfg(windows)]
use std::os::windows::io::OwnedHandle;
use std::process::{Child, Command, ExitStatus};

#[cfg(windows)]
use windows_sys::Win32::Foundation;
#[cfg(windows)]
use windows_sys::Win32::System::Console;
#[cfg(windows)]
use windows_sys::Win32::System::Threading;

#[cfg(windows)]
use crate::win32;

/// Returns whether a process is running on this machine, regardless of its owner.
#[cfg(unix)]
pub fn is_running(pid: u32) -> bool {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(rustix::process::Pid::from_raw);
    // Only `ESRCH` means that the process is gone. Another user's process gives `EPERM`.
    pid.is_some_and(|pid| rustix::process::test_kill_process(pid) != Err(rustix::io::Errno::SRCH))
}

/// Returns whether a process is running on this machine, regardless of its owner.
#[cfg(windows)]
pub fn is_running(pid: u32) -> bool {
    // SAFETY: the calls take no pointers, and a valid handle has no other owner.
    unsafe {
        let handle = Threading::OpenProcess(Threading::PROCESS_SYNCHRONIZE, 0, pid);
        if handle.is_null() {
            return io::Error::last_os_error().kind() == io::ErrorKind::PermissionDenied;
        }
        // A process that has exited can still be opened while any handle refers to it.
        let process = OwnedHandle::from_raw_handle(handle);
        Threading::WaitForSingleObject(process.as_raw_handle(), 0) == Foundation::WAIT_TIMEOUT
    }
}

/// Starts a process that should outlive this terminal. On Unix, that process must then call
/// [`leave_terminal`].
pub fn spawn_detached(command: &mut Command) -> io::Result<Child> {
    #[cfg(windows)]
    {
        use std::os::windows::process::CommandExt as _;

        // The child would inherit these handles in addition to its own streams. A reader of this
        // process's output would then block until the child exits.
        for stream in [
            io::stdin().as_raw_handle(),
            io::stdout().as_raw_handle(),
            io::stderr().as_raw_handle(),
        ] {
            // SAFETY: the call takes no pointers, and fails only if the stream is missing.
            unsafe { Foundation::SetHandleInformation(stream, Foundation::HANDLE_FLAG_INHERIT, 0) };
        }
        let flags = Threading::DETACHED_PROCESS | Threading::CREATE_NEW_PROCESS_GROUP;
        // An SSH session terminates every process in its job object, so try to break away. Some
        // jobs forbid that, hence the fallback.
        if let Ok(child) = command
            .creation_flags(flags | Threading::CREATE_BREAKAWAY_FROM_JOB)
            .spawn()
        {
            return Ok(child);
        }
        command.creation_flags(flags);
    }
    command.spawn()
}

/// A child process together with its descendants. Dropping it kills them all.
///
/// On Unix they form a process group, which also shields them from the terminal's Ctrl-C. A
/// descendant that leaves the group is not killed.
#[derive(Debug)]
pub struct ProcessGroup(Child);

impl ProcessGroup {
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(command, 0);
        command.spawn().map(Self)
    }

    /// Returns the status of the first process, if it has exited.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.0.try_wait()
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // These calls fail only if the processes have already exited.
        #[cfg(unix)]
        let _ = rustix::process::kill_process_group(
            rustix::process::Pid::from_child(&self.0),
            rustix::process::Signal::KILL,
        );
        #[cfg(windows)]
        let _ = Command::new("taskkill")
            .args(["/F", "/T", "/PID", &self.0.id().to_string()])
            .output();
        let _ = self.0.kill();
        // Once it is reaped, a successor can use its ports.
        let _ = self.0.wait();
    }
}

/// Detaches from the terminal, so that closing it does not terminate this process.
pub fn leave_terminal() -> io::Result<()> {
    #[cfg(unix)]
    return Ok(rustix::process::setsid().map(drop)?);
    #[cfg(windows)]
    // SAFETY: the call takes no arguments. The standard library ignores writes to a closed console.
    match win32::checked(unsafe { Console::FreeConsole() }) {
        // The process had no console.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        left => left,
    }
}

/// Enables escape sequences in the terminal, and returns whether they are supported. The legacy
/// Windows console prints them literally by default.
pub fn enable_escapes() -> bool {
    #[cfg(unix)]
    return true;
    #[cfg(windows)]
    // SAFETY: `mode` is a valid output pointer, and both calls simply fail if the handle is not a
    // console.
    unsafe {
        let output = io::stdout().as_raw_handle();
        let mut mode = 0;
        Console::GetConsoleMode(output, &raw mut mode) != 0
            && Console::SetConsoleMode(output, mode | Console::ENABLE_VIRTUAL_TERMINAL_PROCESSING)
                != 0
    }
}

/// Returns free heap memory to the system, which glibc's allocator otherwise keeps after a peak.
/// Does nothing without glibc.
pub fn trim_heap() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "the call has no safe wrapper")]
    // SAFETY: `malloc_trim` takes no pointer, and any thread may call it at any time.
    let _ = unsafe { libc::malloc_trim(0) };
}

/// Makes glibc's allocator return the free end of an arena to the system once it exceeds `bytes`.
/// This affects the whole process, and cannot be undone. Does nothing without glibc, or if the
/// environment has set the threshold.
///
/// [`trim_heap`] does not reach the ends of the threads' arenas, and by default glibc lets each of
/// them grow to 64 MiB. See `M_TRIM_THRESHOLD` in `mallopt(3)`.
pub fn set_trim_threshold(bytes: i32) {
    let tunables = std::env::var("GLIBC_TUNABLES").unwrap_or_default();
    if tunables.contains("glibc.malloc.trim_threshold=")
        || std::env::var_os("MALLOC_TRIM_THRESHOLD_").is_some()
    {
        return;
    }
    set_glibc_trim_threshold(bytes);
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "the call has no safe wrapper")]
fn set_glibc_trim_threshold(bytes: i32) {
    // SAFETY: `mallopt` takes no pointer. glibc's manual calls it thread-unsafe because other threads
    // read the threshold without a lock. But `free` itself changes the threshold in the same way,
    // on any thread, and every value of it is valid.
    let _ = unsafe { libc::mallopt(libc::M_TRIM_THRESHOLD, bytes) };
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
fn set_glibc_trim_threshold(_bytes: i32) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exited_process_is_not_running() {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let mut child =
            spawn_detached(command.arg("--list").stdout(std::process::Stdio::null())).unwrap();
        child.wait().unwrap();
        assert_eq!(
            [std::process::id(), child.id(), 0].map(is_running),
            [true, false, false]
        );
    }
}
