//! What the name of a file says: whether it is a migration, and where it belongs in the order.

use super::Refusal;

/// The numbers at the start of a name, as in `7_a`, `2026-01-31_02_a` or Flyway's `V1.10__a`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version(Vec<u128>);

impl Version {
    fn of(name: &str) -> Option<Self> {
        let name = name.strip_prefix(['V', 'v']).unwrap_or(name);
        let parts = name.split(['.', '_', '-', ' ']);
        let numbers: Vec<u128> = parts.map_while(|part| part.parse().ok()).collect();
        (!numbers.is_empty()).then_some(Self(numbers))
    }
}

#[derive(Debug)]
pub(super) enum Purpose {
    Migration(Version),
    Undo,
    Other,
}

impl Purpose {
    /// `siblings` has all names in the file's directory.
    pub(super) fn of(name: &str, siblings: &[String]) -> Result<Self, Refusal> {
        let Some(stem) = name.strip_suffix(".sql") else {
            // Tools also run migrations in Go, Python or JavaScript, which later ones rely on.
            let is_inert = [".md", ".txt", "~"].iter().any(|end| name.ends_with(end));
            return match Version::of(name) {
                Some(_) if !is_inert => Err(Refusal::NotSql),
                _ => Ok(Self::Other),
            };
        };
        if let Some(version) = stem.strip_prefix('U').and_then(Version::of) {
            let mut versions = siblings.iter().filter_map(|name| Version::of(name));
            return if versions.any(|other| other == version) {
                Ok(Self::Undo)
            } else {
                Err(Refusal::AmbiguousUndo)
            };
        }
        if is_undo(stem, siblings) {
            return Ok(Self::Undo);
        }
        if lacks_its_up_file(stem, siblings) {
            return Err(Refusal::UnpairedUndo);
        }
        // An undo file of an unknown form gets here too. It is refused later, because it has the
        // same version as its migration.
        Version::of(stem)
            .map(Self::Migration)
            .ok_or(Refusal::NoVersion)
    }
}

fn is_undo(stem: &str, siblings: &[String]) -> bool {
    let parts: Vec<&str> = stem.split('.').collect();
    match parts[..] {
        // Postgrator puts the direction before the description.
        [_, "do", ..] => false,
        // golang-migrate, sqlx and yoyo put it after the description.
        [_, "undo", ..] | [_, .., "down" | "rollback"] => true,
        // `3_scale_down` is a migration, unless there is a `3_scale_up`.
        _ => stem
            .strip_suffix("down")
            .is_some_and(|start| siblings.contains(&format!("{start}up.sql"))),
    }
}

/// Whether a file is named like the undo files of its directory, although it has nothing to undo.
fn lacks_its_up_file(stem: &str, siblings: &[String]) -> bool {
    ['_', '-'].into_iter().any(|separator| {
        let up = format!("{separator}up.sql");
        stem.ends_with(&format!("{separator}down"))
            && siblings.iter().any(|name| name.ends_with(&up))
    })
}
