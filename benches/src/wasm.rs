//! The cost of WebAssembly pods. The parts measure starts, short containers and pods, requests
//! against a native server, and ten thousand pods on a node. Others measure CPU limits, the effect
//! of hostile guests, and a computing guest's share beside a service.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::{Report, cpu};

mod density;
mod files;
mod from_zero;
mod hostile;
mod ingress;
mod nginx;
mod pages;
mod port;
mod routes;
pub(crate) mod serving;
mod shares;
mod short;

pub(crate) use density::SLEEPS;
pub(crate) use port::ENDS;
pub use serving::{ARGUMENT, main};

/// The parts of this bench; `wasm` selects all that need no `CORACLE_BENCH_PROGRAM`.
pub const PARTS: [&str; 11] = [
    "wasm-start",
    "wasm-short",
    "wasm-http",
    "wasm-pages",
    "wasm-ingress",
    "wasm-files",
    "wasm-hostile",
    "wasm-shares",
    "wasm-density",
    "wasm-cpu",
    "wasm-from-zero",
];

/// How long a part may take.
const PART_MAX: Duration = Duration::from_mins(5);

/// Runs the selected parts. The HTTP guests are built under `target`.
pub async fn measure(
    report: &mut Report,
    wanted: impl Fn(&str) -> bool,
    target: &Path,
) -> anyhow::Result<()> {
    if wanted("wasm-start") {
        in_time("wasm-start", port::starts(report)).await?;
    }
    if wanted("wasm-short") {
        in_time("wasm-short", async {
            port::short(report).await?;
            short::measure(report).await
        })
        .await?;
    }
    if [
        "wasm-http",
        "wasm-ingress",
        "wasm-hostile",
        "wasm-shares",
        "wasm-density",
        "wasm-from-zero",
    ]
    .into_iter()
    .any(&wanted)
    {
        let guests = tokio::task::block_in_place(|| build(target))?;
        if wanted("wasm-http") {
            in_time("wasm-http", serving::measure(report, &guests)).await?;
        }
        if wanted("wasm-ingress") {
            in_time("wasm-ingress", ingress::measure(report, &guests)).await?;
        }
        if wanted("wasm-hostile") {
            in_time("wasm-hostile", hostile::measure(report, &guests, target)).await?;
        }
        if wanted("wasm-shares") {
            in_time("wasm-shares", shares::measure(report, &guests)).await?;
        }
        if wanted("wasm-from-zero") {
            in_time("wasm-from-zero", from_zero::measure(report, &guests)).await?;
        }
        if wanted("wasm-density") {
            in_time("wasm-density", density::measure(report, &guests)).await?;
        }
    }
    if wanted("wasm-pages") {
        let guests = tokio::task::block_in_place(|| pages::build(target))?;
        in_time("wasm-pages", pages::measure(report, &guests)).await?;
    }
    if wanted("wasm-files") {
        in_time("wasm-files", files::measure(report)).await?;
    }
    if wanted("wasm-cpu") {
        in_time("wasm-cpu", cpu::limits(report)).await?;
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
    /// A service whose requests take long.
    compute: PathBuf,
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
        compute: serving.join("compute.wasm"),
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
