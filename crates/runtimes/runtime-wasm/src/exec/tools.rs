//! The built-in programs of a Wasm container: `ls` and `cat`, plus `tar` and `test` for
//! `kubectl cp`.
//!
//! They see only the guest's volumes. Each volume is a capability, so no link can escape from it.

mod inspect;

use std::cell::Cell;
use std::io::{self, Read, Write};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use coracle_sandbox::usage::Position;

use crate::invocation::absolute;
use crate::volume::{Access, Creation, Location, Mounts, Opening};
use crate::wasi::filesystem::changes::Writer;

/// The exit code of a failed `tar`.
const TAR_FAILED: i32 = 2;
/// The maximum depth of directories in an archive.
const DEPTH_MAX: usize = 128;
/// The limit on the header bytes of one archive member. The reader keeps long names and extended
/// headers in memory.
const HEADERS_MAX: u64 = 64 << 10;

/// A built-in program, with its parsed arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Tool {
    /// `tar cf - PATH`: to standard output.
    Pack(Vec<String>),
    /// `tar xf - -C DIRECTORY`: from standard input.
    Unpack { directory: String },
    /// `test -d PATH`, or `-e` or `-f`.
    Test { kind: char, path: String },
    /// `ls PATH..`.
    List(inspect::Listing, Vec<String>),
    /// `cat FILE..`.
    Cat(Vec<String>),
}

/// The arguments of a built-in program are invalid or unsupported.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UsageError {
    #[error("ls: only -l, -a, -A and -1 are supported")]
    LsOption,
    #[error("test: only -d, -e and -f with one path are supported")]
    TestArguments,
    #[error("tar: the option {0} is not supported")]
    TarOption(String),
    #[error("tar: only the archive `-` is supported")]
    TarArchive,
    #[error("tar: -C requires a directory")]
    TarMissingDirectory,
    #[error("tar: there is nothing to archive")]
    TarMissingPaths,
    #[error("tar: extracting individual members is not supported; extract the whole archive")]
    TarMembers,
    #[error("tar: you must specify one of -c or -x")]
    TarMissingMode,
}

impl Tool {
    /// Parses a command. Returns `None` if it does not name a built-in program, and an error if
    /// its arguments are invalid.
    pub(crate) fn of(command: &[String]) -> Option<Result<Self, UsageError>> {
        let program = command.first()?.rsplit('/').next()?;
        match program {
            "tar" => Some(tar(&command[1..])),
            "ls" => Some(inspect::ls(&command[1..])),
            "cat" if command.len() > 1 => Some(Ok(Self::Cat(command[1..].to_vec()))),
            "test" => match &command[1..] {
                [flag, path] if matches!(flag.as_str(), "-d" | "-e" | "-f") => {
                    let kind = flag.chars().nth(1).unwrap_or('e');
                    Some(Ok(Self::Test {
                        kind,
                        path: path.clone(),
                    }))
                }
                _ => Some(Err(UsageError::TestArguments)),
            },
            _ => None,
        }
    }

    /// Runs the tool and returns its exit code. This blocks on the tool's input and output.
    pub(crate) fn run(
        &self,
        mounts: &Mounts,
        stdin: &mut dyn Read,
        stdout: &mut dyn Write,
        stderr: &mut dyn Write,
    ) -> i32 {
        let result = match self {
            Self::Pack(paths) => pack(mounts, paths, stdout),
            Self::Unpack { directory } => unpack(mounts, directory, stdin),
            Self::Test { kind, path } => return i32::from(!test(mounts, *kind, path)),
            Self::Cat(paths) => {
                return inspect::each("cat", paths, stderr, |path| {
                    inspect::cat(mounts, path, stdout)
                });
            }
            Self::List(listing, paths) => {
                return inspect::each("ls", paths, stderr, |path| {
                    listing.list(mounts, path, paths.len() > 1, stdout)
                });
            }
        };
        match result {
            Ok(()) => 0,
            Err(error) => {
                let _ = writeln!(stderr, "tar: {error}");
                TAR_FAILED
            }
        }
    }
}

/// Parses the subset of `tar`'s arguments that `kubectl cp` uses.
fn tar(arguments: &[String]) -> Result<Tool, UsageError> {
    let mut mode = None;
    let mut directory = ".".to_owned();
    let mut paths = Vec::new();
    let mut rest = arguments.iter();
    let mut first = true;
    while let Some(argument) = rest.next() {
        let letters = match argument.strip_prefix('-') {
            Some("") => None,
            Some(long) if long.starts_with('-') => {
                if !matches!(
                    argument.as_str(),
                    "--no-same-permissions" | "--no-same-owner"
                ) {
                    return Err(UsageError::TarOption(argument.clone()));
                }
                continue;
            }
            Some(letters) => Some(letters),
            // The first argument may omit the dash.
            None => first.then_some(argument.as_str()),
        };
        first = false;
        let Some(letters) = letters else {
            paths.push(argument.clone());
            continue;
        };
        for letter in letters.chars() {
            match letter {
                'c' | 'x' => mode = Some(letter),
                'm' | 'p' | 'o' | 'v' | 'h' => {}
                'f' => match rest.next().map(String::as_str) {
                    Some("-") => {}
                    _ => return Err(UsageError::TarArchive),
                },
                'C' => {
                    directory = rest
                        .next()
                        .cloned()
                        .ok_or(UsageError::TarMissingDirectory)?;
                }
                other => return Err(UsageError::TarOption(format!("-{other}"))),
            }
        }
    }
    match mode {
        Some('c') if !paths.is_empty() => Ok(Tool::Pack(paths)),
        Some('c') => Err(UsageError::TarMissingPaths),
        Some('x') if paths.is_empty() => Ok(Tool::Unpack { directory }),
        Some('x') => Err(UsageError::TarMembers),
        _ => Err(UsageError::TarMissingMode),
    }
}

/// Resolves a guest's path. A relative path starts in the first preopen.
fn locate(mounts: &Mounts, path: &str) -> io::Result<Location> {
    mounts.locate(&guest_path(mounts, path), Access::Follow)
}

/// Makes a path absolute, using the first preopen as the working directory.
fn guest_path(mounts: &Mounts, path: &str) -> PathBuf {
    let start = mounts
        .preopens
        .first()
        .filter(|_| !path.starts_with('/'))
        .map_or("", |first| first.guest.as_str());
    absolute(&format!("{start}/{path}")).into()
}

fn test(mounts: &Mounts, kind: char, path: &str) -> bool {
    locate(mounts, path)
        .and_then(|found| found.metadata())
        .is_ok_and(|found| match kind {
            'd' => found.is_dir(),
            'f' => found.is_file(),
            _ => true,
        })
}

fn pack(mounts: &Mounts, paths: &[String], stdout: &mut dyn Write) -> io::Result<()> {
    let open = Cell::new(true);
    let mut archive = tar::Builder::new(ClosableWriter {
        inner: stdout,
        open: &open,
    });
    let packed = paths.iter().try_for_each(|path| {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{path}: {error}"));
        // As tar does, names in the archive do not begin with a slash.
        let name = PathBuf::from(path.trim_start_matches('/'));
        let name = if name.as_os_str().is_empty() {
            PathBuf::from(".")
        } else {
            name
        };
        append(&mut archive, mounts, &guest_path(mounts, path), &name, 0).map_err(named)
    });
    // Dropping the builder writes the end-of-archive marker, which would make a failed archive look
    // complete. Discard that output after an error.
    open.set(packed.is_ok());
    packed.and_then(|()| archive.finish())
}

/// A writer that discards everything once it is closed.
struct ClosableWriter<'a> {
    inner: &'a mut dyn Write,
    open: &'a Cell<bool>,
}

impl Write for ClosableWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.open.get() {
            self.inner.write(bytes)
        } else {
            Ok(bytes.len())
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

fn append<W: Write>(
    archive: &mut tar::Builder<W>,
    mounts: &Mounts,
    guest: &Path,
    name: &Path,
    depth: usize,
) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other(format!("{} is too deep", name.display())));
    }
    let at = mounts.locate(guest, Access::NoFollow)?;
    let found = at.metadata()?;
    let mut header = tar::Header::new_gnu();
    header.set_mode(mode_of(&found));
    let modified = found.modified().ok().and_then(|time| {
        time.into_std()
            .duration_since(std::time::UNIX_EPOCH)
            .ok()
            .map(|since| since.as_secs())
    });
    header.set_mtime(modified.unwrap_or_default());
    if found.is_dir() {
        header.set_entry_type(tar::EntryType::Directory);
        header.set_size(0);
        archive.append_data(&mut header, name, io::empty())?;
        // Close the directory before recursing, so that a deep tree needs no more descriptors than
        // a flat one.
        let entries = inspect::names(&at)?;
        drop(at);
        for entry in entries {
            append(
                archive,
                mounts,
                &guest.join(&entry),
                &name.join(&entry),
                depth + 1,
            )?;
        }
    } else if found.is_symlink() {
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        archive.append_link(&mut header, name, at.dir.read_link_contents(&at.name)?)?;
    } else if found.is_file() {
        // The header records the size up front. If the file grows meanwhile it is truncated, and if
        // it shrinks that is an error.
        let file = at.open_file()?;
        let size = file.metadata()?.len();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(size);
        archive.append_data(
            &mut header,
            name,
            ExactReader {
                file: file.take(size),
                left: size,
            },
        )?;
    }
    Ok(())
}

/// A reader that fails if the file ends before the expected size.
struct ExactReader<R> {
    file: io::Take<R>,
    left: u64,
}

impl<R: Read> Read for ExactReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.left -= count as u64;
        if count == 0 && self.left > 0 && !buffer.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the file shrank while it was read",
            ));
        }
        Ok(count)
    }
}

#[cfg(unix)]
fn mode_of(found: &cap_std::fs::Metadata) -> u32 {
    use cap_std::fs::PermissionsExt as _;
    found.permissions().mode() & 0o7777
}

#[cfg(not(unix))]
fn mode_of(found: &cap_std::fs::Metadata) -> u32 {
    if found.is_dir() { 0o755 } else { 0o644 }
}

fn unpack(mounts: &Mounts, directory: &str, stdin: &mut dyn Read) -> io::Result<()> {
    let base = guest_path(mounts, directory);
    let found = locate(mounts, directory)?;
    if found.read_only {
        return Err(io::Error::new(
            io::ErrorKind::ReadOnlyFilesystem,
            format!("{directory}: read-only file system"),
        ));
    }
    if !found.metadata()?.is_dir() {
        return Err(io::Error::new(
            io::ErrorKind::NotADirectory,
            format!("{directory}: not a directory"),
        ));
    }
    // The read budget alternates between `HEADERS_MAX` for a member's headers and the member's own
    // size for its data.
    let left = Cell::new(HEADERS_MAX);
    let mut archive = tar::Archive::new(LimitedReader {
        input: stdin,
        left: &left,
    });
    for entry in archive.entries()? {
        let mut entry = entry?;
        left.set(entry.size());
        let name = entry.path()?.into_owned();
        let named =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", name.display()));
        // The archive is untrusted, so reject names that could escape the target directory.
        if name
            .components()
            .any(|part| matches!(part, Component::ParentDir | Component::Prefix(_)))
        {
            return Err(named(io::Error::other("the name escapes the directory")));
        }
        let name_inside = name.strip_prefix("/").unwrap_or(&name);
        let path = base.join(name_inside);
        if path.components().count() > DEPTH_MAX {
            return Err(named(io::Error::other("the name is too deep")));
        }
        place(mounts, &path, &mut entry).map_err(named)?;
        left.set(HEADERS_MAX);
    }
    Ok(())
}

/// A reader that fails after `left` bytes.
struct LimitedReader<'a> {
    input: &'a mut dyn Read,
    left: &'a Cell<u64>,
}

impl Read for LimitedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        let left = self.left.get().checked_sub(read as u64);
        self.left
            .set(left.ok_or_else(|| io::Error::other("the headers of a member are too long"))?);
        Ok(read)
    }
}

fn place<R: Read>(mounts: &Mounts, path: &Path, entry: &mut tar::Entry<'_, R>) -> io::Result<()> {
    if entry.header().entry_type() == tar::EntryType::Directory {
        return mounts.locate(path, Access::CreateDirectories).map(drop);
    }
    mounts.locate(path.parent().unwrap_or(path), Access::CreateDirectories)?;
    let at = mounts.locate(path, Access::NoFollow)?;
    if at.read_only {
        return Err(io::ErrorKind::ReadOnlyFilesystem.into());
    }
    if at.metadata().is_ok_and(|found| found.is_symlink()) {
        // Replacing a link is like moving it, and it may be part of a protected path.
        mounts.locate(path, Access::Move)?;
    }
    // Remove an existing entry rather than write to it, because it may be a link.
    let vacate = || {
        if at.metadata().is_ok_and(|found| !found.is_dir()) {
            at.remove_file()
        } else {
            Ok(())
        }
    };
    match entry.header().entry_type() {
        tar::EntryType::Regular | tar::EntryType::Continuous => {
            vacate()?;
            let new_file = Opening {
                creation: Creation::Always,
                truncates: false,
                reads: false,
            };
            let file = Arc::new(at.open_for_writing(new_file)?);
            let writer = Writer::new(&at, &file)?;
            io::copy(entry, &mut writer.clone().cursor(Position::At(0)))?;
            // The mask drops the setuid, setgid and sticky bits.
            #[cfg(unix)]
            writer.set_mode(entry.header().mode()? & 0o777)?;
            Ok(())
        }
        tar::EntryType::Symlink if cfg!(not(unix)) => {
            Err(io::Error::other("links are not supported on this system"))
        }
        tar::EntryType::Symlink => {
            let target = entry
                .link_name()?
                .ok_or_else(|| io::Error::other("the link has no target"))?;
            at.check_new_link()?;
            vacate()?;
            at.symlink(&target)
        }
        other => Err(io::Error::other(format!(
            "members of type {other:?} are not supported"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    fn volume(read_only: bool) -> (tempfile::TempDir, Mounts) {
        let dir = tempfile::tempdir().unwrap();
        let mut mounts = Mounts::default();
        mounts.preopens.push(crate::volume::Preopen {
            directory: dir.path().to_owned().into(),
            guest: "/data".into(),
            read_only,
        });
        (dir, mounts)
    }

    #[test]
    fn an_archive_that_exceeds_the_containers_limit_is_not_unpacked() {
        use coracle_runtime::{ContainerId, ContainerSpec};

        use crate::volume::{NodeFiles, PodDir};

        let dir = tempfile::tempdir().unwrap();
        let mut node = NodeFiles::default();
        node.usage = Some(Arc::default());
        let mut spec = ContainerSpec::new(
            ContainerId {
                pod: "uid".into(),
                container: "web".into(),
                instance: 0,
            },
            "web",
        );
        spec.storage.container = Some(64 << 10);
        let prepared = PodDir::from(dir.path().to_owned())
            .prepare(&spec, &node)
            .unwrap();
        let mut header = tar::Header::new_gnu();
        header.set_size(100 << 10);
        header.set_mode(0o644);
        let mut archive = tar::Builder::new(Vec::new());
        archive
            .append_data(&mut header, "large", io::repeat(1).take(100 << 10))
            .unwrap();
        let error = unpack(
            &prepared.mounts,
            "/tmp",
            &mut archive.into_inner().unwrap().as_slice(),
        )
        .unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with("large: no space left: the container"),
            "{error}"
        );
    }

    #[cfg(unix)]
    #[test]
    fn no_tool_leads_to_a_protected_path() {
        use coracle_runtime::{ContainerId, ContainerSpec, Mount, Propagation, VolumeSource};

        use crate::volume::{NodeFiles, PodDir};

        let dir = tempfile::tempdir().unwrap();
        let home = dir.path();
        let pod = PodDir::from(dir.path().join("data/pod"));
        let mut node = NodeFiles::default();
        pod.create().unwrap();
        std::fs::write(home.join("data/token"), "marker").unwrap();
        std::os::unix::fs::symlink("data", home.join("link")).unwrap();
        let path = home.to_str().unwrap().to_owned();
        let protected = vec![home.join("data")];
        node.note(
            "home",
            &VolumeSource::HostPath {
                path,
                expects: String::new(),
                protected,
                fs_group: None,
                size_limit: None,
            },
        );
        let volume = "home".to_owned();
        let path = "/host".to_owned();
        let mounts = vec![Mount {
            volume,
            path,
            sub_path: None,
            read_only: false,
            propagation: Propagation::None,
        }];
        let id = ContainerId {
            pod: "uid".into(),
            container: "web".to_owned(),
            instance: 0,
        };
        let prepared = pod
            .prepare(
                &ContainerSpec {
                    mounts,
                    ..ContainerSpec::new(id, "web")
                },
                &node,
            )
            .unwrap();
        for command in [
            "cat /host/link/token",
            "ls /host/data",
            "tar cf - /host",
            "tar xf - -C /host/data",
        ] {
            let (code, out, _) = run(&prepared.mounts, command, b"");
            assert_ne!(code, 0, "{command}");
            assert!(
                !String::from_utf8_lossy(&out).contains("marker"),
                "{command}"
            );
        }
    }

    fn run(mounts: &Mounts, text: &str, mut stdin: &[u8]) -> (i32, Vec<u8>, String) {
        let mut out = Vec::new();
        let mut err = Vec::new();
        let tool = Tool::of(&command(text)).unwrap().unwrap();
        let code = tool.run(mounts, &mut stdin, &mut out, &mut err);
        (code, out, String::from_utf8(err).unwrap())
    }

    #[test]
    fn the_commands_of_kubectl_cp_are_understood() {
        let of = |text: &str| Tool::of(&command(text));
        assert_eq!(
            of("tar cf - /data/a"),
            Some(Ok(Tool::Pack(vec!["/data/a".into()])))
        );
        let unpack = Some(Ok(Tool::Unpack {
            directory: "/data".into(),
        }));
        assert_eq!(of("tar -xmf - -C /data"), unpack);
        assert_eq!(
            of("tar --no-same-permissions --no-same-owner -xmf - -C /data"),
            unpack
        );
        assert_eq!(
            of("test -d /data"),
            Some(Ok(Tool::Test {
                kind: 'd',
                path: "/data".into()
            }))
        );
        assert_eq!(of("web --port 1"), None);
        assert!(of("tar czf - a").is_some_and(|tool| tool.unwrap_err().to_string().contains("-z")));
    }

    #[test]
    fn a_directory_round_trips_through_tar() {
        let (from, mounts) = volume(false);
        std::fs::create_dir(from.path().join("site")).unwrap();
        std::fs::write(from.path().join("site/index.html"), "hello").unwrap();
        let (code, archive, _) = run(&mounts, "tar cf - /data/site", b"");
        assert_eq!(code, 0);
        let (to, mounts) = volume(false);
        let (code, _, err) = run(&mounts, "tar -xmf - -C /data", &archive);
        assert_eq!((code, err.as_str()), (0, ""));
        assert_eq!(
            std::fs::read_to_string(to.path().join("data/site/index.html")).unwrap(),
            "hello"
        );
    }

    #[test]
    fn no_link_or_name_escapes_a_volume() {
        let (dir, mounts) = volume(false);
        std::os::unix::fs::symlink("/etc", dir.path().join("out")).unwrap();
        let (code, _, err) = run(&mounts, "tar cf - /data/out/passwd", b"");
        assert_eq!(code, TAR_FAILED, "{err}");
        let (code, ..) = run(&mounts, "test -e /data/out/passwd", b"");
        assert_eq!(code, 1);
        let (code, out, err) = run(&mounts, "tar cf - /etc/passwd", b"");
        assert_eq!((code, err.contains("not in a volume")), (TAR_FAILED, true));
        assert!(
            out.is_empty(),
            "an archive with an end would count as whole"
        );
        for name in ["../escaped", "out/escaped"] {
            let mut archive = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_size(1);
            header.set_mode(0o644);
            // Write the name directly, to bypass the `tar` crate's checks.
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_cksum();
            archive.append(&header, &b"x"[..]).unwrap();
            let (code, _, err) = run(
                &mounts,
                "tar -xmf - -C /data",
                &archive.into_inner().unwrap(),
            );
            assert_eq!(code, TAR_FAILED, "{name}: {err}");
        }
        assert!(!Path::new("/etc/escaped").exists());
    }

    #[test]
    fn a_name_of_too_many_levels_or_bytes_is_refused() {
        let (_dir, mounts) = volume(false);
        let deep = ["a"; DEPTH_MAX + 1].join("/");
        let long = "a".repeat(HEADERS_MAX as usize);
        for (name, reason) in [
            (deep, "too deep"),
            (long, "the headers of a member are too long"),
        ] {
            let mut archive = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_size(0);
            header.set_mode(0o644);
            archive.append_data(&mut header, name, io::empty()).unwrap();
            let (code, _, err) = run(
                &mounts,
                "tar -xmf - -C /data",
                &archive.into_inner().unwrap(),
            );
            assert_eq!((code, err.contains(reason)), (TAR_FAILED, true), "{reason}");
        }
    }

    #[test]
    fn ls_and_cat_show_the_files_of_the_working_directory_and_follow_no_link_out() {
        let (dir, mounts) = volume(false);
        for name in ["note", ".hidden"] {
            std::fs::write(dir.path().join(name), "hello").unwrap();
        }
        std::os::unix::fs::symlink("/etc", dir.path().join("out")).unwrap();
        let shown = |text| String::from_utf8(run(&mounts, text, b"").1).unwrap();
        assert_eq!(shown("ls"), "note\nout\n");
        assert_eq!(shown("ls -a /data"), ".hidden\nnote\nout\n");
        assert!(
            shown("ls -l note").starts_with("-rw-") && shown("ls -l note").ends_with(" 5 note\n")
        );
        assert_eq!(shown("cat note /data/.hidden"), "hellohello");
        for text in ["ls out", "cat out/passwd", "cat missing"] {
            let (code, out, _) = run(&mounts, text, b"");
            assert_eq!((code, out.len()), (1, 0), "{text}");
        }
    }

    #[test]
    fn a_read_only_volume_rejects_writes() {
        let (_dir, mounts) = volume(true);
        let (code, _, err) = run(&mounts, "tar -xmf - -C /data", b"");
        assert_eq!(
            (code, err.contains("read-only file system")),
            (TAR_FAILED, true)
        );
    }
}
