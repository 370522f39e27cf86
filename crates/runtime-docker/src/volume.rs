//! The files of a pod: folders that containers mount, and those of the containers themselves
//! (termination message, hosts, resolver).
//!
//! Projected files change as under a kubelet. A container sees links through `..data`, and one
//! rename points `..data` at a new folder. So a reader sees all old contents or all new ones.
//!
//! A container may put links into a volume that it writes to, at any moment. So the path of a
//! `subPath` in such a volume is never looked up here and mounted later. The part is pinned
//! ([`pins`]), or Docker Engine gets the volume and finds the part without leaving it.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink,
};
use std::path::{Path, PathBuf};

pub(crate) mod image;
pub(crate) mod pins;
pub(crate) mod protected;

use coracle_runtime::{
    ContainerError, ContainerSpec, FsGroupChangePolicy, Mount, Propagation, Sandbox, StorageUse,
    VolumeFile, VolumeSource,
};
use coracle_sandbox::pod_files::{
    FileKind, HostPathType, container_dir, one_component, read_termination_message, relative,
};
use coracle_sandbox::usage::measure_volumes;
use pins::Pins;

/// The link through which given files are seen, and the temporary name of its replacement.
const DATA: &str = "..data";
const DATA_NEXT: &str = "..data_next";

/// A mount in a container's file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Mounted {
    /// A path of the node.
    Path {
        host: PathBuf,
        path: String,
        read_only: bool,
        propagation: Propagation,
    },
    /// A volume of Docker's, or the part of it that this path in it leads to.
    Volume {
        name: String,
        part: Option<String>,
        path: String,
        read_only: bool,
    },
    /// An empty, read-only folder that hides the files below it.
    Empty { path: String },
}

/// A volume that is a path of the node, as [`VolumeSource::HostPath`] describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostPath {
    pub(crate) path: PathBuf,
    pub(crate) expects: String,
    pub(crate) protected: Vec<PathBuf>,
}

impl HostPath {
    /// The folder whose files get a pod's `fsGroup`. `None`: the policy leaves them alone.
    pub(crate) fn for_group(
        &self,
        group: u32,
        policy: FsGroupChangePolicy,
    ) -> Result<Option<PathBuf>, String> {
        let folder = fs::canonicalize(&self.path).map_err(at("read", &self.path))?;
        if self
            .protected
            .iter()
            .flat_map(fs::canonicalize)
            .any(|path| path.starts_with(&folder))
        {
            return Err(format!(
                "fsGroup would change the node's own files in {}",
                folder.display()
            ));
        }
        let found = fs::metadata(&folder).map_err(at("read", &folder))?;
        let matches = found.gid() == group && found.mode() & 0o2770 == 0o2770;
        Ok((policy == FsGroupChangePolicy::Always || !matches).then_some(folder))
    }
}

/// Where a volume of a pod is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Backing {
    /// A folder that containers write to.
    Folder(PathBuf),
    /// A folder of given files: mounts are read-only.
    Given(PathBuf),
    /// A path of the node.
    Host(HostPath),
    /// In memory: a volume of Docker's.
    Memory(Memory),
    /// A folder that containers write to, which Docker has as a volume of this name as well: its
    /// parts are mounted through that.
    Shared { folder: PathBuf, name: String },
}

impl Backing {
    /// The volume of Docker's that it is.
    pub(crate) fn memory(&self) -> Option<&Memory> {
        if let Self::Memory(memory) = self {
            Some(memory)
        } else {
            None
        }
    }
}

/// A volume of Docker's in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Memory {
    pub(crate) name: String,
    /// Where the Engine has it mounted, where this process sees that.
    pub(crate) folder: Option<PathBuf>,
    /// The Engine mounts parts of volumes.
    pub(crate) has_parts: bool,
}

/// The folder of a pod.
#[derive(Clone, Debug)]
pub(crate) struct PodDir(pub(crate) PathBuf);

impl PodDir {
    /// Makes the folder, the hosts file and the resolver's.
    pub(crate) fn create(&self, sandbox: &Sandbox) -> Result<(), String> {
        private_dir(&self.0).map_err(at("make", &self.0))?;
        let files = [
            ("hosts", hosts(sandbox)),
            ("resolv.conf", resolver(sandbox)),
        ];
        for (name, text) in files {
            let path = self.0.join(name);
            // In place: containers have the file itself mounted.
            fs::write(&path, text).map_err(at("write", &path))?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o644))
                .map_err(at("write", &path))?;
        }
        Ok(())
    }

    /// The disk usage of the pod's volumes. Docker measures the containers' other files.
    pub(crate) fn used(&self) -> StorageUse {
        measure_volumes(&self.0.join("volumes"))
    }

    /// The folder of a volume, and the mode that it has for a group; `None`: it is the node's own.
    pub(crate) fn folder_for_group(
        &self,
        name: &str,
        source: &VolumeSource,
    ) -> Result<Option<(PathBuf, &'static str)>, String> {
        let folder = self.0.join("volumes").join(one_component(name)?);
        Ok(match source {
            VolumeSource::EmptyDir { .. } => Some((folder, "2777")),
            VolumeSource::Files(_) => Some((folder, "2775")),
            VolumeSource::HostPath { .. } | VolumeSource::Image { .. } => None,
        })
    }

    /// Makes a volume, or replaces its contents; `None`: it is one that Docker keeps in memory.
    pub(crate) fn write_volume(
        &self,
        name: &str,
        source: &VolumeSource,
        group: Option<u32>,
    ) -> Result<Backing, String> {
        let folder = self.0.join("volumes").join(one_component(name)?);
        match source {
            VolumeSource::EmptyDir { .. } => {
                if !folder.is_dir() {
                    fs::create_dir_all(&folder).map_err(at("make", &folder))?;
                    own(&folder, group, 0o777)?;
                }
                Ok(Backing::Folder(folder))
            }
            VolumeSource::Image { .. } => Err("an image volume takes Docker Engine".into()),
            VolumeSource::Files(files) => {
                project_files(&folder, files, group)?;
                Ok(Backing::Given(folder))
            }
            VolumeSource::HostPath {
                path,
                expects,
                protected,
                ..
            } => {
                protected::check(Path::new(path), protected)?;
                host_path(Path::new(path), expects)?;
                Ok(Backing::Host(HostPath {
                    path: path.into(),
                    expects: expects.clone(),
                    protected: protected.clone(),
                }))
            }
        }
    }

    /// Prepares a container's files and mounts.
    pub(crate) fn prepare(
        &self,
        spec: &ContainerSpec,
        place_of: impl Fn(&str) -> Option<Backing>,
        pins: Option<&Pins>,
    ) -> Result<Vec<Mounted>, ContainerError> {
        let message = self
            .create_termination_message(spec)
            .map_err(ContainerError::Create)?;
        let is_mounted = |path: &str| spec.mounts.iter().any(|mount| same_path(&mount.path, path));
        let own = |host: PathBuf, path: &str, read_only| Mounted::Path {
            host,
            path: path.to_owned(),
            read_only,
            propagation: Propagation::None,
        };
        let mut mounted = Vec::new();
        for (file, path) in [("hosts", "/etc/hosts"), ("resolv.conf", "/etc/resolv.conf")] {
            if !is_mounted(path) {
                mounted.push(own(self.0.join(file), path, spec.security.read_only_root));
            }
        }
        for mount in &spec.mounts {
            let place = place_of(&mount.volume)
                .ok_or_else(|| format!("volume {:?} is not there", mount.volume));
            let resolved = place.and_then(|place| resolve(mount, place, pins));
            mounted.push(resolved.map_err(|why| ContainerError::of_mount(mount, why))?);
        }
        if !is_mounted(&spec.termination_message_path) {
            mounted.push(own(message, &spec.termination_message_path, false));
        }
        Ok(mounted)
    }

    /// Makes the empty file for an instance's termination message, and returns its path.
    fn create_termination_message(&self, spec: &ContainerSpec) -> Result<PathBuf, String> {
        let directory = container_dir(&self.0, &spec.id.container, spec.id.instance)?;
        private_dir(&directory).map_err(at("make", &directory))?;
        let message = directory.join("termination-message");
        fs::write(&message, b"").map_err(at("write", &message))?;
        // Any user of the container may write it.
        fs::set_permissions(&message, fs::Permissions::from_mode(0o666))
            .map_err(at("write", &message))?;
        Ok(message)
    }

    /// An instance's termination message.
    pub(crate) fn termination_message(&self, container: &str, instance: u32) -> Option<String> {
        let path = container_dir(&self.0, container, instance)
            .ok()?
            .join("termination-message");
        read_termination_message(fs::File::open(path).ok()?)
    }

    /// Removes an instance's own files.
    pub(crate) fn remove_container(&self, container: &str, instance: u32) {
        if let Ok(path) = container_dir(&self.0, container, instance)
            && let Err(error) = fs::remove_dir_all(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "an ended container's files stay until its pod goes");
        }
    }
}

/// A mount, with its `subPath` followed.
fn resolve(mount: &Mount, place: Backing, pins: Option<&Pins>) -> Result<Mounted, String> {
    let (host, given) = match (place, &mount.sub_path) {
        (Backing::Memory(memory), _) => return resolve_memory(mount, memory, pins),
        (Backing::Given(path), None) => (path, true),
        (Backing::Given(path), Some(sub_path)) => (given_file(&path, sub_path)?, true),
        (
            Backing::Folder(path)
            | Backing::Host(HostPath { path, .. })
            | Backing::Shared { folder: path, .. },
            None,
        ) => (path, false),
        (Backing::Shared { folder, name }, Some(sub_path)) => {
            return part_of(mount, name, Some(&folder), sub_path);
        }
        (Backing::Folder(path) | Backing::Host(HostPath { path, .. }), Some(sub_path)) => {
            match pins {
                Some(pins) => (pinned(pins, &path, sub_path)?, false),
                None => return Err(without_parts(mount)),
            }
        }
    };
    let path = mount.path.clone();
    let propagation = mount.propagation;
    Ok(Mounted::Path {
        host,
        path,
        read_only: mount.read_only || given,
        propagation,
    })
}

/// The same for a volume in memory.
fn resolve_memory(mount: &Mount, memory: Memory, pins: Option<&Pins>) -> Result<Mounted, String> {
    let path = mount.path.clone();
    let read_only = mount.read_only;
    let Some(sub_path) = &mount.sub_path else {
        return Ok(Mounted::Volume {
            name: memory.name,
            part: None,
            path,
            read_only,
        });
    };
    match (pins, &memory.folder) {
        (Some(pins), Some(folder)) => Ok(Mounted::Path {
            host: pinned(pins, folder, sub_path)?,
            path,
            read_only,
            propagation: mount.propagation,
        }),
        _ if memory.has_parts => part_of(mount, memory.name, memory.folder.as_deref(), sub_path),
        _ => Err(without_parts(mount)),
    }
}

fn pinned(pins: &Pins, volume: &Path, sub_path: &str) -> Result<PathBuf, String> {
    pins.pin(volume, relative(sub_path)?)
        .map_err(|error| outside(sub_path, &error))
}

fn outside(sub_path: &str, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::PermissionDenied => format!("subPath {sub_path:?} is outside of its volume"),
        _ => format!("failed to prepare subPath {sub_path:?}: {error}"),
    }
}

fn without_parts(mount: &Mount) -> String {
    format!(
        "subPath of the volume {:?}, which containers write to, takes Docker Engine 26 or later, or a node that runs as root beside its Engine",
        mount.volume
    )
}

/// A part of one of Docker's volumes; made as a folder where it is missing and this process sees
/// the volume.
fn part_of(
    mount: &Mount,
    name: String,
    folder: Option<&Path>,
    sub_path: &str,
) -> Result<Mounted, String> {
    if mount.propagation != Propagation::None {
        return Err(format!(
            "mountPropagation of a subPath is not supported (volume {:?})",
            mount.volume
        ));
    }
    let part = relative(sub_path)?;
    if let Some(folder) = folder {
        let volume = cap_std::fs::Dir::open_ambient_dir(folder, cap_std::ambient_authority());
        volume
            .and_then(|volume| pins::make(&volume, part))
            .map_err(|error| outside(sub_path, &error))?;
    }
    let part = Some(part.to_string_lossy().into_owned());
    let path = mount.path.clone();
    Ok(Mounted::Volume {
        name,
        part,
        path,
        read_only: mount.read_only,
    })
}

/// A file or folder of a volume that containers only read.
fn given_file(volume: &Path, sub_path: &str) -> Result<PathBuf, String> {
    let failed = |error: io::Error| format!("failed to prepare subPath {sub_path:?}: {error}");
    let found = fs::canonicalize(volume.join(relative(sub_path)?)).map_err(failed)?;
    // An image may have links to any path, and here they would lead to the node's files.
    if !found.starts_with(fs::canonicalize(volume).map_err(failed)?) {
        return Err(outside(sub_path, &io::ErrorKind::PermissionDenied.into()));
    }
    Ok(found)
}

/// The kubelet's checks of `hostPath.type`.
fn host_path(path: &Path, expects: &str) -> Result<(), String> {
    use std::os::unix::fs::FileTypeExt as _;

    let wanted = HostPathType::parse(expects).unwrap_or(HostPathType::UNSET);
    let found = fs::metadata(path).map(|found| found.file_type()).ok();
    // Docker mounts only paths that exist.
    match wanted.creates.filter(|_| found.is_none()) {
        Some(FileKind::File) => return fs::write(path, b"").map_err(at("make", path)),
        Some(_) => return fs::create_dir_all(path).map_err(at("make", path)),
        None => {}
    }
    let Some(required) = wanted.requires else {
        return Ok(());
    };
    let is_as_required = found.is_some_and(|found| match required {
        FileKind::Directory => found.is_dir(),
        FileKind::File => found.is_file(),
        FileKind::Socket => found.is_socket(),
        FileKind::CharDevice => found.is_char_device(),
        FileKind::BlockDevice => found.is_block_device(),
    });
    if is_as_required {
        Ok(())
    } else {
        Err(required.mismatch(path))
    }
}

/// Puts exactly these files into a volume, atomically for readers.
///
/// The volumes of `coracle_sandbox` replace each file in place instead: they also run on Windows,
/// where creating a link needs a privilege.
fn project_files(folder: &Path, files: &[VolumeFile], group: Option<u32>) -> Result<(), String> {
    fs::create_dir_all(folder).map_err(at("make", folder))?;
    own(folder, group, 0o755)?;
    let current = fs::read_link(folder.join(DATA)).ok();
    if current
        .as_ref()
        .is_some_and(|current| is_same(&folder.join(current), files))
    {
        return Ok(());
    }
    let next = next_name(current.as_deref());
    let fresh = folder.join(&next);
    fs::remove_dir_all(&fresh)
        .or_else(|error| {
            if error.kind() == io::ErrorKind::NotFound {
                Ok(())
            } else {
                Err(error)
            }
        })
        .map_err(at("clear", &fresh))?;
    fs::DirBuilder::new()
        .mode(0o755)
        .create(&fresh)
        .map_err(at("make", &fresh))?;
    // The group comes with the volume's folder. To set the mode would take it from a process that
    // is not of the group.
    if mode_of(&fresh)? & 0o777 != 0o755 {
        fs::set_permissions(&fresh, fs::Permissions::from_mode(0o755))
            .map_err(at("make", &fresh))?;
    }
    for file in files {
        write_file(&fresh, file, group)?;
    }
    let link = folder.join(DATA_NEXT);
    let data = folder.join(DATA);
    let _ = fs::remove_file(&link);
    symlink(&next, &link).map_err(at("make", &link))?;
    fs::rename(&link, &data).map_err(at("replace", &data))?;
    let names: BTreeSet<&str> = files
        .iter()
        .filter_map(|file| file.path.split('/').next())
        .collect();
    show(folder, &names)?;
    if let Some(old) = current {
        let old = folder.join(old);
        fs::remove_dir_all(&old).map_err(at("remove", &old))?;
    }
    Ok(())
}

/// The other of two names, so that the visible folder is never written to.
fn next_name(current: Option<&Path>) -> String {
    if current == Some(Path::new("..0")) {
        "..1".into()
    } else {
        "..0".into()
    }
}

fn write_file(fresh: &Path, file: &VolumeFile, group: Option<u32>) -> Result<(), String> {
    let path = fresh.join(relative(&file.path)?);
    if let Some(parent) = path.parent().filter(|parent| *parent != fresh) {
        fs::create_dir_all(parent).map_err(at("make", parent))?;
    }
    let mut options = fs::OpenOptions::new();
    let mut opened = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .map_err(at("write", &path))?;
    opened
        .write_all(&file.contents)
        .map_err(at("write", &path))?;
    let owner = file.owner.filter(|_| crate::machine::gives_away());
    let mode = if owner.is_some() { 0o600 } else { file.mode };
    // The pod's group may read it, regardless of the volume's mode.
    let mode = if group.is_some() { mode | 0o040 } else { mode };
    fs::set_permissions(&path, fs::Permissions::from_mode(mode)).map_err(at("write", &path))?;
    std::os::unix::fs::chown(&path, owner, group).map_err(at("give away", &path))
}

/// Makes a link through `..data` for each name, and removes those of names that are no more.
fn show(folder: &Path, names: &BTreeSet<&str>) -> Result<(), String> {
    for name in names {
        let link = folder.join(name);
        let target = Path::new(DATA).join(name);
        if fs::read_link(&link).ok().as_deref() != Some(&target) {
            let _ = fs::remove_file(&link);
            symlink(&target, &link).map_err(at("make", &link))?;
        }
    }
    for entry in fs::read_dir(folder).map_err(at("read", folder))?.flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if !name.starts_with("..") && !names.contains(&*name) {
            fs::remove_file(entry.path()).map_err(at("remove", &entry.path()))?;
        }
    }
    Ok(())
}

/// Whether a folder has exactly these files.
fn is_same(folder: &Path, files: &[VolumeFile]) -> bool {
    let same = |file: &VolumeFile| {
        fs::read(folder.join(&file.path)).is_ok_and(|found| found == file.contents)
    };
    files.iter().all(same) && count(folder) == files.len()
}

fn count(folder: &Path) -> usize {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| {
            if entry.path().is_dir() {
                count(&entry.path())
            } else {
                1
            }
        })
        .sum()
}

/// Sets the group and mode of a volume's folder. New files inherit the group.
fn own(folder: &Path, group: Option<u32>, mode: u32) -> Result<(), String> {
    let mode = if group.is_some() { mode | 0o2070 } else { mode };
    let found = fs::metadata(folder).map_err(at("read", folder))?;
    if group == Some(found.gid()) && found.mode() & 0o7777 == mode {
        return Ok(());
    }
    if let Some(group) = group {
        std::os::unix::fs::chown(folder, None, Some(group)).map_err(at("give away", folder))?;
    }
    fs::set_permissions(folder, fs::Permissions::from_mode(mode)).map_err(at("make", folder))
}

fn mode_of(path: &Path) -> Result<u32, String> {
    fs::metadata(path)
        .map(|found| found.mode())
        .map_err(at("read", path))
}

/// `/etc/hosts` of a pod.
fn hosts(sandbox: &Sandbox) -> String {
    if sandbox.namespaces.host_network {
        let own = fs::read_to_string("/etc/hosts").unwrap_or_default();
        return format!(
            "# Kubernetes-managed hosts file (host network).\n{own}{}",
            aliases(sandbox)
        );
    }
    let mut text =
        "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n\
                    fe00::0\tip6-localnet\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n"
            .to_owned();
    let _ = writeln!(
        text,
        "{}\t{}",
        sandbox.address,
        sandbox.host_names.join("\t")
    );
    text + &aliases(sandbox)
}

fn aliases(sandbox: &Sandbox) -> String {
    if sandbox.hosts.is_empty() {
        return String::new();
    }
    let lines = sandbox
        .hosts
        .iter()
        .map(|alias| format!("{}\t{}\n", alias.address, alias.names.join("\t")));
    format!(
        "\n# Entries added by HostAliases.\n{}",
        lines.collect::<String>()
    )
}

/// `/etc/resolv.conf` of a pod.
fn resolver(sandbox: &Sandbox) -> String {
    let resolver = &sandbox.resolver;
    let mut text = String::new();
    if !resolver.searches.is_empty() {
        let _ = writeln!(text, "search {}", resolver.searches.join(" "));
    }
    resolver
        .nameservers
        .iter()
        .for_each(|server| _ = writeln!(text, "nameserver {server}"));
    if !resolver.options.is_empty() {
        let _ = writeln!(text, "options {}", resolver.options.join(" "));
    }
    text
}

/// Makes a folder that only its owner reads, and those above it.
pub(crate) fn private_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
}

fn at(what: &str, path: &Path) -> impl FnOnce(io::Error) -> String + use<> {
    let text = format!("cannot {what} {}", path.display());
    move |error| format!("{text}: {error}")
}

fn same_path(one: &str, other: &str) -> bool {
    one.trim_end_matches('/') == other.trim_end_matches('/')
}

#[cfg(test)]
mod tests;
