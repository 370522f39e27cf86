//! The extended attributes of files and directories, on a disk and in an archive.
//!
//! Only those in the namespace `user` belong to a volume. The others, such as SELinux labels,
//! belong to the machine.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;

use cap_std::fs::Dir;
use tar::Entry;

/// The values by their names.
pub type ExtendedAttributes = BTreeMap<String, Vec<u8>>;

const NAMESPACE: &str = "user.";
/// The most bytes in the attributes of one file. ext4 allows 4 KiB, and Linux 64 KiB for one value.
pub(super) const BYTES_MAX: usize = 1 << 20;
/// Begins the key of a PAX record. The name and the value are in hexadecimal, because the tar
/// library cannot read a record with a line break.
const RECORD: &str = "CORACLE.xattr.";

/// Returns the bytes of all names and values.
pub fn size_of(attributes: &ExtendedAttributes) -> usize {
    let sizes = attributes.iter();
    sizes.map(|(name, value)| name.len() + value.len()).sum()
}

/// Fails unless a volume's file may have these attributes.
pub(super) fn check(attributes: &ExtendedAttributes) -> io::Result<()> {
    if size_of(attributes) > BYTES_MAX {
        return Err(io::Error::other(format!(
            "its extended attributes have more than {BYTES_MAX} bytes; remove some"
        )));
    }
    if attributes.keys().any(|name| !name.starts_with(NAMESPACE)) {
        return Err(io::Error::other("it has an extended attribute of a system"));
    }
    Ok(())
}

/// Writes the header that gives the next entry its attributes.
pub(super) fn append(
    tar: &mut tar::Builder<&mut dyn io::Write>,
    attributes: &ExtendedAttributes,
) -> io::Result<()> {
    if attributes.is_empty() {
        return Ok(());
    }
    let records: Vec<(String, String)> = attributes
        .iter()
        .map(|(name, value)| (format!("{RECORD}{}", hex::encode(name)), hex::encode(value)))
        .collect();
    tar.append_pax_extensions(
        records
            .iter()
            .map(|(key, value)| (&**key, value.as_bytes())),
    )
}

/// Returns an entry's attributes. Any other PAX record is an error, because it could give the entry
/// a different size than its header states.
pub(super) fn of_entry(entry: &mut Entry<'_, impl Read>) -> io::Result<ExtendedAttributes> {
    let decode = |record: tar::PaxExtension<'_>| {
        let name = hex::decode(record.key().ok()?.strip_prefix(RECORD)?).ok()?;
        let value = hex::decode(record.value_bytes()).ok()?;
        Some((String::from_utf8(name).ok()?, value))
    };
    let records = entry.pax_extensions()?.into_iter().flatten();
    let attributes: Option<ExtendedAttributes> = records.map(|it| decode(it.ok()?)).collect();
    let attributes = attributes.ok_or_else(super::entries::unknown_kind)?;
    check(&attributes).map(|()| attributes)
}

/// Fails for a file that would lose its attributes in a replicated volume.
pub(super) fn check_has_none(path: &str, attributes: &ExtendedAttributes) -> io::Result<()> {
    if attributes.is_empty() {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{path} has extended attributes, which a replicated claim cannot keep; use a local claim, \
         or remove those that begin with `user.` from all files"
    )))
}

/// Reads the attributes of a regular file or a directory.
#[cfg(any(target_os = "linux", target_os = "macos"))]
pub(super) fn read(top: &Dir, path: &Path) -> io::Result<ExtendedAttributes> {
    use rustix::fs::{fgetxattr, flistxattr};
    use rustix::io::Errno;

    /// Linux's limit for one value, and for all names of a file.
    const BUFFER_BYTES: usize = 64 << 10;
    #[cfg(target_os = "linux")]
    const ABSENT: Errno = Errno::NODATA;
    #[cfg(target_os = "macos")]
    const ABSENT: Errno = Errno::NOATTR;

    let file = super::source::open_without_blocking(top, path)?;
    let mut attributes = ExtendedAttributes::new();
    // Most files have none, and need no buffers. No name fits into this one.
    if matches!(
        flistxattr(&file, &mut [0_u8; 1]),
        Ok(0) | Err(Errno::NOTSUP | Errno::NOSYS)
    ) {
        return Ok(attributes);
    }
    let mut names = vec![0; BUFFER_BYTES];
    let mut value = vec![0; BUFFER_BYTES];
    let length = flistxattr(&file, &mut names[..])?;
    let names = names[..length].split(|byte| *byte == 0);
    for name in names.filter(|name| name.starts_with(NAMESPACE.as_bytes())) {
        let name = str::from_utf8(name)
            .map_err(|_| io::Error::other("the name of an extended attribute is not UTF-8"))?;
        match fgetxattr(&file, name, &mut value[..]) {
            Ok(length) => drop(attributes.insert(name.to_owned(), value[..length].to_vec())),
            // A pod has removed it, which has changed the file's time.
            Err(ABSENT) => {}
            Err(error) => return Err(error.into()),
        }
        check(&attributes)?;
    }
    Ok(attributes)
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
#[expect(clippy::unnecessary_wraps, reason = "it fails on other systems")]
pub(super) fn read(_: &Dir, _: &Path) -> io::Result<ExtendedAttributes> {
    Ok(ExtendedAttributes::new())
}

/// Gives a regular file or a directory its attributes.
pub(super) fn write(top: &Dir, path: &Path, attributes: &ExtendedAttributes) -> io::Result<()> {
    if attributes.is_empty() {
        return Ok(());
    }
    set_all(top, path, attributes).map_err(|error| {
        let message = format!(
            "{} cannot get its extended attributes ({error}); use a node whose file system keeps them",
            path.display()
        );
        io::Error::new(error.kind(), message)
    })
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
fn set_all(top: &Dir, path: &Path, attributes: &ExtendedAttributes) -> io::Result<()> {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use rustix::fs::{XattrFlags, fsetxattr};

    let file = super::source::open_without_blocking(top, path)?.into_std();
    // Only root may set an attribute of a read-only file.
    let permissions = file.metadata()?.permissions();
    file.set_permissions(Permissions::from_mode(permissions.mode() | 0o200))?;
    for (name, value) in attributes {
        fsetxattr(&file, name, value, XattrFlags::empty())?;
    }
    file.set_permissions(permissions)
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn set_all(_: &Dir, _: &Path, _: &ExtendedAttributes) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
