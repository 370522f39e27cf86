//! Reads one namespace from a backup, for a client that restores it through the API.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use coracle_api::cluster::images::{ClusterImage, IMAGES, namespace_of_image};
use coracle_api::resources::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS};
use coracle_api::typed::{PersistentVolume, PersistentVolumeClaim};
use coracle_api::{Object, ObjectKey, Registry};
use coracle_disk::{BackupKey, BackupSections, read_backup};
use coracle_engine::recovery::namespace::{Contents, SavedClaim, SavedImage, SavedObject};
pub use coracle_key_value::StoredValue;
use coracle_member_handle::{Error, ErrorKind};
use coracle_runtime::canonical_image_name;
use coracle_store::View;
use parking_lot::Mutex;
use serde_json::Value;

use super::parts::{self, Part, PartError};
use super::{left_out, read_stream, unusable};
use crate::volumes::archive;

/// Everything that a verified backup has of one namespace.
#[derive(Debug)]
pub struct SavedNamespace {
    pub saved_at: SystemTime,
    pub namespace: SavedObject,
    /// All objects that the API serves, except for claims.
    pub objects: Vec<SavedObject>,
    pub claims: Vec<SavedClaim>,
    pub values: Vec<StoredValue>,
    /// The imported images that belong to the namespace, or that one of its objects names.
    pub images: Vec<SavedImage>,
    /// See [`super::BackupSummary::left_out`].
    pub left_out: Vec<String>,
}

fn not_saved() -> Contents {
    Contents::Missing("the backup has only the cluster's state".into())
}

/// Returns `None` for an object that the API does not serve.
fn saved_object(registry: &Registry, object: &Object) -> Option<SavedObject> {
    let resource = registry.by_group_resource(&object.key().resource)?;
    Some(SavedObject {
        value: object.value(Some(&resource.gvk)),
        resource: resource.clone(),
    })
}

/// An open backup, which can be read several times.
#[derive(Debug)]
pub struct BackupFile {
    /// The name of the file in messages.
    pub path: PathBuf,
    pub file: File,
    pub key: BackupKey,
}

impl BackupFile {
    pub fn open(path: &Path, key: &BackupKey) -> Result<Self, Error> {
        Ok(Self {
            path: path.to_owned(),
            file: File::open(path).map_err(|source| Error::file("read", path, source))?,
            key: key.clone(),
        })
    }

    /// Returns a reader at the start. It shares its position with all earlier ones.
    fn rewound(&self) -> Result<Box<dyn Read + Send>, Error> {
        let unreadable = |source| Error::file("read", &self.path, source);
        let mut file = self.file.try_clone().map_err(unreadable)?;
        file.rewind().map_err(unreadable)?;
        Ok(Box::new(file))
    }
}

impl SavedNamespace {
    /// Verifies a whole backup, and returns one of its namespaces.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`super::inspect_backup`], and if there is no such namespace.
    pub fn read(backup: &BackupFile, name: &str) -> Result<Self, Error> {
        let file = &backup.path;
        let (summary, _, store, mut sections) = read_stream(backup.rewound()?, file, &backup.key)?;
        let view = store.view();
        let registry = view.registry();
        let namespace = view.object(&ObjectKey::new(NAMESPACES, "", name));
        let Some(namespace) = namespace.and_then(|it| saved_object(&registry, it)) else {
            let message = format!("{} has no namespace {name}", file.display());
            return Err(Error::new(ErrorKind::NotFound, message));
        };
        let index =
            PartIndex::read(&view, &mut sections).map_err(|source| unusable(file, source))?;

        let mut objects = Vec::new();
        let mut claims = Vec::new();
        for resource in view.resources() {
            let stored = view.list(&resource, Some(name));
            let saved = stored.filter_map(|object| saved_object(&registry, object));
            if resource == PERSISTENT_VOLUME_CLAIMS {
                claims.extend(saved.map(|claim| index.claim(&view, claim)));
            } else {
                objects.extend(saved);
            }
        }
        let mut named = BTreeSet::new();
        for object in &objects {
            find_images(&object.value, &mut named);
        }
        let mut images = index.images;
        images.retain(|image, _| match namespace_of_image(image) {
            Some(owner) => owner == name,
            None => named.contains(image),
        });
        let values = coracle_key_value::stored_values(&view, name)
            .map_err(|source| unusable(file, source))?;
        Ok(Self {
            saved_at: summary.saved_at,
            namespace,
            objects,
            claims,
            values,
            images: images.into_values().collect(),
            left_out: left_out(&view, Some(name)),
        })
    }
}

/// Collects canonical image names. It looks at any depth, because custom resources name images too.
fn find_images(value: &Value, found: &mut BTreeSet<String>) {
    let image = &value["image"];
    let name = image.as_str().or(image["reference"].as_str());
    found.extend(name.and_then(|name| canonical_image_name(name).ok()));
    let fields = value.as_object().into_iter().flat_map(|map| map.values());
    for child in fields.chain(value.as_array().into_iter().flatten()) {
        find_images(child, found);
    }
}

/// The images and volumes of a backup.
#[derive(Default)]
struct PartIndex {
    /// By canonical name.
    images: BTreeMap<String, SavedImage>,
    /// By the name of the PersistentVolume.
    volumes: BTreeMap<String, Contents>,
}

impl PartIndex {
    fn read(view: &View, sections: &mut BackupSections) -> io::Result<Self> {
        let mut index = Self::default();
        for object in view.list(&IMAGES, None) {
            if let Some(listed) = ClusterImage::of(object).filter(|image| !image.is_removed) {
                let image = SavedImage {
                    name: listed.version.name,
                    digest: listed.version.digest,
                    length: 0,
                    contents: not_saved(),
                };
                index
                    .images
                    .insert(ClusterImage::name_in(object.key()), image);
            }
        }
        let mut number = 0;
        while let Some(part) = parts::next(sections)? {
            let mut length = 0;
            let verified = match part {
                Part::Image { .. } => {
                    length = io::copy(&mut *sections, &mut io::sink())?;
                    Ok(())
                }
                Part::Volume { .. } => archive::summary(&mut *sections).map(drop),
            };
            let contents = match parts::outcome(sections)?.and(verified.map_err(PartError::Unpack))
            {
                Ok(()) => Contents::Part(number),
                Err(reason) => Contents::Missing(reason.to_string()),
            };
            match part {
                Part::Volume { name, .. } => {
                    index.volumes.insert(name, contents);
                }
                Part::Image { name, checksum, .. } => {
                    let canonical = canonical_image_name(&name).map_err(io::Error::other)?;
                    let listed = index.images.remove(&canonical);
                    let digest = listed.map_or(checksum, |image| image.digest);
                    index.images.insert(
                        canonical,
                        SavedImage {
                            name,
                            digest,
                            length,
                            contents,
                        },
                    );
                }
            }
            number += 1;
        }
        Ok(index)
    }

    fn claim(&self, view: &View, object: SavedObject) -> SavedClaim {
        let claim = PersistentVolumeClaim(&object.value);
        let volume = claim.volume_key().and_then(|key| view.object(&key));
        // Anyone can name another namespace's volume in a claim, and must not get its files.
        let volume = volume
            .map(|volume| volume.value(None))
            .filter(|volume| PersistentVolume(volume).is_reserved_for(claim))
            .unwrap_or_default();
        let typed = PersistentVolume(&volume);
        let files = if parts::volume_lacks_files(typed) || parts::unbound_claim_lacks_files(claim) {
            Some(Contents::Missing(PartError::AwaitsRestore.to_string()))
        } else {
            let part = self.volumes.get(typed.metadata().name()).cloned();
            part.or_else(|| parts::has_files(&volume).then(not_saved))
        };
        SavedClaim {
            object,
            volume,
            files,
        }
    }
}

/// Reads some parts of a backup, in ascending order.
#[derive(Debug)]
pub struct PartReader {
    file: PathBuf,
    sections: Arc<Mutex<BackupSections>>,
    /// The number of parts that have been started.
    started: usize,
}

impl PartReader {
    pub fn open(backup: &BackupFile) -> Result<Self, Error> {
        let (_, _, sections) = read_backup(backup.rewound()?, &backup.path, &backup.key)?;
        Ok(Self {
            file: backup.path.clone(),
            sections: Arc::new(Mutex::new(sections)),
            started: 0,
        })
    }

    /// Returns the bytes of a part. Finish with them before the next call.
    ///
    /// # Panics
    ///
    /// Panics unless the part comes after the last one that was returned.
    pub fn skip_to(&mut self, number: usize) -> Result<Box<dyn Read + Send>, Error> {
        assert!(number >= self.started, "parts are read in order");
        while self.started <= number {
            self.start_next()
                .map_err(|source| unusable(&self.file, source))?;
        }
        Ok(Box::new(PartBytes(Arc::clone(&self.sections))))
    }

    fn start_next(&mut self) -> io::Result<()> {
        if self.started > 0 {
            // The index already says which parts are complete.
            let _ = parts::outcome(&mut self.sections.lock())?;
        }
        parts::next(&mut self.sections.lock())?.ok_or(io::ErrorKind::UnexpectedEof)?;
        self.started += 1;
        Ok(())
    }
}

struct PartBytes(Arc<Mutex<BackupSections>>);

impl Read for PartBytes {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.lock().read(into)
    }
}
