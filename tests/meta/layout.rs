//! Where each crate is. Most are in the directory of a group, such as `crates/core/raft`.

use std::sync::LazyLock;

use crate::tidy::files;

/// The groups from the lowest to the highest. A crate may use its own group and those before it.
pub(crate) const GROUPS: [&str; 5] = ["core", "io", "runtimes", "driver", "testing"];

/// A crate below `crates/`.
pub(crate) struct Crate {
    /// The name of its directory, which is the package's name without `coracle-`.
    pub(crate) name: String,
    /// `None` for a crate that is directly in `crates/`.
    pub(crate) group: Option<&'static str>,
    /// Its directory, relative to the root of the repository.
    pub(crate) directory: String,
}

impl Crate {
    fn with_manifest(path: &str) -> Option<Self> {
        let directory = path.strip_suffix("/Cargo.toml")?;
        let parts: Vec<&str> = directory.strip_prefix("crates/")?.split('/').collect();
        let (group, name) = match parts[..] {
            [name] => (None, name),
            [group, name] => {
                let known = GROUPS.into_iter().find(|known| *known == group);
                assert!(known.is_some(), "{directory} is in no known group");
                (known, name)
            }
            // A deeper manifest belongs to a program that a test builds.
            _ => return None,
        };
        Some(Self {
            name: name.to_owned(),
            group,
            directory: directory.to_owned(),
        })
    }

    /// Finds a crate by the name of its directory, its package or its library, such as
    /// `key-value`, `coracle-key-value` or `coracle_key_value`.
    pub(crate) fn named(name: &str) -> &'static Self {
        let package = name.replace('_', "-");
        let short = package.strip_prefix("coracle-").unwrap_or(&package);
        let found = crates().iter().find(|one| one.name == short);
        found.unwrap_or_else(|| panic!("no crate is named {name}"))
    }

    /// Finds the crate that contains a file.
    pub(crate) fn containing(path: &str) -> Option<&'static Self> {
        crates().iter().find(|one| {
            path.strip_prefix(&one.directory)
                .is_some_and(|rest| rest.starts_with('/'))
        })
    }
}

pub(crate) fn crates() -> &'static [Crate] {
    static CRATES: LazyLock<Vec<Crate>> = LazyLock::new(|| {
        let paths = files("toml");
        let found = paths.iter().filter_map(|path| Crate::with_manifest(path));
        found.collect()
    });
    &CRATES
}

/// Returns the crates of a group, which is never empty.
pub(crate) fn crates_in(group: &str) -> Vec<&'static Crate> {
    let found = crates().iter().filter(|one| one.group == Some(group));
    let found: Vec<_> = found.collect();
    assert!(!found.is_empty(), "crates/{group} has no crates");
    found
}

/// Returns the path of a file that is named as in `raft/src/member.rs`. Such a name begins with the
/// crate's, so it stays the same if the crate moves to another group.
pub(crate) fn full_path(short: &str) -> String {
    let (name, file) = short.split_once('/').expect("a crate's name, and a file");
    format!("{}/{file}", Crate::named(name).directory)
}
