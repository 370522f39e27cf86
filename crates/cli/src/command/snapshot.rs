//! `coracle snapshot`: backs up a running cluster, inspects a backup, or restores a cluster from
//! one.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use coracle::program::shell_word;
use coracle::{BackupSummary, ErrorKind};
use coracle_disk::NewFile;
use coracle_routes::table::SaveSnapshot;
use coracle_routes::types::SnapshotRequest;

use crate::args::{BackupKey, SnapshotCommand, Which};
use crate::connection;
use crate::terminal::say;

pub(crate) async fn run(command: SnapshotCommand) -> Result<()> {
    match command {
        SnapshotCommand::Save {
            file,
            passphrase_file,
            state_only,
            which,
        } => save(&file, passphrase_file.as_deref(), state_only, &which).await,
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
    which: &Which,
) -> Result<()> {
    if file.exists() {
        bail!("{} already exists", file.display());
    }
    let passphrase = passphrase_file.map(passphrase).transpose()?;
    let connection = connection::connect(which).await?;
    let request = SnapshotRequest {
        state_only,
        passphrase: passphrase.clone(),
    };
    let what = || format!("cannot write {}", file.display());
    let mut new = NewFile::begin(file).with_context(what)?;
    connection
        .download(SaveSnapshot, &(), &request, |piece| {
            new.file().write_all(piece).with_context(what)
        })
        .await?;
    new.finish().with_context(what)?;
    // Read the backup back to verify it and to report its contents.
    let key = passphrase.map_or(coracle::BackupKey::Found, coracle::BackupKey::Passphrase);
    match coracle::inspect_backup(file, &key) {
        Ok(summary) => {
            let objects: usize = summary.objects.values().sum();
            say(&format!(
                "Saved {objects} objects at revision {} to {}.",
                summary.revision,
                file.display()
            ));
            say(&match &summary.key_file {
                Some(key) => format!(
                    "It is encrypted with the key in {}: keep a copy of the key elsewhere; without it nobody can restore the backup.",
                    key.display()
                ),
                None => {
                    "It is encrypted with the passphrase: without it nobody can restore the backup."
                        .into()
                }
            });
            say_how_to_restore(file, passphrase_file, summary.key_file.as_deref());
            say_files(&summary);
            check_is_complete(&summary, "the backup is saved, but it lacks")
        }
        // The key is on another machine, so the backup cannot be verified here.
        Err(error) if error.kind() == ErrorKind::Invalid => {
            say(&format!(
                "Saved to {}, and not checked: {error}.",
                file.display()
            ));
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

/// Prints the restore command now, because no member may be left to explain it later.
fn say_how_to_restore(file: &Path, passphrase_file: Option<&Path>, key_file: Option<&Path>) {
    let key = match (passphrase_file, key_file) {
        (Some(path), _) => format!(" --passphrase-file {}", shell_word(path)),
        (None, Some(path)) => format!(" --key-file {}", shell_word(path)),
        (None, None) => String::new(),
    };
    say(&format!(
        "If all members are lost: coracle snapshot restore {} --data-dir DIR{key}",
        shell_word(file)
    ));
}

fn inspect(file: &Path, key: &BackupKey) -> Result<()> {
    let summary = coracle::inspect_backup(file, &opened_by(key)?)?;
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
        say(&format!("{:<14}{value}", format!("{name}:")));
    }
    say("Objects:");
    for (resource, count) in &summary.objects {
        say(&format!("  {resource:<52}{count}"));
    }
    say_files(&summary);
    for missing in &summary.missing {
        say(&format!("It lacks the {missing}"));
    }
    say("All checksums are valid.");
    Ok(())
}

fn restore(file: &Path, data_dir: &Path, key: &BackupKey) -> Result<()> {
    connection::check_data_dir(data_dir)?;
    let summary = coracle::restore_backup(
        file,
        &opened_by(key)?,
        data_dir,
        connection::key_dir().as_deref(),
    )?;
    let BackupSummary {
        revision, saved_at, ..
    } = &summary;
    say(&format!(
        "{} holds the cluster as it was at {saved_at}, revision {revision}.",
        data_dir.display()
    ));
    say_files(&summary);
    say("Do not restart the old members: they would form a second cluster with the same keys.");
    say(
        "Stop the old workers too, and keep every old data directory: its `volumes` may be newer than the backup.",
    );
    say(&format!(
        "Start it: coracle up --data-dir {}",
        shell_word(data_dir)
    ));
    check_is_complete(&summary, "the cluster is restored, but it lacks")
}

fn say_files(summary: &BackupSummary) {
    if !summary.files.is_empty() {
        say("Images and volumes:");
    }
    for part in &summary.files {
        let changed = summary.changed.contains(part);
        say(&format!(
            "  {part}{}",
            if changed {
                " (its files changed while they were read, so they may not fit together)"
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

pub(super) fn opened_by(key: &BackupKey) -> Result<coracle::BackupKey> {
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
