//! Makes machine code, keeps it in files and loads it. All code that the runtime runs without a
//! check passes through this module.

use std::fs;
use std::io::{
    BufRead as _, BufReader, Read, {self},
};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use rayon_core::{ThreadBuilder, ThreadPoolBuilder};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN, digest};
use wasmtime::component::Component;
use wasmtime::{Engine, Module, Precompiled};

use super::cache::CodeCache;
use crate::compiler::binary::is_component;
use crate::compiler::engine::Flavor;
use crate::compiler::program::Compiled;
use crate::cpu::priority;

/// The bytes of an image that justify another thread.
const BYTES_A_THREAD: usize = 32 << 10;
/// How much kept code is read at once for its digest.
const BUFFER_BYTES: usize = 256 << 10;

/// The output of one compilation by this user, followed by its SHA-256 digest. wasmtime ignores
/// bytes after the end of its code.
pub(super) struct MachineCode(Vec<u8>);

impl MachineCode {
    /// Compiles an image on threads of this niceness.
    pub(super) fn compile(flavor: &Flavor, image: &[u8], niceness: i32) -> Result<Self, String> {
        let compile = || {
            // An engine keeps its compiler's buffers, at the size of the largest function, for as
            // long as it lives.
            let engine = Engine::new(&flavor.compiling)?;
            if is_component(image) {
                engine.precompile_component(image)
            } else {
                engine.precompile_module(image)
            }
        };
        let mut code = on_own_threads(threads_for(image), niceness, compile)?.map_err(not_wasm)?;
        let checksum = digest(&SHA256, &code);
        code.reserve_exact(SHA256_OUTPUT_LEN);
        code.extend_from_slice(checksum.as_ref());
        Ok(Self(code))
    }

    /// An image's code from the cache.
    pub(super) fn cached(cache: &CodeCache, flavor: &Flavor, digest: &str) -> Option<Self> {
        let code = cache.read(&cache_key(flavor, digest))?;
        is_undamaged(code.as_slice(), code.len() as u64)
            .is_ok_and(|is_good| is_good)
            .then_some(Self(code))
    }

    /// Loads an image's code from the cache, or compiles and keeps it. Concurrent callers wait for
    /// one compilation.
    pub(super) fn load_through(
        cache: &CodeCache,
        flavor: &Flavor,
        digest: &str,
        compile: impl FnOnce() -> Result<Self, String>,
    ) -> Result<Compiled, String> {
        let key = cache_key(flavor, digest);
        let _lock = cache.lock(&key);
        if let Some(compiled) =
            Self::cached(cache, flavor, digest).and_then(|code| code.load(&flavor.engine).ok())
        {
            return Ok(compiled);
        }
        let code = compile()?;
        if let Err(error) = cache.write(&key, &code.0) {
            tracing::warn!(digest, %error, "cannot keep compiled code in the cache");
        }
        code.load(&flavor.engine)
    }

    /// Copies the code into executable memory. Fails if the program exceeds a bound of the engine's
    /// pool.
    pub(super) fn load(&self, engine: &Engine) -> Result<Compiled, String> {
        #[expect(unsafe_code, reason = "wasmtime cannot check machine code")]
        // SAFETY: this type holds wasmtime's own output: from `compile`, or from a folder that only
        // this user can write. wasmtime checks its own version and settings in the code.
        let loaded = unsafe {
            match Engine::detect_precompiled(&self.0) {
                Some(Precompiled::Component) => {
                    Component::deserialize(engine, &self.0).map(Compiled::Component)
                }
                _ => Module::deserialize(engine, &self.0).map(Compiled::Module),
            }
        };
        loaded.map_err(|error| format!("the node cannot load the program: {error:#}"))
    }
}

/// Whether kept code of this length ends with its own digest. Damaged machine code could do
/// anything in the node's process.
fn is_undamaged(code: impl Read, length: u64) -> io::Result<bool> {
    let mut code = BufReader::with_capacity(BUFFER_BYTES, code)
        .take(length.saturating_sub(SHA256_OUTPUT_LEN as u64));
    let mut found = Context::new(&SHA256);
    while let bytes @ [_, ..] = code.fill_buf()? {
        found.update(bytes);
        let count = bytes.len();
        code.consume(count);
    }
    let mut expected = [0; SHA256_OUTPUT_LEN];
    code.into_inner().read_exact(&mut expected)?;
    Ok(found.finish().as_ref() == expected)
}

/// How many threads compile an image.
pub(super) fn threads_for(image: &[u8]) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    cores.min(1 + image.len() / BYTES_A_THREAD)
}

/// wasmtime's own check passes code of another patch release, which may lack a fix of the compiler.
fn cache_key(flavor: &Flavor, digest: &str) -> String {
    format!(
        "{}-{}-{}",
        digest.trim_start_matches("sha256:"),
        crate::WASMTIME_VERSION,
        flavor.compatibility
    )
}

/// Does the work in a pool whose threads end with it.
///
/// In a shared pool a small image would wait for the functions of a large one. The allocator would
/// also keep each thread's free memory.
pub(super) fn on_own_threads<T: Send>(
    threads: usize,
    niceness: i32,
    work: impl FnOnce() -> T + Send,
) -> Result<T, String> {
    ThreadPoolBuilder::new()
        .num_threads(threads)
        .thread_name(|_| "coracle-compile".to_owned())
        .start_handler(move |_| priority::for_spinning(niceness))
        .build_scoped(ThreadBuilder::run, |pool| pool.install(work))
        .map_err(|error| format!("cannot start the compiler's threads: {error}"))
}

/// The folder of machine code, with a file for each image and engine. `None`: the runtime keeps no
/// files.
#[derive(Debug)]
pub(super) struct CodeFiles(pub(super) Option<PathBuf>);

impl CodeFiles {
    pub(super) fn dir(&self) -> Option<&Path> {
        self.0.as_deref()
    }

    fn path(&self, flavor: &Flavor, digest: &str) -> Option<PathBuf> {
        let hex = digest.strip_prefix("sha256:")?;
        Some(
            self.dir()?
                .join(format!("{hex}-{}.cwasm", flavor.compatibility)),
        )
    }

    /// Maps an image's file, if there is a usable one.
    pub(super) fn load(&self, flavor: &Flavor, digest: &str) -> Option<Compiled> {
        let path = self.path(flavor, digest).filter(|path| path.exists())?;
        let checked =
            fs::File::open(&path).and_then(|file| is_undamaged(&file, file.metadata()?.len()));
        if !matches!(checked, Ok(true)) {
            tracing::warn!(path = %path.display(), "compiled code is damaged or of another version, and is compiled again");
            return None;
        }
        let engine = &flavor.engine;
        // Windows neither replaces nor removes a mapped file, so the code is copied there.
        if cfg!(windows) {
            let loaded = MachineCode(fs::read(&path).ok()?).load(engine);
            return loaded
                .inspect_err(|error| tracing::warn!(path = %path.display(), error, "cannot load compiled code"))
                .ok();
        }
        #[expect(unsafe_code, reason = "wasmtime cannot check machine code")]
        // SAFETY: only this user may enter the folder, and only `keep` writes there, a whole file
        // at a time. wasmtime checks its own version and settings in the file.
        let loaded = unsafe {
            match Engine::detect_precompiled_file(&path) {
                Ok(Some(Precompiled::Component)) => {
                    Component::deserialize_file(engine, &path).map(Compiled::Component)
                }
                _ => Module::deserialize_file(engine, &path).map(Compiled::Module),
            }
        };
        loaded
            .inspect_err(
                |error| tracing::warn!(path = %path.display(), %error, "cannot load compiled code"),
            )
            .ok()
    }

    /// Keeps code for the next start and loads it. Of a mapped file, only the pages in use take
    /// memory.
    pub(super) fn keep(
        &self,
        flavor: &Flavor,
        digest: &str,
        code: &MachineCode,
    ) -> Result<Compiled, String> {
        // Two compilations of one image would share their temporary file.
        static WRITING: Mutex<()> = Mutex::new(());
        if let Some(path) = self.path(flavor, digest) {
            let _writing = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
            if let Err(error) = coracle_disk::write_file(&path, &code.0) {
                tracing::warn!(path = %path.display(), %error, "cannot keep compiled code");
            }
        }
        self.load(flavor, digest)
            .map_or_else(|| code.load(&flavor.engine), Ok)
    }

    /// The digest of each file's image.
    pub(super) fn digests(&self) -> Vec<String> {
        let entries = self
            .dir()
            .and_then(|dir| fs::read_dir(dir).ok())
            .into_iter()
            .flatten()
            .flatten();
        let digest = |name: &str| {
            Some(format!(
                "sha256:{}",
                name.strip_suffix(".cwasm")?.split_once('-')?.0
            ))
        };
        entries
            .filter_map(|entry| digest(entry.file_name().to_str()?))
            .collect()
    }

    /// Removes an image's files.
    pub(super) fn remove(&self, digest: &str) {
        let (Some(dir), Some(hex)) = (self.dir(), digest.strip_prefix("sha256:")) else {
            return;
        };
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(hex) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// The sentence for an image that wasmtime refuses to compile.
fn not_wasm(error: wasmtime::Error) -> String {
    format!("the image is not valid WebAssembly: {error:#}")
}
