//! Finds the key or the passphrase that opens a backup.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use coracle::cli::backup::kept_backup_keys;
use coracle_routes::table::GetBackupKey;

use crate::args::BackupKey;
use crate::connection::{self, Connection};

/// Returns the contents of the cluster's key file.
pub(crate) async fn fetch_key(connection: &Connection) -> Result<String> {
    Ok(connection.call(GetBackupKey, &(), &()).await?.contents)
}

pub(crate) fn backup_key(key: &BackupKey) -> Result<coracle::BackupKey> {
    Ok(match (&key.key_file, &key.passphrase_file) {
        (Some(file), _) => coracle::BackupKey::File(file.clone()),
        (None, Some(file)) => coracle::BackupKey::Passphrase(passphrase(file)?),
        (None, None) => {
            let kept = connection::key_dir().as_deref().map(kept_backup_keys);
            coracle::BackupKey::Known(kept.unwrap_or_default())
        }
    })
}

/// Like [`backup_key`], but the default also includes the running cluster's key.
pub(crate) async fn backup_key_on(
    connection: &Connection,
    key: &BackupKey,
) -> Result<coracle::BackupKey> {
    let mut key = backup_key(key)?;
    if let coracle::BackupKey::Known(known) = &mut key {
        known.push(fetch_key(connection).await?);
    }
    Ok(key)
}

/// Reads a passphrase from the first line of a file.
pub(crate) fn passphrase(file: &Path) -> Result<String> {
    let text = coracle_os::input::read_text(file)
        .with_context(|| format!("cannot read {}", file.display()))?;
    match text.lines().next() {
        Some(line) if !line.trim().is_empty() => Ok(line.to_owned()),
        _ => bail!("{} has no passphrase in its first line", file.display()),
    }
}
