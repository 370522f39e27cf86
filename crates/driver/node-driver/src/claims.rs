//! Lists the volumes in a data directory without needing the log or its keys. Commands use this
//! to name the volumes that they would destroy.
//!
//! A file next to each volume's directory names its claim, so the list also includes directories
//! that the cluster has forgotten.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use coracle_api::storage::kept::KeptReason;
use coracle_member_handle::Error;
use coracle_volume_driver::kept::Kept;
use coracle_volume_driver::{COPIES_DIRECTORY, claim_of_copy};

/// The subdirectory of a data directory that holds the volumes.
pub const VOLUMES: &str = "volumes";

/// A claim's files on this machine. It displays as `NAMESPACE/NAME (DIRECTORY)`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct LocalVolume {
    /// `NAMESPACE/NAME` of the volume's last claim, if it was recorded.
    pub claim: Option<String>,
    /// The directory that holds the files.
    pub directory: PathBuf,
    /// Whether this is a copy of a replicated volume, of which other members may have more.
    pub is_replicated: bool,
    /// Whether these are kept files, in whose place the claim has got others.
    pub is_replaced: bool,
}

impl fmt::Display for LocalVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} ({})",
            self.claim.as_deref().unwrap_or("an unknown claim"),
            self.directory.display()
        )
    }
}

/// Returns the volumes that deleting a data directory would destroy, sorted by claim. The cluster
/// may be running.
///
/// # Errors
///
/// Fails if a directory cannot be read.
pub fn local_volumes(directory: &Path) -> Result<Vec<LocalVolume>, Error> {
    let mut found = Vec::new();
    for child in directories(directory)? {
        let name = child.file_name().unwrap_or_default().to_string_lossy();
        if name == VOLUMES {
            found.extend(directories(&child)?.into_iter().map(|volume| LocalVolume {
                claim: claim_of(&volume),
                is_replaced: is_replaced(&volume),
                directory: volume,
                is_replicated: false,
            }));
        } else if name == COPIES_DIRECTORY {
            found.extend(directories(&child)?.into_iter().map(|copy| LocalVolume {
                claim: claim_of_copy(&copy),
                is_replaced: is_replaced(&copy),
                directory: copy,
                is_replicated: true,
            }));
        } else if name.starts_with("member-") || name.starts_with("before-recovery-") {
            found.extend(local_volumes(&child)?);
        }
    }
    found.sort();
    Ok(found)
}

fn is_replaced(directory: &Path) -> bool {
    Kept::at(directory).is_some_and(|kept| kept.files.reason == KeptReason::Replaced)
}

/// Returns the names of the directories in [`VOLUMES`] of one member's data directory.
///
/// # Errors
///
/// Fails if that directory exists but cannot be read.
pub fn volume_names(directory: &Path) -> Result<BTreeSet<String>, Error> {
    let parent = directory.join(VOLUMES);
    if !parent.is_dir() {
        return Ok(BTreeSet::new());
    }
    let name = |path: PathBuf| Some(path.file_name()?.to_str()?.to_owned());
    Ok(directories(&parent)?.into_iter().filter_map(name).collect())
}

/// Lists the subdirectories of `path`, excluding symlinks.
fn directories(path: &Path) -> Result<Vec<PathBuf>, Error> {
    let directory = |entry: io::Result<fs::DirEntry>| {
        let entry = entry?;
        Ok(entry.file_type()?.is_dir().then(|| entry.path()))
    };
    let listed = fs::read_dir(path).and_then(|entries| {
        entries
            .map(directory)
            .filter_map(io::Result::transpose)
            .collect()
    });
    listed.map_err(|source| Error::file("read", path, source))
}

/// Returns the path of the file that names the claim of a volume's directory.
pub(crate) fn claim_file(directory: &Path) -> PathBuf {
    directory.with_added_extension("claim")
}

pub(crate) fn claim_of(directory: &Path) -> Option<String> {
    fs::read_to_string(claim_file(directory))
        .ok()
        .or_else(|| Some(Kept::at(directory)?.files.title()))
}

/// Records the claim of a volume's directory. A failure only makes later listings less informative.
pub(crate) fn record(directory: &Path, claim: &str) {
    if !claim.is_empty()
        && claim_of(directory).as_deref() != Some(claim)
        && let Err(error) = coracle_disk::write_file(&claim_file(directory), claim.as_bytes())
    {
        tracing::warn!(%error, claim, "the name of a claim is not stored next to its directory");
    }
}

/// The message for a member that the cluster has removed.
pub fn advice_for_removed(directory: Option<&Path>) -> String {
    const REMOVED: &str = "this member was removed from the cluster";
    let Some(directory) = directory else {
        return REMOVED.into();
    };
    let steps = "rename its data directory, join under the same name, and move the contents of its old `volumes` into the new one";
    format!(
        "{REMOVED}; to join anew and keep its claims, {steps}; or {}",
        hint_to_delete(directory)
    )
}

/// Returns the command that deletes a member's data, along with the volumes that it would destroy.
pub fn hint_to_delete(directory: &Path) -> String {
    let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    let volumes = match local_volumes(&directory) {
        Ok(volumes) => {
            let (copies, local): (Vec<_>, Vec<_>) = volumes.iter().partition(|it| it.is_replicated);
            let only = "that destroys the only copy of these claims, so save their files first";
            let one = "that destroys a copy of these replicated claims, so check first that other members have theirs";
            clause(only, &local) + &clause(one, &copies)
        }
        Err(error) => {
            format!("; that also destroys its volumes, which are not listed here: {error}")
        }
    };
    format!(
        "delete its data: `coracle down --delete-data --data-dir {}`{volumes}",
        shell_word(&directory)
    )
}

/// Returns a clause that lists volumes after a heading, or nothing if there are none.
fn clause(heading: &str, volumes: &[&LocalVolume]) -> String {
    if volumes.is_empty() {
        return String::new();
    }
    let volumes: Vec<String> = volumes.iter().map(ToString::to_string).collect();
    format!("; {heading}: {}", volumes.join(", "))
}

/// Quotes a path for a command that the user may paste. The default data directory on macOS
/// contains a space.
pub fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    if cfg!(windows) {
        format!("\"{text}\"")
    } else {
        shlex::try_quote(&text).unwrap_or_default().into_owned()
    }
}

#[cfg(test)]
mod tests {
    use coracle_api::storage::kept::KeptFiles;

    use super::*;

    #[test]
    fn the_volumes_of_all_members_are_listed_also_without_the_name_of_their_claim() {
        let data = tempfile::tempdir().unwrap();
        let directories = [
            "before-recovery-7/member-1/volumes/a",
            "member-2/volumes/b",
            "volumes/c",
            "wasm/volumes/d",
        ];
        for (directory, claim) in
            directories
                .into_iter()
                .zip(["", "shop/db", "shop/queue", "no/volume"])
        {
            fs::create_dir_all(data.path().join(directory).join("volumes/inner")).unwrap();
            record(&data.path().join(directory), claim);
        }
        let found = local_volumes(data.path()).unwrap();
        let found: Vec<_> = found
            .iter()
            .map(|it| it.to_string().replace(data.path().to_str().unwrap(), ""))
            .collect();
        let unknown = "an unknown claim (/before-recovery-7/member-1/volumes/a)";
        assert_eq!(
            found,
            [
                unknown,
                "shop/db (/member-2/volumes/b)",
                "shop/queue (/volumes/c)"
            ]
        );
    }

    #[test]
    fn only_its_record_makes_a_copy_a_replaced_one() {
        let data = tempfile::tempdir().unwrap();
        let copies = data.path().join(COPIES_DIRECTORY);
        fs::create_dir_all(copies.join("a.replaced-1")).unwrap();
        for (name, reason) in [("b", KeptReason::Deleted), ("c", KeptReason::Replaced)] {
            let copy = copies.join(name);
            fs::create_dir(&copy).unwrap();
            let files = KeptFiles {
                reason,
                ..KeptFiles::default()
            };
            assert!(Kept::beside(&copy, files).keep_if_room(&copy).unwrap());
        }
        let found = local_volumes(data.path()).unwrap();
        let replaced: Vec<bool> = found.iter().map(|it| it.is_replaced).collect();
        assert_eq!(replaced, [false, false, true]);
    }

    #[test]
    fn the_advice_does_not_call_a_replicated_copy_the_only_one() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir_all(data.path().join(COPIES_DIRECTORY).join("a")).unwrap();
        let hint = hint_to_delete(data.path());
        assert!(hint.contains("a copy of these replicated claims"), "{hint}");
        assert!(!hint.contains("the only copy"), "{hint}");
    }

    #[cfg(unix)]
    #[test]
    fn the_advice_quotes_a_path_with_a_space() {
        assert!(
            hint_to_delete(Path::new("/no such directory"))
                .contains("--data-dir '/no such directory'`")
        );
    }
}
