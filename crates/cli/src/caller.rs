//! Finds the user behind `sudo`. The kubeconfig belongs to that user, whose later commands run
//! without `sudo`, while the cluster and its data belong to root. Only a service runs as that user.

use std::path::PathBuf;

/// The commands that open a root session under `sudo`. In such a session, the user counts as root.
#[cfg(unix)]
const SESSIONS: [&str; 9] = [
    "sh", "ash", "bash", "dash", "fish", "ksh", "su", "tcsh", "zsh",
];

/// Returns the home directory of the user who owns the kubeconfig.
pub(crate) fn home() -> Option<PathBuf> {
    #[cfg(unix)]
    if let Some(user) = caller() {
        return home_of(user);
    }
    dirs::home_dir()
}

/// Returns root's home directory if this process runs under `sudo`. `sudo` may keep the caller's
/// `HOME`, where root-owned data would get in the user's way.
#[cfg(unix)]
pub(crate) fn home_of_root() -> Option<PathBuf> {
    caller().and_then(|_| home_of(0))
}

#[cfg(not(unix))]
pub(crate) fn home_of_root() -> Option<PathBuf> {
    None
}

/// Returns the UID of the user who ran this command with `sudo`.
#[cfg(unix)]
pub(crate) fn caller() -> Option<u32> {
    caller_in(rustix::process::geteuid().as_raw(), |name| {
        std::env::var(name).ok()
    })
}

#[cfg(unix)]
fn caller_in(own: u32, variable: impl Fn(&str) -> Option<String>) -> Option<u32> {
    let caller = variable("SUDO_UID")?
        .parse()
        .ok()
        .filter(|caller| own == 0 && *caller != 0)?;
    let command = variable("SUDO_COMMAND").unwrap_or_default();
    // A shell with arguments runs a script or a single command, not a session.
    let program = command
        .rsplit('/')
        .next()
        .filter(|_| !command.contains(' '))
        .unwrap_or_default();
    (!SESSIONS.contains(&program)).then_some(caller)
}

/// Looks up a user's home directory in the system's user database.
#[cfg(unix)]
fn home_of(user: u32) -> Option<PathBuf> {
    nix::unistd::User::from_uid(nix::unistd::Uid::from_raw(user))
        .ok()
        .flatten()
        .map(|user| user.dir)
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    fn caller_of(own: u32, user: &'static str, command: &'static str) -> Option<u32> {
        caller_in(own, |name| match name {
            "SUDO_UID" => Some(user.into()),
            "SUDO_COMMAND" => Some(command.into()),
            _ => None,
        })
    }

    #[test]
    fn the_sudo_caller_is_the_user_except_in_a_root_session() {
        assert_eq!(
            caller_of(0, "1000", "/usr/local/bin/coracle up --data-dir /srv/bash"),
            Some(1000)
        );
        assert_eq!(
            caller_of(0, "1000", "/usr/bin/bash"),
            None,
            "sudo -i and sudo -s"
        );
        assert_eq!(caller_of(0, "0", "/usr/local/bin/coracle up"), None);
        assert_eq!(
            caller_of(1001, "1000", "/usr/local/bin/coracle up"),
            None,
            "sudo -u somebody"
        );
        assert_eq!(caller_in(0, |_| None), None);
    }

    #[test]
    fn the_system_knows_the_home_of_root() {
        assert!(home_of(0).is_some_and(|home| home.is_absolute()));
    }
}
