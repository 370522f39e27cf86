//! The `coracle` binary, built alongside the tests that run it. With `CORACLE_FEATURE_LEVEL`, it
//! acts as another version.
//!
//! It has the system's allocator, as a program that embeds Coracle does, and not mimalloc.

fn main() -> std::process::ExitCode {
    match std::env::var("CORACLE_FEATURE_LEVEL")
        .ok()
        .and_then(|level| level.parse().ok())
    {
        Some(level) => coracle_cli::run_at(level),
        None => coracle_cli::run(),
    }
}
