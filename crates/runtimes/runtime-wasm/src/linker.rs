//! The host functions that guests may import; `offers.rs` names the interfaces.
//!
//! This module links WASI interface by interface, because wasmtime's complete sets include the
//! operating system's sockets. No guest may reach such a socket. Also, each linked function costs
//! its own copy of wasmtime's call glue in build time and in the binary.

use wasmtime::component::{Accessor, HasData, Linker, Resource, ResourceTable};
use wasmtime::{Caller, Engine};
use wasmtime_wasi::cli::{WasiCli, WasiCliView as _};
use wasmtime_wasi::clocks::{WasiClocks, WasiClocksView as _};
use wasmtime_wasi::p1::wasi_snapshot_preview1 as abi;
use wasmtime_wasi::random::{WasiRandom, WasiRandomView as _};
use wasmtime_wasi::sockets::{WasiSockets, WasiSocketsView};
use wasmtime_wasi::{TrappableError, WasiView as _, p2, p3};
use wasmtime_wasi_http::p3::bindings::http::client;
use wasmtime_wasi_http::p3::bindings::http::types::{self as http_types, ErrorCode};
use wasmtime_wasi_http::p3::{Request, Response};
use wasmtime_wasi_http::{WasiHttp, WasiHttpCtxView, WasiHttpView as _};

use crate::compiler::proposals::Calls;
use crate::guest::Guest;
use crate::interfaces::Interfaces;
use crate::wasi::body_stream;
use crate::wasi::exit;
use crate::wasi::sockets::wasi1::{MODULE, enter};
use crate::wasi::whole_writes;
use crate::wasi::{environment, filesystem, sockets, timers};

/// Tells the linker that the `wasi:io` functions take the resource table.
struct HasTable;

impl HasData for HasTable {
    type Data<'a> = &'a mut ResourceTable;
}

/// The linkers of one engine. This is public only for the tests in `tests/guests`.
#[expect(
    missing_debug_implementations,
    reason = "wasmtime's linker of components has none"
)]
pub struct Linkers {
    /// The linker of core modules.
    pub modules: wasmtime::Linker<Guest>,
    /// The linker of components.
    pub components: Linker<Guest>,
}

impl Linkers {
    pub(crate) fn new(
        engine: &Engine,
        calls: Calls,
        interfaces: &Interfaces,
    ) -> wasmtime::Result<Self> {
        Ok(Self {
            modules: for_modules(engine)?,
            components: for_components(engine, calls, interfaces)?,
        })
    }

    #[cfg(test)]
    pub(crate) fn empty(engine: &Engine) -> Self {
        Self {
            modules: wasmtime::Linker::new(engine),
            components: Linker::new(engine),
        }
    }

    /// Links all versions of core WASI, and nothing else.
    pub fn core(engine: &Engine) -> wasmtime::Result<Self> {
        Self::new(engine, Calls::Concurrent, &Interfaces::default())
    }

    /// Returns the interfaces that [`Self::core`] must define.
    pub fn core_interfaces() -> Vec<String> {
        Interfaces::default().offered()
    }

    /// Replaces the file functions that would reveal the machine's times and inodes, or use a
    /// thread. Also makes the clocks report their timers.
    #[cfg_attr(test, allow(dead_code, reason = "the unit tests link nothing"))]
    pub(crate) fn for_virtual_time(mut self, calls: Calls) -> wasmtime::Result<Self> {
        let modules = self.modules.allow_shadowing(true);
        let components = self.components.allow_shadowing(true);
        filesystem::wasi1::virtual_time::add_to_linker(modules)?;
        filesystem::virtual_time::add_wasi2_to_linker(components)?;
        timers::add_wasi2_to_linker(components)?;
        if calls == Calls::Concurrent {
            filesystem::virtual_time::add_wasi3_to_linker(components)?;
            timers::add_wasi3_to_linker(components)?;
        }
        modules.allow_shadowing(false);
        components.allow_shadowing(false);
        Ok(self)
    }
}

/// The imports of core modules: WASI 0.1.
fn for_modules(engine: &Engine) -> wasmtime::Result<wasmtime::Linker<Guest>> {
    let mut linker = wasmtime::Linker::new(engine);
    add_forwarded_wasi1(&mut linker)?;
    sockets::wasi1::add_to_linker(&mut linker)?;
    filesystem::wasi1::add_to_linker(&mut linker)?;
    exit::add_wasi1_to_linker(&mut linker)?;
    Ok(linker)
}

/// Links the functions of WASI 0.1 that go to wasmtime unchanged.
fn add_forwarded_wasi1(linker: &mut wasmtime::Linker<Guest>) -> wasmtime::Result<()> {
    macro_rules! forward {
        ($($name:ident($($argument:ident: $type:ty),*);)*) => {$(
            // Coerce to a function pointer, so that functions with the same signature share
            // wasmtime's glue code.
            let function: fn(Caller<'_, Guest>, $($type),*) -> wasmtime::Result<i32> = |mut caller, $($argument),*| {
                let export = caller.get_export("memory");
                let (mut memory, guest) = enter(&mut caller, export.as_ref())?;
                abi::$name(&mut guest.wasi, &mut memory, $($argument),*)
            };
            linker.func_wrap(MODULE, stringify!($name), function)?;
        )*};
    }
    forward! {
        args_get(pointers: i32, buffer: i32);
        args_sizes_get(out_count: i32, out_size: i32);
        clock_res_get(clock: i32, out: i32);
        clock_time_get(clock: i32, precision: i64, out: i32);
        environ_get(pointers: i32, buffer: i32);
        environ_sizes_get(out_count: i32, out_size: i32);
        fd_allocate(fd: i32, offset: i64, len: i64);
        fd_fdstat_set_rights(fd: i32, rights: i64, inherited: i64);
        fd_prestat_dir_name(fd: i32, path: i32, len: i32);
        fd_prestat_get(fd: i32, out: i32);
        fd_tell(fd: i32, out: i32);
        proc_raise(signal: i32);
        random_get(buffer: i32, len: i32);
        sched_yield();
    }
    // Each row has a function, and its arguments after the descriptor.
    macro_rules! forward_async {
        ($($name:ident($($argument:ident: $type:ty),*);)*) => {$(
            linker.func_wrap_async(MODULE, stringify!($name), |mut caller, (fd, $($argument),*): (i32, $($type),*)| {
                Box::new(async move {
                    let export = caller.get_export("memory");
                    let (mut memory, guest) = enter(&mut caller, export.as_ref())?;
                    let prepared = guest.module_files.prepare_call(fd);
                    prepared.await;
                    abi::$name(&mut guest.wasi, &mut memory, fd, $($argument),*).await
                })
            })?;
        )*};
    }
    forward_async! {
        fd_advise(offset: i64, len: i64, advice: i32);
        fd_seek(offset: i64, whence: i32, out: i32);
    }
    Ok(())
}

/// Builds the linker for components: WASI 0.2, WASI 0.3 if the engine supports concurrent calls,
/// and the node's other interfaces.
fn for_components(
    engine: &Engine,
    calls: Calls,
    interfaces: &Interfaces,
) -> wasmtime::Result<Linker<Guest>> {
    let mut linker = Linker::new(engine);
    add_wasi2(&mut linker)?;
    if calls == Calls::Concurrent {
        add_wasi3(&mut linker)?;
    }
    interfaces.link(&mut linker, calls)?;
    Ok(linker)
}

fn add_wasi2(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    use p2::bindings::sockets::{instance_network, network};
    use p2::bindings::{cli, clocks, io, random};

    io::error::add_to_linker::<_, HasTable>(linker, |guest| guest.ctx().table)?;
    io::poll::add_to_linker::<_, HasTable>(linker, |guest| guest.ctx().table)?;
    io::streams::add_to_linker::<_, HasTable>(linker, |guest| guest.ctx().table)?;
    clocks::wall_clock::add_to_linker::<_, WasiClocks>(linker, Guest::clocks)?;
    clocks::monotonic_clock::add_to_linker::<_, WasiClocks>(linker, Guest::clocks)?;
    crate::wasi::random::add_wasi2_to_linker(linker)?;
    random::insecure_seed::add_to_linker::<_, WasiRandom>(linker, Guest::random)?;
    cli::exit::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::stdin::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::stdout::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::stderr::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::terminal_input::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::terminal_output::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::terminal_stdin::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::terminal_stdout::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::terminal_stderr::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    // The next two interfaces are safe to link, because they only create and drop an empty network
    // handle.
    instance_network::add_to_linker::<_, WasiSockets>(linker, WasiSocketsView::sockets)?;
    network::add_to_linker::<_, WasiSockets>(
        linker,
        &network::LinkOptions::default(),
        WasiSocketsView::sockets,
    )?;
    filesystem::add_wasi2_to_linker(linker)?;
    sockets::add_wasi2_to_linker(linker)?;
    environment::add_wasi2_to_linker(linker)?;
    wasmtime_wasi_http::p2::add_only_http_to_linker_async(linker)?;
    body_stream::add_to_linker(linker)
}

fn add_wasi3(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    use p3::bindings::cli;

    cli::exit::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::stdin::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::stdout::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::stderr::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::terminal_input::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::terminal_output::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::terminal_stdin::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::terminal_stdout::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    cli::terminal_stderr::add_to_linker::<_, WasiCli>(linker, Guest::cli)?;
    p3::clocks::add_to_linker(linker)?;
    p3::random::add_to_linker(linker)?;
    filesystem::add_wasi3_to_linker(linker)?;
    sockets::add_wasi3_to_linker(linker)?;
    environment::add_wasi3_to_linker(linker)?;
    http_types::add_to_linker::<_, WasiHttp>(linker, Guest::http)?;
    whole_writes::add_to_linker(linker)?;
    client::add_to_linker::<_, HasClient>(linker, Guest::http)
}

/// Wraps wasmtime's WASI 0.3 HTTP client, so that a component's request without a host still
/// reaches its router.
struct HasClient;

impl HasData for HasClient {
    type Data<'a> = WasiHttpCtxView<'a>;
}

impl client::HostWithStore<Guest> for HasClient {
    async fn send(
        accessor: &Accessor<Guest, Self>,
        request: Resource<Request>,
    ) -> Result<Resource<Response>, TrappableError<ErrorCode>> {
        accessor.with(|mut store| {
            let guest = store.data_mut();
            if guest.network.platform.hosts.component.is_some()
                && let Ok(request) = guest.http().table.get_mut(&request)
            {
                request
                    .authority
                    .get_or_insert_with(|| http::uri::Authority::from_static(":80"));
            }
        });
        WasiHttp::send(&accessor.with_getter::<WasiHttp>(Guest::http), request).await
    }
}
