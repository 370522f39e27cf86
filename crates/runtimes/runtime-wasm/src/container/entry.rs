//! Calls a program's entry point.

use std::time::Instant;

use wasmtime::Store;
use wasmtime::component::Accessor;

use crate::guest::{Guest, finish_run, handles};
use crate::host_failure::catch_panics;
use crate::programs::program::{Command, Entry};
use crate::wasi::exit::Failure;

/// Creates an instance and runs it to completion.
pub(crate) async fn enter(entry: Entry, mut store: Store<Guest>) -> wasmtime::Result<()> {
    let started = Instant::now();
    let result = catch_panics(call(entry, &mut store)).await;
    tracing::debug!(elapsed = ?started.elapsed(), "guest exited");
    finish_run(&mut store, result).await
}

/// Converts the result of `wasi:cli/run`, which can only report success or failure.
fn convert_run_result(result: Result<(), ()>) -> wasmtime::Result<()> {
    result.map_err(|()| Failure.into())
}

/// Instantiates the guest and calls its entry point. The large futures are boxed, so that a guest
/// does not reserve space for the largest one throughout its life.
async fn call(entry: Entry, store: &mut Store<Guest>) -> wasmtime::Result<()> {
    match entry {
        Entry::Module(pre) => {
            let instance = Box::pin(pre.instantiate_async(&mut *store)).await?;
            let start = instance.get_typed_func::<(), ()>(&mut *store, "_start")?;
            start.call_async(&mut *store, ()).await
        }
        Entry::Command(Command::Wasi2(pre)) => {
            let command = Box::pin(pre.instantiate_async(&mut *store)).await?;
            convert_run_result(Box::pin(command.wasi_cli_run().call_run(&mut *store)).await?)
        }
        Entry::Command(Command::Wasi3(pre)) => {
            let command = Box::pin(pre.instantiate_async(&mut *store)).await?;
            let run = async |accessor: &Accessor<Guest>| {
                handles::charging(accessor, command.wasi_cli_run().call_run(accessor)).await
            };
            convert_run_result(Box::pin(store.run_concurrent(run)).await??)
        }
    }
}
