//! Archives preserve the holes of sparse files, and hostile archives are rejected.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use coracle_volume::{FileError, FileSystem as _, InodeId, MemoryVolume, Name, NewInode};

use super::*;

#[test]
fn an_archive_whose_top_is_a_link_to_another_directory_is_refused() {
    let other = tempfile::tempdir().unwrap();
    let node = tempfile::tempdir().unwrap();
    let mut honest = Vec::new();
    let mut tar = tar::Builder::new(Vec::new());
    pack(other.path(), &mut honest).unwrap();
    for entry in tar::Archive::new(honest.as_slice()).entries().unwrap() {
        let entry = entry.unwrap();
        let mut header = entry.header().clone();
        if header.entry_type().is_dir() {
            header.set_entry_type(EntryType::Symlink);
            tar.append_link(&mut header, FILES, other.path()).unwrap();
        } else {
            tar.append(&header, entry).unwrap();
        }
    }
    let staging = node.path().join("staging");
    assert!(unpack(honest.as_slice(), &staging).is_ok());
    assert!(unpack(tar.into_inner().unwrap().as_slice(), &staging).is_err());
}

/// Packs a directory and asserts that the archive is complete.
fn packed(directory: &Path) -> Vec<u8> {
    let mut archive = Vec::new();
    assert_eq!(pack(directory, &mut archive).unwrap().error, None);
    archive
}

fn unpack_error(archive: impl Read) -> String {
    let node = tempfile::tempdir().unwrap();
    let staging = node.path().join("staging");
    let error = unpack(archive, &staging).unwrap_err();
    assert!(!staging.exists());
    describe(&error)
}

#[test]
fn sparse_files_keep_their_holes_and_only_their_data_counts() {
    const LENGTH: u64 = 2 * BYTES_MAX + 5;
    // More ranges than the first header and its first extension hold, at offsets too large for
    // octal fields.
    let offsets: Vec<u64> = (0..40)
        .map(|number| number * (50 << 30) + 7)
        .chain([LENGTH - 4])
        .collect();
    let volume = tempfile::tempdir().unwrap();
    let name = "long".repeat(40);
    let file = File::create(volume.path().join(&name)).unwrap();
    for offset in &offsets {
        file.write_all_at(b"data", *offset).unwrap();
    }
    File::create(volume.path().join("only a hole"))
        .unwrap()
        .set_len(LENGTH)
        .unwrap();
    fs::write(volume.path().join("plain"), "text").unwrap();

    let archive = packed(volume.path());
    assert!(archive.len() < 4 << 20, "{} bytes", archive.len());
    summary(archive.as_slice()).unwrap();
    let node = tempfile::tempdir().unwrap();
    unpack(archive.as_slice(), node.path()).unwrap();

    let files = node.path().join(FILES);
    for name in [name.as_str(), "only a hole"] {
        let copy = fs::metadata(files.join(name)).unwrap();
        assert_eq!(copy.len(), LENGTH);
        assert!(copy.blocks() * 512 < 4 << 20, "{} blocks", copy.blocks());
    }
    let copy = File::open(files.join(name)).unwrap();
    for offset in offsets {
        let mut found = [1; 5];
        copy.read_exact_at(&mut found, offset - 1).unwrap();
        assert_eq!(&found, b"\0data");
    }
    assert_eq!(fs::read_to_string(files.join("plain")).unwrap(), "text");
}

#[test]
fn a_changed_byte_of_a_sparse_file_is_noticed() {
    let volume = tempfile::tempdir().unwrap();
    File::create(volume.path().join("sparse"))
        .unwrap()
        .write_all_at(b"monday", 1 << 20)
        .unwrap();
    let mut archive = packed(volume.path());
    let at = archive
        .windows(6)
        .position(|bytes| bytes == b"monday")
        .unwrap();
    archive[at] = b's';
    assert_eq!(
        unpack_error(archive.as_slice()),
        "the copy differs from the original"
    );
}

/// Backups store this checksum, so it must not change.
#[test]
fn the_checksum_of_a_volume_without_holes_stays_as_it_is() {
    let volume = tempfile::tempdir().unwrap();
    fs::write(volume.path().join("a"), "text").unwrap();
    let input = b"5\0\0\0\0\0\0\0\0\x000\0\0\0\0\0\0\0\x04a/\0text";
    let expected = hex::encode(ring::digest::digest(&ring::digest::SHA256, input));
    assert_eq!(
        summary(packed(volume.path()).as_slice()).unwrap().checksum,
        expected
    );
}

#[test]
fn headers_without_an_end_are_not_read_into_memory() {
    const LENGTH: u64 = 128 << 20;
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::GNULongName);
    header.set_size(LENGTH);
    header.set_cksum();
    let mut name = io::repeat(b'a').take(LENGTH);
    let error = unpack_error(header.as_bytes().as_slice().chain(&mut name));
    assert!(
        name.limit() > LENGTH / 2,
        "{} bytes are left: {error}",
        name.limit()
    );
}

#[test]
fn directories_keep_their_modes_whether_they_are_empty_or_forbid_writing() {
    use std::os::unix::fs::PermissionsExt as _;

    let modes = [
        ("a/empty", 0o750),
        ("a/z", 0o711),
        ("a", 0o555),
        ("b", 0o700),
    ];
    let volume = tempfile::tempdir().unwrap();
    for (directory, _) in modes {
        fs::create_dir_all(volume.path().join(directory)).unwrap();
    }
    fs::write(volume.path().join("a/file"), "text").unwrap();
    for (directory, mode) in modes {
        fs::set_permissions(
            volume.path().join(directory),
            fs::Permissions::from_mode(mode),
        )
        .unwrap();
    }
    let node = tempfile::tempdir().unwrap();
    unpack(packed(volume.path()).as_slice(), node.path()).unwrap();
    let files = node.path().join(FILES);
    for (directory, mode) in modes {
        assert_eq!(
            fs::metadata(files.join(directory)).unwrap().mode() & 0o777,
            mode,
            "{directory}"
        );
    }
    // Only root could remove the temporary directories otherwise.
    for top in [volume.path(), &files] {
        fs::set_permissions(top.join("a"), fs::Permissions::from_mode(0o700)).unwrap();
    }
}

#[test]
fn a_link_keeps_its_target_byte_for_byte() {
    let original = tempfile::tempdir().unwrap();
    let [fitting, long] = [50, 51].map(|count| "./".repeat(count));
    let targets = [
        "a//b",
        "a/./b",
        "https://example.test/",
        "f/.",
        &fitting,
        &long,
    ];
    for (number, target) in targets.iter().enumerate() {
        std::os::unix::fs::symlink(target, original.path().join(number.to_string())).unwrap();
    }
    let node = tempfile::tempdir().unwrap();
    unpack(packed(original.path()).as_slice(), node.path()).unwrap();
    for (number, target) in targets.iter().enumerate() {
        let link = node.path().join(FILES).join(number.to_string());
        assert_eq!(fs::read_link(link).unwrap().as_os_str(), *target);
    }
}

/// Returns a directory with every type of entry that an archive preserves.
fn directory_of_all_kinds() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let top = directory.path();
    let deep = top.join("long".repeat(40));
    fs::create_dir(&deep).unwrap();
    fs::write(deep.join("large"), "content".repeat(20_000)).unwrap();
    fs::write(top.join("empty"), "").unwrap();
    fs::hard_link(deep.join("large"), top.join("second name")).unwrap();
    std::os::unix::fs::symlink("/etc/passwd", top.join("outside")).unwrap();
    let sparse = File::create(top.join("sparse")).unwrap();
    sparse.write_all_at(b"end", 4 << 20).unwrap();
    directory
}

#[test]
fn files_keep_their_links_and_holes_on_the_way_through_a_replicated_volume() {
    let original = directory_of_all_kinds();
    // The hole would not fit.
    let volume = MemoryVolume::with_capacity(1 << 20);
    let archive = packed(original.path());
    import(archive.as_slice(), &volume).unwrap();
    // The second import replaces the files of the first.
    let imported = import(archive.as_slice(), &volume).unwrap();

    let successor = volume.fail_over();
    let mut exported = Vec::new();
    let summary = export(&successor, &mut exported).unwrap();
    assert_eq!(summary.checksum, imported.checksum);
    let node = tempfile::tempdir().unwrap();
    unpack(exported.as_slice(), node.path()).unwrap();
    for name in ["second name", "sparse", "empty"] {
        let before = fs::metadata(original.path().join(name)).unwrap();
        let after = fs::metadata(node.path().join(FILES).join(name)).unwrap();
        let facts = |it: &fs::Metadata| (it.len(), it.mode(), it.nlink(), it.mtime());
        assert_eq!(facts(&after), facts(&before), "{name}");
    }
}

#[test]
fn an_import_that_does_not_fit_or_differs_from_its_original_leaves_the_volume_empty() {
    let original = directory_of_all_kinds();
    let mut archive = packed(original.path());
    let small = MemoryVolume::with_capacity(64 << 10);
    let error = import(archive.as_slice(), &small).unwrap_err();
    let cause = "the claim, or the disk of one of its nodes, is full";
    assert!(error.to_string().ends_with(cause), "{error}");
    assert_eq!(small.list(InodeId::ROOT), Ok(Vec::new()));

    let data = archive.windows(7).position(|bytes| bytes == b"content");
    archive[data.unwrap()] ^= 1;
    let volume = MemoryVolume::with_capacity(1 << 20);
    let error = import(archive.as_slice(), &volume).unwrap_err();
    assert_eq!(error.to_string(), "the copy differs from the original");
    assert_eq!(volume.list(InodeId::ROOT), Ok(Vec::new()));
}

#[test]
fn an_import_fails_unless_a_majority_has_its_files() {
    let original = directory_of_all_kinds();
    let volume = MemoryVolume::with_capacity(1 << 20);
    volume.set_sync_error(Some(FileError::NoMajority));
    assert!(import(packed(original.path()).as_slice(), &volume).is_err());
}

#[test]
fn an_export_leaves_out_pipes_and_sockets_and_an_import_removes_them() {
    for inode in [NewInode::Pipe, NewInode::Socket] {
        let volume = MemoryVolume::with_capacity(1 << 20);
        let name = Name {
            directory: InodeId::ROOT,
            name: b"control",
        };
        let root = volume.attributes(InodeId::ROOT).unwrap();
        volume.create(name, inode, root.permissions).unwrap();
        let mut archive = Vec::new();
        export(&volume, &mut archive).unwrap();
        import(archive.as_slice(), &volume).unwrap();
        assert_eq!(volume.list(InodeId::ROOT), Ok(Vec::new()));
    }
}

#[cfg(target_os = "linux")]
#[test]
fn extended_attributes_survive_in_a_directory_and_are_refused_by_a_replicated_volume() {
    use std::os::unix::fs::PermissionsExt as _;

    let source = tempfile::tempdir().unwrap();
    let long = "n".repeat(200);
    fs::create_dir(source.path().join("album")).unwrap();
    fs::write(source.path().join(&long), "").unwrap();
    let sparse = File::create(source.path().join("album/photo")).unwrap();
    sparse.write_all_at(b"end", 1 << 20).unwrap();
    let names = [".", "album", "album/photo", &long];
    let expected = ExtendedAttributes::from([
        ("user.a=b".to_owned(), b"two\nlines\0\xff".to_vec()),
        ("user.empty".to_owned(), Vec::new()),
    ]);
    for path in names.map(|name| source.path().join(name)) {
        for (name, value) in &expected {
            rustix::fs::setxattr(&path, name, value, rustix::fs::XattrFlags::empty()).unwrap();
        }
    }
    let read_only = fs::Permissions::from_mode(0o444);
    sparse.set_permissions(read_only).unwrap();
    let archive = packed(source.path());

    let node = tempfile::tempdir().unwrap();
    let staging = node.path().join("staging");
    let summary = unpack(archive.as_slice(), &staging).unwrap();
    summary.check_can_replace().unwrap();
    let copy = Dir::open_ambient_dir(staging.join(FILES), cap_std::ambient_authority()).unwrap();
    for name in names {
        assert_eq!(copy.attributes(Path::new(name)).unwrap(), expected);
    }
    assert_eq!(copy.facts(Path::new("album/photo")).unwrap().mode, 0o444);

    let error = payload(archive.as_slice()).unwrap_err().to_string();
    assert!(error.contains("a replicated claim cannot keep"), "{error}");
}
