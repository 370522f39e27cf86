//! The `coracle` binary.

/// Objects consist of many small strings that are allocated on one thread and freed on another,
/// which the C library's allocator handles more slowly. The library crate leaves this choice to the
/// program that embeds it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    coracle_cli::run()
}
