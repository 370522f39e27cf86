//! Guests in C, Python, Go and Rust that run to completion: arguments, environment variables,
//! files, exit codes, and what `why` says about their crashes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{
    Advice, Cluster, Embedded, User, eventually, eventually_within, python_component, wasi3_service,
};
use crate::tests;

tests! {
    a_program_in_go_starts_in_a_writable_root: [Program("go")],
    a_program_in_c_is_a_pod: [Python("ziglang")],
    a_program_in_python_is_a_pod: [Python("componentize_py")],
    why_quotes_a_panic_in_go: [Program("go")],
    why_quotes_a_panic_in_rust: [WasmTargets],
    why_quotes_a_panic_of_a_handler: [WasmTargets],
}

const PODS: &str = "/api/v1/namespaces/default/pods";

const C: &str = r#"
#undef NDEBUG
#include <assert.h>
#include <stdio.h>
#include <stdlib.h>

int main(int argc, char **argv) {
    assert(getenv("WORD") != NULL);
    printf("C says %s to %s\n", getenv("WORD"), argv[1]);
    return argc == 2 ? 4 : 5;
}
"#;

const PYTHON: &str = r#"
import os
import sys
import file_positions
from wit_world import exports


class Run(exports.Run):
    def run(self):
        if "POSITIONS" in os.environ:
            return file_positions.show()
        print("Python says", os.environ["WORD"], "to", sys.argv[1])
        for line in open("/etc/settings/greeting"):
            print(line.strip())
"#;

const FILE_POSITIONS: &str = include_str!("../../guests/programs/file_positions.py");

/// A program whose stack trace is longer than the log excerpt that `why` shows, and contains names
/// that look like errors.
const GO: &str = r#"
package main

func handleError(depth int) {
    if depth == 0 {
        panic("DB_URL is not set")
    }
    handleError(depth - 1)
}

func main() {
    handleError(20)
}
"#;

const RUST: &str = r#"
fn main() {
    eprintln!("warning: failed to read the cache");
    println!("{}", std::env::var("DB_URL").expect("DB_URL is not set"));
}
"#;

#[track_caller]
fn build(directory: &Path, arguments: &[&str]) {
    let built = Command::new("python3")
        .args(arguments)
        .current_dir(directory)
        .output()
        .expect("python3 runs");
    assert!(
        built.status.success(),
        "{}",
        String::from_utf8_lossy(&built.stderr)
    );
}

/// WASI's interfaces, from the crate that implements them.
fn interfaces() -> PathBuf {
    let metadata = Command::new(env!("CARGO"))
        .args(["metadata", "--locked", "--format-version", "1"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    assert!(
        metadata.status.success(),
        "cargo metadata: {}",
        String::from_utf8_lossy(&metadata.stderr)
    );
    let metadata: Value = serde_json::from_slice(&metadata.stdout).expect("cargo prints JSON");
    let packages = metadata["packages"].as_array().expect("there are packages");
    let wasi = packages
        .iter()
        .find(|package| package["name"] == "wasmtime-wasi")
        .expect("it is built on wasmtime-wasi");
    let manifest = Path::new(
        wasi["manifest_path"]
            .as_str()
            .expect("a package has a manifest"),
    );
    manifest.with_file_name("src").join("p2/wit")
}

/// Runs an image to completion and returns its pod.
fn run(cluster: &User, name: &str, phase: &str) -> Value {
    cluster
        .coracle(&[
            "image",
            "import",
            &format!("test/{name}:v1"),
            &format!("{name}.wasm"),
        ])
        .ok();
    cluster.apply(
        &json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {
                "restartPolicy": "Never",
                "containers": [{
                    "name": "main", "image": format!("test/{name}:v1"),
                    "args": ["you"], "command": [name],
                    "env": [{"name": "WORD", "value": "hello"}],
                    "volumeMounts": [{"name": "settings", "mountPath": "/etc/settings"}],
                }],
                "volumes": [{"name": "settings", "configMap": {"name": "settings"}}],
            },
        })
        .to_string(),
    );
    cluster.wait(&format!("{name} ends"), &format!("{PODS}/{name}"), |pod| {
        pod["status"]["phase"] == phase
    })
}

/// Runs an imported image without variables, and returns what `coracle why` says about its crash.
fn why_it_crashes(cluster: &User, name: &str) -> String {
    cluster.create_pod(
        "crash",
        &format!("test/{name}:v1"),
        json!({"restartPolicy": "Never"}),
    );
    cluster.wait("it crashes", &format!("{PODS}/crash"), |pod| {
        pod["status"]["phase"] == "Failed"
    });
    cluster.coracle(&["why", "pod/crash"]).stdout
}

/// Checks that the cause ends in `quote`, and that the log excerpt contains `logged`.
#[track_caller]
fn check_explanation(explanation: &str, quote: &str, logged: &str) {
    let cause = explanation.lines().next().unwrap_or_default();
    assert!(
        cause.ends_with(&format!("after it prints: {quote}")),
        "{explanation}"
    );
    let (_, log) = explanation
        .split_once("Last lines of container")
        .expect("it shows the log");
    assert!(log.contains(logged), "{explanation}");
}

fn cluster() -> Cluster {
    let cluster = Cluster::up();
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}, "data": {"greeting": "good morning"}});
    cluster.apply(&settings.to_string());
    cluster
}

fn a_program_in_c_is_a_pod() {
    let cluster = cluster();
    cluster.write("c.c", C);
    build(
        cluster.directory(),
        &[
            "-m",
            "ziglang",
            "cc",
            "-target",
            "wasm32-wasi",
            "-Os",
            "-o",
            "c.wasm",
            "c.c",
        ],
    );
    let pod = run(&cluster, "c", "Failed");
    assert_eq!(
        pod["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"],
        4
    );
    assert_eq!(cluster.logs("c"), "C says hello to you\n");
    let assertion = r#"Assertion failed: getenv("WORD") != NULL (c.c: main: 8)"#;
    check_explanation(&why_it_crashes(&cluster, "c"), assertion, assertion);
}

fn a_program_in_python_is_a_pod() {
    let cluster = cluster();
    cluster.write("app.py", PYTHON);
    cluster.write("file_positions.py", FILE_POSITIONS);
    let interfaces = interfaces();
    let main = "import sys; from componentize_py import script; sys.exit(script())";
    let world = [
        "-d",
        interfaces.to_str().expect("a path is UTF-8"),
        "-w",
        "wasi:cli/command@0.2.12",
    ];
    let rest = ["componentize", "app", "-o", "python.wasm"];
    let arguments = [&["-c", main][..], &world, &rest].concat();
    // The path of the interfaces names their version.
    let inputs = format!("{arguments:?}{PYTHON}{FILE_POSITIONS}");
    python_component("job", &inputs, &cluster.path("python.wasm"), || {
        build(cluster.directory(), &arguments);
    });
    run(&cluster, "python", "Succeeded");
    assert_eq!(
        cluster.logs("python"),
        "Python says hello to you\ngood morning\n"
    );
    check_explanation(
        &why_it_crashes(&cluster, "python"),
        "KeyError: 'WORD'",
        "KeyError: 'WORD'",
    );
    check_python_keeps_file_positions(&cluster);
}

/// This is no test of its own, because that would compile another interpreter. If a new
/// componentize-py can read a file that it appends to, update "File positions" in the guests'
/// reference, and Python's page.
fn check_python_keeps_file_positions(cluster: &User) {
    let env = json!([{"name": "POSITIONS", "value": "1"}]);
    let container = json!({"name": "main", "image": "test/python:v1", "env": env});
    let spec = json!({"restartPolicy": "Never", "containers": [container]});
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "files"}, "spec": spec});
    cluster.apply(&pod.to_string());
    // The program makes thousands of file calls, and a guest yields the CPU to the other tests.
    eventually_within(Duration::from_mins(5), "it ends", || {
        let pod = cluster.get(&format!("{PODS}/files"));
        match pod["status"]["phase"].as_str() {
            Some("Succeeded" | "Failed") => Ok(()),
            _ => Err(pod["status"].to_string()),
        }
    });
    assert_eq!(
        cluster.logs("files"),
        "11bb22 11bb22 ''\ncache_spill=ON: intact\ncache_spill=OFF: intact\n"
    );
}

fn a_program_in_go_starts_in_a_writable_root() {
    let cluster = cluster();
    let mut script = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../examples/guests/hello/build"
    ));
    assert!(
        script
            .arg("go-job")
            .arg(cluster.path("go.wasm"))
            .status()
            .expect("the script runs")
            .success()
    );
    run(&cluster, "go", "Succeeded");
    assert_eq!(cluster.logs("go"), "starting in /\n");
}

fn why_quotes_a_panic_in_go() {
    let cluster = Cluster::up();
    cluster.write("main.go", GO);
    let mut go = Command::new("go");
    go.args(["build", "-o", "go.wasm", "main.go"])
        .envs([("GOOS", "wasip1"), ("GOARCH", "wasm")]);
    assert!(
        go.current_dir(cluster.directory())
            .status()
            .expect("go runs")
            .success()
    );
    cluster
        .coracle(&["image", "import", "test/go:v1", "go.wasm"])
        .ok();
    check_explanation(
        &why_it_crashes(&cluster, "go"),
        "panic: DB_URL is not set",
        "panic: DB_URL is not set",
    );
}

fn why_quotes_a_panic_in_rust() {
    let cluster = Embedded::up();
    cluster.write("main.rs", RUST);
    let mut rustc = Command::new("rustc");
    // The working directory selects the toolchain, so name the source by its full path.
    rustc
        .args(["--target", "wasm32-wasip2"])
        .arg(cluster.path("main.rs"))
        .arg("-o")
        .arg(cluster.path("rust.wasm"));
    rustc.arg(format!(
        "--remap-path-prefix={}=src",
        cluster.directory().display()
    ));
    assert!(rustc.status().expect("rustc runs").success());
    cluster
        .coracle(&["image", "import", "test/rust:v1", "rust.wasm"])
        .ok();
    let quote = "DB_URL is not set: NotPresent (a panic at src/main.rs:4:44)";
    check_explanation(
        &why_it_crashes(&cluster, "rust"),
        quote,
        "DB_URL is not set: NotPresent",
    );
}

fn why_quotes_a_panic_of_a_handler() {
    let cluster = Embedded::up();
    std::fs::write(cluster.path("service.wasm"), wasi3_service()).expect("a file is written");
    cluster
        .coracle(&["image", "import", "test/service:v1", "service.wasm"])
        .ok();
    cluster.create_pod("web", "test/service:v1", json!({}));
    cluster.until_ready("pod/web");
    assert_eq!(
        cluster
            .http()
            .get(&format!("{PODS}/web:8080/proxy/trap"))
            .code,
        500
    );
    let cause = "The handler of container web fails after it prints: asked to (a panic at ";
    let explanation = eventually("`why` quotes the panic", || {
        let explanation = cluster.coracle(&["why", "pod/web"]).stdout;
        // The directory in the panic's location depends on where the repository is checked out.
        let location = explanation
            .strip_prefix(cause)
            .and_then(|rest| rest.lines().next());
        if location.is_some_and(|location| location.contains("service.rs:")) {
            Ok(explanation)
        } else {
            Err(explanation)
        }
    });
    let logs = Advice::at(&explanation, "it has each failure with its backtrace");
    assert!(logs.run(&cluster).ok().contains("service.rs:"));
}
