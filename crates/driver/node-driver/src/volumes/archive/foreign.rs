//! Turns another program's tar stream into an archive, without unpacking it. Unpacking would need
//! space for the files, and root to keep their owners.

use std::cell::RefCell;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::PathBuf;

use tar::{EntryType, Header};

use super::attributes::ExtendedAttributes;
use super::contents::Checksum;
use super::source::Data;
use super::{FILES, Packer, check_bounds, incomplete};

/// What [`repack`] has read.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Repacked {
    /// The number of files, directories and links, including the top directory.
    pub entries: usize,
    /// The total length of the files.
    pub bytes: u64,
    checksum: String,
}

/// A file without holes that is read once, from start to end.
struct Sequential<R>(RefCell<R>);

impl<R: Read> Data for Sequential<R> {
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        Ok(Some(offset..u64::MAX))
    }

    fn read_range(&self, range: Range<u64>, into: &mut Vec<u8>) -> io::Result<()> {
        into.resize((range.end - range.start) as usize, 0);
        self.0.borrow_mut().read_exact(into)
    }
}

/// Writes an archive from which a claim can be restored. `input` is a tar stream of a directory
/// called `files`, as `docker cp` writes it. Pipes and devices are skipped.
///
/// # Errors
///
/// Fails if either stream does, or if the entries are not sorted by path, as the checksum needs.
pub fn repack(input: &mut dyn Read, out: &mut dyn Write) -> io::Result<Repacked> {
    let mut packer = Packer::new(out, Checksum::new());
    let mut repacked = Repacked::default();
    let mut previous: Option<PathBuf> = None;
    for entry in tar::Archive::new(input).entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let refusal = |reason: &str| io::Error::other(format!("{} {reason}", name.display()));
        // The library would fall back to a shortened name.
        let mut extensions = entry.pax_extensions()?.into_iter().flatten();
        if extensions.any(|extension| extension.is_err()) {
            return Err(refusal("has a line break in its name or its attributes"));
        }
        let Ok(path) = name.strip_prefix(FILES) else {
            return Err(refusal("is outside the directory"));
        };
        if previous.is_some_and(|previous| previous >= name) {
            return Err(refusal("is out of order"));
        }
        previous = Some(name.clone());
        let original = entry.header();
        let kind = original.entry_type();
        match kind {
            EntryType::Regular | EntryType::Directory | EntryType::Symlink | EntryType::Link => {}
            EntryType::Fifo | EntryType::Char | EntryType::Block => continue,
            _ => return Err(refusal("is of an unknown kind")),
        }
        check_bounds(repacked.entries, path)?;
        let user = u32::try_from(original.uid()?).map_err(io::Error::other)?;
        if user != 0 {
            packer.add_owner(user);
        }
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(entry.size());
        header.set_mode(original.mode()? & 0o7777);
        header.set_uid(user.into());
        header.set_gid(original.gid()?);
        header.set_mtime(original.mtime()?);
        repacked.entries += 1;
        repacked.bytes = repacked.bytes.saturating_add(entry.size());
        let target = entry.link_name()?.map(PathBuf::from);
        let data: Box<dyn Data + '_> = Box::new(Sequential(RefCell::new(entry)));
        let data = kind.is_file().then_some(data);
        packer.add(path, header, target, data, &ExtendedAttributes::new())?;
    }
    if repacked.entries == 0 {
        return Err(incomplete());
    }
    repacked.checksum = packer.finish()?.checksum;
    Ok(repacked)
}
