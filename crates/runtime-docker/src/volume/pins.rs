//! Parts of volumes that containers write to, held in place while a container is made.
//!
//! A container may put links into such a volume at any moment, so the path of a `subPath` must be
//! looked up once. The part is opened inside of the volume and mounted, by its open handle, at a
//! place that no container reaches. The Engine mounts it from there. Once the container runs, it
//! has a mount of its own, and the pin is taken away. This takes root, and the Engine on the same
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

/// Where pins are. Nothing deletes this folder with its contents: a pin leads to the files of a
/// user.
const FOLDER: &str = "/run/coracle/parts";

/// The pins of one instance of a container.
#[derive(Debug)]
pub(crate) struct Pins {
    folder: PathBuf,
    next: Cell<usize>,
}

impl Pins {
    /// The pins of a container; `None` where this process may not mount.
    pub(crate) fn of(id: &ContainerId) -> Option<Self> {
        use std::os::unix::fs::MetadataExt as _;

        let is_root = fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
        let folder = Path::new(FOLDER)
            .join(id.pod.as_str())
            .join(format!("{}-{}", id.container, id.instance));
        is_root.then_some(Self {
            folder,
            next: Cell::new(0),
        })
    }

    /// Pins a part of a volume; one that is missing is made as a folder.
    pub(crate) fn pin(&self, volume: &Path, part: &Path) -> io::Result<PathBuf> {
        let volume = Dir::open_ambient_dir(volume, ambient_authority())?;
        make(&volume, part)?;
        // Opening a pipe for reading would wait for its writer.
        let opened =
            volume.open_with(part, OpenOptions::new().read(true).custom_flags(O_NONBLOCK))?;
        let number = self.next.replace(self.next.get() + 1);
        if number == 0 {
            // An Engine that does not see this process's mounts must find no pin. It would mount
            // the empty file below, and lose the writes.
            fs::create_dir_all(&self.folder)?;
            mount(
                Some("tmpfs"),
                &self.folder,
                Some("tmpfs"),
                MsFlags::empty(),
                Some("mode=700"),
            )?;
        }
        let place = self.folder.join(number.to_string());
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
        for pin in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let _ = umount2(&pin.path(), MntFlags::MNT_DETACH);
            // Neither deletes a folder's contents, and both fail while something is mounted there.
            let _ = fs::remove_file(pin.path()).or_else(|_| fs::remove_dir(pin.path()));
        }
        let _ = umount2(&self.folder, MntFlags::MNT_DETACH);
        let _ = fs::remove_dir(&self.folder);
        if let Some(pod) = self.folder.parent() {
            let _ = fs::remove_dir(pod);
        }
    }
}

/// Makes a folder inside of a volume, wherever links in it lead, unless something is there.
pub(super) fn make(volume: &Dir, part: &Path) -> io::Result<()> {
    if volume.try_exists(part)? {
        return Ok(());
    }
    volume.create_dir_all(part)?;
    volume.set_permissions(part, Permissions::from_mode(0o777))
}
