//! A container's mounts, and path resolution within them.
//!
//! WASI gives guests only whole directories. This module adds what a kernel's mount table would
//! provide: single files at mount points, and protected node paths that no mount exposes. It
//! resolves a path one component at a time from open directories, so a guest that swaps links
//! concurrently cannot redirect the call.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::path::{Component, Path, PathBuf, Prefix};
use std::sync::Arc;

use cap_std::ambient_authority;
use cap_std::fs::{Dir, Metadata};
use coracle_os::errno::{EBUSY, ELOOP, ENAMETOOLONG, ENOENT, ENOTDIR, EPERM};
use coracle_os::names;

use super::{Directory, Preopen};
use crate::attributes::FileAttributes;
use crate::replicated::{LockHolder, PendingOpen, Skeleton};
use crate::usage::{Accessed, FileMeter, FileReader, Meter};

/// The maximum number of symbolic links in one path, as on Linux.
const LINKS_MAX: usize = 40;
/// The maximum length of a path in bytes, as on Linux.
pub const PATH_MAX: usize = 4_096;

/// A file's device and inode.
pub(crate) type Identity = (u64, u64);

/// The files that a container sees.
#[derive(Debug, Default)]
pub struct Mounts {
    /// The preopened directories, with the working directory first.
    pub preopens: Vec<Preopen>,
    /// Replaces the machine's inode numbers and file times under virtual time.
    pub attributes: Option<FileAttributes>,
    /// The single files, keyed by the directory and name of their mount point.
    files: BTreeMap<(Identity, OsString), MountedFile>,
    /// The host path of each single file, keyed by its path in the container.
    host_files: BTreeMap<PathBuf, PathBuf>,
    /// The absolute paths to hide. Empty if the container mounts no path of the node.
    protected: Vec<PathBuf>,
    /// The canonical paths of the node's directories that the container may write.
    pub(super) writable: Vec<PathBuf>,
}

/// A single file of a volume.
#[derive(Debug)]
pub(super) struct MountedFile {
    pub(super) directory: Directory,
    pub(super) name: OsString,
    pub(super) read_only: bool,
}

/// What a call does with the last component of its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Follows it if it is a symbolic link.
    Follow,
    /// Uses it as is, even if it is a symbolic link.
    NoFollow,
    /// Removes, renames, replaces or hard-links it.
    Move,
    /// Requires it to be a directory. Missing directories along the whole path are created, unless
    /// the mount is read-only.
    CreateDirectories,
}

impl Access {
    /// The access of a call with or without the flag `symlink-follow`.
    pub fn following(follows: bool) -> Self {
        if follows {
            Self::Follow
        } else {
            Self::NoFollow
        }
    }
}

/// A resolved path: one name in an open directory. Operations on it must not follow symbolic links.
#[derive(Debug)]
pub struct Location {
    /// The parent directory.
    pub dir: Dir,
    /// The name within `dir`, which need not exist.
    pub name: OsString,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// Counts the mount's changes, or `None` if the mount is not metered.
    pub meter: Option<Meter>,
    /// Whether this is in a directory that the node shares with other programs, as a `hostPath` is.
    pub is_on_node: bool,
}

impl Location {
    /// The metadata of the name itself, even if it is a link.
    pub fn metadata(&self) -> io::Result<Metadata> {
        self.dir.symlink_metadata(&self.name)
    }

    /// Opens a regular file for reading. Anything else is rejected, because opening a pipe would
    /// block the thread until there is a writer.
    pub fn open_file(&self) -> io::Result<FileReader> {
        let file = Arc::new(self.open_on_host()?);
        let meter = FileMeter::new(self.meter.as_ref(), &file)?;
        Ok(FileReader::new(file, meter, 0))
    }

    /// Like [`Self::open_file`], but returns the host's file, which has no data in a skeleton.
    pub(crate) fn open_on_host(&self) -> io::Result<File> {
        let found = self.metadata()?;
        if !found.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        let file = self.dir.open(&self.name)?;
        expect(identity(&found), &file.metadata()?).map(|()| file.into_std())
    }

    pub(super) fn skeleton(&self) -> Option<&Skeleton> {
        self.meter.as_ref()?.skeleton.as_deref()
    }

    pub(crate) fn lock_holder(&self) -> Option<&Arc<LockHolder>> {
        self.meter.as_ref()?.lock_holder.as_ref()
    }

    /// Returns up to `count` names of a directory, in no particular order.
    pub fn names(&self, count: usize) -> io::Result<Vec<OsString>> {
        let dir = self.open_dir()?;
        if let Some(skeleton) = self.skeleton() {
            let entries = skeleton.list(&dir.into_std_file())?.into_iter();
            return Ok(entries.take(count).map(|entry| entry.name).collect());
        }
        let entries = dir.entries()?.take(count);
        entries.map(|entry| Ok(entry?.file_name())).collect()
    }

    /// Opens a directory, failing if a link has taken its place.
    pub fn open_dir(&self) -> io::Result<Dir> {
        open_dir(&self.dir, &self.name, &self.metadata()?)
    }
}

impl Mounts {
    /// Adds node paths to hide, under both their given and their canonical names.
    pub(super) fn protect(&mut self, paths: &[PathBuf]) {
        self.protected.extend(
            paths
                .iter()
                .flat_map(|path| [Some(path.clone()), path.canonicalize().ok()])
                .flatten(),
        );
        self.protected.sort();
        self.protected.dedup();
    }

    /// Mounts a single file.
    pub(super) fn mount_file(
        &mut self,
        path: PathBuf,
        at: Location,
        file: MountedFile,
    ) -> io::Result<()> {
        self.host_files
            .insert(path, file.directory.host.join(&file.name));
        self.files
            .insert((identity(&at.dir.dir_metadata()?), at.name), file);
        Ok(())
    }

    /// Whether wasmtime can resolve paths unaided in the mount of `meter`. It knows nothing of
    /// single-file mounts, protected paths, or the names that a skeleton still lacks.
    pub fn is_plain(&self, meter: Option<&Meter>) -> bool {
        self.files.is_empty()
            && self.protected.is_empty()
            && !meter.is_some_and(Meter::is_replicated)
    }

    /// Whether the mount of `meter` may be a directory of the node, which has no meter.
    fn is_on_node(&self, meter: Option<&Meter>) -> bool {
        meter.is_none() && !self.protected.is_empty()
    }

    /// Whether any mount is in a replicated volume.
    pub fn has_replicated(&self) -> bool {
        self.skeletons().next().is_some()
    }

    /// Announces that a guest is about to open a file. Keep the result until the descriptor has a
    /// [`FileMeter`].
    pub fn begin_open(&self) -> PendingOpen {
        let mut pending = PendingOpen::default();
        for skeleton in self.skeletons() {
            pending.cover(skeleton);
        }
        pending
    }

    fn skeletons(&self) -> impl Iterator<Item = &Skeleton> {
        let directories = self.preopens.iter().map(|preopen| &preopen.directory);
        directories
            .chain(self.files.values().map(|file| &file.directory))
            .filter_map(|directory| directory.meter.as_ref()?.skeleton.as_deref())
    }

    /// Returns the innermost preopen that contains a guest's absolute path, and the rest of the
    /// path.
    pub fn innermost<'a>(&'a self, path: &'a Path) -> Option<(&'a Preopen, &'a Path)> {
        let above = self
            .preopens
            .iter()
            .filter_map(|preopen| Some((preopen, path.strip_prefix(&preopen.guest).ok()?)));
        above.max_by_key(|(preopen, _)| preopen.guest.len())
    }

    /// Resolves a guest's absolute path.
    pub fn locate(&self, path: &Path, access: Access) -> io::Result<Location> {
        let Some((preopen, rest)) = self.innermost(path) else {
            let reason = format!(
                "{}: not in a volume; a Wasm container has no other files",
                path.display()
            );
            return Err(io::Error::new(io::ErrorKind::NotFound, reason));
        };
        let directory = &preopen.directory;
        self.resolve(
            directory.open()?,
            preopen.read_only,
            directory.meter.as_ref(),
            &Path::new(".").join(rest),
            access,
        )
    }

    /// Translates a container's absolute path to a path on the host. Fails if [`Self::locate`]
    /// currently would, and in a replicated volume, whose data has no path.
    pub fn host_path(&self, path: &Path) -> io::Result<PathBuf> {
        if self.locate(path, Access::Follow)?.skeleton().is_some() {
            let reason = "a file in a replicated volume has no path on the host";
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        }
        let in_directory = || {
            self.innermost(path)
                .map(|(preopen, rest)| preopen.directory.host.iter().chain(rest).collect())
        };
        self.host_files
            .get(path)
            .cloned()
            .or_else(in_directory)
            .ok_or_else(|| errno(ENOENT))
    }

    /// Resolves a path relative to `dir`. Fails with `EPERM` if the path escapes from `dir`, and
    /// with `EBUSY` on an attempt to move a mount point.
    pub fn resolve(
        &self,
        mut dir: Dir,
        read_only: bool,
        meter: Option<&Meter>,
        path: &Path,
        access: Access,
    ) -> io::Result<Location> {
        let location = |dir, name| Location {
            dir,
            name,
            read_only,
            meter: meter.cloned(),
            is_on_node: self.is_on_node(meter),
        };
        let bytes = path.as_os_str().as_encoded_bytes();
        match bytes.len() {
            0 => return Err(errno(ENOENT)),
            PATH_MAX.. => return Err(errno(ENAMETOOLONG)),
            _ => {}
        }
        let wants_directory = bytes.ends_with(b"/");
        // As in POSIX, a trailing slash makes a final symbolic link be followed, except for a move.
        let follows = access == Access::Follow || (wants_directory && access != Access::Move);
        let enters = bytes.ends_with(b"/.") || access == Access::CreateDirectories;
        let mut left: Vec<OsString> = enters.then(|| ".".into()).into_iter().collect();
        push_names(&mut left, path)?;
        let hidden = Hidden::of(&self.protected, access);
        let mut here = identity(&dir.dir_metadata()?);
        let mut above = Vec::new();
        let mut links = 0;
        while let Some(name) = left.pop() {
            let is_last = left.is_empty();
            if name == "." {
                continue;
            }
            if name == ".." {
                // `above` holds the directories entered so far, so an empty stack means an escape.
                // The identity check catches a directory that was moved in the meantime.
                here = above.pop().ok_or_else(|| errno(EPERM))?;
                dir = dir.open_parent_dir(ambient_authority())?;
                expect(here, &dir.dir_metadata()?)?;
                continue;
            }
            let entry = (here, name);
            if let Some(file) = self.files.get(&entry) {
                return match access {
                    _ if !is_last || wants_directory => Err(errno(ENOTDIR)),
                    Access::Move => Err(errno(EBUSY)),
                    _ => Ok(Location {
                        dir: file.directory.open()?,
                        name: file.name.clone(),
                        read_only: file.read_only,
                        meter: file.directory.meter.clone(),
                        is_on_node: self.is_on_node(file.directory.meter.as_ref()),
                    }),
                };
            }
            hidden.check_name(&dir, &entry)?;
            let (_, name) = entry;
            let found = match look_up(&dir, &name, meter) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Err(_) if is_last => return Ok(location(dir, name)),
                Err(_) if access == Access::CreateDirectories && !read_only => {
                    // Another container may be creating the same directory, so the error matters
                    // only if it is still missing.
                    let created = location(dir.try_clone()?, name.clone()).create_dir();
                    dir.symlink_metadata(&name)
                        .map_err(|missing| created.err().unwrap_or(missing))?
                }
                found => found?,
            };
            hidden.check(&found, is_last)?;
            if found.is_symlink() && (follows || !is_last) {
                links += 1;
                if links > LINKS_MAX {
                    return Err(errno(ELOOP));
                }
                // Expand the link here, so that each of its components goes through the same
                // checks.
                push_names(&mut left, &dir.read_link_contents(&name)?)?;
            } else if !is_last {
                dir = open_dir(&dir, &name, &found)?;
                above.push(std::mem::replace(&mut here, identity(&found)));
            } else if wants_directory && !found.is_dir() {
                return Err(errno(ENOTDIR));
            } else {
                return Ok(location(dir, name));
            }
        }
        Ok(location(dir, ".".into()))
    }

    /// Resolves an absolute path on the node. Only the part that already exists may contain links
    /// to absolute paths. Once the path has entered a writable mount, no link may lead out of that.
    pub(super) fn resolve_host_path(&self, path: &Path, access: Access) -> io::Result<Location> {
        self.check_is_local(path)?;
        let existing = path
            .ancestors()
            .find_map(|above| Some((above, above.canonicalize().ok()?)));
        let (above, mut resolved) = existing.ok_or_else(|| errno(ENOENT))?;
        resolved.extend(path.strip_prefix(above).into_iter().flatten());
        // Each of them must contain the result. The outermost alone would prove nothing, because it
        // may be the target of the very link that leads out of another.
        let entered = self.writable_above(path);
        if let Some(left) = entered.iter().find(|it| !resolved.starts_with(it)) {
            return Err(leads_out_of(left));
        }
        let Some(outermost) = entered.iter().min() else {
            return self.resolve_canonical(&resolved, access);
        };
        let rest = resolved.strip_prefix(outermost).map_err(io::Error::other)?;
        let start = self.resolve_canonical(outermost, Access::Follow)?;
        let rest = Path::new(".").join(rest);
        self.resolve(start.open_dir()?, false, None, &rest, access)
    }

    /// Resolves an absolute path on the node, and fails if it leads through a symbolic link.
    ///
    /// A link in the root directory is the exception. It belongs to the operating system, as `/tmp`
    /// and `/var` do on macOS.
    pub(super) fn resolve_without_links(&self, path: &Path) -> io::Result<Location> {
        self.check_is_local(path)?;
        let first = path.ancestors().filter(|it| it.parent().is_some()).last();
        let first = first.unwrap_or(path);
        let mut walked = first.to_owned();
        let mut found = self.resolve_canonical(&first.canonicalize()?, Access::Follow)?;
        for name in path.strip_prefix(first).map_err(io::Error::other)? {
            walked.push(name);
            let parent = found.open_dir()?;
            found = self.resolve(parent, false, None, Path::new(name), Access::NoFollow)?;
            if found.metadata()?.is_symlink() {
                return Err(is_link(&walked));
            }
        }
        Ok(found)
    }

    /// Refuses a network share. It could expose a protected directory without its parents, and its
    /// server would receive this user's credentials.
    fn check_is_local(&self, path: &Path) -> io::Result<()> {
        if let Some(Component::Prefix(prefix)) = path.components().next()
            && !self.protected.is_empty()
            && !matches!(prefix.kind(), Prefix::Disk(_) | Prefix::VerbatimDisk(_))
        {
            return Err(io::Error::other(
                "network shares and devices are not supported as a hostPath",
            ));
        }
        Ok(())
    }

    /// Returns the writable mounts that a path passes through.
    fn writable_above(&self, path: &Path) -> Vec<&PathBuf> {
        let parents = path.ancestors().skip(1);
        let parents: Vec<PathBuf> = parents.filter_map(|it| it.canonicalize().ok()).collect();
        let is_entered = |mount: &&PathBuf| parents.iter().any(|it| it.starts_with(mount));
        self.writable.iter().filter(is_entered).collect()
    }

    fn resolve_canonical(&self, resolved: &Path, access: Access) -> io::Result<Location> {
        let top = resolved.ancestors().last().unwrap_or(resolved);
        let rest = Path::new(".").join(resolved.strip_prefix(top).unwrap_or(resolved));
        self.resolve(
            Dir::open_ambient_dir(top, ambient_authority())?,
            false,
            None,
            &rest,
            access,
        )
    }
}

/// A snapshot of the protected paths. It is taken for each call, because the node replaces some of
/// them while it runs.
#[derive(Default)]
struct Hidden {
    /// Their parent directories and names, so that a guest cannot create a missing one either.
    names: Vec<(Identity, OsString)>,
    /// The files themselves, which a bind mount or a hard link could expose under another name.
    files: Vec<Identity>,
    /// The directories and links above them, collected only for a move. Moving one of these would
    /// make the protected paths point elsewhere.
    ancestors: Vec<Identity>,
    applies: bool,
}

impl Hidden {
    fn of(protected: &[PathBuf], access: Access) -> Self {
        let of = |path, follows| {
            metadata_of(path, follows)
                .ok()
                .map(|found| identity(&found))
        };
        let mut hidden = Self {
            applies: !protected.is_empty(),
            ..Self::default()
        };
        for path in protected {
            let directory = path.parent().and_then(|directory| of(directory, true));
            hidden.names.extend(
                directory.zip(
                    path.file_name()
                        .map(|name| names::folded(name).into_owned()),
                ),
            );
            hidden.files.extend(of(path, true));
            if access == Access::Move {
                hidden
                    .ancestors
                    .extend(path.ancestors().filter_map(|above| of(above, false)));
            }
        }
        hidden
    }

    /// Rejects protected names, and anything in `/proc`. Guests run in the node's own process,
    /// whose memory and open files `/proc` exposes.
    fn check_name(&self, dir: &Dir, entry: &(Identity, OsString)) -> io::Result<()> {
        let is_named = self
            .names
            .iter()
            .any(|(directory, name)| *directory == entry.0 && *name == names::folded(&entry.1));
        if is_named || (self.applies && is_proc(dir)?) {
            Err(protected())
        } else {
            Ok(())
        }
    }

    /// Rejects protected files, moves of their ancestors, and devices. A device could be the node's
    /// disk or memory.
    fn check(&self, found: &Metadata, is_last: bool) -> io::Result<()> {
        if self.files.contains(&identity(found)) || (self.applies && is_device(found)) {
            return Err(protected());
        }
        if is_last && self.ancestors.contains(&identity(found)) {
            Err(errno(EBUSY))
        } else {
            Ok(())
        }
    }
}

fn protected() -> io::Error {
    let reason = "the node hides its data, its keys, its kubeconfig, /proc and devices from WebAssembly pods";
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

fn leads_out_of(mount: &Path) -> io::Error {
    let reason = format!(
        "a link leads out of the writable directory {}; mount the link's target instead",
        mount.display()
    );
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

fn is_link(path: &Path) -> io::Error {
    let reason = format!(
        "{} is a symbolic link; if you trust it, mount its target instead",
        path.display()
    );
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

pub(super) fn errno(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code)
}

/// Pushes the components of a relative path onto a stack, with the first on top.
fn push_names(stack: &mut Vec<OsString>, path: &Path) -> io::Result<()> {
    for part in path.components().rev() {
        match part {
            Component::RootDir | Component::Prefix(_) => return Err(errno(EPERM)),
            part => {
                names::check(part)?;
                stack.push(part.as_os_str().to_owned());
            }
        }
    }
    Ok(())
}

/// Returns the metadata of a name in the mount of `meter`, without following a link.
fn look_up(dir: &Dir, name: &OsStr, meter: Option<&Meter>) -> io::Result<Metadata> {
    match (meter, meter.and_then(Meter::skeleton)) {
        (Some(meter), Some(skeleton)) => {
            meter.observe_access(Accessed::Name(name), skeleton.contents.look_up(dir, name))
        }
        _ => dir.symlink_metadata(name),
    }
}

/// Opens the directory that was found under `name`, failing if a link has since taken its place.
fn open_dir(dir: &Dir, name: &OsStr, found: &Metadata) -> io::Result<Dir> {
    let opened = dir.open_dir(name)?;
    expect(identity(found), &opened.dir_metadata()?).map(|()| opened)
}

/// Fails with `ENOENT` if the opened file is not the expected one.
pub(crate) fn expect(expected: Identity, opened: &Metadata) -> io::Result<()> {
    if identity(opened) == expected {
        Ok(())
    } else {
        Err(errno(ENOENT))
    }
}

pub(crate) fn identity(found: &Metadata) -> Identity {
    #[cfg(windows)]
    use cap_fs_ext::MetadataExt as _;
    #[cfg(unix)]
    use cap_std::fs::MetadataExt as _;
    (found.dev(), found.ino())
}

/// Returns the number of hard links to an inode.
pub(crate) fn links(found: &Metadata) -> u64 {
    #[cfg(windows)]
    use cap_fs_ext::MetadataExt as _;
    #[cfg(unix)]
    use cap_std::fs::MetadataExt as _;
    found.nlink()
}

#[cfg(unix)]
fn metadata_of(path: &Path, follows: bool) -> io::Result<Metadata> {
    (if follows {
        path.metadata()
    } else {
        path.symlink_metadata()
    })
    .map(Metadata::from_just_metadata)
}

/// Windows reports a file's identity only while the file is open.
#[cfg(windows)]
pub(super) fn metadata_of(path: &Path, follows: bool) -> io::Result<Metadata> {
    Metadata::from_file(&coracle_os::disk::open_for_metadata(path, follows)?)
}

#[cfg(unix)]
fn is_device(found: &Metadata) -> bool {
    use cap_std::fs::FileTypeExt as _;
    found.file_type().is_block_device() || found.file_type().is_char_device()
}

#[cfg(not(unix))]
fn is_device(_found: &Metadata) -> bool {
    false
}

#[cfg(target_os = "linux")]
fn is_proc(dir: &Dir) -> io::Result<bool> {
    Ok(rustix::fs::fstatfs(dir)?.f_type == rustix::fs::PROC_SUPER_MAGIC)
}

#[cfg(not(target_os = "linux"))]
#[expect(clippy::unnecessary_wraps, reason = "it fails on Linux")]
fn is_proc(_dir: &Dir) -> io::Result<bool> {
    Ok(false)
}
