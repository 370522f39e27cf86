//! A volume's files one by one, for a backup that fetches only those that have changed.

use std::io;
use std::path::{Component, Path, PathBuf};

use coracle_base::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tar::EntryType;

use super::attributes::{self, ExtendedAttributes};
use super::contents::{CHUNK_BYTES, data_ranges};
use super::replicated::os_string;
use super::source::{Facts, Source};
use super::{BYTES_MAX, Walk, check_bounds};

/// The most entries in one page of a listing. With the longest paths, their names still fit into
/// one request.
pub const PAGE_ENTRIES_MAX: usize = 1024;

/// A path that need not be UTF-8, in a form that every operating system reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WirePath(pub PathBuf);

impl Serialize for WirePath {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let bytes = self.0.as_os_str().as_encoded_bytes().iter();
        let is_separator = |byte: u8| std::path::is_separator(byte.into());
        let portable = bytes.map(|byte| if is_separator(*byte) { b'/' } else { *byte });
        serializer.serialize_bytes(&portable.collect::<Vec<u8>>())
    }
}

impl<'de> Deserialize<'de> for WirePath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = os_string(<&[u8]>::deserialize(deserializer)?);
        Ok(Self(name.map_err(serde::de::Error::custom)?.into()))
    }
}

/// A part of a listing.
#[derive(Debug, Serialize, Deserialize)]
pub struct Page {
    /// See [`Source::own_user`].
    pub own_user: u32,
    /// In the order of their paths. There are none at the end of the listing.
    pub entries: Vec<Listed>,
}

/// A file, a directory or a link.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Listed {
    /// It begins with `.`, which is the volume's own directory.
    pub path: WirePath,
    pub kind: Kind,
    pub modified: Timestamp,
    pub changed: Timestamp,
    /// The number of the inode.
    pub number: u64,
    pub mode: u32,
    pub user: u32,
    pub group: u32,
    /// They follow the page, so that a member of an earlier level can read it.
    #[serde(skip)]
    pub attributes: ExtendedAttributes,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    Directory,
    Symlink(WirePath),
    File {
        length: u64,
        /// Whether any later write gives the file another `changed`.
        is_settled: bool,
        has_holes: bool,
        has_other_names: bool,
    },
}

impl Walk {
    pub(crate) fn next_page(
        &mut self,
        top: &dyn Source,
        is_settled: &dyn Fn(&Path, &Facts) -> bool,
    ) -> io::Result<Page> {
        let mut page = Vec::new();
        let mut attribute_bytes = 0;
        loop {
            let mut add = |path: &Path, facts: &Facts| {
                let kind = match facts.kind {
                    None => return Ok(()),
                    Some(EntryType::Directory) => Kind::Directory,
                    Some(EntryType::Symlink) => Kind::Symlink(WirePath(top.link_target(path)?)),
                    Some(_) => Kind::File {
                        length: facts.length,
                        is_settled: is_settled(path, facts),
                        has_holes: facts.has_holes,
                        has_other_names: facts.inode.is_some(),
                    },
                };
                let attributes = match kind {
                    Kind::Symlink(_) => ExtendedAttributes::new(),
                    _ => top.attributes(path)?,
                };
                attribute_bytes += attributes::size_of(&attributes);
                page.push(Listed {
                    path: WirePath(path.to_owned()),
                    kind,
                    modified: facts.modified.into(),
                    changed: facts.changed.into(),
                    number: facts.number,
                    mode: facts.mode,
                    user: facts.user,
                    group: facts.group,
                    attributes,
                });
                Ok(())
            };
            if !self.step(top, &mut add)?
                || page.len() == PAGE_ENTRIES_MAX
                || attribute_bytes >= attributes::BYTES_MAX
            {
                return Ok(Page {
                    own_user: top.own_user(),
                    entries: page,
                });
            }
        }
    }
}

/// Checks a listing that a worker may have sent: its entries must form one tree, in order.
#[derive(Debug, Default)]
pub struct ListingCheck {
    last: Option<PathBuf>,
    /// The last entry if it is a directory, and otherwise the directory that has it.
    directory: PathBuf,
    count: usize,
    bytes: u64,
}

impl ListingCheck {
    /// Checks the next entry, and returns its path without the leading `.`.
    pub fn next(&mut self, entry: &Listed) -> io::Result<PathBuf> {
        let malformed = || io::Error::other("the node has sent a malformed listing");
        let below = entry.path.0.strip_prefix(".").map_err(|_| malformed())?;
        let is_name = |part| matches!(part, Component::Normal(_));
        let is_in_order = match (&self.last, below.parent()) {
            (None, None) => entry.kind == Kind::Directory,
            (Some(last), Some(parent)) => below > last && self.directory.starts_with(parent),
            _ => false,
        };
        if !is_in_order || !below.components().all(is_name) {
            return Err(malformed());
        }
        check_bounds(self.count, below)?;
        attributes::check(&entry.attributes)?;
        self.count += 1;
        if let Kind::File { length, .. } = entry.kind {
            self.bytes = self.bytes.saturating_add(length);
        }
        if self.bytes > BYTES_MAX {
            let message = format!("the volume has more than {BYTES_MAX} bytes with its holes");
            return Err(io::Error::other(message));
        }
        let path: PathBuf = below.components().collect();
        self.directory.clone_from(&path);
        if entry.kind != Kind::Directory {
            self.directory.pop();
        }
        self.last = Some(path.clone());
        Ok(path)
    }
}

/// A part of a file's contents.
pub(crate) enum Piece<'a> {
    Data(&'a [u8]),
    /// This many zeros.
    Hole(u64),
}

/// Passes the contents of a file to `take`, from its start to its listed length. `chunk` is the
/// buffer.
pub(crate) fn read_file(
    top: &dyn Source,
    path: &Path,
    chunk: &mut Vec<u8>,
    take: &mut dyn FnMut(Piece<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let length = top.facts(path)?.length;
    let file = top.data(path)?;
    let mut position = 0;
    for range in data_ranges(&*file, length)? {
        if range.start > position {
            take(Piece::Hole(range.start - position))?;
        }
        for start in range.clone().step_by(CHUNK_BYTES as usize) {
            let end = range.end.min(start + CHUNK_BYTES);
            chunk.clear();
            chunk.reserve((end - start) as usize);
            file.read_range(start..end, chunk)?;
            take(Piece::Data(chunk))?;
        }
        position = range.end;
    }
    if length > position {
        take(Piece::Hole(length - position))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_that_is_no_ordered_tree_is_refused() {
        let accepts = |paths: &str| {
            let mut check = ListingCheck::default();
            paths.split(' ').all(|path| {
                let kind = if path.ends_with('/') {
                    Kind::Directory
                } else {
                    Kind::Symlink(WirePath("x".into()))
                };
                let entry = Listed {
                    path: WirePath(path.into()),
                    kind,
                    modified: Timestamp::EPOCH,
                    changed: Timestamp::EPOCH,
                    number: 0,
                    mode: 0,
                    user: 0,
                    group: 0,
                    attributes: ExtendedAttributes::new(),
                };
                check.next(&entry).is_ok()
            })
        };
        assert!(accepts("./ ./a/ ./a/z ./a.txt ./b/"));
        for paths in [
            "./a",
            "./ ./b ./a",
            "./ ./a ./a",
            "./ ./a ./a/b",
            "./ ./../",
            "./ /etc",
        ] {
            assert!(!accepts(paths), "{paths}");
        }
    }
}
