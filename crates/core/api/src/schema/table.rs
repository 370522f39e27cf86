//! Parses `builtin.tsv`, the compact table of built-in types.
//!
//! An unindented line declares a type by its name without `io.k8s.api.`, such as `core.v1.Pod`. An
//! `a` in the second column makes the type atomic under apply. The following lines start with a tab
//! and declare one field each, in these columns:
//!
//! 1. The JSON name. A `+` instead marks a message that is nested in protobuf but inlined in
//!    JSON, and is followed by its number and `number=name,...`. An `=` marks such a message that
//!    nests another one, and is followed by its number and its type.
//! 2. The shape: `string`, `bytes`, `int32`, `int64`, `number`, `boolean`, `quantity`,
//!    `int-or-string`, `time`, `micro-time`, `any`, `schema-or` (a JSON schema, a boolean or a
//!    list), the name of a type, `[shape]` for a list, or `{shape}` for a map.
//! 3. Flags: `r` for required, `p` for a Go pointer, `o` for omitempty, `z` for omitzero, and `x`
//!    for a disabled feature. Under apply, `a` is atomic and `g` is granular even for an atomic
//!    type.
//! 4. The protobuf field number.
//! 5. How a list merges under apply: `set`, `map:` followed by its keys, or empty for atomic.
//! 6. The strategic merge patch strategy: `merge`, `retainKeys` or `replace`, optionally followed
//!    by `:` and the merge key.
//! 7. The default, as JSON.
//! 8. The values of an enumeration, separated by commas.

use std::collections::BTreeMap;

use super::{Field, ListType, PatchStrategy, ProtoMember, Schema, Shape, Slot, Type, TypeId};

/// Finds the lines of each type. Fields are parsed later, on first use.
pub(super) fn index(text: &'static str) -> Schema {
    let mut names = Vec::new();
    let mut starts = Vec::new();
    let mut at = 0;
    for line in text.split_inclusive('\n') {
        if line.starts_with(char::is_alphabetic) {
            names.push((
                full_name(line.split_ascii_whitespace().next().unwrap_or(line)),
                TypeId(starts.len() as u32),
            ));
            starts.push(at);
        }
        at += line.len();
    }
    starts.push(at);
    let slots = starts
        .windows(2)
        .map(|pair| Slot {
            lines: &text[pair[0]..pair[1]],
            ..Slot::default()
        })
        .collect();
    Schema {
        slots,
        by_name: names.into_iter().collect(),
        custom: None,
    }
}

/// Parses one type. A malformed line panics, because the table is compiled into the binary and a
/// test parses all of it.
pub(super) fn parse_type(lines: &str, schema: &Schema) -> Type {
    let head = lines.lines().next().unwrap_or_default();
    let (name, flag) = head.split_once('\t').unwrap_or((head, ""));
    let fields = rows(lines).filter(|[name, ..]| !matches!(*name, "+" | "="));
    let fields = fields
        .map(|[name, cells @ ..]| field(name, cells, schema))
        .collect();
    Type {
        name: full_name(name),
        fields,
        atomic: flag == "a",
        ..Type::default()
    }
}

/// The messages that protobuf nests in a type, with their numbers.
pub(super) fn nested(lines: &str, schema: &Schema) -> impl Iterator<Item = (u32, ProtoMember)> {
    rows(lines).filter_map(|[mark, of, content, ..]| match mark {
        "+" => Some((number(of), ProtoMember::Nested(members(content)))),
        "=" => Some((number(of), ProtoMember::Embedded(id(content, schema)))),
        _ => None,
    })
}

fn rows(lines: &str) -> impl Iterator<Item = [&str; 8]> {
    lines.lines().filter_map(|line| {
        let mut cells = line.strip_prefix('\t')?.split('\t');
        Some(std::array::from_fn(|_| cells.next().unwrap_or_default()))
    })
}

fn id(name: &str, schema: &Schema) -> TypeId {
    schema
        .find(&full_name(name))
        .unwrap_or_else(|| panic!("no type {name:?} in the table"))
}

/// Expands the name of a built-in type: `core.v1.Pod` becomes `io.k8s.api.core.v1.Pod`.
pub fn full_name(short: &str) -> String {
    let prefix = match short.split('.').next() {
        Some("meta") => "io.k8s.apimachinery.pkg.apis.",
        Some("apiextensions") => "io.k8s.apiextensions-apiserver.pkg.apis.",
        Some("apiregistration") => "io.k8s.kube-aggregator.pkg.apis.",
        _ => "io.k8s.api.",
    };
    [prefix, short].concat()
}

fn number(text: &str) -> u32 {
    text.parse()
        .unwrap_or_else(|_| panic!("{text:?} is not a field number"))
}

fn members(text: &str) -> BTreeMap<u32, String> {
    text.split(',')
        .map(|member| {
            let (of, name) = member
                .split_once('=')
                .unwrap_or_else(|| panic!("{member:?} is not a member"));
            (number(of), name.to_owned())
        })
        .collect()
}

fn field(name: &str, cells: [&str; 7], schema: &Schema) -> Field {
    let [
        shape_text,
        flags,
        proto_number,
        list,
        patch,
        default,
        values,
    ] = cells;
    let (strategy, merge_key) = patch.split_once(':').unwrap_or((patch, ""));
    Field {
        name: name.to_owned(),
        shape: shape(shape_text, schema),
        required: flags.contains('r'),
        default: (!default.is_empty()).then(|| {
            serde_json::from_str(default).unwrap_or_else(|_| panic!("{default:?} is not JSON"))
        }),
        list_type: match list.split_once(':') {
            Some((_, keys)) => ListType::Map(keys.split(',').map(str::to_owned).collect()),
            None if list == "set" => ListType::Set,
            None => ListType::Atomic,
        },
        atomic: flags.contains('a'),
        granular: flags.contains('g'),
        patch_strategy: PatchStrategy {
            merge: strategy.contains("merge"),
            retain_keys: strategy.contains("retainKeys"),
            replace: strategy.contains("replace"),
        },
        merge_key: (!merge_key.is_empty()).then(|| merge_key.to_owned()),
        enumeration: if values.is_empty() {
            Vec::new()
        } else {
            values.split(',').map(str::to_owned).collect()
        },
        proto_number: if proto_number.is_empty() {
            0
        } else {
            number(proto_number)
        },
        pointer: flags.contains('p'),
        omit_empty: flags.contains('o'),
        omit_zero: flags.contains('z'),
        off: flags.contains('x'),
    }
}

fn shape(text: &str, schema: &Schema) -> Shape {
    let inner = |open, close| {
        text.strip_prefix(open)
            .and_then(|rest: &str| rest.strip_suffix(close))
    };
    if let Some(item) = inner('[', ']') {
        return Shape::List(Box::new(shape(item, schema)));
    }
    if let Some(item) = inner('{', '}') {
        return Shape::Map(Box::new(shape(item, schema)));
    }
    match text {
        "string" => Shape::String,
        "bytes" => Shape::Bytes,
        "int32" => Shape::Integer { bits: 32 },
        "int64" => Shape::Integer { bits: 64 },
        "number" => Shape::Number,
        "boolean" => Shape::Boolean,
        "quantity" => Shape::Quantity,
        "int-or-string" => Shape::IntOrString,
        "time" => Shape::Time,
        "micro-time" => Shape::MicroTime,
        "any" => Shape::Any,
        "schema-or" => Shape::ObjectOr(id("apiextensions.v1.JSONSchemaProps", schema)),
        name => Shape::Object(id(name, schema)),
    }
}
