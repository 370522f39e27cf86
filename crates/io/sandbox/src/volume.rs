//! A pod's volumes and other files. They are subdirectories of the pod's own directory, and guests
//! get them as preopens.
//!
//! WASI gives guests only directories, never single files, so [`Mounts`] redirects a file's mount
//! point to the file in its volume. The termination message is in the container's private root or,
//! if the root is read-only, in a directory of its own.

mod changes;
mod error;
mod mounts;
mod root;
mod symlinks;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fs, io};

use cap_std::ambient_authority;
use cap_std::fs::{Dir, OpenOptions};
use coracle_disk::directories;
use coracle_os::{errno, names};
use coracle_runtime::{
    ContainerError, ContainerSpec, Mount, StorageUsage, VolumeFile, VolumeSource,
};
use coracle_volume::Volumes;
use parking_lot::Mutex;

pub use self::changes::{Creation, OPEN_ATTEMPTS_MAX, Opening};
pub use self::error::VolumeError;
use self::mounts::MountedFile;
pub use self::mounts::{Access, Location, Mounts, PATH_MAX};
pub(crate) use self::mounts::{Identity, expect, identity, links};
use self::root::Root;
use crate::attributes::{FileAttributes, mark};
use crate::in_memory;
use crate::invocation::absolute;
use crate::open_files::{OpenFiles, Permit};
use crate::pod_files::{
    FileKind, HostPathType, container_dir, one_component, read_termination_message, relative,
};
use crate::replicated::{self, MountError, Skeleton};
use crate::usage::{Meter, PodUsage, measure_volumes};
use crate::virtual_disk::{Medium, PodDisk};

/// The directory of the skeletons, beside those of the pods. No pod has this UID.
const SKELETONS: &str = ".skeletons";
/// The subdirectory for volumes that guests write to.
const SCRATCH: &str = "volumes";
/// The subdirectory for volumes whose files come from the cluster. Guests can only read them, even
/// through a writable mount.
const GIVEN: &str = "files";

/// A pod's directories on the node.
#[derive(Clone, Debug)]
pub struct PodDir {
    pub path: PathBuf,
    /// The directory for what must not reach the disk, with the same layout. If `None`, as on a
    /// virtual disk, everything is in `path`.
    pub memory: Option<PathBuf>,
}

impl From<PathBuf> for PodDir {
    fn from(path: PathBuf) -> Self {
        Self { path, memory: None }
    }
}

/// The node's file resources that a pod uses outside its own directory.
#[derive(Clone, Debug, Default)]
pub struct NodeFiles {
    /// The pod's `hostPath` volumes by name, each with its path and the paths to hide.
    host_paths: BTreeMap<String, (PathBuf, Vec<PathBuf>)>,
    /// Whether a `hostPath` fails to mount if its path leads through a symbolic link.
    pub refuses_host_links: bool,
    /// The names of the pod's `emptyDir` volumes with `medium: Memory`.
    in_memory: BTreeSet<String>,
    /// The pod's replicated volumes by name, from [`PodDir::mount_replicated`].
    pub replicated: BTreeMap<String, Arc<Skeleton>>,
    /// The pod's file descriptor budget.
    pub open: OpenFiles,
    /// The pod's disk usage, or `None` if the node does not see the pod's writes.
    pub usage: Option<Arc<PodUsage>>,
    /// Observes the pod's meters under virtual time.
    pub disk: Option<PodDisk>,
    /// The inode numbers and times of the pod's files under virtual time.
    pub attributes: Option<FileAttributes>,
}

impl NodeFiles {
    /// Records a volume if it is a `hostPath` or in memory.
    pub fn note(&mut self, volume: &str, source: &VolumeSource) {
        if let VolumeSource::HostPath {
            path, protected, ..
        } = source
        {
            self.host_paths
                .insert(volume.to_owned(), (path.into(), protected.clone()));
        }
        if let VolumeSource::EmptyDir {
            in_memory: true, ..
        } = source
        {
            self.in_memory.insert(volume.to_owned());
        }
    }

    /// Creates the meter for the root of a container's new instance.
    fn root_meter(&self, spec: &ContainerSpec) -> Option<Meter> {
        let meter = self.usage.as_ref()?.new_root(spec);
        let meter = meter.dated_by(self.attributes.clone());
        Some(match &self.disk {
            Some(disk) => disk.observe_root(&spec.id.container, meter),
            None => meter,
        })
    }

    /// Returns the meter through which a container changes a replicated volume.
    fn replicated_meter(&self, container: &str, skeleton: &Arc<Skeleton>) -> Meter {
        let meter = skeleton.meter().dated_by(self.attributes.clone());
        match &self.disk {
            Some(disk) => disk.observe_replicated(container, skeleton.root(), meter),
            None => meter,
        }
    }

    /// Returns the meter through which a container changes the volume in `directory`.
    fn volume_meter(&self, container: &str, volume: &str, directory: &Path) -> Option<Meter> {
        let meter = self.usage.as_ref()?.volume(volume)?;
        let meter = meter.dated_by(self.attributes.clone());
        let Some(disk) = &self.disk else {
            return Some(meter);
        };
        let medium = if self.in_memory.contains(volume) {
            Medium::Memory
        } else {
            Medium::Disk
        };
        Some(disk.observe_volume(container, directory, medium, meter))
    }
}

/// The files of a container.
#[derive(Debug)]
pub struct Prepared {
    /// The directories and files that the container sees.
    pub mounts: Arc<Mounts>,
    /// The file in which the container may leave its termination message.
    pub termination_message: PlacedFile,
}

impl Prepared {
    /// Returns the files of a container without a file system. It leaves no termination message.
    pub fn empty() -> Self {
        let mounts = Arc::<Mounts>::default();
        Self {
            termination_message: PlacedFile {
                mounts: Arc::clone(&mounts),
                path: PathBuf::new(),
            },
            mounts,
        }
    }
}

/// A file at a guest's absolute path.
#[derive(Clone, Debug)]
pub struct PlacedFile {
    mounts: Arc<Mounts>,
    path: PathBuf,
}

/// A directory that is preopened for a guest.
#[derive(Clone, Debug)]
pub struct Preopen {
    /// The directory on the host.
    pub directory: Directory,
    /// The path at which the guest sees the directory.
    pub guest: String,
    pub read_only: bool,
}

/// A host directory that guests can access.
#[derive(Clone, Debug)]
pub struct Directory {
    /// The path on the host.
    pub host: PathBuf,
    /// Keeps the directory open if a guest could replace it. `host` then refers to the opened
    /// directory.
    held: Option<Arc<(Dir, Permit)>>,
    /// The descriptor that the container's running components share for this directory.
    pub in_use: Arc<Mutex<Weak<fs::File>>>,
    /// Counts the guests' changes, or `None` if the directory is not metered.
    pub meter: Option<Meter>,
}

impl From<PathBuf> for Directory {
    /// Wraps a directory that no guest can rename or replace.
    fn from(host: PathBuf) -> Self {
        Self::counted(host, None)
    }
}

impl Directory {
    fn counted(host: PathBuf, meter: Option<Meter>) -> Self {
        Self {
            host,
            held: None,
            in_use: Arc::default(),
            meter,
        }
    }

    /// Wraps a directory inside a volume, where guests control the names.
    fn inside(dir: Dir, path: &Path, meter: Option<Meter>, open: &OpenFiles) -> io::Result<Self> {
        Ok(Self {
            host: path_of_open(&dir, path)?,
            held: Some(Arc::new((dir, open.acquire()?))),
            in_use: Arc::default(),
            meter,
        })
    }

    /// Opens the directory as a capability, so that no link can escape from it.
    pub fn open(&self) -> io::Result<Dir> {
        match &self.held {
            Some(held) => held.0.try_clone(),
            None => Dir::open_ambient_dir(&self.host, ambient_authority()),
        }
    }
}

impl PodDir {
    /// Creates the directory, accessible only to this user.
    pub fn create(&self) -> io::Result<()> {
        directories::create_private_dir(&self.path)
    }

    /// Removes the directories and all their contents.
    pub fn remove(&self) -> io::Result<()> {
        let in_memory = self
            .memory
            .as_deref()
            .map_or(Ok(()), directories::remove_dir);
        directories::remove_dir(&self.path).and(in_memory)
    }

    fn in_memory(&self) -> &Path {
        self.memory.as_deref().unwrap_or(&self.path)
    }

    /// Returns the pod's directory that has the same medium as a volume.
    fn beside(&self, volume: &Path) -> &Path {
        let memory = self.memory.as_deref();
        let memory = memory.filter(|memory| volume.starts_with(memory));
        memory.unwrap_or(&self.path)
    }

    /// Returns the place of a volume in memory, and creates the pod's directory there.
    fn volume_in_memory(&self, kind: &str, name: &Path) -> io::Result<PathBuf> {
        if let Some(memory) = &self.memory {
            in_memory::create_pod_dir(memory)?;
            // Earlier releases kept such a volume on the disk.
            directories::remove_dir(&self.path.join(kind).join(name))?;
        }
        Ok(self.in_memory().join(kind).join(name))
    }

    /// Mounts a replicated volume whose writer is this node in the given epoch.
    pub fn mount_replicated(
        &self,
        volumes: Option<&dyn Volumes>,
        volume: &str,
        epoch: u64,
    ) -> Result<Arc<Skeleton>, VolumeError> {
        let files = replicated::open(volumes, volume, epoch)?;
        Ok(Skeleton::of(&files, &self.path.with_file_name(SKELETONS))?)
    }

    /// Creates a volume, or replaces its contents. Image volumes and replicated ones are handled
    /// elsewhere.
    pub fn write_volume(&self, volume: &str, source: &VolumeSource) -> Result<(), VolumeError> {
        let name = one_component(volume)?;
        match source {
            VolumeSource::EmptyDir {
                in_memory: true, ..
            } => self
                .volume_in_memory(SCRATCH, name)
                .and_then(fs::create_dir_all)
                .map_err(VolumeError::EmptyDir),
            VolumeSource::EmptyDir { .. } => {
                fs::create_dir_all(self.scratch().join(name)).map_err(VolumeError::EmptyDir)
            }
            VolumeSource::HostPath {
                path,
                expects,
                protected,
                ..
            } => host_path(Path::new(path), expects, protected),
            VolumeSource::Files(contents) => replace_files(&self.given().join(name), contents),
            VolumeSource::SecretFiles(contents) => {
                let directory = self.volume_in_memory(GIVEN, name);
                let directory = directory.map_err(|cause| VolumeError::Write {
                    path: self.in_memory().to_owned(),
                    cause,
                })?;
                replace_files(&directory, contents)
            }
            VolumeSource::Image { .. } => Err(VolumeError::ImageVolume),
            VolumeSource::Replicated { .. } => Err(MountError::Unsupported.into()),
        }
    }

    /// Starts metering a volume that [`Self::write_volume`] has created, or changes its limit. This
    /// walks the existing files.
    pub fn count_volume(
        &self,
        volume: &str,
        source: &VolumeSource,
        usage: &PodUsage,
    ) -> io::Result<()> {
        match source {
            VolumeSource::EmptyDir {
                size_limit,
                in_memory,
            } => {
                let (parent, medium) = if *in_memory {
                    (self.in_memory(), Medium::Memory)
                } else {
                    (self.path.as_path(), Medium::Disk)
                };
                let directory = parent.join(SCRATCH).join(volume);
                usage.count_empty_dir(volume, &directory, medium, *size_limit)
            }
            VolumeSource::HostPath {
                path,
                size_limit: Some(limit),
                ..
            } => usage.count_claim(volume, Path::new(path), *limit),
            VolumeSource::HostPath { .. }
            | VolumeSource::Files(_)
            | VolumeSource::SecretFiles(_)
            | VolumeSource::Image { .. }
            | VolumeSource::Replicated { .. } => Ok(()),
        }
    }

    /// Removes the roots of all containers, which must have exited.
    pub fn remove_roots(&self) -> io::Result<()> {
        directories::remove_dir(&self.path.join("containers"))
    }

    fn scratch(&self) -> PathBuf {
        self.path.join(SCRATCH)
    }

    /// The directory on the disk for volumes that guests can only read.
    pub fn given(&self) -> PathBuf {
        self.path.join(GIVEN)
    }

    /// Finds or creates everything that a container mounts. The container's root starts empty.
    pub fn prepare(
        &self,
        spec: &ContainerSpec,
        node: &NodeFiles,
    ) -> Result<Prepared, ContainerError> {
        self.prepare_from(None, spec, node)
    }

    /// Like [`Self::prepare`], but the root starts as a copy of the directory `image`. Fails if
    /// that contains a link that could escape from it.
    pub fn prepare_from(
        &self,
        image: Option<&Path>,
        spec: &ContainerSpec,
        node: &NodeFiles,
    ) -> Result<Prepared, ContainerError> {
        let failed = |error: VolumeError| ContainerError::Create(error.to_string());
        let own = self.renew_container(spec).map_err(failed)?;
        let meter = node.root_meter(spec);
        let mut mounts = Mounts::default();
        mounts.attributes.clone_from(&node.attributes);
        let mut single_files = Vec::new();
        // Register all protected paths before resolving any mount, so that no mount can expose one.
        for mount in &spec.mounts {
            let Some((path, protected)) = node.host_paths.get(&mount.volume) else {
                continue;
            };
            mounts.protect(protected);
            if !mount.read_only {
                let mounted = path.join(mount.sub_path.as_deref().unwrap_or_default());
                mounts.writable.extend(mounted.canonicalize());
            }
        }
        for (number, mount) in spec.mounts.iter().enumerate() {
            let mounted = self.mounted(&spec.id.container, mount, number, &mounts, node);
            match mounted.map_err(|error| ContainerError::of_mount(mount, error.to_string()))? {
                Mounted::Dir(preopen) => mounts.preopens.push(preopen),
                Mounted::File(file) => single_files.push((file, mount.path.as_str())),
            }
        }
        if let Some(image) = image {
            let copied = root::copy(image, &own.join("root"));
            copied.map_err(|error| {
                ContainerError::Create(format!("copy the image's files: {error}"))
            })?;
        }
        let root = Root::create(own.join("root"), spec, &mounts.preopens, meter).map_err(failed)?;
        Self::assemble(&own, &root, mounts, single_files, spec, node).map_err(failed)
    }

    /// Creates an empty directory for a container's instance, and removes that of the previous one.
    fn renew_container(&self, spec: &ContainerSpec) -> Result<PathBuf, VolumeError> {
        let own = container_dir(&self.path, &spec.id.container, spec.id.instance)?;
        // After a restart of the node, this instance's directory may already exist and contain
        // links that a guest created.
        for old in [
            &container_dir(
                &self.path,
                &spec.id.container,
                spec.id.instance.wrapping_sub(1),
            )?,
            &own,
        ] {
            directories::remove_dir(old).map_err(VolumeError::RemoveOldFiles)?;
        }
        directories::create_private_dir(&own).map_err(VolumeError::CreateContainerDir)?;
        fs::canonicalize(&own).map_err(VolumeError::FindContainerDir)
    }

    /// Adds the termination message, the root, the single files and the working directory to the
    /// mounted volumes.
    fn assemble(
        own: &Path,
        root: &Root,
        mut mounts: Mounts,
        single_files: Vec<(MountedFile, &str)>,
        spec: &ContainerSpec,
        node: &NodeFiles,
    ) -> Result<Prepared, VolumeError> {
        let message = PathBuf::from(absolute(&spec.termination_message_path));
        names::check(&message).map_err(VolumeError::TerminationMessage)?;
        if mounts.innermost(&message).is_none() {
            let parent = message.parent().unwrap_or(&message).to_string_lossy();
            let mut directory = root.directory(&parent)?;
            // The termination message must be writable even if the root is not.
            if root.preopen().read_only && parent != "/" {
                directory = own.join("message");
                fs::create_dir(&directory).map_err(|cause| VolumeError::CreateDir {
                    path: parent.clone().into_owned(),
                    cause,
                })?;
                let counted = Directory::counted(directory.clone(), root.meter.clone());
                mounts.preopens.push(Preopen {
                    directory: counted,
                    guest: parent.into(),
                    read_only: false,
                });
            }
            fs::write(directory.join(message.file_name().unwrap_or_default()), b"")
                .map_err(VolumeError::TerminationMessage)?;
        }
        if mounts.innermost(Path::new("/")).is_none() {
            mounts.preopens.push(root.preopen());
        }
        for (file, path) in single_files {
            let failed = |cause| VolumeError::Mount {
                path: path.to_owned(),
                cause,
            };
            names::check(path).map_err(failed)?;
            let inside = PathBuf::from(absolute(path));
            let at = mount_point(&mut mounts, root, &inside);
            at.and_then(|at| mounts.mount_file(inside, at, file))
                .map_err(failed)?;
        }
        root::start_in(
            &mut mounts,
            spec.working_dir.as_deref().unwrap_or("/"),
            &node.open,
        )?;
        let mounts = Arc::new(mounts);
        Ok(Prepared {
            termination_message: PlacedFile {
                mounts: Arc::clone(&mounts),
                path: message,
            },
            mounts,
        })
    }

    /// Measures a pod whose writes the node does not see, by walking its files. Files provided by
    /// the cluster are excluded.
    pub fn used(&self) -> StorageUsage {
        let mut used = measure_volumes(&self.scratch());
        if let Some(memory) = &self.memory {
            let in_memory = measure_volumes(&memory.join(SCRATCH));
            used.volumes.extend(in_memory.volumes);
            used.error = used.error.or(in_memory.error);
        }
        let roots = measure_volumes(&self.path.join("containers"));
        for (name, bytes) in roots.volumes {
            // Each directory belongs to one instance, and is named like `name-0`.
            let container = name
                .rsplit_once('-')
                .map_or(name.as_str(), |(container, _)| container);
            *used.containers.entry(container.to_owned()).or_default() += bytes;
        }
        used.inodes += roots.inodes;
        used.error = used.error.or(roots.error);
        used
    }

    /// Resolves a mount to a directory or a file. A single file from the cluster is copied into a
    /// directory for this `number` among the container's mounts.
    fn mounted(
        &self,
        container: &str,
        mount: &Mount,
        number: usize,
        mounts: &Mounts,
        node: &NodeFiles,
    ) -> Result<Mounted, VolumeError> {
        let name = one_component(&mount.volume)?;
        let sub_path = mount.sub_path.as_deref().filter(|path| !path.is_empty());
        let failed = |cause: io::Error| match sub_path {
            Some(path) if cause.raw_os_error() == Some(errno::EPERM) => {
                VolumeError::SubPathOutside {
                    path: path.to_owned(),
                }
            }
            Some(path) => VolumeError::SubPath {
                path: path.to_owned(),
                cause,
            },
            None => VolumeError::Mount {
                path: mount.path.clone(),
                cause,
            },
        };
        let skeleton = node.replicated.get(&mount.volume);
        let skeleton = skeleton.map(|known| known.current()).transpose()?;
        let (root, is_projected, is_exposed) = if let Some(skeleton) = &skeleton {
            (skeleton.root(), false, false)
        } else if let Some((path, protected)) = node.host_paths.get(&mount.volume) {
            let is_exposed = !protected.is_empty() || !path.is_dir() || node.refuses_host_links;
            (path.clone(), false, is_exposed)
        } else {
            let found = [
                (self.given().join(name), true, false),
                (self.scratch().join(name), false, false),
                (self.in_memory().join(GIVEN).join(name), true, false),
                (self.in_memory().join(SCRATCH).join(name), false, false),
            ];
            let found = found.into_iter().find(|(dir, ..)| dir.is_dir());
            found.ok_or_else(|| VolumeError::NotFound {
                volume: mount.volume.clone(),
            })?
        };
        let read_only = mount.read_only || is_projected;
        let meter = match &skeleton {
            Some(skeleton) => Some(node.replicated_meter(container, skeleton)),
            None => node.volume_meter(container, &mount.volume, &root),
        };
        let directory = |directory| {
            Mounted::Dir(Preopen {
                directory,
                guest: mount.path.clone(),
                read_only,
            })
        };
        // A whole volume with nothing to hide can be mounted by path.
        if sub_path.is_none() && !is_exposed {
            return Ok(directory(Directory::counted(root, meter)));
        }
        // Guests may have put links in the path, and may be doing so right now. The mount therefore
        // keeps the handle that was opened and checked.
        let mut found = if is_exposed && node.refuses_host_links {
            mounts.resolve_without_links(&root)
        } else if is_exposed {
            mounts.resolve_host_path(&root, Access::Follow)
        } else {
            Directory::from(root.clone()).open().map(|dir| Location {
                dir,
                name: ".".into(),
                read_only,
                meter: meter.clone(),
                is_on_node: false,
            })
        };
        let path = sub_path.map(relative).transpose()?;
        if let Some(path) = path {
            found = found.and_then(|volume| {
                let existing = mounts.resolve(
                    volume.open_dir()?,
                    false,
                    meter.as_ref(),
                    path,
                    Access::Follow,
                );
                match existing.and_then(|found| found.metadata().map(|_| found)) {
                    // As in Kubernetes, a missing `subPath` is created as a directory.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => mounts.resolve(
                        volume.open_dir()?,
                        false,
                        meter.as_ref(),
                        path,
                        Access::CreateDirectories,
                    ),
                    existing => existing,
                }
            });
        }
        let host = root.join(path.unwrap_or(Path::new("")));
        // The copy of a Secret's file stays in memory too.
        let copy = self.beside(&root).join("copies");
        let copy = copy.join(format!("{}-{number}", one_component(container)?.display()));
        let mounted = found.and_then(|found| {
            if found.metadata()?.is_dir() {
                return Directory::inside(found.open_dir()?, &host, meter, &node.open)
                    .map(directory);
            }
            // As in Kubernetes, a file from the cluster keeps the contents that it had at the
            // container's start.
            let directory = if is_projected {
                copy_into(&found, &copy)?
            } else {
                Directory::inside(found.dir, host.parent().unwrap_or(&host), meter, &node.open)?
            };
            Ok(Mounted::File(MountedFile {
                directory,
                name: found.name,
                read_only,
            }))
        });
        mounted.map_err(failed)
    }
}

enum Mounted {
    Dir(Preopen),
    File(MountedFile),
}

/// Returns a path that refers to the opened directory, even if its original path is replaced.
#[cfg(target_os = "linux")]
#[expect(clippy::unnecessary_wraps, reason = "it fails on macOS")]
fn path_of_open(dir: &Dir, _path: &Path) -> io::Result<PathBuf> {
    Ok(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(dir)).into())
}

/// On macOS, paths cannot pass through `/dev/fd`, but they can start with a device and an inode
/// number (Apple's QA1113).
#[cfg(target_os = "macos")]
fn path_of_open(dir: &Dir, _path: &Path) -> io::Result<PathBuf> {
    use cap_std::fs::MetadataExt as _;
    dir.dir_metadata()
        .map(|found| format!("/.vol/{}/{}", found.dev(), found.ino()).into())
}

/// Windows cannot move a directory that is open or contains an open one. A link could still be
/// replaced, so the path is canonicalized.
#[cfg(windows)]
fn path_of_open(dir: &Dir, path: &Path) -> io::Result<PathBuf> {
    let direct = path.canonicalize()?;
    mounts::expect(
        mounts::identity(&dir.dir_metadata()?),
        &mounts::metadata_of(&direct, false)?,
    )
    .map(|()| direct)
}

/// Copies a file, with its mode, into a directory, which replaces that of an earlier instance.
fn copy_into(file: &Location, directory: &Path) -> io::Result<Directory> {
    directories::remove_dir(directory)?;
    fs::create_dir_all(directory)?;
    let mut from = file.open_file()?;
    let mut target = fs::File::create(directory.join(&file.name))?;
    io::copy(&mut from, &mut target)?;
    target.set_permissions(mark::without(from.metadata()?.permissions()))?;
    Ok(directory.canonicalize()?.into())
}

/// Creates the mount point for a single file. As with a kubelet, it is an empty file, so that it
/// appears in listings. No file is created in a read-only volume.
fn mount_point(mounts: &mut Mounts, root: &Root, path: &Path) -> io::Result<Location> {
    let (parent, name) = path
        .parent()
        .zip(path.file_name())
        .ok_or_else(|| io::Error::other("it is not a file's path"))?;
    let own = root.preopen().directory.host;
    let is_in_root = mounts
        .innermost(parent)
        .is_some_and(|(above, _)| above.directory.host == own);
    let in_root = || {
        root.directory(&parent.to_string_lossy())
            .map(Directory::from)
            .map_err(io::Error::other)
    };
    if is_in_root {
        in_root()?;
    }
    let point = match mounts.locate(parent, Access::CreateDirectories) {
        // Like the root's other mount points, this one is not metered.
        Ok(directory) if is_in_root => Location {
            name: name.to_owned(),
            read_only: false,
            meter: None,
            ..directory
        },
        Ok(directory) => Location {
            name: name.to_owned(),
            ..directory
        },
        // The directory is missing from a read-only volume, so mount the root's directory of that
        // name in its place.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let directory = in_root()?;
            let dir = directory.open()?;
            mounts.preopens.push(Preopen {
                directory,
                guest: parent.to_string_lossy().into(),
                read_only: true,
            });
            Location {
                dir,
                name: name.to_owned(),
                read_only: false,
                meter: None,
                is_on_node: false,
            }
        }
        Err(error) => return Err(error),
    };
    // Resolve the name to check that it is not a protected path, and so that a skeleton has it.
    mounts.resolve(
        point.dir.try_clone()?,
        point.read_only,
        point.meter.as_ref(),
        name.as_ref(),
        Access::NoFollow,
    )?;
    let new_file = Opening {
        creation: Creation::Always,
        truncates: false,
        reads: false,
    };
    match point.metadata() {
        Ok(found) if found.is_dir() => return Err(io::ErrorKind::IsADirectory.into()),
        Err(_) if !point.read_only => match point.open_for_writing(new_file) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        },
        _ => {}
    }
    Ok(point)
}

/// Reads a container's termination message. A guest may have replaced it with anything, so only a
/// regular file inside the mount is read.
pub fn termination_message(file: &PlacedFile) -> Option<String> {
    let file = file
        .mounts
        .locate(&file.path, Access::NoFollow)
        .and_then(|found| found.open_file())
        .ok()?;
    read_termination_message(file)
}

/// Writes each file atomically, then removes any that are not in `contents`. The directory itself
/// is kept, so a guest that has it open sees the new contents.
fn replace_files(dir: &Path, contents: &[VolumeFile]) -> Result<(), VolumeError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |cause: io::Error| VolumeError::Write { path, cause }
    };
    // On a case-insensitive file system, one of two such files would overwrite the other.
    let mut seen = BTreeMap::new();
    for VolumeFile { path, .. } in contents {
        if let Some(other) = seen
            .insert(names::folded(path.as_ref()), path)
            .filter(|other| *other != path)
        {
            return Err(VolumeError::CaseConflict {
                first: other.clone(),
                second: path.clone(),
            });
        }
    }
    fs::create_dir_all(dir).map_err(failed(dir))?;
    let mut expected = BTreeSet::new();
    for file in contents {
        let path = dir.join(relative(&file.path)?);
        let parent = path.parent().unwrap_or(dir);
        fs::create_dir_all(parent).map_err(failed(parent))?;
        // The file is not synced: the agent rewrites it after a restart, and syncing would slow
        // down pod startup.
        if !directories::matches(&path, &file.contents, file.mode) {
            directories::replace(&path, &file.contents, file.mode).map_err(failed(&path))?;
        }
        expected.insert(PathBuf::from(&names::folded(path.as_os_str())));
    }
    remove_stale(dir, &expected).map_err(failed(dir))
}

fn remove_stale(dir: &Path, expected: &BTreeSet<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let folded = PathBuf::from(&names::folded(path.as_os_str()));
        if expected.contains(&folded) {
            continue;
        }
        let contains_expected = expected
            .iter()
            .any(|expected| expected.starts_with(&folded));
        match fs::symlink_metadata(&path)?.is_dir() {
            true if contains_expected => remove_stale(&path, expected)?,
            true => fs::remove_dir_all(&path)?,
            false => fs::remove_file(&path)?,
        }
    }
    Ok(())
}

/// Performs the kubelet's checks of `hostPath.type`. The runtime neither measures such a volume nor
/// removes it with the pod.
fn host_path(path: &Path, expects: &str, protected: &[PathBuf]) -> Result<(), VolumeError> {
    let is_supported = |expected: &HostPathType| {
        matches!(
            expected.requires,
            None | Some(FileKind::Directory | FileKind::File)
        )
    };
    let Some(expected) = HostPathType::parse(expects).filter(is_supported) else {
        return Err(VolumeError::UnsupportedHostPath {
            kind: expects.to_owned(),
            path: path.to_owned(),
        });
    };
    let mut mounts = Mounts::default();
    mounts.protect(protected);
    let look = |access| mounts.resolve_host_path(path, access);
    let mismatch = || {
        expected
            .requires
            .unwrap_or(FileKind::Directory)
            .mismatch(path)
    };
    let mut found = look(Access::Follow).and_then(|found| found.metadata());
    let is_missing = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    if found.as_ref().is_err_and(is_missing) {
        found = match expected.creates {
            Some(FileKind::File) => look(Access::Follow).and_then(|at| {
                at.dir
                    .open_with(at.name, OpenOptions::new().write(true).create_new(true))?
                    .metadata()
            }),
            Some(_) => look(Access::CreateDirectories).and_then(|created| created.metadata()),
            None => return Err(mismatch().into()),
        };
    }
    let found = found.map_err(|cause| VolumeError::HostPath {
        path: path.to_owned(),
        cause,
    })?;
    match expected.requires {
        Some(FileKind::Directory) | None if found.is_dir() => Ok(()),
        Some(FileKind::File) | None if found.is_file() => Ok(()),
        _ => Err(mismatch().into()),
    }
}

#[cfg(test)]
mod tests;
