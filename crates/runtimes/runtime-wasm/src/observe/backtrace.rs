//! Formats a guest's error with a short backtrace.
//!
//! A Rust panic puts about a dozen frames of the standard library above the code that failed. They
//! are the same for every panic, so they are left out.

use std::fmt::Write as _;

use wasmtime::{FrameInfo, Trap, WasmBacktrace};

use crate::observe::dwarf::{Symbol, Symbols};

/// The most functions that a backtrace shows. One frame may consist of many inlined functions.
const SHOWN_MAX: usize = 48;
/// The most characters of a function's name or a file's path.
const NAME_MAX: usize = 512;

/// How the names of the functions begin through which a program enters its panic machinery.
const PANIC_ENTRIES: [&str; 7] = [
    "core::panicking::",
    "std::panicking::begin_panic",
    "core::result::unwrap_failed",
    "core::option::unwrap_failed",
    "core::option::expect_failed",
    "__rustc::rust_begin_unwind",
    // A failed assertion in C.
    "__assert_fail",
];

/// A function on the stack, which may have been inlined into the next one.
struct Function<'a> {
    frame: &'a FrameInfo,
    name: String,
    /// `None` if the module has no debug information for it.
    symbol: Option<&'a Symbol>,
}

/// What a guest wrote to standard error before it aborted.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct PanicMessage(String);

impl PanicMessage {
    pub(crate) fn attach(error: wasmtime::Error, stderr: &[u8]) -> wasmtime::Error {
        let text = String::from_utf8_lossy(stderr.trim_ascii());
        if text.is_empty() || error.downcast_ref() != Some(&Trap::UnreachableCodeReached) {
            return error;
        }
        error.context(Self(format!("its standard error ends with: {text}")))
    }

    /// Inserts an error's panic message, if it has one, after the first line of its description.
    pub(crate) fn insert(error: &wasmtime::Error, mut description: String) -> String {
        if let Some(message) = error.downcast_ref::<Self>() {
            let end_of_line = description.find('\n').unwrap_or(description.len());
            description.insert_str(end_of_line, &format!("\n{message}"));
        }
        description
    }
}

/// Returns the messages of an error and its causes, outermost first. A [`PanicMessage`] is left
/// out, because the log has it already.
pub(crate) fn messages(error: &wasmtime::Error, symbols: &Symbols) -> Vec<String> {
    // The items of the chain cannot be downcast, so their text is the only way to find these.
    let mut messages: Vec<String> = error.chain().map(ToString::to_string).collect();
    if let Some(PanicMessage(text)) = error.downcast_ref() {
        messages.retain(|message| message != text);
    }
    #[cfg(feature = "diagnostics")]
    if let Some(core_dump) = error.downcast_ref::<wasmtime::WasmCoreDump>() {
        let text = core_dump.to_string();
        messages.retain(|message| *message != text);
    }
    if let Some(backtrace) = error.downcast_ref::<WasmBacktrace>() {
        let text = backtrace.to_string();
        if let Some(message) = messages.iter_mut().find(|message| **message == text) {
            *message = short(backtrace, symbols);
        }
    }
    messages
}

/// Formats a backtrace like wasmtime, whose first line `coracle why` looks for.
fn short(backtrace: &WasmBacktrace, symbols: &Symbols) -> String {
    let functions: Vec<Function<'_>> = backtrace
        .frames()
        .iter()
        .flat_map(|frame| functions_of(frame, symbols.of(frame)))
        .collect();
    let hidden = panic_depth(functions.iter().map(|function| function.name.as_str()));
    let mut text = "error while executing at wasm backtrace:".to_owned();
    if hidden > 0 {
        let _ = write!(text, "\n       ({hidden} frames of the panic are omitted)");
    }
    for (index, function) in functions[hidden..].iter().take(SHOWN_MAX).enumerate() {
        let _ = write!(text, "\n  {index:>3}: ");
        function.write(&mut text);
    }
    text
}

/// Returns the functions of a frame, innermost first.
fn functions_of<'a>(frame: &'a FrameInfo, symbols: &'a [Symbol]) -> Vec<Function<'a>> {
    let own = symbols.last();
    let inlined = symbols.split_last().map(|(_, inlined)| inlined);
    let mut functions = Vec::new();
    for symbol in inlined.into_iter().flatten() {
        functions.push(Function {
            frame,
            name: without_crate_hashes(symbol.name.as_deref().unwrap_or("<inlined function>")),
            symbol: Some(symbol),
        });
    }
    // The name section comes first, because line tables have names without their modules.
    let found = frame.func_name().or_else(|| own?.name.as_deref());
    let mut name = String::new();
    let index = frame.func_index() as usize;
    let _ = wasmtime_environ::demangle_function_name_or_index(&mut name, found, index);
    functions.push(Function {
        frame,
        name: without_crate_hashes(&name),
        symbol: own,
    });
    functions
}

impl Function<'_> {
    fn write(&self, text: &mut String) {
        if let Some(offset) = self.frame.module_offset() {
            let _ = write!(text, "{offset:#8x} - ");
        }
        let module = self.frame.module().name().unwrap_or("<unknown>");
        let _ = write!(text, "{module:.NAME_MAX$}!{:.NAME_MAX$}", self.name);
        let Some(symbol) = self.symbol else { return };
        let Some(file) = &symbol.file else { return };
        let _ = write!(text, "\n           at {file:.NAME_MAX$}");
        for number in [symbol.line, symbol.column].into_iter().flatten() {
            let _ = write!(text, ":{number}");
        }
    }
}

/// Returns how many of the innermost functions belong to a panic. Nothing is hidden if nothing else
/// would be left.
fn panic_depth<'a>(names: impl Iterator<Item = &'a str>) -> usize {
    let is_entry = |name: &str| PANIC_ENTRIES.iter().any(|entry| name.starts_with(entry));
    let entries: Vec<bool> = names.map(is_entry).collect();
    match entries.iter().rposition(|is_entry| *is_entry) {
        Some(outermost) if outermost + 1 < entries.len() => outermost + 1,
        _ => 0,
    }
}

/// Turns `core[6d9e98711c484d2e]::panicking` into `core::panicking`.
fn without_crate_hashes(name: &str) -> String {
    // `[f32]` is a slice.
    let is_hash = |text: &str| text.len() >= 8 && text.bytes().all(|it| it.is_ascii_hexdigit());
    let mut parts = name.split('[');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_once(']') {
            Some((hash, rest)) if is_hash(hash) => plain.push_str(rest),
            _ => plain.extend(["[", part]),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_loses_its_crate_hashes_and_keeps_its_slices() {
        assert_eq!(
            without_crate_hashes(
                "core[6d9e98711c484d2e]::fmt::<[f32], app[b7974e8690430dd9]::Row>"
            ),
            "core::fmt::<[f32], app::Row>"
        );
    }

    #[test]
    fn only_the_frames_above_the_code_that_panicked_are_hidden() {
        let panic = [
            "abort",
            "std::panicking::panic_with_hook",
            "core::panicking::panic_fmt",
            "core::result::unwrap_failed",
            "app::main",
            "std::panicking::catch_unwind",
        ];
        assert_eq!(panic_depth(panic.into_iter()), 4);
        assert_eq!(panic_depth(panic[..4].iter().copied()), 0);
        assert_eq!(panic_depth(["app::divide", "app::main"].into_iter()), 0);
    }
}
