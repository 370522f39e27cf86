//! The CLI parses, calls and prints. It reads objects through their types, and decides nothing by
//! the wording of a message. No crate has its own rule for a majority.

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

use crate::tidy::production_code;

/// Documents that have no type in Rust, and so are read with strings. So is the field `raw` of a
/// Compose key, because a type would drop the keys that the translation must refuse.
const UNTYPED: &[&str] = &[
    // The model that `docker compose config` prints.
    "crates/cli/src/compose/project.rs",
    // JSON Schema.
    "crates/cli/src/descriptions/kubernetes.rs",
];

/// The functions of `coracle_api::json` that read a field by its name.
const READERS: &[&str] = &[
    "at",
    "condition",
    "entries",
    "items",
    "member",
    "number",
    "strings",
    "text",
    "texts",
];

/// The methods that look for a part of a text.
const SEARCHES: &[&str] = &[
    "contains",
    "ends_with",
    "find",
    "split_once",
    "starts_with",
    "strip_prefix",
    "strip_suffix",
];

/// The names under which code has the text of a message.
const MESSAGES: &[&str] = &[
    "cause",
    "error",
    "message",
    "stderr",
    "summary",
    "to_string",
];

const READERS_OF_TEXT: &[&str] = &[
    // It shortens the backtraces in a guest's log, and so decides only what is shown.
    "crates/cli/src/command/dev/logs.rs",
    // An HTTP server for the unit tests.
    "crates/cli/src/connection/testing.rs",
];

fn cli_except(exempt: &[&str]) -> impl Iterator<Item = (String, String)> {
    production_code()
        .filter(|(path, _)| path.starts_with("crates/cli/src/") && !exempt.contains(&path.as_str()))
}

/// Returns the tokens of some code, and those within each pair of brackets. Unlike a syntax tree,
/// these include the arguments of macros.
fn sequences(code: TokenStream) -> Vec<Vec<TokenTree>> {
    let tokens: Vec<TokenTree> = code.into_iter().collect();
    let mut found = Vec::new();
    for token in &tokens {
        if let TokenTree::Group(group) = token {
            found.extend(sequences(group.stream()));
        }
    }
    found.push(tokens);
    found
}

fn is_word(token: &TokenTree, words: &[&str]) -> bool {
    matches!(token, TokenTree::Ident(name) if words.iter().any(|word| name == word))
}

fn is_symbol(token: &TokenTree, symbol: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == symbol)
}

/// Returns what is between a pair of brackets of one kind.
fn within(token: &TokenTree, brackets: Delimiter) -> Option<String> {
    match token {
        TokenTree::Group(group) if group.delimiter() == brackets => {
            Some(group.stream().to_string())
        }
        _ => None,
    }
}

/// Whether a token can be part of an expression such as `self.find(name)?["spec"]`.
fn is_of_operand(token: &TokenTree) -> bool {
    match token {
        TokenTree::Ident(_) => !is_word(token, &["if", "in", "let", "match", "mut", "return"]),
        TokenTree::Group(group) => group.delimiter() != Delimiter::Brace,
        TokenTree::Literal(literal) => literal.to_string().parse::<usize>().is_ok(),
        TokenTree::Punct(_) => is_symbol(token, '.') || is_symbol(token, '?'),
    }
}

/// Returns the expressions that read a field by a string. The accessors cannot write, so code that
/// builds an object may name its fields.
fn reads_by_string(code: &str) -> Vec<String> {
    let is_index = |token: &TokenTree| within(token, Delimiter::Bracket).is_some();
    let is_field = |token: &TokenTree| {
        within(token, Delimiter::Bracket).is_some_and(|index| index.starts_with('"'))
    };
    let mut found = Vec::new();
    for tokens in sequences(code.parse().expect("the code has valid tokens")) {
        for at in (0..tokens.len()).filter(|at| is_field(&tokens[*at])) {
            let before = tokens[..at].iter().rev();
            let start = at - before.take_while(|it| is_of_operand(it)).count();
            let end = at + tokens[at..].iter().take_while(|it| is_index(it)).count();
            let is_array = start == at;
            let is_borrowed_mutably = start > 0 && is_word(&tokens[start - 1], &["mut"]);
            let is_written = match &tokens[end..] {
                [TokenTree::Punct(sign), ..] if sign.as_char() == '=' => {
                    sign.spacing() == Spacing::Alone
                }
                [_, method, ..] => is_word(method, &["take"]),
                _ => false,
            };
            let is_compose = tokens[start..at].iter().any(|it| is_word(it, &["raw"]));
            if !(is_array || is_borrowed_mutably || is_written || is_compose) {
                let expression: TokenStream = tokens[start..end].iter().cloned().collect();
                found.push(expression.to_string());
            }
        }
    }
    found
}

/// Returns the calls that search a message, or search any text for several words.
fn searches_of_messages(code: &str) -> Vec<String> {
    let is_phrase = |argument: &str| {
        // A constant of the same file stands for its value.
        let constant = code.split_once(&format!("const {argument}: &str ="));
        let text = constant.map_or(argument, |(_, rest)| rest);
        let literal = text.split('"').nth(1).unwrap_or_default();
        literal.contains(' ') && literal.contains(char::is_alphabetic)
    };
    let mut found = Vec::new();
    for tokens in sequences(code.parse().expect("the code has valid tokens")) {
        for (at, call) in tokens.windows(3).enumerate() {
            if is_symbol(&call[0], '.')
                && is_word(&call[1], SEARCHES)
                && let Some(argument) = within(&call[2], Delimiter::Parenthesis)
            {
                let mut before = tokens[..at].iter().rev();
                let receiver = before.find(|it| matches!(it, TokenTree::Ident(_)));
                let is_closure = argument.starts_with('|');
                if receiver.is_some_and(|it| is_word(it, MESSAGES))
                    || !is_closure && is_phrase(&argument)
                {
                    found.push(format!("{}({argument})", call[1]));
                }
            }
        }
    }
    found
}

#[test]
fn the_cli_reads_known_types_through_their_accessors() {
    let mut found = Vec::new();
    for (path, code) in cli_except(UNTYPED) {
        let mut reads = reads_by_string(&code);
        for imported in code.split("coracle_api::json::").skip(1) {
            let names = imported.split([';', '(']).next().unwrap_or_default();
            let names = names.split(['{', '}', ',']).map(str::trim);
            reads.extend(
                names
                    .filter(|name| READERS.contains(name))
                    .map(str::to_owned),
            );
        }
        reads.extend(code.matches(".pointer(").map(str::to_owned));
        found.extend(reads.iter().map(|read| format!("{path}: {read}")));
    }
    assert!(
        found.is_empty(),
        "use `coracle_api::typed` or a struct:\n{}",
        found.join("\n")
    );
}

#[test]
fn the_cli_decides_nothing_by_the_text_of_a_message() {
    let mut found = Vec::new();
    for (path, code) in cli_except(READERS_OF_TEXT) {
        let mut searches = searches_of_messages(&code);
        searches.extend(code.matches("phrases::").map(str::to_owned));
        found.extend(searches.iter().map(|search| format!("{path}: {search}")));
    }
    assert!(
        found.is_empty(),
        "use a reason, a field or a type of error:\n{}",
        found.join("\n")
    );
}

#[test]
fn the_checks_of_the_cli_tell_reads_from_writes_and_messages_from_names() {
    for (code, reads) in [
        (r#"if pod["spec"] == other {}"#, 1),
        (r#"format!("{}", find(name)?["kind"])"#, 1),
        (r#"pod["spec"]["os"] = other["os"].clone();"#, 1),
        (
            r#"set(&mut draft.pod["spec"], key, ["a"]); for word in ["a"] {}"#,
            0,
        ),
    ] {
        assert_eq!(reads_by_string(code).len(), reads, "{code}");
    }
    for (code, searches) in [
        (r#"error.to_string().contains("refused")"#, 1),
        (r#"const UP: &str = "is up"; line.starts_with(UP)"#, 1),
        (r#"name.strip_suffix(".sql")"#, 0),
    ] {
        assert_eq!(searches_of_messages(code).len(), searches, "{code}");
    }
}

/// The simulator checks the product against its own arithmetic. The CLI needs none at all, because
/// the status says what the members survive.
#[test]
fn one_function_says_what_a_majority_is() {
    let mut found = Vec::new();
    for (path, code) in production_code() {
        if path.starts_with("crates/testing/swarm/") || path == "crates/core/base/src/quorum.rs" {
            continue;
        }
        let lines = code.lines().map(str::trim);
        for line in lines.filter(|line| !line.starts_with("//")) {
            let halves = ["/ 2", "* 2", "2 * "].iter().any(|it| line.contains(it));
            let counts_votes = ["voters", "votes", "copies.len()"]
                .iter()
                .any(|it| line.contains(it));
            let is_cli_rule = path.starts_with("crates/cli/") && line.contains(" majority(");
            if halves && counts_votes || is_cli_rule {
                found.push(format!("{path}: {line}"));
            }
        }
    }
    assert!(
        found.is_empty(),
        "use `coracle_base::majority`, or the status:\n{}",
        found.join("\n")
    );
}
