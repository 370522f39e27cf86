//! The programs of `docs/reference/guests.md`, built by their own toolchains and run as pods.

use std::path::Path;
use std::process::{Command, ExitCode};

use serde_json::{Value, json};

use crate::harness::{Cluster, Embedded, User, eventually, python_component, rustc_prints};
use crate::tests;

tests! {
    a_program_in_python_says_that_it_compiles_and_is_served: [Python("componentize_py")],
    a_program_in_c_is_served: [Python("ziglang")],
    a_program_in_zig_is_served: [Python("ziglang")],
    programs_in_rust_are_served: [WasmTargets],
    the_built_in_module_is_a_build_of_its_source: [WasmTargets, PinnedRust],
    a_program_in_go_is_served: [Program("go")],
}

const PODS: &str = "/api/v1/namespaces/default/pods";
const TOP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const TARGET: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/web");

fn build(example: &str, file: &Path) {
    let mut script = Command::new(format!("{TOP}/examples/guests/hello/build"));
    script
        .env(
            "CARGO_TARGET_DIR",
            concat!(env!("CARGO_TARGET_TMPDIR"), "/hello"),
        )
        .env_remove("CARGO_ENCODED_RUSTFLAGS");
    let built = script
        .arg(example)
        .arg(file)
        .output()
        .expect("the script runs");
    assert!(
        built.status.success(),
        "{}",
        String::from_utf8_lossy(&built.stderr)
    );
}

fn the_built_in_module_is_a_build_of_its_source() {
    let cargo = |command: &[&str], flags: &[String]| {
        let mut cargo = Command::new(env!("CARGO"));
        cargo
            .args(command)
            .arg("--locked")
            .current_dir(format!("{TOP}/examples/guests"));
        cargo
            .env("CARGO_TARGET_DIR", TARGET)
            .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
        let output = cargo
            .env_remove("CARGO_INCREMENTAL")
            .output()
            .expect("cargo runs");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        output.stdout
    };
    // Panic messages name source files, whose directories differ between machines.
    let metadata: Value =
        serde_json::from_slice(&cargo(&["metadata", "--format-version=1"], &[])).expect("JSON");
    let fetched = metadata["packages"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|package| !package["source"].is_null());
    let directories = fetched.filter_map(|package| {
        Path::new(package["manifest_path"].as_str()?)
            .parent()?
            .parent()
    });
    let mut flags: Vec<_> = directories
        .map(|directory| format!("--remap-path-prefix={}=crates", directory.display()))
        .collect();
    let sysroot = rustc_prints(&["--print", "sysroot"]);
    let version = rustc_prints(&["-vV"]);
    let commit = version
        .lines()
        .find_map(|line| line.strip_prefix("commit-hash: "))
        .expect("rustc names its commit");
    flags.push(format!(
        "--remap-path-prefix={sysroot}/lib/rustlib/src/rust=/rustc/{commit}"
    ));
    cargo(&["build", "--release", "--target", "wasm32-wasip2"], &flags);
    let built = std::fs::read(format!("{TARGET}/wasm32-wasip2/release/web.wasm"))
        .expect("the module is built");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        return std::fs::write(format!("{TOP}/crates/cli/images/web.wasm"), built)
            .expect("the module is written");
    }
    assert!(
        built == coracle_cli::BUILTIN_IMAGES[0].1,
        "the module differs from its source: see examples/guests/README.md"
    );
}

/// Checks that the page shows an example's source, builds the example, and creates its pod.
fn launch(cluster: &User, source: &str) {
    let read = |path: String| std::fs::read_to_string(path).expect("the file is in the repository");
    let shown = read(format!("{TOP}/docs/reference/guests.md"));
    assert!(
        shown.contains(&read(format!("{TOP}/examples/guests/hello/{source}"))),
        "guests.md differs from {source}"
    );
    let (name, _) = source.split_once('/').expect("an example has a directory");
    let file = cluster.path("hello.wasm");
    if name == "python" {
        let inputs = ["build", source, "python/app.wit"]
            .map(|input| read(format!("{TOP}/examples/guests/hello/{input}")));
        python_component("hello", &inputs.concat(), &file, || build(name, &file));
    } else {
        build(name, &file);
    }
    let image = format!("test/{name}:v1");
    cluster
        .coracle(&["image", "import", &image, "hello.wasm"])
        .ok();
    let container = json!({"name": "main", "image": image, "ports": [{"containerPort": 8080}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [container]}});
    assert_eq!(cluster.http().json("POST", PODS, &pod).code, 201);
}

fn check_served(cluster: &User, name: &str, language: &str) {
    let path = format!("{PODS}/{name}:8080/proxy/");
    let greeting = format!("Hello from {language}\n");
    eventually("the pod answers", || {
        let response = cluster.http().get(&path);
        if response.text == greeting {
            Ok(())
        } else {
            Err(response)
        }
    });
    assert_eq!(
        cluster.http().get(&path).text,
        greeting,
        "it takes a second connection"
    );
}

fn a_program_in_c_is_served() {
    let cluster = Embedded::up();
    launch(&cluster, "c/main.c");
    check_served(&cluster, "c", "C");
}

fn a_program_in_zig_is_served() {
    let cluster = Embedded::up();
    launch(&cluster, "zig/main.zig");
    check_served(&cluster, "zig", "zig");
}

fn programs_in_rust_are_served() {
    let cluster = Embedded::up();
    launch(&cluster, "rust-net/main.rs");
    launch(&cluster, "rust-http/src/lib.rs");
    check_served(&cluster, "rust-net", "Rust");
    check_served(&cluster, "rust-http", "Rust");
}

/// A large image gets its own process, so that the optimizing compilation stops when that process
/// exits.
fn a_program_in_go_is_served() {
    let cluster = Cluster::up();
    launch(&cluster, "go/main.go");
    check_served(&cluster, "go", "Go");
}

fn a_program_in_python_says_that_it_compiles_and_is_served() {
    let cluster = Cluster::up();
    launch(&cluster, "python/app.py");
    let waits = |pod: &Value| {
        pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"] == "Compiling"
    };
    cluster.wait(
        "the pod reports why it is waiting",
        &format!("{PODS}/python"),
        waits,
    );
    let explanation = cluster
        .read("/coracle/v1/why?kind=pod&name=python")
        .ok()
        .text;
    assert!(
        !explanation.contains("The cause is unknown"),
        "{explanation}"
    );
    check_served(&cluster, "python", "Python");
    let events = cluster.events("reason=Compiling");
    assert!(
        events.starts_with("Compiling image \"test/python:v1\" ("),
        "{events}"
    );
}

mod dice {
    coracle::bindgen!(Dice {
        inline: "package test:dice; world dice { export roll: func(seeds: bool) -> u64; }"
    });

    pub(super) const WIT: &str =
        "package test:dice; world dice { export roll: func(seeds: bool) -> u64; }";
    pub(super) const SOURCE: &str = "
import random, wit_world

class WitWorld(wit_world.WitWorld):
    def roll(self, seeds):
        if seeds:
            random.seed()
        with open('/tmp/rolls', 'a'):
            print('rolling', flush=True)
        return random.getrandbits(64)
";
}

/// Checks that an initialized Python plugin can print and use files, and that it gets a warning
/// about `random` whose remedy works. Only `.ci/nightly` runs this, because it compiles Python twice.
#[tokio::main(flavor = "current_thread", start_paused = true)]
pub(crate) async fn python_plugin() -> ExitCode {
    let user = User::new();
    let file = user.path("dice.wasm");
    python_component("dice", &[dice::WIT, dice::SOURCE].concat(), &file, || {
        user.write("dice.wit", dice::WIT);
        user.write("app.py", dice::SOURCE);
        let built = Command::new("python3")
            .args(["-c", "import componentize_py; componentize_py.script()"])
            .args(["-d", "dice.wit", "componentize", "app", "-o", "dice.wasm"])
            .current_dir(user.directory())
            .output()
            .expect("Python runs");
        assert!(built.status.success(), "{built:?}");
    });
    let log = std::fs::File::create(user.path("log")).expect("a file is created");
    let subscriber = tracing_subscriber::fmt().with_writer(log).finish();
    let _logging = tracing::subscriber::set_default(subscriber);

    let builder = coracle::Cluster::builder().clock(coracle::ClusterClock::Virtual);
    let cluster = builder.nodes(1).start().await.expect("the cluster starts");
    let plugin = cluster
        .plugin::<dice::Dice>("dice")
        .wasm(std::fs::read(file).expect("the plugin is built"))
        .disk(1 << 20)
        .initialize("", async |p, store| {
            p.call_roll(store, false).await.map(drop)
        })
        .deploy()
        .await
        .expect("the plugin is deployed");
    let roll = async |seeds: bool| {
        let call = plugin.call(async move |p, store| p.call_roll(store, seeds).await);
        call.await.expect("the call succeeds")
    };
    assert_eq!(roll(false).await, roll(false).await);
    assert_ne!(roll(true).await, roll(true).await);
    let log = std::fs::read_to_string(user.path("log")).expect("the log is text");
    assert!(log.contains("call `random.seed()`"), "{log}");
    cluster.shutdown().await.expect("the cluster stops");
    ExitCode::SUCCESS
}
