//! Compares the exports of a component with a WIT world, without running the component.
//!
//! wasmtime's generated code cannot do this, because it checks the functions of an interface only
//! in an instance. Each comparison follows the world's types, so a hostile component cannot make it
//! take longer.

use wasmtime::component::types::{self, ComponentFunc, ComponentItem};
use wasmtime::component::wasm_wave::wasm::DisplayType;
use wasmtime::component::{Component, ComponentExportIndex, Type};
use wasmtime::{Config, Engine};

/// Why a component cannot be used with a world.
#[derive(Debug, thiserror::Error)]
pub enum Mismatch {
    #[error("the world of the bindings cannot be read: {0:#}")]
    UnreadableWorld(wasmtime::Error),
    #[error("the component does not export {name}")]
    Missing { name: String },
    #[error("the component exports {name} as {found:.1000}, but the host expects {expected}")]
    WrongType {
        name: String,
        found: String,
        expected: String,
    },
}

/// Checks that a component has all exports of an encoded world. It may have further ones.
pub fn check_world(component: &Component, encoded_world: &[u8]) -> Result<(), Mismatch> {
    let engine = engine().map_err(Mismatch::UnreadableWorld)?;
    let world = decode(&engine, encoded_world).map_err(Mismatch::UnreadableWorld)?;
    for (name, export) in world.exports(&engine) {
        match export.ty {
            ComponentItem::ComponentFunc(expected) => {
                check_function(component, None, name, &expected)?;
            }
            ComponentItem::ComponentInstance(expected) => {
                // Like the bindings, this lookup accepts any compatible version.
                let index = component.get_export_index(None, name);
                let index = index.ok_or_else(|| Mismatch::Missing {
                    name: format!("the interface {name}"),
                })?;
                let interface = Interface { name, index };
                for (function, export) in expected.exports(&engine) {
                    if let ComponentItem::ComponentFunc(expected) = export.ty {
                        check_function(component, Some(&interface), function, &expected)?;
                    }
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// An interface that the component exports.
struct Interface<'a> {
    name: &'a str,
    index: ComponentExportIndex,
}

/// Creates an engine that can read any world. The component's own engine may lack a feature that
/// only the world's unused imports need.
fn engine() -> wasmtime::Result<Engine> {
    let mut config = Config::new();
    config
        .parallel_compilation(false)
        .concurrency_support(true)
        .wasm_component_model_async(true)
        .wasm_component_model_error_context(true)
        .wasm_component_model_fixed_length_lists(true)
        .wasm_component_model_implements(true)
        .wasm_component_model_map(true);
    Engine::new(&config)
}

/// Decodes a world. It is encoded as a component without code, which exports a component type,
/// which in turn exports the world.
fn decode(engine: &Engine, encoded: &[u8]) -> wasmtime::Result<types::Component> {
    let outer = Component::new(engine, encoded)?.component_type();
    let wrapper = exported_component(engine, &outer)?;
    exported_component(engine, &wrapper)
}

fn exported_component(
    engine: &Engine,
    outer: &types::Component,
) -> wasmtime::Result<types::Component> {
    let first = outer.exports(engine).next();
    match first.map(|(_, export)| export.ty) {
        Some(ComponentItem::Component(inner)) => Ok(inner),
        _ => Err(wasmtime::Error::msg("it describes no world")),
    }
}

fn check_function(
    component: &Component,
    interface: Option<&Interface<'_>>,
    function: &str,
    expected: &ComponentFunc,
) -> Result<(), Mismatch> {
    let name = match interface {
        Some(interface) => format!("the function {function} of {}", interface.name),
        None => format!("the function {function}"),
    };
    let export = component.get_export(interface.map(|interface| &interface.index), function);
    let Some((ComponentItem::ComponentFunc(found), _)) = export else {
        return Err(Mismatch::Missing { name });
    };
    let is_same = expected.async_() == found.async_()
        && are_same(parameters(expected), parameters(&found))
        && are_same(expected.results(), found.results());
    if is_same {
        return Ok(());
    }
    Err(Mismatch::WrongType {
        name,
        found: signature(&found),
        expected: signature(expected),
    })
}

fn parameters(function: &ComponentFunc) -> impl Iterator<Item = Type> {
    function.params().map(|(_, ty)| ty)
}

/// Writes a function's type roughly as in WIT.
fn signature(function: &ComponentFunc) -> String {
    let parameters: Vec<String> = function
        .params()
        .map(|(name, ty)| format!("{name}: {}", DisplayType(&ty)))
        .collect();
    let result = function.results().next();
    let result = result.map_or_else(String::new, |ty| format!(" -> {}", DisplayType(&ty)));
    let keyword = if function.async_() { "async " } else { "" };
    format!("{keyword}func({}){result}", parameters.join(", "))
}

fn are_same(
    expected: impl IntoIterator<Item = Type>,
    found: impl IntoIterator<Item = Type>,
) -> bool {
    let mut found = found.into_iter();
    let mut expected = expected.into_iter();
    expected.all(|expected| found.next().is_some_and(|found| is_same(&expected, &found)))
        && found.next().is_none()
}

/// Compares two types by their structure. wasmtime's own comparison panics on resources that belong
/// to no instance, so here all resource types are equal.
fn is_same(expected: &Type, found: &Type) -> bool {
    match (expected, found) {
        (Type::Own(_), Type::Own(_)) | (Type::Borrow(_), Type::Borrow(_)) => true,
        (Type::List(expected), Type::List(found)) => is_same(&expected.ty(), &found.ty()),
        (Type::FixedLengthList(expected), Type::FixedLengthList(found)) => {
            expected.len() == found.len() && is_same(&expected.ty(), &found.ty())
        }
        (Type::Map(expected), Type::Map(found)) => {
            is_same(&expected.key(), &found.key()) && is_same(&expected.value(), &found.value())
        }
        (Type::Tuple(expected), Type::Tuple(found)) => are_same(expected.types(), found.types()),
        (Type::Record(expected), Type::Record(found)) => {
            let mut pairs = expected.fields().zip(found.fields());
            expected.fields().len() == found.fields().len()
                && pairs
                    .all(|(left, right)| left.name == right.name && is_same(&left.ty, &right.ty))
        }
        (Type::Variant(expected), Type::Variant(found)) => {
            let mut pairs = expected.cases().zip(found.cases());
            expected.cases().len() == found.cases().len()
                && pairs.all(|(left, right)| left.name == right.name && are_same(left.ty, right.ty))
        }
        (Type::Option(expected), Type::Option(found)) => is_same(&expected.ty(), &found.ty()),
        (Type::Result(expected), Type::Result(found)) => {
            are_same(expected.ok(), found.ok()) && are_same(expected.err(), found.err())
        }
        (Type::Future(expected), Type::Future(found)) => are_same(expected.ty(), found.ty()),
        (Type::Stream(expected), Type::Stream(found)) => are_same(expected.ty(), found.ty()),
        // The remaining types contain no others, or the two are of different kinds.
        _ => expected == found,
    }
}
