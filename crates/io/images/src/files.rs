//! An image's files, which become a container's root file system, and the programs among them.
//!
//! After [`Unpacked::new`], every symlink is relative and points inside the tree. A guest can
//! follow it, and it cannot escape from any copy of the tree.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};
use tempfile::{NamedTempFile, TempDir};

use crate::digest::{digest, digest_of_tree};
use crate::error::{ProgramError, UnpackError};
use crate::registry::unpack::BYTES_MAX;
use crate::registry::{Described, OciDescriptor};

/// The maximum number of symlinks followed for one path, as on Linux.
const LINKS_MAX: usize = 40;
/// The size limit of a program, in bytes. Compiling takes about twenty times its size in memory.
pub const IMAGE_SIZE_MAX: usize = 256 << 20;

/// The command and environment from the config of an image that has a file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageConfig {
    /// The program and its first arguments.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub entrypoint: Vec<String>,
    /// The default arguments for a container that specifies none. Without an entry point, the first
    /// one is the program.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cmd: Vec<String>,
    /// The environment, each variable as `NAME=value`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<String>,
    /// The working directory, or empty if the image does not set one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    /// The description of an application. If it is set, the image's files are in a single
    /// directory, each under its [`content_name`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub application: Option<Description>,
}

/// The layer that describes an application: several programs with their files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Description {
    /// The layer's media type, which ends with `+config`.
    pub media_type: String,
    /// The digest of the layer's contents.
    pub digest: String,
}

/// Returns the file name for an application's content, or `None` if `digest` is not a SHA-256
/// digest.
pub fn content_name(digest: &str) -> Option<String> {
    // The digest comes from a manifest and becomes a file name, so it must be validated.
    let is_hex = |hex: &&str| hex.len() == 64 && hex.bytes().all(|digit| digit.is_ascii_hexdigit());
    digest
        .strip_prefix("sha256:")
        .filter(is_hex)
        .map(|hex| format!("sha256-{hex}"))
}

/// The file system of an image in the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageFiles {
    /// The name of the directory, which images with the same layers share.
    pub(crate) id: String,
    /// The total size of the files, in bytes.
    pub size: u64,
    /// The path of the image's own program, without the leading `/`.
    pub(crate) program: PathBuf,
    /// The digests of other programs that containers have selected, by relative path.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) chosen: BTreeMap<PathBuf, String>,
    /// The digest of all files and symlinks.
    pub(crate) checksum: String,
}

/// An image's unpacked files, ready to be moved into the store.
#[derive(Debug)]
pub struct Unpacked {
    pub(crate) files: ImageFiles,
    /// `None` if the store already has the files.
    pub(crate) tree: Option<TempDir>,
}

impl Unpacked {
    /// Finalizes the tree unpacked from `layers`, and also returns a copy of its program. If the
    /// config names no program and the tree has exactly one, that becomes the entry point. An
    /// application is represented by its first program.
    ///
    /// The error is a sentence that starts with "it".
    pub(crate) fn new(
        tree: TempDir,
        layers: &[OciDescriptor],
        config: &mut ImageConfig,
        application: Option<Described>,
    ) -> Result<(Self, NamedTempFile), UnpackError> {
        let top = tree.path();
        // Confine symlinks before opening anything, so that no path below can leave the tree.
        let found = confine_links(top).map_err(UnpackError::Io)?;
        let program = if let Some(Described {
            description,
            program,
        }) = application
        {
            config.application = Some(Description {
                media_type: description.media_type,
                digest: description.digest,
            });
            content_name(&program)
                .ok_or(UnpackError::UnsupportedDigest { digest: program })?
                .into()
        } else if let Some(name) = config.entrypoint.first().or(config.cmd.first()) {
            let program = find(top, name, &config.working_dir, &config.env, |path| {
                top.join(path).is_file()
            });
            program.ok_or_else(|| UnpackError::EntrypointNotFound { name: name.clone() })?
        } else {
            let mut programs = found
                .iter()
                .map(|(path, _)| path)
                .filter(|path| has_wasm_extension(path));
            let first = programs.next().ok_or(UnpackError::NoEntrypoint)?;
            config.entrypoint.extend(
                programs
                    .next()
                    .is_none()
                    .then(|| format!("/{}", first.display())),
            );
            first.clone()
        };
        let mut from = open_program(&top.join(&program)).map_err(UnpackError::Program)?;
        let mut file =
            NamedTempFile::new_in(top.parent().unwrap_or(top)).map_err(UnpackError::Io)?;
        io::copy(&mut from, file.as_file_mut()).map_err(UnpackError::Io)?;
        // Each container gets a copy of the tree. Most images contain only their program, which the
        // container does not need a copy of.
        let size = if found.len() == 1 && config.application.is_none() {
            fs::remove_file(top.join(&program)).map_err(UnpackError::Io)?;
            0
        } else {
            copied_size(&found)?
        };
        // Hash the whole descriptors, because a layer's annotation can determine its file name.
        let named = serde_json::to_vec(layers).map_err(|error| UnpackError::Io(error.into()))?;
        let id = digest(&named).replace(':', "-");
        let checksum = digest_of_tree(top).map_err(UnpackError::Io)?;
        let files = ImageFiles {
            id,
            size,
            program,
            chosen: BTreeMap::new(),
            checksum,
        };
        Ok((
            Self {
                files,
                tree: Some(tree),
            },
            file,
        ))
    }
}

/// Returns the size of a container's copy of these files. A hard link takes no space in a layer,
/// but the copy contains the file once per link.
fn copied_size(files: &[(PathBuf, u64)]) -> Result<u64, UnpackError> {
    let size = files
        .iter()
        .fold(0_u64, |sum, (_, size)| sum.saturating_add(*size));
    (size <= BYTES_MAX)
        .then_some(size)
        .ok_or(UnpackError::TooLarge { limit: BYTES_MAX })
}

pub(crate) fn has_wasm_extension(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension.eq_ignore_ascii_case("wasm"))
}

/// Opens a module or component. The error completes a sentence whose subject is the file.
pub(crate) fn open_program(path: &Path) -> Result<File, ProgramError> {
    let open = || File::open(path).map_err(ProgramError::Unreadable);
    let mut file = open()?;
    let mut head = [0; 8];
    if file.read_exact(&mut head).is_err() || !head.starts_with(b"\0asm") {
        return Err(ProgramError::NotWasm);
    }
    match file.metadata().map_or(0, |found| found.len()) {
        size if size > IMAGE_SIZE_MAX as u64 => Err(ProgramError::TooLarge {
            size,
            limit: IMAGE_SIZE_MAX,
        }),
        // Reopen the file so that the caller reads it from the start.
        _ => open(),
    }
}

/// Finds the program that a command names, relative to `top`. A name without `/` is looked up in
/// the `PATH` of `env` first. The working directory and the root come next, as in runwasi.
pub(crate) fn find(
    top: &Path,
    name: &str,
    working_dir: &str,
    env: &[String],
    exists: impl Fn(&Path) -> bool,
) -> Option<PathBuf> {
    let search = env
        .iter()
        .rev()
        .find_map(|variable| variable.strip_prefix("PATH="))
        .filter(|_| !name.contains('/'));
    let directories = search
        .into_iter()
        .flat_map(|search| search.split(':'))
        .chain([working_dir, "/"]);
    directories
        .filter_map(|directory| resolve(top, &Path::new(directory).join(name)))
        .find(|path| exists(path))
}

/// Resolves a path as if `top` were the root. The result is relative, contains no symlinks, and
/// need not exist. Returns `None` if there are too many symlinks or the platform forbids a name.
fn resolve(top: &Path, path: &Path) -> Option<PathBuf> {
    let names = |path: &Path| -> Vec<OsString> {
        let components = path
            .components()
            .filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir));
        components
            .rev()
            .map(|part| part.as_os_str().to_owned())
            .collect()
    };
    let mut left = names(path);
    let mut here = PathBuf::new();
    let mut links = 0;
    while let Some(name) = left.pop() {
        coracle_os::names::check(&name).ok()?;
        if name == ".." {
            // At the root this does nothing, so `..` cannot leave the tree.
            here.pop();
        } else if let Ok(target) = fs::read_link(top.join(&here).join(&name)) {
            links += 1;
            if links > LINKS_MAX {
                return None;
            }
            if target.has_root() {
                here.clear();
            }
            left.extend(names(&target));
        } else {
            here.push(name);
        }
    }
    Some(here)
}

/// Rewrites each symlink as a direct, relative path to its final target, and removes those that
/// cannot be resolved. Returns everything except directories, with sizes.
fn confine_links(top: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        // Collect the entries first, because the loop modifies the directory.
        for entry in fs::read_dir(top.join(&directory))?.collect::<io::Result<Vec<_>>>()? {
            let path = directory.join(entry.file_name());
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                directories.push(path);
                continue;
            }
            if metadata.is_symlink() {
                let end = resolve(top, &path);
                fs::remove_file(entry.path())?;
                let Some(end) = end else { continue };
                let shared = directory
                    .iter()
                    .zip(&end)
                    .take_while(|(one, other)| one == other)
                    .count();
                let up = directory.iter().skip(shared).map(|_| "..".as_ref());
                let target: PathBuf = std::iter::once(".".as_ref())
                    .chain(up)
                    .chain(end.iter().skip(shared))
                    .collect();
                link(&target, &entry.path())?;
            }
            found.push((path, metadata.len()));
        }
    }
    found.sort();
    Ok(found)
}

#[cfg(unix)]
fn link(target: &Path, path: &Path) -> io::Result<()> {
    std::os::unix::fs::symlink(target, path)
}

/// On Windows, a layer with a symlink is rejected before it gets here.
#[cfg(not(unix))]
fn link(_target: &Path, _path: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn every_link_ends_inside_the_tree_as_if_that_were_the_root() {
        let tree = tempfile::tempdir().unwrap();
        fs::create_dir_all(tree.path().join("usr/lib")).unwrap();
        let links = [
            ("lib", "/usr/lib", Some("./usr/lib")),
            ("usr/lib/up", "../../../../etc", Some("./../../etc")),
            ("usr/through", "/lib/../share", Some("./share")),
            ("root", "..", Some(".")),
            ("circle", "circle", None),
        ];
        for (path, target, _) in links {
            link(target.as_ref(), &tree.path().join(path)).unwrap();
        }
        confine_links(tree.path()).unwrap();
        for (path, _, expected) in links {
            assert_eq!(
                fs::read_link(tree.path().join(path)).ok(),
                expected.map(PathBuf::from),
                "{path}"
            );
        }
    }

    #[test]
    fn each_hard_link_counts_towards_the_size_of_an_image() {
        let links = |count| copied_size(&vec![(PathBuf::new(), 1 << 30); count]);
        assert!(matches!(links(4), Ok(BYTES_MAX)) && links(5).is_err());
    }

    #[test]
    fn a_program_is_looked_for_in_the_path_then_the_working_directory_and_then_the_root() {
        let tree = tempfile::tempdir().unwrap();
        let all = ["bin/a", "app/a", "app/b", "b", "c"].map(Path::new);
        let found = |name| {
            find(
                tree.path(),
                name,
                "/app",
                &["PATH=/sbin:/bin".into()],
                |path| all.contains(&path),
            )
        };
        for (name, expected) in [
            ("a", "bin/a"),
            ("./a", "app/a"),
            ("b", "app/b"),
            ("/b", "b"),
            ("c", "c"),
            ("../../b", "b"),
        ] {
            assert_eq!(found(name), Some(expected.into()), "{name}");
        }
        assert_eq!(found("/a"), None);
    }
}
