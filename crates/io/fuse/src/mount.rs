//! Mounts and unmounts a volume.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use coracle_runtime::budget::{Budgets, Owner, Resource};
use coracle_volume::FileSystem;
use fuser::{BackgroundSession, Config, Filesystem, MountOption, Session, SessionACL};

use crate::mount_point::{MountPoint, random_name, runtime_dir};
use crate::pins::{PinError, Pinned};
use crate::server::{Server, Shared};

/// The number of threads that serve a mount's requests. At most one of them waits for a sync.
const THREADS: usize = 5;
const LISTINGS: Resource = Resource::bytes("FUSE directory listings");
/// The memory for the open directories of all mounts. A namespace's share holds a million entries.
const LISTED_BYTES_MAX: u64 = 96 << 20;

/// A mounted volume. Dropping it unmounts it, and programs that still use it get errors.
pub struct Mount {
    shared: Arc<Shared>,
    path: PathBuf,
    // The mount point comes first. It ends the connection, which the session would wait for.
    _point: MountPoint,
    _session: BackgroundSession,
}

impl Mount {
    /// Mounts a volume for all users of the machine who know its [path](Self::path). Its open
    /// directories are charged to `owner`.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`check`].
    pub fn new(files: Arc<dyn FileSystem>, budgets: &Budgets, owner: Owner) -> io::Result<Self> {
        let point = MountPoint::create()?;
        let name = random_name()?;
        let path = point.path.join(&name);
        let shared = Arc::new(Shared::new(files));
        let listings = budgets.of(LISTINGS, LISTED_BYTES_MAX);
        let server = Server::new(Arc::clone(&shared), name.into(), listings, owner);
        let session = Session::new(server, &point.path, &config())?.spawn()?;
        Ok(Self {
            shared,
            path,
            _point: point,
            _session: session,
        })
    }

    /// Returns the path of the volume's root. It is for other processes only.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns `false` once someone else has unmounted the volume and its last user is gone.
    pub fn is_connected(&self) -> bool {
        self.shared.files().is_ok()
    }

    /// Makes sure that a relative path stays inside the volume, for as long as the result is kept.
    /// Missing directories are created, which can take a second.
    ///
    /// # Errors
    ///
    /// Fails if any part of the path is a symbolic link.
    pub fn pin(&self, path: &Path) -> Result<Pinned, PinError> {
        let pinned = Pinned::new(&self.shared, path)?;
        self.shared.missing.wait_until_visible();
        Ok(pinned)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Only root can end the connection. Without this, a container could go on changing the
        // volume behind the next mount's cache.
        self.shared.disconnect();
    }
}

impl fmt::Debug for Mount {
    /// Omits the path, which gives access to the volume.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mount").finish_non_exhaustive()
    }
}

/// Checks that this process can mount volumes, by mounting nothing. It also removes the mounts that
/// a crash has left.
///
/// # Errors
///
/// Fails without access to `/dev/fuse`. A process that may not call `mount` also needs
/// `fusermount3`, `user_allow_other` in `/etc/fuse.conf`, and `XDG_RUNTIME_DIR` or systemd's
/// `RUNTIME_DIRECTORY`.
pub fn check() -> io::Result<()> {
    struct Nothing;
    impl Filesystem for Nothing {}

    let point = MountPoint::create()?;
    Session::new(Nothing, &point.path, &config()).map(drop)
}

/// Returns the first thing to do on this machine for [`check`] to pass, if it is one of the usual.
pub fn remedy() -> Option<&'static str> {
    let has_helper = || {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path).any(|directory| directory.join("fusermount3").exists())
    };
    let allows_others = || {
        let settings = std::fs::read_to_string("/etc/fuse.conf");
        // Some systems let only a group read the file.
        settings.map_or_else(
            |error| error.kind() != io::ErrorKind::NotFound,
            |text| text.lines().any(|line| line.trim() == "user_allow_other"),
        )
    };
    if !Path::new("/dev/fuse").exists() {
        Some("run `sudo modprobe fuse`")
    } else if nix::unistd::geteuid().is_root() {
        None
    } else if !has_helper() {
        Some("install fusermount3, as with `sudo apt install fuse3`")
    } else if !allows_others() {
        Some("run `echo user_allow_other | sudo tee -a /etc/fuse.conf`")
    } else if runtime_dir().is_none() {
        Some("start the member with XDG_RUNTIME_DIR set, as `coracle service install` does")
    } else {
        None
    }
}

fn config() -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName("coracle".to_owned()),
        MountOption::DefaultPermissions,
        MountOption::NoAtime,
    ];
    // Containers run as any user.
    config.acl = SessionACL::All;
    config.n_threads = Some(THREADS);
    config
}
