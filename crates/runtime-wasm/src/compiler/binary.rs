//! Inspects a Wasm binary before it is compiled.

use wasmparser::{Parser, Payload};

/// Returns whether a binary is a component. The header's layer field is 1 for a component and 0 for
/// a core module.
pub(crate) fn is_component(binary: &[u8]) -> bool {
    binary.get(6..8) == Some(&[1, 0])
}

/// Returns the total size of a binary's functions, up to the first parse error. This predicts
/// compile time, which data and debug sections do not affect.
pub(crate) fn code_size(binary: &[u8]) -> u64 {
    let size = |payload: Payload<'_>| match payload {
        Payload::CodeSectionStart { size, .. } => u64::from(size),
        _ => 0,
    };
    Parser::new(0)
        .parse_all(binary)
        .map_while(Result::ok)
        .map(size)
        .sum()
}
