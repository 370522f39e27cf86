//! Calls between a host and its guests, compared with a bare wasmtime host that has the same
//! bindings, and with HTTP through the API server's proxy.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use coracle::component::{Caller, ComponentClient, HasCaller, Interface};
use coracle::wasmtime::component::{Component, HasSelf, Linker, ResourceTable};
use coracle::wasmtime::{Config, Engine, Store};
use coracle::{Cluster, Condition};
use futures_util::future::try_join_all;
use serde_json::json;
use wasmtime_wasi::{WasiCtx, WasiCtxView, WasiView};

use self::bindings::Library;
use self::bindings::bench::calls::host;
use crate::report::{CpuTime, Report, Target, median};

mod bindings {
    coracle::wasmtime::component::bindgen!({
        path: "guests/library.wit",
        imports: { default: async },
        exports: { default: async },
        wasmtime_crate: coracle::wasmtime,
    });
}

/// The subjects take turns, and each figure is the median of this many rounds.
const ROUNDS: usize = 7;
const AT_ONCE: u32 = 32;
const HOST_CALLS: u32 = 3_000_000;
const KIBIBYTE: [u8; 1024] = [7; 1024];

/// The data of a bare host's store.
#[derive(Default)]
struct Bare(WasiCtx, ResourceTable);

impl WasiView for Bare {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView {
            ctx: &mut self.0,
            table: &mut self.1,
        }
    }
}

impl host::Host for Bare {
    async fn next(&mut self, number: u32) -> u32 {
        number + 1
    }
}

impl host::Host for Caller<'_, u32> {
    async fn next(&mut self, number: u32) -> u32 {
        number + **self.state
    }
}

fn link_bare(library: &[u8]) -> coracle::wasmtime::Result<bindings::LibraryPre<Bare>> {
    let engine = Engine::new(
        Config::new()
            .wasm_component_model_async(false)
            .concurrency_support(false),
    )?;
    let mut linker = Linker::<Bare>::new(&engine);
    wasmtime_wasi::p2::add_to_linker_async(&mut linker)?;
    host::add_to_linker::<_, HasSelf<Bare>>(&mut linker, |bare| bare)?;
    bindings::LibraryPre::new(linker.instantiate_pre(&Component::new(&engine, library)?)?)
}

fn plain(error: coracle::wasmtime::Error) -> anyhow::Error {
    anyhow::anyhow!("{error:#}")
}

/// Returns the CPU time per call while `tasks` tasks each make `calls` calls through `task`.
async fn each<F>(tasks: u32, calls: u32, mut task: impl FnMut(u32) -> F) -> Result<Duration>
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let time = CpuTime::of_all()?;
    try_join_all((0..tasks).map(|_| tokio::spawn(task(calls))))
        .await?
        .into_iter()
        .collect::<Result<()>>()?;
    // Scale by 1,000, because a `Duration` cannot hold fractions of a nanosecond.
    Ok(time.used()? * 1_000 / (tasks * calls))
}

async fn echo(client: ComponentClient, calls: u32) -> Result<()> {
    for _ in 0..calls {
        let call = client.call(async |mut store, instance| {
            Library::new(&mut store, &instance)?
                .call_echo(&mut store, &KIBIBYTE)
                .await
        });
        ensure!(call.await? == KIBIBYTE);
    }
    Ok(())
}

/// Runs a pod with a Service of the same name.
async fn serve(
    cluster: &Cluster,
    name: &str,
    image: &str,
    instances: &str,
) -> Result<ComponentClient> {
    let metadata = json!({"name": name, "labels": {"app": name}, "annotations": {"coracle.dev/call-instances": instances}});
    let spec = json!({"containers": [{"name": "main", "image": image}]});
    cluster
        .apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
        .await?;
    let spec = json!({"selector": {"app": name}, "ports": [{"port": 8080}]});
    cluster.apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})).await?;
    cluster
        .wait_for(
            &format!("service/{name}"),
            Condition::Ready,
            Duration::from_mins(2),
        )
        .await?;
    Ok(cluster.component(&format!("service/{name}"))?)
}

/// Measures calls in both directions. The guests are built in `scratch`.
pub async fn measure(report: &mut Report, scratch: &Path) -> Result<()> {
    let guests = crate::wasm::built(scratch, "benches/guests", "--examples")?.join("examples");
    let library = std::fs::read(guests.join("library.wasm"))?;
    let interface = Interface::new(
        ["bench:calls/host@1.0.0"],
        host::add_to_linker::<_, HasCaller<u32>>,
        |_| 1,
    );
    let builder = |interface: Interface| {
        Cluster::builder()
            .interface(interface.unrestricted())
            .image("library", library.clone())
    };
    // The service behind the proxy imports nothing that may block its thread, and neither does this
    // library.
    let cluster = builder(interface.clone().non_blocking())
        .image("echo", std::fs::read(guests.join("echo3.wasm"))?);
    let cluster = cluster.start().await?;
    let other = builder(interface).start().await?;
    let blocking = serve(&other, "pooled", "library", "pooled").await?;
    let pooled = serve(&cluster, "pooled", "library", "pooled").await?;
    let per_call = serve(&cluster, "new", "library", "per-call").await?;
    serve(&cluster, "http", "echo", "pooled").await?;

    let pre = link_bare(&library).map_err(plain)?;
    let bare = || {
        let mut store = Store::new(pre.engine(), Bare::default());
        let pre = pre.clone();
        async move {
            anyhow::Ok((
                pre.instantiate_async(&mut store).await.map_err(plain)?,
                store,
            ))
        }
    };

    let mut times = [const { Vec::new() }; 7];
    for _ in 0..ROUNDS {
        let bare_host = each(1, HOST_CALLS, |calls| {
            let bare = bare();
            async move {
                let (library, mut store) = bare.await?;
                ensure!(
                    library
                        .call_repeat(&mut store, calls)
                        .await
                        .map_err(plain)?
                        == calls
                );
                Ok(())
            }
        });
        let own_host = each(1, HOST_CALLS, |calls| {
            let client = blocking.clone();
            async move {
                let call = client.call(async move |mut store, instance| {
                    Library::new(&mut store, &instance)?
                        .call_repeat(&mut store, calls)
                        .await
                });
                ensure!(call.await? == calls);
                Ok(())
            }
        });
        let bare_export = each(AT_ONCE, 10_000, |calls| {
            let bare = bare();
            async move {
                let (library, mut store) = bare.await?;
                for _ in 0..calls {
                    ensure!(
                        library
                            .call_echo(&mut store, &KIBIBYTE)
                            .await
                            .map_err(plain)?
                            == KIBIBYTE
                    );
                }
                Ok(())
            }
        });
        let proxied = each(AT_ONCE, 200, |calls| {
            let client = cluster.client();
            async move {
                for _ in 0..calls {
                    let request =
                        http::Request::post("/api/v1/namespaces/default/services/http:8080/proxy/");
                    ensure!(
                        client
                            .request_text(request.body(KIBIBYTE.to_vec())?)
                            .await?
                            .as_bytes()
                            == KIBIBYTE
                    );
                }
                Ok(())
            }
        });
        let own = each(AT_ONCE, 2_000, |calls| echo(pooled.clone(), calls));
        let may_block = each(AT_ONCE, 1_000, |calls| echo(blocking.clone(), calls));
        let new = each(AT_ONCE, 200, |calls| echo(per_call.clone(), calls));
        let round = [
            bare_host.await?,
            own_host.await?,
            bare_export.await?,
            own.await?,
            may_block.await?,
            new.await?,
            proxied.await?,
        ];
        times
            .iter_mut()
            .zip(round)
            .for_each(|(times, time)| times.push(time));
    }
    cluster.shutdown().await;
    other.shutdown().await;
    let [
        bare_host,
        own_host,
        bare_export,
        own,
        may_block,
        new,
        proxied,
    ] = times.map(|times| median(times).as_secs_f64() * 1e3);
    report.figure(
        "a guest calls its host: bare wasmtime",
        bare_host * 1e3,
        "ns",
        Target::None,
    );
    report.figure(
        "the same in Coracle, beside that",
        own_host / bare_host,
        "times",
        Target::AtMost(1.3),
    );
    report.figure(
        "the host calls an export with 1 KiB: bare wasmtime",
        bare_export,
        "µs",
        Target::None,
    );
    report.figure(
        "the same through a Service, pooled instances",
        own,
        "µs",
        Target::None,
    );
    report.figure(
        "the same if an imported interface may block",
        may_block,
        "µs",
        Target::None,
    );
    report.figure(
        "the same with a new instance for each call",
        new,
        "µs",
        Target::None,
    );
    report.figure("HTTP through the API's proxy", proxied, "µs", Target::None);
    report.figure(
        "pooled calls for each CPU second, beside the proxy",
        proxied / own,
        "times",
        Target::AtLeast(10.0),
    );
    report.figure(
        "their CPU time beside bare wasmtime",
        own / bare_export,
        "times",
        Target::AtMost(3.0),
    );
    Ok(())
}
