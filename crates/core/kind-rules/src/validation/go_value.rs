//! Formats values the way Kubernetes does in error messages: as Go structs encoded in JSON.
//!
//! Types from the meta package use their published field names and honor `omitempty`. All others
//! are printed as Kubernetes' internal types, with Go field names and with every field present.

use std::fmt::Write as _;

use coracle_api::schema::{Field, Schema, Shape, Type, TypeId};
use coracle_base::OrderBy as _;
use serde_json::Value;

use super::field::Shown;

/// The types whose fields are not declared in the order of their protobuf numbers.
const ORDERS: [(&str, &[&str]); 2] = [
    (
        "io.k8s.api.core.v1.SecurityContext",
        &[
            "capabilities",
            "privileged",
            "seLinuxOptions",
            "windowsOptions",
            "runAsUser",
            "runAsGroup",
            "runAsNonRoot",
            "readOnlyRootFilesystem",
            "allowPrivilegeEscalation",
            "procMount",
            "seccompProfile",
            "appArmorProfile",
        ],
    ),
    (
        "io.k8s.api.core.v1.ServicePort",
        &[
            "name",
            "protocol",
            "appProtocol",
            "port",
            "targetPort",
            "nodePort",
        ],
    ),
];

/// Formats a value of a type such as `core.v1.Taint` or `meta.v1.LabelSelector` for an error
/// message.
pub fn shown(type_name: &str, value: &Value) -> Shown {
    if value.is_null() {
        return Shown::from(Value::Null);
    }
    let schema = Schema::builtin();
    let full = coracle_api::schema::full_name(type_name);
    let mut out = String::new();
    match schema.find(&full) {
        Some(id) => write_struct(&schema, id, value, &mut out),
        None => out = value.to_string(),
    }
    // Go's JSON encoder escapes these characters to make its output safe to embed in HTML.
    Shown::text(
        out.replace('&', "\\u0026")
            .replace('<', "\\u003c")
            .replace('>', "\\u003e"),
    )
}

fn write_struct(schema: &Schema, id: TypeId, value: &Value, out: &mut String) {
    let of = schema.get(id);
    let published = of.name.contains(".pkg.apis.meta.");
    out.push('{');
    let start = out.len();
    for field in ordered(of) {
        let member = value.get(&field.name).unwrap_or(&Value::Null);
        // Go's types embed their metadata, so its fields are inlined.
        if let (Shape::Object(id), "metadata") = (&field.shape, field.name.as_str()) {
            let mut embedded = String::new();
            write_struct(schema, *id, member, &mut embedded);
            out.push_str(&embedded[1..embedded.len() - 1]);
            continue;
        }
        if published && member.is_null() && field.omit_empty {
            continue;
        }
        if out.len() > start {
            out.push(',');
        }
        let name = if published {
            field.name.clone()
        } else if of.name.ends_with(".DeviceAttribute") {
            attribute_name(&field.name)
        } else {
            go_name(&field.name)
        };
        write!(out, "{}:", Value::from(name)).expect("writing to memory cannot fail");
        write_value(schema, &field.shape, member, field.pointer, out);
    }
    out.push('}');
}

fn ordered(of: &Type) -> Vec<&Field> {
    let mut fields: Vec<&Field> = of.fields.values().collect();
    match ORDERS.iter().find(|(name, _)| *name == of.name) {
        Some((_, order)) => {
            fields.order_by_key(|field| order.iter().position(|name| *name == field.name));
        }
        // Protobuf numbers usually follow the order of declaration. Fields without a number go
        // last.
        None => fields.order_by_key(|field| (field.proto_number == 0, field.proto_number)),
    }
    fields
}

fn write_value(schema: &Schema, shape: &Shape, value: &Value, pointer: bool, out: &mut String) {
    // A Go field that is not a pointer cannot be null, so an absent one prints as its zero value.
    match (shape, value) {
        (Shape::Object(id), Value::Object(_)) => write_struct(schema, *id, value, out),
        (Shape::Object(id), Value::Null) if !pointer => write_struct(schema, *id, value, out),
        (Shape::List(item), Value::Array(items)) => {
            out.push('[');
            for (index, one) in items.iter().enumerate() {
                if index > 0 {
                    out.push(',');
                }
                write_value(schema, item, one, false, out);
            }
            out.push(']');
        }
        (Shape::String, Value::Null) if !pointer => out.push_str("\"\""),
        (Shape::Integer { .. } | Shape::IntOrString | Shape::Number, Value::Null) if !pointer => {
            out.push('0');
        }
        (Shape::Boolean, Value::Null) if !pointer => out.push_str("false"),
        _ => write!(out, "{value}").expect("writing to memory cannot fail"),
    }
}

/// The Go name of a field of a DeviceAttribute: `int` is `IntValue`, `ints` is `IntValues`.
fn attribute_name(name: &str) -> String {
    name.strip_suffix('s')
        .map_or_else(|| go_name(name) + "Value", |one| go_name(one) + "Values")
}

/// The Go name of a field: `selector` is `Selector`, `apiVersion` is `APIVersion`.
fn go_name(name: &str) -> String {
    const SHORT: [(&str, &str); 8] = [
        ("cel", "CEL"),
        ("cidrs", "CIDRs"),
        ("api", "API"),
        ("uid", "UID"),
        ("seLinux", "SELinux"),
        ("fs", "FS"),
        ("ip", "IP"),
        ("dns", "DNS"),
    ];
    for (start, go) in SHORT {
        if let Some(rest) = name
            .strip_prefix(start)
            .filter(|rest| !rest.starts_with(|c: char| c.is_ascii_lowercase()))
        {
            return format!("{go}{rest}");
        }
    }
    let mut chars = name.chars();
    chars.next().map_or_else(String::new, |first| {
        first.to_ascii_uppercase().to_string() + chars.as_str()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_is_printed_as_go_prints_its_struct() {
        let taint = json!({"effect": "NoSchedule", "key": "k<"});
        assert_eq!(
            shown("core.v1.Taint", &taint).to_string(),
            r#"{"Key":"k\u003c","Value":"","Effect":"NoSchedule","TimeAdded":null}"#
        );
        let selector = json!({"matchLabels": {"b": "c"}, "matchExpressions": [{"operator": "In", "key": "a"}]});
        assert_eq!(
            shown("meta.v1.LabelSelector", &selector).to_string(),
            r#"{"matchLabels":{"b":"c"},"matchExpressions":[{"key":"a","operator":"In"}]}"#
        );
        assert_eq!(
            shown(
                "core.v1.ObjectReference",
                &json!({"kind": "Pod", "uid": "1"})
            )
            .to_string(),
            r#"{"Kind":"Pod","Namespace":"","Name":"","UID":"1","APIVersion":"","ResourceVersion":"","FieldPath":""}"#
        );
        assert_eq!(shown("core.v1.Taint", &Value::Null).to_string(), "null");
    }
}
