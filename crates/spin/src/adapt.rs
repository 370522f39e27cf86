//! Converts the programs that Spin runs and the runtime cannot link as they are.

use wasmparser::{Parser, Payload};

/// The last prerelease of WASI 0.3, which the SDKs of Spin 4.0 use. The release has the same types and functions.
const PRERELEASE: &str = "@0.3.0-rc-2026-03-15";

/// The program for the runtime; `None`: it needs no change, or is malformed.
pub(crate) fn adapt(program: &[u8]) -> Option<Vec<u8>> {
    if Parser::is_component(program) { released(program) } else { None }
}

/// Turns the prerelease in a component's own imports and exports into build metadata, which no comparison of versions reads.
/// Every name keeps its length, so nothing else in the binary moves.
fn released(component: &[u8]) -> Option<Vec<u8>> {
    let (mut depth, mut names) = (0_u32, Vec::new());
    for payload in Parser::new(0).parse_all(component) {
        match payload.ok()? {
            Payload::ModuleSection { .. } | Payload::ComponentSection { .. } => depth += 1,
            Payload::End(_) => depth = depth.saturating_sub(1),
            Payload::ComponentImportSection(imports) if depth == 0 => {
                for import in imports {
                    names.push(import.ok()?.name.name);
                }
            }
            Payload::ComponentExportSection(exports) if depth == 0 => {
                for export in exports {
                    names.push(export.ok()?.name.name);
                }
            }
            _ => {}
        }
    }
    names.retain(|name| name.starts_with("wasi:") && name.ends_with(PRERELEASE));
    let mut changed = (!names.is_empty()).then(|| component.to_vec())?;
    for name in names {
        // Each name is a slice of the component.
        let end = name.as_ptr().addr() - component.as_ptr().addr() + name.len();
        changed[end - PRERELEASE.len() + "@0.3.0".len()] = b'+';
    }
    Some(changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_components_own_names_of_the_last_prerelease_change() {
        let component = |sign: char| {
            wat::parse_str(format!(
                r#"(component
                    (import "wasi:http/types@0.3.0{sign}rc-2026-03-15" (instance))
                    (import "wasi:http/client@0.3.0-rc-2025-09-16" (instance))
                    (component (import "wasi:http/types@0.3.0-rc-2026-03-15" (instance)))
                    (export "wasi:http/handler@0.3.0{sign}rc-2026-03-15" (instance 0)))"#
            ))
            .unwrap()
        };
        assert_eq!(adapt(&component('-')), Some(component('+')));
        assert_eq!(adapt(&component('+')), None);
    }
}
