//! Recognizes HTTP handlers that the runtime cannot call, without compiling their program.

use std::io::{Read, Seek, SeekFrom};

use wasmparser::{BinaryReader, ComponentExportSectionReader, ExportSectionReader, Parser};

use crate::adapt::PRERELEASE;
use crate::error::LoadError;

/// The limits on the sections that are looked at, and on the size of one with exports. The runtime
/// checks a program that exceeds them, after compiling it.
const SECTIONS_MAX: usize = 65_536;
const EXPORTS_BYTES_MAX: u32 = 1 << 20;
/// The IDs of the export sections in the binary format.
const MODULE_EXPORTS: u8 = 7;
const COMPONENT_EXPORTS: u8 = 11;

/// Fails if a module or component has only a handler from before WASI 0.2, or from a prerelease of
/// 0.3. Any other problem is left to the runtime.
pub(crate) fn check(program: impl Read + Seek) -> Result<(), LoadError> {
    let mut old = None;
    let mut has_current = false;
    visit_exports(program, |name| {
        // A core module's export has the form INTERFACE#FUNCTION.
        let interface = name.split('#').next().unwrap_or(name);
        let is_wasi = interface.starts_with("wasi:http/incoming-handler@")
            || interface.starts_with("wasi:http/handler@");
        if is_wasi && (!interface.contains("-rc-") || interface.ends_with(PRERELEASE)) {
            has_current = true;
        } else if is_wasi
            || interface.ends_with("inbound-http")
            || matches!(interface, "handle-http-request" | "handle-redis-message")
        {
            old = Some(format!("{interface:.128}"));
        }
    });
    match old {
        Some(export) if !has_current => Err(LoadError::OldHandler { export }),
        _ => Ok(()),
    }
}

/// Visits the names of the top-level exports, up to the end or the first malformed section. It
/// skips the other sections, because a program may be too large to hold in memory.
fn visit_exports(mut program: impl Read + Seek, mut visit: impl FnMut(&str)) -> Option<()> {
    let mut header = [0; 8];
    program.rewind().ok()?;
    program.read_exact(&mut header).ok()?;
    let is_component = Parser::is_component(&header);
    let mut offset = header.len() as u64;
    for _ in 0..SECTIONS_MAX {
        // A section starts with its ID and its size, which takes up to five bytes.
        let start = read_at(&mut program, offset, 6)?;
        let mut reader = BinaryReader::new(&start, 0);
        let id = reader.read_u8().ok()?;
        let size = reader.read_var_u32().ok()?;
        offset += reader.current_position() as u64;
        let exports_id = if is_component {
            COMPONENT_EXPORTS
        } else {
            MODULE_EXPORTS
        };
        if id == exports_id {
            let section = read_at(&mut program, offset, size.min(EXPORTS_BYTES_MAX))?;
            let reader = BinaryReader::new(&section, 0);
            if is_component {
                for export in ComponentExportSectionReader::new(reader).ok()? {
                    visit(export.ok()?.name.name);
                }
            } else {
                for export in ExportSectionReader::new(reader).ok()? {
                    visit(export.ok()?.name);
                }
            }
        }
        offset += u64::from(size);
    }
    Some(())
}

/// Reads up to `size` bytes.
fn read_at(program: &mut (impl Read + Seek), offset: u64, size: u32) -> Option<Vec<u8>> {
    program.seek(SeekFrom::Start(offset)).ok()?;
    let mut bytes = Vec::new();
    program.take(size.into()).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    fn refusal(text: &str) -> Option<String> {
        let program = wat::parse_str(text).unwrap();
        check(Cursor::new(program))
            .err()
            .map(|error| error.to_string())
    }

    fn component(export: &str) -> String {
        format!(r#"(component (core module) (instance $i) (export "{export}" (instance $i)))"#)
    }

    #[test]
    fn an_old_handler_is_refused_by_its_name() {
        for export in [
            "wasi:http/incoming-handler@0.2.0-rc-2023-10-18",
            "wasi:http/handler@0.3.0-rc-2025-09-16",
            "fermyon:spin/inbound-http",
        ] {
            assert!(refusal(&component(export)).unwrap().contains(export));
        }
        let module = r#"(module (func (export "handle-http-request")))"#;
        assert!(refusal(module).unwrap().contains("handle-http-request"));
    }

    #[test]
    fn a_current_handler_is_accepted() {
        for export in [
            "wasi:http/incoming-handler@0.2.0",
            "wasi:http/handler@0.3.0-rc-2026-03-15",
            "fermyon:spin/inbound-redis",
        ] {
            assert_eq!(refusal(&component(export)), None);
        }
    }
}
