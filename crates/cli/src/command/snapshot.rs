//! `coracle snapshot`: backs up a running cluster, inspects a backup, or restores a cluster from
//! one.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use coracle::cli::shell_word;
use coracle::{BackupSummary, ErrorKind};
use coracle_disk::NewFile;
use coracle_routes::table::SaveSnapshot;
use coracle_routes::types::SnapshotRequest;
use sha2::{Digest as _, Sha256};

use crate::args::{BackupKey, ClusterSelector, SnapshotCommand};
use crate::connection;
use crate::terminal::{note, print_line};

pub(crate) async fn run(command: SnapshotCommand) -> Result<()> {
    match command {
        SnapshotCommand::Save {
            file,
            passphrase_file,
            state_only,
            selector,
        } => save(&file, passphrase_file.as_deref(), state_only, &selector).await,
        SnapshotCommand::Inspect { file, key } => inspect(&file, &key),
        SnapshotCommand::Restore {
            file,
            data_dir,
            key,
        } => restore(&file, &data_dir, &key),
    }
}

async fn save(
    file: &Path,
    passphrase_file: Option<&Path>,
    state_only: bool,
    selector: &ClusterSelector,
) -> Result<()> {
    if file.exists() {
        bail!("{} already exists", file.display());
    }
    let passphrase = passphrase_file.map(passphrase).transpose()?;
    let connection = connection::connect(selector).await?;
    let request = SnapshotRequest {
        state_only,
        passphrase: passphrase.clone(),
    };
    let what = || format!("cannot write {}", file.display());
    let mut new = NewFile::begin(file).with_context(what)?;
    connection
        .download(SaveSnapshot, &(), &request, |chunk| {
            new.file().write_all(chunk).with_context(what)
        })
        .await?;
    new.finish().with_context(what)?;
    // Read the backup back to verify it and to report its contents.
    let key = passphrase.map_or(coracle::BackupKey::Found, coracle::BackupKey::Passphrase);
    match coracle::inspect_backup(file, &key) {
        Ok(summary) => {
            let objects: usize = summary.objects.values().sum();
            print_line(&format!(
                "Saved {objects} objects at revision {} to {}.",
                summary.revision,
                file.display()
            ));
            let key_file = summary.key_file.as_deref().map(keep_key);
            print_line(&match &key_file {
                Some(key) => format!(
                    "It is encrypted with the key in {}: keep a copy of the key elsewhere; without it nobody can restore the backup.",
                    key.display()
                ),
                None => {
                    "It is encrypted with the passphrase: without it nobody can restore the backup."
                        .into()
                }
            });
            print_restore_command(file, passphrase_file, key_file.as_deref());
            print_files(&summary);
            check_is_complete(&summary, "the backup is saved, but it lacks")
        }
        // The key is on another machine, so the backup cannot be verified here.
        Err(error) if error.kind() == ErrorKind::Invalid => {
            print_line(&format!(
                "Saved to {}, but not verified: {error}.",
                file.display()
            ));
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the path of a copy of a backup's key, because `down --delete-data` and `keys rotate`
/// destroy the original. If there can be no copy, warns and returns the original's path.
fn keep_key(original: &Path) -> PathBuf {
    copy_key(original).unwrap_or_else(|error| {
        note(&format!(
            "warning: cannot copy the key ({error}); copy it before you delete the cluster or rotate its key"
        ));
        original.to_owned()
    })
}

fn copy_key(original: &Path) -> std::io::Result<PathBuf> {
    let keys = fs::read(original)?;
    // All backups with the same key share one copy.
    let digest = format!("{:x}", Sha256::digest(&keys));
    let path = original.with_extension(format!("backup-{}.key", &digest[..16]));
    let mut copy = NewFile::begin(&path)?;
    copy.file().write_all(&keys)?;
    copy.finish()?;
    Ok(path)
}

/// Prints the restore command now, because no member may be left to explain it later.
fn print_restore_command(file: &Path, passphrase_file: Option<&Path>, key_file: Option<&Path>) {
    let key = match (passphrase_file, key_file) {
        (Some(path), _) => format!(" --passphrase-file {}", shell_word(path)),
        (None, Some(path)) => format!(" --key-file {}", shell_word(path)),
        (None, None) => String::new(),
    };
    print_line(&format!(
        "If all members are lost: coracle snapshot restore {} --data-dir DIR{key}",
        shell_word(file)
    ));
}

fn inspect(file: &Path, key: &BackupKey) -> Result<()> {
    let summary = coracle::inspect_backup(file, &backup_key(key)?)?;
    let encrypted_by = match &summary.key_file {
        Some(key) => format!("the key in {}", key.display()),
        None => "a passphrase".into(),
    };
    let incarnation = if summary.incarnation.is_empty() {
        "the first"
    } else {
        &summary.incarnation
    };
    for (name, value) in [
        ("Cluster", summary.cluster.as_str()),
        ("Incarnation", incarnation),
        ("Saved at", &summary.saved_at),
        (
            "Saved by",
            &format!("Coracle {}, format {}", summary.version, summary.format),
        ),
        ("Encrypted by", &encrypted_by),
        ("Revision", &summary.revision.to_string()),
        ("Index", &summary.index.to_string()),
        ("Term", &summary.term.to_string()),
        ("Last change", &summary.time),
    ] {
        print_line(&format!("{:<14}{value}", format!("{name}:")));
    }
    print_line("Objects:");
    for (resource, count) in &summary.objects {
        print_line(&format!("  {resource:<52}{count}"));
    }
    print_files(&summary);
    for missing in &summary.missing {
        print_line(&format!("It lacks the {missing}"));
    }
    print_line("All checksums are valid.");
    Ok(())
}

fn restore(file: &Path, data_dir: &Path, key: &BackupKey) -> Result<()> {
    connection::check_data_dir(data_dir)?;
    let summary = coracle::restore_backup(
        file,
        &backup_key(key)?,
        data_dir,
        connection::key_dir().as_deref(),
    )?;
    let BackupSummary {
        revision, saved_at, ..
    } = &summary;
    print_line(&format!(
        "{} holds the cluster as it was at {saved_at}, revision {revision}.",
        data_dir.display()
    ));
    print_files(&summary);
    print_line(
        "Do not restart the old members: they would form a second cluster with the same keys.",
    );
    print_line(
        "Stop the old workers too, and keep every old data directory: its `volumes` may be newer than the backup.",
    );
    print_line(&format!(
        "Start it: coracle up --data-dir {}",
        shell_word(data_dir)
    ));
    check_is_complete(&summary, "the cluster is restored, but it lacks")
}

fn print_files(summary: &BackupSummary) {
    if !summary.files.is_empty() {
        print_line("Images and volumes:");
    }
    for part in &summary.files {
        let changed = summary.changed.contains(part);
        print_line(&format!(
            "  {part}{}",
            if changed {
                " (its files changed while they were read, so they may be inconsistent)"
            } else {
                ""
            }
        ));
    }
}

/// Fails if files are missing from the backup, so that scripts notice.
fn check_is_complete(summary: &BackupSummary, sentence: &str) -> Result<()> {
    anyhow::ensure!(
        summary.missing.is_empty(),
        "{sentence}:\n  {}",
        summary.missing.join("\n  ")
    );
    Ok(())
}

pub(super) fn backup_key(key: &BackupKey) -> Result<coracle::BackupKey> {
    Ok(match (&key.key_file, &key.passphrase_file) {
        (Some(file), _) => coracle::BackupKey::File(file.clone()),
        (None, Some(file)) => coracle::BackupKey::Passphrase(passphrase(file)?),
        (None, None) => coracle::BackupKey::Found,
    })
}

/// Reads a passphrase from the first line of a file.
fn passphrase(file: &Path) -> Result<String> {
    let text =
        fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    match text.lines().next() {
        Some(line) if !line.trim().is_empty() => Ok(line.to_owned()),
        _ => bail!("{} has no passphrase in its first line", file.display()),
    }
}
