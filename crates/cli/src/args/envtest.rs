//! The arguments of `coracle envtest`, and of the programs in its folder.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

#[derive(Debug, Args)]
pub(crate) struct Envtest {
    /// The folder, which is created if needed
    pub(crate) folder: PathBuf,
    #[command(flatten)]
    pub(crate) options: Options,
}

#[derive(Debug, Default, Args)]
pub(crate) struct Options {
    /// Run the controllers and the scheduler, which envtest lacks
    #[arg(long)]
    pub(crate) controllers: bool,
    /// Add fake nodes, which report their pods as running but run nothing
    #[arg(long, value_name = "N", requires = "controllers")]
    pub(crate) fake_nodes: Option<usize>,
    /// Ignore this flag of etcd or kube-apiserver, such as feature-gates; may be given several
    /// times
    #[arg(long, value_name = "NAME")]
    pub(crate) ignore_flag: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct StandIn {
    pub(crate) program: Program,
    #[command(flatten)]
    pub(crate) options: Options,
    #[arg(last = true)]
    pub(crate) flags: Vec<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Program {
    Etcd,
    KubeApiserver,
}
