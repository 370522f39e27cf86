//! Import cycles between the files of one crate. A reader must understand all files of a cycle
//! together, so cycles stay small.

use std::collections::{BTreeMap, BTreeSet};

use crate::tidy::{files, is_test, read};

/// The maximum number of files in one cycle.
const FILES_MAX: usize = 25;

/// The path of a module or an item from the crate's root.
type ItemPath = Vec<String>;

/// The names and the punctuation of a file, without its comments and its tests.
fn tokens(source: &str) -> Vec<&str> {
    let code = source
        .split("#[cfg(test)]\nmod tests {")
        .next()
        .unwrap_or_default();
    let mut tokens = Vec::new();
    for mut line in code
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
    {
        while let Some(first) = line.chars().next() {
            let name = line
                .find(|c: char| !c.is_alphanumeric() && c != '_')
                .unwrap_or(line.len());
            let (token, rest) = line.split_at(if line.starts_with("::") {
                2
            } else {
                name.max(first.len_utf8())
            });
            tokens.extend((token != " ").then_some(token));
            line = rest;
        }
    }
    tokens
}

/// Adds the paths of a tree such as `a::{b, c::d}` below `prefix`, and returns the tokens after the
/// tree.
fn expand<'a>(
    mut prefix: ItemPath,
    tokens: &'a [&'a str],
    paths: &mut Vec<ItemPath>,
) -> &'a [&'a str] {
    let Some((&first, mut rest)) = tokens.split_first() else {
        return tokens;
    };
    match first {
        "{" => loop {
            rest = expand(prefix.clone(), rest, paths);
            match rest {
                [",", "}", after @ ..] | ["}", after @ ..] => return after,
                [",", after @ ..] => rest = after,
                _ => return rest,
            }
        },
        "crate" => prefix.clear(),
        "super" => drop(prefix.pop()),
        "self" => {}
        name => prefix.push(name.to_owned()),
    }
    if let ["::", after @ ..] = rest {
        return expand(prefix, after, paths);
    }
    paths.push(prefix);
    if let ["as", _, after @ ..] = rest {
        after
    } else {
        rest
    }
}

/// Every path that a module names, as if it were relative to the module.
fn paths_in(module: &ItemPath, source: &str) -> Vec<ItemPath> {
    let tokens = tokens(source);
    let mut paths = Vec::new();
    let mut rest = tokens.as_slice();
    while let [_, after @ ..] = rest {
        let is_path = after.first() == Some(&"::") && rest[0].starts_with(char::is_alphabetic);
        rest = if is_path {
            expand(module.clone(), rest, &mut paths)
        } else {
            after
        };
    }
    paths
}

/// The modules of the largest cycle among these sources.
fn largest_cycle(sources: &BTreeMap<ItemPath, String>) -> Vec<String> {
    let named: BTreeMap<_, _> = sources
        .iter()
        .map(|(module, source)| (module, paths_in(module, source)))
        .collect();
    let holder = |path: &ItemPath| {
        (0..=path.len())
            .rev()
            .find_map(|end| sources.get_key_value(&path[..end]))
            .unwrap()
            .0
    };
    // A name that the root only re-exports belongs to the module that it comes from.
    let exported = |path: &ItemPath| {
        let is_origin = |other: &&ItemPath| other.len() > 1 && other.last() == path.first();
        named[&ItemPath::new()]
            .iter()
            .find(is_origin)
            .filter(|_| holder(path).is_empty())
            .map(holder)
    };
    let imports = |module| {
        named[module]
            .iter()
            .map(|path| exported(path).unwrap_or_else(|| holder(path)))
            .collect()
    };
    let mut imports: BTreeMap<_, BTreeSet<_>> = sources
        .keys()
        .map(|module| (module, imports(module)))
        .collect();
    // The root declares or starts the whole crate, so its imports do not count toward cycles.
    imports.entry(holder(&ItemPath::new())).or_default().clear();
    let reach = |start| {
        let mut seen = BTreeSet::from([start]);
        let mut open = vec![start];
        while let Some(module) = open.pop() {
            open.extend(imports[module].iter().filter(|next| seen.insert(**next)));
        }
        seen
    };
    let reached: BTreeMap<_, _> = sources
        .keys()
        .map(|module| (module, reach(module)))
        .collect();
    let cycle = |module| -> Vec<String> {
        reached[module]
            .iter()
            .filter(|other| reached[**other].contains(module))
            .map(|path| path.join("::"))
            .collect()
    };
    sources
        .keys()
        .map(cycle)
        .max_by_key(Vec::len)
        .unwrap_or_default()
}

#[test]
fn no_crate_has_a_large_import_cycle() {
    let mut crates: BTreeMap<String, BTreeMap<ItemPath, String>> = BTreeMap::new();
    for path in files("rs")
        .iter()
        .filter(|path| path.starts_with("crates/") && !is_test(path))
    {
        let Some((name, file)) = path.trim_end_matches(".rs").split_once("/src/") else {
            continue;
        };
        let module = file
            .split('/')
            .filter(|_| !matches!(file, "lib" | "main"))
            .map(str::to_owned)
            .collect();
        crates
            .entry(name.to_owned())
            .or_default()
            .entry(module)
            .or_default()
            .push_str(&read(path));
    }
    assert_eq!(crates.len(), crate::layout::crates().len());
    let cycles = crates
        .iter()
        .map(|(name, sources)| (name, largest_cycle(sources)));
    let large: Vec<_> = cycles
        .filter(|(_, cycle)| cycle.len() > FILES_MAX)
        .collect();
    assert!(
        large.is_empty(),
        "move what the files share into a file below them: {large:?}"
    );
}

#[test]
fn a_cycle_is_followed_through_groups_parents_and_exports() {
    let sources = [
        ("", "pub use c::Thing;"),
        ("a", "fn f() { b::g() }"),
        ("a/b", "use crate::{d, Thing as Other};"),
        ("c", "use super::a::{self, f};"),
        ("d", "// crate::a"),
    ];
    let sources = sources.map(|(file, text)| {
        (
            file.split_terminator('/').map(str::to_owned).collect(),
            text.to_owned(),
        )
    });
    assert_eq!(largest_cycle(&sources.into()), ["a", "a::b", "c"]);
}
