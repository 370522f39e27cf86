//! Reads and writes a kubeconfig's file, which stays private and keeps its owner.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use coracle_api::codec::yaml;
use coracle_disk::NewFile;
use coracle_os::input;
use serde_json::{Map, Value, json};

pub(super) fn read_file(path: &Path) -> Result<Map<String, Value>> {
    let bytes = match input::read(path, input::TEXT_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    let malformed = |cause: &str| {
        anyhow!(
            "{} is not a kubeconfig: {cause}; repair the file, or choose another with --kubeconfig",
            path.display()
        )
    };
    let mut documents =
        yaml::parse_documents(&bytes).map_err(|error| malformed(&error.to_string()))?;
    match if documents.is_empty() {
        Value::Null
    } else {
        documents.swap_remove(0)
    } {
        Value::Null => {
            let empty = json!({"apiVersion": "v1", "kind": "Config", "clusters": [], "contexts": [], "users": [], "preferences": {}});
            Ok(empty.as_object().cloned().unwrap_or_default())
        }
        Value::Object(config) => Ok(config),
        _ => Err(malformed("it is not a YAML mapping")),
    }
}

/// Replaces the kubeconfig. The file is private because it contains a token.
pub(super) fn save(path: &Path, config: &Map<String, Value>) -> Result<()> {
    write_private(path, &yaml::to_string(&Value::Object(config.clone())))
}

/// Returns the owner and group of a path if this process is root. Files that root creates in a
/// user's home are handed over to that user.
#[cfg(unix)]
fn inherited_owner(of: &Path) -> Option<(Option<u32>, Option<u32>)> {
    use std::os::unix::fs::MetadataExt as _;

    let of = if of.as_os_str().is_empty() {
        Path::new(".")
    } else {
        of
    };
    let found = fs::metadata(of)
        .ok()
        .filter(|_| rustix::process::geteuid().is_root())?;
    Some((Some(found.uid()), Some(found.gid())))
}

/// Creates a directory and its parents. Each new directory gets the owner of its parent.
pub(super) fn make_directory(directory: &Path) -> std::io::Result<()> {
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
    let missing: Vec<&Path> = directory.ancestors().take_while(is_missing).collect();
    fs::create_dir_all(directory)?;
    #[cfg(unix)]
    for created in missing.into_iter().rev() {
        if let Some((user, group)) = created.parent().and_then(inherited_owner) {
            std::os::unix::fs::lchown(created, user, group)?;
        }
    }
    #[cfg(not(unix))]
    drop(missing);
    Ok(())
}

/// Durably replaces a file that only its owner may read. An existing file keeps its owner, and a
/// new one gets its directory's owner.
pub(crate) fn write_private(path: &Path, text: &str) -> Result<()> {
    let what = || format!("cannot write {}", path.display());
    if let Some(directory) = path
        .parent()
        .filter(|directory| !directory.as_os_str().is_empty())
    {
        make_directory(directory).with_context(what)?;
    }
    // Preserve a symlink by replacing its target.
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let mut new = NewFile::begin(&target).with_context(what)?;
    #[cfg(unix)]
    if let Some((user, group)) =
        inherited_owner(&target).or_else(|| inherited_owner(target.parent()?))
    {
        std::os::unix::fs::fchown(new.file(), user, group).with_context(what)?;
    }
    new.file()
        .write_all(text.as_bytes())
        .and_then(|()| new.finish())
        .with_context(what)
}
