//! The text of the unit. Source of the rules: systemd.service(5) and systemd.syntax(7).

use std::ffi::OsStr;
use std::path::{PathBuf, absolute};

use anyhow::{Context as _, Result, anyhow, bail};
use clap::parser::ValueSource;
use clap::{Args as _, FromArgMatches as _, ValueHint};

use super::Manager;
use crate::args::Up;
use crate::{connection, kubeconfig};

/// The variables that change where a member finds its keys, Docker Engine and registry logins.
const VARIABLES: [&str; 4] = ["XDG_CONFIG_HOME", "DOCKER_HOST", "DOCKER_CONFIG", "RUST_LOG"];

#[derive(Debug)]
pub(super) struct Unit {
    pub(super) text: String,
    pub(super) data_dir: PathBuf,
}

impl Unit {
    /// The unit for these options of `up`. Every path in it is absolute, because systemd starts the program elsewhere.
    ///
    /// Without options it keeps the options and the environment of the `installed` unit, whose text may be empty.
    pub(super) fn new(manager: Manager, options: &[String], installed: &str) -> Result<Self> {
        let kept = options_of(installed).filter(|_| options.is_empty());
        let options = kept.as_deref().unwrap_or(options);
        let mut command = Up::augment_args(clap::Command::new("up")).no_binary_name(true);
        let matches = command.try_get_matches_from_mut(options).map_err(|error| {
            let text = error.to_string();
            anyhow!(
                "{}; `coracle up --help` lists the options",
                text.lines().next().unwrap_or_default().trim_start_matches("error: ")
            )
        })?;
        let up = Up::from_arg_matches(&matches)?;
        if up.memory || up.background.detach || !up.manifests.is_empty() {
            bail!(
                "a service takes no --memory, -d or -f: it keeps its state, and `coracle up -f` applies manifests to it once"
            );
        }
        let data_dir = absolute(up.which.data_dir.map_or_else(connection::default_data_dir, Ok)?)?;
        let kubeconfig = absolute(kubeconfig::path(up.which.kubeconfig.as_deref())?)?;
        // systemd expands no variable in the program's own path.
        let mut words = vec![quoted("", std::env::current_exe()?.as_os_str())?, "up --unattended".into()];
        let option = |name: &str, value: &OsStr| anyhow::Ok(quoted(&format!("--{name}="), value)?.replace('$', "$$"));
        words.extend([option("data-dir", data_dir.as_os_str())?, option("kubeconfig", kubeconfig.as_os_str())?]);
        for argument in command.get_arguments() {
            let (id, name) = (argument.get_id().as_str(), argument.get_long().unwrap_or_default());
            if matches!(name, "data-dir" | "kubeconfig" | "unattended")
                || matches.value_source(id) != Some(ValueSource::CommandLine)
            {
                continue;
            }
            for value in matches.get_raw(id).into_iter().flatten() {
                words.push(match argument.get_value_hint() {
                    _ if !argument.get_action().takes_values() => format!("--{name}"),
                    ValueHint::AnyPath => option(name, absolute(value)?.as_os_str())?,
                    _ => option(name, value)?,
                });
            }
        }
        let variables: Vec<String> = if kept.is_some() {
            installed.lines().filter_map(|line| line.strip_prefix("Environment=")).map(str::to_owned).collect()
        } else {
            let own = VARIABLES.iter().filter_map(|name| Some(quoted(&format!("{name}="), &std::env::var_os(name)?)));
            own.collect::<Result<Vec<_>>>()?
        };
        Ok(Self { text: text(manager, &words.join(" "), &variables.join(" ")), data_dir })
    }
}

fn text(manager: Manager, command: &str, variables: &str) -> String {
    // `After` also orders the stop: the member ends while the network and Docker Engine are still there. `User` sets HOME.
    let (order, user, target) = match manager {
        Manager::System => {
            ("Wants=network-online.target\nAfter=network-online.target docker.service\n", "User=root\n", "multi-user")
        }
        Manager::User => ("", "", "default"),
    };
    format!(
        "# Written by `coracle service install`. Put your own settings into a drop-in: systemctl edit coracle
[Unit]
Description=Coracle, a member of a Kubernetes cluster
StartLimitIntervalSec=0
{order}
[Service]
Type=exec
ExecStart={command}
Environment={variables}
{user}Restart=on-failure
RestartSec=5
KillMode=mixed
TimeoutStopSec=90

[Install]
WantedBy={target}.target
"
    )
}

/// One word of a unit.
fn quoted(prefix: &str, value: &OsStr) -> Result<String> {
    let text = value.to_str().filter(|text| !text.contains(char::is_control));
    let text = text.with_context(|| format!("a unit cannot hold the value {}", value.display()))?;
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=,".contains(c)) {
        return Ok(format!("{prefix}{text}"));
    }
    Ok(format!("\"{prefix}{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%")))
}

/// The command line of a unit.
pub(super) fn command_of(unit: &str) -> Option<&str> {
    unit.lines().find_map(|line| line.strip_prefix("ExecStart="))
}

/// The options of `up` in a unit.
fn options_of(unit: &str) -> Option<Vec<String>> {
    let words = shlex::split(command_of(unit)?)?;
    Some(words.iter().skip(2).map(|word| word.replace("%%", "%").replace("$$", "$")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit(options: &[&str]) -> Result<String> {
        Ok(Unit::new(Manager::User, &options.iter().map(ToString::to_string).collect::<Vec<_>>(), "")?.text)
    }

    #[test]
    fn a_unit_has_its_options_with_absolute_paths_and_gives_them_back() {
        let text =
            unit(&["--data-dir", "/a \"b\" 5% $c", "--lan", "--listen", "7443", "--registries", "r.yaml"]).unwrap();
        let registries = format!("--registries={}", absolute("r.yaml").unwrap().display());
        for part in [r#" "--data-dir=/a \"b\" 5%% $$c" "#, " --listen=7443 --lan ", &registries] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert_eq!(Unit::new(Manager::User, &options_of(&text).unwrap(), "").unwrap().text, text);
    }

    #[test]
    fn options_that_would_fail_or_undo_changes_at_each_boot_are_refused() {
        for options in [&["--lisen", "1"][..], &["--memory"], &["-f", "a.yaml"], &["--name", "a\nExecStop=b"]] {
            assert!(unit(options).is_err(), "{options:?}");
        }
    }

    #[test]
    fn an_installed_unit_keeps_its_options_and_environment_until_new_options_come() {
        let installed =
            unit(&["--listen", "7443"]).unwrap().replace("Environment=", "Environment=DOCKER_CONFIG=/kept ");
        assert_eq!(Unit::new(Manager::User, &[], &installed).unwrap().text, installed);
        assert_eq!(Unit::new(Manager::User, &["--lan".into()], &installed).unwrap().text, unit(&["--lan"]).unwrap());
    }
}
