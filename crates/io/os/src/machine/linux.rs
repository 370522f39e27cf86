//! Machine information on Linux, read from `/proc`. The figures for memory and process IDs respect
//! the limits of cgroups v1 and v2.

use std::fs;
use std::path::{Path, PathBuf};

use super::Names;
use crate::Amount;

/// Ticks per second in `/proc/stat`. This is `USER_HZ`, which is the same on every Linux.
const TICKS: u64 = 100;

/// The files of a cgroup's memory controller.
struct MemoryFiles {
    /// The lowest limit applies. `memory.high` counts because, above it, the kernel throttles a
    /// process without swap almost to a halt.
    limits: &'static [&'static str],
    usage: &'static str,
    /// The `memory.stat` keys that count reclaimable file pages, including those of descendant
    /// cgroups.
    reclaimable: [&'static str; 2],
}

/// The file names for cgroups v1 and v2.
const MEMORY_FILES: [MemoryFiles; 2] = [
    MemoryFiles {
        limits: &["memory.limit_in_bytes"],
        usage: "memory.usage_in_bytes",
        reclaimable: ["total_inactive_file ", "total_active_file "],
    },
    MemoryFiles {
        limits: &["memory.max", "memory.high"],
        usage: "memory.current",
        reclaimable: ["inactive_file ", "active_file "],
    },
];

/// Reads the machine's names and IDs.
pub fn names() -> Names {
    let read = |path: &str| {
        fs::read_to_string(path)
            .unwrap_or_default()
            .trim()
            .to_owned()
    };
    Names {
        host: read("/proc/sys/kernel/hostname"),
        kernel: read("/proc/sys/kernel/osrelease"),
        machine_id: read("/etc/machine-id"),
        boot_id: read("/proc/sys/kernel/random/boot_id"),
    }
}

/// Returns the busy time of all CPUs since boot, in nanoseconds.
pub fn cpu_nanos() -> Option<u64> {
    work_in(&fs::read_to_string("/proc/stat").ok()?)
}

fn work_in(stat: &str) -> Option<u64> {
    // The fields are user, nice, system, idle, iowait, irq and softirq (`proc_stat(5)`). All but
    // idle and iowait count as busy time.
    let counts = stat
        .lines()
        .next()?
        .strip_prefix("cpu ")?
        .split_whitespace()
        .map(|count| count.parse::<u64>().ok());
    let counts = counts.take(7).collect::<Option<Vec<u64>>>()?;
    let ticks: u64 = counts
        .iter()
        .enumerate()
        .filter(|(place, _)| !matches!(place, 3 | 4))
        .map(|(_, ticks)| ticks)
        .sum();
    Some(ticks * (1_000_000_000 / TICKS))
}

/// Returns the memory that this process may use, in bytes. Reclaimable pages count as available.
pub fn memory() -> Option<Amount> {
    memory_below(Path::new("/"))
}

fn memory_below(root: &Path) -> Option<Amount> {
    let info = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    // `/proc/meminfo` reports KiB.
    let mut memory = Amount {
        capacity: field(&info, "MemTotal:")? << 10,
        available: field(&info, "MemAvailable:")? << 10,
    };
    let machine = memory.capacity;
    for cgroup in cgroups(root, "memory") {
        for files in &MEMORY_FILES {
            let limit = files
                .limits
                .iter()
                .filter_map(|name| number(&cgroup.join(name)))
                .min();
            // A limit at or above the machine's memory restricts nothing.
            let Some(limit) = limit.filter(|limit| *limit < machine) else {
                continue;
            };
            let stat = fs::read_to_string(cgroup.join("memory.stat")).unwrap_or_default();
            let reclaimable = files
                .reclaimable
                .iter()
                .filter_map(|name| field(&stat, name))
                .sum();
            let used = number(&cgroup.join(files.usage))
                .unwrap_or(0)
                .saturating_sub(reclaimable);
            memory.capacity = memory.capacity.min(limit);
            memory.available = memory.available.min(limit.saturating_sub(used));
        }
    }
    Some(memory)
}

/// Returns this process's resident anonymous memory, in bytes.
pub fn resident() -> Option<u64> {
    Some(field(&fs::read_to_string("/proc/self/status").ok()?, "RssAnon:")? << 10)
}

/// Returns the supply of process and thread IDs under whichever kernel or cgroup limit leaves the
/// fewest available.
pub fn process_ids() -> Option<Amount> {
    process_ids_below(Path::new("/"))
}

fn process_ids_below(root: &Path) -> Option<Amount> {
    let supply = |capacity: u64, used: u64| Amount {
        capacity,
        available: capacity.saturating_sub(used),
    };
    // The fourth field is `running/all` (`proc_loadavg(5)`).
    let load = fs::read_to_string(root.join("proc/loadavg")).ok()?;
    let used = load.split(' ').nth(3)?.split_once('/')?.1.parse().ok()?;
    let of_kernel = |name: &str| {
        Some(supply(
            number(&root.join("proc/sys/kernel").join(name))?,
            used,
        ))
    };
    let of_cgroup = |path: PathBuf| {
        Some(supply(
            number(&path.join("pids.max"))?,
            number(&path.join("pids.current"))?,
        ))
    };
    let of_cgroups = cgroups(root, "pids").into_iter().filter_map(of_cgroup);
    ["pid_max", "threads-max"]
        .into_iter()
        .filter_map(of_kernel)
        .chain(of_cgroups)
        .min_by_key(|ids| ids.available)
}

/// Returns the directories of this process's cgroup and its visible ancestors, in every hierarchy
/// that may have the controller.
///
/// The formats are those of `cgroups(7)` and `proc_pid_mountinfo(5)`.
fn cgroups(root: &Path, controller: &str) -> Vec<PathBuf> {
    let read =
        |name: &str| fs::read_to_string(root.join("proc/self").join(name)).unwrap_or_default();
    let memberships = read("cgroup");
    let mounts = read("mountinfo");
    let has_controller = |list: &str| list.split(',').any(|name| name == controller);
    let of_mount = |line: &str| {
        let (place, file_system) = line.split_once(" - ")?;
        let is_unified = match file_system.split(' ').collect::<Vec<_>>()[..] {
            ["cgroup2", ..] => true,
            ["cgroup", _, options] if has_controller(options) => false,
            _ => return None,
        };
        // The cgroup v2 hierarchy is the entry with an empty list of controllers.
        let own = memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            (if is_unified {
                controllers.is_empty()
            } else {
                has_controller(controllers)
            })
            .then_some(path)
        })?;
        // A container's mount shows only a subtree of the hierarchy.
        let mut place = place.split(' ').skip(3);
        let subtree = place.next()?;
        let mount_point = root.join(place.next()?.trim_start_matches('/'));
        let below = Path::new(own).strip_prefix(subtree).ok()?;
        Some(
            below
                .ancestors()
                .map(|path| mount_point.join(path))
                .collect::<Vec<_>>(),
        )
    };
    mounts.lines().filter_map(of_mount).flatten().collect()
}

/// Reads a number from a file. Returns `None` if the file is missing or contains `max`.
fn number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// The first number of the line that begins with `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        line.strip_prefix(name)?
            .split_whitespace()
            .next()?
            .parse()
            .ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = "40 36 0:36 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory\n\
        41 36 0:37 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu";
    const VERSION_2: &str =
        "35 24 0:30 / /sys/fs/cgroup rw shared:9 - cgroup2 cgroup2 rw,nsdelegate";

    /// Creates a fake machine with these extra files and 1,024,000 bytes of memory, of which
    /// 819,200 are available.
    fn machine(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let info = (
            "proc/meminfo",
            "MemTotal:  1000 kB\nMemFree:  100 kB\nMemAvailable:  800 kB\n",
        );
        for (name, text) in [info].iter().chain(files) {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    fn memory_of(files: &[(&str, &str)]) -> (u64, u64) {
        let memory = memory_below(machine(files).path()).unwrap();
        (memory.capacity, memory.available)
    }

    #[test]
    fn idle_and_waiting_cpus_do_no_work() {
        assert_eq!(
            work_in("cpu  100 1 50 5000 9 2 3 0 0 0\ncpu0 1 1 1 1 1 1 1 0 0 0\n"),
            Some(1_560_000_000)
        );
        assert_eq!(work_in("intr 1"), None);
    }

    #[test]
    fn without_a_limit_the_memory_is_the_machines() {
        let unlimited = [
            ("proc/self/mountinfo", VERSION_1),
            ("proc/self/cgroup", "4:memory:/"),
            (
                "sys/fs/cgroup/memory/memory.limit_in_bytes",
                "9223372036854771712\n",
            ),
        ];
        assert_eq!(
            [memory_of(&[]), memory_of(&unlimited)],
            [(1_024_000, 819_200); 2]
        );
        assert_eq!(memory_below(&machine(&[]).path().join("proc")), None);
    }

    #[test]
    fn a_limit_of_version_1_applies_and_file_pages_count_as_available() {
        let files = [
            ("proc/self/mountinfo", VERSION_1),
            ("proc/self/cgroup", "5:cpu:/other\n4:memory:/a/b\n0::/"),
            ("sys/fs/cgroup/memory/a/memory.limit_in_bytes", "5000\n"),
            ("sys/fs/cgroup/memory/a/memory.usage_in_bytes", "4000\n"),
            (
                "sys/fs/cgroup/memory/a/memory.stat",
                "inactive_file 1\ntotal_inactive_file 700\ntotal_active_file 300",
            ),
        ];
        assert_eq!(memory_of(&files), (5_000, 2_000));
    }

    #[test]
    fn the_lowest_limit_and_headroom_among_the_ancestors_apply_in_version_2() {
        let files = [
            ("proc/self/mountinfo", VERSION_2),
            ("proc/self/cgroup", "0::/a/b/c\n"),
            ("sys/fs/cgroup/a/memory.max", "9000\n"),
            ("sys/fs/cgroup/a/memory.current", "8500\n"),
            (
                "sys/fs/cgroup/a/memory.stat",
                "active_file 100\ninactive_file 200\n",
            ),
            ("sys/fs/cgroup/a/b/memory.max", "max\n"),
            ("sys/fs/cgroup/a/b/memory.high", "6000\n"),
            ("sys/fs/cgroup/a/b/c/memory.max", "7000\n"),
        ];
        assert_eq!(memory_of(&files), (6_000, 800));
    }

    #[test]
    fn process_ids_follow_the_limit_with_the_least_headroom() {
        let files = [
            ("proc/loadavg", "0.10 0.20 0.30 2/300 4711\n"),
            ("proc/sys/kernel/pid_max", "32768\n"),
            ("proc/sys/kernel/threads-max", "1000\n"),
            ("proc/self/mountinfo", VERSION_2),
            ("proc/self/cgroup", "0::/a\n"),
            ("sys/fs/cgroup/a/pids.current", "40\n"),
            ("sys/fs/cgroup/a/pids.max", "50\n"),
        ];
        let ids = |files| {
            process_ids_below(machine(files).path()).map(|ids| (ids.capacity, ids.available))
        };
        assert_eq!(
            [ids(&files[..6]), ids(&files)],
            [Some((1_000, 700)), Some((50, 10))]
        );
    }

    #[test]
    fn a_container_finds_its_limit_at_the_top_of_its_mount() {
        let files = [
            (
                "proc/self/mountinfo",
                "40 36 0:36 /docker/ab /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory",
            ),
            ("proc/self/cgroup", "4:memory:/docker/ab"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "5000\n"),
        ];
        assert_eq!(memory_of(&files), (5_000, 5_000));
    }
}
