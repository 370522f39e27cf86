//! The child process in which a member compiles one image. The member can kill it, and survives
//! its crash.

use std::path::PathBuf;
use std::process::ExitCode;
#[cfg(unix)]
use std::time::Duration;

use coracle::cli::{CompilerCommand, compile_for_parent};

/// The binary's only argument in that role.
const ARGUMENT: &str = "compile-for-member";
/// The CPU time after which the kernel kills a compilation. Python takes about a minute.
#[cfg(unix)]
const CPU_TIME_MAX: Duration = Duration::from_mins(30);

/// Returns the command that starts this binary as a compiler, or warns that there is none.
pub(crate) fn command() -> Option<CompilerCommand> {
    // On Linux, this link leads to the running version even after an upgrade has replaced its file.
    let program = if cfg!(target_os = "linux") {
        Some(PathBuf::from("/proc/self/exe"))
    } else {
        std::env::current_exe().ok()
    };
    let command = program.map(|program| CompilerCommand {
        program,
        argument: ARGUMENT.to_owned(),
    });
    let command = command.filter(CompilerCommand::works);
    if command.is_none() {
        tracing::warn!("this binary cannot start itself, so nothing can stop its compilations");
    }
    command
}

pub(crate) fn is_requested() -> bool {
    std::env::args_os().skip(1).eq([ARGUMENT])
}

pub(crate) fn run() -> ExitCode {
    #[cfg(unix)]
    limit_this_process();
    compile_for_parent()
}

/// Each step fails only where the limit is lower already, or does not exist.
#[cfg(unix)]
fn limit_this_process() {
    use rustix::process::{Resource, Rlimit, setrlimit};

    let at_most = |amount| Rlimit {
        current: Some(amount),
        maximum: Some(amount),
    };
    let _ = setrlimit(Resource::Cpu, at_most(CPU_TIME_MAX.as_secs()));
    // The dump of a crash would hold a tenant's program, and count for nobody.
    let _ = setrlimit(Resource::Core, at_most(0));
    // If the machine runs out of memory anyway, Linux kills this process before the member.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
}
