//! The documents match the repository: links have targets, commands are valid, and the book has
//! every page.

use crate::tidy::{files, read, root};

/// The anchor of a heading, by GitHub's rule.
fn anchor(heading: &str) -> String {
    let words = heading
        .trim_start_matches('#')
        .trim()
        .to_lowercase()
        .replace(' ', "-");
    words
        .chars()
        .filter(|letter| letter.is_alphanumeric() || matches!(letter, '-' | '_'))
        .collect()
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let mut broken = Vec::new();
    for page in files("md") {
        let prose: String = read(&page).split("```").step_by(2).collect();
        let links = prose
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let own = root().join(&page);
            let target = if file.is_empty() {
                own
            } else {
                own.with_file_name(file)
            };
            let found = if heading.is_empty() {
                target.exists()
            } else {
                let text = std::fs::read_to_string(target).unwrap_or_default();
                text.lines()
                    .any(|line| line.starts_with('#') && anchor(line) == heading)
            };
            if !found {
                broken.push(format!("{page}: {link}"));
            }
        }
    }
    assert!(
        broken.is_empty(),
        "links without a target:\n{}",
        broken.join("\n")
    );
}

/// The `coracle` commands of a page's console blocks, without what only a shell reads.
fn commands(page: &str) -> Vec<String> {
    let blocks = page.split("```").filter(|it| it.starts_with("console"));
    let sessions = blocks.collect::<String>().replace("\\\n", " ");
    let command = |line: &str| {
        let (_machine, rest) = line.split_once("$ coracle ")?;
        let ends = [" |", " >", " 2>", " &", " #", " <"];
        let end = ends.iter().filter_map(|end| rest.find(end)).min();
        Some(format!("coracle {}", &rest[..end.unwrap_or(rest.len())]))
    };
    sessions.lines().filter_map(command).collect()
}

#[test]
fn the_parser_accepts_every_command_of_the_manual() {
    let mut parsed = 0;
    let mut wrong = Vec::new();
    for page in files("md") {
        for command in commands(&read(&page)) {
            parsed += 1;
            if let Err(error) = crate::advice::parse(&command.replace("ADDRESS", "192.0.2.1")) {
                wrong.push(format!("{page}: {command}\n{error}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(parsed > 100, "the test found only {parsed} commands");
}

#[test]
fn the_book_has_every_page() {
    let summary = read("docs/SUMMARY.md");
    for page in files("md")
        .iter()
        .filter_map(|path| path.strip_prefix("docs/"))
    {
        assert!(
            page == "SUMMARY.md" || summary.contains(&format!("]({page})")),
            "docs/SUMMARY.md lacks {page}"
        );
    }
}

/// The lines of the first table of profile settings for dependencies, in a page or a doc comment.
fn dependency_profile(path: &str) -> Vec<String> {
    read(path)
        .lines()
        .map(|line| line.trim_start_matches("//!").trim())
        .skip_while(|line| *line != r#"[profile.dev.package."*"]"#)
        .take_while(|line| !line.is_empty() && *line != "```")
        .map(str::to_owned)
        .collect()
}

#[test]
fn every_first_example_has_the_same_profile() {
    let measured = dependency_profile("docs/guides/library.md");
    assert!(measured.iter().any(|line| line == "debug = false"));
    for path in [
        "crates/coracle/src/lib.rs",
        "docs/guides/embedding.md",
        "docs/guides/testing.md",
        "tests/host/Cargo.toml",
    ] {
        assert_eq!(dependency_profile(path), measured, "{path}");
    }
}
