//! The service on macOS. See launchd.plist(5) and launchctl(1).

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_api::workload::shutdown::STOP_TIME_MAX;
use serde_json::json;

use super::unit::Launch;
use super::{START_WAIT, output, remove_unit, until};
use crate::background;

const LABEL: &str = "dev.coracle.member";

/// Root gets a daemon, which starts at boot. Another user gets an agent, which starts at login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Manager {
    System,
    User,
}

#[expect(
    clippy::unused_self,
    clippy::unnecessary_wraps,
    reason = "all managers have the same methods"
)]
impl Manager {
    pub(super) fn own() -> Self {
        if rustix::process::geteuid().is_root() {
            Self::System
        } else {
            Self::User
        }
    }

    pub(super) fn path(self) -> Result<PathBuf> {
        let directory = match self {
            Self::System => PathBuf::from("/Library/LaunchDaemons"),
            Self::User => dirs::home_dir()
                .context("this user has no home directory")?
                .join("Library/LaunchAgents"),
        };
        Ok(directory.join(format!("{LABEL}.plist")))
    }

    pub(super) fn text(self, launch: &Launch) -> Result<String> {
        let log = self.log(&launch.data_dir());
        let job = json!({
            "Label": LABEL,
            "ProgramArguments": launch.program_arguments,
            "EnvironmentVariables": launch.environment_variables,
            "RunAtLoad": true,
            "KeepAlive": {"SuccessfulExit": false},
            "ExitTimeOut": STOP_TIME_MAX.as_secs(),
            // launchd throttles CPU and disk I/O for other process types, which would delay
            // heartbeats.
            "ProcessType": "Interactive",
            "StandardOutPath": log,
            "StandardErrorPath": log,
        });
        let mut text = Vec::new();
        plist::to_writer_xml(&mut text, &job)?;
        Ok(String::from_utf8(text)?)
    }

    pub(super) fn parse(unit: &str) -> Option<Launch> {
        plist::from_bytes(unit.as_bytes()).ok()
    }

    pub(super) fn process(self) -> Result<String> {
        Ok(self.property("pid").unwrap_or_default())
    }

    pub(super) fn is_running(self) -> Result<bool> {
        Ok(self.property("state").as_deref() == Some("running"))
    }

    pub(super) fn state(self) -> Result<String> {
        Ok(self
            .property("state")
            .unwrap_or_else(|| "not loaded".into()))
    }

    pub(super) fn log(self, data_dir: &Path) -> String {
        background::output_path(data_dir)
            .unwrap_or_default()
            .display()
            .to_string()
    }

    pub(super) fn restart(self, data_dir: &Path) -> Result<()> {
        // Create the log first, because launchd would make it world-readable.
        background::open(&background::output_path(data_dir)?)
            .context("cannot create the service's log")?;
        self.unload()?;
        output("launchctl", &["enable", &self.target()])?;
        output(
            "launchctl",
            &["bootstrap", &self.domain(), &self.path()?.to_string_lossy()],
        )?;
        let has_exited = || {
            self.property("last exit code")
                .is_some_and(|code| code.starts_with(char::is_numeric))
        };
        until("start", START_WAIT, || {
            Ok(self.is_running()? || has_exited())
        })
    }

    pub(super) fn uninstall(self) -> Result<()> {
        self.unload()?;
        remove_unit(&self.path()?)
    }

    fn unload(self) -> Result<()> {
        // The command also fails for a job that is not loaded or is still stopping, so rely on the
        // job's state instead.
        let bootout = output("launchctl", &["bootout", &self.target()]);
        until("stop", STOP_TIME_MAX, || {
            Ok(self.property("state").is_none())
        })
        .map_err(|late| bootout.err().unwrap_or(late))
    }

    fn domain(self) -> String {
        if self == Self::System {
            "system".into()
        } else {
            format!("gui/{}", rustix::process::geteuid().as_raw())
        }
    }

    fn target(self) -> String {
        format!("{}/{LABEL}", self.domain())
    }

    fn property(self, name: &str) -> Option<String> {
        let text = output("launchctl", &["print", &self.target()]).ok()?;
        text.lines()
            .find_map(|line| line.trim().strip_prefix(name)?.strip_prefix(" = "))
            .map(str::to_owned)
    }
}
