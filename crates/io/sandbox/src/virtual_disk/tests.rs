use std::collections::BTreeSet;
use std::fs::{self, File};

use cap_std::ambient_authority;
use cap_std::fs::Dir;

use super::*;
use crate::usage::{FileMeter, Meter, PodUsage, Position, SyncScope};
use crate::volume::{Access, Creation, Location, Mounts, Opening};

const NODE: &str = "node";
/// Enough seeds to both lose and keep a single change.
const SEEDS: u64 = 32;

fn disks(seed: u64) -> VirtualDisks {
    let clock = Box::new(|| Instant::ZERO);
    VirtualDisks::new(Rng::seeded(seed), clock, ActivityFeed::default()).unwrap()
}

fn pod(name: &str) -> FaultTarget {
    FaultTarget::Pod {
        namespace: "default".into(),
        name: name.into(),
    }
}

fn node() -> FaultTarget {
    FaultTarget::Node(NODE.into())
}

/// The running container of a pod that mounts the node's only volume.
struct Guest {
    volume: PathBuf,
    usage: PodUsage,
    meter: Meter,
    _running: Running,
}

impl Guest {
    fn start(disks: &VirtualDisks, name: &str) -> Self {
        Self::start_on(disks, name, Medium::Disk)
    }

    fn start_on(disks: &VirtualDisks, name: &str, medium: Medium) -> Self {
        let disk = disks.of_node(NODE);
        let volume = disk.directory().join("volume");
        fs::create_dir_all(&volume).unwrap();
        let usage = PodUsage::default();
        usage.count_claim("v", &volume, 1 << 20).unwrap();
        let pod = disk.add_pod("default", name);
        let meter = pod.observe_volume("c", &volume, medium, usage.volume("v").unwrap());
        Self {
            volume,
            usage,
            meter,
            _running: pod.start("c"),
        }
    }

    fn top(&self) -> Dir {
        Dir::open_ambient_dir(&self.volume, ambient_authority()).unwrap()
    }

    fn at(&self, path: &str) -> io::Result<Location> {
        let meter = Some(&self.meter);
        Mounts::default().resolve(self.top(), false, meter, Path::new(path), Access::NoFollow)
    }

    fn open(&self, path: &str, creation: Creation) -> io::Result<Arc<File>> {
        let opening = Opening {
            creation,
            truncates: false,
            reads: false,
        };
        self.at(path)?.open_for_writing(opening).map(Arc::new)
    }

    fn create(&self, path: &str) -> io::Result<()> {
        self.open(path, Creation::Always).map(drop)
    }

    fn write(&self, path: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.open(path, Creation::Never)?;
        let meter = FileMeter::new(Some(&self.meter), &file)?;
        meter.write(&file, Position::At(offset), bytes).map(drop)
    }

    fn resize(&self, path: &str, length: u64) -> io::Result<()> {
        let file = self.open(path, Creation::Never)?;
        FileMeter::new(Some(&self.meter), &file)?.set_len(&file, length)
    }

    fn sync(&self, path: &str) -> io::Result<()> {
        let file = self.open(path, Creation::Never)?;
        self.meter.sync(&file, SyncScope::All)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.meter.sync(&self.top().into_std_file(), SyncScope::All)
    }

    fn save(&self, path: &str, bytes: &[u8]) {
        self.create(path).unwrap();
        self.write(path, 0, bytes).unwrap();
        self.sync(path).unwrap();
    }

    fn used_bytes(&self) -> u64 {
        let directories = std::slice::from_ref(&self.volume);
        self.usage.claims(directories).total.bytes
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Listed {
    Directory,
    Symlink(PathBuf),
    File(Vec<u8>),
}

fn snapshot(top: &Path) -> BTreeMap<PathBuf, Listed> {
    let mut found = BTreeMap::new();
    let mut waiting = vec![top.to_owned()];
    while let Some(directory) = waiting.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let listed = if path.is_symlink() {
                Listed::Symlink(fs::read_link(&path).unwrap())
            } else if path.is_dir() {
                waiting.push(path.clone());
                Listed::Directory
            } else {
                Listed::File(fs::read(&path).unwrap())
            };
            found.insert(path, listed);
        }
    }
    found
}

/// Without writes, every change goes through the journal. So a crash must lead back to a state that
/// really existed, whatever links, directories and reused inode numbers are involved.
#[test]
fn a_crash_takes_real_files_back_to_a_state_from_since_the_last_sync() {
    const PATHS: [&str; 6] = ["a", "b", "c", "a/a", "a/b", "c/a"];
    let mut undone = 0;
    for seed in 0..100 {
        let disks = disks(seed);
        let guest = Guest::start(&disks, "p");
        guest.at("a").unwrap().create_dir().unwrap();
        guest.save("a/a", b"inner");
        guest.save("b", b"outer");
        let mut rng = Rng::seeded(seed);
        let mut states = vec![snapshot(&guest.volume)];
        for _ in 0..40 {
            let [path, other] = [(); 2].map(|()| PATHS[rng.below(6) as usize]);
            let Ok(at) = guest.at(path) else { continue };
            // Many of these calls fail, and then there is nothing to undo.
            let _ = match rng.below(10) {
                0 => guest.create(path),
                1 | 2 => guest.resize(path, rng.below(8)),
                3 | 4 => guest.at(other).and_then(|to| at.rename(&to)),
                5 => guest.at(other).and_then(|to| at.hard_link(&to)),
                6 => at.create_dir(),
                7 => at.symlink(Path::new("b")),
                _ => at.remove_file().or_else(|_| at.remove_dir()),
            };
            if rng.below(40) == 0 {
                guest.sync_directory().unwrap();
                states.clear();
            }
            states.push(snapshot(&guest.volume));
        }
        if let Err(error) = disks.crash(&pod("p")) {
            panic!("seed {seed}: {error}, after {states:#?}");
        }
        let found = snapshot(&guest.volume);
        assert!(
            states.contains(&found),
            "seed {seed}: {found:?} is not among {states:#?}"
        );
        undone += u32::from(states.last() != Some(&found));
    }
    assert!(undone > 25, "only {undone} crashes lost anything");
}

/// Returns the contents that the file `f` can have after `crash`, if the pod `p` has overwritten
/// and extended it without a sync.
fn outcomes(crash: impl Fn(&VirtualDisks, Guest)) -> BTreeSet<String> {
    let outcome = |seed| {
        let disks = disks(seed);
        let guest = Guest::start(&disks, "p");
        guest.save("f", b"old");
        guest.write("f", 0, b"newer").unwrap();
        let path = guest.volume.join("f");
        crash(&disks, guest);
        fs::read_to_string(path).unwrap()
    };
    (0..SEEDS).map(outcome).collect()
}

#[test]
fn unsynced_data_outlives_its_pod_until_the_node_crashes() {
    let after_pod = outcomes(|disks, guest| {
        drop(guest);
        disks.crash(&pod("p")).unwrap();
        disks.crash(&FaultTarget::Node("other".into())).unwrap();
    });
    assert_eq!(Vec::from_iter(after_pod), ["newer"]);
    let after_node = outcomes(|disks, guest| {
        drop(guest);
        disks.crash(&node()).unwrap();
    });
    assert!(after_node.contains("old"), "{after_node:?}");
    assert!(after_node.contains("newer"), "{after_node:?}");
}

#[test]
fn a_claim_loses_nothing_while_another_pod_runs_on_it() {
    let shared = outcomes(|disks, _guest| {
        let _other = Guest::start(disks, "other");
        disks.crash(&pod("p")).unwrap();
    });
    assert_eq!(Vec::from_iter(shared), ["newer"]);
    let both = outcomes(|disks, _guest| {
        let _other = Guest::start(disks, "other");
        disks.crash(&pod("p")).unwrap();
        disks.crash(&pod("other")).unwrap();
    });
    assert!(both.contains("old"), "{both:?}");
}

#[test]
fn a_crashed_container_changes_no_file_and_its_successor_does() {
    let disks = disks(1);
    let crashed = Guest::start(&disks, "p");
    crashed.save("f", b"old");
    disks.crash(&pod("p")).unwrap();
    assert!(crashed.write("f", 0, b"new").is_err());
    assert!(crashed.at("f").unwrap().remove_file().is_err());
    assert!(crashed.sync("f").is_err());
    assert_eq!(fs::read(crashed.volume.join("f")).unwrap(), b"old");
    Guest::start(&disks, "p").save("g", b"new");
}

#[test]
fn the_space_of_lost_data_is_free_again() {
    for seed in 0..SEEDS {
        let disks = disks(seed);
        let guest = Guest::start(&disks, "p");
        guest.save("f", &[1; 4_096]);
        let others = guest.used_bytes() - 4_096;
        guest.write("f", 4_096, &vec![1; 100_000]).unwrap();
        disks.crash(&node()).unwrap();
        let length = fs::metadata(guest.volume.join("f")).unwrap().len();
        assert_eq!(guest.used_bytes(), others + length.next_multiple_of(4_096));
    }
}

#[test]
fn a_volume_in_memory_survives_the_crash_of_its_pod_but_not_of_its_node() {
    let disks = disks(1);
    let guest = Guest::start_on(&disks, "p", Medium::Memory);
    guest.save("f", b"old");
    disks.crash(&pod("p")).unwrap();
    assert_eq!(snapshot(&guest.volume).len(), 1);
    disks.crash(&node()).unwrap();
    assert!(snapshot(&guest.volume).is_empty());
}

#[test]
fn a_full_disk_refuses_only_what_needs_more_space_until_it_is_healed() {
    let disks = disks(1);
    let guest = Guest::start(&disks, "p");
    guest.save("f", b"old");
    disks.inject(FaultId(1), WorkloadFault::DiskFull(pod("p")));
    let refused = [
        guest.write("f", 1, b"new"),
        guest.resize("f", 4),
        guest.create("g"),
    ];
    for result in refused {
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
    guest.write("f", 0, b"new").unwrap();
    guest.resize("f", 2).unwrap();
    guest.sync("f").unwrap();
    Guest::start(&disks, "other").save("h", b"new");
    disks.heal(FaultId(1));
    guest.save("g", b"new");
}

#[test]
fn disk_errors_fail_their_share_of_writes_and_syncs() {
    let disks = disks(1);
    let guest = Guest::start(&disks, "p");
    guest.create("f").unwrap();
    let fault = WorkloadFault::DiskErrors {
        target: node(),
        percent: 25,
    };
    disks.inject(FaultId(1), fault);
    let mut length = 0;
    let mut synced = 0;
    for _ in 0..200 {
        length += u64::from(guest.write("f", length, b"+").is_ok());
        synced += u64::from(guest.sync("f").is_ok());
    }
    assert!((120..180).contains(&length), "{length} writes succeeded");
    assert!((120..180).contains(&synced), "{synced} syncs succeeded");
    assert_eq!(fs::metadata(guest.volume.join("f")).unwrap().len(), length);
}

#[test]
fn a_second_sync_does_not_save_what_a_failed_one_has_dropped() {
    let disks = disks(1);
    let guest = Guest::start(&disks, "p");
    guest.save("f", b"old");
    guest.write("f", 1, b"newer").unwrap();
    disks.inject(FaultId(1), "fail 100% of the syncs of p".parse().unwrap());
    guest.sync("f").unwrap_err();
    disks.heal(FaultId(1));
    guest.sync("f").unwrap();
    assert_eq!(fs::read(guest.volume.join("f")).unwrap(), b"old");
}

#[test]
fn a_short_write_ends_at_a_sector_boundary() {
    let disks = disks(1);
    let guest = Guest::start(&disks, "p");
    guest.save("f", &[1; 500]);
    let file = guest.open("f", Creation::Never).unwrap();
    let meter = FileMeter::new(Some(&guest.meter), &file).unwrap();
    let accepted = |length| -> BTreeSet<usize> {
        let draw = |_| meter.accepted_length(&file, Position::End, length);
        (0..SEEDS).map(draw).collect()
    };
    assert_eq!(accepted(600), [600].into());
    disks.inject(
        FaultId(1),
        "shorten 100% of the writes of p".parse().unwrap(),
    );
    assert_eq!(accepted(600), [12, 524].into());
    assert_eq!(accepted(12), [12].into());
}
