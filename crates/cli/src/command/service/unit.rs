//! The command and environment of a service, independent of the service manager.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{PathBuf, absolute};

use anyhow::{Context as _, Result, anyhow, bail};
use clap::{Args as _, FromArgMatches as _};
use serde::{Deserialize, Serialize};

use super::Manager;
#[cfg(target_os = "linux")]
use super::account::Account;
use crate::args::Backups;
use crate::backup_schedule;
use crate::member_options::{self, Up};
use crate::{connection, kubeconfig};

/// The environment variables that a service inherits. They affect logging and where a member finds
/// its keys, Docker Engine and registry credentials.
const VARIABLES: [&str; 5] = [
    "XDG_CONFIG_HOME",
    "DOCKER_CONTEXT",
    "DOCKER_HOST",
    "DOCKER_CONFIG",
    "RUST_LOG",
];

const KUBECONFIG: &str = "KUBECONFIG";
const REQUIRE_DATA: &str = "--require-data";

/// A command line and its environment. The field names match launchd's keys.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Launch {
    pub(super) program_arguments: Vec<String>,
    #[serde(default)]
    pub(super) environment_variables: BTreeMap<String, String>,
    /// The user that a system unit runs as, unless that is root.
    #[serde(skip)]
    pub(super) user: Option<String>,
}

/// A service file in its manager's format.
#[derive(Debug)]
pub(super) struct Unit {
    pub(super) text: String,
    pub(super) data_dir: PathBuf,
    /// See [`Launch::user`].
    #[cfg_attr(windows, expect(dead_code, reason = "it is always `None` there"))]
    pub(super) user: Option<String>,
}

/// Whose member a unit runs.
struct Owner {
    /// See [`Launch::user`].
    user: Option<String>,
    data_dir: PathBuf,
    /// The default kubeconfig, if it is not that of this command.
    kubeconfig: Option<PathBuf>,
}

impl Owner {
    /// An installed unit keeps its user, and its data unless `data_dir` names other data.
    #[cfg_attr(
        not(target_os = "linux"),
        expect(
            unused_variables,
            reason = "only systemd runs a member as another user"
        )
    )]
    fn choose(manager: Manager, data_dir: Option<PathBuf>, installed: &str) -> Result<Self> {
        let launch = Manager::parse(installed);
        let kept = launch.as_ref().map(Launch::data_dir);
        let kept = kept.filter(|path| path.is_absolute());
        let data_dir = data_dir.map(absolute).transpose()?.or(kept);
        #[cfg(target_os = "linux")]
        {
            let account = match launch.and_then(|launch| launch.user) {
                _ if manager == Manager::User => None,
                Some(name) => Some(Account::named(&name)?),
                None if installed.is_empty() => Account::choose(data_dir.as_deref())?,
                None => None,
            };
            if let Some(account) = account {
                return Ok(Self {
                    data_dir: data_dir.unwrap_or_else(|| account.data_dir()),
                    kubeconfig: Some(account.kubeconfig()),
                    user: Some(account.0.name),
                });
            }
        }
        Ok(Self {
            user: None,
            data_dir: absolute(data_dir.map_or_else(connection::default_data_dir, Ok)?)?,
            kubeconfig: None,
        })
    }
}

impl Launch {
    /// Returns the value of the `--data-dir` argument.
    pub(super) fn data_dir(&self) -> PathBuf {
        self.program_arguments
            .iter()
            .find_map(|word| word.strip_prefix("--data-dir="))
            .unwrap_or_default()
            .into()
    }
}

impl Unit {
    /// Builds the unit for these `up` options. All paths are made absolute, because the service
    /// starts in a different working directory.
    ///
    /// If `options` is empty, keeps the options and environment of the `installed` unit, whose text
    /// may be empty.
    pub(super) fn new(manager: Manager, options: &[String], installed: &str) -> Result<Self> {
        let previous = options.is_empty() && !installed.is_empty();
        let damaged = "the installed service is damaged; pass its options again";
        let previous = previous
            .then(|| Manager::parse(installed).context(damaged))
            .transpose()?;
        // Skip the first two arguments, which are the binary and `up`.
        let options = previous
            .as_ref()
            .and_then(|previous| previous.program_arguments.get(2..))
            .unwrap_or(options);
        let mut command = Up::augment_args(clap::Command::new("up")).no_binary_name(true);
        let matches = command.try_get_matches_from_mut(options).map_err(|error| {
            let text = error.to_string();
            anyhow!(
                "{}; `coracle up --help` lists the options",
                text.lines()
                    .next()
                    .unwrap_or_default()
                    .trim_start_matches("error: ")
            )
        })?;
        let up = Up::from_arg_matches(&matches)?;
        if up.memory || up.machine.background.detach || !up.manifests.is_empty() {
            bail!(
                "a service takes no --memory, -d or -f: it keeps its state, and `coracle up -f` applies manifests to it once"
            );
        }
        let Owner {
            user,
            data_dir,
            kubeconfig,
        } = Owner::choose(manager, up.selector.data_dir, installed)?;
        // The service itself must start even without its backup disk, so only this check can refuse.
        backup_schedule::check(&up.backups, Some(&data_dir))?;
        if !installed.contains(&format!("--{}=", Backups::DIRECTORY_OPTION)) {
            backup_schedule::check_new(&up.backups)?;
        }
        let mut words = vec![
            word(std::env::current_exe()?.as_os_str())?,
            "up".into(),
            "--unattended".into(),
        ];
        let option = |name: &str, value: &OsStr| anyhow::Ok(format!("--{name}={}", word(value)?));
        words.push(option("data-dir", data_dir.as_os_str())?);
        let mut environment_variables = match &previous {
            Some(previous) => previous.environment_variables.clone(),
            None => own_variables()?,
        };
        if !environment_variables.contains_key(KUBECONFIG) {
            let default = kubeconfig.filter(|_| std::env::var_os(KUBECONFIG).is_none());
            let files = kubeconfig::Files::select(up.selector.kubeconfig.or(default).as_deref())?;
            let paths = files.paths().iter().map(absolute);
            match paths.collect::<Result<Vec<_>, _>>()?.as_slice() {
                [only] => words.push(option("kubeconfig", only.as_os_str())?),
                // The option takes only one file.
                several => {
                    let list = word(&std::env::join_paths(several)?)?;
                    environment_variables.insert(KUBECONFIG.into(), list);
                }
            }
        }
        // The unit is the only record that does not go missing with the disk of the data and keys.
        let was_required = Manager::parse(installed).is_some_and(|launch| {
            let has_option = launch
                .program_arguments
                .iter()
                .any(|word| word == REQUIRE_DATA);
            has_option && launch.data_dir() == data_dir
        });
        if up.machine.background.require_data
            || was_required
            || data_dir.join(coracle_disk::MARK).exists()
        {
            words.push(REQUIRE_DATA.into());
        }
        // Copy only the options that the user passed, so that defaults are not frozen into the
        // unit.
        for argument in command.get_arguments() {
            if matches!(
                argument.get_long(),
                Some("data-dir" | "kubeconfig" | "unattended" | "require-data")
            ) {
                continue;
            }
            for given in member_options::words_of(argument, &matches)? {
                words.push(word(given.as_ref())?);
            }
        }
        Ok(Self {
            text: manager.text(&Launch {
                program_arguments: words,
                environment_variables,
                user: user.clone(),
            })?,
            data_dir,
            user,
        })
    }
}

fn own_variables() -> Result<BTreeMap<String, String>> {
    VARIABLES
        .iter()
        .filter_map(|name| Some((name, std::env::var_os(name)?)))
        .map(|(name, value)| Ok(((*name).to_owned(), word(&value)?)))
        .collect()
}

fn word(value: &OsStr) -> Result<String> {
    let text = value
        .to_str()
        .filter(|text| !text.contains(char::is_control));
    text.map(str::to_owned)
        .with_context(|| format!("a unit cannot contain the value {}", value.display()))
}
