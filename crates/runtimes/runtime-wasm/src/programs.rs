//! Compiles each image once, so that a pod starts quickly and then runs fast.
//!
//! An image's cost is the size of its functions. Small and large images have separate queues, and
//! each queue takes turns between namespaces, and a namespace's cheapest image first. Cranelift
//! compiles a small image directly. A large image is first compiled by Winch ("quick code"), and then by Cranelift at a low priority. New
//! instances switch to the optimized code, while a running instance keeps the code that it started
//! with. Under virtual time, Winch compiles every image that it can, and its code is never
//! replaced. All such runtimes of a process share their commands and services (`engine.rs`).
//!
//! A process that compiles by itself keeps the functions of large images (`function_cache.rs`). An
//! image that consists of those needs no quick code.
//!
//! An image from `coracle dev` starts on quick code whatever its size.
//!
//! Code is stored by digest, and outlives its image (`store.rs`). Outside virtual time, a state
//! directory gets only optimized code. A shared directory gets quick code too, because a short test
//! finishes before Cranelift does.
//!
//! A step starts only when the machine has the memory that it is estimated to need. If there is
//! only enough for Winch, the quick code stays in use.
//!
//! A host may compile in a child process, which is killed when nobody waits for it (`child.rs`).
//! Without one, a compilation keeps its slot until it has finished.
//!
//! The code of an idle library is unloaded, and its next call loads it again (`unload.rs`).

pub(crate) mod derived;
pub(crate) mod engine;
mod job;
mod optimizer;
mod orphans;
pub(crate) mod private_pool;
pub(crate) mod program;
mod program_cache;
mod queue;
mod reload;
mod saved;
mod text;
mod unload;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_api::cluster::images::is_dev_image;
use coracle_disk::Sealer;
use coracle_images::{Image, ImageDetails, ImageStore, is_secret};
use coracle_os::task::spawn_blocking;
use coracle_runtime::budget::{Budget, Budgets, Owner, Resource, TakeError, limit_with_share};
use parking_lot::Mutex;

use self::derived::Binaries;
use self::engine::{Engines, Flavor, ProgramKey};
use self::job::Job;
use self::optimizer::Optimizations;
use self::program::{Code, Program};
use self::program_cache::{Delay, Entry, Namespace, ProgramCache};
use self::queue::{Admission, MEMORY_WAIT, Step, follow_delays};
use self::unload::Unloader;
use crate::application::{ApplicationFormat, adapted, routes};
use crate::compiler::binary::{code_size, has_gc_heap, has_line_numbers, lacks_start};
use crate::compiler::child::{CancelOnDrop, ChildCompiler, Supervisor};
use crate::compiler::compiled::Compiled;
use crate::compiler::error::{CompileError, EngineError};
use crate::compiler::footprint::Footprint;
use crate::compiler::function_cache::FunctionCache;
use crate::compiler::machine_code::MachineCode;
use crate::compiler::proposals::Calls;
use crate::compiler::store::CodeStore;
use crate::compiler::{binary, machine_code, nesting};
use crate::cpu::slices::Metering;
use crate::interfaces::Interfaces;
use crate::memory::NodeMemory;
use crate::offers;
use crate::options::{Placement, WasmOptions};
use crate::usage::{UsageObserver, UsedFor};
use crate::wasi::clock;

/// The code size, in bytes, at which an image counts as large. Cranelift needs about a second of
/// CPU time for this much.
pub(crate) const LARGE: u64 = 512 << 10;
/// The code size, in bytes, at which an image starts on quick code. An unoptimized Cranelift takes
/// seconds even for a small image (`build.rs`).
const QUICK_FROM: u64 = if cfg!(slow_cranelift) {
    16 << 10
} else {
    LARGE
};
/// After a step that needs at least this many bytes, it is worth returning the freed memory to the
/// system.
const TRIM_FROM: u64 = 32 << 20;

const READING_SLOTS: Resource = Resource::counted("reading slots");
const SMALL_SLOTS: Resource = Resource::counted("compiler slots for small images");
const LARGE_SLOTS: Resource = Resource::counted("compiler slots for large images");
const BACKGROUND_SLOTS: Resource = Resource::counted("optimizer slots");

/// Compiles images and caches the resulting programs.
#[derive(Debug)]
pub(crate) struct Compiler {
    store: Arc<CodeStore>,
    functions: FunctionCache,
    unloader: Arc<Unloader>,
    images: Arc<ImageStore>,
    derived: Binaries,
    optimizations: Optimizations,
    engines: Arc<Engines>,
    memory: Arc<NodeMemory>,
    pub(crate) formats: Vec<Arc<dyn ApplicationFormat>>,
    quick_start: bool,
    is_inline: bool,
    /// The state directory or the cache that stores the code.
    code_dir: Option<PathBuf>,
    /// A separate queue for reading images and loading stored code, so that neither waits behind a
    /// compilation.
    reading: Budget,
    small: Budget,
    large: Budget,
    background: Budget,
    /// `None` if this process compiles.
    command: Option<ChildCompiler>,
    usage_observer: Option<UsageObserver>,
    program_cache: Mutex<ProgramCache>,
    /// The size in bytes of the last large image, and how long it took to become runnable.
    last_large: Mutex<Option<(u64, Duration)>>,
}

/// A request for a program that has to be built.
struct Build<'a> {
    image: &'a Image,
    metering: Metering,
    owner: &'a Owner,
    entry: &'a Arc<Entry>,
    namespace: &'a Arc<Namespace>,
}

/// Builds a program with one of the compilers.
type Compile = fn(&Compiler, &Job, &Supervisor) -> Result<Arc<Program>, CompileError>;

/// Chooses the engine of an image's final code.
type Choice = fn(&Engines, Metering, Calls) -> Result<Arc<Flavor>, EngineError>;

impl Compiler {
    /// Creates a compiler that stores code in `dir`, and saves the code of idle libraries and of
    /// single functions in `unloaded_dir`.
    pub(crate) fn new(
        dir: Option<PathBuf>,
        unloaded_dir: Option<PathBuf>,
        images: Arc<ImageStore>,
        engines: Arc<Engines>,
        options: &WasmOptions,
        budgets: &Budgets,
    ) -> Self {
        let slots = options.compiler_slots();
        let is_inline = options.placement != Placement::Threads;
        let code_dir = dir.clone().or_else(|| options.code_cache.clone());
        let shared_dir = options.code_cache.as_deref();
        let store = Arc::new(CodeStore::new(dir, shared_dir, Arc::clone(&images)));
        Self {
            functions: FunctionCache::new(unloaded_dir.clone().filter(|_| !is_inline)),
            unloader: Arc::new(Unloader::new(unloaded_dir, Arc::clone(&store), options)),
            store,
            images,
            derived: Binaries::default(),
            optimizations: Optimizations::default(),
            engines,
            memory: Arc::clone(&options.memory),
            formats: options.formats.clone(),
            // Winch has tier 1 support in wasmtime, with fuzzing and security releases, on x86-64.
            quick_start: options.quick_start && cfg!(target_arch = "x86_64"),
            is_inline,
            code_dir,
            reading: Budget::new(READING_SLOTS, slots),
            small: budgets.of(SMALL_SLOTS, slots),
            large: budgets.of(LARGE_SLOTS, slots),
            background: budgets.of(BACKGROUND_SLOTS, limit_with_share(1)),
            command: options.compiler.clone().filter(|_| !is_inline),
            usage_observer: options.usage_observer.clone(),
            program_cache: Mutex::default(),
            last_large: Mutex::default(),
        }
    }

    /// Returns an image's program, compiling the image if necessary. The error describes what is
    /// wrong with the image, or reports a lack of memory.
    ///
    /// Calls `on_delay` when it has to wait for a large image to compile, for a slot, or for
    /// memory. Fails as soon as `owner` ends.
    pub(crate) async fn program(
        self: &Arc<Self>,
        image: &Image,
        metering: Metering,
        owner: &Owner,
        on_delay: impl Fn(Delay),
    ) -> Result<Arc<Program>, CompileError> {
        let entry = self.program_cache.lock().entry(&image.digest, metering);
        let build = Build {
            image,
            metering,
            owner,
            entry: &entry,
            namespace: &entry.namespace(&owner.name().namespace, &image.name),
        };
        // Boxed, because otherwise every pod's task would reserve space for these futures.
        let program = Box::pin(self.find_or_build(&build));
        let shortage = Box::pin(follow_delays(&entry, on_delay));
        let program = tokio::select! {
            biased;
            program = program => program?,
            ended = owner.ended() => return Err(TakeError::Ended(ended).into()),
            shortage = shortage => return Err(CompileError::MemoryTimeout(shortage)),
        };
        self.program_cache.lock().hold(&entry, &program);
        Ok(program)
    }

    async fn find_or_build(
        self: &Arc<Self>,
        build: &Build<'_>,
    ) -> Result<Arc<Program>, CompileError> {
        let _turn = build.namespace.turn.lock().await;
        if let Some(program) = build.entry.program.lock().await.upgrade() {
            return Ok(program);
        }
        self.build(build).await
    }

    /// Runs the step that yields a program, unless another namespace has built it in the meantime.
    async fn unless_built(
        &self,
        entry: &Entry,
        step: impl Future<Output = Result<Arc<Program>, CompileError>>,
    ) -> Result<Arc<Program>, CompileError> {
        let mut known = entry.program.lock().await;
        if let Some(program) = known.upgrade() {
            return Ok(program);
        }
        let program = step.await?;
        *known = Arc::downgrade(&program);
        if program.is_library() {
            self.unloader.track(&program);
        }
        Ok(program)
    }

    /// Compiles an imported image before a container needs it. This skips libraries, because only
    /// their pod says whether they count fuel.
    pub(crate) async fn compile_ahead(self: &Arc<Self>, image: &Image, metering: Metering) {
        if self.program_cache.lock().has(&image.digest) {
            return;
        }
        let entry = self.program_cache.lock().entry(&image.digest, metering);
        let namespace = entry.namespace(&Owner::image(&image.name).name().namespace, &image.name);
        let owner = &namespace.image;
        let is_library = tokio::time::timeout(MEMORY_WAIT, self.is_library(image, owner)).await;
        // Any error is reported later, when a container is created from the image.
        if matches!(is_library, Ok(Ok(false))) {
            let _ = self.program(image, metering, owner, |_| ()).await;
        }
    }

    async fn is_library(
        self: &Arc<Self>,
        image: &Image,
        owner: &Owner,
    ) -> Result<bool, CompileError> {
        let admission = self
            .admit_unobserved(self.reading_step(image, owner))
            .await?;
        let digest = image.digest.clone();
        let inspect = move |this: &Self, _: &Supervisor| {
            let inspection = coracle_images::inspect(&this.contents(&digest)?.0);
            Ok(inspection.is_ok_and(|inspection| binary::is_library(&inspection)))
        };
        self.run(admission, inspect).await
    }

    /// Returns the task that unloads idle libraries. It runs until it is dropped.
    pub(crate) fn unload_idle(&self) -> impl Future<Output = ()> + Send + use<> {
        Arc::clone(&self.unloader).run()
    }

    /// The interfaces that the node offers beyond core WASI.
    pub(crate) fn interfaces(&self) -> &Interfaces {
        &self.engines.interfaces
    }

    /// Returns those of a program's imports that its pod needs a grant for.
    pub(crate) fn restricted_imports(&self, imports: &[String]) -> Vec<String> {
        let is_restricted = |name: &&String| self.interfaces().is_restricted(name);
        imports.iter().filter(is_restricted).cloned().collect()
    }

    /// Returns those of a program's imports that the host program provides.
    pub(crate) fn host_imports(&self, imports: &[String]) -> Vec<String> {
        let is_from_host = |name: &&String| self.interfaces().is_from_host(name);
        imports.iter().filter(is_from_host).cloned().collect()
    }

    /// Returns whether the code is stored in a state directory.
    pub(crate) fn has_directory(&self) -> bool {
        self.store.own_path().is_some()
    }

    /// Runs an admitted step, which may block. Dropping the future kills its child process.
    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        admission: Admission,
        work: impl FnOnce(&Self, &Supervisor) -> Result<T, CompileError> + Send + 'static,
    ) -> Result<T, CompileError> {
        let compiler = Arc::clone(self);
        let supervisor = Arc::new(Supervisor::new(admission.memory.with_spare()));
        let _cancel = CancelOnDrop(Arc::clone(&supervisor));
        let done = spawn_blocking(move || {
            let result = work(&compiler, &supervisor);
            if admission.memory.bytes() >= TRIM_FROM {
                coracle_os::process::trim_heap();
            }
            // Release the reservation only after the memory has been returned to the system.
            drop(admission);
            result
        });
        done.await.map_err(CompileError::Task)?
    }

    async fn build(self: &Arc<Self>, build: &Build<'_>) -> Result<Arc<Program>, CompileError> {
        let Build {
            image,
            metering,
            entry,
            ..
        } = *build;
        // Clear any delay left by an earlier attempt that gave up while waiting.
        entry.delay.send_replace(None);
        let digest = image.digest.clone();
        let reading = self.reading_step(image, build.owner);
        let admission = self.admit(reading, &entry.delay).await?;
        let owner = Owner::new("image", &build.owner.name().namespace, &image.name);
        // Under virtual time, building takes one step wherever the code comes from. Otherwise the
        // order of tasks would depend on what is cached.
        if self.is_inline || metering == Metering::Virtual {
            let work = move |this: &Self, supervisor: &Supervisor| {
                this.shared_program(&digest, metering, &owner, supervisor)
            };
            return self.unless_built(entry, self.run(admission, work)).await;
        }
        let read =
            move |this: &Self, _: &Supervisor| this.read(Engines::flavor, digest, metering, owner);
        let (job, stored_code) = self.run(admission, read).await?;
        if let Some(compiled) = stored_code {
            let link = async { Program::new(&job, &job.flavor, &compiled) };
            return self.unless_built(entry, link).await;
        }
        let program = self.compile(job, build).await;
        entry.delay.send_replace(None);
        program
    }

    /// Returns the program that another runtime of this process has built, or builds it.
    fn shared_program(
        &self,
        digest: &str,
        metering: Metering,
        owner: &Owner,
        supervisor: &Supervisor,
    ) -> Result<Arc<Program>, CompileError> {
        let shared = self.engines.shared_program(ProgramKey {
            code: self.contents(digest)?.1,
            metering,
            quick_start: self.quick_start,
            code_dir: self.code_dir.clone(),
        });
        let mut shared = shared.lock();
        if let Some(program) = shared.as_ref() {
            return Ok(Arc::clone(program));
        }
        let program = self.final_program(digest, metering, owner, supervisor)?;
        // A library is not shared, because each runtime unloads its own when it is idle.
        if !program.is_library() {
            *shared = Some(Arc::clone(&program));
        }
        Ok(program)
    }

    /// Loads or compiles a program whose code is never replaced.
    fn final_program(
        &self,
        digest: &str,
        metering: Metering,
        owner: &Owner,
        supervisor: &Supervisor,
    ) -> Result<Arc<Program>, CompileError> {
        let build = |engine: Choice| -> Result<Arc<Program>, CompileError> {
            let (job, stored_code) =
                self.read(engine, digest.to_owned(), metering, owner.clone())?;
            match stored_code {
                Some(compiled) => Program::new(&job, &job.flavor, &compiled),
                None => self.optimized_program(&job, supervisor),
            }
        };
        if metering == Metering::Virtual && self.quick_start {
            match build(Engines::quick) {
                Ok(program) => return Ok(program),
                // A busy machine must not change the compiler, because the two may end a guest's
                // slices at different instructions.
                Err(error @ CompileError::Threads(_)) => return Err(error),
                Err(error) => tracing::debug!(digest, %error, "no quick code"),
            }
        }
        build(Engines::flavor)
    }

    async fn compile(
        self: &Arc<Self>,
        job: Job,
        build: &Build<'_>,
    ) -> Result<Arc<Program>, CompileError> {
        let Build {
            image,
            metering,
            entry,
            ..
        } = *build;
        let size = image.size;
        let is_large = job.cost >= LARGE;
        let step = |memory| Step {
            queue: self.queue_for(job.cost),
            owner: build.owner,
            cost: job.cost,
            memory,
            delay: is_large.then_some(Delay::Compiling),
        };
        let timed = |compile: Compile| {
            let job = job.clone();
            move |this: &Self, supervisor: &Supervisor| {
                let started = Instant::now();
                let program = compile(this, &job, supervisor)?;
                if is_large {
                    *this.last_large.lock() = Some((size, started.elapsed()));
                }
                Ok(program)
            }
        };
        let takes_long = job.cost >= QUICK_FROM && !job.has_cached_functions;
        let wants_quick_code = takes_long || is_dev_image(&image.name);
        // Metered guests never switch compilers, because their instruction count must not depend on
        // when they started.
        if self.quick_start && metering == Metering::Off && wants_quick_code {
            let admission = self.admit(step(job.footprint.quick), &entry.delay).await?;
            let quick = async {
                let program = self.run(admission, timed(Self::quick_program)).await?;
                // A shared store serves tests, which the optimization would only slow down.
                if cfg!(slow_cranelift) && self.store.is_shared() && !is_large {
                    return Ok(program);
                }
                let namespace = Arc::clone(build.namespace);
                coracle_os::task::spawn(self.optimize_later(&program, namespace));
                Ok(program)
            };
            match self.unless_built(entry, quick).await {
                Ok(program) => return Ok(program),
                // Winch lacks some proposals, such as garbage collection and exceptions, so only
                // Cranelift may reject an image.
                Err(error) => tracing::debug!(digest = job.digest, %error, "no quick code"),
            }
        }
        let admission = self
            .admit(step(job.footprint.optimized), &entry.delay)
            .await?;
        let optimized = self.run(admission, timed(Self::optimized_program));
        self.unless_built(entry, optimized).await
    }

    /// Compiles a program's final code, and gives it to the program's future instances.
    fn switch_to_optimized(
        &self,
        program: &Arc<Program>,
        niceness: i32,
        supervisor: &Supervisor,
    ) -> Result<Arc<Code>, CompileError> {
        let compiled = self.optimize(&program.job, niceness, supervisor)?;
        let code = Code::link(&program.job, Arc::clone(&program.job.flavor), &compiled)?;
        Ok(self.unloader.replace(program, code))
    }

    /// Reads an image and looks for its stored code. To save memory, a queued job does not hold the
    /// image's contents, so the compilation reads them again.
    fn read(
        &self,
        engine: Choice,
        digest: String,
        metering: Metering,
        owner: Owner,
    ) -> Result<(Job, Option<Compiled>), CompileError> {
        let (bytes, key) = self.contents(&digest)?;
        // Linking would find this too, but only after each compiler has done all its work.
        if lacks_start(&bytes) {
            return Err(CompileError::MissingStart);
        }
        let imports = offers::imports_of(&key, &bytes);
        let is_concurrent = imports
            .iter()
            .any(|import| self.interfaces().is_concurrent(import));
        let calls = if is_concurrent {
            Calls::Concurrent
        } else {
            offers::calls(&bytes)
        };
        // Without the proposals for threads and stackful lifting, a task that blocks keeps all
        // others out of its component instance.
        let blocked_tasks = match calls {
            Calls::Single => 1,
            Calls::Concurrent => nesting::callees(&bytes),
        };
        if blocked_tasks > nesting::CALLEES_MAX {
            return Err(CompileError::Nesting);
        }
        let flavor = engine(&self.engines, metering, calls)?;
        let sealer = is_secret(&bytes).then(|| Sealer::of_contents(&bytes));
        let stored_code = self.store.load(&flavor, &key, sealer.as_ref());
        let has_cached_functions =
            stored_code.is_none() && self.functions.covers(&flavor.compatibility, &bytes);
        let footprint = Footprint::of(&bytes, machine_code::threads_for(&bytes));
        Ok((
            Job {
                digest,
                owner,
                key,
                sealer,
                flavor,
                calls,
                cost: code_size(&bytes),
                footprint,
                has_cached_functions,
                blocked_tasks,
                clock_floor: clock::floor_of(&bytes),
                has_gc_heap: has_gc_heap(&bytes),
                has_line_numbers: has_line_numbers(&bytes),
                imports,
            },
            stored_code,
        ))
    }

    /// Reads the binary that an image's code is compiled from. This blocks.
    pub(crate) fn binary(&self, digest: &str) -> Result<Bytes, CompileError> {
        self.contents(digest).map(|(binary, _)| binary)
    }

    /// Returns the program to compile and the key of its code. A converted program gets its own
    /// key, because runtimes with different formats may share the stored code.
    fn contents(&self, digest: &str) -> Result<(Bytes, String), CompileError> {
        if let Some(binary) = self.derived.find(digest) {
            return Ok((binary, digest.to_owned()));
        }
        let stored = self
            .images
            .contents(digest)
            .or_else(|error| self.optimizations.kept_contents(digest).ok_or(error))
            .map_err(|error| CompileError::ReadImage(wasmtime::Error::new(error)))?;
        let Some(program) = adapted(&self.formats, &stored) else {
            return Ok((stored, digest.to_owned()));
        };
        let key = format!(
            "{digest}-{:x}",
            BuildHasherDefault::<DefaultHasher>::new().hash_one(&program)
        );
        Ok((program.into(), key))
    }

    /// Compiles an image, and tells the host what that has used.
    fn machine_code(
        &self,
        flavor: &Flavor,
        job: &Job,
        niceness: i32,
        supervisor: &Supervisor,
    ) -> Result<MachineCode, CompileError> {
        let code = self.run_compiler(flavor, job, niceness, supervisor);
        if let Some(observer) = &self.usage_observer {
            let cpu_time = Duration::from_nanos(supervisor.cpu_nanos.swap(0, Ordering::Relaxed));
            let owner = job.owner.name();
            observer.report(
                &owner.namespace,
                &owner.name,
                UsedFor::Compilation { cpu_time },
            );
        }
        code
    }

    fn run_compiler(
        &self,
        flavor: &Flavor,
        job: &Job,
        niceness: i32,
        supervisor: &Supervisor,
    ) -> Result<MachineCode, CompileError> {
        let image = self.binary(&job.digest)?;
        if let Some(command) = &self.command {
            return supervisor.compile(command, flavor.settings, image, niceness);
        }
        // Winch has no such cache, and small images would only displace the expensive functions.
        let is_cached = job.cost >= LARGE && !flavor.settings.is_quick;
        let functions = is_cached.then(|| self.functions.open()).flatten();
        let code = MachineCode::compile(
            flavor.settings,
            &image,
            niceness,
            functions.clone(),
            &supervisor.cpu_nanos,
        )?;
        if let Some(functions) = functions {
            functions.record(&flavor.compatibility, &image);
        }
        Ok(code)
    }

    fn quick_program(
        &self,
        job: &Job,
        supervisor: &Supervisor,
    ) -> Result<Arc<Program>, CompileError> {
        let flavor = self.engines.quick(Metering::Off, job.calls)?;
        let compile = || self.machine_code(&flavor, job, 0, supervisor);
        // A state directory stores only optimized code.
        let compiled = if self.store.is_shared() {
            self.store
                .compile(&flavor, &job.key, job.sealer.as_ref(), compile)?
        } else {
            compile()?.load(&flavor.engine)?
        };
        Program::new(job, &flavor, &compiled)
    }

    fn optimized_program(
        &self,
        job: &Job,
        supervisor: &Supervisor,
    ) -> Result<Arc<Program>, CompileError> {
        Program::new(job, &job.flavor, &self.optimize(job, 0, supervisor)?)
    }

    fn optimize(
        &self,
        job: &Job,
        niceness: i32,
        supervisor: &Supervisor,
    ) -> Result<Compiled, CompileError> {
        let compile = || self.machine_code(&job.flavor, job, niceness, supervisor);
        self.store
            .compile(&job.flavor, &job.key, job.sealer.as_ref(), compile)
    }

    /// Returns the size of an image's code in the state directory, in bytes.
    pub(crate) fn size(&self, digest: &str) -> u64 {
        self.store.size(digest)
    }

    /// Returns an image's details, or `None` if there is no image with this name.
    pub(crate) fn inspect(
        &self,
        name: &str,
    ) -> Result<Option<ImageDetails>, coracle_images::Error> {
        let offered = self.interfaces().offered();
        let compiled = self.store.own_path();
        let found = self.images.inspect(name, compiled, |binary| {
            offers::missing(
                adapted(&self.formats, binary).as_deref().unwrap_or(binary),
                &offered,
            )
        })?;
        Ok(found.map(|details| ImageDetails {
            routes: routes(&self.formats, &self.images, &details.image).unwrap_or_default(),
            ..details
        }))
    }
}

#[cfg(test)]
mod tests;
