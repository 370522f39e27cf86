//! The arguments of `coracle apply`, `coracle delete` and `coracle credentials`.

use std::path::PathBuf;

use clap::Args;

use super::{ClusterSelector, Output, seconds};

#[derive(Debug, Args)]
pub(crate) struct Files {
    /// A manifest, a Compose file, a directory of *.yaml, *.yml and *.json files, or - for stdin.
    /// Can be repeated
    #[arg(short = 'f', long = "filename", value_name = "PATH", required = true)]
    pub(crate) paths: Vec<PathBuf>,
    /// The namespace for objects that do not specify one, instead of the context's namespace or the
    /// name of the Compose project. Objects in other namespaces are rejected
    #[arg(short, long)]
    pub(crate) namespace: Option<String>,
    /// Validate the objects on the server without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Wait until the objects are ready or deleted, for up to 1h. The timeout is 5m if TIME is
    /// omitted
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "5m", value_parser = seconds, conflicts_with = "dry_run")]
    pub(crate) wait: Option<u64>,
    #[command(flatten)]
    pub(crate) compose: ComposeOptions,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, Default, Args)]
pub(crate) struct ComposeOptions {
    /// Also run the services of this Compose profile. Can be repeated
    #[arg(long, value_name = "NAME")]
    pub(crate) profile: Vec<String>,
    /// Read the variables of a Compose file from this file instead of .env. Can be repeated
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Vec<PathBuf>,
}

#[derive(Debug, Args)]
#[command(mut_arg("paths", |paths| paths.required(false).required_unless_present("objects")))]
pub(crate) struct Delete {
    /// NAME or KIND/NAME. The name of a program from `coracle run` stands for all its objects and
    /// images, except for its claim
    #[arg(value_name = "OBJECT", conflicts_with = "paths")]
    pub(crate) objects: Vec<String>,
    #[command(flatten)]
    pub(crate) files: Files,
}

#[derive(Debug, Args)]
pub(crate) struct Apply {
    /// The manager that owns the applied fields. Only the default manager takes over fields from
    /// kubectl
    #[arg(long, value_name = "NAME", default_value = "coracle")]
    pub(crate) field_manager: String,
    /// Take over fields that another manager has set to other values
    #[arg(long)]
    pub(crate) force_conflicts: bool,
    /// Delete a Job and run it again if the manifests change its template
    #[arg(long)]
    pub(crate) replace: bool,
    /// Delete objects in the ApplySet that are no longer in the manifests
    #[arg(long, requires = "applyset")]
    pub(crate) prune: bool,
    /// The ApplySet's parent object: a Secret name or RESOURCE/NAME. A namespaced parent requires
    /// -n
    #[arg(long, value_name = "PARENT", requires = "prune")]
    pub(crate) applyset: Option<String>,
    /// Copy a directory that a Compose file mounts into a replicated claim, and use that claim from
    /// now on. Can be repeated
    #[arg(long, value_name = "DIR")]
    pub(crate) import: Vec<PathBuf>,
    /// Print the objects instead of applying them, such as those of a Compose file
    #[arg(short, long, value_name = "FORMAT", conflicts_with_all = ["wait", "prune"])]
    pub(crate) output: Option<Output>,
    #[command(flatten)]
    pub(crate) files: Files,
}

#[derive(Debug, Args)]
pub(crate) struct Credentials {
    /// How long the token is valid, from 10m to 24h
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = seconds)]
    pub(crate) ttl: u64,
    /// The ServiceAccount to issue the token for. By default, the command creates
    /// kube-system/coracle-admin, which has full access
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub(crate) service_account: Option<String>,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}
