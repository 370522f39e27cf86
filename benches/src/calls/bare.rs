//! A host that uses wasmtime directly, without any limits on its guest.

use anyhow::{Result, anyhow, ensure};
use coracle::wasmtime::component::{Component, HasSelf, InstancePre, Linker, ResourceTable};
use coracle::wasmtime::{self, Config, Enabled, Engine, PoolingAllocationConfig, Store};
use wasmtime_wasi::{WasiCtx, WasiCtxView, WasiView};

use super::KIBIBYTE;
use super::bindings::LibraryPre;
use super::bindings::bench::calls::host;

/// The data of a store.
#[derive(Default)]
pub(crate) struct State {
    wasi: WasiCtx,
    table: ResourceTable,
}

impl WasiView for State {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView {
            ctx: &mut self.wasi,
            table: &mut self.table,
        }
    }
}

impl host::Host for State {
    async fn next(&mut self, number: u32) -> u32 {
        number + 1
    }
}

#[derive(Clone)]
pub(super) struct BareHost {
    linked: LibraryPre<State>,
}

impl BareHost {
    pub(super) fn new(library: &[u8]) -> Result<Self> {
        let linked = link(library).and_then(LibraryPre::new).map_err(plain)?;
        Ok(Self { linked })
    }

    /// Makes one instance call its host.
    pub(super) async fn repeat(self, calls: u32) -> Result<()> {
        let mut store = Store::new(self.linked.engine(), State::default());
        let library = self.linked.instantiate_async(&mut store).await;
        let library = library.map_err(plain)?;
        let counted = library.call_repeat(&mut store, calls).await;
        ensure!(counted.map_err(plain)? == calls);
        Ok(())
    }

    /// Makes all calls to one instance.
    pub(super) async fn echo(self, calls: u32) -> Result<()> {
        self.echo_in_new_instance(calls).await
    }

    /// Creates an instance for each call.
    pub(super) async fn instantiate_and_echo(self, calls: u32) -> Result<()> {
        for _ in 0..calls {
            self.echo_in_new_instance(1).await?;
        }
        Ok(())
    }

    async fn echo_in_new_instance(&self, calls: u32) -> Result<()> {
        let mut store = Store::new(self.linked.engine(), State::default());
        let library = self.linked.instantiate_async(&mut store).await;
        let library = library.map_err(plain)?;
        for _ in 0..calls {
            let bytes = library.call_echo(&mut store, &KIBIBYTE).await;
            ensure!(bytes.map_err(plain)? == KIBIBYTE);
        }
        Ok(())
    }
}

pub(crate) fn link(library: &[u8]) -> wasmtime::Result<InstancePre<State>> {
    let mut config = Config::new();
    config
        .wasm_component_model_async(false)
        .concurrency_support(false)
        .allocation_strategy(pool());
    let engine = Engine::new(&config)?;
    let mut linker = Linker::<State>::new(&engine);
    wasmtime_wasi::p2::add_to_linker_async(&mut linker)?;
    host::add_to_linker::<_, HasSelf<State>>(&mut linker, |state| state)?;
    let component = Component::new(&engine, library)?;
    linker.instantiate_pre(&component)
}

/// Resets memories in place, as Coracle's pool does. With wasmtime's defaults, a new instance takes
/// about twice as long.
fn pool() -> PoolingAllocationConfig {
    let keep_resident = if PoolingAllocationConfig::is_pagemap_scan_available() {
        128 << 10
    } else {
        64 << 10
    };
    let mut pool = PoolingAllocationConfig::new();
    pool.linear_memory_keep_resident(keep_resident)
        .table_keep_resident(keep_resident)
        .pagemap_scan(Enabled::Auto);
    pool
}

fn plain(error: wasmtime::Error) -> anyhow::Error {
    anyhow!("{error:#}")
}
