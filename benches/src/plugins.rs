//! Realistic plugins in Rust and Python, beside bare wasmtime without any limits. They parse a
//! kibibyte of JSON and apply a regular expression. All figures are CPU time.
//!
//! The parts with Python need the package `componentize-py`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use coracle::Cluster;
use coracle::plugin::{Instances, Plugin, PluginBuilder};
use coracle_disk::DataDirectory;
use coracle_images::ImageStore;

use self::filter::{Bare, Filter, Function, initialized};
use crate::program::output;
use crate::report::{Report, Target, process_cpu};
use crate::rounds::{ROUNDS, Subject};

mod failover;
mod filter;
mod restart;

/// Runs the selected parts. The guests are built in `scratch`.
pub async fn measure(
    report: &mut Report,
    wanted: impl Fn(&str) -> bool,
    scratch: &Path,
) -> Result<()> {
    if wanted("plugins-new") {
        new_instances(report, &build_rust(scratch)?).await?;
    }
    if wanted("plugins-reused") {
        reused_rust(report, &build_rust(scratch)?).await?;
    }
    if ["plugins-reused", "plugins-echo", "plugins-deploy"]
        .into_iter()
        .any(&wanted)
    {
        python(report, &wanted, scratch).await?;
    }
    if wanted("plugins-failover") {
        failover::measure(report).await?;
    }
    if wanted("plugins-restart") {
        restart::measure(report).await?;
    }
    Ok(())
}

/// Returns the initialized component, which a member stores encrypted.
async fn snapshot_of(component: &[u8]) -> Result<Bytes> {
    let directory = tempfile::tempdir()?;
    let builder = Cluster::builder().data_dir(directory.path());
    let cluster = builder.start().await?;
    deploy(initialized(cluster.plugin("initialized").wasm(component))).await?;
    cluster.shutdown().await?;
    let store = ImageStore::of_member(&DataDirectory::open(directory.path(), None)?, None)?;
    let images = store.list().into_iter().map(|image| store.export(&image));
    let mut images = images.collect::<Result<Vec<_>, _>>()?;
    images.retain(|image| image != component);
    ensure!(images.len() == 1, "the node has {} snapshots", images.len());
    Ok(images.remove(0))
}

async fn new_instances(report: &mut Report, component: &[u8]) -> Result<()> {
    let bare = Bare::new(&snapshot_of(component).await?)?;
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::builder()
        .data_dir(directory.path())
        .start()
        .await?;
    let plugin = deploy(initialized(cluster.plugin("initialized").wasm(component))).await?;
    let plain = deploy(cluster.plugin("plain").wasm(component)).await?;

    let mut own = Function::Transform.of_plugin(&plugin, 1_000);
    let mut peer = Function::Transform.in_new_instances(&bare, 1_000);
    let mut plain = Function::Transform.of_plugin(&plain, 50);
    take_turns([&mut own, &mut peer, &mut plain]).await?;
    own.report(report, "Rust, initialized, a new instance for each call");
    beside(report, &own, &peer, Target::AtMost(1.3));
    plain.report(report, "  without the initialization");
    cluster.shutdown().await?;
    Ok(())
}

async fn reused_rust(report: &mut Report, component: &[u8]) -> Result<()> {
    let cluster = Cluster::builder().code_cache(None).start().await?;
    let plugin = deploy(pooled(&cluster, "rust", component)).await?;
    let counting = deploy(pooled(&cluster, "counting", component).fuel(u64::MAX)).await?;
    let bare = Bare::new(component)?;

    let mut own = Function::Transform.of_plugin(&plugin, 3_000);
    let mut peer = Function::Transform.in_one_instance(&bare, 3_000).await?;
    let mut counting = Function::Transform.of_plugin(&counting, 3_000);
    take_turns([&mut own, &mut peer, &mut counting]).await?;
    own.report(report, "Rust, a reused instance");
    beside(report, &own, &peer, Target::AtMost(1.6));
    counting.report(report, "  with fuel");
    cluster.shutdown().await?;
    Ok(())
}

/// Runs the parts with Python, which share the two compilations of its interpreter.
async fn python(report: &mut Report, wanted: impl Fn(&str) -> bool, scratch: &Path) -> Result<()> {
    const SOURCE: &str = include_str!("../guests/filter.py");
    let component = build_python(&scratch.join("filter-first"), SOURCE)?;
    let cluster = Cluster::builder().code_cache(None).start().await?;
    let first = cost_of(deploy(pooled(&cluster, "first", &component))).await?;
    let bare = cost_of(async { Bare::new(&component) }).await?;

    // The slow first call keeps the instance off its caller's task for about half a second. The
    // rounds are long enough that this does not decide their median.
    for (part, function, calls, ratio_max) in [
        ("plugins-reused", Function::Transform, 4_000, 1.6),
        ("plugins-echo", Function::Echo, 10_000, 4.0),
    ] {
        if wanted(part) {
            let mut own = function.of_plugin(&first.value, calls);
            let mut peer = function.in_one_instance(&bare.value, calls).await?;
            take_turns([&mut own, &mut peer]).await?;
            own.report(report, &format!("Python, a reused instance: {function:?}"));
            beside(report, &own, &peer, Target::AtMost(ratio_max));
        }
    }
    if wanted("plugins-deploy") {
        let source = SOURCE.replace("import json", "import csv\nimport json");
        let edited = build_python(&scratch.join("filter-edited"), &source)?;
        let second = cost_of(deploy(pooled(&cluster, "second", &edited))).await?;
        for (what, seconds) in [
            (
                "deploying a Python plugin, until it is optimized",
                first.seconds,
            ),
            ("  compiling it in bare wasmtime", bare.seconds),
            ("deploying an edited one", second.seconds),
        ] {
            report.figure(what, seconds, "s", Target::None);
        }
        let ratio = first.seconds / second.seconds;
        report.figure(
            "  the first beside that",
            ratio,
            "times",
            Target::AtLeast(3.0),
        );
        let third = cost_of(deploy(initialized(pooled(&cluster, "third", &edited)))).await?;
        report.figure(
            "deploying and initializing a third",
            third.seconds,
            "s",
            Target::None,
        );
    }
    cluster.shutdown().await?;
    Ok(())
}

fn pooled<'a>(cluster: &'a Cluster, name: &str, component: &[u8]) -> PluginBuilder<'a, Filter> {
    cluster
        .plugin(name)
        .wasm(component)
        .instances(Instances::Pooled)
}

/// Deploys a plugin, checks its answer, and waits for the node to optimize it.
async fn deploy(builder: PluginBuilder<'_, Filter>) -> Result<Plugin<Filter>> {
    let plugin = builder.deploy().await?;
    Function::Transform
        .of_plugin(&plugin, 1)
        .run_round()
        .await?;
    // An optimization begins after a short delay, and another one may follow it.
    let mut idle_checks = 0;
    while idle_checks < 10 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        idle_checks = if is_compiling()? { 0 } else { idle_checks + 1 };
    }
    Ok(plugin)
}

fn is_compiling() -> Result<bool> {
    let threads = fs::read_dir("/proc/self/task")?.flatten();
    let mut names = threads.flat_map(|thread| fs::read_to_string(thread.path().join("comm")));
    Ok(names.any(|name| name.trim_end() == "coracle-compile"))
}

async fn take_turns<const N: usize>(mut subjects: [&mut Subject; N]) -> Result<()> {
    for _ in 0..ROUNDS {
        for subject in &mut subjects {
            subject.run_round().await?;
        }
    }
    Ok(())
}

fn beside(report: &mut Report, own: &Subject, bare: &Subject, target: Target) {
    bare.report(report, "  in bare wasmtime");
    own.compare(report, "  Coracle beside that", &bare.rounds, target);
}

/// A result, and the CPU time that the whole process has used for it.
struct Cost<T> {
    value: T,
    seconds: f64,
}

async fn cost_of<T>(work: impl Future<Output = Result<T>>) -> Result<Cost<T>> {
    let before = process_cpu(std::process::id())?;
    let value = work.await?;
    let used = process_cpu(std::process::id())?.saturating_sub(before);
    Ok(Cost {
        value,
        seconds: used.as_secs_f64(),
    })
}

fn build_rust(scratch: &Path) -> Result<Vec<u8>> {
    let guests = crate::wasm::built(scratch, "benches/guests", "--example=filter")?;
    Ok(fs::read(guests.join("examples/filter.wasm"))?)
}

/// Builds a component, unless the directory has one from the same source.
fn build_python(directory: &Path, source: &str) -> Result<Vec<u8>> {
    let program = directory.join("app.py");
    let component = directory.join("app.wasm");
    if fs::read_to_string(&program).is_ok_and(|earlier| earlier != source) {
        fs::remove_dir_all(directory)?;
    }
    if !component.exists() {
        fs::create_dir_all(directory)?;
        fs::write(program, source)?;
        let world = concat!(env!("CARGO_MANIFEST_DIR"), "/guests/filter.wit");
        output(
            Command::new("python3")
                .current_dir(directory)
                .args(["-c", "import componentize_py; componentize_py.script()"])
                .args(["-d", world, "-w", "filter"])
                .args(["componentize", "app", "-o", "app.wasm"]),
        )?;
    }
    Ok(fs::read(component)?)
}
