//! Compiles each image once, so that a pod starts quickly and then runs fast.
//!
//! An image's cost is the size of its functions. Small and large images have separate queues, and
//! each queue takes the cheapest image first. Cranelift compiles a small image directly. A large
//! image is first compiled by Winch ("quick code"), and then by Cranelift at a low priority. New
//! instances switch to the optimized code, while a running instance keeps the code that it started
//! with. Under virtual time, Winch compiles every image that it can, and its code is never
//! replaced.
//!
//! Outside virtual time, a state directory stores only optimized code. A cache stores quick code
//! too, because a short test finishes before Cranelift does.
//!
//! A step starts only when the machine has the memory that it is estimated to need. If there is
//! only enough for Winch, the quick code stays in use.

pub(crate) mod binary;
mod cache;
pub(crate) mod engine;
pub(crate) mod error;
mod footprint;
mod machine_code;
pub(crate) mod program;
mod queue;
mod store;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_images::{Image, ImageDetails, ImageStore, compiled_size};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};

use self::error::{CompileError, EngineError, MemoryShortage};
use self::footprint::Footprint;
use self::machine_code::MachineCode;
use self::queue::{Permit, Queue};
use self::store::CodeStore;
use crate::compiler::binary::code_size;
use crate::compiler::engine::{Engines, Flavor};
use crate::compiler::program::{Code, Compiled, Program};
use crate::cpu::slices::Metering;
use crate::http::application::{ApplicationFormat, adapted};
use crate::memory::{InsufficientMemory, NodeMemory, Reservation};
use crate::options::WasmOptions;
use crate::wasi::interface::Interfaces;
use crate::wasi::offers;
use crate::wasi::offers::Calls;

/// The maximum number of programs cached in memory, in addition to the running ones. Each takes
/// about the size of its code.
const CACHED_MAX: usize = 64;
/// The code size, in bytes, at which an image counts as large. Cranelift needs about a second of
/// CPU time for this much.
pub(crate) const LARGE: u64 = 512 << 10;
/// The code size, in bytes, at which an image starts on quick code. In cargo's default profile,
/// Cranelift takes seconds even for a small image.
const QUICK_FROM: u64 = if cfg!(debug_assertions) {
    16 << 10
} else {
    LARGE
};
/// The niceness of a compilation that no container is waiting for. It gets a tenth of a busy core.
const BACKGROUND: i32 = 10;
/// How long optimization is delayed so that waiting containers can start on quick code. Even
/// low-priority threads slow them down, by contending for caches and the process's memory map.
const HEAD_START: Duration = Duration::from_millis(250);
/// How long creating a container waits for memory before it fails and the node retries. The wait is
/// limited because a pod cannot be deleted during it.
const MEMORY_WAIT: Duration = Duration::from_secs(30);
/// After a step that needs at least this many bytes, it is worth returning the freed memory to the
/// system.
const TRIM_FROM: u64 = 32 << 20;
/// How often an optimization that is waiting for memory checks that its program is still in use.
const UNUSED_CHECK: Duration = Duration::from_mins(10);

/// Compiles images and caches the resulting programs.
#[derive(Debug)]
pub(crate) struct Compiler {
    store: CodeStore,
    images: Arc<ImageStore>,
    engines: Arc<Engines>,
    memory: Arc<NodeMemory>,
    pub(crate) formats: Vec<Arc<dyn ApplicationFormat>>,
    quick_start: bool,
    /// A separate queue for reading images and loading stored code, so that neither waits behind a
    /// compilation.
    reading: Queue,
    small: Queue,
    large: Queue,
    background: Queue,
    program_cache: Mutex<ProgramCache>,
}

#[derive(Default, Debug)]
struct ProgramCache {
    /// Each entry with the value of `clock` at its last use.
    programs: BTreeMap<(String, Metering), (Arc<Entry>, u64)>,
    clock: u64,
    /// The size in bytes of the last large image, and how long it took to become runnable.
    last_large: Option<(u64, Duration)>,
}

#[derive(Debug, Default)]
struct Entry {
    program: OnceCell<Arc<Program>>,
    /// Why the image's containers have to wait, if that may take long.
    delay: watch::Sender<Option<Delay>>,
}

/// Why a container waits for its program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delay {
    /// The image is large, and is queued or being compiled.
    Compiling,
    /// The machine lacks the memory for the next step. Both amounts are bytes.
    Memory { needed: u64, free: u64 },
}

/// One step in building a program.
#[derive(Clone, Copy)]
struct Step<'a> {
    queue: &'a Queue,
    /// Determines the step's rank in the queue.
    cost: u64,
    /// The memory that the step needs, in bytes.
    memory: u64,
    /// The delay to report to waiting containers once memory is available.
    delay: Option<Delay>,
}

/// Permission to run a step: a queue permit and a memory reservation.
struct Admission {
    _permit: Option<Permit>,
    memory: Reservation,
}

/// Chooses the engine of an image's final code.
type Choice = fn(&Engines, Metering, Calls) -> Result<Arc<Flavor>, EngineError>;

/// An image to compile.
#[derive(Clone)]
struct Job {
    digest: String,
    /// The key of the stored code: the digest, plus a suffix if a format converted the program.
    key: String,
    /// The engine for the final code.
    flavor: Arc<Flavor>,
    calls: Calls,
    cost: u64,
    footprint: Footprint,
    imports: Vec<String>,
}

impl Compiler {
    pub(crate) fn new(
        dir: Option<PathBuf>,
        images: Arc<ImageStore>,
        engines: Arc<Engines>,
        options: &WasmOptions,
    ) -> Self {
        let queue = || Queue::new(options.compile_concurrency);
        Self {
            store: CodeStore::new(dir, options.code_cache.as_deref()),
            images,
            engines,
            memory: Arc::clone(&options.memory),
            formats: options.formats.clone(),
            // Winch has tier 1 support in wasmtime, with fuzzing and security releases, on x86-64.
            quick_start: options.quick_start && cfg!(target_arch = "x86_64"),
            reading: queue(),
            small: queue(),
            large: queue(),
            background: Queue::new(1),
            program_cache: Mutex::default(),
        }
    }

    /// Returns an image's program, compiling the image if necessary. The error describes what is
    /// wrong with the image, or reports a lack of memory.
    ///
    /// Calls `on_delay` when it has to wait for a large image to compile, or for memory.
    pub(crate) async fn program(
        self: &Arc<Self>,
        image: &Image,
        metering: Metering,
        on_delay: impl Fn(Delay),
    ) -> Result<Arc<Program>, CompileError> {
        let entry = self.entry(&image.digest, metering);
        // Boxed, because otherwise every pod's task would reserve space for these futures.
        let program = entry
            .program
            .get_or_try_init(|| Box::pin(self.build(image, metering, &entry)));
        tokio::select! {
            biased;
            program = program => program.cloned(),
            shortage = Box::pin(follow_delays(&entry, on_delay)) => Err(CompileError::MemoryTimeout(shortage)),
        }
    }

    /// Builds the status message for a container that is waiting for an image of `size` bytes.
    pub(crate) fn waiting_message(&self, name: &str, size: u64, delay: Delay) -> String {
        if let Delay::Memory { needed, free } = delay {
            return format!(
                "Waiting for memory to compile image {name:?}: {}",
                MemoryShortage { needed, free }
            );
        }
        let megabytes = |bytes: u64| format!("{:.1} MB", bytes as f64 / 1e6);
        let mut message = format!(
            "Compiling image {name:?} ({}) to machine code",
            megabytes(size)
        );
        if let Some((size, took)) = self.program_cache.lock().last_large {
            let _ = write!(
                message,
                "; an image of {} took {:.1} s on this node",
                megabytes(size),
                took.as_secs_f64()
            );
        }
        message
    }

    /// The interfaces that the node offers beyond core WASI.
    pub(crate) fn interfaces(&self) -> &Interfaces {
        &self.engines.interfaces
    }

    fn entry(&self, digest: &str, metering: Metering) -> Arc<Entry> {
        let mut program_cache = self.program_cache.lock();
        program_cache.clock += 1;
        let now = program_cache.clock;
        let key = (digest.to_owned(), metering);
        if program_cache.programs.len() >= CACHED_MAX && !program_cache.programs.contains_key(&key)
        {
            // Evict the least recently used program. Running containers hold their own reference.
            let oldest = program_cache
                .programs
                .iter()
                .min_by_key(|(_, (_, used))| *used)
                .map(|(key, _)| key.clone());
            oldest.and_then(|oldest| program_cache.programs.remove(&oldest));
        }
        let (entry, used) = program_cache.programs.entry(key).or_default();
        *used = now;
        Arc::clone(entry)
    }

    /// Waits until a step has both its memory and a queue permit. It never holds one while waiting
    /// for the other.
    async fn admit(
        &self,
        step: Step<'_>,
        delay: &watch::Sender<Option<Delay>>,
    ) -> Result<Admission, InsufficientMemory> {
        let memory = &self.memory.compilations;
        loop {
            let on_wait = |free| {
                delay.send_modify(|delay| {
                    *delay = Some(Delay::Memory {
                        needed: step.memory,
                        free,
                    });
                });
            };
            memory.wait_for(step.memory, on_wait).await?;
            delay.send_replace(step.delay);
            let permit = step.queue.enter(step.cost).await.ok();
            // The memory may have been taken while this step was queued. If so, give up the permit
            // and start over.
            if let Some(reservation) = memory.try_reserve(step.memory) {
                return Ok(Admission {
                    _permit: permit,
                    memory: reservation,
                });
            }
        }
    }

    /// Runs an admitted step on a blocking thread.
    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        admission: Admission,
        work: impl FnOnce(&Self) -> Result<T, CompileError> + Send + 'static,
    ) -> Result<T, CompileError> {
        let compiler = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || {
            let result = work(&compiler);
            if admission.memory.bytes() >= TRIM_FROM {
                coracle_os::process::trim_heap();
            }
            // Release the reservation only after the memory has been returned to the system.
            drop(admission);
            result
        });
        done.await.map_err(CompileError::Task)?
    }

    async fn build(
        self: &Arc<Self>,
        image: &Image,
        metering: Metering,
        entry: &Entry,
    ) -> Result<Arc<Program>, CompileError> {
        // Clear any delay left by an earlier attempt that gave up while waiting.
        entry.delay.send_replace(None);
        if metering == Metering::Virtual && self.quick_start {
            match self
                .build_with(Engines::quick, image, metering, entry)
                .await
            {
                Ok(program) => return Ok(program),
                Err(error) => tracing::debug!(digest = image.digest, %error, "no quick code"),
            }
        }
        self.build_with(Engines::flavor, image, metering, entry)
            .await
    }

    async fn build_with(
        self: &Arc<Self>,
        engine: Choice,
        image: &Image,
        metering: Metering,
        entry: &Entry,
    ) -> Result<Arc<Program>, CompileError> {
        let digest = image.digest.clone();
        let reading = Step {
            queue: &self.reading,
            cost: image.size,
            memory: image.size,
            delay: None,
        };
        let admission = self.admit(reading, &entry.delay).await?;
        let (job, stored_code) = self
            .run(admission, move |this| this.read(engine, digest, metering))
            .await?;
        if let Some(compiled) = stored_code {
            return Program::new(job.flavor, &compiled, job.imports);
        }
        let program = self.compile(job, image.size, metering, entry).await;
        entry.delay.send_replace(None);
        program
    }

    async fn compile(
        self: &Arc<Self>,
        job: Job,
        size: u64,
        metering: Metering,
        entry: &Entry,
    ) -> Result<Arc<Program>, CompileError> {
        let is_large = job.cost >= LARGE;
        let queue = if is_large { &self.large } else { &self.small };
        let step = |memory| Step {
            queue,
            cost: job.cost,
            memory,
            delay: is_large.then_some(Delay::Compiling),
        };
        let timed = |compile: fn(&Self, &Job) -> Result<Arc<Program>, CompileError>| {
            let job = job.clone();
            move |this: &Self| {
                let started = Instant::now();
                let program = compile(this, &job)?;
                if is_large {
                    this.program_cache.lock().last_large = Some((size, started.elapsed()));
                }
                Ok(program)
            }
        };
        // Metered guests never switch compilers, because their instruction count must not depend on
        // when they started.
        if self.quick_start && metering == Metering::Off && job.cost >= QUICK_FROM {
            let admission = self.admit(step(job.footprint.quick), &entry.delay).await?;
            match self.run(admission, timed(Self::quick_program)).await {
                Ok(program) => {
                    tokio::spawn(
                        Arc::clone(self).optimize_later(job.clone(), Arc::downgrade(&program)),
                    );
                    return Ok(program);
                }
                // Winch lacks some proposals, such as garbage collection and exceptions, so only
                // Cranelift may reject an image.
                Err(error) => tracing::debug!(digest = job.digest, %error, "no quick code"),
            }
        }
        let admission = self
            .admit(step(job.footprint.optimized), &entry.delay)
            .await?;
        self.run(admission, timed(Self::optimized_program)).await
    }

    /// Replaces a program's quick code with optimized code. On failure, the quick code stays in
    /// use.
    async fn optimize_later(self: Arc<Self>, job: Job, program: Weak<Program>) {
        tokio::time::sleep(HEAD_START).await;
        let digest = job.digest.clone();
        if let Err(error) = self.replace_code(job, program).await {
            tracing::warn!(
                digest,
                %error,
                "cannot optimize an image; its pods keep the quick code"
            );
        }
    }

    async fn replace_code(
        self: &Arc<Self>,
        job: Job,
        program: Weak<Program>,
    ) -> Result<(), CompileError> {
        let step = Step {
            queue: &self.background,
            cost: job.cost,
            memory: job.footprint.optimized,
            delay: None,
        };
        // No container waits for this step.
        let unobserved = watch::Sender::new(None);
        let admission = loop {
            if program.strong_count() == 0 {
                return Ok(());
            }
            if let Ok(admitted) =
                tokio::time::timeout(UNUSED_CHECK, self.admit(step, &unobserved)).await
            {
                break admitted?;
            }
        };
        let replace = move |this: &Self| {
            let Some(program) = program.upgrade() else {
                return Ok(());
            };
            let compiled = this.optimize(&job, BACKGROUND)?;
            program.replace(Code::link(job.flavor, &compiled)?);
            Ok(())
        };
        self.run(admission, replace).await
    }

    /// Reads an image and looks for its stored code. To save memory, a queued job does not hold the
    /// image's contents, so the compilation reads them again.
    fn read(
        &self,
        engine: Choice,
        digest: String,
        metering: Metering,
    ) -> Result<(Job, Option<Compiled>), CompileError> {
        let (bytes, key) = self.contents(&digest)?;
        let imports = offers::imports(&bytes);
        let is_concurrent = imports
            .iter()
            .any(|import| self.interfaces().is_concurrent(import));
        let calls = if is_concurrent {
            Calls::Concurrent
        } else {
            offers::calls(&bytes)
        };
        let flavor = engine(&self.engines, metering, calls)?;
        let stored_code = self.store.load(&flavor, &key);
        let footprint = Footprint::of(&bytes, machine_code::threads_for(&bytes));
        Ok((
            Job {
                digest,
                key,
                flavor,
                calls,
                cost: code_size(&bytes),
                footprint,
                imports,
            },
            stored_code,
        ))
    }

    /// Returns the program to compile and the key of its code. A converted program gets its own
    /// key, because runtimes with different formats may share the stored code.
    fn contents(&self, digest: &str) -> Result<(Bytes, String), CompileError> {
        let stored = self
            .images
            .contents(digest)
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

    fn quick_program(&self, job: &Job) -> Result<Arc<Program>, CompileError> {
        let flavor = self.engines.quick(Metering::Off, job.calls)?;
        let compile = || MachineCode::compile(&flavor, &self.contents(&job.digest)?.0, 0);
        // A state directory stores only optimized code.
        let compiled = match self.store {
            CodeStore::Cache(_) => self.store.compile(&flavor, &job.key, compile)?,
            CodeStore::Directory(_) | CodeStore::None => compile()?.load(&flavor.engine)?,
        };
        Program::new(flavor, &compiled, job.imports.clone())
    }

    fn optimized_program(&self, job: &Job) -> Result<Arc<Program>, CompileError> {
        Program::new(
            Arc::clone(&job.flavor),
            &self.optimize(job, 0)?,
            job.imports.clone(),
        )
    }

    fn optimize(&self, job: &Job, niceness: i32) -> Result<Compiled, CompileError> {
        let compile =
            || MachineCode::compile(&job.flavor, &self.contents(&job.digest)?.0, niceness);
        let was_stored = self.images.has(&job.digest);
        let compiled = self.store.compile(&job.flavor, &job.key, compile);
        // If the image was removed during the compilation, do not leave its code behind.
        if was_stored && !self.images.has(&job.digest) {
            self.store.remove(&job.digest);
        }
        compiled
    }

    /// Returns the size of an image's stored code, in bytes.
    pub(crate) fn size(&self, digest: &str) -> u64 {
        compiled_size(self.store.dir(), digest)
    }

    /// Returns an image's details, or `None` if there is no image with this name.
    pub(crate) fn inspect(
        &self,
        name: &str,
    ) -> Result<Option<ImageDetails>, coracle_images::Error> {
        let offered = self.interfaces().offered();
        self.images.inspect(name, self.store.dir(), |binary| {
            offers::missing(
                adapted(&self.formats, binary).as_deref().unwrap_or(binary),
                &offered,
            )
        })
    }

    /// Removes the code of images that left the store without notice, because a newer pull replaced
    /// them or the node was down.
    pub(crate) fn forget_orphans(&self) {
        for digest in self
            .store
            .digests()
            .iter()
            .filter(|digest| !self.images.knows(digest))
        {
            self.forget(digest);
        }
    }

    /// Removes an image's compiled code. Running guests keep theirs, and the next container
    /// compiles the image again.
    pub(crate) fn forget(&self, digest: &str) {
        self.program_cache
            .lock()
            .programs
            .retain(|(cached, _), _| cached != digest);
        self.store.remove(digest);
    }
}

/// Reports each kind of delay when it begins. Returns only if memory is still short after
/// [`MEMORY_WAIT`].
async fn follow_delays(entry: &Entry, on_delay: impl Fn(Delay)) -> MemoryShortage {
    let mut delays = entry.delay.subscribe();
    let mut reported = None;
    let mut deadline = None;
    loop {
        let delay = *delays.borrow_and_update();
        if let Some(delay) = delay {
            // Compare only the kind, because the amount of free memory changes with every
            // measurement.
            let kind = Some(std::mem::discriminant(&delay));
            if std::mem::replace(&mut reported, kind) != kind {
                on_delay(delay);
            }
        }
        // The entry holds the sender, so the channel stays open.
        let changed = delays.changed();
        if let Some(Delay::Memory { needed, free }) = delay {
            let deadline =
                *deadline.get_or_insert_with(|| tokio::time::Instant::now() + MEMORY_WAIT);
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                return MemoryShortage { needed, free };
            }
        } else {
            let _ = changed.await;
        }
    }
}

#[cfg(test)]
mod tests;
