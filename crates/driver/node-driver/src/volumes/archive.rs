//! A volume's files as one stream: a tar archive with the directory `files`, followed by the file
//! `summary`.

pub mod attributes;
mod contents;
mod entries;
mod foreign;
pub mod listing;
mod replicated;
pub(crate) mod snapshot;
mod source;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::io::{self, Read, Write};
use std::path::{Component, Path, PathBuf};

use cap_std::fs::Dir;
use coracle_base::OrderBy as _;
use coracle_disk::directories::{create_private_dir, remove_dir};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
pub use tar::EntryType;
use tar::Header;

use self::attributes::ExtendedAttributes;
use self::contents::{Checksum, Contents};
use self::entries::Reader;
pub use self::foreign::{Repacked, repack};
pub(crate) use self::replicated::{Files as ReplicatedFiles, export, import};
pub use self::source::{Data, Facts, Inode, Names, Source};

/// The top-level names in an archive.
pub(crate) const FILES: &str = "files";
const SUMMARY: &str = "summary";

/// The files that a database opens in its claim. The second exists during an import.
const DATABASE_FILES: [&str; 2] = ["files/database.sqlite", "files/replacement.sqlite"];
const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";

/// The maximum size of an archive, in bytes. Holes in sparse files do not count.
pub const BYTES_MAX: u64 = 1 << 40;
/// The maximum number of files, directories and links in a volume.
const ENTRIES_MAX: usize = 4_000_000;
/// The maximum length of a path in a volume. Together with the data directory's path, it must stay
/// below the OS limit.
const PATH_BYTES_MAX: usize = 3_000;
/// The maximum size of a summary, in bytes.
const SUMMARY_BYTES_MAX: u64 = 64 << 10;

/// The last entry of an archive.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Summary {
    /// The SHA-256 digest of all paths, contents, links and extended attributes.
    checksum: String,
    /// Whether the directory changed while it was being read, in which case the archive may be
    /// inconsistent.
    has_changed: bool,
    /// Up to two of the files' owners, other than the member's own user.
    owners: BTreeSet<u32>,
    /// A file whose extended attributes the archive leaves out, as those before the feature level 6
    /// do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    with_attributes: Option<String>,
    /// Why the archive is incomplete. A stream between members has no other way to carry the
    /// reason.
    pub(crate) error: Option<String>,
    /// Whether that reason is a damaged file. Only the writer of the archive knows.
    #[serde(skip)]
    pub(crate) is_damaged: bool,
}

impl Summary {
    /// Fails unless the archive can replace the directory that it was made from.
    pub(crate) fn check_can_replace(&self) -> io::Result<()> {
        if let Some(file) = &self.with_attributes {
            return Err(io::Error::other(format!(
                "{file} has extended attributes, which the copy would lose; \
                 upgrade the node that has the files"
            )));
        }
        self.check_is_unchanged()
    }

    pub(crate) fn check_is_unchanged(&self) -> io::Result<()> {
        if self.has_changed {
            return Err(io::Error::other("the files changed during the copy"));
        }
        Ok(())
    }
}

/// Formats an error with its cause, which the tar library omits.
pub fn describe(error: &io::Error) -> String {
    error
        .source()
        .map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

/// Formats an error that occurred while a volume's files were being read.
pub(crate) fn explain(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::PermissionDenied {
        format!("{error}; only root reads the files of a container's other users")
    } else {
        error.to_string()
    }
}

/// Writes an archive of a directory. It preserves modes, owners, file times, links, holes and
/// extended attributes, and skips sockets, pipes and devices.
///
/// # Errors
///
/// Fails only if `out` does. Any other failure is recorded in the summary.
pub(crate) fn pack(directory: &Path, out: &mut dyn Write) -> io::Result<Summary> {
    match Dir::open_ambient_dir(directory, cap_std::ambient_authority()) {
        Ok(top) => pack_with(Ok(&top), out, Checksum::new()),
        Err(error) => pack_with(Err(error), out, Checksum::new()),
    }
}

/// Writes an archive of any tree of files.
///
/// # Errors
///
/// Fails if `out` does, or if a file cannot be read.
pub fn pack_tree(top: &dyn Source, out: &mut dyn Write) -> io::Result<()> {
    let summary = pack_with(Ok(top), out, Checksum::new())?;
    summary.error.map_or(Ok(()), |it| Err(io::Error::other(it)))
}

/// Writes an archive of `top`, or one that says why there is nothing to read.
fn pack_with(
    top: io::Result<&dyn Source>,
    out: &mut dyn Write,
    checksum: Checksum,
) -> io::Result<Summary> {
    let mut packer = Packer::new(out, checksum);
    if let Err(error) = top.and_then(|top| add_files(top, &mut packer)) {
        packer.summary.is_damaged = error.kind() == io::ErrorKind::InvalidData;
        packer.summary.error = Some(explain(&error));
    }
    packer.finish()
}

/// An archive that is being written.
struct Packer<'a> {
    tar: tar::Builder<&'a mut dyn Write>,
    checksum: Checksum,
    summary: Summary,
    bytes: u64,
}

impl<'a> Packer<'a> {
    fn new(out: &'a mut dyn Write, checksum: Checksum) -> Self {
        Self {
            tar: tar::Builder::new(out),
            checksum,
            summary: Summary::default(),
            bytes: 0,
        }
    }

    fn add_owner(&mut self, user: u32) {
        if self.summary.owners.len() < 2 {
            self.summary.owners.insert(user);
        }
    }

    /// Adds a link with its `target`, a `file` of the size in `header`, or a directory.
    fn add(
        &mut self,
        path: &Path,
        mut header: Header,
        target: Option<PathBuf>,
        file: Option<Box<dyn Data + '_>>,
        attributes: &ExtendedAttributes,
    ) -> io::Result<()> {
        let length = header.entry_size()?;
        self.checksum.add(&[header.entry_type().as_byte()]);
        self.checksum.add(&length.to_be_bytes());
        for path in [Some(path), target.as_deref()].into_iter().flatten() {
            self.checksum.add(&path_bytes(path));
        }
        if !attributes.is_empty() {
            self.checksum.add(&coracle_base::wire::encode(attributes));
        }
        let contents = file
            .map(|file| Contents::new(file, length, &mut header, &mut self.checksum))
            .transpose()?;
        // The headers of an entry take less than this, apart from the ranges of a sparse file.
        self.bytes = self
            .bytes
            .saturating_add(header.entry_size()?)
            .saturating_add((16 << 10) + 2 * attributes::size_of(attributes) as u64);
        if self.bytes > BYTES_MAX {
            return Err(io::Error::other(format!(
                "the volume has more than {BYTES_MAX} bytes"
            )));
        }
        attributes::append(&mut self.tar, attributes)?;
        let name = Path::new(FILES).join(path);
        match (target, contents) {
            #[cfg(unix)]
            (Some(target), _) if header.entry_type().is_symlink() => {
                set_literal_target(
                    &mut self.tar,
                    &mut header,
                    target.as_os_str().as_encoded_bytes(),
                )?;
                self.tar.append_data(&mut header, name, io::empty())
            }
            (Some(target), _) => self.tar.append_link(&mut header, name, target),
            (_, Some(contents)) => self.tar.append_data(&mut header, name, contents),
            _ => self.tar.append_data(&mut header, name, io::empty()),
        }
    }

    fn finish(mut self) -> io::Result<Summary> {
        if self.summary.error.is_none() {
            self.summary.checksum = self.checksum.finish();
        }
        let text = serde_json::to_vec(&self.summary)?;
        let mut header = Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        self.tar
            .append_data(&mut header, SUMMARY, text.as_slice())?;
        self.tar.finish()?;
        Ok(self.summary)
    }
}

/// The tar library would normalize a target such as `a//b`, which need not even be a path.
#[cfg(unix)]
fn set_literal_target(
    tar: &mut tar::Builder<&mut dyn Write>,
    header: &mut Header,
    target: &[u8],
) -> io::Result<()> {
    if target.len() <= header.as_old().linkname.len() {
        return header.set_link_name_literal(target);
    }
    let target = [target, b"\0"].concat();
    let mut long = Header::new_gnu();
    long.set_entry_type(EntryType::GNULongLink);
    long.set_size(target.len() as u64);
    tar.append_data(&mut long, "@LongLink", target.as_slice())
}

fn add_files(top: &dyn Source, packer: &mut Packer<'_>) -> io::Result<()> {
    let mut first_names = BTreeMap::<_, PathBuf>::new();
    let before = walk(top, |path, found| {
        let mut header = Header::new_gnu();
        header.set_mode(found.mode);
        header.set_uid(found.user.into());
        header.set_gid(found.group.into());
        header.set_mtime(
            found
                .modified
                .duration_since(std::time::UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs(),
        );
        // A later name for the same inode is stored as a hard link to the first.
        let first = found
            .inode
            .filter(|_| found.kind == Some(EntryType::Regular))
            .map(|inode| first_names.entry(inode));
        let (kind, target) = match (&first, found.kind) {
            (Some(Entry::Occupied(first)), _) => (EntryType::Link, Some(first.get().clone())),
            (_, Some(EntryType::Symlink)) => (EntryType::Symlink, Some(top.link_target(path)?)),
            (_, Some(kind)) => (kind, None),
            (_, None) => return Ok(()),
        };
        let file = (kind == EntryType::Regular)
            .then(|| top.data(path))
            .transpose()?;
        if found.user != top.own_user() {
            packer.add_owner(found.user);
        }
        let attributes = match target {
            Some(_) => ExtendedAttributes::new(),
            None => top.attributes(path)?,
        };
        header.set_entry_type(kind);
        header.set_size(if file.is_some() { found.length } else { 0 });
        packer.add(path, header, target, file, &attributes)?;
        if let Some(Entry::Vacant(first)) = first {
            first.insert(Path::new(FILES).join(path));
        }
        Ok(())
    })?;
    // Walk the tree a second time to detect changes that a pod made during the copy.
    packer.summary.has_changed = walk(top, |_, _| Ok(()))? != before;
    Ok(())
}

/// Visits a directory and everything below it in name order. Returns a digest of the names and
/// the metadata.
fn walk(
    top: &dyn Source,
    mut visit: impl FnMut(&Path, &Facts) -> io::Result<()>,
) -> io::Result<Vec<u8>> {
    let mut stamps = Context::new(&SHA256);
    Walk::all(top, &mut |path, found| {
        stamps.update(&path_bytes(path));
        stamps.update(&found.stamp());
        visit(path, found)
    })?;
    Ok(stamps.finish().as_ref().to_vec())
}

/// The progress of a walk through a tree.
#[derive(Debug)]
pub(crate) struct Walk {
    /// The last one is next.
    waiting: Vec<PathBuf>,
    count: usize,
}

impl Default for Walk {
    fn default() -> Self {
        Self {
            waiting: vec![PathBuf::from(".")],
            count: 0,
        }
    }
}

impl Walk {
    fn all(
        top: &dyn Source,
        visit: &mut dyn FnMut(&Path, &Facts) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut walk = Self::default();
        while walk.step(top, visit)? {}
        Ok(())
    }

    /// Visits the next entry. Returns `false` if there is none.
    fn step(
        &mut self,
        top: &dyn Source,
        visit: &mut dyn FnMut(&Path, &Facts) -> io::Result<()>,
    ) -> io::Result<bool> {
        let Some(path) = self.waiting.pop() else {
            return Ok(false);
        };
        let mut step = || -> io::Result<()> {
            let found = top.facts(&path)?;
            visit(&path, &found)?;
            if found.kind != Some(EntryType::Directory) {
                return Ok(());
            }
            let mut paths = Vec::new();
            for name in top.names(&path)? {
                let below = path.join(name?);
                self.count += 1;
                check_bounds(self.count, &below)?;
                paths.push(below);
            }
            // Siblings differ only in their names, so their bytes have the order of their paths.
            paths.order_by(|a, b| b.as_os_str().cmp(a.as_os_str()));
            self.waiting.append(&mut paths);
            Ok(())
        };
        match step() {
            // A pod removed the entry. That changed its directory's modification time, so a second
            // walk notices.
            Err(error) if error.kind() == io::ErrorKind::NotFound && path != Path::new(".") => {}
            Err(error) => {
                let message = format!("{}: {error}", path.display());
                return Err(io::Error::new(error.kind(), message));
            }
            Ok(()) => {}
        }
        Ok(true)
    }
}

/// Fails if a volume cannot have this many entries, or one with this path.
fn check_bounds(count: usize, path: &Path) -> io::Result<()> {
    if count > ENTRIES_MAX || path.as_os_str().len() > PATH_BYTES_MAX {
        return Err(io::Error::other(format!(
            "a volume may have at most {ENTRIES_MAX} entries, with paths of {PATH_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

/// Encodes a path for a digest. It works on components, because an archive does not preserve `.` or
/// a double `/`.
fn path_bytes(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    for part in path.components().filter(|part| *part != Component::CurDir) {
        bytes.extend_from_slice(part.as_os_str().as_encoded_bytes());
        bytes.push(b'/');
    }
    bytes.push(0);
    bytes
}

/// Unpacks an archive into the new directory `staging`, then rereads the files and verifies them
/// against the summary. They end up in [`FILES`] under `staging`. A failure leaves nothing behind.
pub(crate) fn unpack(archive: impl Read, staging: &Path) -> io::Result<Summary> {
    remove_dir(staging)?;
    create_private_dir(staging)?;
    let verified = Reader::new(archive)
        .unpack(staging)
        .and_then(|has_sparse_files| {
            // The sender may be a worker, and a symlink here would turn another directory on this
            // machine into the volume.
            let found = |name| staging.join(name).symlink_metadata().ok();
            found(SUMMARY)
                .filter(std::fs::Metadata::is_file)
                .ok_or_else(incomplete)?;
            let summary = read_summary(std::fs::File::open(staging.join(SUMMARY))?)?;
            found(FILES)
                .filter(std::fs::Metadata::is_dir)
                .ok_or_else(incomplete)?;
            if let Some(owner) = summary
                .owners
                .iter()
                .find(|owner| ![0, **owner].contains(&own_user()))
            {
                return Err(io::Error::other(format!(
                    "some files belong to user {owner}, and only root can give them that owner"
                )));
            }
            let top = Dir::open_ambient_dir(staging.join(FILES), cap_std::ambient_authority())?;
            verify(&top, summary, has_sparse_files)
        });
    verified.inspect_err(|_| drop(remove_dir(staging)))
}

/// Rereads unpacked files, and returns the archive's summary if they match it.
fn verify(copy: &dyn Source, summary: Summary, has_sparse_files: bool) -> io::Result<Summary> {
    let checksum = Checksum::for_copy(has_sparse_files);
    let found = pack_with(Ok(copy), &mut io::sink(), checksum)?;
    match found.error {
        Some(error) => Err(io::Error::other(error)),
        None if found.checksum == summary.checksum => Ok(summary),
        None => Err(io::Error::other("the copy differs from the original")),
    }
}

/// Reads the summary of an archive, and fails if the archive is incomplete.
pub(crate) fn summary(archive: impl Read) -> io::Result<Summary> {
    Ok(scan(archive, |_, _, _| Ok(()))?.0)
}

/// Returns the least space that an archive's files take, and fails if the archive is incomplete.
pub fn measure(archive: &mut dyn Read) -> io::Result<u64> {
    Ok(scan(archive, |_, _, _| Ok(()))?.1)
}

/// Like [`measure`], but passes the path of each regular file in the volume to `visit`.
pub fn visit_files(archive: &mut dyn Read, visit: &mut dyn FnMut(&Path)) -> io::Result<()> {
    let scanned = scan(archive, |path, _, contents| {
        if let (Ok(path), Some(_)) = (path.strip_prefix(FILES), contents) {
            visit(path);
        }
        Ok(())
    });
    scanned.map(drop)
}

/// What a database would find in an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Payload {
    Nothing,
    Database,
    OtherFiles,
}

/// Like [`measure`], but fails unless a replicated volume can keep the files, and also looks for a
/// database.
pub(crate) fn payload(archive: impl Read) -> io::Result<(Payload, u64)> {
    let mut payload = Payload::Nothing;
    let (_, bytes) = scan(archive, |path, attributes, contents| {
        attributes::check_has_none(&path.to_string_lossy(), attributes)?;
        if payload == Payload::Nothing && path != Path::new(FILES) {
            payload = Payload::OtherFiles;
        }
        if let Some(contents) = contents
            && DATABASE_FILES.map(Path::new).contains(&path)
        {
            let mut start = Vec::new();
            contents
                .take(SQLITE_MAGIC.len() as u64)
                .read_to_end(&mut start)?;
            // A database has no header before its first write.
            if start.is_empty() || start == SQLITE_MAGIC {
                payload = Payload::Database;
            }
        }
        Ok(())
    })?;
    Ok((payload, bytes))
}

/// Visits each entry before the summary, with its contents if it is a regular file. Returns
/// the summary, and the bytes of the files without holes.
fn scan(
    archive: impl Read,
    mut visit: impl FnMut(&Path, &ExtendedAttributes, Option<&mut dyn Read>) -> io::Result<()>,
) -> io::Result<(Summary, u64)> {
    let mut reader = Reader::new(archive);
    let mut bytes: u64 = 0;
    for entry in reader.entries()? {
        let mut entry = entry?;
        let kind = entry.header().entry_type();
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        if kind.is_file() && path == SUMMARY {
            return Ok((read_summary(entry)?, bytes));
        }
        if kind.is_file() {
            bytes = bytes.saturating_add(entry.size());
        }
        let is_regular = kind.is_file() || kind.is_gnu_sparse();
        let attributes = attributes::of_entry(&mut entry)?;
        let contents: &mut dyn Read = &mut entry;
        visit(
            Path::new(&path),
            &attributes,
            is_regular.then_some(contents),
        )?;
    }
    Err(incomplete())
}

fn read_summary(text: impl Read) -> io::Result<Summary> {
    let mut summary: Summary = serde_json::from_reader(text.take(SUMMARY_BYTES_MAX))?;
    summary.error.take().map_or(Ok(summary), |error| {
        Err(io::Error::other(format!(
            "the files cannot be read: {error}"
        )))
    })
}

fn incomplete() -> io::Error {
    io::Error::other("the archive of the files is incomplete")
}

#[cfg(unix)]
fn own_user() -> u32 {
    rustix::process::geteuid().as_raw()
}

#[cfg(not(unix))]
fn own_user() -> u32 {
    0
}

#[cfg(all(test, unix))]
mod tests;
