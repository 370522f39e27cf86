//! The cost of WebAssembly pods: requests and static files beside other servers, the effect of
//! hostile guests on a service, and the first response of a service that was scaled to zero.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::Report;

mod files;
mod from_zero;
mod hostile;
mod ingress;
mod neighbors;
mod nginx;
mod pages;
mod reads;
mod routes;
pub(crate) mod serving;
pub mod sqlite;

pub use serving::{ARGUMENT, main};

/// The parts of this bench; `wasm` selects all that need no `CORACLE_BENCH_PROGRAM`.
pub const PARTS: [&str; 10] = [
    "wasm-http",
    "wasm-earlier",
    "wasm-pages",
    "wasm-sqlite",
    "wasm-reads",
    "wasm-neighbors",
    "wasm-ingress",
    "wasm-files",
    "wasm-hostile",
    "wasm-from-zero",
];

/// Sleeps forever, an hour at a time.
pub(crate) const SLEEPS: &str = r#"(module
  (import "wasi_snapshot_preview1" "poll_oneoff" (func $poll (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (func (export "_start")
    (i32.store (i32.const 144) (i32.const 1))
    (i64.store (i32.const 152) (i64.const 3600000000000))
    (loop $again (drop (call $poll (i32.const 128) (i32.const 256) (i32.const 1) (i32.const 320))) (br $again))))"#;

/// How long a part may take.
const PART_MAX: Duration = Duration::from_mins(5);

/// Runs the selected parts. The HTTP guests are built under `target`.
pub async fn measure(
    report: &mut Report,
    wanted: impl Fn(&str) -> bool,
    target: &Path,
) -> anyhow::Result<()> {
    if [
        "wasm-http",
        "wasm-earlier",
        "wasm-ingress",
        "wasm-hostile",
        "wasm-from-zero",
    ]
    .into_iter()
    .any(&wanted)
    {
        let guests = tokio::task::block_in_place(|| build(target))?;
        if wanted("wasm-http") {
            in_time("wasm-http", serving::measure(report, &guests)).await?;
        }
        if wanted("wasm-earlier") {
            in_time("wasm-earlier", serving::beside_earlier(report, &guests)).await?;
        }
        if wanted("wasm-ingress") {
            in_time("wasm-ingress", ingress::measure(report, &guests)).await?;
        }
        if wanted("wasm-hostile") {
            in_time("wasm-hostile", hostile::measure(report, &guests, target)).await?;
        }
        if wanted("wasm-from-zero") {
            in_time("wasm-from-zero", from_zero::measure(report, &guests)).await?;
        }
    }
    if wanted("wasm-pages") {
        let guests = tokio::task::block_in_place(|| pages::build(target))?;
        in_time("wasm-pages", pages::measure(report, &guests)).await?;
    }
    if wanted("wasm-sqlite") {
        let built = tokio::task::block_in_place(|| built(target, "benches/guests", "--examples"))?;
        let module = built.join("examples/orders.wasm");
        in_time("wasm-sqlite", sqlite::measure(report, &module)).await?;
    }
    if wanted("wasm-reads") {
        let built = tokio::task::block_in_place(|| built(target, "benches/guests", "--examples"))?;
        let module = built.join("examples/reads.wasm");
        in_time("wasm-reads", reads::measure(report, &module)).await?;
    }
    if wanted("wasm-neighbors") {
        let built = tokio::task::block_in_place(|| built(target, "benches/guests", "--examples"))?;
        let modules = built.join("examples");
        in_time("wasm-neighbors", neighbors::measure(report, &modules)).await?;
    }
    if wanted("wasm-files") {
        in_time("wasm-files", files::measure(report)).await?;
    }
    Ok(())
}

async fn in_time(part: &str, work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let done = tokio::time::timeout(PART_MAX, work).await;
    done.with_context(|| format!("{part} takes longer than {PART_MAX:?}"))?
        .with_context(|| part.to_owned())
}

/// The guests that are built from source.
struct Guests {
    /// The guest for WASI 0.2: an instance for each request.
    hello2: PathBuf,
    /// The guest for WASI 0.3: instances that answer many requests.
    hello3: PathBuf,
}

/// Builds the guests of a workspace and returns their directory. It needs Rust's wasm32-wasip2
/// target.
pub(crate) fn built(target: &Path, manifest: &str, kind: &str) -> anyhow::Result<PathBuf> {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    // Each workspace gets its own target directory, because their dependencies differ.
    let target = target.join(manifest.replace('/', "-"));
    let built = Command::new(env!("CARGO"))
        .args([
            "build",
            "--quiet",
            "--locked",
            "--release",
            kind,
            "--target",
            "wasm32-wasip2",
        ])
        .arg("--manifest-path")
        .arg(root.join(manifest).join("Cargo.toml"))
        .arg("--target-dir")
        .arg(&target)
        // These flags are meant for the host's build.
        .env_remove("CARGO_ENCODED_RUSTFLAGS")
        .status()
        .context("cargo cannot be started")?;
    ensure!(built.success(), "the guests of {manifest} do not build");
    Ok(target.join("wasm32-wasip2/release"))
}

/// Builds the services, which takes a while the first time.
fn build(target: &Path) -> anyhow::Result<Guests> {
    let serving = built(target, "benches/guests", "--examples")?.join("examples");
    Ok(Guests {
        hello2: serving.join("hello2.wasm"),
        hello3: serving.join("hello3.wasm"),
    })
}

/// Builds the hostile guests of the tests, and returns them by name.
fn build_hostile(target: &Path) -> anyhow::Result<[(&'static str, PathBuf); 2]> {
    let files = built(target, "tests/guests", "--bins")?;
    let tasks = built(
        target,
        "crates/runtimes/runtime-wasm/tests/programs/wasi3",
        "--examples",
    )?
    .join("examples");
    Ok([
        ("hostile", files.join("hostile.wasm")),
        ("command", tasks.join("command.wasm")),
    ])
}
