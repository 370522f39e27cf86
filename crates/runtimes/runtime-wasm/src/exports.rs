//! The functions that a component exports: finding one by name, checking its arguments, and
//! describing them for other members.

pub(crate) mod error;
pub(crate) mod options;
pub(crate) mod usage;
pub(crate) mod value;

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};
use wasmtime::component::types::{ComponentFunc, ComponentItem};
use wasmtime::component::wasm_wave::parser::ParserError;
use wasmtime::component::wasm_wave::untyped::UntypedFuncCall;
use wasmtime::component::wasm_wave::wasm::{DisplayType, WasmTypeKind};
use wasmtime::component::{Component, Type, Val};

use self::error::{CallError, CallErrorKind};
use self::value::{Invocation, Value, fits};

/// The maximum size of a stub's type definitions, in bytes. A small component can declare types
/// that are huge once expanded.
const STUB_BYTES_MAX: usize = 256 << 10;
/// The maximum size of a WAVE-encoded call, in bytes.
const WAVE_BYTES_MAX: usize = 64 << 10;
/// The bytes of parser stack reserved per byte of input. Only the pages in use take memory.
const STACK_BYTES_EACH: usize = 2 << 10;
/// The longest name of a field, case or flag in a dynamic call. Each of wasmtime's values holds its
/// own copy of the name.
const NAME_BYTES_MAX: usize = 64;
/// The maximum number of functions listed in an error message.
const LISTED_MAX: usize = 12;
/// The canonical ABI passes parameters through memory if they flatten to more than this many.
const FLAT_PARAMS_MAX: usize = 16;

/// An exported function.
#[derive(Debug)]
pub(crate) struct Export {
    /// The interface's full name; `None` for a function of the world itself.
    pub(crate) interface: Option<String>,
    pub(crate) name: String,
    pub(crate) ty: ComponentFunc,
}

/// The exported functions of a component.
#[derive(Debug)]
pub(crate) struct Exports(Vec<Export>);

/// A description of a component's exports, from which another member compiles a stub.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature {
    /// The stub in WebAssembly's text format. It imports `f0`, `f1` and so on, and exports them
    /// under the component's names.
    pub(crate) text: String,
    /// The full name of the function behind each import.
    pub(crate) functions: Vec<String>,
    /// The first few functions that the stub omits because they use resources, streams or futures.
    pub(crate) omitted: Vec<String>,
}

impl Export {
    /// Returns the name in the format of `wasmtime run --invoke`: `acme:shop/rule.quote@1.0.0`.
    fn full_name(&self) -> String {
        match self
            .interface
            .as_deref()
            .map(|interface| interface.split_once('@').unwrap_or((interface, "")))
        {
            Some((path, "")) => format!("{path}.{}", self.name),
            Some((path, version)) => format!("{path}.{}@{version}", self.name),
            None => self.name.clone(),
        }
    }

    /// Accepts the bare name, and the full name without a version or with a compatible one.
    fn is_named(&self, name: &str) -> bool {
        let full = self.full_name();
        self.name == name
            || full.split('@').next() == Some(name)
            || crate::offers::satisfies(&full, name)
    }

    fn types(&self) -> impl Iterator<Item = Type> {
        self.ty.params().map(|(_, ty)| ty).chain(self.ty.results())
    }

    /// Returns whether the function takes and returns only plain values. A name that starts with a
    /// bracket belongs to a resource.
    fn is_plain(&self) -> bool {
        !self.name.starts_with('[') && self.types().all(|ty| is_plain(&ty))
    }

    pub(crate) fn has_result(&self) -> bool {
        self.ty.results().len() > 0
    }

    /// Builds the error for arguments that do not match the function's parameters.
    fn mismatch(&self, reason: impl std::fmt::Display) -> CallError {
        let params: Vec<String> = self
            .ty
            .params()
            .map(|(name, ty)| format!("{name}: {}", DisplayType(&ty)))
            .collect();
        // Of all plain types, WAVE lacks a name only for maps.
        let unnamed = WasmTypeKind::Unsupported.to_string();
        CallError::invalid(format!(
            "{reason}; the function is {}({:.1000})",
            self.name,
            params.join(", ").replace(&unnamed, "map")
        ))
    }
}

/// Parses a call on a thread whose stack size is proportional to the input. In unoptimized builds,
/// wasm-wave 0.254 can overflow a normal stack.
fn parse(text: &str) -> Result<Result<UntypedFuncCall<'_>, ParserError>, CallError> {
    if text.len() > WAVE_BYTES_MAX {
        return Err(CallError::invalid(format!(
            "a call in WAVE has {} bytes, and may have at most {WAVE_BYTES_MAX}",
            text.len()
        )));
    }
    std::thread::scope(|threads| {
        let thread =
            std::thread::Builder::new().stack_size((2 << 20) + text.len() * STACK_BYTES_EACH);
        let parsing = thread.spawn_scoped(threads, || UntypedFuncCall::parse(text));
        let parsing = parsing.map_err(|error| {
            CallError::new(
                CallErrorKind::Unavailable,
                format!("cannot start the parser: {error}"),
            )
        })?;
        parsing
            .join()
            .map_err(|_| CallError::invalid("the parser failed at this call"))
    })
}

fn is_plain(ty: &Type) -> bool {
    let is_short = |name: &str| name.len() <= NAME_BYTES_MAX;
    match ty {
        Type::List(list) => is_plain(&list.ty()),
        Type::Map(map) => is_plain(&map.key()) && is_plain(&map.value()),
        Type::Record(record) => record
            .fields()
            .all(|field| is_short(field.name) && is_plain(&field.ty)),
        Type::Tuple(tuple) => tuple.types().all(|ty| is_plain(&ty)),
        Type::Variant(variant) => variant
            .cases()
            .all(|case| is_short(case.name) && case.ty.iter().all(is_plain)),
        Type::Option(option) => is_plain(&option.ty()),
        Type::Result(result) => result.ok().iter().chain(&result.err()).all(is_plain),
        Type::Enum(cases) => cases.names().all(is_short),
        Type::Flags(flags) => flags.names().all(is_short),
        other => primitive(other).is_some(),
    }
}

/// Returns the name of a primitive type, and its core types in the canonical ABI.
fn primitive(ty: &Type) -> Option<(&'static str, &'static [&'static str])> {
    Some(match ty {
        Type::Bool => ("bool", &["i32"]),
        Type::S8 => ("s8", &["i32"]),
        Type::U8 => ("u8", &["i32"]),
        Type::S16 => ("s16", &["i32"]),
        Type::U16 => ("u16", &["i32"]),
        Type::S32 => ("s32", &["i32"]),
        Type::U32 => ("u32", &["i32"]),
        Type::S64 => ("s64", &["i64"]),
        Type::U64 => ("u64", &["i64"]),
        Type::Float32 => ("f32", &["f32"]),
        Type::Float64 => ("f64", &["f64"]),
        Type::Char => ("char", &["i32"]),
        Type::String => ("string", &["i32", "i32"]),
        _ => return None,
    })
}

impl Exports {
    pub(crate) fn of(component: &Component) -> Self {
        let engine = component.engine();
        let mut all = Vec::new();
        let mut add = |interface: Option<&str>, name: &str, item| {
            if let ComponentItem::ComponentFunc(ty) = item {
                all.push(Export {
                    interface: interface.map(str::to_owned),
                    name: name.to_owned(),
                    ty,
                });
            }
        };
        for (outer, export) in component.component_type().exports(engine) {
            match export.ty {
                ComponentItem::ComponentInstance(instance) => {
                    instance
                        .exports(engine)
                        .for_each(|(name, export)| add(Some(outer), name, export.ty));
                }
                item => add(None, outer, item),
            }
        }
        Self(all)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Finds a function by its full name, or by an unambiguous name that omits the version or
    /// interface.
    ///
    /// A compatible version also matches, because a stub names the version that it was built for
    /// and the pod may run a different one.
    fn find(&self, name: &str) -> Result<&Export, CallError> {
        let is_candidate = |export: &&Export| export.is_named(name);
        let listed = |exports: &[&Export]| {
            let names = exports
                .iter()
                .take(LISTED_MAX)
                .map(|export| export.full_name());
            names
                .chain((exports.len() > LISTED_MAX).then(|| "and more".to_owned()))
                .collect::<Vec<_>>()
                .join(", ")
        };
        let candidates: Vec<&Export> = self.0.iter().filter(is_candidate).collect();
        let export = match (
            &candidates[..],
            candidates.iter().find(|export| export.full_name() == name),
        ) {
            // If several functions match, an exact match of the full name wins.
            ([export], _) | (_, Some(export)) => *export,
            ([], _) => {
                let all = listed(&self.0.iter().collect::<Vec<_>>());
                return Err(CallError::invalid(format!(
                    "the component exports no function {name:.200}; it has {all}"
                )));
            }
            _ => {
                return Err(CallError::invalid(format!(
                    "{name} is ambiguous: it matches {}",
                    listed(&candidates)
                )));
            }
        };
        let reason = "has resources, streams or futures, or very long names; only a typed call on the pod's own member passes those";
        export
            .is_plain()
            .then_some(export)
            .ok_or_else(|| CallError::invalid(format!("{name} {reason}")))
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.find(name).is_ok()
    }

    /// Resolves the function of a dynamic call, and type-checks its arguments.
    pub(crate) fn prepare(
        &self,
        invocation: Invocation,
    ) -> Result<(&Export, Vec<Value>), CallError> {
        let (export, arguments): (&Export, Vec<Value>) = match invocation {
            Invocation::Values(name, values) => (self.find(&name)?, values),
            Invocation::Wave(text) => {
                let form = || {
                    CallError::invalid(
                        "a call must have the form FUNCTION(ARGUMENTS), as in quote(\"A7\", 3)",
                    )
                };
                let (name, rest) = text.split_once('(').ok_or_else(form)?;
                let export = self.find(name.trim().trim_start_matches('%'))?;
                let types: Vec<Type> = export.ty.params().map(|(_, ty)| ty).collect();
                // Replace the name with a simple one of the same length, so that the positions in
                // parse errors still match the caller's input.
                let text = format!("{}({rest}", "f".repeat(name.len()));
                let parsed = parse(&text)?.and_then(|call| call.to_wasm_params(&types));
                let parsed: Vec<Val> = parsed
                    .map_err(|error| export.mismatch(format_args!("{:.500}", error.to_string())))?;
                (
                    export,
                    parsed
                        .into_iter()
                        .map(Value::try_from)
                        .collect::<Result<_, _>>()?,
                )
            }
        };
        if arguments.len() != export.ty.params().len() {
            return Err(export.mismatch(format_args!("the call has {} arguments", arguments.len())));
        }
        match arguments
            .iter()
            .zip(export.ty.params())
            .find(|(val, (_, ty))| !fits(val, ty))
        {
            Some((_, (name, _))) => {
                Err(export.mismatch(format_args!("the argument {name} has the wrong type")))
            }
            None => Ok((export, arguments)),
        }
    }

    /// Describes the plain functions as a stub.
    pub(crate) fn signature(&self) -> Result<Signature, CallError> {
        let (plain, others): (Vec<&Export>, Vec<&Export>) =
            self.0.iter().partition(|export| export.is_plain());
        let mut stub = StubText::default();
        let large = || {
            CallError::invalid(
                "the types of the component's exports are too large for a call from another member",
            )
        };
        let text = stub.component(&plain).ok_or_else(large)?;
        let functions = plain.iter().map(|export| export.full_name()).collect();
        Ok(Signature {
            text,
            functions,
            omitted: others
                .iter()
                .take(LISTED_MAX)
                .map(|export| export.full_name())
                .collect(),
        })
    }
}

/// The function of a stub that frees all of its allocations, and returns its number of pages.
pub(crate) const STUB_RESET: &str = "coracle:stub/reset";

/// The memory and allocator of a stub, which frees only between calls.
const ALLOCATOR: &str = r#"
(core module $heap
  (memory (export "memory") 1)
  (global $next (mut i32) (i32.const 8))
  (func (export "realloc") (param $old i32) (param $had i32) (param $align i32) (param $size i32) (result i32) (local $new i32)
    (local.set $new (global.get $next))
    (global.set $next (i32.and (i32.add (i32.add (local.get $new) (local.get $size)) (i32.const 7)) (i32.const -8)))
    (drop (memory.grow (i32.sub (i32.add (i32.shr_u (global.get $next) (i32.const 16)) (i32.const 1)) (memory.size))))
    (memory.copy (local.get $new) (local.get $old) (select (local.get $had) (local.get $size) (i32.lt_u (local.get $had) (local.get $size))))
    (local.get $new))
  (func (export "reset") (result i32) (global.set $next (i32.const 8)) (memory.size)))
(core instance $heap (instantiate $heap))
(alias core export $heap "memory" (core memory $memory))
(alias core export $heap "realloc" (core func $realloc))
"#;

/// The type definitions generated so far for a stub.
#[derive(Default)]
struct StubText {
    types: String,
    count: usize,
}

impl StubText {
    /// Generates the stub component. Each export lifts a core function that just calls the lowered
    /// import of the same type. Returns `None` if the types are too large.
    fn component(&mut self, exports: &[&Export]) -> Option<String> {
        const OPTIONS: &str = "(memory $memory) (realloc $realloc)";
        let [mut lowered, mut imports, mut bodies, mut given, mut lifted] =
            [const { String::new() }; 5];
        for (at, export) in exports.iter().enumerate() {
            let mut ty = String::new();
            for (name, param) in export.ty.params() {
                write!(ty, "(param {name:?} {})", self.name(&param)?).ok()?;
            }
            for result in export.ty.results() {
                write!(ty, "(result {})", self.name(&result)?).ok()?;
            }
            let mut params: Vec<&str> = export.ty.params().flat_map(|(_, ty)| flat(&ty)).collect();
            if params.len() > FLAT_PARAMS_MAX {
                params = vec!["i32"];
            }
            let results: Vec<&str> = export.ty.results().flat_map(|ty| flat(&ty)).collect();
            let arguments = (0..params.len())
                .map(|at| format!("(local.get {at})"))
                .collect::<Vec<_>>()
                .concat();
            let params = params.join(" ");
            // For a large result, an import writes through a pointer in its last parameter, whereas
            // an export returns a pointer. Every flat value fits in 16 bytes.
            let (import, result, body) = match results[..] {
                [] | [_] => (
                    format!(") (result {}", results.concat()),
                    results.concat(),
                    format!("(call $f{at} {arguments})"),
                ),
                _ => {
                    let area = format!(
                        "(call $realloc (i32.const 0) (i32.const 0) (i32.const 8) (i32.const {}))",
                        16 * results.len()
                    );
                    let body = format!(
                        "(local $area i32) (call $f{at} {arguments} (local.tee $area {area})) (local.get $area)"
                    );
                    (" i32".to_owned(), "i32".to_owned(), body)
                }
            };
            writeln!(self.types, r#"(import "f{at}" (func $f{at} {ty}))"#).ok()?;
            writeln!(
                lowered,
                "(core func $f{at} (canon lower (func $f{at}) {OPTIONS}))"
            )
            .ok()?;
            writeln!(given, r#"(export "f{at}" (func $f{at}))"#).ok()?;
            writeln!(
                imports,
                r#"(import "" "f{at}" (func $f{at} (param {params}{import})))"#
            )
            .ok()?;
            writeln!(
                bodies,
                r#"(func (export "f{at}") (param {params}) (result {result}) {body})"#
            )
            .ok()?;
            writeln!(
                lifted,
                r#"(func $lifted{at} {ty} (canon lift (core func $main "f{at}") {OPTIONS}))"#
            )
            .ok()?;
            (self.types.len() <= STUB_BYTES_MAX).then_some(())?;
        }
        // Export the functions under their original names, with one instance per interface.
        let numbered: Vec<(usize, &&Export)> = exports.iter().enumerate().collect();
        for (index, group) in numbered
            .chunk_by(|one, next| one.1.interface == next.1.interface)
            .enumerate()
        {
            let functions = group
                .iter()
                .map(|(at, export)| format!("(export {:?} (func $lifted{at}))", export.name));
            let functions = functions.collect::<Vec<_>>().concat();
            match &group[0].1.interface {
                Some(name) => {
                    writeln!(
                        lifted,
                        "(instance $i{index} {functions}) (export {name:?} (instance $i{index}))"
                    )
                }
                None => writeln!(lifted, "{functions}"),
            }
            .ok()?;
        }
        Some(format!(
            r#"(component {} {ALLOCATOR} {lowered}
            (core module $main (import "" "realloc" (func $realloc (param i32 i32 i32 i32) (result i32))) {imports} {bodies})
            (core instance $main (instantiate $main (with "" (instance (export "realloc" (func $realloc)) {given}))))
            (func (export "{STUB_RESET}") (result u32) (canon lift (core func $heap "reset")))
            {lifted})"#,
            self.types
        ))
    }

    /// Defines a type and returns its name. Every type is also imported, because an exported
    /// function may use only named records and variants.
    fn name(&mut self, ty: &Type) -> Option<String> {
        let quoted = |names: &mut dyn Iterator<Item = &str>| {
            names
                .map(|name| format!(" {name:?}"))
                .collect::<Vec<_>>()
                .concat()
        };
        let mut text = String::new();
        match ty {
            Type::List(list) => write!(text, "list {}", self.name(&list.ty())?).ok()?,
            Type::Map(map) => {
                let key = self.name(&map.key())?;
                write!(text, "map {key} {}", self.name(&map.value())?).ok()?;
            }
            Type::Option(option) => write!(text, "option {}", self.name(&option.ty())?).ok()?,
            Type::Enum(cases) => write!(text, "enum{}", quoted(&mut cases.names())).ok()?,
            Type::Flags(flags) => write!(text, "flags{}", quoted(&mut flags.names())).ok()?,
            Type::Record(record) => {
                text.push_str("record");
                for field in record.fields() {
                    write!(text, " (field {:?} {})", field.name, self.name(&field.ty)?).ok()?;
                }
            }
            Type::Tuple(tuple) => {
                text.push_str("tuple");
                for ty in tuple.types() {
                    write!(text, " {}", self.name(&ty)?).ok()?;
                }
            }
            Type::Variant(variant) => {
                text.push_str("variant");
                for case in variant.cases() {
                    write!(text, " (case {:?} {})", case.name, self.payload(case.ty)?).ok()?;
                }
            }
            Type::Result(result) => {
                write!(text, "result {}", self.payload(result.ok())?).ok()?;
                if let Some(ty) = result.err() {
                    write!(text, " (error {})", self.name(&ty)?).ok()?;
                }
            }
            other => return primitive(other).map(|(name, _)| name.to_owned()),
        }
        let at = self.count;
        self.count += 1;
        writeln!(
            self.types,
            r#"(type $d{at} ({text})) (import "t{at}" (type $t{at} (eq $d{at})))"#
        )
        .ok()?;
        (self.types.len() <= STUB_BYTES_MAX).then(|| format!("$t{at}"))
    }

    fn payload(&mut self, ty: Option<Type>) -> Option<String> {
        ty.map_or(Some(String::new()), |ty| self.name(&ty))
    }
}

/// Flattens a plain type to core types, following the component model's canonical ABI.
fn flat(ty: &Type) -> Vec<&'static str> {
    // A variant is a discriminant followed by slots that all cases share. Where cases disagree, the
    // slot becomes an integer wide enough for both.
    let cases = |payloads: &mut dyn Iterator<Item = Type>| {
        let mut joined = vec!["i32"];
        for (at, core) in payloads.flat_map(|ty| (1..).zip(flat(&ty))) {
            match joined.get_mut(at) {
                None => joined.push(core),
                Some(known) if *known == core => {}
                Some(known) => {
                    *known = if known.ends_with("32") && core.ends_with("32") {
                        "i32"
                    } else {
                        "i64"
                    }
                }
            }
        }
        joined
    };
    match ty {
        Type::List(_) | Type::Map(_) => vec!["i32"; 2],
        // A flags type has at most 32 flags.
        Type::Enum(_) | Type::Flags(_) => vec!["i32"],
        Type::Record(record) => record.fields().flat_map(|field| flat(&field.ty)).collect(),
        Type::Tuple(tuple) => tuple.types().flat_map(|ty| flat(&ty)).collect(),
        Type::Variant(variant) => cases(&mut variant.cases().filter_map(|case| case.ty)),
        Type::Option(option) => cases(&mut std::iter::once(option.ty())),
        Type::Result(result) => cases(&mut result.ok().into_iter().chain(result.err())),
        other => primitive(other).map_or_default(|(_, core)| core.to_vec()),
    }
}
