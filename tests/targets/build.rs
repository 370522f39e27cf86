//! Tells the macros whether the toolchain has the WebAssembly targets. It installs nothing.

use std::env;
use std::path::PathBuf;
use std::process::Command;

const TARGETS: [&str; 2] = ["wasm32-wasip1", "wasm32-wasip2"];

fn main() {
    let rustc = env::var_os("RUSTC").expect("cargo sets RUSTC");
    let printed = Command::new(rustc)
        .args(["--print", "sysroot"])
        .output()
        .expect("rustc runs")
        .stdout;
    let libraries = PathBuf::from(String::from_utf8_lossy(&printed).trim_end()).join("lib/rustlib");
    let has = |target: &str| {
        libraries
            .join(target)
            .join("lib")
            .read_dir()
            .is_ok_and(|mut all| all.next().is_some())
    };
    if TARGETS.into_iter().all(has) {
        // Such a path disappears with its target, but has the modification time of the host's
        // libraries. A newer directory would trigger a second build.
        let host = env::var("HOST").expect("cargo sets HOST");
        for target in TARGETS {
            println!(
                "cargo::rerun-if-changed={}",
                libraries.join(target).join("..").join(&host).display()
            );
        }
        println!("cargo::rustc-env=WASM_TARGETS_MISSING=");
    } else {
        let add = format!("rustup target add {}", TARGETS.join(" "));
        println!("cargo::rerun-if-changed={}", libraries.display());
        println!(
            "cargo::rustc-env=WASM_TARGETS_MISSING=Rust lacks the WebAssembly targets ({add})"
        );
    }
}
