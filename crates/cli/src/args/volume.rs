//! The arguments of `coracle volume`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{BackupKey, ClusterSelector, NamespaceOption};

#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// List the claims with their copies, and the kept files of deleted and replaced claims
    List {
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Move a claim's files to another node
    ///
    /// The new node stops the claim's pods, copies the files and verifies them. Only then does the
    /// old node give up its directory, whose files it keeps like those of a deleted claim. The
    /// cluster performs the move, so it continues even if you interrupt this command.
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
    /// Bring back a deleted claim, or fill a claim from a backup, an archive or a directory
    ///
    /// Without --from or --kept, this restores the files that the claim had when it was deleted.
    /// The claim is recreated if it no longer exists. Otherwise its pods are restarted, and its
    /// present files are kept like those of a deleted claim.
    Restore(VolumeRestore),
    /// Destroy the kept files of deleted and replaced claims before they expire
    Purge(VolumePurge),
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
    /// them. It keeps the local files like those of a deleted claim.
    /// The cluster performs the conversion, so it continues even if you interrupt this command.
    Convert {
        /// Also delete pods that no controller would recreate
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        claim: Claim,
    },
    /// Cancel a claim's pending deletion, move, restore or conversion
    Cancel {
        #[command(flatten)]
        claim: Claim,
    },
}

#[derive(Debug, Args)]
pub(crate) struct VolumeRestore {
    /// A backup, an archive that Coracle has written, or a directory
    #[arg(long, value_name = "PATH")]
    pub(crate) from: Option<PathBuf>,
    /// The kept files to restore, as `coracle volume list` shows them
    #[arg(long, value_name = "ID", conflicts_with = "from")]
    pub(crate) kept: Option<String>,
    /// Restore into the claim of this name instead, and leave the original as it is
    #[arg(long = "as", value_name = "NAME")]
    pub(crate) new_name: Option<String>,
    /// The node to restore the files to. Defaults to the node that has kept them, or else to the
    /// claim's current node
    #[arg(long, value_name = "NODE")]
    pub(crate) to: Option<String>,
    /// Also delete pods that no controller would recreate
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) key: BackupKey,
    #[command(flatten)]
    pub(crate) claim: Claim,
}

#[derive(Debug, Args)]
pub(crate) struct VolumePurge {
    /// The kept files, as `coracle volume list` shows them
    #[arg(value_name = "ID", required_unless_present = "all")]
    pub(crate) ids: Vec<String>,
    /// Destroy all kept files, of all namespaces
    #[arg(long, conflicts_with = "ids")]
    pub(crate) all: bool,
    /// Do not ask for confirmation
    #[arg(short = 'y', long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, Args)]
pub(crate) struct VolumeExport {
    /// The name of the PersistentVolumeClaim
    #[arg(value_name = "CLAIM", required_unless_present = "copy")]
    pub(crate) name: Option<String>,
    /// The tar archive to create, or - for stdout
    #[arg(short, long, value_name = "FILE")]
    pub(crate) output: PathBuf,
    /// The claim's namespace. Defaults to that of the kubeconfig's context, or `default`
    #[arg(short, long)]
    pub(crate) namespace: Option<String>,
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
