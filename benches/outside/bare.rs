//! The same as `host.rs`, with nothing but wasmtime and WASI 0.2.

use wasmtime::component::{Component, Linker, ResourceTable};
use wasmtime::{Engine, Store};
use wasmtime_wasi::{WasiCtx, WasiCtxView, WasiView};

const KIBIBYTE: [u8; 1024] = [7; 1024];

#[derive(Default)]
struct State {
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

#[tokio::main]
async fn main() -> wasmtime::Result<()> {
    let engine = Engine::default();
    let mut linker = Linker::new(&engine);
    wasmtime_wasi::p2::add_to_linker_async(&mut linker)?;
    let component = Component::new(&engine, include_str!("echo.wat"))?;
    let mut store = Store::new(&engine, State::default());
    let instance = linker.instantiate_async(&mut store, &component).await?;
    let echo = instance.get_typed_func::<(&[u8],), (Vec<u8>,)>(&mut store, "echo")?;
    let (answer,) = echo.call_async(&mut store, (&KIBIBYTE[..],)).await?;
    assert_eq!(answer, KIBIBYTE);

    println!("answered");
    std::io::stdin().read_line(&mut String::new())?;
    Ok(())
}
