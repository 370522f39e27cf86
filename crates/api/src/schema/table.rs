//! Reads the compact table of the built-in types, `builtin.tsv`.
//!
//! A line that starts at the margin is a type: its name (`core.v1.Pod`, without `io.k8s.api.`). An
//! `a` in a second column makes its objects one value under apply. The lines under it start with a
//! tab and are its fields, one a line, in columns:
//!
//! 1. the JSON name, or `+` for a message that protobuf nests and JSON does not (then: its number,
//!    and `number=name,...`). `=` stands for such a message that nests another (then: its number,
//!    and its type)
//! 2. the shape: `string`, `bytes`, `int32`, `int64`, `number`, `boolean`, `quantity`,
//!    `int-or-string`, `time`, `micro-time`, `any`, `schema-or` (a JSON schema, a boolean or a
//!    list). Otherwise the name of a type, `[shape]` a list, `{shape}` a map
//! 3. letters: `r` required, `p` a pointer in Go, `o` omitempty, `z` omitzero, `x` of a disabled
//!    feature. Under apply, `a` is atomic and `g` is granular even for an atomic type
//! 4. the protobuf number
//! 5. how a list merges under apply: `set`, or `map:` and its keys; empty for atomic
//! 6. how it merges under strategic merge patch: `merge`, `retainKeys`, `replace`, and `:` and the
//!    merge key
//! 7. the default, as JSON
//! 8. the values of an enumeration, joined by commas

use std::collections::BTreeMap;

use super::{Field, ListType, PatchStrategy, ProtoMember, Schema, Shape, Slot, Type, TypeId};

/// Finds the lines of each type, and reads no field yet.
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

/// Reads one type. The table is part of the program and a test reads all of it, so a malformed line
/// panics.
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

/// The full name of a built-in type: `core.v1.Pod` is `io.k8s.api.core.v1.Pod`.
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
        .unwrap_or_else(|_| panic!("{text:?} is no field number"))
}

fn members(text: &str) -> BTreeMap<u32, String> {
    text.split(',')
        .map(|member| {
            let (of, name) = member
                .split_once('=')
                .unwrap_or_else(|| panic!("{member:?} is no member"));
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
            serde_json::from_str(default).unwrap_or_else(|_| panic!("{default:?} is no JSON"))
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
