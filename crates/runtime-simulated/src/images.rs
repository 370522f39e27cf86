//! The images of simulated nodes: modules by name, in memory, compiled once and linked with this crate's WASI.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_guest_contract::{has_start, is_component, not_wasm, offers};
use coracle_runtime::{ImageError, ImageInfo, PullPolicy, canonical_image_name, image_id};
use sha2::{Digest, Sha256};
use wasmtime::{Config, Engine, InstancePre, Linker, Module, WasmBacktraceDetails};

use crate::guest::Guest;
use crate::wasi;

/// The most compiled programs that are kept. The cluster of a test has fewer.
const PROGRAMS_MAX: usize = 64;

/// The images of a simulated cluster, for all of its nodes. Clones share them.
///
/// The test that imports an image holds its bytes anyway, so the number and the size of images have no bound of their own.
#[derive(Clone)]
pub struct SimulatedImages(Arc<Images>);

struct Images {
    engine: Engine,
    linker: Linker<Guest>,
    /// By canonical name.
    stored: Mutex<BTreeMap<String, Image>>,
    /// By the digest of an image.
    programs: Mutex<BTreeMap<String, Program>>,
}

/// A module in its binary form.
#[derive(Clone)]
struct Image {
    /// `sha256:` and the digest in hexadecimal.
    digest: String,
    binary: Arc<[u8]>,
}

/// A module that is compiled and linked. The error says why no container can be created from it.
pub(crate) type Program = Result<Linked, String>;

/// A module with its imports. The error names an import that is missing: as in production, starting the container fails then.
pub(crate) type Linked = Result<InstancePre<Guest>, String>;

/// Why the images cannot be made, or an image not be imported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// wasmtime refuses this machine; the text says why.
    #[error("wasmtime cannot run on this machine: {0}")]
    Engine(String),
    /// The name is no image reference.
    #[error("invalid image name {name:?}: {reason}")]
    InvalidName {
        /// The name as given.
        name: String,
        /// The reason in Docker's words.
        reason: &'static str,
    },
    /// The bytes are neither a binary module nor the text of one.
    #[error("image {name:?} is not WebAssembly: {reason}")]
    NotWasm {
        /// The name as given.
        name: String,
        /// The place of the error in the text, and the reason.
        reason: String,
    },
}

impl fmt::Debug for SimulatedImages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(locked(&self.0.stored).keys()).finish()
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SimulatedImages {
    /// No images.
    ///
    /// # Errors
    ///
    /// When wasmtime cannot run on this machine.
    pub fn new() -> Result<Self, Error> {
        let made = || -> wasmtime::Result<(Engine, Linker<Guest>)> {
            let engine = Engine::new(&config())?;
            let mut linker = Linker::new(&engine);
            wasi::link(&mut linker)?;
            Ok((engine, linker))
        };
        let (engine, linker) = made().map_err(|error| Error::Engine(format!("{error:#}")))?;
        Ok(Self(Arc::new(Images { engine, linker, stored: Mutex::default(), programs: Mutex::default() })))
    }

    /// Takes an image in: a core module with `_start`, binary or text. An image of the same name is replaced.
    ///
    /// # Errors
    ///
    /// When the name is no image name, or the bytes are no WebAssembly.
    pub fn import(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        let invalid = |reason| Error::InvalidName { name: name.to_owned(), reason };
        let canonical = canonical_image_name(name).map_err(invalid)?;
        let not_wasm = |error: wat::Error| Error::NotWasm { name: name.to_owned(), reason: error.to_string() };
        let binary: Arc<[u8]> = wat::parse_bytes(bytes).map_err(not_wasm)?.into();
        let digest = Sha256::digest(&binary).iter().fold("sha256:".to_owned(), |mut text, byte| {
            let _ = write!(text, "{byte:02x}");
            text
        });
        locked(&self.0.stored).insert(canonical, Image { digest, binary });
        Ok(())
    }

    /// Answers a pull. Nothing is fetched, under any policy.
    pub(crate) fn look_up(&self, name: &str, policy: PullPolicy) -> Result<ImageInfo, ImageError> {
        let canonical = canonical_image_name(name).map_err(|reason| ImageError::InvalidName(reason.to_owned()))?;
        let stored = locked(&self.0.stored);
        let image = stored.get(&canonical).ok_or_else(|| ImageError::not_stored(name, policy))?;
        Ok(ImageInfo::present(image_id(&canonical, &image.digest), image.binary.len() as u64))
    }

    /// The program of an image. The first call compiles it. `None`: there is no image of this name.
    pub(crate) fn program(&self, name: &str) -> Option<Program> {
        let canonical = canonical_image_name(name).ok()?;
        let image = locked(&self.0.stored).get(&canonical)?.clone();
        let mut programs = locked(&self.0.programs);
        if let Some(program) = programs.get(&image.digest) {
            return Some(program.clone());
        }
        if programs.len() >= PROGRAMS_MAX {
            programs.pop_first();
        }
        let program = self.load(&image.binary);
        programs.insert(image.digest, program.clone());
        Some(program)
    }

    fn load(&self, binary: &[u8]) -> Program {
        if is_component(binary) {
            return Err("components do not run in simulation: only core modules with `_start` do".to_owned());
        }
        offers::check(binary)?;
        let module = Module::from_binary(&self.0.engine, binary).map_err(not_wasm)?;
        has_start(&module)?;
        Ok(self.0.linker.instantiate_pre(&module).map_err(|error| format!("{error:#}")))
    }
}

/// wasmtime with deterministic NaN bits, relaxed instructions and trap messages. It counts instructions, because they are the guests' time.
fn config() -> Config {
    let mut config = Config::new();
    config
        .consume_fuel(true)
        .cranelift_nan_canonicalization(true)
        .relaxed_simd_deterministic(true)
        .parallel_compilation(false)
        .wasm_backtrace_details(WasmBacktraceDetails::Disable);
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_found_under_every_spelling_of_its_name() {
        let images = SimulatedImages::new().unwrap();
        images.import("web", b"(module)").unwrap();
        let found = images.look_up("docker.io/library/web:latest", PullPolicy::Always).unwrap();
        assert!(found.id.starts_with("docker.io/library/web@sha256:"), "{}", found.id);
        assert_eq!(images.look_up("other", PullPolicy::Never), Err(ImageError::NeverPull));
        assert!(matches!(images.look_up("other", PullPolicy::Always), Err(ImageError::Pull(_))));
    }

    #[test]
    fn what_cannot_run_is_refused_where_production_refuses_it() {
        let images = SimulatedImages::new().unwrap();
        assert!(matches!(images.import("Web", b"(module)"), Err(Error::InvalidName { .. })));
        assert!(matches!(images.import("web", b"(module (func"), Err(Error::NotWasm { .. })));
        let refusal = |text: &str| {
            images.import("web", text.as_bytes()).unwrap();
            images.program("web").unwrap().err().unwrap()
        };
        assert!(refusal("(component)").starts_with("components do not run in simulation"));
        assert!(refusal("(module)").contains("exports no function `_start`"));
        assert!(refusal(r#"(module (import "env" "f" (func)))"#).starts_with("it imports env::f"));
        let sockets = r#"(module (import "wasi_snapshot_preview1" "sock_send" (func)) (func (export "_start")))"#;
        images.import("web", sockets.as_bytes()).unwrap();
        assert!(images.program("web").unwrap().unwrap().is_err(), "the missing function is told at the start");
    }
}
