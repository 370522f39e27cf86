//! Stores machine code between runs, so that an image is compiled only once.

use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::cache::CodeCache;
use super::engine::Flavor;
use super::error::CompileError;
use super::machine_code::{self, MachineCode};
use super::program::Compiled;

/// The suffix of code files in the state directory.
const SUFFIX: &str = ".cwasm";

/// Where a runtime keeps machine code.
///
/// A program is identified by its image's digest, plus a suffix if an application format converted
/// it.
#[derive(Debug)]
pub(super) enum CodeStore {
    /// In the runtime's own state directory. The code is deleted along with its image.
    Directory(PathBuf),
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
            (Some(dir), _) => Self::Directory(dir),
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
    pub(super) fn dir(&self) -> Option<&Path> {
        match self {
            Self::Directory(dir) => Some(dir),
            Self::Cache(_) | Self::None => None,
        }
    }

    /// Loads a program's code for an engine. Returns `None` if it has to be compiled.
    pub(super) fn load(&self, flavor: &Flavor, program: &str) -> Option<Compiled> {
        let key = key(flavor, program);
        match self {
            Self::Directory(dir) => {
                let path = dir.join(format!("{key}{SUFFIX}"));
                if !path.exists() {
                    return None;
                }
                machine_code::load_file(&flavor.engine, &path)
                    .inspect_err(|error| tracing::warn!(path = %path.display(), %error, "cannot load compiled code"))
                    .ok()
            }
            // wasmtime maps a component only by its path, but the cache trusts only its open
            // handle. So this code is copied into memory.
            Self::Cache(cache) => MachineCode::verified(cache.read(&key)?)?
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
        program: &str,
        compile: impl FnOnce() -> Result<MachineCode, CompileError>,
    ) -> Result<Compiled, CompileError> {
        let key = key(flavor, program);
        match self {
            Self::Directory(dir) => {
                let code = compile()?;
                write_file(&dir.join(format!("{key}{SUFFIX}")), &code);
                // The mapped file takes less memory than a copy of the code.
                self.load(flavor, program)
                    .map_or_else(|| code.load(&flavor.engine), Ok)
            }
            Self::Cache(cache) => {
                let _lock = cache.lock(&key);
                // Another caller may have compiled the program while this one waited for the lock.
                if let Some(compiled) = self.load(flavor, program) {
                    return Ok(compiled);
                }
                let code = compile()?;
                if let Err(error) = cache.write(&key, code.as_bytes()) {
                    tracing::warn!(program, %error, "cannot store compiled code in the cache");
                }
                code.load(&flavor.engine)
            }
            Self::None => compile()?.load(&flavor.engine),
        }
    }

    /// The digests of the images that have code in the state directory.
    pub(super) fn digests(&self) -> Vec<String> {
        let digest = |file: fs::DirEntry| {
            let name = file.file_name();
            let (hex, _) = name.to_str()?.strip_suffix(SUFFIX)?.split_once('-')?;
            Some(format!("sha256:{hex}"))
        };
        self.files().filter_map(digest).collect()
    }

    /// Removes an image's code from the state directory. A cache keeps it for other runtimes.
    pub(super) fn remove(&self, digest: &str) {
        let Some(hex) = digest.strip_prefix("sha256:") else {
            return;
        };
        for file in self.files() {
            if file.file_name().to_string_lossy().starts_with(hex) {
                let _ = fs::remove_file(file.path());
            }
        }
    }

    fn files(&self) -> impl Iterator<Item = fs::DirEntry> {
        let entries = self.dir().and_then(|dir| fs::read_dir(dir).ok());
        entries.into_iter().flatten().flatten()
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

fn write_file(path: &Path, code: &MachineCode) {
    // Serialize writes, because two compilations of one image would use the same temporary file.
    static WRITING: Mutex<()> = Mutex::new(());
    let _writing = WRITING.lock();
    if let Err(error) = coracle_disk::write_file(path, code.as_bytes()) {
        tracing::warn!(path = %path.display(), %error, "cannot store compiled code");
    }
}
