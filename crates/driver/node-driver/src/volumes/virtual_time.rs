//! The volume directories of a node under virtual time.
//!
//! The calls run inline and sync nothing. They report relative paths, because a volume's annotation
//! must be the same in every run of a seed, and the temporary directory is not.

use std::path::Path;
use std::{fs, io};

use coracle_disk::directories::remove_dir;
use coracle_engine::member_controller::{DirectoryCall, Found, MoveCall};
use coracle_sandbox::virtual_disk::NodeDisk;

use super::VolumeError;
use crate::claims::VOLUMES;

pub(super) fn directory_call(disk: &NodeDisk, call: DirectoryCall) -> io::Result<Found> {
    let root = disk.directory();
    match call {
        // The disk never moves, so a different recorded path can only come from a client.
        DirectoryCall::Find { tail, .. } => {
            let existing = root.join(&tail).is_dir().then(|| tail.clone());
            return Ok(Found {
                own: tail,
                existing,
            });
        }
        // The claim's name is not recorded, because no command lists these directories.
        DirectoryCall::Provision {
            directory, create, ..
        } => {
            if create {
                fs::create_dir_all(root.join(directory))?;
            }
        }
        // Nothing is kept, because nothing can be restored.
        DirectoryCall::Release { directory, .. } => {
            let directory = root.join(directory);
            disk.forget(&directory);
            remove_dir(&directory)?;
        }
    }
    Ok(Found::default())
}

/// Refuses to copy files, because a transfer needs threads. The controller then cancels the move
/// and puts the reason on the volume.
pub(super) fn move_call(volume: &str, call: &MoveCall) -> Result<String, VolumeError> {
    match call {
        MoveCall::Copy(_) | MoveCall::Unpack(_) | MoveCall::Install | MoveCall::Replicated(_) => {
            Err(VolumeError::VirtualTime)
        }
        // No move gets far enough to leave files behind, or to be harmed by an outdated view.
        MoveCall::CatchUp | MoveCall::CleanUp(_) | MoveCall::Remove => {
            Ok(Path::new(VOLUMES).join(volume).display().to_string())
        }
    }
}
