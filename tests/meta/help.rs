//! Generates the reference of the CLI from the binary's own help, so that the two cannot differ.
//!
//! `UPDATE_EXPECT=1 cargo test --workspace --test meta help` rewrites the page.

use std::fmt::Write as _;
use std::process::Command;

use crate::tidy::root;

const INTRODUCTION: &str = "\
# Commands

This page has the help of every command, as `coracle COMMAND --help` prints it on Linux. It is \
generated from the program, so change the comments in `crates/cli/src/args` instead of this file.
";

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

fn describe(name: &str, page: &mut String) {
    let help = help(name).unwrap_or_else(|| panic!("`{name}` has no help"));
    let depth = name.split(' ').count().max(2);
    let lines: Vec<&str> = help.trim_end().lines().map(str::trim_end).collect();
    let heading = "#".repeat(depth);
    let _ = write!(
        page,
        "\n{heading} {name}\n\n```text\n{}\n```\n",
        lines.join("\n")
    );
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
