//! The comments in a migration that are directives to its tool. As in those tools, a directive is a
//! whole line, and the SQL around it is not parsed.

use super::Refusal;

/// How directives begin. One that is not known may change what its tool would run.
const DIRECTIVE_PREFIXES: &[&str] = &[
    "+goose",
    "+migrate",
    "migrate:up",
    "migrate:down",
    "atlas:checkpoint",
    "atlas:delimiter",
    "atlas:txtar",
    "liquibase formatted",
];
/// The words with which tools and people head the statements that undo a migration.
const UNDO_WORDS: &[&str] = &["down", "downs", "downgrade", "revert", "rollback", "undo"];
/// The words that may accompany them in such a heading.
const FILLER_WORDS: &[&str] = &[
    "begin",
    "goose",
    "migrate",
    "migration",
    "script",
    "section",
    "sql",
];

/// The part of a file that applies its migration.
#[derive(Debug, Default)]
pub(super) struct Forward {
    pub(super) sql: String,
    /// The migrations that yoyo would apply first, without their extension.
    pub(super) dependencies: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Section {
    Up,
    Down,
}

#[derive(Debug)]
enum Line<'a> {
    Sql,
    /// An empty line, or a comment without an effect.
    Inert,
    Begins(Section),
    /// It looks like the start of a [`Section::Down`], but in no form that is supported.
    UndoHeading,
    Depends(&'a str),
}

pub(super) fn forward_part(contents: &str) -> Result<Forward, Refusal> {
    let mut forward = Forward::default();
    let mut section = None;
    let mut has_sql = false;
    let mut undo_heading: Option<&str> = None;
    for original in contents.split_inclusive('\n') {
        // Files that were joined have a byte order mark where each of them began.
        let line = original.trim_start_matches('\u{feff}').trim();
        match Line::parse(line)? {
            Line::Begins(_) if section.is_none() && has_sql => {
                return Err(Refusal::OutsideSection(line.to_owned()));
            }
            Line::Begins(next) => section = Some(next),
            // Once a file has named its tool, only that tool's directives have a meaning.
            _ if section.is_some() => {}
            Line::Sql => {
                if let Some(heading) = undo_heading {
                    return Err(Refusal::UnknownUndo(heading.to_owned()));
                }
                has_sql = true;
            }
            Line::UndoHeading => undo_heading = Some(line),
            Line::Depends(names) => {
                let names = names.split_whitespace().map(str::to_owned);
                forward.dependencies.extend(names);
            }
            Line::Inert => {}
        }
        if section != Some(Section::Down) {
            forward.sql.push_str(original);
        }
    }
    Ok(forward)
}

impl<'a> Line<'a> {
    fn parse(line: &'a str) -> Result<Self, Refusal> {
        if line.is_empty() {
            return Ok(Self::Inert);
        }
        let Some(comment) = comment_of(line) else {
            return Ok(Self::Sql);
        };
        if let Some(names) = comment.strip_prefix("depends:") {
            return Ok(Self::Depends(names));
        }
        let comment = comment.to_ascii_lowercase();
        let is_directive = DIRECTIVE_PREFIXES
            .iter()
            .any(|prefix| comment.starts_with(prefix));
        let words: Vec<&str> = comment.split_whitespace().collect();
        // `+migrate` belongs to sql-migrate, and `migrate:` to dbmate.
        match words[..] {
            ["+goose" | "+migrate", "up"] | ["migrate:up"] | ["migrate:up", "transaction:true"] => {
                Ok(Self::Begins(Section::Up))
            }
            ["+goose" | "+migrate", "down", ..] | ["migrate:down", ..] => {
                Ok(Self::Begins(Section::Down))
            }
            // SQLite finds the end of a statement by itself.
            ["+goose" | "+migrate", "statementbegin" | "statementend"] => Ok(Self::Inert),
            ["+goose", "no", "transaction"]
            | ["+migrate", "up", "notransaction"]
            | ["migrate:up", "transaction:false"]
            | ["transactional:", "false"]
            | ["atlas:txmode", "none"]
            | ["no-transaction"] => Err(Refusal::NoTransaction(line.to_owned())),
            _ if is_directive => Err(Refusal::Directive(line.to_owned())),
            _ if is_undo_heading(&comment) || is_undo_heading(title_of(&comment)) => {
                Ok(Self::UndoHeading)
            }
            _ => Ok(Self::Inert),
        }
    }
}

/// Returns the text of a line that is one comment.
fn comment_of(line: &str) -> Option<&str> {
    if let Some(block) = line.strip_prefix("/*") {
        let (comment, rest) = block.split_once("*/")?;
        return rest.is_empty().then_some(comment.trim());
    }
    // Play's evolutions use `#`.
    let comment = line.strip_prefix("--").or(line.strip_prefix('#'))?;
    Some(comment.trim_start_matches('-').trim())
}

/// Returns a comment without the remark that may follow a heading, as in `Down (drops the table)`.
fn title_of(comment: &str) -> &str {
    let remarks = ["(", ":", ",", " - ", " / ", "—", " for "];
    let start = remarks.iter().filter_map(|start| comment.find(start)).min();
    &comment[..start.unwrap_or(comment.len())]
}

/// Recognizes `Down`, `//@UNDO`, `!Downs`, `+tool Down` and the like, but not a sentence.
fn is_undo_heading(comment: &str) -> bool {
    let words: Vec<&str> = comment
        .split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty() && !FILLER_WORDS.contains(word))
        .collect();
    match words[..] {
        [word] => UNDO_WORDS.contains(&word),
        [_tool, word] => comment.contains(['+', ':', '@']) && UNDO_WORDS.contains(&word),
        // This is tern's separator.
        ["create", "above", "drop", "below"] => true,
        _ => false,
    }
}
