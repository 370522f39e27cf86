//! Writes an OpenAPI v2 document as protobuf. The field numbers are those of gnostic's
//! `OpenAPIv2.proto`.

use serde_json::Value;

use crate::json::list;

fn varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends `content`, wrapped in one length-delimited field per number, outermost first.
fn nest(numbers: &[u64], content: &[u8], out: &mut Vec<u8>) {
    let Some((number, inner)) = numbers.split_first() else {
        return out.extend_from_slice(content);
    };
    let mut message = Vec::new();
    nest(inner, content, &mut message);
    varint(number << 3 | 2, out);
    varint(message.len() as u64, out);
    out.append(&mut message);
}

/// Appends a map entry. Its name is field 1, and `numbers` is the field path to its value.
fn named(number: u64, name: &str, numbers: &[u64], content: &[u8], out: &mut Vec<u8>) {
    let mut entry = Vec::new();
    nest(&[1], name.as_bytes(), &mut entry);
    nest(numbers, content, &mut entry);
    nest(&[number], &entry, out);
}

/// Encodes the listed strings, string lists, booleans and integers of an object as a message.
fn scalars(object: &Value, fields: &[(u64, &str)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, name) in fields {
        // This visits either the items of a list or a single value. The list itself matches neither
        // case below.
        for value in list(&object[name]).iter().chain([&object[name]]) {
            if let Some(text) = value.as_str() {
                nest(&[*number], text.as_bytes(), &mut out);
            } else if let Some(integer) = value.as_u64().or(value.as_bool().map(u64::from)) {
                varint(number << 3, &mut out);
                varint(integer, &mut out);
            }
        }
    }
    out
}

fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

/// Appends the `x-` extensions. gnostic stores arbitrary values as YAML, and JSON is valid YAML.
fn extensions(number: u64, object: &Value, out: &mut Vec<u8>) {
    for (name, value) in entries(object).filter(|(name, _)| name.starts_with("x-")) {
        named(number, name, &[2, 2], value.to_string().as_bytes(), out);
    }
}

pub(super) fn document(info: &Value, paths: &[u8], definitions: &[u8]) -> Vec<u8> {
    let info = scalars(info, &[(1, "title"), (2, "version")]);
    let mut out = Vec::new();
    for (number, content) in [(1, &b"2.0"[..]), (2, &info), (8, paths), (9, definitions)] {
        nest(&[number], content, &mut out);
    }
    out
}

pub(super) fn definition(name: &str, value: &Value, out: &mut Vec<u8>) {
    named(1, name, &[2], &schema(value), out);
}

fn schema(value: &Value) -> Vec<u8> {
    const SCALARS: [(u64, &str); 14] = [
        (1, "$ref"),
        (2, "format"),
        (3, "title"),
        (4, "description"),
        (8, "exclusiveMaximum"),
        (10, "exclusiveMinimum"),
        (11, "maxLength"),
        (12, "minLength"),
        (13, "pattern"),
        (14, "maxItems"),
        (15, "minItems"),
        (17, "maxProperties"),
        (18, "minProperties"),
        (19, "required"),
    ];
    let mut out = scalars(value, &SCALARS);
    for (number, name) in [(6, "multipleOf"), (7, "maximum"), (9, "minimum")] {
        if let Some(double) = value[name].as_f64() {
            varint(number << 3 | 1, &mut out);
            out.extend(double.to_le_bytes());
        }
    }
    for (keyword, inner) in entries(value) {
        match keyword.as_str() {
            "enum" => {
                for item in list(inner) {
                    nest(&[20, 2], item.to_string().as_bytes(), &mut out);
                }
            }
            "additionalProperties" if inner.is_object() => nest(&[21, 1], &schema(inner), &mut out),
            "additionalProperties" => nest(&[21], &scalars(value, &[(2, keyword)]), &mut out),
            "type" => nest(&[22], &scalars(value, &[(1, keyword)]), &mut out),
            "items" => nest(&[23, 1], &schema(inner), &mut out),
            "properties" => {
                let mut properties = Vec::new();
                entries(inner)
                    .for_each(|(name, property)| definition(name, property, &mut properties));
                nest(&[25], &properties, &mut out);
            }
            _ => {}
        }
    }
    extensions(31, value, &mut out);
    out
}

pub(super) fn path(name: &str, item: &Value, out: &mut Vec<u8>) {
    let mut message = Vec::new();
    for (number, method) in [
        (2, "get"),
        (3, "put"),
        (4, "post"),
        (5, "delete"),
        (8, "patch"),
    ] {
        if let Some(found) = item.get(method) {
            nest(&[number], &operation(found), &mut message);
        }
    }
    parameters(9, item, &mut message);
    named(2, name, &[2], &message, out);
}

fn operation(operation: &Value) -> Vec<u8> {
    let mut out = scalars(
        operation,
        &[(5, "operationId"), (6, "produces"), (7, "consumes")],
    );
    parameters(8, operation, &mut out);
    let mut responses = Vec::new();
    for (code, response) in entries(&operation["responses"]) {
        let mut message = scalars(response, &[(1, "description")]);
        if let Some(body) = response.get("schema") {
            nest(&[2, 1], &schema(body), &mut message);
        }
        named(1, code, &[2, 1], &message, &mut responses);
    }
    nest(&[9], &responses, &mut out);
    extensions(13, operation, &mut out);
    out
}

fn parameters(number: u64, parent: &Value, out: &mut Vec<u8>) {
    for parameter in list(&parent["parameters"]) {
        if parameter["in"] == "body" {
            let mut body = scalars(parameter, &[(2, "name"), (3, "in"), (4, "required")]);
            nest(&[5], &schema(&parameter["schema"]), &mut body);
            nest(&[number, 1, 1], &body, out);
        } else {
            let (variant, kind) = if parameter["in"] == "query" {
                (3, 6)
            } else {
                (4, 5)
            };
            let fields = [(1, "required"), (2, "in"), (4, "name"), (kind, "type")];
            nest(&[number, 1, 2, variant], &scalars(parameter, &fields), out);
        }
    }
}
