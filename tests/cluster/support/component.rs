//! The programs in `tests/guests`, built once per test run.

use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

/// The component of a program, or of a library as `examples/NAME`.
pub(crate) fn component(name: &str) -> Vec<u8> {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let directory = BUILT.get_or_init(|| built_project("guests", &["--bins", "--examples"]));
    std::fs::read(directory.join(format!("{name}.wasm"))).unwrap()
}

/// Builds the Cargo project at a path relative to `tests`, and returns the directory of its programs.
pub(crate) fn built_project(path: &str, targets: &[&str]) -> PathBuf {
    let manifest = format!("{}/{path}/Cargo.toml", env!("CARGO_MANIFEST_DIR"));
    let target = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("test-guests");
    let built = Command::new(env!("CARGO"))
        .args(["build", "--quiet", "--release", "--locked"])
        .args(targets)
        .args(["--target", "wasm32-wasip2", "--manifest-path", &manifest])
        .arg("--target-dir")
        .arg(&target)
        .env_remove("CARGO_ENCODED_RUSTFLAGS")
        .status()
        .unwrap();
    assert!(built.success(), "{manifest} does not build");
    target.join("wasm32-wasip2/release")
}

/// Builds one of the programs that the runtime's own tests run.
pub(crate) fn program(name: &str, target: &str) -> Vec<u8> {
    let source = format!(
        "{}/../crates/runtimes/runtime-wasm/tests/programs/{name}.rs",
        env!("CARGO_MANIFEST_DIR")
    );
    let directory = tempfile::tempdir().unwrap();
    let built = directory.path().join("program.wasm");
    let flags = [
        "--edition",
        "2024",
        "--target",
        target,
        "-C",
        "opt-level=1",
        "-C",
        "strip=symbols",
    ];
    let status = Command::new("rustc")
        .args(flags)
        .arg(source)
        .arg("-o")
        .arg(&built)
        .status()
        .unwrap();
    assert!(status.success(), "the program does not build");
    std::fs::read(built).unwrap()
}
