//! Ignores the tests that compile Rust to WebAssembly if the toolchain lacks the targets.
//!
//! libtest needs that decision at compile time. A build script in a tested crate would also run for
//! that crate's users, so it lives in this crate instead.

use proc_macro::{Delimiter, Literal, TokenStream, TokenTree};

/// The build script's reason for ignoring the tests, or empty if the targets are installed.
const MISSING: &str = env!("WASM_TARGETS_MISSING");

/// Marks a test that needs `wasm32-wasip1` or `wasm32-wasip2`. Put it above `#[test]`.
#[proc_macro_attribute]
pub fn needs_wasm_targets(_arguments: TokenStream, test: TokenStream) -> TokenStream {
    // A slow test is ignored already, and a second reason would cause a warning.
    if MISSING.is_empty() || is_ignored(&test) {
        return test;
    }
    let attribute = format!("#[ignore = {MISSING:?}]");
    attribute
        .parse::<TokenStream>()
        .expect("the attribute is valid Rust")
        .into_iter()
        .chain(test)
        .collect()
}

fn is_ignored(test: &TokenStream) -> bool {
    test.clone().into_iter().any(|tree| match tree {
        TokenTree::Group(attribute) if attribute.delimiter() == Delimiter::Bracket => {
            let name = attribute.stream().into_iter().next();
            name.is_some_and(|name| name.to_string() == "ignore")
        }
        _ => false,
    })
}

/// Expands to the reason as a string literal, which is empty if the targets are installed.
#[proc_macro]
pub fn wasm_targets_missing(_arguments: TokenStream) -> TokenStream {
    TokenTree::from(Literal::string(MISSING)).into()
}
