//! Reads one namespace from a backup, for the client of its restore.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use coracle_api::cluster::images::{ClusterImage, IMAGES, namespace_of_image};
use coracle_api::resources::PERSISTENT_VOLUME_CLAIMS;
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_engine::recovery::instant::holders_of;
use coracle_engine::recovery::namespace::items::{ClaimItem, Item, objects_of, rows_of};
use coracle_engine::recovery::namespace::objects::find_images;
use coracle_engine::recovery::namespace::{Contents, SavedImage};
use coracle_member_handle::{Error, ErrorKind};
use coracle_node_driver::volumes::archive;
use coracle_runtime::canonical_image_name;
use coracle_store::View;
use parking_lot::Mutex;
use serde_json::Value;

use super::{Backup, Loaded};
use crate::gather::{unbound_claim_lacks_files, volume_lacks_files};
use crate::left_out::left_out;
use crate::parts::{AWAITS_RESTORE, Part, PartError, Parts, unusable};

/// Everything that a verified backup has of one namespace.
#[derive(Debug)]
pub(crate) struct SavedNamespace {
    pub(crate) saved_at: SystemTime,
    /// Its images are the imported ones that belong to it, or that one of its objects names.
    pub(crate) items: Vec<Item>,
    /// See [`crate::BackupSummary::left_out`].
    pub(crate) left_out: Vec<String>,
}

fn not_saved() -> Contents {
    Contents::Missing("the backup has only the cluster's state".into())
}

impl SavedNamespace {
    /// Returns one namespace of a backup, and verifies all that it needs.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`super::inspect_backup`], and if there is no such namespace.
    pub(crate) fn read(backup: &Backup, name: &str) -> Result<Self, Error> {
        let file = &backup.path;
        let Loaded {
            summary,
            store,
            mut parts,
            ..
        } = backup.load()?;
        let view = store.view();
        let objects = objects_of(&view, name);
        if objects.is_empty() {
            let message = format!("{} has no namespace {name}", file.display());
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        let mut named = BTreeSet::new();
        for object in &objects {
            find_images(&object.value, &mut named);
        }
        let needs_image = |image: &str| match namespace_of_image(image) {
            Some(owner) => owner == name,
            None => named.contains(image),
        };
        let index = PartIndex::read(&view, &mut *parts, name, &needs_image);
        let index = index.map_err(|source| unusable(file, source))?;
        let mut items = Vec::new();
        for object in objects {
            items.push(if object.resource == PERSISTENT_VOLUME_CLAIMS {
                Item::Claim(index.claim(&view, object.value))
            } else {
                Item::Object(object)
            });
        }
        items.extend(rows_of(&view, name).into_iter().map(Item::Rows));
        items.extend(index.images.into_values().map(Item::Image));
        Ok(Self {
            saved_at: summary.saved_at,
            items,
            left_out: left_out(&view, Some(name)),
        })
    }
}

/// The images and volumes of a backup.
#[derive(Default)]
struct PartIndex {
    /// By canonical name.
    images: BTreeMap<String, SavedImage>,
    /// By the name of the PersistentVolume, each with the least space that it takes.
    volumes: BTreeMap<String, (Contents, u64)>,
}

impl PartIndex {
    fn read(
        view: &View,
        parts: &mut dyn Parts,
        namespace: &str,
        needs_image: &dyn Fn(&str) -> bool,
    ) -> io::Result<Self> {
        let mut index = Self::default();
        for object in view.list(&IMAGES, None) {
            let canonical = ClusterImage::name_in(object.key());
            let listed = ClusterImage::of(object).filter(|image| !image.is_removed);
            if let Some(listed) = listed.filter(|_| needs_image(&canonical)) {
                let image = SavedImage {
                    name: listed.version.name,
                    digest: listed.version.digest,
                    present: None,
                    contents: not_saved(),
                };
                index.images.insert(canonical, image);
            }
        }
        let mut number = 0;
        while let Some(part) = parts.next_part()? {
            let mut conclude = |read: fn(&mut dyn Read) -> io::Result<u64>| {
                let read = read(&mut *parts).map_err(PartError::Unpack);
                io::Result::Ok(match parts.outcome()?.and(read) {
                    Ok(bytes) => (Contents::Part(number), bytes),
                    Err(reason) => (Contents::Missing(reason.to_string()), 0),
                })
            };
            let skip: fn(&mut dyn Read) -> io::Result<u64> = |_| Ok(0);
            match part {
                Part::Volume { name, claim } if claim.split('/').next() == Some(namespace) => {
                    index.volumes.insert(name, conclude(archive::measure)?);
                }
                Part::Volume { .. } => drop(conclude(skip)?),
                Part::Image { name, checksum, .. } => {
                    let canonical = canonical_image_name(&name).map_err(io::Error::other)?;
                    if needs_image(&canonical) {
                        let (contents, _) = conclude(|it| io::copy(it, &mut io::sink()))?;
                        let listed = index.images.remove(&canonical);
                        let image = SavedImage {
                            name,
                            digest: listed.map_or(checksum, |image| image.digest),
                            present: None,
                            contents,
                        };
                        index.images.insert(canonical, image);
                    } else {
                        conclude(skip)?;
                    }
                }
            }
            number += 1;
        }
        Ok(index)
    }

    fn claim(&self, view: &View, value: Value) -> ClaimItem {
        let claim = PersistentVolumeClaim(&value);
        let volume = claim.volume_key().and_then(|key| view.object(&key));
        // Anyone can name another namespace's volume in a claim, and must not get its files.
        let volume = volume
            .map(|volume| volume.value(None))
            .filter(|volume| PersistentVolume(volume).is_reserved_for(claim))
            .unwrap_or_default();
        let typed = PersistentVolume(&volume);
        let part = self.volumes.get(typed.metadata().name());
        let bytes = part.map_or(0, |(_, bytes)| *bytes);
        let files = if volume_lacks_files(typed) || unbound_claim_lacks_files(claim) {
            Some(Contents::Missing(AWAITS_RESTORE.into()))
        } else {
            let part = part.map(|(contents, _)| contents.clone());
            part.or_else(|| holders_of(&volume).map(|_| not_saved()))
        };
        ClaimItem {
            value,
            volume,
            files,
            bytes,
        }
    }
}

/// Reads some parts of a backup, in ascending order.
pub(crate) struct PartReader {
    file: PathBuf,
    parts: Arc<Mutex<Box<dyn Parts>>>,
    /// The number of parts that have been started.
    started: usize,
}

impl PartReader {
    pub(crate) fn open(backup: &Backup) -> Result<Self, Error> {
        Ok(Self {
            file: backup.path.clone(),
            parts: Arc::new(Mutex::new(backup.begin()?.parts)),
            started: 0,
        })
    }

    /// Returns the bytes of a part. Finish with them before the next call.
    ///
    /// # Panics
    ///
    /// Panics unless the part comes after the last one that was returned.
    pub(crate) fn skip_to(&mut self, number: usize) -> Result<Box<dyn Read + Send>, Error> {
        assert!(number >= self.started, "parts are read in order");
        while self.started <= number {
            self.start_next()
                .map_err(|source| unusable(&self.file, source))?;
        }
        Ok(Box::new(PartBytes(Arc::clone(&self.parts))))
    }

    fn start_next(&mut self) -> io::Result<()> {
        if self.started > 0 {
            // The index already says which parts are complete.
            let _ = self.parts.lock().outcome()?;
        }
        self.parts
            .lock()
            .next_part()?
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        self.started += 1;
        Ok(())
    }
}

struct PartBytes(Arc<Mutex<Box<dyn Parts>>>);

impl Read for PartBytes {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.lock().read(into)
    }
}
