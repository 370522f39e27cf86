//! The arguments of `coracle volume`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{BackupKey, Which};

#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// Move the files of a claim to another node
    ///
    /// The new node stops the claim's pods, copies the files and verifies them. Only then does the
    /// old node delete its folder. The cluster carries the move out, so it goes on if this command
    /// ends.
    Move {
        /// The new node
        #[arg(long, value_name = "NODE")]
        to: String,
        /// Also delete pods that no controller creates again
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        claim: Claim,
    },
    /// Replace the files of a claim by those in a backup
    ///
    /// The command creates the claim if it is gone. The node verifies the files, and then stops the
    /// claim's pods. It deletes no files.
    Restore {
        /// The backup
        #[arg(long, value_name = "FILE")]
        from: PathBuf,
        /// The node for the files; by default the claim's present node
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Also delete pods that no controller creates again
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        key: BackupKey,
        #[command(flatten)]
        claim: Claim,
    },
    /// Cancel the move or the restore of a claim, so that its pods start again
    Cancel {
        #[command(flatten)]
        claim: Claim,
    },
}

/// Which claim a command is about.
#[derive(Debug, Args)]
pub(crate) struct Claim {
    /// The name of the PersistentVolumeClaim
    #[arg(value_name = "CLAIM")]
    pub(crate) name: String,
    /// Its namespace
    #[arg(short, long, default_value = "default")]
    pub(crate) namespace: String,
    #[command(flatten)]
    pub(crate) which: Which,
}
