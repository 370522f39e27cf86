//! The command line: `command.rs` lists the commands, and `command/` has a module for each. What
//! they share is in the other modules.
//!
//! The CLI is a thin layer over the library, and only acts on a cluster through the API. Every
//! error is printed as readable text, never as a panic or a debug dump.

use std::process::ExitCode;

use clap::FromArgMatches as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};

// `tests/unit.rs` imports these modules.
pub(crate) mod address;
pub(crate) mod args;
pub(crate) mod background;
pub(crate) mod backup_key;
pub(crate) mod backup_schedule;
pub(crate) mod caller;
pub(crate) mod claim_import;
pub(crate) mod claims;
pub(crate) mod command;
pub(crate) mod completion;
pub(crate) mod compose;
pub(crate) mod connection;
pub(crate) mod descriptions;
pub(crate) mod directories;
pub(crate) mod dispatch;
pub(crate) mod docker;
pub(crate) mod endpoint;
pub(crate) mod explanation;
pub(crate) mod failure;
pub(crate) mod full_disk;
pub(crate) mod help;
pub(crate) mod image;
pub(crate) mod image_volumes;
pub(crate) mod kept;
pub(crate) mod kubeconfig;
pub(crate) mod logs;
pub(crate) mod machine_hints;
pub(crate) mod manifest;
pub(crate) mod member;
pub(crate) mod member_options;
pub(crate) mod members;
pub(crate) mod migrations;
pub(crate) mod object;
pub(crate) mod output;
pub(crate) mod program;
pub(crate) mod replicated;
pub(crate) mod server_file;
pub(crate) mod stack;
pub(crate) mod stop;
pub(crate) mod terminal;
pub(crate) mod unmounted;
pub(crate) mod untested;

/// The images built into the binary, by name: two releases of the example service, and a program
/// that only a limit stops.
pub const BUILTIN_IMAGES: &[(&str, &[u8])] = &[
    (
        "coracle.dev/examples/web:v1",
        include_bytes!("../images/web.wasm"),
    ),
    (
        "coracle.dev/examples/web:v2",
        include_bytes!(concat!(env!("OUT_DIR"), "/web-v2.wasm")),
    ),
    (
        "coracle.dev/examples/runaway:v1",
        include_bytes!("../images/runaway.wat"),
    ),
];

/// Runs the CLI with the process's arguments.
pub fn run() -> ExitCode {
    run_at(coracle::cli::FEATURE_LEVEL)
}

/// Like [`run`], but acts as a version with the given feature level (see
/// [`coracle::cli::FEATURE_LEVEL`]). Upgrade tests use this.
pub fn run_at(feature_level: u32) -> ExitCode {
    // A pod is waiting for this, so it skips the parser and the async runtime.
    coracle::cli::compile_if_child();
    let mut args = match parse() {
        Ok(args) => args,
        Err(error) => {
            let _ = error.print();
            // clap reports `--help` and `--version` as errors too, but prints them to stdout.
            return ExitCode::from(if error.use_stderr() { 2 } else { 0 });
        }
    };
    if let command::Command::Up(up) = &mut args.command {
        up.feature_level = feature_level;
    }
    let log_filter = match args.command {
        command::Command::Simulate(_) => command::simulate::LOG_FILTER,
        _ => "warn,coracle::handover=info,hickory_net=error,fuser=error",
    };
    terminal::log(args.log_format, log_filter);
    raise_open_file_limit();
    let mut threads = match args.command {
        #[cfg(target_os = "linux")]
        command::Command::HostNetworkHelper => tokio::runtime::Builder::new_current_thread(),
        // It reads one response at a time, and each further thread would have a heap of its own.
        command::Command::List(_) => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = match threads.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&anyhow::Error::new(error).context("cannot start")),
    };
    let is_member = matches!(
        args.command,
        command::Command::Up(_) | command::Command::Join(_)
    );
    let mut outcome = runtime.block_on(dispatch::run(args));
    // A member's output is only a log, so a disk that was once full does not make its stop fail.
    if !is_member {
        outcome = outcome.and_then(|()| terminal::check_stdout());
    }
    let code = match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    };
    // Do not let a guest or client that still occupies a thread keep the process alive.
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    code
}

/// Returns the parser of the command line. Tests give it the commands that messages advise.
pub fn parser() -> clap::Command {
    help::command()
}

fn parse() -> Result<command::Args, clap::Error> {
    let matches = help::command().try_get_matches().map_err(correct_tip)?;
    let mut args = command::Args::from_arg_matches(&matches)?;
    if let command::Command::Up(member_options::Up { machine, .. })
    | command::Command::Join(command::up::join::Join { machine, .. }) = &mut args.command
        && let Some((_, matches)) = matches.subcommand()
    {
        machine.options = member_options::MemberOptions::given(matches)?;
    }
    Ok(args)
}

/// Replaces clap's tip to put `--` before an unknown option, in the commands whose arguments are
/// names. No name begins with a dash.
fn correct_tip(mut error: clap::Error) -> clap::Error {
    if error.kind() != ErrorKind::UnknownArgument {
        return error;
    }
    let matches = help::command().ignore_errors(true).try_get_matches();
    let tips = match matches.unwrap_or_default().subcommand_name() {
        Some(name @ ("logs" | "delete")) => {
            vec![format!("`kubectl {name}` has more options, and works too").into()]
        }
        Some("why" | "join" | "image" | "members" | "token" | "user" | "volume") => Vec::new(),
        _ => return error,
    };
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    error
}

/// Raises the open-file limit to the hard limit. Client connections and guests' files share it, and
/// the soft limit only suits programs that use `select`.
#[cfg(unix)]
fn raise_open_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        limit.current = limit.maximum;
        // macOS has no hard limit by default, and may reject a soft limit above `OPEN_MAX`. See its
        // `setrlimit(2)`.
        if cfg!(target_os = "macos") && setrlimit(Resource::Nofile, limit).is_err() {
            limit.current = getrlimit(Resource::Nofile).current.max(Some(10_240));
        }
        if let Err(error) = setrlimit(Resource::Nofile, limit) {
            tracing::warn!(%error, "cannot raise the open file limit");
        }
    }
}

#[cfg(not(unix))]
fn raise_open_file_limit() {}

/// Prints the failure and its causes.
fn fail(error: &anyhow::Error) -> ExitCode {
    let message = failure::describe(error);
    background::report::send(background::report::Outcome::Failed { message });
    terminal::error(&failure::indented(error));
    ExitCode::from(failure::exit_code(error))
}
