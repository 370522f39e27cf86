//! Claims, databases and the key-value store.

pub(crate) mod backups;
pub(crate) mod busy_backups;
pub(crate) mod directories;
#[cfg(target_os = "linux")]
pub(crate) mod fuse;
pub(crate) mod interrupted_restores;
pub(crate) mod kept_files;
pub(crate) mod key_values;
pub(crate) mod off_site;
pub(crate) mod replicated_backups;
pub(crate) mod replicated_claims;
pub(crate) mod repositories;
pub(crate) mod sqlite;
pub(crate) mod storage;
pub(crate) mod volume_moves;

pub(crate) const MODULES: &[&[crate::harness::Test]] = &[
    backups::TESTS,
    busy_backups::TESTS,
    directories::TESTS,
    #[cfg(target_os = "linux")]
    fuse::TESTS,
    interrupted_restores::TESTS,
    kept_files::TESTS,
    key_values::TESTS,
    off_site::TESTS,
    replicated_backups::TESTS,
    replicated_claims::TESTS,
    repositories::TESTS,
    sqlite::TESTS,
    storage::TESTS,
    volume_moves::TESTS,
];
