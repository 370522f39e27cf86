//! Finds the directories that an image declares with `VOLUME`, and that a container would lose.

use std::collections::BTreeSet;

/// The reason of the Event that warns of such directories.
pub const UNMOUNTED_VOLUME: &str = "UnmountedVolume";
/// Nothing in these directories is expected to survive a restart.
const TRANSIENT: [&str; 5] = ["/proc/", "/sys/", "/dev/", "/run/", "/var/run/"];

/// Normalizes a path in a container, so that `data/` and `/data` compare equal.
pub fn mount_path(path: &str) -> String {
    let names = path.split('/').filter(|name| !matches!(*name, "" | "."));
    format!("/{}", names.collect::<Vec<_>>().join("/"))
}

/// Returns the declared volumes that may hold data and are not among the mount points, in order.
/// A mount of a parent does not count, because Docker puts a volume of its own on top of it.
pub fn unmounted_volumes<'a>(
    declared: &[String],
    mounted: impl Iterator<Item = &'a str>,
) -> Vec<String> {
    let mut paths: BTreeSet<String> = declared.iter().map(|path| mount_path(path)).collect();
    for path in mounted {
        paths.remove(&mount_path(path));
    }
    paths
        .into_iter()
        .filter(|path| !is_transient(path))
        .collect()
}

fn is_transient(path: &str) -> bool {
    let directory = format!("{path}/");
    // Only `/tmp` itself counts as transient. Some programs, such as Kafka, keep their data in a
    // directory below it.
    path == "/tmp" || TRANSIENT.iter().any(|parent| directory.starts_with(parent))
}
