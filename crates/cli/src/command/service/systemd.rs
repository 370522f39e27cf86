//! The service on Linux. See systemd.service(5) and systemd.syntax(7).

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_api::workload::shutdown::STOP_TIME_MAX;

use super::account::Account;
use super::unit::Launch;
use super::{output, remove_unit};
use crate::failure::advised;
use crate::terminal::note;

pub(super) const NAME: &str = "coracle.service";

/// The systemd instance: the system's for root, and the user's own otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Manager {
    System,
    User,
}

impl Manager {
    pub(super) fn own() -> Self {
        if rustix::process::geteuid().is_root() {
            Self::System
        } else {
            Self::User
        }
    }

    pub(super) fn path(self) -> Result<PathBuf> {
        Ok(match self {
            Self::System => Path::new("/etc/systemd/system").join(NAME),
            Self::User => dirs::config_dir()
                .context("this user has no configuration directory")?
                .join("systemd/user")
                .join(NAME),
        })
    }

    pub(super) fn text(self, launch: &Launch) -> Result<String> {
        let (program, arguments) = launch
            .program_arguments
            .split_first()
            .context("the service has no program")?;
        // systemd does not expand variables in the executable's path, so only arguments need `$`
        // escaped.
        let mut words = vec![quoted(program)];
        words.extend(arguments.iter().map(|word| quoted(word).replace('$', "$$")));
        let variables = launch
            .environment_variables
            .iter()
            .map(|(name, value)| quoted(&format!("{name}={value}")));
        Ok(text(
            self,
            &words.join(" "),
            &variables.collect::<Vec<_>>().join(" "),
            &mounts(launch)?,
            launch.user.as_deref(),
        ))
    }

    pub(super) fn parse(unit: &str) -> Option<Launch> {
        let words = |key: &str| {
            let values: Vec<&str> = unit
                .lines()
                .filter_map(|line| line.strip_prefix(key))
                .collect();
            shlex::split(&values.join(" ").replace("%%", "%"))
        };
        let variable = |word: &String| {
            word.split_once('=')
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
        };
        Some(Launch {
            program_arguments: words("ExecStart=")?
                .iter()
                .map(|word| word.replace("$$", "$"))
                .collect(),
            environment_variables: words("Environment=")?.iter().filter_map(variable).collect(),
            user: words("User=")?.pop().filter(|name| name != "root"),
        })
    }

    pub(super) fn process(self) -> Result<String> {
        self.property("MainPID")
            .context("systemd cannot be used")
            .map_err(|error| advised(error, "`coracle up -d` works without it"))
    }

    pub(super) fn is_running(self) -> Result<bool> {
        Ok(self.property("SubState")? == "running")
    }

    pub(super) fn state(self) -> Result<String> {
        Ok(format!(
            "{}, {}",
            self.property("SubState")?,
            self.property("UnitFileState")?
        ))
    }

    pub(super) fn log(self, _data_dir: &Path) -> String {
        (if self == Self::User {
            "journalctl --user -u coracle"
        } else {
            "journalctl -u coracle"
        })
        .into()
    }

    pub(super) fn restart(self, _data_dir: &Path) -> Result<()> {
        self.systemctl(&["daemon-reload"])?;
        self.systemctl(&["enable", NAME])?;
        // Without lingering, a user's services only run while the user is logged in.
        if self == Manager::User
            && output("loginctl", &["--no-ask-password", "enable-linger"]).is_err()
        {
            note(
                "The service runs only while you are logged in. To start it at boot: sudo loginctl enable-linger $USER",
            );
        }
        self.systemctl(&["restart", NAME]).map(drop)
    }

    /// A user unit cannot be ordered against Docker Engine, and has the groups of the user's first
    /// login since the boot.
    pub(super) fn advise_system_unit(self) {
        let socket = crate::docker::context::socket();
        let is_system_wide = |socket: PathBuf| socket.exists() && !socket.starts_with("/run/user");
        if self == Self::User && socket.is_ok_and(is_system_wide) {
            note(
                "At a power-off, this service stops at the same time as Docker Engine, and gets at most two minutes. For containers with data, replace it with one that still runs as you: sudo coracle service install",
            );
        }
    }

    pub(super) fn uninstall(self) -> Result<()> {
        self.systemctl(&["disable", "--now", NAME])?;
        remove_unit(&self.path()?)?;
        self.systemctl(&["daemon-reload"]).map(drop)
    }

    fn systemctl(self, arguments: &[&str]) -> Result<String> {
        output(
            "systemctl",
            &[
                &[if self == Self::User {
                    "--user"
                } else {
                    "--system"
                }],
                arguments,
            ]
            .concat(),
        )
    }

    fn property(self, name: &str) -> Result<String> {
        self.systemctl(&["show", "--value", "--property", name, NAME])
    }
}

/// Lists the paths whose disks must be mounted before the member starts, and until it has stopped.
fn mounts(launch: &Launch) -> Result<String> {
    let default_key_dir = match &launch.user {
        Some(name) => Some(Account::named(name)?.config_dir().join("coracle/keys")),
        None => crate::connection::key_dir(),
    };
    let data_dir = launch.data_dir();
    let key_file = coracle_disk::shared_key_file(&data_dir).ok().flatten();
    let key_dir = key_file.and_then(|file| Some(file.parent()?.to_owned()));
    let paths = [Some(data_dir), key_dir.or(default_key_dir)];
    let mut words = Vec::new();
    for path in paths.into_iter().flatten() {
        // systemd follows no symbolic links here.
        let target = path.ancestors().find_map(|above| {
            let target = above.canonicalize().ok()?;
            (target != above).then_some(target)
        });
        let texts = [Some(&path), target.as_ref()]
            .into_iter()
            .flatten()
            .filter_map(|path| path.to_str());
        words.extend(
            texts
                .filter(|text| !text.contains(char::is_control))
                .map(quoted),
        );
    }
    Ok(words.join(" "))
}

/// Returns the settings that name a system unit's user. `User` also sets HOME, and looks up the
/// user's groups at each start.
fn user_settings(user: Option<&str>) -> String {
    let Some(user) = user else {
        return "User=root\n".into();
    };
    format!(
        "User={user}
# For the shared address, the routes to Services, and ports below 1024.
AmbientCapabilities=CAP_NET_ADMIN CAP_NET_RAW CAP_NET_BIND_SERVICE
# For the mounts of replicated claims, and the Secrets of containers, which outlive a failed member.
RuntimeDirectory=coracle-service
RuntimeDirectoryMode=0700
RuntimeDirectoryPreserve=yes
"
    )
}

fn text(
    manager: Manager,
    command: &str,
    variables: &str,
    mounts: &str,
    user: Option<&str>,
) -> String {
    // `After` also orders shutdown, so the member exits while the network and Docker Engine are
    // still up.
    let (order, user, target) = match manager {
        Manager::System => (
            "Wants=network-online.target\nAfter=network-online.target docker.service\n",
            user_settings(user),
            "multi-user",
        ),
        Manager::User => ("", String::new(), "default"),
    };
    let stop_seconds = STOP_TIME_MAX.as_secs();
    format!(
        "# Written by `coracle service install`. Put your own settings into a drop-in: systemctl edit coracle
[Unit]
Description=Coracle, a member of a Kubernetes cluster
StartLimitIntervalSec=0
RequiresMountsFor={mounts}
{order}
[Service]
Type=exec
ExecStart={command}
Environment={variables}
{user}Restart=on-failure
RestartSec=5
KillMode=mixed
# The kernel kills a compiler that runs out of memory, which must not stop the member.
OOMPolicy=continue
TimeoutStopSec={stop_seconds}

[Install]
WantedBy={target}.target
"
    )
}

/// Quotes one word for a unit file.
fn quoted(text: &str) -> String {
    if text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_./:=,".contains(c))
    {
        return text.to_owned();
    }
    format!(
        "\"{}\"",
        text.replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('%', "%%")
    )
}

#[cfg(test)]
mod tests {
    use std::path::absolute;

    use super::super::Unit;
    use super::*;

    fn unit(options: &[&str]) -> Result<String> {
        Ok(Unit::new(
            Manager::User,
            &options.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "",
        )?
        .text)
    }

    #[test]
    fn a_unit_has_its_options_with_absolute_paths_and_gives_them_back() {
        let text = unit(&[
            "--data-dir",
            "/a \"b\" 5% $c",
            "--lan",
            "--listen",
            "7443",
            "--registries",
            "r.yaml",
        ])
        .unwrap();
        let registries = format!("--registries={}", absolute("r.yaml").unwrap().display());
        for part in [
            r#" "--data-dir=/a \"b\" 5%% $$c" "#,
            r#"RequiresMountsFor="/a \"b\" 5%% $c""#,
            " --listen=7443 --lan ",
            &registries,
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert_eq!(Unit::new(Manager::User, &[], &text).unwrap().text, text);
    }

    #[test]
    fn options_that_would_fail_or_undo_changes_at_each_boot_are_refused() {
        for options in [
            &["--lisen", "1"][..],
            &["--memory"],
            &["-f", "a.yaml"],
            &["--name", "a\nExecStop=b"],
        ] {
            assert!(unit(options).is_err(), "{options:?}");
        }
    }

    #[test]
    fn an_installed_unit_keeps_its_options_and_environment_until_new_options_come() {
        let mut launch = Manager::parse(&unit(&["--listen", "7443"]).unwrap()).unwrap();
        launch
            .environment_variables
            .insert("DOCKER_CONFIG".into(), "/kept 5% $$".into());
        let installed = Manager::User.text(&launch).unwrap();
        assert!(
            installed.contains(r#""DOCKER_CONFIG=/kept 5%% $$""#),
            "{installed}"
        );
        assert_eq!(
            Unit::new(Manager::User, &[], &installed).unwrap().text,
            installed
        );
        assert_eq!(
            Unit::new(Manager::User, &["--lan".into()], &installed)
                .unwrap()
                .text,
            unit(&["--lan"]).unwrap()
        );
    }
}
