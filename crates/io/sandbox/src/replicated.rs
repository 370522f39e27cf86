//! Replicated volumes, as the runtimes of a node mount them.
//!
//! A runtime puts a *frontend* between the volume and its pods: a [`Skeleton`] for the guests in
//! this process, or a FUSE mount for containers. Each caches the volume's names and lengths, and
//! neither sees the other's changes. A session therefore has one frontend at a time, which all of
//! its pods share.

mod contents;
mod locks;
mod names;
mod skeleton;
mod staging;

use std::any::Any;
use std::io;
use std::sync::{Arc, Weak};

use coracle_volume::{FileError, FileSystem, OpenError, Volumes};
use parking_lot::Mutex;

pub(crate) use self::contents::VolumeFile;
pub use self::locks::LockHolder;
pub use self::names::ListedName;
pub use self::skeleton::{PendingOpen, Skeleton};

/// The sessions that this process has mounted. It is global because the runtimes do not know each
/// other.
static SESSIONS: Mutex<Vec<Arc<Session>>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Session {
    files: Weak<dyn FileSystem>,
    /// Locked while a frontend is created.
    frontend: Mutex<Option<Weak<dyn Any + Send + Sync>>>,
}

/// Why a pod cannot mount a replicated volume.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error("this node does not hold replicated volumes")]
    Unsupported,
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(
        "containers cannot use a replicated claim at the same time as WebAssembly or functions; \
         this pod starts when the other pods that mount the claim are deleted"
    )]
    OtherRuntime,
    #[error("mount the replicated volume: {0}")]
    Io(#[from] io::Error),
}

/// The means by which the pods of one kind of runtime reach a volume.
pub trait Frontend: Any + Send + Sync {
    /// Returns whether new containers may use it. If not, it must not change the volume anymore.
    fn is_usable(&self) -> bool;
}

/// Mounts a volume whose writer is this node. This blocks for a few seconds at most.
pub fn open(
    volumes: Option<&dyn Volumes>,
    volume: &str,
    epoch: u64,
) -> Result<Arc<dyn FileSystem>, MountError> {
    let volumes = volumes.ok_or(MountError::Unsupported)?;
    Ok(volumes.mount(volume, epoch)?)
}

/// Returns the frontend of a session, and calls `create` if it has none.
///
/// # Errors
///
/// Returns [`MountError::OtherRuntime`] if a frontend of another type is in use.
pub fn attach<T: Frontend>(
    files: &Arc<dyn FileSystem>,
    create: impl FnOnce() -> Result<T, MountError>,
) -> Result<Arc<T>, MountError> {
    let session = session_of(files);
    let mut frontend = session.frontend.lock();
    if let Some(current) = frontend.as_ref().and_then(Weak::upgrade) {
        let current = current
            .downcast::<T>()
            .map_err(|_| MountError::OtherRuntime)?;
        if current.is_usable() {
            return Ok(current);
        }
    }
    let created = Arc::new(create()?);
    let weak: Weak<T> = Arc::downgrade(&created);
    *frontend = Some(weak);
    Ok(created)
}

fn session_of(files: &Arc<dyn FileSystem>) -> Arc<Session> {
    let files = Arc::downgrade(files);
    let mut sessions = SESSIONS.lock();
    sessions.retain(|session| session.files.strong_count() > 0);
    if let Some(known) = sessions.iter().find(|known| known.files.ptr_eq(&files)) {
        return Arc::clone(known);
    }
    let session = Arc::new(Session {
        files,
        frontend: Mutex::default(),
    });
    sessions.push(Arc::clone(&session));
    session
}

#[cfg(test)]
mod tests;
