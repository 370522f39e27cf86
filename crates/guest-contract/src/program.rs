//! The requirements on a binary that runs as a program.

use wasmparser::{Parser, Payload};
use wasmtime::{ExternType, Module};

/// Whether a binary is a component: the layer in its header is 1, that of a core module is 0.
pub fn is_component(binary: &[u8]) -> bool {
    binary.get(6..8) == Some(&[1, 0])
}

/// The bytes of all functions in a binary, up to its first fault. They predict the time to compile it; data and debug sections do not.
pub fn code_size(binary: &[u8]) -> u64 {
    let size = |payload: Payload<'_>| match payload {
        Payload::CodeSectionStart { size, .. } => u64::from(size),
        _ => 0,
    };
    Parser::new(0).parse_all(binary).map_while(Result::ok).map(size).sum()
}

/// Checks that a core module exports the function `_start`.
///
/// # Errors
///
/// The sentence says that the module is a library.
pub fn has_start(module: &Module) -> Result<(), String> {
    if matches!(module.get_export("_start"), Some(ExternType::Func(_))) {
        return Ok(());
    }
    Err("the module exports no function `_start`: it is a library, not a program".to_owned())
}

/// The sentence for an image that wasmtime refuses to compile.
pub fn not_wasm(error: wasmtime::Error) -> String {
    format!("the image is not valid WebAssembly: {error:#}")
}
