//! The patterns of `.gitignore`, `.dockerignore` and Spin's manifests.
//!
//! Backslash escapes are not supported. Such a rule matches nothing, so its files stay watched.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use glob::{MatchOptions, Pattern};

/// A path that may end with wildcards.
#[derive(Clone, Debug)]
pub(super) struct Glob {
    /// The components before the first wildcard.
    pub(super) base: PathBuf,
    rest: Option<Pattern>,
}

impl Glob {
    pub(super) fn literal(base: PathBuf) -> Self {
        Self { base, rest: None }
    }

    /// Parses a pattern that starts at a directory. A malformed one is taken literally.
    pub(super) fn new(directory: &Path, pattern: &Path) -> Self {
        let parts: Vec<_> = pattern.iter().map(|part| part.to_string_lossy()).collect();
        if let Some(first) = parts.iter().position(|part| part.contains(['*', '?', '[']))
            && let Ok(rest) = Pattern::new(&parts[first..].join("/"))
        {
            let mut base = directory.to_owned();
            base.extend(pattern.iter().take(first));
            return Self {
                base,
                rest: Some(rest),
            };
        }
        Self::literal(directory.join(pattern))
    }

    fn matches(&self, path: &Path) -> bool {
        let Some(rest) = &self.rest else {
            return path == self.base;
        };
        let options = MatchOptions {
            require_literal_separator: true,
            ..MatchOptions::new()
        };
        let below = path.strip_prefix(&self.base);
        path != self.base && below.is_ok_and(|below| rest.matches_path_with(below, options))
    }

    /// Whether a path or one of its parents matches.
    pub(super) fn covers(&self, path: &Path) -> bool {
        path.ancestors().any(|path| self.matches(path))
    }
}

#[derive(Debug)]
pub(super) struct Rule {
    files: Glob,
    is_exception: bool,
    is_for_directories: bool,
}

/// The rules that apply in a directory. The last one that matches decides.
#[derive(Clone, Debug)]
pub(super) enum Rules {
    None,
    Git(Vec<Arc<Rule>>),
    Docker(Vec<Arc<Rule>>),
}

impl Rules {
    pub(super) fn of_docker(file: &Path, context: &Path) -> Self {
        Self::Docker(read(file, |pattern| {
            Glob::new(context, pattern.trim_start_matches('/').as_ref())
        }))
    }

    /// Returns the rules of a path's parents, up to its repository or else the project's directory.
    pub(super) fn of_git_above(path: &Path, project: &Path) -> Self {
        let repository = path.ancestors().find(|path| path.join(".git").exists());
        let top = repository.unwrap_or(project);
        let inside: Vec<_> = path
            .ancestors()
            .take_while(|path| path.starts_with(top))
            .collect();
        let mut rules = Self::Git(Vec::new());
        for directory in inside.into_iter().rev() {
            // The path is watched on purpose, so rules that exclude all of it do not apply.
            if rules.excludes_directory(directory) {
                rules = Self::Git(Vec::new());
            }
            if directory != path {
                rules.enter(directory);
            }
        }
        rules
    }

    /// Adds a directory's own rules.
    pub(super) fn enter(&mut self, directory: &Path) {
        let Self::Git(rules) = self else { return };
        rules.extend(read(&directory.join(".gitignore"), |pattern| {
            if pattern.contains('/') {
                Glob::new(directory, pattern.trim_start_matches('/').as_ref())
            } else {
                Glob::new(directory, &Path::new("**").join(pattern))
            }
        }));
    }

    pub(super) fn excludes_file(&self, path: &Path) -> bool {
        match self {
            Self::None => false,
            Self::Git(rules) => excludes(rules, |rule| {
                !rule.is_for_directories && rule.files.matches(path)
            }),
            Self::Docker(rules) => excludes(rules, |rule| rule.files.covers(path)),
        }
    }

    pub(super) fn excludes_directory(&self, path: &Path) -> bool {
        match self {
            Self::None => false,
            Self::Git(rules) => excludes(rules, |rule| rule.files.matches(path)),
            // Unlike Git, Docker allows exceptions inside an excluded directory.
            Self::Docker(rules) => excludes(rules, |rule| {
                let base = &rule.files.base;
                let may_match_inside = base.starts_with(path) || path.starts_with(base);
                rule.files.covers(path) || (rule.is_exception && may_match_inside)
            }),
        }
    }
}

fn excludes(rules: &[Arc<Rule>], applies: impl Fn(&Rule) -> bool) -> bool {
    let last = rules.iter().rfind(|rule| applies(rule));
    last.is_some_and(|rule| !rule.is_exception)
}

fn read(file: &Path, parse: impl Fn(&str) -> Glob) -> Vec<Arc<Rule>> {
    let text = fs::read_to_string(file).unwrap_or_default();
    let mut rules = Vec::new();
    for line in text.lines().map(str::trim) {
        let pattern = line.strip_prefix('!').unwrap_or(line).trim_end_matches('/');
        if !pattern.is_empty() && !line.starts_with('#') {
            rules.push(Arc::new(Rule {
                files: parse(pattern),
                is_exception: line.starts_with('!'),
                is_for_directories: line.ends_with('/'),
            }));
        }
    }
    rules
}
