//! The arguments of `coracle volume`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{BackupKey, ClusterSelector, NamespaceOption};

#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// List the claims with their copies, and how far each copy lags behind
    List {
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Move a claim's files to another node
    ///
    /// The new node stops the claim's pods, copies the files and verifies them. Only then does the
    /// old node delete its directory. The cluster performs the move, so it continues even if you
    /// interrupt this command.
    Move {
        /// The node to move the files to
        #[arg(long, value_name = "NODE")]
        to: String,
        /// Also delete pods that no controller would recreate
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        claim: Claim,
    },
    /// Replace a claim's files with those from a backup
    ///
    /// The claim is recreated if it no longer exists. The node verifies the files before it stops
    /// the claim's pods, and does not delete any files.
    Restore {
        /// The backup file
        #[arg(long, value_name = "FILE")]
        from: PathBuf,
        /// The node to restore the files to. Defaults to the claim's current node
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Also delete pods that no controller would recreate
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        key: BackupKey,
        #[command(flatten)]
        claim: Claim,
    },
    /// Continue a replicated claim from one copy after its majority is lost
    ///
    /// Writes that this copy has not received are lost, even if they were synced. The other copies
    /// are discarded and built again. If you can start the other members, do that instead.
    Revive {
        /// The node whose copy to keep. Defaults to the only ready node with a usable copy
        #[arg(long, value_name = "NODE")]
        from: Option<String>,
        /// Do not ask for confirmation
        #[arg(short = 'y', long)]
        yes: bool,
        #[command(flatten)]
        claim: Claim,
    },
    /// Save the files in a copy of a replicated claim, even if it is damaged
    ///
    /// Run this on the machine that has the copy. It needs neither the cluster nor its keys, and
    /// does not change the copy. If something cannot be read, it saves the rest, says what is
    /// missing, and exits with an error.
    Export(VolumeExport),
    /// Turn a local claim into a replicated one
    ///
    /// The claim's node stops its pods, copies the files into a replicated volume and verifies
    /// them. It deletes the local directory only after a majority of the copies has them on disk.
    /// The cluster performs the conversion, so it continues even if you interrupt this command.
    Convert {
        /// Also delete pods that no controller would recreate
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        claim: Claim,
    },
    /// Cancel a claim's move, restore or conversion, so that its pods start again
    Cancel {
        #[command(flatten)]
        claim: Claim,
    },
}

#[derive(Debug, Args)]
pub(crate) struct VolumeExport {
    /// The name of the PersistentVolumeClaim
    #[arg(value_name = "CLAIM", required_unless_present = "copy")]
    pub(crate) name: Option<String>,
    /// The tar archive to create, or - for stdout
    #[arg(short, long, value_name = "FILE")]
    pub(crate) output: PathBuf,
    /// The claim's namespace
    #[arg(short, long, default_value = "default")]
    pub(crate) namespace: String,
    /// The data directory of the member that has the copy
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Select the copy by its directory instead of its claim
    #[arg(long, value_name = "DIR", conflicts_with_all = ["name", "namespace", "data_dir"])]
    pub(crate) copy: Option<PathBuf>,
}

/// The arguments that select a claim.
#[derive(Debug, Args)]
pub(crate) struct Claim {
    /// The name of the PersistentVolumeClaim
    #[arg(value_name = "CLAIM")]
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) namespace: NamespaceOption,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}
