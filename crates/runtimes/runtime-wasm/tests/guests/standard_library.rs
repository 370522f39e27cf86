//! Tests the arguments, environment variables and files of a program that uses `std`.

use std::process::Command;
use std::sync::OnceLock;

use bytes::Bytes;
use coracle_runtime::{
    ContainerSpec, Mount, Propagation, RuntimeCommand, VolumeFile, VolumeSource,
};
use coracle_test_targets::needs_wasm_targets;

use crate::support::{POD, World, spec};

/// `tests/programs/everything.rs`, built once in each process that runs tests.
pub(crate) fn everything() -> &'static [u8] {
    static PROGRAM: OnceLock<Vec<u8>> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/everything.rs");
        let directory = tempfile::tempdir().unwrap();
        let built = directory.path().join("everything.wasm");
        let status = Command::new("rustc")
            .args([
                "--edition",
                "2024",
                "--target",
                "wasm32-wasip1",
                "-C",
                "opt-level=1",
                "-C",
                "strip=symbols",
                source,
                "-o",
            ])
            .arg(&built)
            .status()
            .unwrap();
        assert!(status.success(), "the program does not build");
        std::fs::read(built).unwrap()
    })
}

fn volume(name: &str, source: VolumeSource) -> RuntimeCommand {
    RuntimeCommand::WriteVolume {
        pod: POD.into(),
        volume: name.to_owned(),
        source,
    }
}

fn mount(volume: &str) -> Mount {
    Mount {
        volume: volume.to_owned(),
        path: format!("/{volume}"),
        sub_path: None,
        read_only: false,
        propagation: Propagation::None,
    }
}

fn given() -> RuntimeCommand {
    let word = VolumeFile {
        path: "sub/word".to_owned(),
        contents: Bytes::from_static(b"swordfish"),
        mode: 0o644,
        owner: None,
    };
    volume("given", VolumeSource::Files(vec![word]))
}

/// The output before the first random value.
const PRINTED: &str = r#"args ["main", "--all"]
HOSTNAME Ok("web-0")
given Ok("swordfish")
given is only read: Some(63)
ends in "there", cut to 5
moved Ok("hello!")
lists [("file", true), ("y", true), ("z", true)]
not empty: Some(55)
gone: true
outside: Err(Some(63))
a directory: Err(Some(8))
below a file: Err(Some(54))
there: Err(Some(63))
given stays: Err(Some(63))
no directory: true
slept 0 s, 0 s by the wall
"#;

/// Runs the program with `own` as its private directory.
fn check_with(own: VolumeSource) {
    let world = World::new();
    world.runtime.import("everything", everything()).unwrap();
    world.send(given());
    world.send(volume("own", own));
    let spec = ContainerSpec {
        args: vec!["--all".to_owned()],
        working_dir: Some("/own/start".to_owned()),
        mounts: vec![mount("given"), mount("own")],
        ..spec("everything")
    };
    let id = spec.id.clone();
    world.create(spec).unwrap();
    world.start(&id).unwrap();
    let exit = world.exit(&id);
    let printed = world.log(&id, "stdout");
    assert_eq!(
        (exit.code, exit.message.as_deref()),
        (200, Some("done")),
        "{printed}"
    );
    assert_eq!(printed.split_once("drawn").unwrap().0, PRINTED);
}

#[needs_wasm_targets]
#[test]
fn a_program_of_the_standard_library_finds_its_files_in_an_empty_dir() {
    check_with(VolumeSource::EmptyDir {
        size_limit: None,
        in_memory: false,
    });
}

#[needs_wasm_targets]
#[test]
fn it_finds_the_same_in_a_directory_of_the_node() {
    let node = tempfile::tempdir().unwrap();
    check_with(crate::mounts::host_path(
        node.path(),
        &[node.path().join("data")],
    ));
}
