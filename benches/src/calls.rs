//! Calls between a host and its plugins, compared with a bare wasmtime host that has the same
//! bindings, with Extism, and with HTTP through the API server's proxy.
//!
//! The plugins have the default settings, so their time and memory are counted. The peers
//! count nothing.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use coracle::component::{Caller, HasCaller, Interface};
use coracle::plugin::{Instances, Plugin};
use coracle::{Cluster, Condition};

use self::bare::BareHost;
use self::bindings::Library;
use self::bindings::bench::calls::host;
use self::extism::Extism;
use crate::report::{Report, Target};
use crate::rounds::{ROUNDS, Rounds, Subject};

pub(crate) mod bare;
mod extism;
pub mod idle;

mod bindings {
    coracle::bindgen!(Library in "guests/library.wit");
}

const AT_ONCE: u32 = 32;
const HOST_CALLS: u32 = 3_000_000;
const KIBIBYTE: [u8; 1024] = [7; 1024];

/// A `wasi:http` service that returns the body of each request.
const ECHO_SERVICE: &str = "
apiVersion: v1
kind: Pod
metadata: {name: echo, labels: {app: echo}}
spec: {containers: [{name: main, image: echo}]}
---
apiVersion: v1
kind: Service
metadata: {name: echo}
spec: {selector: {app: echo}, ports: [{port: 8080}]}
";

impl host::Host for Caller<'_, ()> {
    async fn next(&mut self, number: u32) -> u32 {
        number + 1
    }
}

/// Measures calls in both directions, and idle plugins. The guests are built in `scratch`.
pub async fn measure(report: &mut Report, scratch: &Path) -> Result<()> {
    let guests = crate::wasm::built(scratch, "benches/guests", "--examples")?.join("examples");
    let library = std::fs::read(guests.join("library.wasm"))?;
    let service = std::fs::read(guests.join("echo3.wasm"))?;
    let bare = BareHost::new(&library)?;
    let extism = Extism::build(scratch)?;

    let add_to_linker = host::add_to_linker::<_, HasCaller<()>>;
    let interface = Interface::new(["bench:calls/host@1.0.0"], add_to_linker, |_| ());
    let builder = Cluster::builder().interface(interface.clone());
    let cluster = builder.image("echo", service).start().await?;
    let builder = Cluster::builder().interface(interface.blocking());
    let blocking_cluster = builder.start().await?;

    let pooled = deploy(&cluster, &library, Instances::Pooled).await?;
    let per_call = deploy(&cluster, &library, Instances::Fresh).await?;
    let blocking = deploy(&blocking_cluster, &library, Instances::Pooled).await?;
    cluster.apply(ECHO_SERVICE).await?;
    let timeout = Duration::from_mins(2);
    cluster
        .wait_for("service/echo", Condition::Ready, timeout)
        .await?;

    let mut bare_import = Subject::new(1, HOST_CALLS, bare.clone(), BareHost::repeat);
    let mut import = Subject::new(1, HOST_CALLS, pooled.clone(), repeat);
    let mut bare_reused = Subject::new(AT_ONCE, 10_000, bare.clone(), BareHost::echo);
    let mut reused = Subject::new(AT_ONCE, 4_000, pooled.clone(), echo);
    let mut alone = Subject::new(1, 100_000, pooled, echo);
    let mut may_block = Subject::new(AT_ONCE, 500, blocking, echo);
    let mut bare_new = Subject::new(AT_ONCE, 500, bare, BareHost::instantiate_and_echo);
    let mut new = Subject::new(AT_ONCE, 500, per_call, echo);
    let mut proxied = Subject::new(AT_ONCE, 200, cluster.client(), |client, calls| async move {
        for _ in 0..calls {
            let path = "/api/v1/namespaces/default/services/echo:8080/proxy/";
            let request = http::Request::post(path).body(KIBIBYTE.to_vec())?;
            let body = client.request_text(request).await?;
            ensure!(body.as_bytes() == KIBIBYTE);
        }
        anyhow::Ok(())
    });
    let mut extism_reused = Rounds::default();
    let mut extism_new = Rounds::default();
    for _ in 0..ROUNDS {
        for subject in [
            &mut bare_import,
            &mut import,
            &mut bare_reused,
            &mut reused,
            &mut alone,
            &mut may_block,
            &mut bare_new,
            &mut new,
            &mut proxied,
        ] {
            subject.run_round().await?;
        }
        if let Some(extism) = &extism {
            extism_reused.micros.push(extism.call("reused", 50_000)?);
            extism_new.micros.push(extism.call("new", 1_000)?);
        }
    }
    cluster.shutdown().await?;
    blocking_cluster.shutdown().await?;

    // `scripts/bench-ratios.py` finds two of the ratios by their labels.
    let nanos = bare_import.rounds.median() * 1e3;
    let what = "a guest calls its host: bare wasmtime";
    report.figure(what, nanos, "ns", Target::None);
    let what = "the same in Coracle, beside that";
    import.compare(report, what, &bare_import.rounds, Target::AtMost(1.3));

    reused.report(report, "a call with 1 KiB, reused instance, 32 at a time");
    alone.report(report, "  one at a time");
    may_block.report(report, "  if an imported interface may block");
    bare_reused.report(report, "  in bare wasmtime");
    let what = "  Coracle's CPU time beside bare wasmtime";
    reused.compare(report, what, &bare_reused.rounds, Target::AtMost(2.5));

    new.report(report, "a call with 1 KiB, new instance, 32 at a time");
    bare_new.report(report, "  in bare wasmtime, with its pooling allocator");
    let what = "  Coracle beside that";
    new.compare(report, what, &bare_new.rounds, Target::AtMost(1.5));

    if let Some(extism) = &extism {
        let version = extism.version()?;
        for (instance, own, peer) in [
            ("reused", &reused, &extism_reused),
            ("new", &new, &extism_new),
        ] {
            let what = format!("a call with 1 KiB in Extism {version}, {instance} instance");
            report.figure(&what, peer.median(), "µs", Target::None);
            own.compare(report, "  Coracle beside that", peer, Target::AtMost(1.0));
        }
    } else {
        let variable = extism::LIBRARY;
        crate::scale::progress(&format!("skipping Extism, because {variable} is not set"));
    }

    proxied.report(report, "HTTP with 1 KiB through the API's proxy");
    let what = "  beside a call to a reused instance";
    proxied.compare(report, what, &reused.rounds, Target::AtLeast(10.0));

    idle::measure(report)
}

async fn deploy(
    cluster: &Cluster,
    library: &[u8],
    instances: Instances,
) -> Result<Plugin<Library>> {
    let plugin = cluster.plugin(instances.as_str()).wasm(library);
    let plugin = plugin.grant("bench:calls/host").instances(instances);
    Ok(plugin.deploy().await?)
}

/// Calls the plugin with a kibibyte, which it returns.
async fn echo(plugin: Plugin<Library>, calls: u32) -> Result<()> {
    for _ in 0..calls {
        let call = plugin.call(async |library, store| library.call_echo(store, &KIBIBYTE).await);
        ensure!(call.await? == KIBIBYTE);
    }
    Ok(())
}

/// Makes the plugin call its host.
async fn repeat(plugin: Plugin<Library>, calls: u32) -> Result<()> {
    let call = plugin.call(async move |library, store| library.call_repeat(store, calls).await);
    ensure!(call.await? == calls);
    Ok(())
}
