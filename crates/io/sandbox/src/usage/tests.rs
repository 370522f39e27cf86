use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use cap_std::ambient_authority;
use cap_std::fs::Dir;

use super::walk::walk;
use super::*;
use crate::volume::{Creation, Location, Opening};

const MIB: u64 = 1 << 20;

/// A pod that mounts `directory` as the claim `v`.
fn with_claim(directory: &Path, limit: u64) -> PodUsage {
    let pod = PodUsage::default();
    pod.count_claim("v", directory, limit).unwrap();
    pod
}

fn at(pod: &PodUsage, directory: &Path, name: &str) -> Location {
    let dir = Dir::open_ambient_dir(directory, ambient_authority()).unwrap();
    Location {
        dir,
        name: name.into(),
        read_only: false,
        meter: pod.volume("v"),
        is_on_node: false,
    }
}

struct Opened {
    file: Arc<fs::File>,
    meter: FileMeter,
}

impl Opened {
    fn new(at: &Location) -> io::Result<Self> {
        let opening = Opening {
            creation: Creation::IfMissing,
            truncates: false,
            reads: false,
        };
        let file = Arc::new(at.open_for_writing(opening)?);
        Ok(Self {
            meter: FileMeter::new(at.meter.as_ref(), &file)?,
            file,
        })
    }

    fn append(&self, bytes: u64) -> io::Result<u64> {
        self.meter
            .write(&self.file, Position::End, &vec![1; bytes as usize])
    }
}

#[test]
fn a_walk_counts_every_inode_once_at_any_depth() {
    let top = tempfile::tempdir().unwrap();
    let mut dir = Dir::open_ambient_dir(top.path(), ambient_authority()).unwrap();
    let name = "d".repeat(200);
    for _ in 0..50 {
        // The walk has to come back for a sibling at each level.
        dir.create_dir_all("sibling/inner").unwrap();
        dir.create_dir(&name).unwrap();
        dir = dir.open_dir(&name).unwrap();
    }
    dir.write("file", vec![1; MIB as usize]).unwrap();
    for number in 0..10 {
        dir.hard_link("file", &dir, number.to_string()).unwrap();
    }
    let Measured { footprint, error } = walk(top.path(), cost);
    assert!(error.is_none(), "{error:?}");
    assert_eq!(footprint.inodes, 1 + 3 * 50 + 1);
    assert!((MIB..2 * MIB).contains(&footprint.bytes), "{footprint:?}");
}

#[test]
fn a_walk_reports_what_it_cannot_read_but_not_what_is_gone() {
    let top = tempfile::tempdir().unwrap();
    assert!(measure(&top.path().join("gone")).error.is_none());
    fs::write(top.path().join("no-directory"), "").unwrap();
    fs::create_dir(top.path().join("volume")).unwrap();
    let used = measure_volumes(top.path());
    assert!(used.error.unwrap().contains("no-directory"));
    assert_eq!(used.inodes, 1);
}

#[cfg(unix)]
#[test]
fn a_file_that_grows_after_it_was_unlinked_counts_until_it_closes() {
    let top = tempfile::tempdir().unwrap();
    let pod = PodUsage::default();
    pod.count_empty_dir(
        "v",
        top.path(),
        crate::virtual_disk::Medium::Disk,
        Some(MIB),
    )
    .unwrap();
    let empty = pod.ephemeral();
    let place = at(&pod, top.path(), "hidden");
    let file = Opened::new(&place).unwrap();
    place.remove_file().unwrap();
    file.append(MIB / 2).unwrap();
    assert_eq!(pod.ephemeral().total(), empty.total() + MIB / 2);
    assert_eq!(pod.ephemeral().inodes, empty.inodes + 1);
    assert_eq!(
        file.append(MIB / 2).unwrap_err().kind(),
        io::ErrorKind::StorageFull
    );
    drop(file);
    assert_eq!(pod.ephemeral(), empty);
}

#[test]
fn the_count_equals_a_walk_after_pods_have_changed_the_same_names_at_once() {
    let top = tempfile::tempdir().unwrap();
    let directory = top.path();
    let pods = [0, 1, 2].map(|_| with_claim(directory, 100 * MIB));
    std::thread::scope(|scope| {
        for (seed, pod) in (1_u64..).zip(&pods) {
            scope.spawn(move || {
                let mut state = seed;
                let mut below = |limit: u64| {
                    state = state
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1);
                    (state >> 33) % limit
                };
                for _ in 0..2_000 {
                    // Long names make the directory grow.
                    let one = at(pod, directory, &format!("{:0200}", below(30)));
                    let other = at(pod, directory, &format!("{:0200}", below(30)));
                    // Many of these calls fail, which must change no count.
                    let _ = match below(8) {
                        0 | 1 => Opened::new(&one)
                            .and_then(|file| file.append(below(20_000)))
                            .map(drop),
                        2 => Opened::new(&one)
                            .and_then(|file| file.meter.set_len(&file.file, below(20_000))),
                        3 => one.rename(&other),
                        4 => one.hard_link(&other),
                        5 => one.create_dir(),
                        6 => one.remove_dir(),
                        _ => one.remove_file(),
                    };
                }
            });
        }
    });
    assert_eq!(
        pods[0].claims(&[directory.to_owned()]).total,
        walk(directory, cost).footprint
    );
}

#[test]
fn a_full_claim_takes_writes_again_after_someone_else_has_removed_its_files() {
    let top = tempfile::tempdir().unwrap();
    fs::write(top.path().join("old"), vec![1; MIB as usize]).unwrap();
    let place = at(&with_claim(top.path(), MIB), top.path(), "new");
    assert_eq!(
        place.create_dir().unwrap_err().kind(),
        io::ErrorKind::StorageFull
    );
    fs::remove_file(top.path().join("old")).unwrap();
    let start = std::time::Instant::now();
    while place.create_dir().is_err() {
        assert!(
            start.elapsed().as_secs() < 120,
            "the claim is not counted again"
        );
        std::thread::yield_now();
    }
}
