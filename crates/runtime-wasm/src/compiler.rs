//! Compiles each image once, so that a pod starts soon and then runs fast.
//!
//! The cost of an image is the size of its functions. Small and large images have separate queues, and each queue takes the cheapest first.
//! Cranelift compiles a small image directly. Winch compiles a large one first, and Cranelift follows at a low priority.
//! New instances then take the optimised code; a running instance keeps the code that it started with.
//! Under virtual time Winch compiles every image that it can, and its code stays. Otherwise a state folder keeps only optimised code.
//! A cache keeps quick code too, because a short test ends before Cranelift does.

mod cache;
mod machine_code;
mod queue;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_images::{Image, ImageDetails, ImageStore, compiled_size};
use tokio::sync::{OnceCell, watch};

use self::cache::CodeCache;
use self::machine_code::{CodeFiles, MachineCode};
use self::queue::Queue;
use crate::application::{ApplicationFormat, adapted};
use crate::binary::code_size;
use crate::engine::{Engines, Flavor};
use crate::interface::Interfaces;
use crate::offers;
use crate::offers::Calls;
use crate::options::WasmOptions;
use crate::program::{Code, Compiled, Program};
use crate::slices::Metering;

/// The compiler keeps this many programs in memory beside the running ones. Each is about the size of its code.
const KEPT_MAX: usize = 64;
/// The bytes of functions from which an image is large. Cranelift takes about a second of processor time for them.
pub(crate) const LARGE: u64 = 512 << 10;
/// The bytes of functions from which an image starts on quick code. In cargo's default profile, Cranelift takes seconds for a small one.
const QUICK_FROM: u64 = if cfg!(debug_assertions) { 16 << 10 } else { LARGE };
/// The niceness of a compilation that no container waits for: it gets a tenth of a busy core.
const BACKGROUND: i32 = 10;
/// The time that waiting containers get to start on quick code. Even nice threads delay them, through caches and the process's memory map.
const HEAD_START: Duration = Duration::from_millis(250);

/// Compiles, and remembers.
#[derive(Debug)]
pub(crate) struct Compiler {
    files: CodeFiles,
    /// Only without a folder for `files`.
    cache: Option<CodeCache>,
    images: Arc<ImageStore>,
    engines: Arc<Engines>,
    pub(crate) formats: Vec<Arc<dyn ApplicationFormat>>,
    quick_start: bool,
    /// Reads images and loads kept code, so neither waits for a compilation.
    reading: Queue,
    small: Queue,
    large: Queue,
    background: Queue,
    kept: Mutex<Kept>,
}

#[derive(Default, Debug)]
struct Kept {
    /// Each entry with the value of `clock` at its last use.
    programs: BTreeMap<(String, Metering), (Arc<Entry>, u64)>,
    clock: u64,
    /// The size in bytes of the last large image, and the time until it could run.
    last_large: Option<(u64, Duration)>,
}

#[derive(Debug, Default)]
struct Entry {
    program: OnceCell<Arc<Program>>,
    /// True while the image is in the queue of large ones, or compiles there.
    is_slow: watch::Sender<bool>,
}

/// Chooses the engine of an image's final code.
type Choice = fn(&Engines, Metering, Calls) -> Result<Arc<Flavor>, String>;

/// An image to compile.
#[derive(Clone)]
struct Job {
    digest: String,
    /// The name of its kept code: the digest, and a suffix if a format has converted the program.
    key: String,
    /// The engine of its final code.
    flavor: Arc<Flavor>,
    calls: Calls,
    cost: u64,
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
        let cache = options.code_cache.as_ref().filter(|_| dir.is_none()).and_then(|path| {
            let refused =
                |error: &_| tracing::warn!(path = %path.display(), %error, "cannot use the cache of compiled code");
            CodeCache::open(path).inspect_err(refused).ok()
        });
        Self {
            files: CodeFiles(dir),
            cache,
            images,
            engines,
            formats: options.formats.clone(),
            // wasmtime supports Winch at its first tier, with fuzzing and security releases, on x86-64.
            quick_start: options.quick_start && cfg!(target_arch = "x86_64"),
            reading: queue(),
            small: queue(),
            large: queue(),
            background: Queue::new(1),
            kept: Mutex::default(),
        }
    }

    /// Returns an image's program, and compiles the image if necessary. The error names the image's defect.
    ///
    /// Calls `on_slow` when it has to wait for the compilation of a large image.
    pub(crate) async fn program(
        self: &Arc<Self>,
        image: &Image,
        metering: Metering,
        on_slow: impl FnOnce(),
    ) -> Result<Arc<Program>, String> {
        let entry = self.entry(&image.digest, metering);
        let watch = async {
            let _ = entry.is_slow.subscribe().wait_for(|is_slow| *is_slow).await;
            on_slow();
            std::future::pending().await
        };
        // Boxed, because every pod's task would have room for it otherwise.
        let program = entry.program.get_or_try_init(|| Box::pin(self.build(image, metering, &entry)));
        tokio::select! {
            biased;
            program = program => program.cloned(),
            never = watch => never,
        }
    }

    /// The sentence for a container that waits for a large image of `size` bytes.
    pub(crate) fn waiting_message(&self, name: &str, size: u64) -> String {
        let megabytes = |bytes: u64| format!("{:.1} MB", bytes as f64 / 1e6);
        let mut message = format!("Compiling image {name:?} ({}) to machine code", megabytes(size));
        if let Some((size, took)) = self.kept().last_large {
            let _ = write!(message, "; an image of {} took {:.1} s on this node", megabytes(size), took.as_secs_f64());
        }
        message
    }

    /// The node's interfaces beyond WASI's core.
    pub(crate) fn interfaces(&self) -> &Interfaces {
        &self.engines.interfaces
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn entry(&self, digest: &str, metering: Metering) -> Arc<Entry> {
        let mut kept = self.kept();
        kept.clock += 1;
        let now = kept.clock;
        let key = (digest.to_owned(), metering);
        if kept.programs.len() >= KEPT_MAX && !kept.programs.contains_key(&key) {
            let oldest = kept.programs.iter().min_by_key(|(_, (_, used))| *used).map(|(key, _)| key.clone());
            oldest.and_then(|oldest| kept.programs.remove(&oldest));
        }
        let (entry, used) = kept.programs.entry(key).or_default();
        *used = now;
        Arc::clone(entry)
    }

    /// Waits for a permit of a queue, then does the work on a thread that may block.
    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        queue: &Queue,
        cost: u64,
        work: impl FnOnce(&Self) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let (permit, compiler) = (queue.enter(cost).await, Arc::clone(self));
        let done = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work(&compiler)
        });
        done.await.map_err(|error| format!("compiling failed: {error}"))?
    }

    async fn build(self: &Arc<Self>, image: &Image, metering: Metering, entry: &Entry) -> Result<Arc<Program>, String> {
        if metering == Metering::Virtual && self.quick_start {
            match self.build_with(Engines::quick, image, metering, entry).await {
                Ok(program) => return Ok(program),
                Err(error) => tracing::debug!(digest = image.digest, error, "no quick code"),
            }
        }
        self.build_with(Engines::flavor, image, metering, entry).await
    }

    async fn build_with(
        self: &Arc<Self>,
        engine: Choice,
        image: &Image,
        metering: Metering,
        entry: &Entry,
    ) -> Result<Arc<Program>, String> {
        let digest = image.digest.clone();
        let (job, kept) = self.run(&self.reading, image.size, move |this| this.read(engine, digest, metering)).await?;
        if let Some(compiled) = kept {
            return Program::new(job.flavor, &compiled, job.imports);
        }
        entry.is_slow.send_replace(job.cost >= LARGE);
        let program = self.compile(job, image.size, metering).await;
        entry.is_slow.send_replace(false);
        program
    }

    async fn compile(self: &Arc<Self>, job: Job, size: u64, metering: Metering) -> Result<Arc<Program>, String> {
        // A guest's count of instructions must not depend on the moment of its start.
        let may_be_quick = self.quick_start && metering == Metering::Off && job.cost >= QUICK_FROM;
        let (again, is_large) = (job.clone(), job.cost >= LARGE);
        let built = self.run(if is_large { &self.large } else { &self.small }, job.cost, move |this| {
            let started = Instant::now();
            // Winch lacks some proposals, such as garbage collection and exceptions. Cranelift has the last word on an image.
            let quick = may_be_quick.then(|| this.quick_program(&job)).and_then(|quick| {
                quick.inspect_err(|error| tracing::debug!(digest = job.digest, error, "no quick code")).ok()
            });
            let is_quick = quick.is_some();
            let program = quick.map_or_else(|| this.optimised_program(&job), Ok)?;
            if is_large {
                this.kept().last_large = Some((size, started.elapsed()));
            }
            Ok((program, is_quick))
        });
        let (program, is_quick) = built.await?;
        if is_quick {
            tokio::spawn(Arc::clone(self).optimise_later(again, Arc::downgrade(&program)));
        }
        Ok(program)
    }

    /// Replaces a program's quick code. After a failure the quick code stays in use.
    async fn optimise_later(self: Arc<Self>, job: Job, program: Weak<Program>) {
        tokio::time::sleep(HEAD_START).await;
        let digest = job.digest.clone();
        let replaced = self.run(&self.background, job.cost, move |this| {
            let Some(program) = program.upgrade() else { return Ok(()) };
            let compiled = this.optimise(&job, BACKGROUND)?;
            program.replace(Code::link(job.flavor, &compiled)?);
            Ok(())
        });
        if let Err(error) = replaced.await {
            tracing::warn!(digest, error, "cannot optimise an image; its pods keep the quick code");
        }
    }

    /// Reads an image and looks for its kept code. A waiting job holds no contents: the compilation reads them again.
    fn read(&self, engine: Choice, digest: String, metering: Metering) -> Result<(Job, Option<Compiled>), String> {
        let (bytes, key) = self.contents(&digest)?;
        let imports = offers::imports(&bytes);
        let is_concurrent = imports.iter().any(|import| self.interfaces().is_concurrent(import));
        let calls = if is_concurrent { Calls::Concurrent } else { offers::calls(&bytes) };
        let flavor = engine(&self.engines, metering, calls)?;
        let kept = match &self.cache {
            Some(cache) => MachineCode::cached(cache, &flavor, &key).and_then(|code| code.load(&flavor.engine).ok()),
            None => self.files.load(&flavor, &key),
        };
        Ok((Job { digest, key, flavor, calls, cost: code_size(&bytes), imports }, kept))
    }

    /// The program to compile, and the key of its code. Runtimes with other formats may share the kept code.
    fn contents(&self, digest: &str) -> Result<(Bytes, String), String> {
        let stored = self.images.contents(digest).map_err(|error| format!("{:#}", wasmtime::Error::new(error)))?;
        let Some(program) = adapted(&self.formats, &stored) else { return Ok((stored, digest.to_owned())) };
        let key = format!("{digest}-{:x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(&program));
        Ok((program.into(), key))
    }

    fn quick_program(&self, job: &Job) -> Result<Arc<Program>, String> {
        let flavor = self.engines.quick(Metering::Off, job.calls)?;
        let compile = || MachineCode::compile(&flavor, &self.contents(&job.digest)?.0, 0);
        let compiled = match &self.cache {
            Some(cache) => MachineCode::load_through(cache, &flavor, &job.key, compile)?,
            None => compile()?.load(&flavor.engine)?,
        };
        Program::new(flavor, &compiled, job.imports.clone())
    }

    fn optimised_program(&self, job: &Job) -> Result<Arc<Program>, String> {
        Program::new(Arc::clone(&job.flavor), &self.optimise(job, 0)?, job.imports.clone())
    }

    fn optimise(&self, job: &Job, niceness: i32) -> Result<Compiled, String> {
        let compile = || MachineCode::compile(&job.flavor, &self.contents(&job.digest)?.0, niceness);
        if let Some(cache) = &self.cache {
            return MachineCode::load_through(cache, &job.flavor, &job.key, compile);
        }
        let was_stored = self.images.has(&job.digest);
        let compiled = self.files.keep(&job.flavor, &job.key, &compile()?);
        // An image that was removed during its compilation leaves no file.
        if was_stored && !self.images.has(&job.digest) {
            self.files.remove(&job.digest);
        }
        compiled
    }

    /// The size of the compiled code that is kept of an image, in bytes.
    pub(crate) fn size(&self, digest: &str) -> u64 {
        compiled_size(self.files.dir(), digest)
    }

    /// The details of an image; `None`: there is none of this name.
    pub(crate) fn inspect(&self, name: &str) -> Result<Option<ImageDetails>, coracle_images::Error> {
        let offered = self.interfaces().offered();
        self.images.inspect(name, self.files.dir(), |binary| {
            offers::missing(adapted(&self.formats, binary).as_deref().unwrap_or(binary), &offered)
        })
    }

    /// Removes the code of images that left the store unnoticed: by a newer pull, or while the node was down.
    pub(crate) fn forget_orphans(&self) {
        for digest in self.files.digests().iter().filter(|digest| !self.images.knows(digest)) {
            self.forget(digest);
        }
    }

    /// Removes an image's compiled code. Running guests keep theirs, and the next container compiles the image again.
    pub(crate) fn forget(&self, digest: &str) {
        self.kept().programs.retain(|(kept, _), _| kept != digest);
        self.files.remove(digest);
    }
}

#[cfg(test)]
mod tests;
