//! The files of an image as a guest's root, and the choice of a module among them.

use coracle_runtime::{ContainerError, ContainerSpec, RuntimeCommand, RuntimeEvent};
use coracle_runtime_wasm::WasmOptions;
use serde_json::{Value, json};

use crate::registry::{IMAGE_CONFIG, digest};
use crate::support::{World, spec};

/// Builds a tar archive. An entry whose contents begin with `/` becomes a link.
fn tar(entries: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, bytes) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        if bytes.starts_with(b"/") {
            header.set_entry_type(tar::EntryType::Symlink);
            archive
                .append_link(&mut header, path, str::from_utf8(bytes).unwrap())
                .unwrap();
        } else {
            header.set_size(bytes.len() as u64);
            archive.append_data(&mut header, path, *bytes).unwrap();
        }
    }
    archive.into_inner().unwrap()
}

/// An OCI archive of an image for WASI.
fn archive(config: &Value, layers: &[Vec<u8>]) -> Vec<u8> {
    let describe = |kind: &str, bytes: &[u8]| json!({"mediaType": kind, "digest": digest(bytes), "size": bytes.len()});
    let config = json!({"os": "wasi", "architecture": "wasm", "config": config})
        .to_string()
        .into_bytes();
    let described: Vec<_> = layers
        .iter()
        .map(|layer| describe("application/vnd.oci.image.layer.v1.tar", layer))
        .collect();
    let manifest =
        json!({"schemaVersion": 2, "config": describe(IMAGE_CONFIG, &config), "layers": described});
    let manifest = manifest.to_string().into_bytes();
    let index = json!({"schemaVersion": 2, "manifests": [describe("application/vnd.oci.image.manifest.v1+json", &manifest)]});
    let blobs = layers.iter().chain([&config, &manifest]);
    let mut files: Vec<_> = blobs
        .map(|blob| {
            (
                format!("blobs/{}", digest(blob).replace(':', "/")),
                blob.clone(),
            )
        })
        .collect();
    files.push(("index.json".into(), index.to_string().into_bytes()));
    tar(&files
        .iter()
        .map(|(name, bytes)| (name.as_str(), bytes.as_slice()))
        .collect::<Vec<_>>())
}

/// A module that exits with the first byte of the file `page` plus `more`, or with just `more`. It
/// then changes the file's first byte.
fn module(more: u8) -> Vec<u8> {
    wat::parse_str(format!(
        r#"(module
        (import "wasi_snapshot_preview1" "path_open" (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_pread" (func $read (param i32 i32 i32 i64 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_pwrite" (func $write (param i32 i32 i32 i64 i32) (result i32)))
        (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
        (memory (export "memory") 1) (data (i32.const 0) "page\40\00\00\00\01\00\00\00\00\00\00\00\01\00\00\00")
        (func (export "_start")
            (drop (call $open (i32.const 3) (i32.const 1) (i32.const 0) (i32.const 4) (i32.const 0) (i64.const 70) (i64.const 0)
                (i32.const 0) (i32.const 32)))
            (drop (call $read (i32.load (i32.const 32)) (i32.const 4) (i32.const 1) (i64.const 0) (i32.const 36)))
            (drop (call $write (i32.load (i32.const 32)) (i32.const 12) (i32.const 1) (i64.const 0) (i32.const 36)))
            (call $exit (i32.add (i32.load8_u (i32.const 64)) (i32.const {more})))))"#
    ))
    .unwrap()
}

fn run(world: &World, instance: u32, command: &[&str]) -> Result<i32, String> {
    let mut spec = ContainerSpec {
        command: command.iter().map(|word| (*word).to_owned()).collect(),
        ..spec("app")
    };
    spec.id.instance = instance;
    let id = spec.id.clone();
    if let Err(ContainerError::Create(why)) = world.create(spec) {
        return Err(why);
    }
    world.start(&id).unwrap();
    Ok(world.exit(&id).code)
}

fn with_files_layer() -> Vec<u8> {
    let lower = tar(&[
        ("static/index", &[10]),
        ("app/server.wasm", &module(1)),
        ("data", &vec![0; 1 << 20]),
    ]);
    let upper = tar(&[
        ("static/index", &[20]),
        ("page", b"/static/index"),
        ("app/migrate.wasm", &module(2)),
    ]);
    archive(
        &json!({"Cmd": ["/app/server.wasm"], "Env": ["PATH=/app"]}),
        &[lower, upper],
    )
}

#[test]
fn each_start_has_the_files_of_the_layers_and_its_command_chooses_the_module() {
    let world = World::new();
    world.runtime.import("app", &with_files_layer()).unwrap();
    assert_eq!(run(&world, 0, &[]), Ok(21));
    assert_eq!(run(&world, 1, &["/app/migrate.wasm"]), Ok(22));
    assert_eq!(run(&world, 2, &["migrate.wasm", "up"]), Ok(22));
    assert!(
        run(&world, 3, &["/app/other.wasm"])
            .unwrap_err()
            .contains("\"/app/other.wasm\" is no file of the image")
    );
    assert!(
        run(&world, 4, &["/data"])
            .unwrap_err()
            .contains("does not begin as a WebAssembly module")
    );
    world.send(RuntimeCommand::MeasureStorage(spec("app").id.pod));
    let used = world.host.wait("StorageMeasured", |event| match event {
        RuntimeEvent::StorageMeasured { used, .. } => Some(used.clone()),
        _ => None,
    });
    assert!(
        used.total() < 1 << 20,
        "the image's files do not count: {used:?}"
    );
    let size = world.runtime.list()[0].files.as_ref().unwrap().size;
    assert_eq!(used.image_copies, size, "one copy for all restarts");
}

#[test]
fn an_image_without_an_entry_point_runs_its_only_module_or_needs_a_command() {
    let world = World::new();
    world
        .runtime
        .import(
            "app",
            &archive(&json!({}), &[tar(&[("a.wasm", &module(1))])]),
        )
        .unwrap();
    assert_eq!(
        (run(&world, 0, &[]), run(&world, 1, &["a.wasm"])),
        (Ok(1), Ok(1))
    );
    world
        .runtime
        .import(
            "app",
            &archive(
                &json!({}),
                &[tar(&[("a.wasm", &module(1)), ("b.wasm", &module(2))])],
            ),
        )
        .unwrap();
    assert!(
        run(&world, 2, &[])
            .unwrap_err()
            .contains("name one in the container's command")
    );
    assert_eq!(run(&world, 3, &["b.wasm"]), Ok(2));
}

#[test]
fn a_link_in_an_image_cannot_point_the_node_at_a_host_directory() {
    let world = World::new();
    let outside = tempfile::tempdir().unwrap();
    let target = outside.path().to_str().unwrap();
    let layer = tar(&[
        ("a.wasm", &module(1)),
        ("dev", target.as_bytes()),
        (&format!("{}/file", &target[1..]), b""),
    ]);
    world
        .runtime
        .import("app", &archive(&json!({}), &[layer]))
        .unwrap();
    assert_eq!(run(&world, 0, &[]), Ok(1));
    assert_eq!(
        std::fs::read_dir(outside.path()).unwrap().count(),
        0,
        "the termination message is in the guest's root"
    );
}

#[test]
fn the_files_outlast_a_restart_and_go_with_the_last_name() {
    let state = tempfile::tempdir().unwrap();
    let mut options = WasmOptions::default();
    options.state_dir = Some(state.path().to_owned());
    let world = World::with(options.clone());
    let files = state.path().join("images/files");
    for name in ["app", "same"] {
        world.runtime.import(name, &with_files_layer()).unwrap();
    }
    assert_eq!(run(&world, 0, &["migrate.wasm"]), Ok(22));
    world.end();
    std::fs::create_dir(files.join("left-by-a-killed-import")).unwrap();
    let world = World::with(options);
    let count = || std::fs::read_dir(&files).unwrap().count();
    assert!(world.runtime.remove("same").unwrap());
    assert_eq!((run(&world, 1, &["migrate.wasm"]), count()), (Ok(22), 1));
    assert!(world.runtime.remove("app").unwrap());
    assert_eq!(count(), 0);
}

#[test]
fn an_archive_with_a_damaged_layer_is_refused() {
    let mut damaged = with_files_layer();
    damaged[4_096] ^= 1;
    let why = World::new()
        .runtime
        .import("app", &damaged)
        .unwrap_err()
        .to_string();
    assert!(why.contains("is missing or damaged"), "{why}");
}

#[test]
fn no_container_starts_from_damaged_files_and_a_new_import_replaces_them() {
    let state = tempfile::tempdir().unwrap();
    let mut options = WasmOptions::default();
    options.state_dir = Some(state.path().to_owned());
    let world = World::with(options);
    let image = world.runtime.import("app", &with_files_layer()).unwrap();
    let files = world.runtime.images().files(&image).unwrap();
    for (instance, file) in [(0, "app/migrate.wasm"), (2, "static/index")] {
        std::fs::write(files.join(file), module(66)).unwrap();
        let why = run(&world, instance, &["migrate.wasm"]).unwrap_err();
        assert!(why.contains("is damaged"), "{file}: {why}");
        world.runtime.import("app", &with_files_layer()).unwrap();
        assert_eq!(
            run(&world, instance + 1, &["migrate.wasm"]),
            Ok(22),
            "{file}"
        );
    }
}
