//! Generates the reference of the CLI from the binary's own help, so that the two cannot differ.
//!
//! `UPDATE_EXPECT=1 cargo test --workspace --test meta help` rewrites the page.

use std::fmt::Write as _;
use std::process::Command;

use crate::tidy::root;

const INTRODUCTION: &str = "\
# Commands

This page has the help of every command, as `coracle COMMAND --help` prints it on Linux, but without \
the options that they share. All commands take `--log-format` and `--help`. Those that talk to a \
running cluster also take these:

| option | effect |
| --- | --- |
| `--data-dir DIR` | selects the cluster by its data directory, instead of the kubeconfig's context `coracle` |
| `--kubeconfig FILE` | uses this file instead of `$KUBECONFIG` or `~/.kube/config` |

<!-- This page is generated, so change the comments in `crates/cli/src/args` instead. -->
";
/// The heading of `--data-dir` and `--kubeconfig`.
const SELECTION: &str = "Cluster selection:";

/// Returns the help of a command such as `coracle volume restore`, if the binary has it.
fn help(name: &str) -> Option<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_coracle-under-test"))
        .args(name.split(' ').skip(1))
        .arg("--help")
        .output()
        .expect("the binary runs");
    // The usage lines have the name of the file that runs.
    let help = String::from_utf8_lossy(&output.stdout).replace("coracle-under-test", "coracle");
    output.status.success().then_some(help)
}

/// Returns the commands that a help lists. They follow the usage, each under a heading.
fn subcommands(help: &str) -> Vec<&str> {
    let sections = help
        .split("\n\n")
        .skip_while(|it| !it.starts_with("Usage:"));
    let mut sections = sections.take_while(|it| !it.starts_with("Options:"));
    if !sections
        .next()
        .is_some_and(|usage| usage.contains("COMMAND"))
    {
        return Vec::new();
    }
    let lists = sections.take_while(|it| !it.starts_with("Arguments:"));
    let rows = lists.flat_map(|list| list.lines().skip(1));
    let names = rows.filter_map(|row| row.split_whitespace().next());
    names.filter(|name| *name != "help").collect()
}

/// Returns the lines of a help without the options that [`INTRODUCTION`] names.
fn own_lines(help: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = Vec::new();
    let mut heading = "";
    let mut is_shared = false;
    for line in help.lines().map(str::trim_end) {
        let text = line.trim_start();
        let indent = line.len() - text.len();
        if indent == 0 && !line.is_empty() {
            heading = line;
            is_shared = false;
        } else if indent <= 6 && text.starts_with('-') {
            let shared: &[&str] = match heading {
                SELECTION => &["--data-dir", "--kubeconfig", "--log-format", "-h,"],
                _ => &["--log-format", "-h,"],
            };
            is_shared = shared.iter().any(|name| text.starts_with(name));
        }
        if !is_shared || line.is_empty() {
            lines.push(line);
        }
    }
    lines
}

/// Joins lines into paragraphs, and leaves out the headings that have nothing below them.
fn without_empty_sections(lines: &[&str]) -> String {
    let paragraphs = lines.split(|line| line.is_empty());
    let paragraphs: Vec<&[&str]> = paragraphs.filter(|it| !it.is_empty()).collect();
    let kept = paragraphs.iter().enumerate().filter(|&(index, lines)| {
        let next = paragraphs.get(index + 1);
        !matches!(lines, ["Options:" | SELECTION]) || next.is_some_and(|it| it[0].starts_with(' '))
    });
    let kept: Vec<String> = kept.map(|(_, lines)| lines.join("\n")).collect();
    kept.join("\n\n")
}

fn describe(name: &str, page: &mut String) {
    let help = help(name).unwrap_or_else(|| panic!("`{name}` has no help"));
    let depth = name.split(' ').count().max(2);
    let text = without_empty_sections(&own_lines(&help));
    let heading = "#".repeat(depth);
    let _ = write!(page, "\n{heading} {name}\n\n```text\n{text}\n```\n");
    for subcommand in subcommands(&help) {
        describe(&format!("{name} {subcommand}"), page);
    }
}

#[test]
fn the_reference_of_the_commands_is_up_to_date() {
    let mut page = INTRODUCTION.to_owned();
    describe("coracle", &mut page);
    assert!(page.contains("\n### coracle volume restore\n"));
    expect_test::expect_file![root().join("docs/reference/commands.md")].assert_eq(&page);
}
