//! Validates WebAssembly against the proposals that nodes support.

use wasmparser::{Validator, WasmFeatures};

use crate::error::WasmError;

/// The WebAssembly proposals that a program may use. The runtime enables the same set.
///
/// These are wasmtime's defaults, and the optional proposals that it implements completely.
pub const PROPOSALS: WasmFeatures = WasmFeatures::WASM3
    .union(WasmFeatures::COMPONENT_MODEL)
    .union(WasmFeatures::CM_ASYNC)
    .union(WasmFeatures::CM_MAP)
    .union(WasmFeatures::CUSTOM_PAGE_SIZES)
    .union(WasmFeatures::WIDE_ARITHMETIC);

/// Validates a module or component in binary format, including its functions.
///
/// # Errors
///
/// Returns [`WasmError::UnsupportedProposal`] or [`WasmError::Invalid`].
pub fn validate(binary: &[u8]) -> Result<(), WasmError> {
    let Err(cause) = Validator::new_with_features(PROPOSALS).validate_all(binary) else {
        return Ok(());
    };
    Err(match cause.missing_wasm_feature().and_then(proposal_name) {
        Some(proposal) => WasmError::UnsupportedProposal { proposal, cause },
        None => WasmError::Invalid(cause),
    })
}

/// Returns a proposal's name as in the `-W` option of wasmtime, such as `stack-switching`.
fn proposal_name(proposal: WasmFeatures) -> Option<String> {
    let (flag, _) = proposal.iter_names().next()?;
    let name = flag.to_lowercase().replace('_', "-");
    Some(match name.strip_prefix("cm") {
        Some("64") => "component-model-memory64".to_owned(),
        Some(rest) => format!("component-model{rest}"),
        None => name,
    })
}

#[cfg(test)]
mod tests {
    use crate::ImageStore;

    fn import(bytes: &[u8]) -> Result<(), crate::Error> {
        let store = ImageStore::open(None, None).unwrap();
        let imported = store.import("web", bytes);
        assert_eq!(store.list().len(), usize::from(imported.is_ok()));
        imported.map(drop)
    }

    #[test]
    fn a_truncated_or_ill_typed_module_is_refused_at_import() {
        let whole = wat::parse_str(r#"(module (func (export "_start") nop))"#).unwrap();
        import(&whole).unwrap();
        for (bytes, reason) in [
            (&whole[..whole.len() - 1], "unexpected end"),
            (&b"(module (func (result i32)))"[..], "type mismatch"),
        ] {
            let refusal = import(bytes).unwrap_err().to_string();
            assert!(
                refusal.contains("it is truncated or invalid") && refusal.contains(reason),
                "{refusal}"
            );
        }
    }

    #[test]
    fn an_unsupported_proposal_is_named_at_import() {
        for (text, proposal) in [
            (
                "(module (memory 1) (func i32.const 0 i32.const 0 memory.discard))",
                "memory-control",
            ),
            (
                "(component (type (list u8 4)))",
                "component-model-fixed-length-lists",
            ),
        ] {
            let refusal = import(text.as_bytes()).unwrap_err().to_string();
            let start = format!("image \"web\" cannot run: it uses the proposal {proposal:?}");
            assert!(refusal.starts_with(&start), "{refusal}");
        }
    }

    #[test]
    fn an_invalid_image_in_a_backup_is_restored() {
        let store = ImageStore::open(None, None).unwrap();
        let truncated = b"\0asm\x01\0\0\0\x01\x7f";
        let image = store.restore("web", truncated).unwrap();
        assert_eq!(&*store.export(&image).unwrap(), truncated);
    }
}
