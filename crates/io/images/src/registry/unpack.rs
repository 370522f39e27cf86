//! Unpacks the layers of an image into one directory. Layers are untrusted: no entry may write or
//! remove a file outside that directory.
//!
//! Source: <https://github.com/opencontainers/image-spec/blob/main/layer.md#applying-changesets>.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, Read, Seek as _};
use std::path::{Component, Path, PathBuf};

use flate2::read::MultiGzDecoder;
use tar::{Archive, Entry, EntryType};
use tempfile::{NamedTempFile, TempDir};

use super::manifest::OciDescriptor;
use super::zstd::Frames;
use crate::digest::digest_of;
use crate::files::content_name;

/// The size limit of all unpacked layers. Each component of each path counts as one block, which
/// also limits the number of files.
pub(crate) const BYTES_MAX: u64 = 4 << 30;
const BLOCK_BYTES: u64 = 4_096;
/// The size limit of the headers between two entries' contents. The tar crate reads long names into
/// memory.
const HEADER_BYTES_MAX: u64 = 1 << 20;
/// The maximum depth of a path. It is limited because removal is recursive.
const LEVELS_MAX: usize = 64;
/// The maximum number of layers, as in Docker.
const LAYERS_MAX: usize = 128;
/// The maximum number of layers in an application, which may have one per file. Publishers and
/// registries stay within 500.
const CONTENTS_MAX: usize = 512;
/// The annotation with the file name of an artifact's layer.
const TITLE: &str = "org.opencontainers.image.title";

/// Returns the name of a layer's file or directory.
pub(super) fn title(layer: &OciDescriptor) -> Option<&String> {
    layer.annotations.as_ref()?.get(TITLE)
}

/// Returns whether a layer is a single file rather than an archive. ORAS gives plain files the
/// media type of an uncompressed archive.
pub(super) fn is_plain_file(layer: &OciDescriptor) -> bool {
    !layer.media_type.contains("tar")
        || (title(layer).is_some() && layer.media_type == "application/vnd.oci.image.layer.v1.tar")
}

/// A temporary directory with the layers applied so far. Dropping it removes the files.
pub(super) struct Tree {
    top: TempDir,
    pub(super) bytes: u64,
    pub(super) bytes_max: u64,
    /// Whether the tree is a flat directory in which each file is named after its digest.
    is_by_digest: bool,
}

impl Tree {
    pub(super) fn new(parent: &Path, layers: usize) -> io::Result<Self> {
        Self::with(parent, layers, LAYERS_MAX, false)
    }

    /// Creates a tree for the layers of an application.
    pub(super) fn by_digest(parent: &Path, layers: usize) -> io::Result<Self> {
        Self::with(parent, layers, CONTENTS_MAX, true)
    }

    fn with(parent: &Path, layers: usize, most: usize, is_by_digest: bool) -> io::Result<Self> {
        if layers > most {
            return Err(io::Error::other(format!(
                "an image may have at most {most} layers"
            )));
        }
        Ok(Self {
            top: tempfile::tempdir_in(parent)?,
            bytes: 0,
            bytes_max: BYTES_MAX,
            is_by_digest,
        })
    }

    /// Applies the next layer. A layer that is not an archive becomes a single file, named after
    /// its title or else its digest.
    pub(super) fn add(&mut self, descriptor: &OciDescriptor, mut layer: &File) -> io::Result<()> {
        if self.is_by_digest && is_plain_file(descriptor) {
            layer.rewind()?;
            return self.add_content(layer.metadata()?.len(), &mut layer);
        }
        if self.is_by_digest {
            return each_entry(layer, |path, entry| match entry.header().entry_type() {
                EntryType::Regular | EntryType::GNUSparse => self.add_content(entry.size(), entry),
                _ => self.charge(path, entry.size()),
            });
        }
        if is_plain_file(descriptor) {
            let path = PathBuf::from(
                title(descriptor)
                    .cloned()
                    .unwrap_or_else(|| descriptor.digest.replace(':', "-")),
            );
            self.charge(&path, layer.metadata()?.len())?;
            let place = self.place(&path)?;
            // A lower layer may have left a symlink here, which must not be written through.
            remove(&place)?;
            layer.rewind()?;
            return io::copy(&mut layer, &mut File::create_new(place)?).map(drop);
        }
        // Make two passes, because a whiteout hides only lower layers, wherever it appears in its
        // own. The first pass also checks the size limit before any file is written.
        each_entry(layer, |path, entry| {
            self.charge(path, entry.size())
                .and_then(|()| self.hide(path))
        })?;
        each_entry(layer, |path, entry| {
            if hidden_by(path).is_some() {
                Ok(())
            } else {
                self.write(path, entry)
            }
        })
    }

    fn add_content(&mut self, size: u64, content: &mut dyn Read) -> io::Result<()> {
        self.charge(Path::new(""), size)?;
        let mut file = NamedTempFile::new_in(self.top.path())?;
        io::copy(content, &mut file)?;
        let name = content_name(&digest_of(file.as_file())?).ok_or(io::ErrorKind::InvalidData)?;
        file.persist(self.top.path().join(name))
            .map(drop)
            .map_err(|failure| failure.error)
    }

    pub(super) fn into_directory(self) -> TempDir {
        self.top
    }

    pub(super) fn move_to(self, directory: &Path) -> io::Result<()> {
        // This must be durable: after a power failure, a pod that finds the directory assumes that
        // it is complete.
        coracle_disk::move_into_place(self.top.path(), directory)
    }

    fn charge(&mut self, path: &Path, size: u64) -> io::Result<()> {
        let blocks = path.components().count().max(1) as u64;
        self.bytes = self
            .bytes
            .saturating_add(size)
            .saturating_add(blocks * BLOCK_BYTES);
        if self.bytes > self.bytes_max {
            return Err(io::Error::other(format!(
                "the files of an image may have at most {} bytes",
                self.bytes_max
            )));
        }
        Ok(())
    }

    /// Returns the destination of an entry. Every ancestor is turned into a real directory, so no
    /// later step follows a symlink.
    fn place(&self, path: &Path) -> io::Result<PathBuf> {
        let mut place = self.top.path().to_owned();
        for (level, part) in path.components().enumerate() {
            match part {
                Component::CurDir | Component::RootDir => {}
                Component::Normal(name) if level < LEVELS_MAX => {
                    coracle_os::names::check(name)?;
                    make_directory(&place)?;
                    place.push(name);
                }
                _ => {
                    return Err(io::Error::other(format!(
                        "a path has \"..\" or more than {LEVELS_MAX} levels"
                    )));
                }
            }
        }
        if place == self.top.path() {
            Err(io::Error::other("a file has no name"))
        } else {
            Ok(place)
        }
    }

    fn hide(&self, path: &Path) -> io::Result<()> {
        match hidden_by(path) {
            None => Ok(()),
            // An opaque whiteout hides the whole contents of its directory.
            Some(".wh..opq") => {
                let mut directory = self.place(path)?;
                directory.pop();
                fs::read_dir(directory)?.try_for_each(|entry| remove(&entry?.path()))
            }
            Some(name) => remove(&self.place(&path.with_file_name(name))?),
        }
    }

    /// Extracts an entry. Owners, modes and devices are skipped, because guests cannot see them.
    fn write(&self, path: &Path, entry: &mut Entry<'_, Metered<'_>>) -> io::Result<()> {
        let kind = entry.header().entry_type();
        if kind.is_pax_global_extensions() || (kind.is_dir() && path.file_name().is_none()) {
            return Ok(());
        }
        let target = entry.link_name()?.unwrap_or_default().into_owned();
        // The target of a hard link is untrusted too, so confine it to the tree.
        let source = kind
            .is_hard_link()
            .then(|| self.place(&target))
            .transpose()?;
        let place = self.place(path)?;
        if kind.is_dir() {
            return make_directory(&place);
        }
        remove(&place)?;
        match (kind, source) {
            (_, Some(source)) if fs::symlink_metadata(&source)?.is_file() => {
                fs::hard_link(source, place)
            }
            (EntryType::Symlink, _) if cfg!(windows) => Err(io::Error::other(
                "links in images are not supported on Windows; replace them with copies",
            )),
            (EntryType::Symlink, _) => entry.unpack(place).map(drop),
            (EntryType::Regular | EntryType::GNUSparse, _) => {
                io::copy(entry, &mut File::create_new(place)?).map(drop)
            }
            _ => Ok(()),
        }
    }
}

/// If `path` is a whiteout, returns the name that it hides.
fn hidden_by(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()?.strip_prefix(".wh.")
}

fn make_directory(place: &Path) -> io::Result<()> {
    if fs::symlink_metadata(place).is_ok_and(|found| found.is_dir()) {
        return Ok(());
    }
    remove(place)?;
    fs::create_dir(place)
}

fn remove(place: &Path) -> io::Result<()> {
    match fs::symlink_metadata(place) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(place),
        Ok(_) => fs::remove_file(place),
        Err(_) => Ok(()),
    }
}

/// A reader that fails when its allowance is used up.
struct Metered<'a> {
    inner: Box<dyn Read + 'a>,
    allowance: &'a Cell<u64>,
}

impl Read for Metered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        let left = self.allowance.get().checked_sub(count as u64);
        self.allowance
            .set(left.ok_or_else(|| io::Error::other("a header of the archive is too large"))?);
        Ok(count)
    }
}

fn each_entry(
    layer: &File,
    mut visit: impl FnMut(&Path, &mut Entry<'_, Metered<'_>>) -> io::Result<()>,
) -> io::Result<()> {
    let allowance = Cell::new(HEADER_BYTES_MAX);
    let mut archive = Archive::new(Metered {
        inner: decompressed(layer)?,
        allowance: &allowance,
    });
    for entry in archive.entries()? {
        let mut entry = entry?;
        // Allow exactly the contents of this entry, then go back to the header limit.
        allowance.set(entry.size());
        let path = entry.path()?.into_owned();
        visit(&path, &mut entry)?;
        // Drain what the visitor left unread, so that it does not count against the next header.
        io::copy(&mut entry, &mut io::sink())?;
        allowance.set(HEADER_BYTES_MAX);
    }
    Ok(())
}

/// Returns a reader for the archive in a layer, detecting the compression by its magic bytes.
pub(super) fn decompressed(mut layer: &File) -> io::Result<Box<dyn Read + '_>> {
    const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
    const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

    let mut magic = [0; 4];
    layer.rewind()?;
    let count = layer.read(&mut magic)?;
    layer.rewind()?;
    Ok(match &magic[..count] {
        magic if magic.starts_with(&GZIP_MAGIC) => Box::new(MultiGzDecoder::new(layer)),
        magic if magic.starts_with(&ZSTD_MAGIC) => Box::new(Frames::new(layer)),
        _ => Box::new(layer),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a layer with these files and contents. Contents that start with `/` create a symlink.
    fn add(tree: &mut Tree, entries: &[(&str, &str)]) -> io::Result<()> {
        let mut layer = tar::Builder::new(tempfile::tempfile()?);
        for (path, text) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_size(0);
            if text.starts_with('/') {
                header.set_entry_type(EntryType::Symlink);
                layer.append_link(&mut header, path, text)?;
            } else {
                header.set_size(text.len() as u64);
                layer.append_data(&mut header, path, text.as_bytes())?;
            }
        }
        let descriptor = OciDescriptor {
            media_type: "tar".into(),
            ..OciDescriptor::default()
        };
        tree.add(&descriptor, &layer.into_inner()?)
    }

    #[test]
    fn a_layer_replaces_and_hides_the_files_of_lower_layers() {
        let parent = tempfile::tempdir().unwrap();
        let mut tree = Tree::new(parent.path(), 2).unwrap();
        add(
            &mut tree,
            &[
                ("kept", "1"),
                ("changed", "1"),
                ("gone", "1"),
                ("dir/old", "1"),
            ],
        )
        .unwrap();
        add(
            &mut tree,
            &[
                ("changed", "2"),
                (".wh.gone", ""),
                ("dir/new", "2"),
                ("dir/.wh..wh..opq", ""),
            ],
        )
        .unwrap();
        let read =
            |path| fs::read_to_string(tree.top.path().join(path)).unwrap_or_else(|_| "-".into());
        assert_eq!(
            ["kept", "changed", "gone", ".wh.gone", "dir/old", "dir/new"].map(read),
            ["1", "2", "-", "-", "-", "2"]
        );
    }

    #[test]
    fn the_files_of_an_applications_archives_are_kept_by_digest_and_without_links() {
        let parent = tempfile::tempdir().unwrap();
        let mut tree = Tree::by_digest(parent.path(), 2).unwrap();
        add(&mut tree, &[("index.html", "1"), ("link", "/etc")]).unwrap();
        add(&mut tree, &[("index.html", "2"), ("same", "1")]).unwrap();
        let path = |text: &str| {
            tree.top
                .path()
                .join(content_name(&crate::digest::digest(text.as_bytes())).unwrap())
        };
        assert_eq!(
            ["1", "2"].map(|text| fs::read_to_string(path(text)).unwrap()),
            ["1", "2"]
        );
        assert_eq!(fs::read_dir(tree.top.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_hostile_layer_reaches_nothing_outside_of_its_directory() {
        let parent = tempfile::tempdir().unwrap();
        let outside = parent.path().to_str().unwrap();
        let secret = parent.path().join("secret");
        fs::write(&secret, "own").unwrap();
        let mut tree = Tree::new(parent.path(), 1).unwrap();
        for path in ["link/secret", "link/.wh.secret", "link/.wh..wh..opq"] {
            add(&mut tree, &[("link", outside)]).unwrap();
            add(&mut tree, &[(path, "theirs")]).unwrap();
        }
        assert!(add(&mut tree, &[(".wh...", "")]).is_err());
        assert!(
            add(&mut tree, &[(&"a".repeat(2 << 20), "")])
                .unwrap_err()
                .to_string()
                .contains("too large")
        );
        assert_eq!(fs::read_to_string(secret).unwrap(), "own");
    }
}
