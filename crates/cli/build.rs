//! Sets the linker's options, and builds the example's second release.
//!
//! That needs no WebAssembly target, because `images/web.wasm` is in the repository.
//! `examples/guests/README.md` says how to rebuild that file.

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

/// The text in the module that names its release.
const RELEASE: &[u8] = b"release=v1";

/// The first version of glibc that reads packed relocations.
const PACKING_GLIBC: [u32; 2] = [2, 36];

/// Packing shrinks a table of 5 MB that every start of the program reads. It is only for the profile
/// `release` on the building machine, because the binaries for distribution run on an older glibc.
fn may_pack_relocations() -> bool {
    let variable = |name| env::var(name).unwrap_or_default();
    variable("OPT_LEVEL") == "s"
        && variable("TARGET") == variable("HOST")
        && variable("TARGET").ends_with("-linux-gnu")
        // Another linker may target another glibc.
        && variable("RUSTC_LINKER").is_empty()
        && glibc_version().is_some_and(|version| version >= PACKING_GLIBC)
}

fn glibc_version() -> Option<[u32; 2]> {
    let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output();
    let text = String::from_utf8(output.ok()?.stdout).ok()?;
    let mut numbers = text.trim().strip_prefix("glibc ")?.split('.');
    Some([numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?])
}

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
    if may_pack_relocations() {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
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
