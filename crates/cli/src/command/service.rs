//! `coracle service`: starts this machine's member automatically at boot or login.
//!
//! Each platform has a `Manager` with the same methods, which write and parse the unit and start
//! and remove the service. `process` returns the member's PID, and `state` describes the service in
//! the words of the platform.

#[cfg(target_os = "linux")]
mod account;
#[cfg(target_os = "macos")]
mod launchd;
#[cfg(target_os = "linux")]
mod systemd;
mod unit;
#[cfg(target_os = "linux")]
mod user_unit;
#[cfg(windows)]
mod windows;

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Subcommand;
use coracle_disk::NewFile;

use crate::connection::{self, Connection};
use crate::terminal::print_line;
#[cfg(target_os = "macos")]
use launchd::Manager;
#[cfg(target_os = "linux")]
use systemd::Manager;
use unit::Unit;
#[cfg(windows)]
use windows::Manager;

/// How many times a new service is polled.
const POLLS_MAX: u32 = 240;
const INTERVAL: Duration = Duration::from_millis(250);
/// How long the service manager may take to start the process.
#[cfg(not(target_os = "linux"))]
const START_WAIT: Duration = Duration::from_mins(2);

#[cfg(unix)]
const BELONGS_TO_SYSTEM: &str = "the service belongs to the system; run the command with sudo";

#[derive(Debug, Subcommand)]
pub(crate) enum Service {
    /// Install and start a service that runs under systemd or launchd, or at login on Windows. It
    /// is system-wide when run with sudo, and per-user otherwise
    Install {
        /// Print the unit instead of installing it
        #[arg(long)]
        print: bool,
        /// Options for `coracle up`. If none are given, an installed unit keeps its current options
        #[arg(
            value_name = "UP OPTIONS",
            trailing_var_arg = true,
            allow_hyphen_values = true
        )]
        options: Vec<String>,
    },
    /// Stop the service and remove its unit, but keep the cluster's data
    Uninstall,
    /// Show whether the service is running, and with which options
    Status,
    /// Run the installed member, and restart it after a failure
    #[cfg(windows)]
    #[command(hide = true)]
    Supervise,
}

pub(crate) async fn run(service: Service) -> Result<()> {
    let manager = Manager::own();
    let path = manager.path()?;
    // A new unit inherits the installed unit's options, so an unreadable file must not be treated
    // as missing.
    let installed = match fs::read_to_string(&path) {
        Err(error)
            if error.kind() != std::io::ErrorKind::NotFound
                && matches!(service, Service::Install { .. }) =>
        {
            bail!(
                "cannot read {}: {error}; repair or delete it",
                path.display()
            );
        }
        read => read.unwrap_or_default(),
    };
    #[cfg(target_os = "linux")]
    let replaced = match service {
        Service::Install { .. } if installed.is_empty() => user_unit::UserUnit::of_caller()?,
        _ => None,
    };
    #[cfg(target_os = "linux")]
    let installed = replaced
        .as_ref()
        .map_or(Ok(installed), user_unit::UserUnit::as_system_unit)?;
    match service {
        Service::Install {
            print: true,
            options,
        } => print_line(Unit::new(manager, &options, &installed)?.text.trim_end()),
        Service::Install { options, .. } => {
            let first = Unit::new(manager, &options, &installed)?;
            #[cfg(unix)]
            check_no_system_unit(manager, &first)?;
            #[cfg(target_os = "linux")]
            if let Some(replaced) = replaced {
                replaced.make_way_for(&first.data_dir)?;
            }
            install(manager, &path, &first).await?;
            // If that start has created the cluster, the unit must require its data from now on.
            let lasting = Unit::new(manager, &options, &installed)?;
            if lasting.text != first.text {
                install(manager, &path, &lasting).await?;
            }
            status(manager)?;
            #[cfg(target_os = "linux")]
            manager.advise_system_unit();
        }
        Service::Uninstall if path.exists() => {
            manager.uninstall()?;
            print_line("The service is stopped and removed. The cluster's data was kept.");
        }
        #[cfg(unix)]
        Service::Uninstall if Manager::System.path()?.exists() => {
            bail!(BELONGS_TO_SYSTEM)
        }
        Service::Uninstall => print_line("No service is installed."),
        #[cfg(unix)]
        Service::Status if !path.exists() => status(Manager::System)?,
        Service::Status => status(manager)?,
        #[cfg(windows)]
        Service::Supervise => manager.supervise().await?,
    }
    Ok(())
}

/// Refuses a user's own unit for data that the system's already serves.
#[cfg(unix)]
fn check_no_system_unit(manager: Manager, unit: &Unit) -> Result<()> {
    let text = fs::read_to_string(Manager::System.path()?).unwrap_or_default();
    let is_served = Manager::parse(&text).is_some_and(|launch| launch.data_dir() == unit.data_dir);
    if is_served && manager != Manager::System {
        bail!(BELONGS_TO_SYSTEM);
    }
    Ok(())
}

async fn install(manager: Manager, path: &Path, unit: &Unit) -> Result<()> {
    let own = manager.process()?;
    if serving_pid(&unit.data_dir)
        .await
        .is_some_and(|process| process != own)
    {
        bail!(
            "the cluster is running outside the service; stop it first: coracle down --data-dir {}",
            coracle::cli::shell_word(&unit.data_dir)
        );
    }
    write_unit(path, &unit.text).with_context(|| format!("cannot write {}", path.display()))?;
    #[cfg(unix)]
    if manager == Manager::System
        && unit.user.is_none()
        && std::os::unix::fs::MetadataExt::uid(&fs::metadata(std::env::current_exe()?)?) != 0
    {
        crate::terminal::note(
            "The service runs as root, but another user can replace its binary. Copy it to /usr/local/bin and install the service from there.",
        );
    }
    manager.restart(&unit.data_dir)?;
    for _ in 0..POLLS_MAX {
        if serving_pid(&unit.data_dir).await.is_some() {
            return Ok(());
        }
        if !manager.is_running()? {
            break;
        }
        tokio::time::sleep(INTERVAL).await;
    }
    bail!(
        "the service is installed, but the cluster is not responding; see `{}`",
        manager.log(&unit.data_dir)
    )
}

/// Writes a unit durably. It is world-readable, as `systemctl cat` and `service status` expect.
fn write_unit(path: &Path, text: &str) -> std::io::Result<()> {
    let mut new = NewFile::begin(path)?;
    #[cfg(unix)]
    new.file()
        .set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
    new.file().write_all(text.as_bytes())?;
    new.finish()
}

/// Returns the PID of the process that serves a data directory.
async fn serving_pid(data_dir: &Path) -> Option<String> {
    let server = crate::server_file::read(data_dir)?;
    let entry = connection::entry_of(data_dir).ok()??;
    Connection::to(&entry)
        .ok()?
        .is_alive()
        .await
        .then(|| server.pid.to_string())
}

fn status(manager: Manager) -> Result<()> {
    let path = manager.path()?;
    let Ok(text) = fs::read_to_string(&path) else {
        bail!("no service is installed; `coracle service install` installs one")
    };
    let launch = Manager::parse(&text).with_context(|| format!("{} is damaged", path.display()))?;
    let state = manager.state()?;
    print_line(&format!("State:    {state}"));
    print_line(&format!("Unit:     {}", path.display()));
    if let Some(user) = &launch.user {
        print_line(&format!("User:     {user}"));
    }
    print_line(&format!("Command:  {}", launch.program_arguments.join(" ")));
    print_line(&format!("Log:      {}", manager.log(&launch.data_dir())));
    if !manager.is_running()? {
        bail!(
            "the service is not running; `coracle service install` starts it with the same options"
        );
    }
    Ok(())
}

fn remove_unit(path: &Path) -> Result<()> {
    fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))
}

/// Waits for the service manager to finish a step. Not needed on Linux, where `systemctl` blocks.
#[cfg(not(target_os = "linux"))]
fn until(step: &str, limit: Duration, is_done: impl Fn() -> Result<bool>) -> Result<()> {
    let started = std::time::Instant::now();
    while started.elapsed() < limit {
        if is_done()? {
            return Ok(());
        }
        std::thread::sleep(INTERVAL);
    }
    bail!("the service did not {step}; `coracle service status` shows where its log is")
}

#[cfg(unix)]
fn output(program: &str, arguments: &[&str]) -> Result<String> {
    output_of(std::process::Command::new(program).args(arguments))
}

#[cfg(unix)]
fn output_of(command: &mut std::process::Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    if !output.status.success() {
        bail!(
            "{program}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
