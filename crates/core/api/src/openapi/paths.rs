//! Generates the `paths` section: the operations of a resource and its subresources.

use serde_json::{Map, Value, json};

use super::{Kinds, custom, group_version_kind, reference, schemas};
use crate::schema::TypeId;
use crate::{GroupVersion, Gvk, Registry, Resource, Subresource};

const DELETE_OPTIONS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
const STATUS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";

/// The media types of patches.
const PATCHES: [&str; 4] = [
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];

/// The request and response bodies of an operation.
#[derive(Clone, Copy)]
struct Bodies<'a> {
    request: Option<&'a str>,
    response: Option<&'a str>,
}

/// The common target of a path's operations.
struct Target<'a> {
    resource: &'a Resource,
    gvk: &'a Gvk,
    /// The suffix of the operation IDs, such as `AppsV1NamespacedDeploymentScale`.
    id: String,
}

/// Adds a resource's paths and records the types that they refer to.
pub(super) fn add(
    registry: &Registry,
    resource: &Resource,
    paths: &mut Map<String, Value>,
    kinds: &mut Kinds,
) {
    let schema = registry.schema();
    let (type_name, list) = types_of(registry, resource, kinds);
    let type_name = type_name.as_str();
    let list = list.as_deref();
    for name in [DELETE_OPTIONS, STATUS] {
        if let Some(id) = schema.find(name) {
            kinds.add(id, Some([String::new(), "v1".into(), short(name).into()]));
        }
    }
    let target = Target {
        resource,
        gvk: &resource.gvk,
        id: operation_id(resource, resource.namespaced),
    };
    let collection = collection_path(resource, resource.namespaced);
    let parameters = path_parameters(&collection);
    paths.insert(
        collection.clone(),
        item(
            collection_operations(resource, &target, type_name, list),
            parameters,
        ),
    );
    if resource.namespaced && resource.has_verb("list") {
        let everywhere = collection_path(resource, false);
        let target = Target {
            resource,
            gvk: &resource.gvk,
            id: format!("{}ForAllNamespaces", operation_id(resource, false)),
        };
        let get = operation(
            &target,
            "list",
            "list",
            Bodies {
                request: None,
                response: list,
            },
        );
        paths.insert(
            everywhere,
            item([("get".to_owned(), get)].into_iter().collect(), Vec::new()),
        );
    }
    let one = format!("{collection}/{{name}}");
    let operations = object_operations(&resource.verbs, &target, Some(type_name));
    if !operations.is_empty() {
        let parameters = path_parameters(&one);
        paths.insert(one.clone(), item(operations, parameters));
    }
    for subresource in &resource.subresources {
        add_subresource(registry, resource, subresource, &one, paths, kinds);
    }
}

/// Returns the type names of a resource and of its list.
fn types_of(
    registry: &Registry,
    resource: &Resource,
    kinds: &mut Kinds,
) -> (String, Option<String>) {
    let schema = registry.schema();
    if let Some(crd) = registry.crd(&resource.group_resource) {
        // `custom::add` generates the custom types. Only the metadata types that they refer to come
        // from the built-in table.
        kinds.named.extend(
            [custom::OBJECT_META, custom::LIST_META]
                .into_iter()
                .filter_map(|name| schema.find(name)),
        );
        let name = |field| custom::type_name(&resource.gvk.group_version, crd.accepted_name(field));
        return (name("kind"), Some(name("listKind")));
    }
    let name = &schema.get(resource.type_id).name;
    kinds.add(resource.type_id, Some(key(&resource.gvk)));
    let list = schema.find(&format!("{name}List")).map(|id| {
        let [group, version, kind] = key(&resource.gvk);
        kinds.add(id, Some([group, version, format!("{kind}List")]));
        schema.get(id).name.clone()
    });
    (name.clone(), list)
}

fn add_subresource(
    registry: &Registry,
    resource: &Resource,
    subresource: &Subresource,
    parent: &str,
    paths: &mut Map<String, Value>,
    kinds: &mut Kinds,
) {
    let is_own = resource.type_id.is_custom() && subresource.gvk == resource.gvk;
    let own = is_own.then(|| custom::type_name(&resource.gvk.group_version, &resource.gvk.kind));
    let id = subresource_type(registry, subresource).filter(|_| !is_own);
    if let Some(id) = id {
        kinds.add(id, Some(key(&subresource.gvk)));
    }
    let type_name = id
        .map(|id| registry.schema().get(id).name.as_str())
        .or(own.as_deref());
    let path = format!("{parent}/{}", subresource.name);
    let suffix = capitalized(&subresource.name);
    let target = Target {
        resource,
        gvk: &subresource.gvk,
        id: format!("{}{suffix}", operation_id(resource, resource.namespaced)),
    };
    let mut operations = object_operations(&subresource.verbs, &target, type_name);
    if subresource.verbs.iter().any(|verb| verb == "create") {
        let bodies = Bodies {
            request: type_name,
            response: type_name,
        };
        let action = if type_name.is_some() {
            "post"
        } else {
            "connect"
        };
        operations.insert("post".into(), operation(&target, "create", action, bodies));
    }
    let parameters = path_parameters(&path);
    paths.insert(path, item(operations, parameters));
}

/// Returns the type of a subresource's bodies. Streams and proxies have none.
fn subresource_type(registry: &Registry, subresource: &Subresource) -> Option<TypeId> {
    let GroupVersion { group, version } = &subresource.gvk.group_version;
    let package = if group.is_empty() {
        "core"
    } else {
        group.split('.').next().unwrap_or(group)
    };
    registry.schema().find(&crate::schema::full_name(&format!(
        "{package}.{version}.{}",
        subresource.gvk.kind
    )))
}

fn collection_path(resource: &Resource, in_namespace: bool) -> String {
    let prefix = super::document_path(&resource.gvk.group_version);
    let namespace = if in_namespace {
        "/namespaces/{namespace}"
    } else {
        ""
    };
    format!("/{prefix}{namespace}/{}", resource.group_resource.resource)
}

fn collection_operations(
    resource: &Resource,
    target: &Target<'_>,
    type_name: &str,
    list: Option<&str>,
) -> Map<String, Value> {
    let mut operations = Map::new();
    let mut add = |verb: &str, method: &str, action: &str, bodies| {
        if resource.has_verb(verb) {
            operations.insert(method.to_owned(), operation(target, verb, action, bodies));
        }
    };
    add(
        "list",
        "get",
        "list",
        Bodies {
            request: None,
            response: list,
        },
    );
    add(
        "create",
        "post",
        "post",
        Bodies {
            request: Some(type_name),
            response: Some(type_name),
        },
    );
    let delete = Bodies {
        request: Some(DELETE_OPTIONS),
        response: Some(STATUS),
    };
    add("deletecollection", "delete", "deletecollection", delete);
    operations
}

fn object_operations(
    verbs: &[String],
    target: &Target<'_>,
    type_name: Option<&str>,
) -> Map<String, Value> {
    let mut operations = Map::new();
    let mut add = |verb: &str, method: &str, bodies| {
        if verbs.iter().any(|v| v == verb) {
            let action = if type_name.is_some() {
                method
            } else {
                "connect"
            };
            operations.insert(method.to_owned(), operation(target, verb, action, bodies));
        }
    };
    add(
        "get",
        "get",
        Bodies {
            request: None,
            response: type_name,
        },
    );
    add(
        "update",
        "put",
        Bodies {
            request: type_name,
            response: type_name,
        },
    );
    add(
        "patch",
        "patch",
        Bodies {
            request: type_name.map(|_| schemas::PATCH),
            response: type_name,
        },
    );
    let delete = Bodies {
        request: type_name.map(|_| DELETE_OPTIONS),
        response: type_name.map(|_| STATUS),
    };
    add("delete", "delete", delete);
    operations
}

fn item(mut operations: Map<String, Value>, parameters: Vec<Value>) -> Value {
    if !parameters.is_empty() {
        operations.insert("parameters".into(), parameters.into());
    }
    Value::Object(operations)
}

fn operation(target: &Target<'_>, verb: &str, action: &str, bodies: Bodies<'_>) -> Value {
    let response = bodies
        .response
        .map_or_else(|| json!({"type": "string"}), reference);
    let mut operation = json!({
        "operationId": format!("{}{}", operation_word(verb), target.id),
        "responses": {
            "200": {"description": "OK", "content": {
                "application/json": {"schema": response},
                "application/yaml": {"schema": response},
            }},
            "401": {"description": "Unauthorized"},
        },
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": group_version_kind(&key(target.gvk)),
    });
    let parameters: Vec<Value> = query_parameters(verb)
        .iter()
        .map(|(name, of)| parameter(name, "query", of))
        .collect();
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    if let Some(body) = bodies.request {
        let types: &[&str] = match verb {
            // Custom resources do not support strategic merge patch, the last entry of `PATCHES`.
            "patch" if target.resource.type_id.is_custom() => &PATCHES[..3],
            "patch" => &PATCHES,
            _ => &["*/*"],
        };
        let content: Map<String, Value> = types
            .iter()
            .map(|of| ((*of).to_owned(), json!({"schema": reference(body)})))
            .collect();
        let is_optional = body == DELETE_OPTIONS;
        operation["requestBody"] = json!({"content": content, "required": !is_optional});
    }
    operation
}

/// The query parameters of a verb, with their types.
fn query_parameters(verb: &str) -> &'static [(&'static str, &'static str)] {
    match verb {
        "create" | "update" => &[
            ("dryRun", "string"),
            ("fieldManager", "string"),
            ("fieldValidation", "string"),
        ],
        "patch" => &[
            ("dryRun", "string"),
            ("fieldManager", "string"),
            ("fieldValidation", "string"),
            ("force", "boolean"),
        ],
        "delete" => &[
            ("dryRun", "string"),
            ("gracePeriodSeconds", "integer"),
            ("orphanDependents", "boolean"),
            ("propagationPolicy", "string"),
        ],
        "list" | "deletecollection" => &[
            ("allowWatchBookmarks", "boolean"),
            ("continue", "string"),
            ("fieldSelector", "string"),
            ("labelSelector", "string"),
            ("limit", "integer"),
            ("resourceVersion", "string"),
            ("resourceVersionMatch", "string"),
            ("sendInitialEvents", "boolean"),
            ("timeoutSeconds", "integer"),
            ("watch", "boolean"),
        ],
        _ => &[],
    }
}

fn parameter(name: &str, place: &str, of: &str) -> Value {
    let mut parameter =
        json!({"name": name, "in": place, "schema": {"type": of, "uniqueItems": true}});
    if place == "path" {
        parameter["required"] = true.into();
    }
    parameter
}

fn path_parameters(path: &str) -> Vec<Value> {
    ["name", "namespace"]
        .into_iter()
        .filter(|name| path.contains(&format!("{{{name}}}")))
        .map(|name| parameter(name, "path", "string"))
        .collect()
}

fn operation_word(verb: &str) -> &str {
    match verb {
        "get" => "read",
        "update" => "replace",
        "deletecollection" => "deleteCollection",
        other => other,
    }
}

/// Returns the suffix of a resource's operation IDs, such as `AppsV1NamespacedDeployment`.
fn operation_id(resource: &Resource, in_namespace: bool) -> String {
    let GroupVersion { group, version } = &resource.gvk.group_version;
    let group: String = match group.split('.').next() {
        _ if resource.type_id.is_custom() => group.split(['.', '-']).map(capitalized).collect(),
        None | Some("") => "Core".to_owned(),
        Some(first) => capitalized(first),
    };
    let namespaced = if in_namespace { "Namespaced" } else { "" };
    format!(
        "{group}{}{namespaced}{}",
        capitalized(version),
        resource.gvk.kind
    )
}

fn capitalized(word: &str) -> String {
    let mut chars = word.chars();
    chars
        .next()
        .map(|first| first.to_ascii_uppercase())
        .into_iter()
        .chain(chars)
        .collect()
}

pub(super) fn key(gvk: &Gvk) -> [String; 3] {
    let GroupVersion { group, version } = &gvk.group_version;
    [group.to_string(), version.to_string(), gvk.kind.to_string()]
}

fn short(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or(name)
}
