//! Reads a snapshot as the parts of a backup. A volume becomes the same archive as in a file.

use std::cell::RefCell;
use std::io::{self, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::wire;
use coracle_disk::Remedy;
use coracle_member_handle::{Error, ErrorKind};
use coracle_node_driver::volumes::archive::attributes::ExtendedAttributes;
use coracle_node_driver::volumes::archive::{self, Data, Facts, Names, Source};
use coracle_node_driver::volumes::capture::BackupMemory;
use rustic_core::repofile::{BlobType, Node, SnapshotFile};
use rustic_core::{DataId, TreeId};
use serde::Deserialize;

use super::layout::{self, Entry, Summary};
use super::lock::{Access, Lock, LockError};
use super::lookup::Lookup;
use super::store::{Indexed, Store, time_of, to_io};
use crate::packed::Packed;
use crate::parts::{Opened, Part, PartError, Parts, unusable};

/// The smallest hole, which is a block of most file systems.
const HOLE_BYTES_MIN: u64 = 4 << 10;
/// The most pieces in which a file is searched for holes. An archive limits their number.
const PIECES_MAX: u64 = 1_000_000;
/// How long a reader waits for a pruning, or for a command of restic that excludes all others.
const LOCK_PATIENCE: Duration = Duration::from_secs(10);

/// Keeps a pruning from removing what is being read.
fn lock(store: &Store) -> Result<Option<Lock>, Error> {
    match store.lock(Access::Shared, LOCK_PATIENCE) {
        // A backup must also restore from a disk that is read-only, or has the lock of a machine
        // that is lost. Every read is verified, so a pruning can only make it fail.
        Err(LockError::Unwritable(_) | LockError::Held { .. }) => Ok(None),
        locked => locked.map(Some).map_err(|error| store.unlockable(error)),
    }
}

fn read_file(
    repository: &Arc<Indexed>,
    snapshot: &SnapshotFile,
    name: &str,
) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let files = Files::new(Arc::clone(repository), snapshot.tree, name);
    files.dump(&mut bytes).map(|()| bytes)
}

/// Returns the text of the key file that the cluster had when it saved a snapshot, if that has it.
pub(super) fn keys_in(store: &Store, snapshot: &SnapshotFile) -> Result<String, Error> {
    let _lock = lock(store)?;
    Ok(summary_of(&store.indexed()?, snapshot, &store.backend.path)?.keys)
}

fn summary_of(
    repository: &Arc<Indexed>,
    snapshot: &SnapshotFile,
    path: &Path,
) -> Result<Summary, Error> {
    #[derive(Deserialize)]
    struct Head {
        format: u8,
    }

    let text = read_file(repository, snapshot, layout::SUMMARY).map_err(|it| unusable(path, it))?;
    let Head { format } = serde_json::from_slice(&text).map_err(|it| unusable(path, it))?;
    if format != layout::FORMAT {
        let cause = format!("it was saved by a newer version of Coracle (format {format})");
        let error = Error::new(
            ErrorKind::Corrupt,
            format!("{} cannot be used", path.display()),
        );
        return Err(error.because(Remedy::OtherVersion.after(cause)));
    }
    serde_json::from_slice(&text).map_err(|it| unusable(path, it))
}

pub(super) fn open(store: &Store, snapshot: &SnapshotFile) -> Result<Opened, Error> {
    let path = &store.backend.path;
    let lock = lock(store)?;
    let repository = store.indexed()?;
    let summary = summary_of(&repository, snapshot, path)?;
    let state = read_file(&repository, snapshot, layout::STATE).map_err(|it| unusable(path, it))?;
    let contents = wire::decode(&state).map_err(|it| unusable(path, it))?;
    Ok(Opened {
        format: summary.format,
        saved_at: time_of(snapshot),
        version: summary.version,
        cluster: summary.cluster,
        key_file: Some(summary.key_file.into()),
        contents,
        parts: Box::new(SnapshotParts {
            repository,
            root: snapshot.tree,
            waiting: summary.parts.into_iter(),
            current: None,
            bytes: None,
            damage: None,
            _lock: lock,
        }),
    })
}

struct SnapshotParts {
    repository: Arc<Indexed>,
    root: TreeId,
    waiting: std::vec::IntoIter<Entry>,
    current: Option<Entry>,
    /// The first read starts it, so a part that is skipped costs nothing.
    bytes: Option<Packed>,
    /// A failed read must also fail the outcome, whatever its caller has made of it.
    damage: Option<String>,
    _lock: Option<Lock>,
}

impl Read for SnapshotParts {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Some(entry) = self.current.as_ref().filter(|it| it.missing.is_none()) else {
            return Ok(0);
        };
        if self.bytes.is_none() {
            let mut files = Files::new(Arc::clone(&self.repository), self.root, &entry.path);
            files.own_user = entry.own_user;
            let is_volume = matches!(entry.part, Part::Volume { .. });
            self.bytes = Some(Packed::start(move |out| {
                if is_volume {
                    archive::pack_tree(&files, out)
                } else {
                    files.dump(out)
                }
            })?);
        }
        let read = self.bytes.as_mut().map_or(Ok(0), |bytes| bytes.read(into));
        read.inspect_err(|error| self.damage = Some(error.to_string()))
    }
}

impl Parts for SnapshotParts {
    fn next_part(&mut self) -> io::Result<Option<Part>> {
        self.current = self.waiting.next();
        Ok(self.current.as_ref().map(|entry| entry.part.clone()))
    }

    fn outcome(&mut self) -> io::Result<Result<(), PartError>> {
        if self.bytes.is_some() {
            io::copy(self, &mut io::sink())?;
        }
        self.bytes = None;
        if let Some(damage) = &self.damage {
            return Err(io::Error::other(damage.clone()));
        }
        let missing = self.current.take().and_then(|entry| entry.missing);
        Ok(missing.map_or(Ok(()), |reason| Err(PartError::Recorded(reason))))
    }
}

/// A file or a directory of a snapshot. No error has the kind `NotFound`, because no file may be
/// left out silently.
struct Files {
    repository: Arc<Indexed>,
    lookup: RefCell<Lookup>,
    top: PathBuf,
    /// See [`Entry::own_user`].
    own_user: u32,
}

impl Files {
    fn new(repository: Arc<Indexed>, root: TreeId, top: &str) -> Self {
        Self {
            lookup: RefCell::new(Lookup::new(
                Arc::clone(&repository),
                root,
                BackupMemory::default(),
            )),
            repository,
            top: top.into(),
            own_user: 0,
        }
    }

    fn with_node<T>(&self, path: &Path, look: impl FnOnce(&Node) -> T) -> io::Result<T> {
        let path = layout::below(&self.top, path);
        let lacks = || io::Error::other(format!("the snapshot lacks {}", path.display()));
        self.lookup
            .borrow_mut()
            .node(&path)?
            .map(look)
            .ok_or_else(lacks)
    }

    fn dump(&self, out: &mut dyn io::Write) -> io::Result<()> {
        let blobs = self.with_node(Path::new("."), |node| node.content.clone())?;
        let mut blobs = blobs.iter().flatten();
        blobs.try_for_each(|id| out.write_all(&blob(&self.repository, *id)?))
    }
}

fn blob(repository: &Indexed, id: DataId) -> io::Result<Bytes> {
    let read = repository.get_blob_cached(&id.into(), BlobType::Data);
    read.map_err(|error| to_io(&error))
}

impl Source for Files {
    fn facts(&self, path: &Path) -> io::Result<Facts> {
        self.with_node(path, layout::facts_of)
    }

    fn names(&self, directory: &Path) -> io::Result<Names<'_>> {
        let mut lookup = self.lookup.borrow_mut();
        let nodes = lookup.directory(&layout::below(&self.top, directory))?;
        let names: Vec<_> = nodes.iter().map(|node| node.name().into_owned()).collect();
        Ok(Box::new(names.into_iter().map(Ok)))
    }

    fn link_target(&self, path: &Path) -> io::Result<PathBuf> {
        self.with_node(path, |node| node.node_type.to_link().to_owned())
    }

    fn data(&self, path: &Path) -> io::Result<Box<dyn Data + '_>> {
        let node = self.with_node(path, Node::clone)?;
        let mut blobs = Vec::new();
        let mut length = 0;
        for id in node.content.iter().flatten() {
            let entry = self
                .repository
                .get_index_entry(id)
                .map_err(|it| to_io(&it))?;
            let start = length;
            length += u64::from(entry.data_length());
            blobs.push((start..length, *id));
        }
        if length != node.meta.size {
            return Err(io::Error::other("its contents do not have its length"));
        }
        Ok(Box::new(Contents {
            repository: &self.repository,
            blobs,
            length,
            has_holes: layout::facts_of(&node).has_holes,
            last: RefCell::default(),
        }))
    }

    fn own_user(&self) -> u32 {
        self.own_user
    }

    fn attributes(&self, path: &Path) -> io::Result<ExtendedAttributes> {
        self.with_node(path, layout::attributes_of)
    }
}

struct Contents<'a> {
    repository: &'a Indexed,
    /// Each with its place in the file.
    blobs: Vec<(Range<u64>, DataId)>,
    length: u64,
    has_holes: bool,
    /// The blob that was read last.
    last: RefCell<Option<(DataId, Bytes)>>,
}

impl Data for Contents<'_> {
    /// A repository stores a hole as zeros, so it finds them again in a file that had any.
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        if !self.has_holes {
            return Ok(Some(offset..u64::MAX));
        }
        let step = (self.length / PIECES_MAX)
            .next_multiple_of(HOLE_BYTES_MIN)
            .max(HOLE_BYTES_MIN);
        let zeros = vec![0; step as usize];
        let mut piece = Vec::new();
        for start in (offset..self.length).step_by(step as usize) {
            piece.clear();
            self.read_range(start..start + step, &mut piece)?;
            if piece != zeros[..piece.len()] {
                return Ok(Some(start..start + step));
            }
        }
        Ok(None)
    }

    fn read_range(&self, range: Range<u64>, into: &mut Vec<u8>) -> io::Result<()> {
        let first = self
            .blobs
            .partition_point(|(place, _)| place.end <= range.start);
        let blobs = self.blobs[first..].iter();
        for (place, id) in blobs.take_while(|(place, _)| place.start < range.end) {
            let mut last = self.last.borrow_mut();
            let bytes = match last.take() {
                Some((known, bytes)) if known == *id => bytes,
                _ => blob(self.repository, *id)?,
            };
            let start = range.start.saturating_sub(place.start) as usize;
            let end = (range.end.min(place.end) - place.start) as usize;
            let short = || io::Error::other("a blob is shorter than the index says");
            into.extend_from_slice(bytes.get(start..end).ok_or_else(short)?);
            *last = Some((*id, bytes));
        }
        Ok(())
    }
}
