//! Pins the subpaths of writable volumes in place while a container is created.
//!
//! A container can plant symlinks in such a volume at any moment, so a `subPath` must be resolved
//! exactly once. It is opened within the volume and bind-mounted, by file descriptor, at a location
//! that no container can reach. The Engine mounts it from there. Once the container is running it
//! has its own mount, and the pin is removed. This requires root, and the Engine on the same
//! machine.

use std::cell::Cell;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use cap_std::ambient_authority;
use cap_std::fs::{Dir, OpenOptions, OpenOptionsExt as _, Permissions, PermissionsExt as _};
use coracle_runtime::ContainerId;
use nix::libc::O_NONBLOCK;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// The directory of the pins. It must never be deleted recursively, because pins lead to users'
/// files.
const DIRECTORY: &str = "/run/coracle/parts";

/// The pins of one container instance.
#[derive(Debug)]
pub(crate) struct Pins {
    directory: PathBuf,
    next: Cell<usize>,
}

impl Pins {
    /// Returns a container's pins, or `None` if this process is not allowed to mount.
    pub(crate) fn of(id: &ContainerId) -> Option<Self> {
        use std::os::unix::fs::MetadataExt as _;

        let is_root = fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
        let directory = Path::new(DIRECTORY)
            .join(id.pod.as_str())
            .join(format!("{}-{}", id.container, id.instance));
        is_root.then_some(Self {
            directory,
            next: Cell::new(0),
        })
    }

    /// Pins a subpath of a volume, creating it as a directory if it is missing.
    pub(crate) fn pin(&self, volume: &Path, part: &Path) -> io::Result<PathBuf> {
        let volume = Dir::open_ambient_dir(volume, ambient_authority())?;
        create_sub_path(&volume, part)?;
        // Without `O_NONBLOCK`, opening a FIFO would wait for a writer.
        let opened =
            volume.open_with(part, OpenOptions::new().read(true).custom_flags(O_NONBLOCK))?;
        let number = self.next.replace(self.next.get() + 1);
        if number == 0 {
            // Put the pins on a tmpfs, so that an Engine that cannot see this process's mounts
            // finds nothing. Otherwise it would mount the empty placeholder, and writes would be
            // lost.
            fs::create_dir_all(&self.directory)?;
            mount(
                Some("tmpfs"),
                &self.directory,
                Some("tmpfs"),
                MsFlags::empty(),
                Some("mode=700"),
            )?;
        }
        let place = self.directory.join(number.to_string());
        if opened.metadata()?.is_dir() {
            fs::create_dir(&place)?;
        } else {
            fs::File::create_new(&place)?;
        }
        let source = format!("/proc/self/fd/{}", opened.as_raw_fd());
        mount(
            Some(source.as_str()),
            &place,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )?;
        Ok(place)
    }

    /// Removes all pins, but not their targets.
    pub(crate) fn release(&self) {
        for pin in fs::read_dir(&self.directory)
            .into_iter()
            .flatten()
            .flatten()
        {
            let _ = umount2(&pin.path(), MntFlags::MNT_DETACH);
            // Neither call deletes a directory's contents, and both fail while something is still
            // mounted there.
            let _ = fs::remove_file(pin.path()).or_else(|_| fs::remove_dir(pin.path()));
        }
        let _ = umount2(&self.directory, MntFlags::MNT_DETACH);
        let _ = fs::remove_dir(&self.directory);
        if let Some(pod) = self.directory.parent() {
            let _ = fs::remove_dir(pod);
        }
    }
}

/// Creates a directory in a volume unless the path exists. Symlinks cannot lead it out of the
/// volume.
pub(super) fn create_sub_path(volume: &Dir, part: &Path) -> io::Result<()> {
    if volume.try_exists(part)? {
        return Ok(());
    }
    volume.create_dir_all(part)?;
    volume.set_permissions(part, Permissions::from_mode(0o777))
}
