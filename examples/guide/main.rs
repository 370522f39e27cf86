//! The crate of `docs/guides/testing.md`, with its bug fixed. `scripts/testing-guide.sh` follows
//! the guide outside the workspace, bug included.
#![expect(missing_docs, reason = "the guide shows only the code")]

extern crate self as databases;

mod cluster;
#[path = "lib.rs"]
mod operator;
#[expect(
    clippy::print_stdout,
    reason = "the test prints the size of its search"
)]
mod search;

pub use operator::*;

#[test]
fn the_guide_has_these_files_word_for_word() {
    let blocks = |language| {
        include_str!("../../docs/guides/testing.md")
            .split("```")
            .filter_map(move |block| block.strip_prefix(language))
    };
    let side = |other| -> String {
        let lines = blocks("diff\n")
            .flat_map(str::lines)
            .filter(|line| !line.starts_with(other));
        lines.flat_map(|line| [&line[1..], "\n"]).collect()
    };
    let fixed: Vec<_> = blocks("rust\n")
        .map(|block| block.replace(&side('+'), &side('-')))
        .collect();
    let (files, rest) = fixed.split_at(2);
    assert_eq!(files, [include_str!("lib.rs"), include_str!("search.rs")]);
    assert_eq!(rest.join("\n"), include_str!("cluster.rs"));
}
