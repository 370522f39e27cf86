//! The user unit of the user behind `sudo`, which a system unit replaces.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use super::account::Account;
use super::systemd::NAME;
use super::unit::Launch;
use super::{Manager, output_of, remove_unit};
use crate::terminal::note;

#[derive(Debug)]
pub(super) struct UserUnit {
    account: Account,
    path: PathBuf,
    launch: Launch,
}

impl UserUnit {
    pub(super) fn of_caller() -> Result<Option<Self>> {
        let Some(account) = Account::of_caller()? else {
            return Ok(None);
        };
        let path = account.config_dir().join("systemd/user").join(NAME);
        if !path.exists() {
            return Ok(None);
        }
        let damaged = || format!("cannot read {}; repair or delete it", path.display());
        let text = fs::read_to_string(&path).with_context(damaged)?;
        let launch = Launch {
            user: Some(account.0.name.clone()),
            ..Manager::parse(&text).with_context(damaged)?
        };
        Ok(Some(Self {
            account,
            path,
            launch,
        }))
    }

    /// Returns the system unit with the same user, options and environment.
    pub(super) fn as_system_unit(&self) -> Result<String> {
        Manager::System.text(&self.launch)
    }

    /// Stops and removes the unit, if it serves this data directory.
    pub(super) fn make_way_for(&self, data_dir: &Path) -> Result<()> {
        if self.launch.data_dir() != data_dir {
            return Ok(());
        }
        let user = &self.account.0;
        let runtime_dir = Path::new("/run/user").join(user.uid.to_string());
        // Without a login and without lingering, the user has no running systemd.
        if runtime_dir.join("systemd").exists() {
            let mut disable = Command::new("systemctl");
            disable.args(["--user", "disable", "--now", NAME]);
            disable.uid(user.uid.as_raw()).gid(user.gid.as_raw());
            disable.env("HOME", &user.dir);
            disable.env("XDG_RUNTIME_DIR", runtime_dir);
            output_of(&mut disable).context("cannot stop your own service")?;
        }
        // The link is already gone if systemd has disabled the unit.
        let _ = fs::remove_file(self.path.with_file_name("default.target.wants").join(NAME));
        remove_unit(&self.path)?;
        let drop_ins = self.path.with_added_extension("d");
        if drop_ins.exists() {
            note(&format!(
                "The settings in {} no longer apply. Copy those that you need to /etc/systemd/system/{NAME}.d.",
                drop_ins.display()
            ));
        }
        Ok(())
    }
}
