//! What the runtime reads from a binary before it compiles it.

use wasmparser::{Parser, Payload};

/// Whether a binary is a component: the layer in its header is 1, that of a core module is 0.
pub(crate) fn is_component(binary: &[u8]) -> bool {
    binary.get(6..8) == Some(&[1, 0])
}

/// The bytes of all functions in a binary, up to its first fault. They predict the time to compile
/// it; data and debug sections do not.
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
