//! `coracle snapshot`: backs up a running cluster, inspects a backup, or restores a cluster or a
//! namespace from one.

mod namespace;

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle::BackupSummary;
use coracle::cli::backup::{Room, inspect_stream, keep_backup_keys, list_backups};
use coracle::cli::shell_word;
use coracle_routes::table::{GetDiskReserve, SaveSnapshot};
use coracle_routes::types::SnapshotRequest;
use coracle_why::time::rfc3339;

use crate::args::{BackupKey, ClusterSelector, SnapshotCommand};
use crate::backup_key::{backup_key, backup_key_on, fetch_key, passphrase};
use crate::connection::{self, Connection};
use crate::output::Destination;
use crate::terminal::{note, print_line, table};

pub(crate) async fn run(command: SnapshotCommand) -> Result<()> {
    match command {
        SnapshotCommand::Save {
            file,
            passphrase_file,
            state_only,
            selector,
        } => save(&file, passphrase_file.as_deref(), state_only, &selector).await,
        SnapshotCommand::Cancel {
            namespace,
            selector,
        } => {
            let connection = connection::connect(&selector).await?;
            namespace::cancel(&connection, namespace.on(&connection)).await
        }
        SnapshotCommand::Inspect { file, key } => inspect(&file, &key),
        SnapshotCommand::Restore {
            file,
            namespace: Some(name),
            existing,
            data_dir,
            kubeconfig,
            key,
        } => {
            let selector = ClusterSelector {
                data_dir,
                kubeconfig,
            };
            let connection = connection::connect(&selector).await?;
            let key = backup_key_on(&connection, &key).await?;
            Box::pin(namespace::restore(
                &connection,
                &selector,
                &file,
                &key,
                &name,
                existing,
            ))
            .await
        }
        SnapshotCommand::Restore {
            file,
            data_dir,
            key,
            ..
        } => restore(
            &file,
            &data_dir.context("pass --namespace or --data-dir")?,
            &key,
        ),
    }
}

async fn save(
    file: &Path,
    passphrase_file: Option<&Path>,
    state_only: bool,
    selector: &ClusterSelector,
) -> Result<()> {
    let destination = Destination::new_file(file)?;
    let passphrase = passphrase_file.map(passphrase).transpose()?;
    let connection = connection::connect(selector).await?;
    let fetched = match passphrase {
        Some(_) => None,
        None => Some(fetch_key(&connection).await?),
    };
    let key = match &passphrase {
        Some(passphrase) => coracle::BackupKey::Passphrase(passphrase.clone()),
        None => coracle::BackupKey::Known(fetched.iter().cloned().collect()),
    };
    let request = SnapshotRequest {
        state_only,
        passphrase,
        ..SnapshotRequest::default()
    };
    let summary = download(&connection, &request, key, destination).await?;

    let objects: usize = summary.objects.values().sum();
    destination.report(&format!(
        "Saved {objects} objects at revision {} to {destination}.",
        summary.revision
    ));
    let key_file = fetched.as_deref().and_then(keep_key);
    let key_file = key_file.as_deref().or(summary.key_file.as_deref());
    destination.report(&match key_file {
        Some(key) => format!(
            "It is encrypted with the key in {}: keep a copy of the key elsewhere; without it nobody can restore the backup.",
            key.display()
        ),
        None => "It is encrypted with the passphrase: without it nobody can restore the backup.".into(),
    });
    destination.report(&restore_advice(destination, passphrase_file, key_file));
    print_files(&summary, |line| destination.report(line));
    if state_only {
        destination.report("It leaves out all images and the files of all claims.");
    }
    check_is_complete(&summary, "the backup is saved, but it lacks")
}

/// Writes a backup, and returns the member's record of what it has and lacks. The backup is verified
/// as it arrives, because standard output cannot be read back.
async fn download(
    connection: &Connection,
    request: &SnapshotRequest,
    key: coracle::BackupKey,
    destination: Destination<'_>,
) -> Result<BackupSummary> {
    let room = room_at(connection, destination).await?;
    let mut output = destination.begin_binary()?;
    let (reader, mut copy) = std::io::pipe()?;
    let verifier = tokio::task::spawn_blocking(move || {
        inspect_stream(Box::new(reader), Path::new("the backup"), &key)
    });
    connection
        .download(SaveSnapshot, &(), request, |chunk| {
            room.check(chunk.len())
                .with_context(|| destination.failure())?;
            // This fails only if the verifier has given up, and its result says why.
            let _ = copy.write_all(chunk);
            output.append(chunk)
        })
        .await?;
    drop(copy);
    output.finish()?;
    let summary = verifier.await?;
    summary
        .with_context(|| format!("the backup is saved to {destination}, but it cannot be verified"))
}

/// Keeps a backup from filling the disk of the member's data.
async fn room_at(connection: &Connection, destination: Destination<'_>) -> Result<Room> {
    let reserve = connection.call(GetDiskReserve, &(), &()).await?;
    let place = match destination {
        Destination::File(file) => std::path::absolute(file)?.with_file_name(""),
        Destination::Stdout => "/dev/stdout".into(),
    };
    Ok(Room::at(&place, reserve))
}

/// Stores the key on this machine, which may outlive the members, and returns its path.
fn keep_key(contents: &str) -> Option<PathBuf> {
    let directory = connection::key_dir().context("this user has no configuration directory");
    match directory.and_then(|directory| Ok(keep_backup_keys(&directory, contents)?)) {
        Ok(keys) => Some(keys.path().to_owned()),
        Err(error) => {
            note(&format!(
                "warning: the key is only on the member's machine: {error:#}"
            ));
            None
        }
    }
}

/// Gives the restore command now, because no member may be left to explain it later.
fn restore_advice(
    destination: Destination<'_>,
    passphrase_file: Option<&Path>,
    key_file: Option<&Path>,
) -> String {
    let file = match destination {
        Destination::File(path) => path,
        Destination::Stdout => Path::new("FILE"),
    };
    let key = match (passphrase_file, key_file) {
        (Some(path), _) => format!(" --passphrase-file {}", shell_word(path)),
        (None, Some(path)) => format!(" --key-file {}", shell_word(path)),
        (None, None) => String::new(),
    };
    format!(
        "If all members are lost: coracle snapshot restore {} --data-dir DIR{key}",
        shell_word(file)
    )
}

fn inspect(file: &Path, key: &BackupKey) -> Result<()> {
    let key = backup_key(key)?;
    let backups = list_backups(file, &key)?;
    if !backups.is_empty() {
        let mut rows = vec![["BACKUP", "SAVED AT", "COMPLETE", "REPOSITORY"].map(str::to_owned)];
        rows.extend(backups.iter().map(|backup| {
            let repository = backup.repository.file_name().unwrap_or_default();
            [
                backup.short_id().to_owned(),
                rfc3339(backup.saved_at),
                if backup.is_complete { "yes" } else { "no" }.to_owned(),
                repository.to_string_lossy().into_owned(),
            ]
        }));
        table(&rows);
        print_line(&format!(
            "\nName a backup as {}. The directory alone stands for this one:",
            file.join("BACKUP").display()
        ));
    }
    let summary = coracle::inspect_backup(file, &key)?;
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
        ("Saved at", &rfc3339(summary.saved_at)),
        (
            "Saved by",
            &format!("Coracle {}, format {}", summary.version, summary.format),
        ),
        ("Encrypted by", &encrypted_by),
        ("Revision", &summary.revision.to_string()),
        ("Index", &summary.index.to_string()),
        ("Term", &summary.term.to_string()),
        ("Last change", &rfc3339(summary.time)),
    ] {
        print_line(&format!("{:<14}{value}", format!("{name}:")));
    }
    print_line("Objects:");
    for (resource, count) in &summary.objects {
        print_line(&format!("  {resource:<51} {count}"));
    }
    print_files(&summary, print_line);
    for missing in &summary.missing {
        print_line(&format!("It lacks the {missing}"));
    }
    print_line("All checksums are valid.");
    if !summary.unserved.is_empty() {
        print_line("This version of Coracle would not serve:");
    }
    for object in &summary.unserved {
        print_line(&format!("  {object}"));
    }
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
    let revision = summary.revision;
    let saved_at = rfc3339(summary.saved_at);
    print_line(&format!(
        "{} holds the cluster as it was at {saved_at}, revision {revision}.",
        data_dir.display()
    ));
    print_files(&summary, print_line);
    print_line(
        "Do not restart the old members: they would form a second cluster with the same keys.",
    );
    print_line(
        "Stop the old workers too, and keep every old data directory: its `volumes` may be newer than the backup.",
    );
    let address = summary.shared_address;
    print_line(&format!(
        "In case this is a drill, the cluster has no shared address and no name under .local. \
         If the old cluster is gone for good, run after the start: coracle settings --address {}",
        address.map_or_else(|| "none".to_owned(), |address| address.to_string())
    ));
    print_line(&format!(
        "Start it: coracle up --data-dir {}",
        shell_word(data_dir)
    ));
    check_is_complete(&summary, "the cluster is restored, but it lacks")
}

fn print_files(summary: &BackupSummary, print: impl Fn(&str)) {
    if !summary.files.is_empty() {
        print("Images and volumes:");
    }
    for part in &summary.files {
        print(&format!("  {part}"));
    }
    for data in &summary.left_out {
        print(&format!("It leaves out {data}."));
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
