//! Creates guest instances from their container's environment. This is the one place that composes
//! the data of a pod's store.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use coracle_runtime::ContainerId;
use coracle_runtime::barrier::BarrierSharing;
use coracle_sandbox::replicated::LockHolder;
use wasmtime::{AsContext as _, Store, UpdateDeadline};
use wasmtime_wasi::p1::WasiP1Ctx;
use wasmtime_wasi::{WasiCtx, WasiCtxBuilder, WasiView};
use wasmtime_wasi_http::WasiHttpCtx;

use crate::cpu::account::Account;
use crate::cpu::slices;
use crate::guest::{Guest, PodGuest, RESOURCES_MAX, States, fuel_left, refuel};
use crate::guest::{handles, transitions};
use crate::limiter::Limiter;
use crate::memory::InstanceMemory;
use crate::network::flow::{GuestIn, GuestOut};
use crate::observe::Observer;
use crate::open_files::OpenFiles;
use crate::programs::program::Code;
use crate::shared::Shared;
use crate::wasi::clock::MonotonicClock;
use crate::wasi::environment::WasiEnvironment;
use crate::wasi::filesystem::wasi1::descriptors::ModuleFiles;
use crate::wasi::platform::Platform;
use crate::wasi::random;
use crate::wasi::sockets::GuestNetwork;
use crate::wasi::sockets::wasi1::Descriptors;
use crate::wasi::stdio::{Outputs, StandardStreams};

/// The initial environment of every instance of a container.
#[derive(Clone, Debug)]
pub(crate) struct Environment {
    pub(crate) id: ContainerId,
    pub(crate) wasi_env: Arc<WasiEnvironment>,
    pub(crate) stdio: Stdio,
    /// The outputs to attached clients.
    pub(crate) outputs: Arc<Outputs>,
    pub(crate) platform: Arc<Platform>,
    /// The components of an application share one.
    pub(crate) observer: Arc<Observer>,
    /// The state of the imported interfaces. It is dropped when the container exits.
    pub(crate) states: Option<Weak<States>>,
}

/// Where an instance's standard streams go.
#[derive(Clone, Debug, Default)]
pub(crate) enum Stdio {
    /// Output goes to the container's log, and input is at end-of-file, as with `stdin: false`.
    #[default]
    Log,
    /// Output goes to the container's log, and attached clients write the input.
    Open(GuestIn),
    /// All three streams are connected to a client.
    Streams {
        stdin: GuestIn,
        stdout: GuestOut,
        stderr: GuestOut,
    },
}

impl Environment {
    fn context(
        &self,
        code: &Code,
        streams: &StandardStreams,
        files: &OpenFiles,
        lock_holder: Option<&Arc<LockHolder>>,
        mut builder: WasiCtxBuilder,
    ) -> wasmtime::Result<(WasiP1Ctx, ModuleFiles)> {
        match &self.stdio {
            Stdio::Log | Stdio::Open(_) => {
                streams.configure(&mut builder, &self.platform.log);
                if let Stdio::Open(stdin) = &self.stdio {
                    builder.stdin(stdin.clone());
                }
            }
            Stdio::Streams {
                stdin,
                stdout,
                stderr,
            } => {
                builder
                    .stdin(stdin.clone())
                    .stdout(stdout.clone())
                    .stderr(stderr.clone());
            }
        }
        // A guest with files runs on a thread that may block on them, and that counts for its pod.
        builder.allow_blocking_current_thread(true);
        // Guests must never reach the operating system's network directly.
        builder
            .allow_tcp(false)
            .allow_udp(false)
            .allow_ip_name_lookup(false);
        let (mut wasi, module_files) = if code.is_module() {
            self.wasi_env.configure(builder, files, lock_holder)?
        } else {
            builder.max_random_size(random::CHUNK_BYTES);
            (builder.build_p1(), ModuleFiles::default())
        };
        wasi.ctx().table.set_max_capacity(RESOURCES_MAX);
        Ok((wasi, module_files))
    }

    /// Returns the container's view of the network, or `None` if the pod has no sandbox.
    pub(crate) fn network(&self, account: &Account, shared: &Shared) -> Option<GuestNetwork> {
        Some(GuestNetwork {
            network: Arc::clone(&shared.network),
            io: shared.io.clone(),
            pod: shared.network.pod(&self.id.pod)?,
            memory: Arc::clone(&account.memory),
            platform: Arc::clone(&self.platform),
        })
    }

    /// Creates the store for a new instance, which is charged to the container's account.
    pub(crate) fn store(
        &self,
        code: &Code,
        account: &Arc<Account>,
        shared: &Shared,
    ) -> wasmtime::Result<Store<Guest>> {
        let network = self
            .network(account, shared)
            .ok_or_else(|| wasmtime::Error::msg("the pod has no sandbox"))?;
        let lock_holder = self.wasi_env.mounts.has_replicated().then(|| {
            let log = self.platform.log.clone();
            Arc::new(LockHolder::new(move |line| log.line(line)))
        });
        let mut builder = WasiCtx::builder();
        let last_instant = Arc::default();
        if let Some(inline) = &shared.inline {
            inline.configure(&mut builder, account.virtual_pod.clone());
        } else {
            let last_reading = Arc::clone(&last_instant);
            let clock = MonotonicClock::start(code.clock_floor, &account.clock_lead, last_reading);
            builder.monotonic_clock(clock);
        }
        let streams = StandardStreams::default();
        let (wasi, module_files) = self.context(
            code,
            &streams,
            &network.pod.files,
            lock_holder.as_ref(),
            builder,
        )?;
        let states = self.states.as_ref().map(|states| {
            states
                .upgrade()
                .ok_or_else(|| wasmtime::Error::msg("the container has exited"))
        });
        let guest = PodGuest {
            states: states.transpose()?,
            wasi,
            streams,
            last_instant,
            http: WasiHttpCtx::new(),
            wasi_env: Arc::clone(&self.wasi_env),
            network,
            descriptors: Descriptors::default(),
            module_files,
            meters: BTreeMap::new(),
            positions: BTreeMap::new(),
            lock_holder,
            memory: Limiter {
                instance: InstanceMemory::new(Arc::clone(&account.memory)),
                memory_max: account.instance_memory_max,
            },
            account: Arc::clone(account),
            observer: Arc::clone(&self.observer),
            call: None,
            barrier: BarrierSharing::default(),
            is_in_host_program: false,
            handle_charge: handles::HandleCharge::default(),
            head_bytes: 0,
            fuel: 0,
            #[cfg(feature = "diagnostics")]
            compiled: code.compiled.clone(),
        };
        let mut store = Store::new(&code.flavor.engine, Guest::of_pod(guest));
        store.limiter_async(|guest| &mut guest.memory);
        handles::limit(&mut store);
        transitions::observe(&mut store);
        if let Some(limit) = account.memory.limit() {
            // The host copies a call's arguments. This limit keeps a guest from multiplying its
            // memory by naming the same bytes repeatedly.
            store.set_hostcall_fuel(
                store
                    .hostcall_fuel()
                    .min(usize::try_from(limit).unwrap_or(usize::MAX)),
            );
        }
        if account.consumes_fuel() {
            store.fuel_async_yield_interval(Some(account.fuel_interval))?;
        }
        refuel(&mut store, None)?;
        // At every epoch tick, charge the fuel used so far and yield if the time slice is over.
        store.set_epoch_deadline(1);
        store.epoch_deadline_callback(move |mut context| {
            #[cfg(feature = "diagnostics")]
            crate::guest::sample_stack(context.as_context());
            // The guest cannot notice a tick, and it keeps its store while it yields.
            context.data_mut().barrier.declare_silent();
            handles::charge_resources(context.data_mut())?;
            let left = fuel_left(context.as_context())?;
            context.data_mut().charge_fuel_down_to(left)?;
            Ok(if slices::is_over() {
                UpdateDeadline::Yield(1)
            } else {
                UpdateDeadline::Continue(1)
            })
        });
        Ok(store)
    }
}
