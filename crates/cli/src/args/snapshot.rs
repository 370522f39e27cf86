//! The arguments of `coracle snapshot`, and the options of scheduled backups.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use super::{ClusterSelector, NamespaceOption, seconds};

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a backup of the running cluster
    ///
    /// The backup contains every object, including Secrets, and the cluster's own keys. It is
    /// encrypted with a passphrase or, by default, with the cluster's backup key, which this command
    /// copies to the configuration directory (`coracle/keys`). You need one of them to restore it.
    /// Keep a copy of the key, and store it separately from the backup.
    ///
    /// The backup also contains imported images and the files of volumes. If any of them is
    /// missing, the command fails but keeps the file.
    Save {
        /// The file to write, or - for stdout
        file: PathBuf,
        /// Encrypt the backup with the passphrase in this file instead of the cluster's backup key
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        /// Leave out images and volume files
        #[arg(long)]
        state_only: bool,
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Verify a backup and summarize its contents
    ///
    /// For the directory of a schedule, it lists all backups and verifies the latest complete one.
    /// It also names the objects that this version would not serve, so run it before an upgrade.
    Inspect {
        /// The backup file, the directory of a schedule, or DIRECTORY/ID for one of its backups
        file: PathBuf,
        #[command(flatten)]
        key: BackupKey,
    },
    /// Restore one namespace into the running cluster, or a whole cluster on any machine
    ///
    /// With --namespace, this restores that namespace's objects, images, key-value data and claims.
    /// It returns when the restored workloads answer. After a failure or Ctrl-C, the cluster brings
    /// the old state back. If the command is killed after its upload, the restore goes on.
    ///
    /// Otherwise it creates a one-member cluster in --data-dir. Clients can keep using their
    /// kubeconfig. Their watches expire, so they relist. Never restart the old members, because they
    /// would form a second cluster with the same keys.
    #[command(group(ArgGroup::new("target").args(["namespace", "data_dir"]).required(true).multiple(true)))]
    Restore {
        /// The backup file, the directory of a schedule, or DIRECTORY/ID for one of its backups
        file: PathBuf,
        /// The namespace to restore into the running cluster
        #[arg(short, long)]
        namespace: Option<String>,
        /// What to do with anything that exists and differs. By default, the restore lists it and
        /// changes nothing
        #[arg(long, value_name = "WHAT", requires = "namespace")]
        existing: Option<Existing>,
        /// The data directory to create. With --namespace, that of the running cluster
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
        /// The kubeconfig file to use instead of $KUBECONFIG or ~/.kube/config
        #[arg(long, value_name = "FILE", requires = "namespace")]
        kubeconfig: Option<PathBuf>,
        #[command(flatten)]
        key: BackupKey,
    },
    /// Cancel the restore that runs in a namespace, and bring the old state back
    Cancel {
        #[command(flatten)]
        namespace: NamespaceOption,
        #[command(flatten)]
        selector: ClusterSelector,
    },
}

/// The key or passphrase that decrypts a backup.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(crate) struct BackupKey {
    /// The backup key of the saved cluster. Defaults to the keys that this machine has
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// A file with the passphrase of the backup or its schedule
    #[arg(long, value_name = "FILE")]
    pub(crate) passphrase_file: Option<PathBuf>,
}

/// What a restore does with something that exists and differs from the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Existing {
    /// Leave it as it is
    Keep,
    /// Replace it with the backup's version
    Replace,
}

/// The options of scheduled backups.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Backups")]
pub(crate) struct Backups {
    /// Let this member save the cluster's backups in this directory, which must exist. The cluster
    /// keeps the schedule until it is given `none`
    #[arg(id = "backup_dir", long = "backup-dir", value_name = "DIR")]
    pub(crate) directory: Option<PathBuf>,
    /// A file with the passphrase that opens the backups when all machines are lost. A new schedule
    /// needs it. Keep the passphrase outside the cluster
    #[arg(
        id = "backup_passphrase_file",
        long = "backup-passphrase-file",
        value_name = "FILE"
    )]
    pub(crate) passphrase_file: Option<PathBuf>,
    /// The time between backups. Defaults to 12h
    #[arg(id = "backup_every", long = "backup-every", value_name = "TIME", value_parser = seconds)]
    pub(crate) every_seconds: Option<u64>,
    /// How many of the last backups to keep, beside those of 7 days, 4 weeks and 6 months. Defaults
    /// to 5
    #[arg(id = "backup_keep", long = "backup-keep", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keep: Option<u64>,
}

impl Backups {
    /// The option whose `--reset` ends the schedule.
    pub(crate) const DIRECTORY_OPTION: &str = "backup-dir";
    /// The value of that option that ends the schedule.
    pub(crate) const NONE: &str = "none";

    pub(crate) fn are_given(&self) -> bool {
        self.directory.is_some() || self.has_details()
    }

    /// Whether any option but the directory is given.
    pub(crate) fn has_details(&self) -> bool {
        self.passphrase_file.is_some() || self.every_seconds.is_some() || self.keep.is_some()
    }

    pub(crate) fn end_the_schedule(&self) -> bool {
        self.directory.as_deref() == Some(Path::new(Self::NONE))
    }
}
