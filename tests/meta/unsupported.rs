//! Every message that rejects something as unsupported has a row in
//! `docs/reference/unsupported.md`, and every row has a message.

use crate::layout::short_path;
use crate::tidy::{files, read};

/// The words that mark such a message, in lower case.
const WORDS: [&str; 6] = [
    "unsupported ",
    "not support",
    "cannot support",
    "no support",
    "is not implemented",
    "not yet supported",
];

/// The string literals of a source file up to its tests. Each run of white space becomes one space.
fn literals(source: &str) -> Vec<String> {
    let tests = source
        .match_indices("\n#[cfg(")
        .map(|(at, _)| at)
        .find(|at| {
            let mut lines = source[at + 1..].lines();
            lines.next().is_some_and(|line| line.contains("test"))
                && lines
                    .next()
                    .is_some_and(|line| line.starts_with("mod ") && line.ends_with('{'))
        });
    let mut rest = &source[..tests.unwrap_or(source.len())];
    let mut found = Vec::new();
    while let Some(first) = rest.chars().next() {
        let (text, after) = if rest.starts_with("//") {
            ("", rest.split_once('\n').unwrap_or_default().1)
        } else if let Some(after) = ["'\"'", "'\\\"'"]
            .iter()
            .find_map(|quote| rest.strip_prefix(quote))
        {
            ("", after)
        } else if let Some(raw) = rest.strip_prefix("r#\"") {
            raw.split_once("\"#").unwrap_or_default()
        } else if let Some(raw) = rest.strip_prefix("r\"") {
            raw.split_once('"').unwrap_or_default()
        } else if let Some(quoted) = rest.strip_prefix('"') {
            let mut is_escaped = false;
            let is_end = |letter| {
                let was_escaped = is_escaped;
                is_escaped = letter == '\\' && !was_escaped;
                letter == '"' && !was_escaped
            };
            quoted.split_once(is_end).unwrap_or_default()
        } else {
            ("", &rest[first.len_utf8()..])
        };
        found.extend((!text.is_empty()).then(|| {
            text.replace("\\\n", "")
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
        }));
        rest = after;
    }
    found
}

#[test]
fn literals_are_found_across_lines_but_not_in_comments_or_tests() {
    let source =
        "// \"a\"\nf('\"', \"b \\\" \\\n  c\", r#\"d\"e\"#);\n#[cfg(test)]\nmod tests {\n\"f\"";
    assert_eq!(literals(source), ["b \\\" c", "d\"e"]);
}

#[test]
fn the_messages_about_unsupported_things_equal_their_rows() {
    let page = read("docs/reference/unsupported.md");
    // A row begins with a part of the message and its file, both as code.
    let rows: Vec<(&str, &str)> = (page
        .lines()
        .filter_map(|row| row.strip_prefix("| `")?.split_once("` | `")))
    .map(|(part, rest)| (part, rest.split('`').next().unwrap_or_default()))
    .collect();
    let mut messages = Vec::new();
    for path in files("rs")
        .iter()
        .filter(|path| path.contains("/src/") && !path.contains("/tests"))
    {
        let Some(file) = short_path(path) else {
            continue;
        };
        let refuses = |text: &String| {
            WORDS
                .iter()
                .any(|words| text.to_lowercase().contains(words))
        };
        messages.extend(
            literals(&read(path))
                .into_iter()
                .filter(refuses)
                .map(|text| (text, file.clone())),
        );
    }
    let fits = |(part, place): &(&str, &str), (text, file): &(String, String)| {
        place == file && text.contains(part)
    };
    let unlisted: Vec<_> = messages
        .iter()
        .filter(|message| !rows.iter().any(|row| fits(row, message)))
        .collect();
    assert!(
        unlisted.is_empty(),
        "docs/reference/unsupported.md lacks rows for {unlisted:#?}"
    );
    let stale: Vec<_> = rows
        .iter()
        .filter(|row| !messages.iter().any(|message| fits(row, message)))
        .collect();
    assert!(
        stale.is_empty(),
        "the code lacks the messages of these rows of docs/reference/unsupported.md: {stale:#?}"
    );
    assert!(
        messages.len() > 30,
        "the test found only {} messages",
        messages.len()
    );
}
