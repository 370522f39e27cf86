//! A node's image store, on disk or in memory. It maps names to content-addressed blobs.

mod files;
mod index;
mod sealed;
mod source;
mod text;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fmt, fs};

use bytes::Bytes;
use coracle_api::cluster::images::IMAGES_MAX;
use coracle_base::{Collect as _, Timestamp};
use coracle_disk::{DataDirectory, SEALED_IMAGES};
use coracle_runtime::budget::{Loan, Owner, SpareMemory};
use coracle_runtime::{ImageAccess, Login, canonical_image_name, image_id};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tempfile::{NamedTempFile, TempDir};

use self::index::Index;
pub use self::sealed::{is_secret, mark_as_secret};
pub use self::source::{Incoming, Received, Source};
pub use self::text::{Importer, to_binary};
use self::verify::read_checked;
use crate::digest::{builtin_digest, digest_of};
use crate::error::{Error, WasmError};
use crate::files::{IMAGE_SIZE_MAX, ImageConfig, ImageFiles};
use crate::inspect::{ImageDetails, inspect};
use crate::registry::{Archive, Contents, Fetched, Program};
use crate::validate::validate;

/// How old a blob without a name must be before [`ImageStore::open`] removes it. A younger one may
/// belong to an import that another process is about to finish.
const ORPHAN_AGE_MIN: Duration = Duration::from_hours(1);

/// A program up to this size is copied, so that it can be compiled while it is being written.
const ARRIVING_BYTES_MAX: usize = 32 << 20;

/// A program up to this size is examined in memory.
const READ_BYTES_MAX: u64 = 16 << 20;

/// Looks up an image that is built into the binary by its canonical name, such as
/// `docker.io/library/web:latest`.
pub type BuiltinImages = Arc<dyn Fn(&str) -> Option<Arc<[u8]>> + Send + Sync>;

/// An image in the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Image {
    /// The name as it was given.
    pub name: String,
    /// The program's digest: `sha256:` followed by hex digits.
    pub digest: String,
    /// The program's size in bytes.
    pub size: u64,
    /// When the image was imported or pulled.
    pub created: Timestamp,
    /// The digest of the manifest that was pulled, or `None` for an imported or built-in image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<String>,
    /// Who may use a pulled image. See [`Self::admits`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub access: ImageAccess,
    /// The command and environment of an image with a file system.
    #[serde(default, skip_serializing_if = "is_default")]
    pub config: ImageConfig,
    /// The files of an image with a file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<ImageFiles>,
    /// The digest of the archive that the image was imported from. The store keeps the archive for
    /// [`ImageStore::export`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<String>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Image {
    /// Returns whether a pod with these logins may use the image under its name, without asking a
    /// registry. The API server decides who may name an imported image.
    pub fn admits(&self, logins: &[Login]) -> bool {
        self.manifest.is_none() || self.access.admits(logins)
    }

    /// Returns the total size of the program and the files, in bytes.
    pub fn stored_size(&self) -> u64 {
        self.size + self.files.as_ref().map_or(0, |files| files.size)
    }

    /// Returns the digest of the bytes that [`ImageStore::export`] returns.
    pub fn checksum(&self) -> &str {
        self.archive.as_ref().unwrap_or(&self.digest)
    }

    /// Returns the digest that users see. For an image with files it is that of the archive or the
    /// manifest, because two such images may have the same program.
    pub fn shown_digest(&self) -> &str {
        let whole = self.archive.as_ref().or(self.manifest.as_ref());
        whole
            .filter(|_| self.files.is_some())
            .unwrap_or(&self.digest)
    }

    fn import_time(&self) -> Option<Timestamp> {
        self.manifest.is_none().then_some(self.created)
    }

    /// Returns the `imageID` for a canonical name. It contains the manifest's digest or, without a
    /// manifest, the [shown one](Self::shown_digest).
    pub fn id(&self, canonical: &str) -> String {
        image_id(
            canonical,
            self.manifest.as_deref().unwrap_or(self.shown_digest()),
        )
    }
}

/// A node's image store. Every method may block on disk I/O.
pub struct ImageStore {
    /// The directory that holds the index, `blobs/` and `files/`, or `None` for an in-memory store.
    dir: Option<PathBuf>,
    /// The same directory with the member's keys, if the store has them.
    sealing: Option<DataDirectory>,
    builtin: Option<BuiltinImages>,
    inner: Mutex<Inner>,
    /// The digest and contents that an import is currently writing. They have their own lock,
    /// because the import holds `inner`.
    arriving: Mutex<Option<(String, Bytes)>>,
    /// Held while [`Self::verify`] reads, so that concurrent callers read an image once.
    verifying: Mutex<()>,
}

#[derive(Default)]
struct Inner {
    index: Index,
    /// Contents by digest: all of them in an in-memory store, and otherwise only built-in images.
    blobs: BTreeMap<String, Arc<[u8]>>,
    /// The images' file trees by ID, for an in-memory store.
    trees: BTreeMap<String, TempDir>,
    /// The built-in images requested so far, by canonical name, so that each is converted and
    /// hashed only once.
    known_builtin: BTreeMap<String, Image>,
    /// The blob digests and tree IDs that [`ImageStore::verify`] has found intact.
    verified: BTreeSet<String>,
}

impl Inner {
    /// Whether this is the digest of a built-in image that has been requested.
    fn is_builtin(&self, digest: &str) -> bool {
        self.known_builtin
            .values()
            .any(|image| image.digest == digest)
    }
}

impl fmt::Debug for ImageStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ImageStore")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl ImageStore {
    /// Opens the store in a directory, or creates an empty one in memory.
    pub fn open(dir: Option<PathBuf>, builtin: Option<BuiltinImages>) -> Result<Self, Error> {
        let mut inner = Inner::default();
        if let Some(dir) = &dir {
            let blobs = dir.join("blobs");
            coracle_disk::directories::create_private_dir(&blobs)
                .map_err(Error::io("create", &blobs))?;
            inner.index = Index::open(dir)?;
            remove_orphans(&blobs, &inner.index);
            remove_orphans(&dir.join(SEALED_IMAGES), &inner.index);
            files::tidy(dir, &inner)?;
        }
        Ok(Self {
            dir,
            sealing: None,
            builtin,
            inner: Mutex::new(inner),
            arriving: Mutex::default(),
            verifying: Mutex::default(),
        })
    }

    /// Imports a module or component, in binary or text format, or an
    /// [archive](crate::is_wasm_archive). An existing name is updated to point to the new contents.
    /// The program must pass [`validate`].
    pub fn import(&self, name: &str, bytes: &[u8]) -> Result<Image, Error> {
        self.import_with(name, bytes.into(), Importer::new(&unlimited(name)), |_| ())
    }

    /// Imports an image, and calls `on_readable` before it waits for the disk. The import may still
    /// fail after that call.
    ///
    /// The store is locked during the call. Only [`Self::contents`] for this image may return
    /// without waiting.
    pub fn import_with(
        &self,
        name: &str,
        source: Source<'_>,
        importer: Importer<'_>,
        on_readable: impl FnOnce(&Image),
    ) -> Result<Image, Error> {
        self.add(name, source, importer, validate, on_readable)
    }

    /// Imports an image from a backup, without validating its program. The version that wrote the
    /// backup may have accepted more programs, and one of them must not prevent a restore.
    pub fn restore(&self, name: &str, bytes: &[u8]) -> Result<Image, Error> {
        let loan = unlimited(name);
        self.add(name, bytes.into(), Importer::new(&loan), |_| Ok(()), |_| ())
    }

    /// Returns the [`Image::stored_size`] that an import of these bytes would have, and stores
    /// nothing. For the text format, it returns the size of the text.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are an archive that cannot be unpacked.
    pub fn measure(&self, name: &str, bytes: &[u8]) -> Result<u64, Error> {
        let Some(archive) = Archive::open(bytes) else {
            return Ok(bytes.len() as u64);
        };
        // Layers may be compressed and have hard links, so only unpacking them tells.
        let unpacked = archive.unpack(&self.unpacking());
        let (program, _, files) = unpacked.map_err(Error::in_archive(name))?;
        let size = match program {
            Program::Layer(bytes) => bytes.len() as u64,
            Program::File(file) => file.as_file().metadata().map_err(Error::Temporary)?.len(),
        };
        Ok(size + files.map_or(0, |unpacked| unpacked.files.size))
    }

    fn add(
        &self,
        name: &str,
        source: Source<'_>,
        importer: Importer<'_>,
        check_program: fn(&[u8]) -> Result<(), WasmError>,
        on_readable: impl FnOnce(&Image),
    ) -> Result<Image, Error> {
        let key = canonical_image_name(name).map_err(|reason| Error::InvalidName {
            name: name.to_owned(),
            reason,
        })?;
        let check_size = |bytes: &[u8]| match bytes.len() {
            0..=IMAGE_SIZE_MAX => Ok(()),
            size => Err(Error::too_large(name, size, IMAGE_SIZE_MAX)),
        };
        check_size(&source)?;
        let (program, config, files, archive) = match Archive::open(source.bytes) {
            Some(archive) => {
                let (program, config, files) = archive
                    .unpack(&self.unpacking())
                    .map_err(Error::in_archive(name))?;
                (Some(program), config, files, Some(source.digest()?))
            }
            None => (None, ImageConfig::default(), None, None),
        };
        let extracted;
        let program = match program {
            None => source,
            Some(Program::Layer(bytes)) => bytes.into(),
            Some(Program::File(file)) => {
                extracted =
                    Received::of_file(Arc::new(file.into_file())).map_err(Error::Temporary)?;
                extracted.source()
            }
        };
        let parsed = importer.parse_if_text(name, &program)?;
        let binary = parsed.as_deref().map_or(program, Source::from);
        // Check again, because unpacking or parsing may have produced a larger program.
        check_size(&binary)?;
        let borrow = |bytes: usize| importer.loan.try_grow(bytes as u64);
        if self.dir.is_none() {
            let archive_bytes = archive.as_ref().map_or(0, |_| source.len());
            borrow(binary.len() + archive_bytes).map_err(Error::no_memory(name))?;
        }
        check_program(&binary).map_err(|reason| Error::of_program(name, reason))?;
        let mut image = Image {
            name: name.to_owned(),
            digest: binary.digest()?,
            size: binary.len() as u64,
            created: now(),
            manifest: None,
            access: ImageAccess::default(),
            config,
            files: None,
            archive,
        };
        // Everything above ran without the lock, so parsing and hashing do not block other callers.
        let mut inner = self.inner.lock();
        self.evict_if_full(&mut inner, &key)?;
        image.files = files
            .map(|files| self.take_files(&mut inner, files))
            .transpose()?;
        if binary.len() <= ARRIVING_BYTES_MAX && borrow(binary.len()).is_ok() {
            *self.arriving.lock() = Some((image.digest.clone(), Bytes::copy_from_slice(&binary)));
        }
        on_readable(&image);
        // Write the blobs before the index, so that a crash never leaves a name without contents.
        let stored = self
            .put(&mut inner, &image.digest, binary)
            .and_then(|()| {
                image
                    .archive
                    .iter()
                    .try_for_each(|archive| self.put(&mut inner, archive, source))
            })
            .and_then(|()| self.insert_entry(&mut inner, &key, image.clone()));
        *self.arriving.lock() = None;
        if stored.is_err() {
            // No name points to these contents, so nothing else would ever remove them or the code
            // compiled from them.
            self.collect(&mut inner, &image);
        }
        stored.map(|()| image)
    }

    /// Returns the bytes that recreate this image when imported into another store.
    ///
    /// # Errors
    ///
    /// Fails if the image has been removed or is damaged, or on a disk error.
    pub fn export(&self, image: &Image) -> Result<Bytes, Error> {
        self.contents(image.checksum())
    }

    /// Opens the same bytes for reading in parts. Returns `None` if they are in memory or encrypted.
    ///
    /// # Errors
    ///
    /// The same as for [`Self::export`].
    pub fn export_file(&self, image: &Image) -> Result<Option<fs::File>, Error> {
        self.open_blob(image.checksum())
    }

    /// Like [`Self::contents`], for a caller that has reserved no memory and looks only at some
    /// sections. A large program is not read into memory.
    ///
    /// # Errors
    ///
    /// The same as for [`Self::contents`].
    pub fn examine(&self, digest: &str) -> Result<Bytes, Error> {
        let size = self.size_of(&self.inner.lock(), digest);
        if size.is_ok_and(|size| size > READ_BYTES_MAX)
            && let Some(mut blob) = self.open_blob(digest)?
        {
            // Whoever cut the blob itself short while it is mapped would end the process.
            let copied = tempfile::tempfile_in(self.unpacking()).and_then(|mut copy| {
                std::io::copy(&mut blob, &mut copy)?;
                Received::of_file(Arc::new(copy))
            });
            return copied.map(Bytes::from_owner).map_err(Error::Temporary);
        }
        self.contents(digest)
    }

    fn put(&self, inner: &mut Inner, digest: &str, binary: Source<'_>) -> Result<(), Error> {
        if let Some(path) = self.blob_path(digest) {
            if is_secret(&binary) {
                return self.write_sealed(digest, &binary);
            }
            return binary.write_to(&path).map_err(Error::io("write", path));
        }
        inner.blobs.insert(digest.to_owned(), binary.bytes.into());
        Ok(())
    }

    /// Stores a pulled image under its canonical name. If the store is full, the oldest pulled
    /// image is evicted.
    ///
    /// # Errors
    ///
    /// Fails on a disk error, or if the store is full of imported images.
    pub fn insert_fetched(
        &self,
        name: &str,
        canonical: &str,
        fetched: Fetched,
    ) -> Result<Image, Error> {
        let Fetched {
            manifest,
            access: shown,
            config,
            contents,
            files,
        } = fetched;
        let mut inner = self.inner.lock();
        self.evict_if_full(&mut inner, canonical)?;
        let (digest, size) = match contents {
            Contents::Known(digest) => {
                let size = self.size_of(&inner, &digest)?;
                (digest, size)
            }
            Contents::File(file) => {
                let digest = digest_of(file.as_file()).map_err(Error::io("read", file.path()))?;
                let size = file
                    .as_file()
                    .metadata()
                    .map_err(Error::io("read", file.path()))?
                    .len();
                self.take(&mut inner, &digest, file)?;
                (digest, size)
            }
        };
        let manifest = Some(manifest);
        // If the tag has moved, the earlier pulls say nothing about the new contents.
        let same = inner
            .index
            .get(canonical)
            .filter(|earlier| earlier.manifest == manifest);
        let mut access = same.map_or_default(|earlier| earlier.access.clone());
        access.add(shown);
        let files = files
            .map(|files| self.take_files(&mut inner, files))
            .transpose()?;
        let image = Image {
            name: name.to_owned(),
            digest,
            size,
            created: now(),
            manifest,
            access,
            config,
            files,
            archive: None,
        };
        self.insert_entry(&mut inner, canonical, image.clone())
            .inspect_err(|_| self.collect(&mut inner, &image))?;
        Ok(image)
    }

    fn take(&self, inner: &mut Inner, digest: &str, file: NamedTempFile) -> Result<(), Error> {
        let from = file.path().to_owned();
        if let Some(path) = self.blob_path(digest) {
            return coracle_disk::move_into_place(file.path(), &path)
                .map_err(Error::io("write", path));
        }
        let bytes = fs::read(&from).map_err(Error::io("read", from))?;
        inner.blobs.insert(digest.to_owned(), bytes.into());
        Ok(())
    }

    fn size_of(&self, inner: &Inner, digest: &str) -> Result<u64, Error> {
        if let Some(bytes) = inner.blobs.get(digest) {
            return Ok(bytes.len() as u64);
        }
        let path = self
            .blob_path(digest)
            .unwrap_or_else(|| PathBuf::from(digest));
        fs::metadata(&path)
            .map(|metadata| metadata.len())
            .map_err(Error::io("read", path))
    }

    /// Makes room for one more name. Only pulled images are evicted, oldest first, because they can
    /// be pulled again.
    fn evict_if_full(&self, inner: &mut Inner, key: &str) -> Result<(), Error> {
        if inner.index.len() < IMAGES_MAX || inner.index.contains_key(key) {
            return Ok(());
        }
        let fetched = inner
            .index
            .iter()
            .filter(|(_, image)| image.manifest.is_some());
        let oldest = fetched
            .min_by_key(|(_, image)| image.created)
            .map(|(key, _)| key.clone());
        let Some(oldest) = oldest else {
            return Err(Error::Full { limit: IMAGES_MAX });
        };
        self.remove_entry(inner, &oldest).map(drop)
    }

    /// Points a name at an image.
    fn insert_entry(&self, inner: &mut Inner, key: &str, image: Image) -> Result<(), Error> {
        let replaced = inner.index.set(key, Some(image))?;
        if let Some(replaced) = replaced {
            self.collect(inner, &replaced);
        }
        Ok(())
    }

    /// Removes a name, along with its contents unless another name refers to them.
    fn remove_entry(&self, inner: &mut Inner, key: &str) -> Result<Option<Image>, Error> {
        if !inner.index.contains_key(key) {
            return Ok(None);
        }
        let removed = inner.index.set(key, None)?;
        // Delete the contents only once the index on disk no longer refers to them.
        if let Some(removed) = &removed {
            self.collect(inner, removed);
        }
        Ok(removed)
    }

    /// Returns all imported and pulled images, ordered by canonical name.
    pub fn list(&self) -> Vec<Image> {
        self.inner.lock().index.values().cloned().collect()
    }

    /// Removes a name, along with its contents unless another name refers to them. Returns `false`
    /// if the name does not exist.
    pub fn remove(&self, name: &str) -> Result<bool, Error> {
        let key = canonical_image_name(name).map_err(|reason| Error::InvalidName {
            name: name.to_owned(),
            reason,
        })?;
        Ok(self.remove_entry(&mut self.inner.lock(), &key)?.is_some())
    }

    /// Returns the imported and pulled images with their canonical names.
    pub fn named(&self) -> Vec<(String, Image)> {
        self.inner
            .lock()
            .index
            .iter()
            .map(|(name, image)| (name.clone(), image.clone()))
            .collect()
    }

    /// Returns when each imported image was stored, by canonical name.
    pub fn import_times(&self) -> BTreeMap<String, Timestamp> {
        let inner = self.inner.lock();
        inner
            .index
            .iter()
            .filter_map(|(name, image)| Some((name.clone(), image.import_time()?)))
            .collect_map()
    }

    /// Returns when the imported image with this canonical name was stored, if there is one.
    pub fn import_time(&self, canonical: &str) -> Option<Timestamp> {
        self.inner.lock().index.get(canonical)?.import_time()
    }

    /// Returns the images with this [ID](Image::id), with their canonical names.
    pub fn with_id(&self, id: &str) -> Vec<(String, Image)> {
        // An ID starts with the repository, as do the names.
        let repository = id.split_once('@').map_or(id, |(repository, _)| repository);
        let inner = self.inner.lock();
        inner
            .index
            .range(repository.to_owned()..)
            .take_while(|(name, _)| name.starts_with(repository))
            .filter(|(name, image)| image.id(name) == id)
            .map(|(name, image)| (name.clone(), image.clone()))
            .collect()
    }

    /// Finds an intact image, under any name, whose contents a pull with this access may reuse.
    ///
    /// Any registry can name any digest, so that alone shows nothing. Imported images are never
    /// reused, because they may belong to a namespace.
    pub(crate) fn reusable(
        &self,
        access: &ImageAccess,
        is_wanted: impl Fn(&Image) -> bool,
    ) -> Option<Image> {
        // The lock must be released before `verify`, which takes it again.
        let found = self
            .inner
            .lock()
            .index
            .values()
            .find(|image| {
                is_wanted(image) && image.manifest.is_some() && image.access.includes(access)
            })
            .cloned();
        found.filter(|image| self.verify(image).is_ok())
    }

    /// Returns whether the store has the contents with this digest.
    pub fn has(&self, digest: &str) -> bool {
        let inner = self.inner.lock();
        inner.index.has_program(digest) || inner.index.has_chosen(digest)
    }

    /// Like [`Self::has`], but also considers the built-in images that have been requested.
    pub fn knows(&self, digest: &str) -> bool {
        let is_builtin = self.inner.lock().is_builtin(digest);
        is_builtin || self.has(digest)
    }

    /// Returns the details of an image, or `None` if the name does not exist. `compiled` is the
    /// directory of compiled code. `missing` finds the binary's imports that the caller's runtime
    /// lacks.
    pub fn inspect(
        &self,
        name: &str,
        compiled: Option<&Path>,
        missing: impl FnOnce(&[u8]) -> Vec<String>,
    ) -> Result<Option<ImageDetails>, Error> {
        let failed = |reason| Error::InvalidName {
            name: name.to_owned(),
            reason,
        };
        let Some(image) = self.find(&canonical_image_name(name).map_err(failed)?) else {
            return Ok(None);
        };
        let bytes = self.examine(&image.digest)?;
        let inspection = inspect(&bytes).map_err(|reason| Error::NotWasm {
            name: name.to_owned(),
            reason,
        })?;
        let compiled_size = compiled_size(compiled, &image.digest);
        Ok(Some(ImageDetails {
            image,
            inspection,
            compiled_size,
            missing_imports: missing(&bytes),
            routes: Vec::new(),
        }))
    }

    /// Looks up a canonical name. Imported and pulled images take precedence over built-in ones.
    pub fn find(&self, canonical: &str) -> Option<Image> {
        let mut inner = self.inner.lock();
        if let Some(image) = inner.index.get(canonical) {
            return Some(image.clone());
        }
        if let Some(image) = inner.known_builtin.get(canonical) {
            return Some(image.clone());
        }
        let bytes = self.builtin.as_ref()?(canonical)?;
        // Keep invalid contents as they are. The error is reported when a container is created.
        let binary = if bytes.starts_with(b"\0asm") {
            bytes
        } else {
            to_binary(&bytes).map_or(bytes, Arc::from)
        };
        let image = Image {
            name: canonical.to_owned(),
            digest: builtin_digest(&binary),
            size: binary.len() as u64,
            created: Timestamp::EPOCH,
            manifest: None,
            access: ImageAccess::default(),
            config: ImageConfig::default(),
            files: None,
            archive: None,
        };
        inner.blobs.entry(image.digest.clone()).or_insert(binary);
        inner
            .known_builtin
            .insert(canonical.to_owned(), image.clone());
        Some(image)
    }

    /// Returns the contents with this digest. Every read from disk is verified against it.
    ///
    /// # Errors
    ///
    /// Fails if the contents are missing or damaged, or on a disk error.
    pub fn contents(&self, digest: &str) -> Result<Bytes, Error> {
        if let Some((_, bytes)) = self
            .arriving
            .lock()
            .as_ref()
            .filter(|(arriving, _)| arriving == digest)
        {
            // Copy, so that the importing thread frees its own buffer. With mimalloc, a large block
            // stays resident when another thread frees it.
            return Ok(Bytes::copy_from_slice(bytes));
        }
        if let Some(bytes) = self.inner.lock().blobs.get(digest) {
            return Ok(Bytes::from_owner(Arc::clone(bytes)));
        }
        if self.sealed_path(digest).is_some() {
            return self
                .read_sealed(digest)
                .inspect_err(|_| self.forget_checks());
        }
        // Several files may hold the same program, and any intact copy will do.
        let mut paths = self.chosen_paths(digest);
        paths.extend(self.blob_path(digest));
        let mut failure = None;
        for path in paths {
            match read_checked(&path, digest) {
                Ok(bytes) => return Ok(bytes),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        self.forget_checks();
        Err(failure
            .unwrap_or_else(|| Error::io("read", digest)(std::io::ErrorKind::NotFound.into())))
    }

    fn blob_path(&self, digest: &str) -> Option<PathBuf> {
        let hex = digest.strip_prefix("sha256:")?;
        Some(self.dir.as_ref()?.join("blobs").join(format!("{hex}.wasm")))
    }

    /// Removes an image's contents and files if no name points to them. A failed removal only
    /// wastes space.
    fn collect(&self, inner: &mut Inner, image: &Image) {
        if let Some(files) = &image.files {
            self.collect_files(inner, &files.id);
        }
        for digest in image.archive.iter().chain([&image.digest]) {
            self.collect_blob(inner, digest);
        }
    }

    fn collect_blob(&self, inner: &mut Inner, digest: &str) {
        if inner.index.has_blob(digest) {
            return;
        }
        inner.verified.remove(digest);
        if !inner.is_builtin(digest) {
            inner.blobs.remove(digest);
        }
        if let Some(path) = self.sealed_path(digest).or_else(|| self.blob_path(digest))
            && let Err(error) = coracle_disk::directories::remove_file(&path)
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove an unused image");
        }
    }
}

/// Removes the blobs that a killed process left without a name. A failure only wastes space.
fn remove_orphans(blobs: &Path, index: &Index) {
    for entry in fs::read_dir(blobs).into_iter().flatten().flatten() {
        let file_name = entry.file_name();
        let hex = file_name.to_str().and_then(|it| it.strip_suffix(".wasm"));
        if hex.is_some_and(|hex| index.has_blob(&format!("sha256:{hex}"))) {
            continue;
        }
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        let age = modified.ok().and_then(|modified| modified.elapsed().ok());
        if age.is_some_and(|age| age >= ORPHAN_AGE_MIN)
            && let Err(error) = coracle_disk::directories::remove_file(&entry.path())
        {
            tracing::warn!(path = %entry.path().display(), %error, "cannot remove an unused image");
        }
    }
}

/// Checks that a name is valid and that the bytes have the sections of a module or a component. It
/// does not validate the code.
///
/// # Errors
///
/// Returns [`Error::InvalidName`] or [`Error::NotWasm`].
pub fn check(name: &str, bytes: &[u8]) -> Result<(), Error> {
    canonical_image_name(name).map_err(|reason| Error::InvalidName {
        name: name.to_owned(),
        reason,
    })?;
    let inspected = to_binary(bytes).and_then(|binary| crate::inspect(&binary));
    inspected.map(drop).map_err(|reason| Error::NotWasm {
        name: name.to_owned(),
        reason,
    })
}

/// Returns a loan for an import that no node's memory limits.
fn unlimited(name: &str) -> Loan {
    SpareMemory::default().loan(&Owner::image(name))
}

/// Returns the size in bytes of the compiled code that a runtime caches for an image in `dir`. The
/// names of those files start with the digest's hex digits.
fn compiled_size(dir: Option<&Path>, digest: &str) -> u64 {
    let (Some(dir), Some(hex)) = (dir, digest.strip_prefix("sha256:")) else {
        return 0;
    };
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    let own = files.filter(|entry| entry.file_name().to_string_lossy().starts_with(hex));
    own.filter_map(|entry| Some(entry.metadata().ok()?.len()))
        .sum()
}

fn now() -> Timestamp {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    Timestamp::from_nanos(since.as_nanos() as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODULE: &[u8] = b"(module)";

    #[test]
    fn an_image_is_found_by_its_canonical_name_and_shown_as_given() {
        let store = ImageStore::open(None, None).unwrap();
        let image = store.import("web", MODULE).unwrap();
        assert_eq!(store.find("docker.io/library/web:latest").unwrap(), image);
        assert_eq!(image.name, "web");
        assert!(store.contents(&image.digest).unwrap().starts_with(b"\0asm"));
    }

    #[test]
    fn contents_are_readable_before_they_are_written_and_gone_if_that_fails() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(Some(dir.path().into()), None).unwrap();
        fs::remove_dir(dir.path().join("blobs")).unwrap();
        fs::write(
            dir.path().join("blobs"),
            "a file in the place of the directory",
        )
        .unwrap();
        let mut seen = None;
        let imported = store.import_with(
            "web",
            MODULE.into(),
            Importer::new(&unlimited("web")),
            |image| {
                assert!(store.contents(&image.digest).is_ok());
                seen = Some(image.digest.clone());
            },
        );
        assert!(imported.is_err() && store.contents(&seen.unwrap()).is_err());
    }

    #[test]
    fn no_reader_keeps_the_buffer_of_an_import_alive() {
        let store = ImageStore::open(None, None).unwrap();
        store
            .import_with(
                "web",
                MODULE.into(),
                Importer::new(&unlimited("web")),
                |image| {
                    assert!(store.contents(&image.digest).unwrap().is_unique());
                },
            )
            .unwrap();
    }

    #[test]
    fn an_import_that_cannot_write_the_index_leaves_nothing_to_compile() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(Some(dir.path().into()), None).unwrap();
        fs::create_dir(dir.path().join("index.json")).unwrap();
        assert!(store.import("web", MODULE).is_err());
        assert!(store.list().is_empty());
        assert_eq!(fs::read_dir(dir.path().join("blobs")).unwrap().count(), 0);
    }

    #[test]
    fn image_ids_name_the_manifest_where_there_is_one() {
        let store = ImageStore::open(None, None).unwrap();
        let mut image = store.import("web", MODULE).unwrap();
        image.digest = "sha256:ab".to_owned();
        assert_eq!(
            image.id("docker.io/library/web:v1"),
            "docker.io/library/web@sha256:ab"
        );
        image.manifest = Some("sha256:12".to_owned());
        assert_eq!(
            image.id("localhost:5000/web@sha256:cd"),
            "localhost:5000/web@sha256:12"
        );
    }

    fn fetched(manifest: &str, binary: &[u8]) -> Fetched {
        let mut file = NamedTempFile::new().unwrap();
        std::io::Write::write_all(file.as_file_mut(), binary).unwrap();
        Fetched {
            manifest: manifest.to_owned(),
            access: ImageAccess::PUBLIC,
            config: ImageConfig::default(),
            contents: Contents::File(file),
            files: None,
        }
    }

    #[test]
    fn the_oldest_pulled_image_is_evicted_but_never_an_imported_one() {
        let store = ImageStore::open(None, None).unwrap();
        let own = store.import("own:0", MODULE).unwrap();
        for number in 1..IMAGES_MAX - 1 {
            let name = format!("own:{number}");
            let mut inner = store.inner.lock();
            inner.index.set(&name, Some(own.clone())).unwrap();
        }
        store
            .insert_fetched("a", "r/a:1", fetched("sha256:0a", b"\0asm\x01\0\0\0"))
            .unwrap();
        store
            .insert_fetched("b", "r/b:1", fetched("sha256:0b", b"\0asm\x01\0\0\0"))
            .unwrap();
        let fetched = store
            .named()
            .into_iter()
            .filter(|(_, image)| image.manifest.is_some());
        assert_eq!(fetched.map(|(name, _)| name).collect::<Vec<_>>(), ["r/b:1"]);
        store.import("own:new", MODULE).unwrap();
        assert!(matches!(
            store.import("own:more", MODULE),
            Err(Error::Full { .. })
        ));
    }

    #[test]
    fn a_blob_that_a_crash_left_without_a_name_is_removed_once_it_is_old() {
        let dir = tempfile::tempdir().unwrap();
        let open = || ImageStore::open(Some(dir.path().into()), None).unwrap();
        let store = open();
        let image = store.import("web", MODULE).unwrap();
        let named = store.blob_path(&image.digest).unwrap();
        let orphan = store.blob_path("sha256:ab").unwrap();
        fs::write(&orphan, MODULE).unwrap();
        open();
        assert!(orphan.exists());

        for path in [&named, &orphan] {
            let file = fs::File::options().write(true).open(path).unwrap();
            file.set_modified(SystemTime::now() - 2 * ORPHAN_AGE_MIN)
                .unwrap();
        }
        open();
        assert!(named.exists() && !orphan.exists());
    }

    #[test]
    fn images_in_a_directory_are_there_after_reopening_and_gone_after_removal() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(Some(dir.path().into()), None).unwrap();
        let image = store.import("web:v1", MODULE).unwrap();
        store.import("web:v2", MODULE).unwrap();
        let store = ImageStore::open(Some(dir.path().into()), None).unwrap();
        assert_eq!(store.list().len(), 2);
        assert!(store.remove("web:v1").unwrap());
        assert!(!store.remove("web:v1").unwrap());
        assert!(
            store.contents(&image.digest).is_ok(),
            "the other name still points at it"
        );
        assert!(store.remove("web:v2").unwrap());
        assert!(store.contents(&image.digest).is_err());
    }

    #[test]
    fn what_is_not_wasm_is_refused_with_the_reason() {
        let store = ImageStore::open(None, None).unwrap();
        let refusal = |bytes: &[u8]| store.import("web", bytes).unwrap_err().to_string();
        assert!(refusal(b"#!/bin/sh").contains("neither the magic bytes"));
        assert!(refusal(b"(module (func").contains("is not WebAssembly"));
        assert_eq!(
            refusal(b""),
            "image \"web\" is not WebAssembly: the file is empty"
        );
    }

    #[test]
    fn an_imported_image_goes_before_a_builtin_one() {
        let builtin: BuiltinImages =
            Arc::new(|name| (name == "coracle.dev/web:v1").then(|| b"\0asm1234"[..].into()));
        let store = ImageStore::open(None, Some(builtin)).unwrap();
        let builtin = store.find("coracle.dev/web:v1").unwrap();
        assert_eq!(&*store.contents(&builtin.digest).unwrap(), b"\0asm1234");
        let imported = store.import("coracle.dev/web:v1", MODULE).unwrap();
        assert_eq!(store.find("coracle.dev/web:v1").unwrap(), imported);
    }

    #[test]
    fn a_builtin_image_may_be_text_and_outlives_an_import_of_the_same_bytes() {
        let builtin: BuiltinImages =
            Arc::new(|name| (name == "coracle.dev/web:v1").then(|| b"(module)"[..].into()));
        let store = ImageStore::open(None, Some(builtin)).unwrap();
        let found = store.find("coracle.dev/web:v1").unwrap();
        assert_eq!(&*store.contents(&found.digest).unwrap(), b"\0asm\x01\0\0\0");
        store.import("coracle.dev/other:v1", b"(module)").unwrap();
        store.remove("coracle.dev/other:v1").unwrap();
        assert_eq!(store.find("coracle.dev/web:v1").unwrap(), found);
        assert!(store.contents(&found.digest).is_ok());
    }
}
