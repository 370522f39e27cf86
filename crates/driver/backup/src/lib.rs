//! Saves, schedules and restores backups.
//!
//! `coracle-engine` makes the decisions: which pods pause for one instant, when a backup is due or
//! expires, and what a restore writes. This crate does the IO for them. Read the modules in this
//! order:
//!
//! | module | holds |
//! | --- | --- |
//! | `key`, `parts` | the keys of backups, and what a backup has in either form |
//! | `file` | the format of a backup in a single file |
//! | `gather`, `left_out` | fetching the state, the images and the volumes from the members |
//! | `disks`, `room` | recognizing the data's disk, and leaving enough of it free |
//! | `save` | writing a file |
//! | `directory`, `repository` | the restic repositories in the directory of a schedule |
//! | `schedule` | the driver of scheduled backups |
//! | `read` | opening and verifying a backup in either form |
//! | `restore` | restoring a cluster, a namespace or a claim |

mod directory;
#[cfg(feature = "scheduled-backups")]
mod disks;
mod file;
mod gather;
mod key;
mod left_out;
mod packed;
mod parts;
mod read;
#[cfg(feature = "scheduled-backups")]
mod repository;
#[cfg(not(feature = "scheduled-backups"))]
#[path = "repository/absent.rs"]
mod repository;
pub mod restore;
mod room;
mod save;
pub mod schedule;
mod unserved;

pub use coracle_base::with_causes;
pub use directory::{ScheduledBackup, has_scheduled_backups};
pub use gather::{BackupReport, Saver};
pub use key::{BackupKey, keep_backup_keys, kept_backup_keys};
pub use packed::Packed;
pub use read::{
    Backup, BackupSummary, claim_in_backup, inspect_backup, inspect_stream, list_backups,
};
pub use restore::cluster::restore_backup;
pub use room::Room;
pub use save::BackupStream;
