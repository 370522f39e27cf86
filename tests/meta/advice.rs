//! A command that a message advises must work, so a test runs it as the message has printed it.
//!
//! A test does that with `Advice::at(message, "WORDS")`. These checks look for the same words in
//! the product's string literals, and so learn which commands are followed. `unfollowed.txt` lists
//! all others, each under its reason.

#[path = "../e2e/harness/commands.rs"]
mod commands;

use std::collections::BTreeSet;

use proc_macro2::{TokenStream, TokenTree};

use crate::help::help;
use crate::tidy::{files, production_code, read};
use commands::{command_at, commands_in};

const LIST: &str = "tests/meta/unfollowed.txt";
/// The heading of the commands that a test follows from some other message.
const ELSEWHERE: &str = "# A test follows the same command from another message.";
/// The heading of the texts that only look like a command to run.
const NOT_ADVICE: &str = "# The text names or describes a command, or only resembles one.";
/// The only subcommand or verb that no test follows from any message. It needs systemd or launchd.
const UNTESTED: &str = "coracle service";
/// How many of a command's words say what it does, as in `coracle volume restore`.
const WORDS_MAX: usize = 3;

/// Returns a command without its arguments and options.
fn name_of(command: &str) -> String {
    let is_fixed = |word: &&str| {
        word.starts_with(|c: char| c.is_ascii_lowercase())
            && word.chars().all(|c| c.is_ascii_lowercase() || c == '-')
    };
    let words = command.split([' ', '{']).take_while(is_fixed);
    let words: Vec<&str> = words.take(WORDS_MAX).collect();
    match words[..] {
        // The third word of these is a kind.
        ["kubectl", verb, _] if verb != "rollout" => format!("kubectl {verb}"),
        _ => words.join(" "),
    }
}

/// A command in the source.
struct Site {
    file: String,
    command: String,
    is_followed: bool,
}

impl Site {
    fn name(&self) -> String {
        name_of(&self.command)
    }

    /// The program and its first word, if the program is `coracle` or kubectl.
    fn verb(&self) -> Option<String> {
        let name = self.name();
        let words: Vec<&str> = name.split(' ').collect();
        match words[..] {
            [program @ ("coracle" | "kubectl"), verb, ..] => Some(format!("{program} {verb}")),
            _ => None,
        }
    }

    fn row(&self) -> String {
        format!(
            "{}: {}",
            crate::layout::short_path(&self.file).expect("the file is in a crate"),
            self.name()
        )
    }
}

fn tokens(code: &str) -> TokenStream {
    code.parse().expect("the code has valid tokens")
}

/// Returns the string literals of some code in their order, without its documentation.
fn literals(code: TokenStream) -> Vec<String> {
    let mut found = Vec::new();
    let mut tokens = code.into_iter().peekable();
    if matches!(tokens.peek(), Some(TokenTree::Ident(name)) if name == "doc") {
        return found;
    }
    for token in tokens {
        match token {
            TokenTree::Group(group) => found.extend(literals(group.stream())),
            TokenTree::Literal(literal) => {
                if let syn::Lit::Str(text) = syn::Lit::new(literal) {
                    found.push(text.value());
                }
            }
            TokenTree::Ident(_) | TokenTree::Punct(_) => {}
        }
    }
    found
}

/// Returns the last argument of each call of `Advice::at` or `Advice::awaited`.
fn followed_words(code: TokenStream) -> Vec<String> {
    let mut found = Vec::new();
    let mut path = String::new();
    for token in code {
        let TokenTree::Group(group) = token else {
            path += &token.to_string();
            continue;
        };
        if ["Advice::at", "Advice::awaited"]
            .iter()
            .any(|it| path.ends_with(it))
        {
            let last = group
                .stream()
                .into_iter()
                .filter(|it| it.to_string() != ",")
                .last();
            found.extend(literals(last.into_iter().collect()));
        }
        found.extend(followed_words(group.stream()));
        path.clear();
    }
    found
}

fn sites() -> Vec<Site> {
    let tests = files("rs")
        .into_iter()
        .filter(|path| path.starts_with("tests/e2e/"));
    let followed: Vec<String> = tests
        .flat_map(|path| followed_words(tokens(&read(&path))))
        .collect();
    let mut sites = Vec::new();
    let mut matches = vec![Vec::new(); followed.len()];
    for (file, code) in production_code() {
        let text = literals(tokens(&code)).join("\n");
        let commands = commands_in(&text);
        for (words, matches) in followed.iter().zip(&mut matches) {
            matches.extend(command_at(&text, &commands, words).map(|index| sites.len() + index));
        }
        sites.extend(commands.into_iter().map(|command| Site {
            file: file.clone(),
            command: text[command].to_owned(),
            is_followed: false,
        }));
    }
    let mut unclear = Vec::new();
    for (words, matches) in followed.iter().zip(matches) {
        // Messages with the same words need a call each.
        let calls = followed.iter().filter(|other| *other == words).count();
        if (1..=calls).contains(&matches.len()) {
            for index in matches {
                sites[index].is_followed = true;
            }
        } else {
            let rows: Vec<String> = matches.iter().map(|index| sites[*index].row()).collect();
            unclear.push(format!("{words:?} leads to {rows:?}"));
        }
    }
    assert!(
        unclear.is_empty(),
        "a test's words must lead to one command in the source:\n{}",
        unclear.join("\n")
    );
    sites
}

/// A row of the list, and the heading above it.
struct Excuse {
    row: String,
    reason: String,
}

fn excuses() -> Vec<Excuse> {
    let mut reason = "";
    let mut found = Vec::new();
    let list = read(LIST);
    for row in list.lines().filter(|row| !row.is_empty()) {
        if row.starts_with('#') {
            reason = row;
        } else {
            found.push(Excuse {
                row: row.to_owned(),
                reason: reason.to_owned(),
            });
        }
    }
    found
}

#[test]
fn a_test_follows_each_advised_command_or_the_list_says_why_not() {
    let sites = sites();
    assert!(
        sites.len() > 100,
        "only {} commands were found",
        sites.len()
    );
    let (followed, mut others): (Vec<Site>, Vec<Site>) =
        sites.into_iter().partition(|site| site.is_followed);
    let names: BTreeSet<String> = followed.iter().map(Site::name).collect();
    let verbs: BTreeSet<String> = followed.iter().filter_map(Site::verb).collect();
    let mut wrong = Vec::new();
    for Excuse { row, reason } in excuses() {
        let Some(index) = others.iter().position(|site| site.row() == row) else {
            wrong.push(format!("delete from {LIST}: {row}"));
            continue;
        };
        let site = others.remove(index);
        let lacks_name = reason == ELSEWHERE && !names.contains(&site.name());
        let lacks_verb = site
            .verb()
            .is_some_and(|verb| verb != UNTESTED && !verbs.contains(&verb));
        if lacks_name || lacks_verb && reason != NOT_ADVICE {
            wrong.push(format!("no test follows this from any message: {row}"));
        }
    }
    for site in others {
        wrong.push(format!(
            "follow with `Advice::at`: {}    ({})",
            site.row(),
            site.command
        ));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn each_advised_coracle_command_has_a_real_subcommand_and_real_options() {
    let mut excuses = excuses();
    excuses.retain(|excuse| excuse.reason == NOT_ADVICE);
    let mut wrong = Vec::new();
    for site in sites() {
        let is_advice = excuses.iter().all(|excuse| excuse.row != site.row());
        if !is_advice || !site.command.starts_with("coracle ") {
            continue;
        }
        for command in site.command.split(" && ") {
            let mut options = command
                .split([' ', '{'])
                .filter(|word| word.starts_with('-') && *word != "-");
            let is_real = help(&name_of(command)).is_some_and(|help| {
                let words: Vec<&str> = help.split([' ', ',', '[', '\n']).collect();
                options.all(|option| words.contains(&option))
            });
            if !is_real {
                wrong.push(format!("{}: {command}", site.file));
            }
        }
    }
    assert!(wrong.is_empty(), "the binary lacks:\n{}", wrong.join("\n"));
}
