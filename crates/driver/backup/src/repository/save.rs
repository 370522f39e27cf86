//! Saves a snapshot, and fetches only the files and images that the earlier ones lack.

use std::collections::BTreeSet;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};

use coracle_base::{OrderBy as _, Timestamp, wire};
use coracle_engine::member_controller::SavedBackup;
use coracle_member_handle::Error;
use coracle_node_driver::volumes::archive::attributes;
use coracle_node_driver::volumes::archive::listing::{Kind, Listed, ListingCheck};
use coracle_node_driver::volumes::capture::{BackupMemory, Borrowed, Capture, Wanted};
use futures_util::TryStreamExt as _;
use parking_lot::{Condvar, Mutex};
use rustic_core::jiff::{self, tz::TimeZone};
use rustic_core::repofile::{Node, NodeType, SnapshotFile};
use rustic_core::{BackupOptions, ReadSourceEntry};

use super::feed::{Batch, Entries, Feed, Item, Origin};
use super::layout::{self, COMPLETE, Entry, INCOMPLETE, Summary};
use super::lookup::Lookup;
use super::series::Job;
use super::store::{Indexed, Store, damaged, time_of};
use crate::file::BackupContents;
use crate::gather::{Captured, Image, Inventory, Purpose, State, Volume, cluster_of};
use crate::left_out::left_out;
use crate::parts::{AWAITS_RESTORE, Part};

/// How many pages of entries may wait for rustic.
const PAGES_AHEAD: usize = 1;
/// The memory of the packs that are being compressed and written.
const PACKS_BYTES: u64 = 16 << 20;
/// The memory of a blob in rustic's index.
const BLOB_BYTES: u64 = 128;
/// The least that a large file's blobs hold, which is rustic's smallest chunk.
const CHUNK_BYTES_MIN: u64 = 512 << 10;
/// The memory of an entry until rustic has stored its directory: its node in a vector that grows by
/// doubling, and the same as JSON.
const NODE_BYTES: u64 = 1 << 10;

/// What a backup is saved with.
pub(super) struct Request<'a> {
    pub(super) state: State,
    /// It has the key of the store.
    pub(super) key_file: &'a Path,
    pub(super) time: Timestamp,
    /// See [`layout::add_tags`].
    pub(super) number: u64,
}

/// Saves a snapshot. The caller must have a lock.
pub(super) fn save(job: &Job, store: &Store, request: Request<'_>) -> Result<SavedBackup, Error> {
    let Request {
        state,
        key_file,
        time,
        number,
    } = request;
    let memory = job.saver.volumes.backup_memory();
    let borrowed = memory.borrow(PACKS_BYTES + store.check_packs()?.blobs * BLOB_BYTES);
    let mut borrowed =
        borrowed.map_err(|source| Error::file("use", &store.backend.path, source))?;
    let repository = store.indexed()?;
    let parents = parents(store.snapshots()?);
    let mut options = BackupOptions::default();
    options.no_scan = true;
    options.parent_opts.force = parents.is_empty();
    options.parent_opts.parents = parents
        .iter()
        .map(|it| it.id.to_hex().to_string())
        .collect();
    let mut snapshot = SnapshotFile {
        time: layout::to_restic(time).to_zoned(TimeZone::UTC),
        hostname: job.saver.volumes.link.node.clone(),
        ..SnapshotFile::default()
    };
    layout::add_tags(&mut snapshot, &cluster_of(&state.view), number);

    let left_out = left_out(&state.view, None);
    let (out, entries) = mpsc::sync_channel(PAGES_AHEAD);
    let producer = Producer {
        job,
        store,
        feed: Arc::new(Feed {
            tasks: job.tasks.clone(),
            canceled: job.canceled.clone(),
            account: Mutex::default(),
            changed: Condvar::new(),
        }),
        parents: parents
            .iter()
            .map(|it| {
                let lookup = Lookup::new(Arc::clone(&repository), it.tree, memory.clone());
                (time_of(it).min(time), lookup)
            })
            .collect(),
        repository: Arc::clone(&repository),
        now: jiff::Timestamp::now(),
        out,
        directory: PathBuf::new(),
        parts: Vec::new(),
        files: 0,
        outdated: BTreeSet::new(),
        memory,
        borrowed: &mut borrowed,
    };
    store
        .backend
        .discards_snapshots
        .store(true, Ordering::Relaxed);
    let (archived, produced) = std::thread::scope(|scope| {
        let producing = scope.spawn(move || producer.run(state, key_file));
        let entries = Entries(Mutex::new(Some(entries)));
        let archived = repository.archive(&options, &entries, snapshot, &["/".into()]);
        drop(entries);
        let produced = producing.join();
        (
            archived,
            produced.unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        )
    });
    store
        .backend
        .discards_snapshots
        .store(false, Ordering::Relaxed);

    let failed = |cause| {
        Error::file(
            "write",
            &store.backend.path,
            store.backend.failure().unwrap_or(cause),
        )
    };
    let mut snapshot = store.check(archived)?;
    let Produced {
        files,
        missing,
        awaits_upgrade,
    } = produced.map_err(failed)?;
    let stored = snapshot
        .summary
        .as_ref()
        .map_or(0, |it| it.total_files_processed);
    if stored != files {
        return Err(failed(io::Error::other(format!(
            "{stored} of {files} files were stored"
        ))));
    }
    let tag = if missing.is_empty() {
        COMPLETE
    } else {
        INCOMPLETE
    };
    snapshot.tags.add(tag.to_owned());
    store.check(store.repository.save_snapshots(vec![snapshot]))?;
    let saved = store
        .snapshots()?
        .into_iter()
        .find(|it| layout::number_of(it) == Some(number));
    let saved = saved.ok_or_else(|| failed(io::Error::other("the new snapshot is gone")))?;
    Ok(SavedBackup {
        id: store.describe(&saved).id,
        key_file: Some(key_file.display().to_string()),
        missing,
        awaits_upgrade,
        left_out,
    })
}

/// Returns the newest snapshot, and also the newest complete one if that is another.
fn parents(mut snapshots: Vec<SnapshotFile>) -> Vec<SnapshotFile> {
    let mut parents = Vec::from_iter(snapshots.pop());
    if parents.iter().all(|it| !it.tags.contains(COMPLETE)) {
        parents.extend(snapshots.into_iter().rfind(|it| it.tags.contains(COMPLETE)));
    }
    parents
}

struct Produced {
    /// How many entries the snapshot must have, apart from directories.
    files: u64,
    missing: Vec<String>,
    awaits_upgrade: bool,
}

/// Produces the entries of a snapshot, in the order of their paths.
struct Producer<'a> {
    job: &'a Job,
    store: &'a Store,
    feed: Arc<Feed>,
    repository: Arc<Indexed>,
    /// The newest first, each with its time.
    parents: Vec<(Timestamp, Lookup)>,
    /// A time that no file of an earlier snapshot has, and that no file will have.
    now: jiff::Timestamp,
    out: mpsc::SyncSender<Vec<Item>>,
    /// The directory of the last part.
    directory: PathBuf,
    parts: Vec<Entry>,
    files: u64,
    /// The indexes of the parts that a node of an earlier version cannot give.
    outdated: BTreeSet<usize>,
    memory: BackupMemory,
    /// What rustic holds until the end.
    borrowed: &'a mut Borrowed,
}

impl Producer<'_> {
    fn run(mut self, state: State, key_file: &Path) -> io::Result<Produced> {
        let inventory = Inventory::of(&state.view, None);
        let cluster = cluster_of(&state.view);
        let keys = state.identity.backup_key_file();
        let contents = BackupContents {
            index: state.index,
            term: state.term,
            identity: state.identity.files(),
            state: state.view.snapshot().into(),
        };
        drop(state);
        // It exists twice while it is encoded.
        self.borrowed.grow(2 * contents.state.len() as u64)?;
        let contents = wire::encode(&{ contents });
        for part in inventory.unfilled {
            let index = self.begin_part(part, String::new())?;
            self.feed.fail(index, &AWAITS_RESTORE);
        }
        for group in &inventory.groups {
            self.add_group(group, inventory.purpose)?;
        }
        self.add_images()?;
        // rustic looks one entry ahead, so it needs this one before it reads the last image.
        self.add_own_file(layout::STATE, contents)?;
        self.feed.until_read()?;

        let account = std::mem::take(&mut *self.feed.account.lock());
        let awaits_upgrade = account.failures.keys().all(|it| self.outdated.contains(it));
        let mut missing = Vec::new();
        for (index, reason) in account.failures {
            let entry = &mut self.parts[index];
            tracing::warn!(part = %entry.part, reason, "a part is missing from the backup");
            missing.push(format!("{}: {reason}", entry.part));
            entry.missing = Some(reason);
        }
        let summary = Summary {
            format: layout::FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster,
            key_file: key_file.display().to_string(),
            keys,
            parts: std::mem::take(&mut self.parts),
        };
        self.add_own_file(layout::SUMMARY, serde_json::to_vec_pretty(&summary)?)?;
        let files = self.files - account.left_out;
        Ok(Produced {
            files,
            missing,
            awaits_upgrade,
        })
    }

    /// Adds the directories above a part, and returns its index.
    fn begin_part(&mut self, part: Part, path: String) -> io::Result<usize> {
        let parent = Path::new(&path).parent().unwrap_or(Path::new(""));
        let new = parent
            .ancestors()
            .take_while(|it| !self.directory.starts_with(it));
        for directory in new.collect::<Vec<_>>().into_iter().rev() {
            let node = layout::own_node(directory, NodeType::Dir, 0, self.now);
            self.send(directory.to_owned(), node, None)?;
        }
        parent.clone_into(&mut self.directory);
        self.parts.push(Entry {
            part,
            path,
            own_user: 0,
            missing: None,
        });
        Ok(self.parts.len() - 1)
    }

    fn add_group(&mut self, group: &[Volume], purpose: Purpose) -> io::Result<()> {
        let mut wanted = Vec::new();
        for volume in group {
            let path = layout::volume_path(volume);
            // An incomplete snapshot may have only some of the files.
            let saved_at = self.parents.last_mut().and_then(|(time, parent)| {
                let found = parent.node(Path::new(&path)).ok().flatten();
                found.map(|_| *time)
            });
            let name = volume.name.clone();
            wanted.push(Wanted { name, saved_at });
        }
        let taking = Captured::take(&self.job.saver.volumes, &wanted, purpose);
        let captured = self.feed.wait_for(async { Ok(taking.await) })?;
        for volume in group {
            let index = self.begin_part(volume.part(), layout::volume_path(volume))?;
            match captured.of(&volume.name) {
                Ok(capture) => self.add_volume(index, capture, &volume.name)?,
                Err(lack) => {
                    self.outdated
                        .extend(captured.awaits_upgrade(&volume.name).then_some(index));
                    self.feed.fail(index, &lack);
                }
            }
        }
        Ok(())
    }

    fn add_volume(&mut self, index: usize, capture: &Arc<Capture>, volume: &str) -> io::Result<()> {
        let top = PathBuf::from(&self.parts[index].path);
        let mut check = ListingCheck::default();
        let mut is_listed = false;
        let device = layout::device_of(volume);
        let mut open = Vec::new();
        while !self.feed.has_failed(index) {
            let listed = self.feed.wait_for(async {
                let page = capture.list(volume).await.map_err(io::Error::other)?;
                self.parts[index].own_user = page.own_user;
                let checked = page
                    .entries
                    .into_iter()
                    .map(|it| Ok((check.next(&it)?, it)));
                checked.collect::<io::Result<Vec<_>>>()
            });
            let page = match listed {
                Ok(page) if page.is_empty() && is_listed => break,
                Ok(page) if page.is_empty() => Err(io::Error::other("it has listed nothing")),
                listed => listed,
            };
            let page = page.unwrap_or_else(|error| {
                self.feed
                    .fail(index, &format!("node {:?}: {error}", capture.node()));
                Vec::new()
            });
            is_listed = true;
            let mut entries = Vec::new();
            let mut files = Vec::new();
            for (path, entry) in page {
                let path = layout::below(&top, &path);
                let mut node = layout::node_of(&path, &entry, device);
                match self.prepare_for(&mut open, &path, &entry) {
                    Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                        self.feed.fail(index, &error);
                        return Ok(());
                    }
                    prepared => prepared?,
                }
                let is_fetched = match entry.kind {
                    Kind::File { is_settled, .. } => self.must_fetch(&path, &mut node, is_settled),
                    _ => false,
                };
                files.extend(is_fetched.then_some(entry.path));
                entries.push((path, node, is_fetched));
            }
            let batch = Arc::new(Batch {
                capture: Arc::clone(capture),
                volume: volume.to_owned(),
                files,
                answer: Mutex::default(),
            });
            let mut items = Vec::with_capacity(entries.len());
            for (path, node, is_fetched) in entries {
                let origin = is_fetched.then(|| Origin::File(Arc::clone(&batch), node.meta.size));
                let open = origin.map(|origin| self.feed.reader(index, origin));
                items.push(ReadSourceEntry { path, node, open });
            }
            self.send_page(items)?;
        }
        Ok(())
    }

    /// Borrows the memory for an entry. `open` has the directories above the one before it.
    fn prepare_for(
        &mut self,
        open: &mut Vec<(PathBuf, Borrowed)>,
        path: &Path,
        entry: &Listed,
    ) -> io::Result<()> {
        open.retain(|(directory, _)| path.starts_with(directory));
        let blobs = match entry.kind {
            Kind::File { length, .. } => length.div_ceil(CHUNK_BYTES_MIN),
            _ => 0,
        };
        self.borrowed.grow(blobs * BLOB_BYTES)?;
        if let Some((_, borrowed)) = open.last_mut() {
            let name = path.file_name().unwrap_or_default();
            let texts = name.len() + attributes::size_of(&entry.attributes);
            borrowed.grow(NODE_BYTES + 3 * texts as u64 + blobs * BLOB_BYTES)?;
        }
        if entry.kind == Kind::Directory {
            self.check_parents_have(path)?;
            open.push((path.to_owned(), self.memory.nothing()));
        }
        Ok(())
    }

    /// rustic does not store an unchanged directory again, even if the index has lost it.
    fn check_parents_have(&mut self, directory: &Path) -> io::Result<()> {
        for (_, parent) in &mut self.parents {
            parent
                .directory(directory)
                .map_err(|error| match error.kind() {
                    io::ErrorKind::OutOfMemory => error,
                    _ => damaged(&format!("the last backup cannot be read ({error})")),
                })?;
        }
        Ok(())
    }

    /// Decides whether a file's contents must be fetched, and makes sure that rustic agrees.
    ///
    /// rustic takes them from a parent whose file has the same length and times, and tries the
    /// parents in any order. That is wrong if a write may have kept the times, or if another file has
    /// taken the name. Such a file gets a time of change that matches nothing, in this backup and in
    /// the next.
    fn must_fetch(&mut self, path: &Path, node: &mut Node, is_settled: bool) -> bool {
        let repository = &self.repository;
        let new = &node.meta;
        let is_same = self.parents.iter_mut().filter_map(|(_, parent)| {
            let old = parent.node(path).ok().flatten().filter(|old| {
                let meta = &old.meta;
                old.is_file()
                    && (meta.size, meta.mtime, meta.ctime) == (new.size, new.mtime, new.ctime)
            })?;
            let mut blobs = old.content.iter().flatten();
            Some(
                old.meta.inode == new.inode
                    && blobs.all(|id| repository.get_index_entry(id).is_ok()),
            )
        });
        let is_same = is_same.reduce(|one, other| one && other);
        if !is_settled || is_same == Some(false) {
            node.meta.ctime = Some(self.now);
        }
        !is_settled || is_same != Some(true)
    }

    fn add_images(&mut self) -> io::Result<()> {
        let saver = &self.job.saver;
        let mut images = self
            .feed
            .wait_for(async { Ok(saver.list_images(None).await) })?;
        images.order_by_key(layout::image_path);
        for image in images {
            let path = layout::image_path(&image);
            let index = self.begin_part(image.part.clone(), path.clone())?;
            let path = PathBuf::from(path);
            let length = match self.length_of(&image, &path) {
                Ok(length) => length,
                Err(error) => {
                    self.feed.fail(index, &error);
                    continue;
                }
            };
            let mut node =
                layout::own_node(&path, NodeType::File, length, jiff::Timestamp::UNIX_EPOCH);
            let is_fetched = self.must_fetch(&path, &mut node, true);
            let origin = is_fetched.then(|| Origin::image(saver.clone(), image, length));
            let reader = origin.map(|origin| self.feed.reader(index, origin));
            self.send(path, node, reader)?;
        }
        Ok(())
    }

    /// rustic needs the length before the contents, and that of a container's archive is not known
    /// before its end. So an image that no parent has is read twice, which takes no disk space.
    fn length_of(&mut self, image: &Image, path: &Path) -> io::Result<u64> {
        let parents = self.parents.iter_mut();
        let mut lengths = parents.filter_map(|(_, it)| Some(it.node(path).ok()??.meta.size));
        // Versions before the feature level 6 have recorded zero.
        if let Some(length) = lengths.find(|length| *length > 0) {
            return Ok(length);
        }
        self.feed.wait_for(async {
            let fetched = self.job.saver.fetch_image(image).await;
            let mut chunks = fetched.map_err(io::Error::other)?;
            let mut length = 0;
            while let Some(chunk) = chunks.try_next().await? {
                length += chunk.len() as u64;
            }
            Ok(length)
        })
    }

    fn add_own_file(&mut self, name: &str, contents: Vec<u8>) -> io::Result<()> {
        let node = layout::own_node(
            Path::new(name),
            NodeType::File,
            contents.len() as u64,
            self.now,
        );
        self.send(name.into(), node, Some(Box::new(Cursor::new(contents))))
    }

    fn send(
        &mut self,
        path: PathBuf,
        node: Node,
        open: Option<Box<dyn Read + Send>>,
    ) -> io::Result<()> {
        self.send_page(vec![ReadSourceEntry { path, node, open }])
    }

    fn send_page(&mut self, items: Vec<Item>) -> io::Result<()> {
        if self.job.canceled.is_cancelled() {
            return Err(io::Error::other("the backup was canceled"));
        }
        self.store.backend.failure().map_or(Ok(()), Err)?;
        self.files += items.iter().filter(|it| !it.node.is_dir()).count() as u64;
        let sent = self.out.send(items);
        sent.map_err(|_| io::Error::other("the repository takes no more files"))
    }
}
