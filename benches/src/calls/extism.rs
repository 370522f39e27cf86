//! Extism as a peer. A small C program calls its makers' build of libextism, so the benches don't
//! have to compile a second wasmtime.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::program::output;

/// The variable that names the shared library.
pub(super) const LIBRARY: &str = "CORACLE_BENCH_EXTISM";

pub(super) struct Extism {
    program: PathBuf,
    library_directory: PathBuf,
}

impl Extism {
    /// Compiles the host program in `scratch`. Returns `None` if no library is named.
    pub(super) fn build(scratch: &Path) -> Result<Option<Self>> {
        let Some(library) = std::env::var_os(LIBRARY) else {
            return Ok(None);
        };
        let library =
            fs::canonicalize(library).with_context(|| format!("cannot find {LIBRARY}"))?;
        let library_directory = library.parent().context("the library is not a file")?;
        let program = scratch.join("extism-host");
        let mut compiler = Command::new("cc");
        compiler.args(["-O2", "-o"]).arg(&program);
        output(compiler.arg(source("extism.c")).arg(&library))?;
        Ok(Some(Self {
            program,
            library_directory: library_directory.to_owned(),
        }))
    }

    pub(super) fn version(&self) -> Result<String> {
        let version = output(self.command().arg("version"))?;
        Ok(version.trim().to_owned())
    }

    /// Returns the CPU time per call in microseconds. `instance` is `reused` or `new`.
    pub(super) fn call(&self, instance: &str, calls: u32) -> Result<f64> {
        let mut command = self.command();
        command.arg(instance).arg(calls.to_string());
        let micros = output(command.arg(source("extism.wat")))?;
        Ok(micros.trim().parse()?)
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.env("LD_LIBRARY_PATH", &self.library_directory);
        // Otherwise, Extism caches compiled code in the home directory.
        command.env("EXTISM_CACHE_CONFIG", "");
        command
    }
}

fn source(name: &str) -> PathBuf {
    let benches = Path::new(env!("CARGO_MANIFEST_DIR"));
    benches.join("src/calls").join(name)
}
