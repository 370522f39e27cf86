//! The schemas of a custom resource and of its list, as the OpenAPI v3 document publishes them.

use serde_json::{Map, Value, json};

use super::paths::key;
use super::{Descriptions, group_version_kind, reference};
use crate::registry::Crd;
use crate::{Fields, GroupVersion, Resource};

pub(super) const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
pub(super) const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
/// Custom resources borrow the descriptions of `apiVersion`, `kind` and `metadata` from this type.
const MODEL: &str = "io.k8s.api.core.v1.ConfigMap";

/// Whether the documents of custom resources use this line of a [`super::DescriptionTable`].
pub fn describes_custom(line: &str) -> bool {
    [
        MODEL,
        "io.k8s.apimachinery.",
        "io.k8s.api.autoscaling.v1.Scale",
    ]
    .iter()
    .any(|prefix| line.starts_with(prefix))
}

/// Returns the schema name of a custom kind, such as `com.example.v1.Widget`.
pub(super) fn type_name(GroupVersion { group, version }: &GroupVersion, kind: &str) -> String {
    group
        .rsplit('.')
        .chain([&**version, kind])
        .collect::<Vec<_>>()
        .join(".")
}

pub(super) fn add(
    crd: &Crd,
    resource: &Resource,
    descriptions: Descriptions<'_>,
    schemas: &mut Map<String, Value>,
) {
    let [group, version, kind] = key(&resource.gvk);
    let mut stored = crd.object.fields(Fields::Only(&[("spec", Fields::All)]));
    let mut versions = stored["spec"]["versions"]
        .as_array_mut()
        .into_iter()
        .flatten();
    let Some(declared) = versions.find(|declared| declared["name"] == version) else {
        return;
    };
    let mut schema = declared["schema"]["openAPIV3Schema"].take();
    expand_extensions(&mut schema, descriptions);
    add_implicit(&mut schema, OBJECT_META, descriptions);
    if let Some(fields) = declared["selectableFields"].as_array() {
        let paths = fields
            .iter()
            .filter_map(|field| field["jsonPath"].as_str()?.strip_prefix('.'));
        schema["x-kubernetes-selectable-fields"] =
            paths.map(|path| json!({"fieldPath": path})).collect();
    }
    let name = |kind: &str| type_name(&resource.gvk.group_version, kind);
    let list_kind = crd.accepted_name("listKind");
    let plural = &resource.group_resource.resource;
    let mut list = json!({
        "description": format!("{list_kind} is a list of {kind}"),
        "type": "object",
        "required": ["items"],
        "properties": {"items": {"description": format!("List of {plural}."), "type": "array", "items": reference(&name(&kind))}},
    });
    add_implicit(&mut list, LIST_META, descriptions);
    for (kind, mut schema) in [(kind.as_str(), schema), (list_kind, list)] {
        let gvk = group_version_kind(&[group.clone(), version.clone(), kind.to_owned()]);
        schema["x-kubernetes-group-version-kind"] = json!([gvk]);
        schemas.insert(name(kind), schema);
    }
}

fn add_implicit(schema: &mut Value, metadata: &str, descriptions: Descriptions<'_>) {
    for name in ["apiVersion", "kind", "metadata"] {
        let mut property = if name == "metadata" {
            json!({"allOf": [reference(metadata)]})
        } else {
            json!({"type": "string"})
        };
        if let Some(text) = descriptions(MODEL, Some(name)) {
            property["description"] = text.into();
        }
        schema["properties"][name] = property;
    }
}

/// Expands Kubernetes' extensions into plain OpenAPI, for clients that do not understand them.
fn expand_extensions(schema: &mut Value, descriptions: Descriptions<'_>) {
    for child in children(schema) {
        expand_extensions(child, descriptions);
    }
    if schema["x-kubernetes-int-or-string"] == true && schema.get("anyOf").is_none() {
        schema["anyOf"] = json!([{"type": "integer"}, {"type": "string"}]);
    }
    if schema["x-kubernetes-embedded-resource"] == true {
        add_implicit(schema, OBJECT_META, descriptions);
        let others = schema["required"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|name| *name != "kind" && *name != "apiVersion");
        schema["required"] = others
            .cloned()
            .chain(["kind".into(), "apiVersion".into()])
            .collect();
    }
}

/// Returns the schemas of a schema's properties, items and additional properties.
pub(super) fn children(schema: &mut Value) -> Vec<&mut Value> {
    let mut children = Vec::new();
    for (keyword, value) in schema.as_object_mut().into_iter().flatten() {
        match keyword.as_str() {
            "properties" => {
                children.extend(value.as_object_mut().into_iter().flat_map(Map::values_mut));
            }
            "items" | "additionalProperties" if value.is_object() => children.push(value),
            _ => {}
        }
    }
    children
}
