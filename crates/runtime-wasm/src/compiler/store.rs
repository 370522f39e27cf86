//! Stores machine code between runs, so that an image is compiled only once.
//!
//! Nothing is synced. A file that a power failure has damaged fails its checksum, and the image is
//! then compiled again.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use coracle_base::Collect as _;
use coracle_disk::{Sealer, directories};
use parking_lot::Mutex;

use super::cache::CodeCache;
use super::compiled::Compiled;
use super::engine::Flavor;
use super::error::CompileError;
use super::job::Job;
use super::machine_code::{self, MachineCode, SUFFIX};

/// Marks the digest of a program whose code must not be stored (`derived.rs`).
pub(super) const DERIVED_PREFIX: &str = "derived-";

pub(super) fn is_derived(digest: &str) -> bool {
    digest.starts_with(DERIVED_PREFIX)
}

/// Where a runtime keeps machine code.
///
/// A program is identified by its image's digest, plus a suffix if an application format converted
/// it.
#[derive(Debug)]
pub(super) enum CodeStore {
    /// In the runtime's own state directory. The code is deleted along with its image.
    Directory(CodeDirectory),
    /// In a cache that runtimes without a state directory share.
    Cache(CodeCache),
    /// Only in memory.
    None,
}

impl CodeStore {
    /// Prefers the state directory to the cache. If the cache is unusable, this logs a warning and
    /// stores nothing.
    pub(super) fn new(dir: Option<PathBuf>, cache: Option<&Path>) -> Self {
        match (dir, cache) {
            (Some(dir), _) => Self::Directory(CodeDirectory::open(dir)),
            (None, Some(path)) => match CodeCache::open(path) {
                Ok(cache) => Self::Cache(cache),
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot use the cache of compiled code");
                    Self::None
                }
            },
            (None, None) => Self::None,
        }
    }

    /// The state directory, if the code is kept there.
    pub(super) fn directory(&self) -> Option<&CodeDirectory> {
        match self {
            Self::Directory(directory) => Some(directory),
            Self::Cache(_) | Self::None => None,
        }
    }

    /// Returns where the state directory has a program's code, if it has any.
    pub(super) fn path(&self, flavor: &Flavor, program: &str) -> Option<PathBuf> {
        Some(self.directory()?.file(&key(flavor, program)))
    }

    /// Loads a program's code for an engine. Returns `None` if it has to be compiled.
    pub(super) fn load(
        &self,
        flavor: &Flavor,
        program: &str,
        sealer: Option<&Sealer>,
    ) -> Option<Compiled> {
        if is_derived(program) {
            return None;
        }
        let key = key(flavor, program);
        match self {
            Self::Directory(directory) => {
                let path = directory.file(&key);
                if !path.exists() {
                    return None;
                }
                machine_code::load_file(&flavor.engine, &path, sealer)
                    .inspect_err(|error| tracing::warn!(path = %path.display(), %error, "cannot load compiled code"))
                    .ok()
            }
            // wasmtime maps a component only by its path, but the cache trusts only its open
            // handle. So this code is copied into memory.
            Self::Cache(cache) => MachineCode::from_stored(cache.read(&key)?, sealer)?
                .load(&flavor.engine)
                .ok(),
            Self::None => None,
        }
    }

    /// Compiles a program, stores the code and loads it. A failure to store it is only logged.
    ///
    /// Callers that share a cache wait for a single compilation, even across processes.
    pub(super) fn compile(
        &self,
        flavor: &Flavor,
        job: &Job,
        compile: impl FnOnce() -> Result<MachineCode, CompileError>,
    ) -> Result<Compiled, CompileError> {
        let program = job.key.as_str();
        let sealer = job.sealer.as_ref();
        if is_derived(program) {
            return compile()?.load(&flavor.engine);
        }
        let key = key(flavor, program);
        match self {
            Self::Directory(directory) => {
                let code = compile()?;
                directory.write(key, &code.to_stored(sealer));
                // The mapped file takes less memory than a copy of the code.
                self.load(flavor, program, sealer)
                    .map_or_else(|| code.load(&flavor.engine), Ok)
            }
            Self::Cache(cache) => {
                let _lock = cache.lock(&key);
                // Another caller may have compiled the program while this one waited for the lock.
                if let Some(compiled) = self.load(flavor, program, sealer) {
                    return Ok(compiled);
                }
                let code = compile()?;
                if let Err(error) = cache.write(&key, &code.to_stored(sealer)) {
                    tracing::warn!(program, %error, "cannot store compiled code in the cache");
                }
                code.load(&flavor.engine)
            }
            Self::None => compile()?.load(&flavor.engine),
        }
    }

    /// Removes an image's code from the state directory. A cache keeps it for other runtimes.
    pub(super) fn remove(&self, digest: &str) {
        if let Some(directory) = self.directory() {
            directory.remove(digest);
        }
    }
}

/// The machine code in the state directory.
#[derive(Debug)]
pub(super) struct CodeDirectory {
    pub(super) path: PathBuf,
    /// The size of each file by its key, so that finding an image's files needs no listing.
    sizes: Mutex<BTreeMap<String, u64>>,
}

impl CodeDirectory {
    fn open(path: PathBuf) -> Self {
        let directory = Self {
            path,
            sizes: Mutex::default(),
        };
        for entry in directory.entries() {
            // A killed process may have left an unfinished file.
            if !entry.file_name().to_string_lossy().ends_with(SUFFIX) {
                let _ = fs::remove_file(entry.path());
            }
        }
        directory.scan();
        directory
    }

    /// Lists the directory again, and returns the digests of the images that have code there.
    pub(super) fn scan(&self) -> Vec<String> {
        let key_and_size = |entry: fs::DirEntry| {
            let name = entry.file_name();
            let key = name.to_str()?.strip_suffix(SUFFIX)?;
            Some((key.to_owned(), entry.metadata().ok()?.len()))
        };
        let mut sizes = self.sizes.lock();
        *sizes = self.entries().filter_map(key_and_size).collect_map();
        let digest = |key: &String| Some(format!("sha256:{}", key.split_once('-')?.0));
        sizes.keys().filter_map(digest).collect()
    }

    /// Returns the size of an image's code for all engines, in bytes.
    pub(super) fn size(&self, digest: &str) -> u64 {
        self.sizes
            .lock()
            .range(keys_of(digest))
            .map(|(_, size)| size)
            .sum()
    }

    fn remove(&self, digest: &str) {
        let mut sizes = self.sizes.lock();
        for (key, _) in sizes.extract_if(keys_of(digest), |_, _| true) {
            let _ = fs::remove_file(self.file(&key));
        }
    }

    fn write(&self, key: String, code: &[u8]) {
        let path = self.file(&key);
        // Someone may have deleted the directory to free disk space.
        let written = directories::create_private_dir(&self.path)
            .and_then(|()| directories::replace(&path, code, 0o600));
        if let Err(error) = written {
            tracing::warn!(path = %path.display(), %error, "cannot store compiled code");
            return;
        }
        self.sizes.lock().insert(key, code.len() as u64);
    }

    fn file(&self, key: &str) -> PathBuf {
        self.path.join(format!("{key}{SUFFIX}"))
    }

    fn entries(&self) -> impl Iterator<Item = fs::DirEntry> {
        fs::read_dir(&self.path).into_iter().flatten().flatten()
    }
}

/// Returns the key of a program's code for an engine.
///
/// wasmtime would load code from another patch release, which may lack a compiler fix. However, its
/// compatibility hash covers the full version, so such code gets a different key.
fn key(flavor: &Flavor, program: &str) -> String {
    format!(
        "{}-{}",
        program.trim_start_matches("sha256:"),
        flavor.compatibility
    )
}

/// Returns the range of all keys of an image. In ASCII, the dot follows the hyphen.
fn keys_of(digest: &str) -> Range<String> {
    let hex = digest.trim_start_matches("sha256:");
    format!("{hex}-")..format!("{hex}.")
}
