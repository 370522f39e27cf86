//! Replaces the crate `protobuf-build` in raft-proto's build script, so that no build needs
//! `protoc`.
//!
//! It has only the calls of that script. rust-protobuf's own parser reads the definitions, for the
//! same code generator. The generated parsers keep an unknown value of an enum, which the
//! original's refuse. Coracle gives them no input from the network.

use std::path::{Path, PathBuf};
use std::{env, fs};

use protobuf_codegen_pure::Codegen;

/// Generates a module for each `.proto` file. Its methods panic on errors, as build scripts do.
#[derive(Debug, Default)]
pub struct Builder {
    codegen: Codegen,
    declarations: Vec<String>,
}

impl Builder {
    /// A builder without files.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the files of a directory.
    pub fn search_dir_for_protos(&mut self, directory: &str) -> &mut Self {
        for entry in fs::read_dir(directory).expect("the directory of the .proto files is readable")
        {
            let path = entry.expect("the directory's entries are readable").path();
            self.declarations.push(format!(
                "pub mod {};\n",
                path.file_stem().unwrap_or_default().display()
            ));
            self.codegen.input(path);
        }
        self
    }

    /// Adds directories in which the parser looks for imports.
    pub fn includes(&mut self, directories: &[impl AsRef<Path>]) -> &mut Self {
        self.codegen.includes(directories);
        self
    }

    /// Changes nothing, because the parser always has Google's definitions.
    pub fn include_google_protos(&mut self) -> &mut Self {
        self
    }

    /// Writes the modules and their `mod.rs` into `$OUT_DIR/protos`.
    pub fn generate(&mut self) {
        let directory = PathBuf::from(env::var_os("OUT_DIR").expect("cargo runs the build script"))
            .join("protos");
        fs::create_dir_all(&directory).expect("the build's directory is writable");
        self.codegen
            .out_dir(&directory)
            .run()
            .expect("the definitions are valid");
        fs::write(directory.join("mod.rs"), self.declarations.concat())
            .expect("the build's directory is writable");
    }
}
