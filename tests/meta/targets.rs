//! Finds unused dependencies, crates that are built twice, and tests that no binary includes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::metadata::{Metadata, Target};

/// Dependencies that a crate has only for their features, or that only a submodule of a binary
/// uses.
const FOR_FEATURES: &[(&str, &str)] = &[("coracle-benches", "k8s-openapi")];

/// The fence labels of examples that are not compiled.
const NO_RUST: &[&str] = &["console", "ignore", "json", "rust,ignore", "text", "yaml"];

/// Returns the sources of a target: every file below a library's root, or just the root file of a
/// binary.
fn sources(target: &Target) -> Vec<PathBuf> {
    fn walk(directory: &Path, found: &mut Vec<PathBuf>) {
        for entry in std::fs::read_dir(directory).expect("a directory can be read") {
            let path = entry.expect("an entry can be read").path();
            if path.is_dir() {
                walk(&path, found);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    if !target.library {
        return vec![target.root.clone()];
    }
    let mut found = Vec::new();
    walk(
        target.root.parent().expect("a file is in a directory"),
        &mut found,
    );
    found
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The name by which code refers to a package's library.
fn library_name(package: &str) -> String {
    match package {
        "rustls-webpki" => "webpki".to_owned(),
        _ => package.replace('-', "_"),
    }
}

/// An unused dependency still has to be built before its crate.
#[test]
fn every_dependency_is_used() {
    for package in Metadata::read()
        .members()
        .filter(|package| package.name != "coracle-features")
    {
        let text: String = package
            .targets
            .iter()
            .flat_map(sources)
            .map(|path| read(&path))
            .collect();
        for dependency in package.normal_dependencies() {
            let name = dependency.name.as_str();
            let library = library_name(name);
            let uses = [format!("{library}::"), format!("with = \"{library}\"")];
            let is_used = uses.iter().any(|path| text.contains(path));
            assert!(
                is_used || FOR_FEATURES.contains(&(package.name.as_str(), name)),
                "{} does not use {name}",
                package.name
            );
        }
    }
}

#[test]
fn targets_built_without_tests_have_none() {
    let metadata = Metadata::read();
    let targets = metadata.members().flat_map(|package| &package.targets);
    // The CLI's unit tests have a target of their own.
    let targets = targets.filter(|target| target.name != "coracle_cli");
    for target in
        targets.filter(|target| !target.tested && !target.name.starts_with("build-script"))
    {
        for path in sources(target) {
            let has_test = read(&path)
                .lines()
                .any(|line| line.trim_start().starts_with("#[test]"));
            assert!(
                !has_test,
                "{} has a test, and the manifest says `test = false`",
                path.display()
            );
        }
    }
}

#[test]
fn documentation_that_is_not_tested_has_no_example_in_rust() {
    let metadata = Metadata::read();
    let targets = metadata.members().flat_map(|package| &package.targets);
    for target in targets.filter(|target| target.library && !target.examples_tested) {
        for path in sources(target) {
            let text = read(&path);
            let comments = text.lines().map(str::trim_start).filter_map(|line| {
                line.strip_prefix("///")
                    .or_else(|| line.strip_prefix("//!"))
                    .map(str::trim_start)
            });
            // Every second fence ends an example.
            let languages = comments
                .filter_map(|line| line.strip_prefix("```"))
                .step_by(2);
            for language in languages {
                assert!(
                    NO_RUST.contains(&language),
                    "{} has an example, and the manifest says `doctest = false`",
                    path.display()
                );
            }
        }
    }
}

/// Each package with its features, as cargo resolves them for these arguments.
fn features(arguments: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo
        .args([
            "tree",
            "--locked",
            "--color=never",
            "--prefix=none",
            "--format={p} {f}",
        ])
        .args(arguments);
    let output = cargo
        // A contributor may have told cargo to unify the features of the whole workspace.
        .env("CARGO_RESOLVER_FEATURE_UNIFICATION", "selected")
        .current_dir(crate::tidy::root())
        .output()
        .expect("cargo runs");
    assert!(
        output.status.success(),
        "cargo tree: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

#[test]
fn the_readmes_second_command_rebuilds_nothing_after_the_first() {
    let twice = &features(&["--edges=no-dev"]) - &features(&[]);
    assert!(twice.is_empty(), "`cargo test` adds features to {twice:#?}");
    let metadata = Metadata::read();
    let is_default = |name: &str| matches!(name, "coracle-cli" | "coracle-features");
    for package in metadata.members().filter(|one| is_default(&one.name)) {
        let has_unit_tests = package.targets.iter().any(|one| one.library && one.tested);
        assert!(
            !has_unit_tests,
            "`cargo test` builds {} again",
            package.name
        );
    }
}

#[test]
fn the_tests_rebuild_no_third_party_crate_after_the_readmes_first_command() {
    let mut twice = &features(&["--edges=no-dev"]) - &features(&["--workspace"]);
    // The tests add `client` to the first two, and `descriptions` to the CLI.
    let with_more_features = ["coracle v", "coracle-search v", "coracle-cli v"];
    twice.retain(|line| !with_more_features.iter().any(|name| line.starts_with(name)));
    assert!(
        twice.is_empty(),
        "the tests add features to these; enable those in tests/features/Cargo.toml: {twice:#?}"
    );
}

#[test]
fn the_readmes_commands_build_no_kubernetes_client() {
    for line in features(&[]) {
        let is_heavy = ["kube", "k8s-openapi", "schemars"]
            .iter()
            .any(|name| line.starts_with(name));
        assert!(!is_heavy, "`cargo run` or `cargo test` builds {line}");
    }
}

#[test]
fn only_the_features_for_tests_give_a_host_tokios_test_util() {
    let has_test_util = |enabled| {
        let packages = features(&["--package=coracle", "--edges=normal", "--features", enabled]);
        packages
            .iter()
            .any(|line| line.starts_with("tokio ") && line.contains("test-util"))
    };
    assert!(!has_test_util(
        "client,diagnostics,docker,redis,sqlite,telemetry"
    ));
    assert!(has_test_util("testing"));
}
