//! Volumes and the other files of a pod: folders below the pod's own, opened for guests as preopens.
//!
//! WASI gives guests folders, never single files. What Kubernetes mounts as a file (a `subPath` of a ConfigMap, the
//! termination message) is put into the container's private root. Where a volume hides that place, or the root is read-only,
//! the file gets a folder of its own, which the guest sees as the file's parent.

mod root;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use cap_std::ambient_authority;
use cap_std::fs::Dir;
use coracle_images::files;
use coracle_node::runtime::{ContainerSpec, Mount, StorageUse, VolumeFile, VolumeSource};

use self::root::Root;
use crate::surroundings::Preopen;

/// The most of a termination message that is read: Kubernetes' own bound.
pub(crate) const TERMINATION_MESSAGE_MAX: u64 = 4_096;

/// The folder of a pod.
#[derive(Clone, Debug)]
pub(crate) struct PodDir(pub(crate) PathBuf);

/// The files of a container.
#[derive(Debug)]
pub(crate) struct Prepared {
    pub(crate) preopens: Vec<Preopen>,
    pub(crate) termination_message: PlacedFile,
}

/// A file in a folder that guests see.
#[derive(Clone, Debug)]
pub(crate) struct PlacedFile {
    folder: Folder,
    path: PathBuf,
}

/// A folder of this machine that guests see.
#[derive(Clone, Debug)]
pub(crate) struct Folder {
    /// Where it is.
    pub(crate) host: PathBuf,
    /// Holds the folder open if a guest could replace it. `host` then leads to the opened folder.
    held: Option<Arc<Dir>>,
}

impl From<PathBuf> for Folder {
    /// A folder whose name no guest can change.
    fn from(host: PathBuf) -> Self {
        Self { host, held: None }
    }
}

impl Folder {
    /// A folder inside a volume, where guests control the names.
    fn inside(dir: Dir, path: &Path) -> Self {
        Self { host: path_of_open(&dir, path), held: Some(Arc::new(dir)) }
    }

    /// Opens the folder so that no link leads out of it.
    pub(crate) fn open(&self) -> io::Result<Dir> {
        match &self.held {
            Some(dir) => dir.try_clone(),
            None => Dir::open_ambient_dir(&self.host, ambient_authority()),
        }
    }
}

impl PodDir {
    pub(crate) fn create(&self) -> io::Result<()> {
        files::create_private_dir(&self.0)
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        files::remove_dir(&self.0)
    }

    /// Makes a volume or replaces its contents.
    pub(crate) fn write_volume(&self, volume: &str, source: &VolumeSource) -> Result<(), String> {
        let name = one_component(volume)?;
        match source {
            // The limit is the agent's to watch: a folder has none of its own.
            VolumeSource::EmptyDir { size_limit: _, in_memory: _ } => {
                fs::create_dir_all(self.scratch().join(name)).map_err(|error| error.to_string())
            }
            VolumeSource::HostPath { path, expects } => {
                fs::create_dir_all(self.scratch()).map_err(|error| error.to_string())?;
                link(host_folder(Path::new(path), expects)?, &self.scratch().join(name))
            }
            VolumeSource::Files(contents) => replace_files(&self.given().join(name), contents),
            VolumeSource::Image { .. } => Err("an image volume takes a registry".to_owned()),
        }
    }

    /// Volumes that guests write to.
    fn scratch(&self) -> PathBuf {
        self.0.join("volumes")
    }

    /// Volumes whose files come from the cluster: guests only read them, even through a writable mount.
    pub(crate) fn given(&self) -> PathBuf {
        self.0.join("files")
    }

    fn container(&self, spec: &ContainerSpec, instance: u32) -> Result<PathBuf, String> {
        let name = one_component(&spec.id.container)?;
        Ok(self.0.join("containers").join(format!("{}-{instance}", name.display())))
    }

    /// Finds or makes everything that a container mounts.
    pub(crate) fn prepare(&self, spec: &ContainerSpec) -> Result<Prepared, String> {
        let own = self.container(spec, spec.id.instance)?;
        // Each start has a new root. After a restart of the node, the same instance's folder may exist, with a guest's links in it.
        for old in [&self.container(spec, spec.id.instance.wrapping_sub(1))?, &own] {
            files::remove_dir(old).map_err(|error| format!("remove the container's old files: {error}"))?;
        }
        files::create_private_dir(&own).map_err(|error| format!("make the container's folder: {error}"))?;
        let mut preopens: Vec<Preopen> = Vec::new();
        let own = fs::canonicalize(&own).map_err(|error| format!("find the container's folder: {error}"))?;
        let mut single_files = Vec::new();
        for mount in &spec.mounts {
            match self.mounted(mount)? {
                Mounted::Dir { folder, is_given } => {
                    let read_only = mount.read_only || is_given;
                    preopens.push(Preopen { folder, guest: mount.path.clone(), read_only });
                }
                Mounted::File(file) => single_files.push((file, &mount.path)),
            }
        }
        let mut made = Made { root: Root::create(own.join("root"), spec, &preopens)?, own, dirs: BTreeMap::new() };
        for (file, path) in single_files {
            let target = made.place(&preopens, path)?;
            copy(file, &target.folder.host.join(&target.path)).map_err(|error| format!("mount {path}: {error}"))?;
        }
        let termination_message = if let Some(file) = mounted_above(&preopens, &spec.termination_message_path) {
            file
        } else {
            let file = made.place(&preopens, &spec.termination_message_path)?;
            fs::write(file.folder.host.join(&file.path), b"")
                .map_err(|error| format!("make the termination message: {error}"))?;
            file
        };
        for (guest, host) in made.dirs {
            if preopens.iter().any(|preopen| preopen.guest.trim_end_matches('/') == guest.trim_end_matches('/')) {
                return Err(format!("cannot put a file into {guest}, where a volume is mounted"));
            }
            preopens.push(Preopen { folder: host.into(), guest, read_only: false });
        }
        if innermost(&preopens, "/").is_none() {
            preopens.push(made.root.preopen());
        }
        root::start_in(&mut preopens, spec.working_dir.as_deref().unwrap_or("/"))?;
        Ok(Prepared { preopens, termination_message })
    }

    /// The pod's disk usage, without the files that the cluster gave it.
    pub(crate) fn used(&self) -> StorageUse {
        StorageUse { volumes: sizes_in(&self.scratch()).into_iter().collect(), ..self.used_by_roots() }
    }

    /// The same without volumes.
    pub(crate) fn used_by_roots(&self) -> StorageUse {
        let mut used = StorageUse::default();
        for (name, bytes) in sizes_in(&self.0.join("containers")) {
            // A folder is of one instance: `name-0`.
            let container = name.rsplit_once('-').map_or(name.as_str(), |(container, _)| container);
            *used.containers.entry(container.to_owned()).or_default() += bytes;
        }
        used
    }

    fn mounted(&self, mount: &Mount) -> Result<Mounted, String> {
        let name = one_component(&mount.volume)?;
        let found = [(self.given(), true), (self.scratch(), false)].map(|(dir, is_given)| (dir.join(name), is_given));
        let (root, is_given) = found
            .into_iter()
            .find(|(dir, _)| dir.is_dir())
            .ok_or_else(|| format!("volume {:?} is not there", mount.volume))?;
        let root = Folder::from(root);
        let Some(sub_path) = mount.sub_path.as_deref().filter(|path| !path.is_empty()) else {
            return Ok(Mounted::Dir { folder: root, is_given });
        };
        let path = relative(sub_path)?;
        // Guests may have put links into the volume, and may do so at this moment: the mounted path is opened inside of it.
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::PermissionDenied => format!("subPath {sub_path:?} is outside of its volume"),
            _ => format!("mount subPath {sub_path:?}: {error}"),
        };
        let volume = root.open().map_err(failed)?;
        if !volume.try_exists(path).map_err(failed)? {
            volume.create_dir_all(path).map_err(failed)?;
        }
        if volume.metadata(path).map_err(failed)?.is_dir() {
            let folder = Folder::inside(volume.open_dir(path).map_err(failed)?, &root.host.join(path));
            return Ok(Mounted::Dir { folder, is_given });
        }
        Ok(Mounted::File(volume.open(path).map_err(failed)?.into_std()))
    }
}

enum Mounted {
    Dir { folder: Folder, is_given: bool },
    File(fs::File),
}

/// A path to the opened folder, even if its original path was replaced.
#[cfg(unix)]
fn path_of_open(dir: &Dir, _path: &Path) -> PathBuf {
    use std::os::fd::AsRawFd as _;
    let open = if cfg!(target_os = "linux") { "/proc/self/fd" } else { "/dev/fd" };
    Path::new(open).join(dir.as_raw_fd().to_string())
}

/// Elsewhere a folder that is open cannot be moved.
#[cfg(not(unix))]
fn path_of_open(_dir: &Dir, path: &Path) -> PathBuf {
    path.to_owned()
}

/// Copies a file with its mode.
fn copy(mut from: fs::File, to: &Path) -> io::Result<()> {
    let mut target = fs::File::create(to)?;
    io::copy(&mut from, &mut target)?;
    target.set_permissions(from.metadata()?.permissions())
}

/// Folders made for single files of a container, by where the guest sees them.
struct Made {
    own: PathBuf,
    root: Root,
    dirs: BTreeMap<String, PathBuf>,
}

impl Made {
    /// Where to put the file that the guest is to see at a path.
    fn place(&mut self, mounts: &[Preopen], guest_path: &str) -> Result<PlacedFile, String> {
        let path = Path::new(guest_path);
        let name = path.file_name().ok_or_else(|| format!("{guest_path:?} is no path of a file"))?;
        let parent = path.parent().map_or_else(|| "/".to_owned(), |parent| parent.to_string_lossy().into_owned());
        let (root, inside) = (self.root.preopen(), self.root.folder(&parent)?);
        if innermost(mounts, &parent).is_none() && (!root.read_only || parent == "/") {
            return Ok(PlacedFile { folder: root.folder, path: inside.join(name) });
        }
        let next = self.own.join(self.dirs.len().to_string());
        let dir = self.dirs.entry(parent).or_insert(next);
        files::create_private_dir(dir).map_err(|error| format!("make {}: {error}", dir.display()))?;
        Ok(PlacedFile { folder: dir.clone().into(), path: name.into() })
    }
}

/// The disk usage of each entry of a folder.
fn sizes_in(dir: &Path) -> Vec<(String, u64)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), size_below(&entry.path()))).collect()
}

/// The disk usage of a file or a whole folder. It follows no links and skips files that vanish meanwhile.
fn size_below(path: &Path) -> u64 {
    let (mut total, mut waiting) = (0, vec![path.to_owned()]);
    while let Some(path) = waiting.pop() {
        let Ok(found) = fs::symlink_metadata(&path) else { continue };
        total += on_disk(&found);
        if found.is_dir() {
            waiting.extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
        }
    }
    total
}

/// A file with holes takes up less than its length.
#[cfg(unix)]
fn on_disk(found: &fs::Metadata) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    found.blocks() * 512
}

#[cfg(not(unix))]
fn on_disk(found: &fs::Metadata) -> u64 {
    found.len()
}

/// The innermost folder that holds a guest's path, and the rest of the path.
pub(crate) fn innermost<'a>(preopens: &'a [Preopen], guest_path: &'a str) -> Option<(&'a Preopen, &'a Path)> {
    let above =
        preopens.iter().filter_map(|preopen| Some((preopen, Path::new(guest_path).strip_prefix(&preopen.guest).ok()?)));
    above.max_by_key(|(preopen, _)| preopen.guest.len())
}

/// Where a guest's path is, if it is in a mount.
fn mounted_above(preopens: &[Preopen], guest_path: &str) -> Option<PlacedFile> {
    let (mount, rest) = innermost(preopens, guest_path)?;
    Some(PlacedFile { folder: mount.folder.clone(), path: relative(rest.to_str()?).ok()?.to_owned() })
}

/// Reads a container's termination message. A guest may have put anything in its place: only a file inside of the folder is read.
pub(crate) fn termination_message(file: &PlacedFile) -> Option<String> {
    let dir = file.folder.open().ok()?;
    if !dir.symlink_metadata(&file.path).ok()?.is_file() {
        return None;
    }
    let mut bytes = Vec::new();
    dir.open(&file.path).ok()?.take(TERMINATION_MESSAGE_MAX).read_to_end(&mut bytes).ok()?;
    (!bytes.is_empty()).then(|| String::from_utf8_lossy(&bytes).into_owned())
}

/// Writes each file whole or not at all, then removes those that are not among them. The folder stays the same one,
/// so a guest that has it open sees the new contents.
fn replace_files(dir: &Path, contents: &[VolumeFile]) -> Result<(), String> {
    let failed = |path: &Path| {
        let path = path.display().to_string();
        move |error: io::Error| format!("write {path}: {error}")
    };
    fs::create_dir_all(dir).map_err(failed(dir))?;
    let mut wanted = BTreeSet::new();
    for file in contents {
        let path = dir.join(relative(&file.path)?);
        let parent = path.parent().unwrap_or(dir);
        fs::create_dir_all(parent).map_err(failed(parent))?;
        // Not made durable: the agent writes it again after a restart, and a pod's start would wait for the disk.
        if fs::read(&path).ok().as_deref() != Some(&*file.contents) {
            files::replace(&path, &file.contents, file.mode).map_err(failed(&path))?;
        }
        wanted.insert(path);
    }
    remove_unwanted(dir, &wanted).map_err(failed(dir))
}

fn remove_unwanted(dir: &Path, wanted: &BTreeSet<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if wanted.contains(&path) {
            continue;
        }
        let holds_wanted = wanted.iter().any(|wanted| wanted.starts_with(&path));
        match fs::symlink_metadata(&path)?.is_dir() {
            true if holds_wanted => remove_unwanted(&path, wanted)?,
            true => fs::remove_dir_all(&path)?,
            false => fs::remove_file(&path)?,
        }
    }
    Ok(())
}

/// A folder of the node, as `hostPath.type` has it: guests see folders, never single files.
fn host_folder<'a>(path: &'a Path, expects: &str) -> Result<&'a Path, String> {
    let shown = path.display();
    if !matches!(expects, "" | "Directory" | "DirectoryOrCreate") {
        return Err(format!(
            "hostPath of type {expects}: WebAssembly sees folders of the node, and no single file as {shown}"
        ));
    }
    if expects != "Directory" && !path.exists() {
        fs::create_dir_all(path).map_err(|error| format!("make {shown}: {error}"))?;
    }
    if path.is_dir() { Ok(path) } else { Err(format!("hostPath type check failed: {shown} is not a directory")) }
}

/// Links a volume to an outside folder, which the runtime neither measures nor removes with the pod.
fn link(folder: &Path, volume: &Path) -> Result<(), String> {
    if fs::read_link(volume).is_ok_and(|before| before == folder) {
        return Ok(());
    }
    let _ = fs::remove_file(volume);
    #[cfg(unix)]
    let linked = std::os::unix::fs::symlink(folder, volume);
    #[cfg(not(unix))]
    let linked: io::Result<()> = Err(io::ErrorKind::Unsupported.into());
    linked.map_err(|error| format!("link {}: {error}", volume.display()))
}

/// A name that is one part of a path.
pub(crate) fn one_component(name: &str) -> Result<&Path, String> {
    let path = relative(name)?;
    if path.components().count() == 1 { Ok(path) } else { Err(format!("{name:?} is no name")) }
}

/// A path without a root and without `..`.
fn relative(path: &str) -> Result<&Path, String> {
    let inside = Path::new(path).components().all(|part| matches!(part, Component::Normal(_)));
    if inside && !path.is_empty() { Ok(Path::new(path)) } else { Err(format!("{path:?} is no path inside a volume")) }
}

#[cfg(test)]
mod tests;
