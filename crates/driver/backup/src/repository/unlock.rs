//! Opens the repositories of a location with a user's key file or passphrase.

use std::fs;

use coracle_member_handle::{Error, ErrorKind};
use rustic_core::repofile::MasterKey;

use super::backend::Limits;
use super::keys::{Cipher, master_for};
use super::read::keys_in;
use super::store::{Store, check_has_config};
use crate::directory::{KEY_PATH, Location, Place};
use crate::key::{BackupKey, Key};
use crate::with_causes;

/// The repositories of a location.
pub(super) struct Found<'a> {
    /// There is at least one.
    pub(super) opened: Vec<(&'a Place, Store)>,
    pub(super) locked: Vec<&'a Place>,
}

impl<'a> Found<'a> {
    pub(super) fn at(location: &'a Location, key: &BackupKey) -> Result<Self, Error> {
        let mut found = Self {
            opened: Vec::new(),
            locked: Vec::new(),
        };
        let mut refusal = None;
        for place in &location.repositories {
            check_has_config(&place.path)?;
            match master_with(place, key) {
                Ok(master) => found.open(place, &master)?,
                Err(error) => {
                    found.locked.push(place);
                    refusal = refusal
                        .filter(|_| !place.is_from_schedule())
                        .or(Some(error));
                }
            }
        }
        if let Some(error) = refusal.filter(|_| found.opened.is_empty()) {
            return Err(error);
        }
        if found.locked.iter().any(|it| it.is_from_schedule()) {
            found.open_earlier()?;
        }
        Ok(found)
    }

    fn open(&mut self, place: &'a Place, master: &MasterKey) -> Result<(), Error> {
        let store = Store::open(&place.path, master, Limits::default())?;
        self.opened.push((place, store));
        Ok(())
    }

    /// A passphrase has no key file in a repository that the schedule had left before it was set.
    /// But a backup has the keys of all earlier ones.
    fn open_earlier(&mut self) -> Result<(), Error> {
        let mut masters = Vec::new();
        for (_, store) in &self.opened {
            masters.push(store.repository.key());
            // Without these keys the others stay locked, and may not be needed.
            let newest = store.snapshots().ok().and_then(|mut all| all.pop());
            let keys = newest.and_then(|it| keys_in(store, &it).ok());
            masters.extend(
                Key::all_in(&keys.unwrap_or_default())
                    .iter()
                    .map(Key::master),
            );
        }
        for place in std::mem::take(&mut self.locked) {
            match masters.iter().find(|master| opens(place, master)) {
                Some(master) => self.open(place, master)?,
                None => self.locked.push(place),
            }
        }
        Ok(())
    }
}

fn opens(place: &Place, master: &MasterKey) -> bool {
    let config = fs::read(place.path.join("config")).unwrap_or_default();
    Cipher::of(master).is_some_and(|cipher| cipher.open(&config).is_some())
}

/// Finds the master key of a repository. One that restic has created has a random one.
fn master_with(place: &Place, given: &BackupKey) -> Result<MasterKey, Error> {
    let path = &place.path;
    let unreadable = |source| Error::file("read", path, source);
    // A wrong key is not the cause if the files belong to another user.
    fs::File::open(path.join("config")).map_err(unreadable)?;
    if let BackupKey::Passphrase(passphrase) = given {
        let master = master_for(path, &[passphrase.trim()]).map_err(unreadable)?;
        return master.ok_or_else(|| {
            let message = format!(
                "the passphrase does not open {}; give the last one of its schedule, or the cluster's key file",
                path.display()
            );
            Error::new(ErrorKind::Invalid, message)
        });
    }
    let original = fs::read_to_string(path.join(KEY_PATH));
    let original = original.unwrap_or_else(|_| "the member's `coracle/keys`".to_owned());
    let or_passphrase = |error: Error| {
        let message = format!(
            "{}, or give the passphrase of the schedule",
            with_causes(&error)
        );
        Error::new(error.kind(), message)
    };
    let file = given.read(&original).map_err(or_passphrase)?;
    let keys = Key::all_in(&file.text);
    if let Some(master) = keys.iter().map(Key::master).find(|it| opens(place, it)) {
        return Ok(master);
    }
    let passwords: Vec<&str> = keys.iter().map(|key| &*key.0).collect();
    let master = master_for(path, &passwords).map_err(unreadable)?;
    master.ok_or_else(|| or_passphrase(given.does_not_open(path, file.sealer.path(), &original)))
}
