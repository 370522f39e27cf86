//! The arguments of the commands that send manifests, and of the one that prepares curl for that.

use std::path::PathBuf;

use clap::Args;

use super::{Which, seconds};

#[derive(Debug, Args)]
pub(crate) struct Files {
    /// A manifest, a folder of *.yaml, *.yml and *.json, or - for the standard input; may be given
    /// several times
    #[arg(short = 'f', long = "filename", value_name = "PATH", required = true)]
    pub(crate) paths: Vec<PathBuf>,
    /// The namespace of objects that state none, instead of `default`; an object in another one is
    /// refused
    #[arg(short, long)]
    pub(crate) namespace: Option<String>,
    /// Check the objects on the server, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Wait until the objects are ready or gone: up to 1h, and 5m without a time
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "5m", value_parser = seconds, conflicts_with = "dry_run")]
    pub(crate) wait: Option<u64>,
    #[command(flatten)]
    pub(crate) which: Which,
}

#[derive(Debug, Args)]
pub(crate) struct Apply {
    /// The owner of the applied fields; only the default one takes over from kubectl
    #[arg(long, value_name = "NAME", default_value = "coracle")]
    pub(crate) field_manager: String,
    /// Take over fields that another manager has set to other values
    #[arg(long)]
    pub(crate) force_conflicts: bool,
    /// Delete the members of the ApplySet that the manifests no longer have
    #[arg(long, requires = "applyset")]
    pub(crate) prune: bool,
    /// The object that records the ApplySet: a Secret's name, or RESOURCE/NAME; a namespaced one
    /// needs -n
    #[arg(long, value_name = "PARENT", requires = "prune")]
    pub(crate) applyset: Option<String>,
    #[command(flatten)]
    pub(crate) files: Files,
}

#[derive(Debug, Args)]
pub(crate) struct Credentials {
    /// How long the token is valid: 10m to 24h
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = seconds)]
    pub(crate) ttl: u64,
    /// The token has the rights of this account. By default the command creates
    /// kube-system/coracle-admin, which may do everything
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub(crate) service_account: Option<String>,
    #[command(flatten)]
    pub(crate) which: Which,
}
