//! Inspects a WebAssembly file without compiling it: its kind, exports and imports.

use std::collections::BTreeSet;

use wasmparser::{Parser, Payload};

use crate::error::WasmError;
use crate::store::Image;

/// The result of an inspection. Names are sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    /// Whether the binary is a component rather than a core module.
    pub component: bool,
    /// The exported names.
    pub exports: Vec<String>,
    /// The imported names. A core module's imports have the form `module.field`.
    pub imports: Vec<String>,
}

/// An image in the store, along with its inspection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageDetails {
    /// The store's entry for the image.
    pub image: Image,
    /// The kind, exports and imports of the image's program.
    pub inspection: Inspection,
    /// The size in bytes of the compiled code that is cached on disk.
    pub compiled_size: u64,
    /// The imports that the runtime lacks.
    pub missing_imports: Vec<String>,
    /// A line for each route of an application. Only a runtime with its format knows them.
    pub routes: Vec<String>,
}

impl Inspection {
    /// Describes the program's WASI world in words.
    pub fn world(&self) -> &'static str {
        let exports = |name: &str| self.exports.iter().any(|export| export.starts_with(name));
        match (
            self.component,
            exports("wasi:http/"),
            exports("wasi:cli/run@"),
        ) {
            (true, true, true) => "a wasi:http service that runs wasi:cli/run first",
            (true, true, false) => "a wasi:http service",
            (true, false, true) => "a wasi:cli command",
            (true, false, false) => "a component without a program",
            (false, ..) if self.exports.iter().any(|export| export == "_start") => {
                "a WASI 0.1 command"
            }
            (false, ..) => "a module without a program",
        }
    }
}

/// Reads the top-level imports and exports of a binary.
///
/// # Errors
///
/// Returns a message that says where the binary is malformed.
pub fn inspect(binary: &[u8]) -> Result<Inspection, WasmError> {
    let mut exports = BTreeSet::new();
    let mut imports = BTreeSet::new();
    let mut component = false;
    let mut depth = 0_u32;
    // The parser also descends into nested modules and components. `depth` filters out their
    // imports and exports.
    for payload in Parser::new(0).parse_all(binary) {
        match payload.map_err(WasmError::Malformed)? {
            Payload::Version { encoding, .. } if depth == 0 => {
                component = encoding == wasmparser::Encoding::Component;
            }
            Payload::ModuleSection { .. } | Payload::ComponentSection { .. } => depth += 1,
            Payload::End(_) => depth = depth.saturating_sub(1),
            Payload::ImportSection(section) if depth == 0 => {
                for import in section.into_imports() {
                    let import = import.map_err(WasmError::Malformed)?;
                    imports.insert(format!("{}.{}", import.module, import.name));
                }
            }
            Payload::ExportSection(section) if depth == 0 => {
                for export in section {
                    exports.insert(export.map_err(WasmError::Malformed)?.name.to_owned());
                }
            }
            Payload::ComponentImportSection(section) if depth == 0 => {
                for import in section {
                    imports.insert(import.map_err(WasmError::Malformed)?.name.name.to_owned());
                }
            }
            Payload::ComponentExportSection(section) if depth == 0 => {
                for export in section {
                    exports.insert(export.map_err(WasmError::Malformed)?.name.name.to_owned());
                }
            }
            _ => {}
        }
    }
    Ok(Inspection {
        component,
        exports: exports.into_iter().collect(),
        imports: imports.into_iter().collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &str) -> Inspection {
        inspect(&wat::parse_str(text).unwrap()).unwrap()
    }

    #[test]
    fn lists_the_exports_and_imports_of_a_module() {
        let found = of(
            r#"(module (import "wasi_snapshot_preview1" "proc_exit" (func (param i32))) (func (export "_start")))"#,
        );
        assert_eq!(found.imports, ["wasi_snapshot_preview1.proc_exit"]);
        assert_eq!(
            (found.component, found.world()),
            (false, "a WASI 0.1 command")
        );
    }

    #[test]
    fn lists_only_the_top_level_interfaces_of_a_component() {
        let found = of(r#"(component
                (import "wasi:cli/environment@0.2.0" (instance))
                (core module (func (export "inner")))
                (instance $run)
                (export "wasi:cli/run@0.2.0" (instance $run)))"#);
        assert_eq!(
            (found.exports.as_slice(), found.imports.as_slice()),
            (
                ["wasi:cli/run@0.2.0".to_owned()].as_slice(),
                ["wasi:cli/environment@0.2.0".to_owned()].as_slice()
            )
        );
        assert_eq!(
            (found.component, found.world()),
            (true, "a wasi:cli command")
        );
    }

    #[test]
    fn a_truncated_binary_is_malformed() {
        let binary = wat::parse_str("(module (func (export \"_start\")))").unwrap();
        assert!(inspect(&binary[..binary.len() - 3]).is_err());
    }
}
