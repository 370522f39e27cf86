//! Builds the example's second release.
//!
//! It needs no WebAssembly target, because `images/web.wasm` is in the repository.
//! `examples/guests/README.md` says how to rebuild that file.

use std::path::PathBuf;
use std::{env, fs};

/// The text in the module that names its release.
const RELEASE: &[u8] = b"release=v1";

fn main() {
    println!("cargo::rerun-if-changed=images");
    // Windows gives the main thread a stack of 1 MiB, where Linux and macOS give 8.
    match env::var("TARGET")
        .expect("cargo sets TARGET")
        .split_once("-windows-")
    {
        Some((_, "msvc")) => println!("cargo::rustc-link-arg-bins=/STACK:8388608"),
        Some(_) => println!("cargo::rustc-link-arg-bins=-Wl,--stack,8388608"),
        None => {}
    }
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let mut module = fs::read("images/web.wasm").expect("the module is in the repository");
    let at = module
        .windows(RELEASE.len())
        .position(|text| text == RELEASE)
        .expect("the module names its release");
    // The new marker has the same length, so patching one byte keeps the module valid.
    module[at + RELEASE.len() - 1] = b'2';
    fs::write(out.join("web-v2.wasm"), module).expect("OUT_DIR can be written");
}
