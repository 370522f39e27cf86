//! The arguments of the commands that inspect a cluster, and install it as a service.

use std::net::{Ipv4Addr, SocketAddr};

use clap::{Args, Subcommand, ValueEnum};

use super::{ClusterSelector, NamespaceOption, Output, ParseError};

#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Only show pods and Services in this namespace
    #[arg(short, long)]
    pub(crate) namespace: Option<String>,
    /// Show all budgets and all workloads at risk
    #[arg(long)]
    pub(crate) all: bool,
    /// Print the result as JSON or YAML
    #[arg(short, long, value_name = "FORMAT")]
    pub(crate) output: Option<Output>,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, Args)]
pub(crate) struct Why {
    /// KIND/NAME or KIND NAME, using the same kinds as kubectl. A bare name matches any kind
    #[arg(value_name = "OBJECT", required = true, num_args = 1..=2)]
    pub(crate) object: Vec<String>,
    #[command(flatten)]
    pub(crate) namespace: NamespaceOption,
    /// Print the result as JSON or YAML
    #[arg(short, long, value_name = "FORMAT")]
    pub(crate) output: Option<Output>,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, Args)]
pub(crate) struct Call {
    /// NAME or KIND/NAME of a Service, pod or workload
    pub(crate) object: String,
    /// The function and its arguments in wasmtime's WAVE notation, such as 'quote("A7", 3)'
    #[arg(value_name = "CALL")]
    pub(crate) invocation: String,
    /// The container, if the pod has several components that export functions
    #[arg(short, long)]
    pub(crate) container: Option<String>,
    #[command(flatten)]
    pub(crate) namespace: NamespaceOption,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Service {
    /// Install and start a service that runs under systemd or launchd, or at login on Windows. It
    /// is system-wide when run as root, and per-user otherwise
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

/// Whether a member runs without a terminal.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Background {
    /// Run in the background, and return when the cluster is up
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Marks the background process that `--detach` or a service manager started
    #[arg(long, hide = true)]
    pub(crate) unattended: bool,
    /// Marks a service whose data directory has held a member. It must not create a new cluster
    #[arg(long, hide = true)]
    pub(crate) require_data: bool,
}

impl Background {
    /// Whether a service manager has started this process.
    pub(crate) fn is_service(self) -> bool {
        self.unattended && !self.detach
    }
}

/// A shell that completion scripts are available for.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Parses a listen address. A bare port binds to localhost, so that exposing the cluster to a
/// network requires an explicit address.
pub(super) fn listen(text: &str) -> Result<SocketAddr, ParseError> {
    let local = text
        .strip_prefix("localhost:")
        .unwrap_or(text)
        .parse()
        .map(|port: u16| (Ipv4Addr::LOCALHOST, port).into());
    local
        .or_else(|_| text.parse())
        .map_err(|_| ParseError::Listen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_alone_listens_on_the_loopback() {
        for (text, address) in [
            ("6443", "127.0.0.1:6443"),
            ("localhost:1", "127.0.0.1:1"),
            ("[::]:2", "[::]:2"),
        ] {
            assert_eq!(listen(text).unwrap().to_string(), address);
        }
        assert!(
            ["65536", ":6443", "localhost", ""]
                .iter()
                .all(|text| listen(text).is_err())
        );
    }
}
