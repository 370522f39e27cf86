//! A simulated pod: its sandbox, and its volumes in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::Instant;
use coracle_guest_contract::{PodMemory, absolute, working_dir};
use coracle_runtime::{ContainerSpec, Mount, Sandbox, VolumeSource};

use crate::folder::{Entry, FOLDER_BYTES_MAX, File, Folder, resolve};
use crate::guest::Preopen;

/// The folders that a container sees, and the file of its termination message.
pub(crate) type Prepared = (Vec<Preopen>, (Folder, String));

/// A pod.
#[derive(Debug)]
pub(crate) struct Pod {
    pub(crate) sandbox: Sandbox,
    pub(crate) memory: Arc<PodMemory>,
    /// The CPU limit that its containers share, in thousandths of a core.
    pub(crate) cpu_millis: Option<u64>,
    /// The time at which that limit has paid for all turns so far.
    paid_at: Instant,
    volumes: BTreeMap<String, Volume>,
}

#[derive(Debug)]
struct Volume {
    folder: Folder,
    /// Its files come from the cluster: guests only read them, even with a writable mount.
    given: bool,
}

impl Pod {
    pub(crate) fn new(sandbox: Sandbox) -> Self {
        Self { sandbox, memory: Arc::default(), cpu_millis: None, paid_at: Instant::ZERO, volumes: BTreeMap::new() }
    }

    /// Charges the CPU time of a turn to the shared limit; returns the earliest time of that container's next turn.
    pub(crate) fn charge(&mut self, cpu_nanos: u64, now: Instant) -> Instant {
        let Some(nanos) = self.cpu_millis.and_then(|millis| cpu_nanos.saturating_mul(1_000).checked_div(millis)) else {
            return now;
        };
        self.paid_at = self.paid_at.max(now) + Duration::from_nanos(nanos);
        self.paid_at
    }

    /// Makes a volume or replaces what is in it.
    pub(crate) fn write_volume(&mut self, name: &str, source: &VolumeSource) -> Result<(), String> {
        match source {
            VolumeSource::EmptyDir { size_limit, in_memory: _ } => {
                let limit = size_limit.unwrap_or(FOLDER_BYTES_MAX).min(FOLDER_BYTES_MAX);
                let empty = || Volume { folder: Folder::new(limit), given: false };
                self.volumes.entry(name.to_owned()).or_insert_with(empty);
            }
            VolumeSource::Files(files) => {
                let empty = || Volume { folder: Folder::new(FOLDER_BYTES_MAX), given: true };
                self.volumes.entry(name.to_owned()).or_insert_with(empty).folder.replace(files);
            }
            // The agent gives none to a runtime without a host; a container that mounts it finds no such volume.
            VolumeSource::HostPath { .. } => {}
            VolumeSource::Image { .. } => return Err("a simulation has no registry for image volumes".into()),
        }
        Ok(())
    }

    /// Finds or makes everything that a container mounts. WASI gives guests folders, never single files: a mounted file is
    /// linked into a folder of the container's own, or copied there if the mount is read-only.
    pub(crate) fn prepare(&self, spec: &ContainerSpec) -> Result<Prepared, String> {
        let mut preopens: Vec<Preopen> = Vec::new();
        let mut made: BTreeMap<String, Folder> = BTreeMap::new();
        for mount in &spec.mounts {
            match self.mounted(mount)? {
                Mounted::Folder(preopen) => preopens.push(preopen),
                Mounted::File { file, read_only: false } => {
                    let (folder, name) = place(&mut made, &mount.path)?;
                    folder.link(&name, file).map_err(|_| format!("mount {}: the name is taken", mount.path))?;
                }
                Mounted::File { file, read_only: true } => {
                    let (folder, name) = place(&mut made, &mount.path)?;
                    let copied = folder.create(&name).and_then(|copy| folder.write(&copy, 0, &file.head(usize::MAX)));
                    copied.map_err(|_| format!("mount {}: it cannot be copied", mount.path))?;
                }
            }
        }
        let message = if let Some((mount, path)) = mounted_above(&preopens, &spec.termination_message_path) {
            (mount.folder.clone(), path)
        } else {
            let (folder, name) = place(&mut made, &spec.termination_message_path)?;
            folder.create(&name).map_err(|_| format!("make the termination message: {name} is there already"))?;
            (folder, name)
        };
        for (guest, folder) in made {
            if preopens.iter().any(|preopen| preopen.guest.trim_end_matches('/') == guest.trim_end_matches('/')) {
                return Err(format!("cannot put a file into {guest}, where a volume is mounted"));
            }
            let read_only = guest == "/" && spec.security.read_only_root;
            preopens.push(Preopen { folder, path: String::new(), guest, read_only });
        }
        add_root(&mut preopens, spec)?;
        Ok((preopens, message))
    }

    fn mounted(&self, mount: &Mount) -> Result<Mounted, String> {
        let volume = self.volumes.get(&mount.volume);
        let volume = volume.ok_or_else(|| format!("volume {:?} is not there", mount.volume))?;
        let sub_path = mount.sub_path.as_deref().filter(|path| !path.is_empty());
        let outside = |path: &str| format!("subPath {path:?} is outside of its volume");
        let path = match sub_path {
            Some(path) => resolve("", path).map_err(|_| outside(path))?,
            None => String::new(),
        };
        let read_only = mount.read_only || volume.given;
        if let Ok(Entry::File(file)) = volume.folder.find(&path) {
            return Ok(Mounted::File { file, read_only });
        }
        volume.folder.create_folders(&path).map_err(|_| format!("mount subPath {path:?}: it cannot be made"))?;
        let (folder, guest) = (volume.folder.clone(), mount.path.clone());
        Ok(Mounted::Folder(Preopen { folder, path, guest, read_only }))
    }
}

/// Adds the container's private `/`, and makes its working directory the first folder, as in production.
fn add_root(preopens: &mut Vec<Preopen>, spec: &ContainerSpec) -> Result<(), String> {
    let start = working_dir(spec, "").unwrap_or_else(|| "/".to_owned());
    let mut paths: Vec<String> = preopens.iter().map(|preopen| absolute(&preopen.guest)).collect();
    if paths.iter().all(|path| path != "/") {
        let (folder, read_only) = (Folder::new(FOLDER_BYTES_MAX), spec.security.read_only_root);
        for path in paths.iter().map(String::as_str).chain(["/tmp", start.as_str()]) {
            folder.create_folders(&path[1..]).map_err(|_| format!("cannot make {path}"))?;
        }
        preopens.push(Preopen { folder, path: String::new(), guest: "/".to_owned(), read_only });
        paths.push("/".to_owned());
    }
    if let Some(index) = paths.iter().position(|path| *path == start) {
        preopens[..=index].rotate_right(1);
        return Ok(());
    }
    let entered = mounted_above(preopens, &start).and_then(|(above, path)| {
        let (folder, read_only) = (above.folder.clone(), above.read_only);
        if !read_only {
            folder.create_folders(&path).ok()?;
        }
        matches!(folder.find(&path), Ok(Entry::Folder(_))).then(|| Preopen {
            folder,
            path,
            guest: start.clone(),
            read_only,
        })
    });
    preopens.insert(0, entered.ok_or_else(|| format!("enter the working directory {start}: it is no folder"))?);
    Ok(())
}

enum Mounted {
    Folder(Preopen),
    File { file: File, read_only: bool },
}

/// The folder, made for a container, in which it is to see a file, and the file's name there.
fn place(made: &mut BTreeMap<String, Folder>, guest_path: &str) -> Result<(Folder, String), String> {
    let (parent, name) = guest_path.rsplit_once('/').unwrap_or(("", guest_path));
    if matches!(name, "" | "." | "..") {
        return Err(format!("{guest_path:?} is no path of a file"));
    }
    let parent = if parent.is_empty() { "/" } else { parent };
    let folder = made.entry(parent.to_owned()).or_insert_with(|| Folder::new(FOLDER_BYTES_MAX));
    Ok((folder.clone(), name.to_owned()))
}

/// The folder and path of a guest's path, if it is in a mount.
fn mounted_above<'a>(preopens: &'a [Preopen], guest_path: &str) -> Option<(&'a Preopen, String)> {
    let rest = |preopen: &Preopen| {
        let below = guest_path.strip_prefix(preopen.guest.trim_end_matches('/'))?;
        below.strip_prefix('/').map(str::to_owned)
    };
    let inside = preopens.iter().filter_map(|preopen| Some((preopen, rest(preopen)?)));
    let (mount, rest) = inside.max_by_key(|(preopen, _)| preopen.guest.len())?;
    Some((mount, resolve(&mount.path, &rest).ok()?))
}
