//! The memory of idle plugins. They run in a new process, because they would otherwise reuse the
//! memory that earlier benches have freed.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use coracle::Cluster;
use coracle::plugin::Plugin;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use self::bindings::Numbered;
use crate::program::output;
use crate::report::{Report, Target, process_memory};

pub(crate) mod bindings {
    coracle::bindgen!(Numbered {
        inline: "package bench:idle; world numbered { export number: func() -> u32; }",
    });
}

/// The argument that makes the bench's binary run [`main`].
pub const ARGUMENT: &str = "--idle-plugins";

const PLUGINS: u32 = 500;
const AT_ONCE: usize = 16;
/// Long enough for the node to unload the plugins' code.
const IDLE_TIME: Duration = Duration::from_secs(20);

pub(super) fn measure(report: &mut Report) -> Result<()> {
    let bytes = output(Command::new(std::env::current_exe()?).arg(ARGUMENT))?;
    let kilobytes = bytes.trim().parse::<f64>()? / 1e3;
    let what = format!("memory per idle plugin, with {PLUGINS} small ones");
    report.figure(&what, kilobytes, "KB", Target::AtMost(190.0));
    Ok(())
}

/// Prints the resident bytes per idle plugin.
#[expect(clippy::print_stdout, reason = "the parent process reads the figure")]
pub fn main() -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    println!("{}", runtime.block_on(bytes_per_plugin())?);
    Ok(())
}

async fn bytes_per_plugin() -> Result<u64> {
    // Only tests and benches have a code cache by default.
    let cluster = Cluster::builder().code_cache(None).start().await?;
    // The first plugin pays for the engine and the compiler.
    deploy_and_call(&cluster, PLUGINS).await?;
    let before = process_memory(std::process::id())?;

    let deployments = stream::iter(0..PLUGINS).map(|number| deploy_and_call(&cluster, number));
    let plugins: Vec<_> = deployments.buffer_unordered(AT_ONCE).try_collect().await?;
    tokio::time::sleep(IDLE_TIME).await;
    let after = process_memory(std::process::id())?;

    cluster.shutdown().await?;
    Ok(after.saturating_sub(before) / plugins.len() as u64)
}

pub(crate) async fn deploy_and_call(cluster: &Cluster, number: u32) -> Result<Plugin<Numbered>> {
    let plugin = cluster.plugin::<Numbered>(&format!("plugin-{number}"));
    let plugin = plugin.wasm(numbered(number)).deploy().await?;
    let call = plugin.call(async |numbered, store| numbered.call_number(store).await);
    ensure!(call.await? == number);
    Ok(plugin)
}

/// A component that returns this number.
pub(crate) fn numbered(number: u32) -> String {
    format!(
        r#"(component
    (core module $m (memory 1) (func (export "f") (result i32) (i32.const {number})))
    (core instance $i (instantiate $m))
    (func (export "number") (result u32) (canon lift (core func $i "f"))))"#
    )
}
