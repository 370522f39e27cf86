//! What can be read from the directory of a damaged copy.

use std::fs;
use std::path::{Path, PathBuf};

use coracle_disk::volume::Salvage;
use coracle_volume::copy::Limits;
use coracle_volume::{Mount, WRITE_BYTES_MAX};

use super::support::{A, Cluster, append, create, pattern, read};

/// No multiple of a page, so that only a checkpoint moves the end to the file of blocks.
const LENGTH: usize = 800_000;
/// The offset of the first record of entries in a log.
const FIRST_RECORD: usize = 1024;

/// Returns the directory of a stopped copy whose file has been moved into a checkpoint.
fn stopped_copy(cluster: &mut Cluster) -> PathBuf {
    let volume = cluster.mount_on(A);
    append(&*volume, create(&*volume), &pattern(LENGTH));
    drop(volume);
    let copy = cluster.copy_directories(A).remove(0);
    cluster.until("the data has left the log", |_| {
        let stored = fs::metadata(copy.join("blocks")).unwrap().len() as usize;
        let log = fs::read(copy.join("raft.log")).unwrap();
        (stored >= LENGTH && log[FIRST_RECORD..].starts_with(&[0; 8])).then_some(())
    });
    let refused = Salvage::open(&copy).unwrap_err().to_string();
    assert!(refused.contains("is in use"), "{refused}");
    cluster.stop(A);
    copy
}

fn checkpoints(copy: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(copy.join("snapshots")).unwrap();
    entries.map(|entry| entry.unwrap().path())
}

fn flip(path: &Path, offset: usize, bits: u8) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= bits;
    fs::write(path, bytes).unwrap();
}

#[track_caller]
fn check_nothing_is_lost(copy: &Path) {
    let files = Mount::new(Salvage::open(copy).unwrap());
    assert!(read(&files) == pattern(LENGTH));
    let losses = files.backend().losses();
    assert!(!losses.lacks_end_of_log);
    assert_eq!(losses.damaged_files, []);
}

#[test]
fn a_checkpoint_leaves_a_large_write_where_the_log_has_put_it() {
    let mut cluster = Cluster::start();
    let blocks = fs::read(stopped_copy(&mut cluster).join("blocks")).unwrap();
    let first_page = pattern(4096);
    let places = blocks.chunks(4096).filter(|page| *page == first_page);
    assert_eq!(places.count(), 1);
}

#[test]
fn a_flipped_bit_in_every_file_of_a_copy_loses_nothing() {
    let mut cluster = Cluster::start();
    let copy = stopped_copy(&mut cluster);
    flip(&copy.join("raft.log"), 560, 1);
    flip(&copy.join("index"), 100, 2);
    flip(&copy.join("blocks"), 20_000, 4);
    checkpoints(&copy).for_each(|path| flip(&path, 60, 8));
    check_nothing_is_lost(&copy);
}

#[test]
fn blocks_are_found_without_their_index() {
    let mut cluster = Cluster::start();
    let copy = stopped_copy(&mut cluster);
    fs::remove_file(copy.join("index")).unwrap();
    check_nothing_is_lost(&copy);
}

#[test]
fn a_large_write_is_read_from_the_log_unless_one_of_its_pages_has_more_than_a_flipped_bit() {
    let mut cluster = Cluster::with_limits(Limits::default());
    let volume = cluster.mount_on(A);
    append(&*volume, create(&*volume), &pattern(LENGTH));
    let copy = cluster.copy_directories(A).remove(0);
    cluster.stop(A);
    flip(&copy.join("blocks"), WRITE_BYTES_MAX + 10, 1);
    check_nothing_is_lost(&copy);

    flip(&copy.join("blocks"), WRITE_BYTES_MAX + 20, 0xff);
    let files = Mount::new(Salvage::open(&copy).unwrap());
    assert!(read(&files) == pattern(WRITE_BYTES_MAX));
    assert!(files.backend().losses().lacks_end_of_log);
}

#[test]
fn larger_damage_to_a_block_the_log_or_the_checkpoint_is_reported() {
    let mut cluster = Cluster::start();
    let copy = stopped_copy(&mut cluster);
    flip(&copy.join("blocks"), 70_000, 0xff);
    let files = Mount::new(Salvage::open(&copy).unwrap());
    let mut expected = pattern(LENGTH);
    expected[70_000] ^= 0xff;
    assert!(read(&files) == expected);
    assert_eq!(
        format!("{:?}", files.backend().losses().damaged_files),
        r#"[DamagedFile { path: "file", ranges: [65536..131072] }]"#
    );
    drop(files);

    fs::remove_file(copy.join("raft.log")).unwrap();
    let files = Mount::new(Salvage::open(&copy).unwrap());
    assert!(read(&files).starts_with(&expected[..200_000]));
    assert!(files.backend().losses().lacks_end_of_log);
    drop(files);

    checkpoints(&copy).for_each(|path| flip(&path, 60, 0xff));
    let refused = Salvage::open(&copy).unwrap_err().to_string();
    assert!(refused.contains("names of its files are lost"), "{refused}");
}
