//! The binary `coracle`.

/// Objects are many small strings, made on one thread and dropped on another, which the C library's
/// own allocator is slower at. A library leaves the choice to its program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    coracle_cli::run()
}
