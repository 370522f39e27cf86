//! Reads a directory of migrations, which may have been written for another tool.
//!
//! Many tools keep the statements that undo a migration in its file or beside it, and running those
//! loses data. So if the meaning of any file is in doubt, the whole directory is refused.

mod name;
#[cfg(test)]
mod tests;
mod text;

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use anyhow::{Context as _, Result, ensure};
use coracle_routes::types::MigrationScript;

use self::name::{Purpose, Version};
use crate::terminal::note;

/// Why a file keeps its directory from being applied.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    #[error("its name must begin with a version, such as 1_ or V1__")]
    NoVersion,
    #[error("it has the same version as {0}")]
    SameVersion(String),
    #[error("it has a version, but only .sql files can be applied")]
    NotSql,
    #[error("migrations in subdirectories are not supported; copy them into one directory")]
    Nested,
    #[error("Flyway would skip it and refinery would run it, and no V file has its version")]
    AmbiguousUndo,
    #[error("it may undo a migration whose up file is missing; add that file, or rename this one")]
    UnpairedUndo,
    #[error("Flyway's placeholders are not supported; write their values into the file")]
    Placeholder,
    #[error(
        "the directive {0:?} is not supported; remove it if the statements are right without it"
    )]
    Directive(String),
    #[error(
        "every migration runs in a transaction, so {0:?} is not supported; run those statements with --file"
    )]
    NoTransaction(String),
    #[error("the statements after {0:?} may undo the migration; remove them or that comment")]
    UnknownUndo(String),
    #[error("it has statements before {0:?}, which belong to no section")]
    OutsideSection(String),
    #[error("it depends on {0}, which does not come before it")]
    Dependency(String),
}

/// Returns the migrations of a directory in order, without the statements that undo them.
pub(crate) fn read(directory: &Path) -> Result<Vec<MigrationScript>> {
    let names = list(directory).with_context(|| format!("cannot read {}", directory.display()))?;
    let refused = |name: &str| format!("no migration was applied because of {name}");

    let mut ordered = BTreeMap::<Version, &String>::new();
    for name in &names {
        match purpose_of(directory, name, &names).with_context(|| refused(name))? {
            Purpose::Migration(version) => {
                if let Some(other) = ordered.insert(version, name) {
                    return Err(Refusal::SameVersion(other.clone())).context(refused(name));
                }
            }
            Purpose::Undo => note(&format!("Skipping {name}, which undoes a migration.")),
            Purpose::Other => note(&format!("Skipping {name}, which is not a migration.")),
        }
    }
    ensure!(
        !ordered.is_empty(),
        "{} has no migrations",
        directory.display()
    );

    let mut scripts = Vec::new();
    for name in ordered.into_values() {
        let script = read_script(directory, name, &scripts).with_context(|| refused(name))?;
        scripts.push(script);
    }
    Ok(scripts)
}

fn list(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

fn purpose_of(directory: &Path, name: &str, siblings: &[String]) -> Result<Purpose, Refusal> {
    // Editors, macOS and mounted ConfigMaps leave hidden files with the names of the real ones.
    if name.starts_with('.') {
        return Ok(Purpose::Other);
    }
    let path = directory.join(name);
    if path.is_dir() && contains_sql(&path)? {
        return Err(Refusal::Nested);
    }
    Purpose::of(name, siblings)
}

/// Searches a directory and its subdirectories, without following symbolic links.
fn contains_sql(directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        let is_sql = path.extension() == Some("sql".as_ref());
        if is_sql || (entry.file_type()?.is_dir() && contains_sql(&path)?) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn read_script(
    directory: &Path,
    name: &str,
    earlier: &[MigrationScript],
) -> Result<MigrationScript, Refusal> {
    let contents = coracle_os::input::read_text(&directory.join(name))?;
    let forward = text::forward_part(&contents)?;
    // Flyway replaces these even inside a string, where SQLite would accept them as they are.
    if name.starts_with('V') && forward.sql.contains("${") {
        return Err(Refusal::Placeholder);
    }
    for dependency in forward.dependencies {
        let file = format!("{dependency}.sql");
        if !earlier.iter().any(|script| script.name == file) {
            return Err(Refusal::Dependency(file));
        }
    }
    Ok(MigrationScript {
        name: name.to_owned(),
        sql: forward.sql,
    })
}
