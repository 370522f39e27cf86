//! The store's index: which image each name points at, and which contents are in use.
//!
//! On disk it is `index.json`, and a journal of the changes since that file was written. A change
//! adds one line to the journal, so its cost does not depend on the number of images.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, BufWriter, Write as _};
use std::ops::Deref;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Image;
use crate::error::Error;

const INDEX: &str = "index.json";
const JOURNAL: &str = "index.journal";
/// The journal has at most one line for this many images. The next change rewrites `index.json`, so
/// a smaller store has no journal.
const IMAGES_PER_LINE: usize = 64;

/// The images by canonical name. It dereferences to that map, and only [`Self::set`] changes it.
#[derive(Default)]
pub(super) struct Index {
    /// `None` for an in-memory store.
    dir: Option<PathBuf>,
    journal: Journal,
    images: BTreeMap<String, Image>,
    /// The digests of the images' own programs.
    programs: Counts,
    /// The digests of the programs that containers have selected among the images' files.
    chosen: Counts,
    archives: Counts,
    /// The IDs of the file trees.
    trees: Counts,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Journal {
    #[default]
    Absent,
    Lines(usize),
    /// The last line may be incomplete, so no other may follow it.
    Torn,
}

/// A line of the journal.
#[derive(Serialize, Deserialize)]
struct Change {
    name: String,
    /// `None` for a removal.
    image: Option<Image>,
}

/// How many names refer to each digest or ID.
#[derive(Default)]
struct Counts(BTreeMap<Box<str>, usize>);

impl Counts {
    fn add(&mut self, key: &str) {
        *self.0.entry(key.into()).or_default() += 1;
    }

    fn subtract(&mut self, key: &str) {
        match self.0.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.0.remove(key),
        }
    }

    fn has(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }
}

impl Deref for Index {
    type Target = BTreeMap<String, Image>;

    fn deref(&self) -> &Self::Target {
        &self.images
    }
}

impl Index {
    /// Reads the index in a directory. It is empty if the directory has none.
    pub(super) fn open(dir: &Path) -> Result<Self, Error> {
        let mut index = Self {
            dir: Some(dir.to_owned()),
            ..Self::default()
        };
        // `coracle image` may read the store of a running member. In this order, it misses no image
        // if the member moves the journal's changes into `index.json` in between.
        let journal_path = dir.join(JOURNAL);
        let journal = read_if_present(&journal_path)?;
        let path = dir.join(INDEX);
        if let Some(bytes) = read_if_present(&path)? {
            let images: BTreeMap<String, Image> =
                serde_json::from_slice(&bytes).map_err(|source| Error::Index { path, source })?;
            for (name, image) in images {
                index.replace(&name, Some(image));
            }
        }
        if let Some(journal) = journal {
            index.journal = index.replay(&journal).map_err(|source| Error::Index {
                path: journal_path,
                source,
            })?;
        }
        Ok(index)
    }

    /// Applies the journal. That is harmless if `index.json` has its changes already.
    fn replay(&mut self, journal: &[u8]) -> Result<Journal, serde_json::Error> {
        let lines: Vec<&[u8]> = journal.split_inclusive(|byte| *byte == b'\n').collect();
        for (position, line) in lines.iter().enumerate() {
            match serde_json::from_slice::<Change>(line) {
                Ok(change) => _ = self.replace(&change.name, change.image),
                // A crash interrupted this change, so it was never acknowledged.
                Err(_) if position + 1 == lines.len() => return Ok(Journal::Torn),
                Err(error) => return Err(error),
            }
        }
        Ok(if journal.ends_with(b"\n") {
            Journal::Lines(lines.len())
        } else {
            Journal::Torn
        })
    }

    /// Durably points a name at an image, or removes the name. Returns the name's earlier image.
    /// After an error, the index is unchanged.
    pub(super) fn set(&mut self, name: &str, image: Option<Image>) -> Result<Option<Image>, Error> {
        let earlier = self.replace(name, image);
        if let Err(error) = self.save(name) {
            self.replace(name, earlier);
            return Err(error);
        }
        Ok(earlier)
    }

    fn replace(&mut self, name: &str, image: Option<Image>) -> Option<Image> {
        let earlier = match image {
            Some(image) => {
                self.count(&image, Counts::add);
                self.images.insert(name.to_owned(), image)
            }
            None => self.images.remove(name),
        };
        if let Some(earlier) = &earlier {
            self.count(earlier, Counts::subtract);
        }
        earlier
    }

    fn count(&mut self, image: &Image, change: fn(&mut Counts, &str)) {
        change(&mut self.programs, &image.digest);
        if let Some(archive) = &image.archive {
            change(&mut self.archives, archive);
        }
        if let Some(files) = &image.files {
            change(&mut self.trees, &files.id);
            for digest in files.chosen.values() {
                change(&mut self.chosen, digest);
            }
        }
    }

    /// Writes the change of one name to disk.
    fn save(&mut self, name: &str) -> Result<(), Error> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let journal_path = dir.join(JOURNAL);
        let lines = match self.journal {
            Journal::Absent => Some(0),
            Journal::Lines(lines) => Some(lines),
            Journal::Torn => None,
        };
        if let Some(lines) = lines.filter(|lines| *lines < self.images.len() / IMAGES_PER_LINE) {
            let appended = self.append(&journal_path, name);
            self.journal = match appended {
                Ok(()) => Journal::Lines(lines + 1),
                Err(_) => Journal::Torn,
            };
            return appended.map_err(Error::io("write", journal_path));
        }
        let path = dir.join(INDEX);
        self.rewrite(&path).map_err(Error::io("write", path))?;
        if self.journal != Journal::Absent {
            // Until the removal has succeeded, it is unknown whether the file exists.
            self.journal = Journal::Torn;
            coracle_disk::remove_durably(&journal_path)
                .map_err(Error::io("remove", journal_path))?;
            self.journal = Journal::Absent;
        }
        Ok(())
    }

    fn append(&self, path: &Path, name: &str) -> io::Result<()> {
        let change = Change {
            name: name.to_owned(),
            image: self.images.get(name).cloned(),
        };
        let mut line = serde_json::to_vec(&change)?;
        line.push(b'\n');
        if self.journal == Journal::Absent {
            return coracle_disk::write_file(path, &line);
        }
        coracle_disk::check_not_replaced(path)?;
        let mut file = OpenOptions::new().append(true).open(path)?;
        let length = file.metadata()?.len();
        let written = file.write_all(&line).and_then(|()| file.sync_data());
        if written.is_err() {
            // The caller undoes the change, so the next start should not find it.
            let _ = file.set_len(length);
        }
        written
    }

    fn rewrite(&self, path: &Path) -> io::Result<()> {
        // Stream the JSON. A single buffer would be slightly larger each time, so it would never
        // fit a freed block and the heap would keep growing.
        let mut file = coracle_disk::NewFile::begin(path)?;
        let mut writer = BufWriter::new(file.file());
        serde_json::to_writer_pretty(&mut writer, &self.images)?;
        writer.into_inner()?;
        file.finish()
    }

    /// Whether this is the digest of an image's own program.
    pub(super) fn has_program(&self, digest: &str) -> bool {
        self.programs.has(digest)
    }

    /// Whether this is the digest of a program that a container has selected in an image's files.
    pub(super) fn has_chosen(&self, digest: &str) -> bool {
        self.chosen.has(digest)
    }

    /// Whether an image needs the blob with this digest, as its program or as its archive.
    pub(super) fn has_blob(&self, digest: &str) -> bool {
        self.programs.has(digest) || self.archives.has(digest)
    }

    pub(super) fn has_tree(&self, id: &str) -> bool {
        self.trees.has(id)
    }
}

fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io("read", path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::Timestamp;
    use coracle_runtime::ImageAccess;

    use super::*;
    use crate::files::ImageConfig;

    fn image(digest: &str) -> Image {
        Image {
            name: "web".to_owned(),
            digest: digest.to_owned(),
            size: 8,
            created: Timestamp::EPOCH,
            manifest: None,
            access: ImageAccess::default(),
            config: ImageConfig::default(),
            files: None,
            archive: None,
        }
    }

    /// An index whose journal has room for three lines, also after a removal.
    fn large_index(dir: &Path) -> Index {
        let mut index = Index::open(dir).unwrap();
        for number in 0..=3 * IMAGES_PER_LINE {
            index.replace(&format!("old:{number}"), Some(image("old")));
        }
        index.rewrite(&dir.join(INDEX)).unwrap();
        index
    }

    #[test]
    fn a_large_index_is_rewritten_only_when_its_journal_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let mut index = large_index(dir.path());
        let before = fs::read(dir.path().join(INDEX)).unwrap();
        index.set("new:1", Some(image("first"))).unwrap();
        index.set("new:1", Some(image("second"))).unwrap();
        index.set("old:0", None).unwrap();
        assert_eq!(fs::read(dir.path().join(INDEX)).unwrap(), before);

        let mut reopened = Index::open(dir.path()).unwrap();
        assert_eq!(*reopened, *index);
        assert!(reopened.has_program("second") && !reopened.has_program("first"));

        reopened.set("new:2", Some(image("third"))).unwrap();
        assert!(!dir.path().join(JOURNAL).exists());
        assert_eq!(*Index::open(dir.path()).unwrap(), *reopened);
    }

    #[test]
    fn a_line_that_a_crash_cut_short_is_dropped_and_does_not_spoil_the_next_change() {
        let dir = tempfile::tempdir().unwrap();
        let mut index = large_index(dir.path());
        index.set("new:1", Some(image("first"))).unwrap();
        index.set("new:2", Some(image("second"))).unwrap();
        let journal = fs::read(dir.path().join(JOURNAL)).unwrap();
        fs::write(dir.path().join(JOURNAL), &journal[..journal.len() - 9]).unwrap();

        let mut index = Index::open(dir.path()).unwrap();
        assert!(index.contains_key("new:1") && !index.contains_key("new:2"));
        index.set("new:3", Some(image("third"))).unwrap();
        assert_eq!(*Index::open(dir.path()).unwrap(), *index);
    }

    #[test]
    fn damage_before_the_last_line_of_the_journal_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let journal = "damaged\n{\"name\":\"a\",\"image\":null}\n";
        fs::write(dir.path().join(JOURNAL), journal).unwrap();
        assert!(matches!(Index::open(dir.path()), Err(Error::Index { .. })));
    }

    #[test]
    fn a_change_that_cannot_be_appended_is_undone() {
        let dir = tempfile::tempdir().unwrap();
        let mut index = large_index(dir.path());
        fs::create_dir(dir.path().join(JOURNAL)).unwrap();
        assert!(index.set("old:0", Some(image("new"))).is_err());
        assert_eq!(index.get("old:0"), Some(&image("old")));
        assert!(!index.has_program("new"));
    }
}
