//! `ls` and `cat`, for inspecting a container's files.

use std::ffi::OsString;
use std::io::{self, Write};

use cap_std::fs::Metadata;

use super::{Tool, UsageError, guest_path, locate, mode_of};
use crate::volume::{Access, Location, Mounts};

/// The maximum number of entries in one directory, because `ls` and `tar` hold their names in
/// memory.
const NAMES_MAX: usize = 100_000;

/// The options of `ls`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    /// `-l`: mode and size.
    long: bool,
    /// `-a` or `-A`: names that start with a dot.
    all: bool,
}

/// Parses the arguments of `ls`.
pub(super) fn ls(arguments: &[String]) -> Result<Tool, UsageError> {
    let (options, mut paths): (Vec<_>, Vec<_>) = arguments
        .iter()
        .cloned()
        .partition(|word| word.starts_with('-'));
    let mut listing = Listing::default();
    for letter in options.iter().flat_map(|option| option.chars().skip(1)) {
        match letter {
            'l' => listing.long = true,
            'a' | 'A' => listing.all = true,
            '1' => {}
            _ => return Err(UsageError::LsOption),
        }
    }
    if paths.is_empty() {
        paths.push(".".to_owned());
    }
    Ok(Tool::List(listing, paths))
}

/// Visits each path, reports any failures, and returns the exit code.
pub(super) fn each(
    tool: &str,
    paths: &[String],
    stderr: &mut dyn Write,
    mut visit: impl FnMut(&str) -> io::Result<()>,
) -> i32 {
    let mut code = 0;
    for path in paths {
        if let Err(error) = visit(path) {
            let _ = writeln!(stderr, "{tool}: {path}: {error}");
            code = 1;
        }
    }
    code
}

pub(super) fn cat(mounts: &Mounts, path: &str, stdout: &mut dyn Write) -> io::Result<()> {
    io::copy(&mut locate(mounts, path)?.open_file()?, stdout).map(drop)
}

/// Returns the sorted names in a directory.
pub(super) fn names(directory: &Location) -> io::Result<Vec<OsString>> {
    let mut names = directory.names(NAMES_MAX + 1)?;
    if names.len() > NAMES_MAX {
        return Err(io::Error::other(format!(
            "the directory has more than {NAMES_MAX} entries"
        )));
    }
    names.sort();
    Ok(names)
}

impl Listing {
    /// Lists a file or a directory. A directory gets a heading if `headed` is true.
    pub(super) fn list(
        self,
        mounts: &Mounts,
        path: &str,
        headed: bool,
        stdout: &mut dyn Write,
    ) -> io::Result<()> {
        let at = locate(mounts, path)?;
        let found = at.metadata()?;
        if !found.is_dir() {
            return self.line(path, &found, stdout);
        }
        let names = names(&at)?;
        let directory = guest_path(mounts, path);
        if headed {
            writeln!(stdout, "{path}:")?;
        }
        for name in names
            .iter()
            .filter(|name| self.all || !name.as_encoded_bytes().starts_with(b"."))
        {
            // Skip files that the guest has since removed, or that the node hides.
            if let Ok(found) = mounts
                .locate(&directory.join(name), Access::NoFollow)
                .and_then(|at| at.metadata())
            {
                self.line(&name.to_string_lossy(), &found, stdout)?;
            }
        }
        Ok(())
    }

    fn line(self, name: &str, found: &Metadata, stdout: &mut dyn Write) -> io::Result<()> {
        if !self.long {
            return writeln!(stdout, "{name}");
        }
        let kind = match () {
            () if found.is_dir() => 'd',
            () if found.is_symlink() => 'l',
            () => '-',
        };
        let shown = |(index, letter)| {
            if mode_of(found) & (0o400_u32 >> index) == 0_u32 {
                '-'
            } else {
                letter
            }
        };
        let mode: String = "rwxrwxrwx".char_indices().map(shown).collect();
        writeln!(stdout, "{kind}{mode} {:>10} {name}", found.len())
    }
}
