//! A container's private `/`, and its working directory.

use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use coracle_runtime::ContainerSpec;

use super::{Access, Folder, Mounts, Preopen};
use crate::invocation::absolute;
use crate::open_files::OpenFiles;
use crate::usage::Meter;

/// The most levels of a folder that is made for a manifest's path. The libraries create folders
/// recursively.
const LEVELS_MAX: usize = 64;

/// The root of a container that has not run yet, so no guest has put a link into it. The links of
/// its image stay inside it.
pub(super) struct Root {
    host: PathBuf,
    read_only: bool,
    pub(super) meter: Option<Meter>,
}

impl Root {
    /// Makes the root, with `/tmp` and the mount points, so that a listing shows them.
    pub(super) fn create(
        host: PathBuf,
        spec: &ContainerSpec,
        mounts: &[Preopen],
        meter: Option<Meter>,
    ) -> Result<Self, String> {
        let root = Self {
            host,
            read_only: spec.security.read_only_root,
            meter,
        };
        // `/tmp` comes first, because it also makes the root for a mount at `/`.
        for path in std::iter::once("/tmp")
            .chain(mounts.iter().map(|mount| mount.guest.as_str()))
            .chain(spec.working_dir.as_deref())
        {
            root.folder(path)?;
        }
        Ok(root)
    }

    /// Makes the folder that the guest sees at a path, and returns where it is.
    pub(super) fn folder(&self, guest: &str) -> Result<PathBuf, String> {
        coracle_os::names::check(guest).map_err(|error| format!("make {guest}: {error}"))?;
        let inside = PathBuf::from(format!(".{}", absolute(guest)));
        if inside.components().count() > LEVELS_MAX {
            return Err(format!(
                "a path of the container has more than {LEVELS_MAX} levels"
            ));
        }
        let folder = self.host.join(inside);
        fs::create_dir_all(&folder).map_err(|error| format!("make {guest}: {error}"))?;
        Ok(folder)
    }

    pub(super) fn preopen(&self) -> Preopen {
        let folder = Folder::counted(self.host.clone(), self.meter.clone());
        Preopen {
            folder,
            guest: "/".to_owned(),
            read_only: self.read_only,
        }
    }
}

/// Copies the files of an image into a new root. The guest may write to them, so hard links would
/// not do.
pub(super) fn copy(image: &Path, root: &Path) -> io::Result<()> {
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        fs::create_dir(root.join(&folder))?;
        for entry in fs::read_dir(image.join(&folder))? {
            let entry = entry?;
            let path = folder.join(entry.file_name());
            let kind = entry.file_type()?;
            if kind.is_dir() {
                folders.push(path);
            } else if kind.is_symlink() {
                let target = fs::read_link(entry.path())?;
                if !stays_inside(&target, folder.iter().count()) {
                    return Err(io::Error::other(format!(
                        "the link /{} leads out of the image",
                        path.display()
                    )));
                }
                #[cfg(unix)]
                std::os::unix::fs::symlink(target, root.join(path))?;
            } else {
                fs::copy(entry.path(), root.join(path))?;
            }
        }
    }
    Ok(())
}

/// Whether a link goes at most `depth` folders up, and then only down. The node follows these links
/// when it makes mount points.
fn stays_inside(target: &Path, depth: usize) -> bool {
    let parts = target
        .components()
        .skip_while(|part| *part == Component::CurDir)
        .enumerate();
    let is_up =
        |(level, part): &(usize, Component<'_>)| *part == Component::ParentDir && *level < depth;
    parts
        .skip_while(is_up)
        .all(|(_, part)| matches!(part, Component::Normal(_)))
}

/// Makes the working directory the first preopen: WASI 0.1 has no working directory, and Go and zig
/// start in the first folder.
pub(super) fn start_in(
    mounts: &mut Mounts,
    working_dir: &str,
    open: &OpenFiles,
) -> Result<(), String> {
    let path = Path::new(working_dir);
    if let Some(index) = mounts
        .preopens
        .iter()
        .position(|preopen| Path::new(&preopen.guest) == path)
    {
        mounts.preopens[..=index].rotate_right(1);
        return Ok(());
    }
    let failed = |error| format!("enter the working directory {working_dir}: {error}");
    // Other containers may put links into a volume: the folder is made and opened inside of it.
    let found = mounts.locate(path, Access::CreateFolders).map_err(failed)?;
    let host = mounts
        .innermost(path)
        .map(|(above, rest)| above.folder.host.join(rest))
        .unwrap_or_default();
    let folder = Folder::inside(found.dir, &host, found.meter, open).map_err(failed)?;
    mounts.preopens.insert(
        0,
        Preopen {
            folder,
            guest: working_dir.to_owned(),
            read_only: found.read_only,
        },
    );
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_root_gets_only_links_that_stay_inside_it() {
        for (target, is_copied) in [
            ("./../b/c", true),
            (".", true),
            ("../..", false),
            ("/b", false),
            ("b/..", false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir_all(dir.path().join("image/a")).unwrap();
            std::os::unix::fs::symlink(target, dir.path().join("image/a/link")).unwrap();
            assert_eq!(
                copy(&dir.path().join("image"), &dir.path().join("root")).is_ok(),
                is_copied,
                "{target}"
            );
        }
    }
}
