//! What can be read from the directory of a damaged copy.

use std::fs;
use std::path::{Path, PathBuf};

use coracle_disk::volume::Salvage;
use coracle_volume::Mount;

use super::support::{A, Cluster, append, create, pattern, read};

/// Longer than an empty log, and no multiple of a block.
const LENGTH: usize = 800_000;

/// Returns the directory of a stopped copy whose file has been moved into a checkpoint.
fn stopped_copy(cluster: &mut Cluster) -> PathBuf {
    let volume = cluster.mount_on(A);
    append(&*volume, create(&*volume), &pattern(LENGTH));
    drop(volume);
    let copy = cluster.copy_directories(A).remove(0);
    cluster.until("the data has left the log", |_| {
        let length = |name| fs::metadata(copy.join(name)).unwrap().len() as usize;
        (length("blocks") >= LENGTH && length("raft.log") < LENGTH).then_some(())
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
