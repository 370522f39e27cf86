//! Compares the hand-written tables of functions with the interface files that wasmtime-wasi ships.
//!
//! A linker refuses to define a name twice. So a name that these tests can define was missing.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use coracle_runtime_wasm::Linkers;
use wasmtime::{Config, Engine};

const MODULE: &str = "wasi_snapshot_preview1";

/// The source directory of wasmtime-wasi. Only Cargo knows whether it is in the registry cache or
/// vendored.
static WASMTIME_WASI: LazyLock<PathBuf> = LazyLock::new(|| {
    let version = cargo(&["-vV"]);
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    let metadata = cargo(&[
        "metadata",
        "--locked",
        "--format-version=1",
        "--filter-platform",
        host.unwrap(),
    ]);
    let metadata: serde_json::Value = serde_json::from_str(&metadata).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    let package = packages.iter().find(|one| one["name"] == "wasmtime-wasi");
    let manifest = package.unwrap()["manifest_path"].as_str().unwrap();
    Path::new(manifest).parent().unwrap().to_owned()
});

fn cargo(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    String::from_utf8(output.stdout).unwrap()
}

fn shipped(path: &str) -> String {
    std::fs::read_to_string(WASMTIME_WASI.join(path)).unwrap()
}

fn linkers() -> Linkers {
    let mut config = Config::new();
    config
        .wasm_component_model_async(true)
        .concurrency_support(true);
    Linkers::core(&Engine::new(&config).unwrap()).unwrap()
}

/// Returns the interface and the linked name of each function and resource in a WIT file that has
/// one declaration per line. A resource's definition includes its `[resource-drop]`.
fn declared(wit: &str) -> Vec<(String, String)> {
    let (_, package) = wit.split_once("package ").unwrap();
    let (package, _) = package.split_once(';').unwrap();
    let (package, version) = package.split_once('@').unwrap();
    let mut interface = String::new();
    let mut resource = None;
    let mut items = Vec::new();
    for line in wit.lines().filter(|line| !line.trim().starts_with("//")) {
        let words: Vec<&str> = line
            .split([' ', ':', ';', '(', '%'])
            .filter(|word| !word.is_empty())
            .collect();
        let name = match (words.as_slice(), resource) {
            (["interface", name, ..], _) => {
                interface = format!("{package}/{name}@{version}");
                continue;
            }
            (["}"], _) => {
                resource = None;
                continue;
            }
            (["resource", name, body @ ..], _) => {
                resource = (!body.is_empty()).then_some(*name);
                (*name).to_owned()
            }
            (["constructor", ..], Some(owner)) => format!("[constructor]{owner}"),
            ([name, "static", ..], Some(owner)) => format!("[static]{owner}.{name}"),
            ([name, "func" | "async", ..], Some(owner)) => format!("[method]{owner}.{name}"),
            ([name, "func" | "async", ..], None) => (*name).to_owned(),
            _ => continue,
        };
        items.push((interface.clone(), name));
    }
    items
}

#[test]
fn every_function_of_wasi_0_1_is_linked() {
    let witx = shipped("witx/p1/wasi_snapshot_preview1.witx");
    let mut names: Vec<&str> = witx
        .split("(export \"")
        .skip(1)
        .map(|rest| rest.split_once('"').unwrap().0)
        .collect();
    assert!(names.len() >= 46, "only found {names:?}");
    let mut linker = linkers().modules;
    names.push("nothing");
    names.retain(|name| linker.func_wrap(MODULE, name, || {}).is_ok());
    assert_eq!(names, ["nothing"]);
}

#[test]
fn every_function_and_resource_of_wasi_filesystem_is_linked() {
    let mut linker = linkers().components;
    for version in ["p2", "p3"] {
        let mut items = declared(&shipped(&format!("src/{version}/wit/deps/filesystem.wit")));
        assert!(items.len() >= 27, "only found {items:?}");
        let unknown = (items[0].0.clone(), "nothing".to_owned());
        items.push(unknown.clone());
        items.retain(|(interface, name)| {
            let mut instance = linker.instance(interface).unwrap();
            instance.func_wrap(name, |_, (): ()| Ok(())).is_ok()
        });
        assert_eq!(items, [unknown]);
    }
}

#[test]
fn every_offered_interface_is_linked() {
    let mut linker = linkers().components;
    let mut is_free = |name: &str| linker.root().func_wrap(name, |_, (): ()| Ok(())).is_ok();
    for name in Linkers::core_interfaces() {
        assert!(!is_free(&name), "{name} is not in the linker");
    }
    assert!(is_free("wasi:cli/nothing@0.2.12"));
}
