//! The arguments that commands share. Doc comments on commands and options are the text of `--help`.

mod everyday;
mod manifests;
mod snapshot;
mod volume;
mod workload;

use clap::{Args, Args as ClapArgs};
use coracle::testing::Effect;

use crate::connection::{self, Connection};

pub(crate) use crate::connection::ClusterSelector;
pub(crate) use crate::terminal::{LogFormat, Output};
pub(crate) use everyday::{Status, Why};
pub(crate) use manifests::{ComposeOptions, Files};
pub(crate) use snapshot::{BackupKey, Backups, Existing, SnapshotCommand};
pub(crate) use volume::{Claim, Volume, VolumeExport, VolumePurge, VolumeRestore};
pub(crate) use workload::{Removals, Setting, Variable, WorkloadOptions};

/// The option `--namespace` of a command that works in one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, ClapArgs)]
pub(crate) struct NamespaceOption {
    /// The namespace. Defaults to that of the kubeconfig's context, or `default`
    #[arg(
        id = "namespace",
        short = 'n',
        long = "namespace",
        value_name = "NAMESPACE"
    )]
    pub(crate) given: Option<String>,
}

impl NamespaceOption {
    /// Returns the namespace of a command that is connected.
    pub(crate) fn on<'a>(&'a self, connection: &'a Connection) -> &'a str {
        let given = self.given.as_deref();
        given.unwrap_or(connection.default_namespace())
    }

    /// Returns the namespace of a command that is not connected. Fails if that takes the
    /// kubeconfig, and it cannot be read.
    pub(crate) fn resolve(&self, selector: &ClusterSelector) -> anyhow::Result<String> {
        match &self.given {
            Some(given) => Ok(given.clone()),
            None => connection::default_namespace(selector),
        }
    }
}

/// Explains why containers do not run on macOS and Windows, and what to do instead.
pub(crate) const NO_CONTAINERS: &str = "Containers need a member on Linux, next to its Docker Engine. Instead of using Docker Desktop, run one inside WSL 2, Lima or Colima.";

/// An option's value that cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ParseError {
    #[error("{}", NO_CONTAINERS)]
    NoContainers,
    #[error("expected `auto`, `off`, or the absolute path of a socket")]
    Docker,
    #[error("expected a CIDR range such as 10.64.0.0/12")]
    Range,
    #[error("{0:?} is neither ADDR:PORT nor off")]
    Ingress(String),
    #[error("expected a size such as 512Mi or 2Gi")]
    Size,
    #[error("expected a positive number, which may end in m (thousandths), k, M or G")]
    Amount,
    #[error("expected a number followed by s, m, h or d, such as 24h")]
    Duration,
    #[error("expected `auto` or a size such as 512Mi")]
    Quota,
    #[error("expected an effect such as crash, error, lag, restart or apiOutage")]
    Effect,
    #[error("expected NAME=VALUE")]
    Variable,
    #[error("expected a setting such as memory, host, env=NAME or secret=NAME")]
    Setting,
    #[error("expected NAME=FILE")]
    ImageFile,
    #[error("expected two images as OLD=NEW")]
    Update,
    #[error("expected job/NAME, NAMESPACE/job/NAME or `crash`")]
    Check,
    #[error(
        "expected 6443 or localhost:6443 for this machine only, 0.0.0.0:6443 for the network, or IP:PORT"
    )]
    Listen,
}

/// Parses a quantity such as `512Mi` into bytes.
pub(crate) fn bytes(text: &str) -> Result<u64, ParseError> {
    let bytes = text
        .parse::<coracle_api::Quantity>()
        .ok()
        .and_then(|size| u64::try_from(size.units()).ok());
    bytes.ok_or(ParseError::Size)
}

/// Parses a number followed by s, m, h or d into seconds.
pub(crate) fn seconds(text: &str) -> Result<u64, ParseError> {
    let seconds = match text.strip_suffix('d') {
        Some(days) => days
            .parse::<u64>()
            .ok()
            .and_then(|days| days.checked_mul(86_400)),
        None => coracle_base::parse_duration(text)
            .filter(|time| time.subsec_nanos() == 0)
            .map(|time| time.as_secs()),
    };
    seconds.ok_or(ParseError::Duration)
}

/// Parses the store quota into bytes. Returns 0 for `auto`.
pub(crate) fn quota(text: &str) -> Result<u64, ParseError> {
    if text == "auto" {
        return Ok(0);
    }
    let bytes = text
        .parse::<coracle_api::Quantity>()
        .ok()
        .and_then(|size| u64::try_from(size.units()).ok());
    // Zero is reserved for `auto`.
    bytes.filter(|bytes| *bytes > 0).ok_or(ParseError::Quota)
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Snapshot {
    #[command(subcommand)]
    pub(crate) command: SnapshotCommand,
}

// `coracle simulate` has this option too.
#[derive(Debug, Args)]
pub(crate) struct Accepted {
    /// Exit with 0 although this entry is listed under "Not tested", or any entry with `all`. Can
    /// be repeated
    #[arg(long = "accept-untested", value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

/// Parses an effect by its name in a plan.
pub(crate) fn effect(text: &str) -> Result<Effect, ParseError> {
    serde_json::from_value(text.into()).map_err(|_| ParseError::Effect)
}
