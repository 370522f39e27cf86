//! The patterns of `.gitignore`, `.dockerignore` and Spin's manifests.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use glob::{MatchOptions, Pattern};
use ignore::Match;
use ignore::gitignore::Gitignore;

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

/// A line of `.dockerignore`. One with a backslash escape matches nothing.
#[derive(Debug)]
pub(super) struct Rule {
    files: Glob,
    is_exception: bool,
}

/// The rules that apply in a directory. The last one that matches decides.
#[derive(Clone, Debug)]
pub(super) enum Rules {
    None,
    Git(Vec<Arc<Gitignore>>),
    Docker(Arc<[Rule]>),
}

impl Rules {
    pub(super) fn of_docker(file: &Path, context: &Path) -> Self {
        let text = coracle_os::input::read_text(file).unwrap_or_default();
        let mut rules = Vec::new();
        for line in text.lines().map(str::trim) {
            let pattern = line.strip_prefix('!').unwrap_or(line).trim_matches('/');
            if !pattern.is_empty() && !line.starts_with('#') {
                rules.push(Rule {
                    files: Glob::new(context, pattern.as_ref()),
                    is_exception: line.starts_with('!'),
                });
            }
        }
        Self::Docker(rules.into())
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
        let Self::Git(files) = self else { return };
        // As in Git, a malformed line does not affect the others.
        let (file, _malformed) = Gitignore::new(directory.join(".gitignore"));
        files.push(Arc::new(file));
    }

    pub(super) fn excludes_file(&self, path: &Path) -> bool {
        match self {
            Self::None => false,
            Self::Git(files) => git_excludes(files, |file| file.matched(path, false).map(drop)),
            Self::Docker(rules) => excludes(rules, |rule| rule.files.covers(path)),
        }
    }

    pub(super) fn excludes_directory(&self, path: &Path) -> bool {
        match self {
            Self::None => false,
            Self::Git(files) => git_excludes(files, |file| file.matched(path, true).map(drop)),
            // Unlike Git, Docker allows exceptions inside an excluded directory.
            Self::Docker(rules) => excludes(rules, |rule| {
                let base = &rule.files.base;
                let may_match_inside = base.starts_with(path) || path.starts_with(base);
                rule.files.covers(path) || (rule.is_exception && may_match_inside)
            }),
        }
    }
}

fn excludes(rules: &[Rule], applies: impl Fn(&Rule) -> bool) -> bool {
    let last = rules.iter().rfind(|rule| applies(rule));
    last.is_some_and(|rule| !rule.is_exception)
}

fn git_excludes(files: &[Arc<Gitignore>], decide: impl Fn(&Gitignore) -> Match<()>) -> bool {
    let mut decisions = files.iter().map(|file| decide(file));
    let innermost = decisions.rfind(|decision| !decision.is_none());
    innermost.is_some_and(|decision| decision.is_ignore())
}
