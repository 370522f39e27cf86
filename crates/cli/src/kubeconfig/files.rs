//! The files that make up a kubeconfig, merged as kubectl does: the first file that has an entry or
//! a current context decides, and gets the changes to it.
//!
//! kube's reader does not fit here. It fails on a missing file, which kubectl skips, and forgets
//! which file has an entry.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde_json::{Map, Value};

use super::{Lock, current_context, name_of, named, names, put, read_file, save};
use crate::caller;

/// The lists of a kubeconfig, each with the field that holds an item's settings.
pub(super) const LISTS: [(&str, &str); 3] = [
    ("clusters", "cluster"),
    ("users", "user"),
    ("contexts", "context"),
];

type Config = Map<String, Value>;

/// One or more paths, in order of precedence. The files need not exist.
#[derive(Clone, Debug)]
pub(crate) struct Files(Vec<PathBuf>);

impl Files {
    /// Returns `named`, the entries of $KUBECONFIG, or ~/.kube/config. Under `sudo`, `~` is the
    /// invoking user's home.
    pub(crate) fn select(named: Option<&Path>) -> Result<Self> {
        if let Some(path) = named {
            return Ok(Self::one(path));
        }
        let variable = std::env::var_os("KUBECONFIG").unwrap_or_default();
        if let Some(files) = Self::of(std::env::split_paths(&variable)) {
            return Ok(files);
        }
        let file = Self::default_file()
            .context("this user has no home directory; specify a file with --kubeconfig")?;
        Ok(Self::one(&file))
    }

    /// Returns the file that applies without an option and without $KUBECONFIG.
    pub(crate) fn default_file() -> Option<PathBuf> {
        Some(caller::home()?.join(".kube/config"))
    }

    pub(crate) fn one(path: &Path) -> Self {
        Self(vec![path.to_owned()])
    }

    pub(super) fn of(listed: impl IntoIterator<Item = PathBuf>) -> Option<Self> {
        let mut paths = Vec::new();
        for path in listed {
            if !path.as_os_str().is_empty() && !paths.contains(&path) {
                paths.push(path);
            }
        }
        (!paths.is_empty()).then_some(Self(paths))
    }

    pub(crate) fn paths(&self) -> &[PathBuf] {
        &self.0
    }

    /// Returns the file that has a context, or else the one that would get it.
    pub(crate) fn holding(&self, context: Option<&str>) -> &Path {
        self.holding_item("contexts", context.unwrap_or_default())
    }

    pub(super) fn holding_item(&self, list: &str, name: &str) -> &Path {
        let configs = self.read_each().unwrap_or_default();
        &self.0[holder(&configs, list, name)]
    }

    pub(super) fn read(&self) -> Result<Config> {
        Ok(merge(&self.read_each()?))
    }

    fn read_each(&self) -> Result<Vec<Config>> {
        self.0.iter().map(|path| read_file(path)).collect()
    }

    /// Changes the merged kubeconfig. Only the files that change are locked and written, because
    /// the others may be read-only. So `change` runs again after each lock is taken.
    pub(super) fn edit<T>(&self, change: impl Fn(&mut Config) -> Result<T>) -> Result<T> {
        let mut locks = BTreeMap::new();
        loop {
            let configs = self.read_each()?;
            let mut merged = merge(&configs);
            let outcome = change(&mut merged)?;
            let edited = distribute(&configs, &merged)?;
            let changed = || (0..configs.len()).filter(|index| edited[*index] != configs[*index]);
            if let Some(index) = changed().find(|index| !locks.contains_key(index)) {
                locks.insert(index, Lock::take(&self.0[index])?);
                continue;
            }
            for index in changed() {
                save(&self.0[index], &edited[index])?;
            }
            return Ok(outcome);
        }
    }
}

impl fmt::Display for Files {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let joined = std::env::join_paths(&self.0).unwrap_or_else(|_| self.0[0].clone().into());
        joined.display().fmt(formatter)
    }
}

fn merge(configs: &[Config]) -> Config {
    let mut merged = Config::new();
    for (list, _) in LISTS {
        let lists = configs.iter().filter_map(|it| it.get(list)?.as_array());
        let mut seen = BTreeSet::new();
        let items = lists.flatten().filter(|item| seen.insert(name_of(item)));
        merged.insert(list.into(), items.cloned().collect());
    }
    if let Some(index) = holder_of_current(configs) {
        let current = current_context(&configs[index]);
        merged.insert("current-context".into(), current.into());
    }
    merged
}

/// Returns the files' contents, changed so that they have what `wanted` has.
fn distribute(configs: &[Config], wanted: &Config) -> Result<Vec<Config>> {
    let before = merge(configs);
    let mut edited = configs.to_vec();
    for (list, field) in LISTS {
        for name in [names(&before, list), names(wanted, list)].concat() {
            let settings = named(wanted, list, field, name);
            if settings != named(&before, list, field, name) {
                let config = &mut edited[holder(configs, list, name)];
                put(config, name, list, field, settings.cloned())?;
            }
        }
    }
    let current = current_context(wanted);
    if current != current_context(&before) {
        let index = holder_of_current(configs);
        let index = index.unwrap_or_else(|| holder(configs, "contexts", current));
        edited[index].insert("current-context".into(), current.into());
    }
    Ok(edited)
}

/// Returns the index of the file that has an item. A new one belongs into the first file.
fn holder(configs: &[Config], list: &str, name: &str) -> usize {
    let has_it = |config: &Config| names(config, list).contains(&name);
    configs.iter().position(has_it).unwrap_or(0)
}

fn holder_of_current(configs: &[Config]) -> Option<usize> {
    let has_one = |config: &Config| !current_context(config).is_empty();
    configs.iter().position(has_one)
}
