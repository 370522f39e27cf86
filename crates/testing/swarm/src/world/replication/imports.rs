//! The archives of replicated volumes, and the IO with which a restore fills a volume.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::{Object, ObjectKey, storage};
use coracle_engine::member_controller::{DriverError, ImportCall, ImportSource};
use coracle_engine::recovery::FIRST_MEMBER;
use coracle_store::{Entry, Store, Transaction, View, Write};
use coracle_volume::{ReplicatedVolume, await_import};

use super::Mount;
use crate::Class;
use crate::invariants::journals::{Journal, Promised, Written};
use crate::world::World;
use crate::world::task::Callback;

type Done = Callback<Result<(), DriverError>>;

impl World {
    /// The archives in a backup of this view, by volume. One that has never had a writer has none.
    pub(in crate::world) fn archives(&self, view: &View) -> BTreeMap<String, Journal> {
        let archive_of = |object: &Object| {
            let volume = ReplicatedVolume::stored(object).filter(|it| it.placement.epoch > 0)?;
            let claim = storage::claim_of(object)?;
            let promised = self.replication.promises.get(&*claim.name);
            let journal = promised.map(|promised| promised.journal.clone());
            Some((volume.handle, journal.unwrap_or_default()))
        };
        let volumes = view.list(&PERSISTENT_VOLUMES, None);
        volumes.filter_map(|object| archive_of(object)).collect()
    }

    /// Loses all copies, and prepares a backup's volumes as `coracle snapshot restore` does.
    pub(in crate::world) fn restore_archives(
        &mut self,
        store: &mut Store,
        archives: &BTreeMap<String, Journal>,
    ) {
        self.replication.files.clear();
        self.replication.promises.clear();
        self.replication.restored.clone_from(archives);
        let view = store.view();
        for (name, archive) in archives {
            let key = ObjectKey::new(PERSISTENT_VOLUMES, "", name);
            let volume = view.object(&key).expect("an archive has its volume");
            let claim = storage::claim_of(volume).expect("an archive has its claim");
            let journal = archive.clone();
            self.promise(&claim.name, Written { epoch: 0, journal });

            let mut value = volume.value(None);
            await_import(&mut value);
            let write = Write::Put {
                key,
                body: Object::body_of(&mut value),
                attributes: volume.attributes().clone(),
            };
            let entry = Entry {
                transactions: vec![Transaction {
                    writes: vec![write],
                    ..Transaction::default()
                }],
                ..Entry::at(view.time())
            };
            store.apply(0, &entry);
        }
    }

    /// The volumes whose archives a starting member finds in its data directory.
    pub(super) fn restored_volumes(&self, m: usize) -> BTreeSet<String> {
        if self.members[m].id != FIRST_MEMBER {
            return BTreeSet::new();
        }
        self.replication.restored.keys().cloned().collect()
    }

    pub(in crate::world) fn remove_archives(&mut self, m: usize, volume: &str, upload: &str) {
        self.replication.uploads.remove(upload);
        if self.members[m].id == FIRST_MEMBER {
            self.replication.restored.remove(volume);
        }
    }

    pub(in crate::world) fn import_io(
        &mut self,
        m: usize,
        volume: &str,
        call: ImportCall,
        done: Done,
    ) {
        match call {
            ImportCall::Check(source) => {
                let checked = self.read_archive(volume, &source).map(drop);
                done.run(self, checked);
            }
            // No scenario reads the files that were saved aside, so only the mount matters.
            ImportCall::Mount { epoch } | ImportCall::SaveAside { epoch } => {
                self.mount_volume(m, volume, epoch, |world, mount| {
                    done.run(world, mount.map(drop).map_err(DriverError::new));
                });
            }
            ImportCall::Import { epoch, source } => {
                let archive = self.read_archive(volume, &source);
                self.mount_volume(m, volume, epoch, |world, mount| {
                    match (mount.map_err(DriverError::new), archive) {
                        (Ok(mount), Ok(archive)) => world.import_archive(mount, archive, done),
                        (Err(error), _) | (_, Err(error)) => done.run(world, Err(error)),
                    }
                });
            }
        }
    }

    fn read_archive(&self, volume: &str, source: &ImportSource) -> Result<Journal, DriverError> {
        let archive = match source {
            ImportSource::Upload(id) => self.replication.uploads.get(id),
            ImportSource::Restored => self.replication.restored.get(volume),
            ImportSource::Directory => unreachable!("no scenario converts a volume"),
        };
        let missing = || DriverError::new("the archive does not exist");
        archive.cloned().ok_or_else(missing)
    }

    /// Replaces the journal in two commits, so that a fault can leave the volume half restored.
    fn import_archive(&mut self, mount: Mount, archive: Journal, done: Done) {
        let promised = Promised::restored(Written {
            epoch: mount.epoch,
            journal: archive.clone(),
        });
        self.replication
            .promises
            .insert(mount.claim.clone(), promised);
        if let Err(error) = self.remove_journal(&mount) {
            return done.run(self, Err(DriverError::new(error)));
        }
        self.sync_journal(&mount.clone(), move |world, synced| {
            let emptied = synced.map_err(Into::into);
            if let Err(error) = emptied.and_then(|()| world.append(&mount, &archive)) {
                return done.run(world, Err(DriverError::new(error)));
            }
            world.sync_journal(&mount, |world, synced| {
                world
                    .totals
                    .add(Class::RestoredClaims, synced.is_ok().into());
                done.run(world, synced.map_err(DriverError::new));
            });
        });
    }
}
