//! `coracle service`: a systemd unit that starts this machine's member at boot.

mod unit;

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_disk::NewFile;

use crate::args::Service;
use crate::connection::{self, Connection};
use crate::terminal::{note, say};
use unit::Unit;

const NAME: &str = "coracle.service";
/// How often, and how far apart, a new service is looked at.
const LOOKS: u32 = 240;
const INTERVAL: Duration = Duration::from_millis(250);

/// The systemd of the system, for root, or that of the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Manager {
    System,
    User,
}

pub(crate) async fn run(service: Service) -> Result<()> {
    let manager = Manager::own();
    let path = manager.path()?;
    // A new unit takes its options from the installed one, so an unreadable file must not pass for none.
    let installed = match fs::read_to_string(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound && matches!(service, Service::Install { .. }) => {
            return Err(error).with_context(|| format!("cannot read {}; repair or delete it", path.display()));
        }
        read => read.unwrap_or_default(),
    };
    match service {
        Service::Install { print: true, options } => say(Unit::new(manager, &options, &installed)?.text.trim_end()),
        Service::Install { options, .. } => install(manager, &path, &Unit::new(manager, &options, &installed)?).await?,
        Service::Uninstall if path.exists() => {
            manager.ask(&["disable", "--now", NAME])?;
            fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
            manager.ask(&["daemon-reload"])?;
            say("The service is stopped and removed. The cluster's data stays.");
        }
        Service::Uninstall if Manager::System.path()?.exists() => {
            bail!("the service belongs to the system; run the command with sudo")
        }
        Service::Uninstall => say("No service is installed."),
        Service::Status => status(if path.exists() { manager } else { Manager::System })?,
    }
    Ok(())
}

async fn install(manager: Manager, path: &Path, unit: &Unit) -> Result<()> {
    let own = manager.property("MainPID").context("systemd cannot be used (`coracle up -d` needs none)")?;
    if answering(&unit.data_dir).await.is_some_and(|process| process != own) {
        bail!(
            "the cluster runs outside the service; stop it first: coracle down --data-dir {}",
            unit.data_dir.display()
        );
    }
    write_unit(path, &unit.text).with_context(|| format!("cannot write {}", path.display()))?;
    manager.ask(&["daemon-reload"])?;
    manager.ask(&["enable", NAME])?;
    // Without lingering a user's services run only during a login.
    if manager == Manager::User && output("loginctl", &["--no-ask-password", "enable-linger"]).is_err() {
        note("The service runs only while you are logged in. To start it at boot: sudo loginctl enable-linger $USER");
    }
    #[cfg(unix)]
    if manager == Manager::System && std::os::unix::fs::MetadataExt::uid(&fs::metadata(std::env::current_exe()?)?) != 0
    {
        note(
            "Root runs a program that another user can replace. Copy it to /usr/local/bin and install the service from there.",
        );
    }
    manager.ask(&["restart", NAME])?;
    for _ in 0..LOOKS {
        if answering(&unit.data_dir).await.is_some() {
            return status(manager);
        }
        if manager.property("SubState")? != "running" {
            break;
        }
        tokio::time::sleep(INTERVAL).await;
    }
    bail!("the service is installed, but the cluster does not answer; `{}` says why", manager.journal())
}

/// Writes a unit durably. Every user may read it, as `systemctl cat` and `service status` expect.
fn write_unit(path: &Path, text: &str) -> std::io::Result<()> {
    let mut new = NewFile::begin(path)?;
    #[cfg(unix)]
    new.file().set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
    new.file().write_all(text.as_bytes())?;
    new.finish()
}

/// The id of the process that serves a data directory.
async fn answering(data_dir: &Path) -> Option<String> {
    let (server, entry) = (crate::server_file::read(data_dir)?, connection::entry_of(data_dir).ok()??);
    Connection::to(&entry).ok()?.is_alive().await.then(|| server.pid.to_string())
}

fn status(manager: Manager) -> Result<()> {
    let path = manager.path()?;
    let Ok(text) = fs::read_to_string(&path) else {
        bail!("no service is installed; `coracle service install` installs one")
    };
    let state = manager.property("SubState")?;
    say(&format!("State:    {state}, {}", manager.property("UnitFileState")?));
    say(&format!("Unit:     {}", path.display()));
    say(&format!("Command:  {}", unit::command_of(&text).unwrap_or_default()));
    say(&format!("Log:      {}", manager.journal()));
    if state != "running" {
        bail!("the service does not run; `coracle service install` starts it with the same options");
    }
    Ok(())
}

impl Manager {
    fn own() -> Self {
        #[cfg(unix)]
        if rustix::process::geteuid().is_root() {
            return Self::System;
        }
        Self::User
    }

    fn path(self) -> Result<PathBuf> {
        Ok(match self {
            Self::System => Path::new("/etc/systemd/system").join(NAME),
            Self::User => {
                dirs::config_dir().context("this user has no configuration directory")?.join("systemd/user").join(NAME)
            }
        })
    }

    fn journal(self) -> &'static str {
        if self == Self::User { "journalctl --user -u coracle" } else { "journalctl -u coracle" }
    }

    fn ask(self, arguments: &[&str]) -> Result<String> {
        output("systemctl", &[&[if self == Self::User { "--user" } else { "--system" }], arguments].concat())
    }

    fn property(self, name: &str) -> Result<String> {
        self.ask(&["show", "--value", "--property", name, NAME])
    }
}

fn output(program: &str, arguments: &[&str]) -> Result<String> {
    let output = Command::new(program).args(arguments).output().with_context(|| format!("cannot run {program}"))?;
    if !output.status.success() {
        bail!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
