//! Builds the binary's embedded data: the example's second release, and the descriptions of Kubernetes' types.
//!
//! It needs no WebAssembly target, because `images/web.wasm` is in the repository. `examples/guests/README.md` says how to rebuild that file.

#[path = "build/descriptions.rs"]
mod descriptions;

use std::path::PathBuf;
use std::{env, fs};

/// The text in the module that names its release.
const RELEASE: &[u8] = b"release=v1";

fn main() {
    for input in ["build", "build.rs", "Cargo.toml", "images"] {
        println!("cargo::rerun-if-changed={input}");
    }
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    descriptions::write(&out.join("descriptions.zlib"));
    let mut module = fs::read("images/web.wasm").expect("the module is in the repository");
    let at = module.windows(RELEASE.len()).position(|text| text == RELEASE).expect("the module names its release");
    module[at + RELEASE.len() - 1] = b'2';
    fs::write(out.join("web-v2.wasm"), module).expect("OUT_DIR can be written");
}
