//! Tells the compiler of guests whether Cranelift is an unoptimized build, and therefore slow.

use std::env;

/// A build script sees only its own crate's level. A profile that optimizes Cranelift but not this
/// crate sets this variable.
const OPTIMIZED: &str = "CORACLE_OPTIMIZED_CRANELIFT";

fn main() {
    println!("cargo::rerun-if-env-changed={OPTIMIZED}");
    println!("cargo::rustc-check-cfg=cfg(slow_cranelift)");
    let level = env::var("OPT_LEVEL").expect("cargo sets OPT_LEVEL");
    if level == "0" && env::var_os(OPTIMIZED).is_none() {
        println!("cargo::rustc-cfg=slow_cranelift");
    }
}
