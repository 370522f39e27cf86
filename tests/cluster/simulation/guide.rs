//! The test with which the simulation guide begins.

use std::fs;
use std::process::{Command, Output};

use coracle_test_targets::needs_wasm_targets;

use crate::support::component::built_project;

const IN_CHILD: &str = "CORACLE_TEST_GUIDE_CHILD";

/// Runs the sample in a process of its own, whose directory has this program and its manifest.
fn run_sample(program: &[u8]) -> Output {
    let directory = tempfile::tempdir().unwrap();
    let manifest = include_str!("../../../examples/todo/todo.yaml");
    fs::write(directory.path().join("todo.yaml"), manifest).unwrap();
    fs::write(directory.path().join("todo.wasm"), program).unwrap();
    Command::new(std::env::current_exe().unwrap())
        .args([
            "simulation::guide::the_sample_passes",
            "--exact",
            "--nocapture",
        ])
        .env(IN_CHILD, "1")
        .current_dir(&directory)
        .output()
        .unwrap()
}

fn todo() -> Vec<u8> {
    fs::read(built_project("../examples/todo", &[]).join("todo.wasm")).unwrap()
}

#[test]
fn the_guide_begins_with_the_sample_word_for_word() {
    let guide = include_str!("../../../docs/guides/simulation.md");
    let (_header, sample) = include_str!("guide_sample.rs").split_once("\n\n").unwrap();
    let sample = sample.replace("pub(super) fn", "#[test]\nfn");
    assert_eq!(
        guide.split("```").nth(1).unwrap(),
        format!("rust,ignore\n{sample}")
    );
}

#[needs_wasm_targets]
#[test]
fn the_sample_passes() {
    if std::env::var_os(IN_CHILD).is_some() {
        return super::guide_sample::every_item_is_added_once().unwrap();
    }
    let run = run_sample(&todo());
    assert!(
        String::from_utf8_lossy(&run.stdout).contains("ok. 1 passed"),
        "{run:?}"
    );
}

#[needs_wasm_targets]
#[test]
fn without_unique_titles_the_sample_prints_one_report_with_both_inserts() {
    const KEYWORD: &[u8] = b"UNIQUE";
    // This has the effect of the guide's change to the source, without another build.
    let mut program = todo();
    let start = program.windows(KEYWORD.len()).position(|it| it == KEYWORD);
    program[start.unwrap()..][..KEYWORD.len()].fill(b' ');

    let report = String::from_utf8(run_sample(&program).stderr).unwrap();
    assert_eq!(
        report.matches("assertion `left == right`").count(),
        1,
        "{report}"
    );
    for part in ["guide_sample.rs:", "smallest plan: ", "replay: add `.seed("] {
        assert!(report.contains(part), "{part}: {report}");
    }
    assert!(!report.contains("warning"), "{report}");
    let is_repeated = |rest: &str| {
        let title = rest.split('"').next().unwrap();
        report
            .matches(&format!("VALUES (?) with \"{title}\""))
            .count()
            > 1
    };
    assert!(
        report.split("VALUES (?) with \"").skip(1).any(is_repeated),
        "{report}"
    );
}
