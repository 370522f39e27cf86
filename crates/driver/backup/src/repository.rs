//! Scheduled backups as the snapshots of restic repositories, through `rustic_core`.
//!
//! A snapshot has these files:
//!
//! | path | holds |
//! | --- | --- |
//! | `claims/NAMESPACE/NAME/` | the files of a claim |
//! | `former-claims/VOLUME/` | the files of a volume that has no claim |
//! | `images/DIGEST` | an imported image |
//! | `state` | the state and the cluster's keys, like the first section of a backup file |
//! | `summary.json` | a [`Summary`](layout::Summary) |
//!
//! Everything here blocks.

mod backend;
mod choose;
mod feed;
mod files;
mod keys;
mod layout;
mod lock;
mod lookup;
mod read;
mod save;
mod series;
mod store;
#[cfg(test)]
mod tests;
mod unlock;

pub(crate) use self::choose::{Chosen, choose, list};
pub(crate) use self::keys::passphrase_file;
pub(crate) use self::series::Job;

pub(crate) const IS_BUILT: bool = true;
