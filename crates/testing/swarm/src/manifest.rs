//! Parses test manifests: either YAML, or one line per object with `kind/name` followed by
//! `field=value` pairs. A template fills in the kind's required fields.

use coracle_api::codec::yaml;
use coracle_api::{GroupVersion, Method, ObjectKey, Request, Resource, UserInfo};
use coracle_store::View;
use serde_json::{Value, json};

/// Looks up a resource by its plural, singular, short name or kind.
#[track_caller]
pub(crate) fn resource(view: &View, name: &str) -> Resource {
    view.registry()
        .by_name(name)
        .cloned()
        .unwrap_or_else(|| panic!("there is no resource {name:?}"))
}

/// Splits a manifest into its YAML documents, or into its lines as strings.
#[track_caller]
pub(crate) fn objects(text: &str) -> Vec<Value> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let is_short = |line: &str| {
        line.split_once('/')
            .is_some_and(|(kind, _)| kind.chars().all(|c| c.is_alphanumeric() || c == '.'))
    };
    if text.contains("apiVersion") && !lines.clone().all(is_short) {
        return yaml::parse_documents(text.as_bytes()).expect("the manifest is YAML");
    }
    lines.map(Value::from).collect()
}

/// The request that applies one of [`objects`].
pub(crate) fn request(view: &View, object: Value) -> Request {
    match object {
        Value::String(line) => of_line(view, &line),
        object => server_side(view, object),
    }
}

fn server_side(view: &View, object: Value) -> Request {
    let kind = object["kind"].as_str().expect("an object has a kind");
    let of = object["apiVersion"]
        .as_str()
        .and_then(GroupVersion::parse)
        .expect("an object has an apiVersion");
    let resource = view
        .registry()
        .by_gvk(&of.group, &of.version, kind)
        .cloned();
    let resource = resource.unwrap_or_else(|| panic!("there is no kind {kind:?} in {of}"));
    let name = object["metadata"]["name"]
        .as_str()
        .expect("an object has a name");
    let namespace = object["metadata"]["namespace"]
        .as_str()
        .unwrap_or("default");
    let key = ObjectKey::new(resource.group_resource.clone(), namespace, name);
    Request::new(
        Method::Patch,
        resource.path(&key.namespace, &key.name),
        UserInfo::default(),
    )
    .query("fieldManager", "test")
    .query("force", "true")
    .query("fieldValidation", "Strict")
    .content_type("application/apply-patch+yaml")
    .json(object)
}

fn of_line(view: &View, line: &str) -> Request {
    let mut words = line.split_whitespace();
    let (kind, name) = words
        .next()
        .and_then(|word| word.split_once('/'))
        .expect("a line starts with KIND/NAME");
    let resource = resource(view, kind);
    let fields: Vec<(&str, &str)> = words
        .map(|word| word.split_once('=').expect("a field is NAME=VALUE"))
        .collect();
    let namespace = fields
        .iter()
        .find(|(field, _)| *field == "namespace")
        .map_or("default", |(_, value)| value);
    let key = ObjectKey::new(
        resource.group_resource.clone(),
        if resource.namespaced { namespace } else { "" },
        name,
    );
    let there = view.object(&key).is_some();
    let mut object = if there {
        json!({})
    } else {
        template(&resource, &key)
    };
    for (field, value) in fields
        .into_iter()
        .filter(|(field, _)| *field != "namespace")
    {
        set(&mut object, &resource, field, value);
    }
    if there {
        let media = if resource.type_id.is_custom() {
            "application/merge-patch+json"
        } else {
            "application/strategic-merge-patch+json"
        };
        return Request::new(
            Method::Patch,
            resource.path(&key.namespace, &key.name),
            UserInfo::default(),
        )
        .content_type(media)
        .json(object);
    }
    Request::new(
        Method::Post,
        resource.path(&key.namespace, ""),
        UserInfo::default(),
    )
    .query("fieldValidation", "Strict")
    .json(object)
}

/// Returns a minimal object with the kind's required fields.
fn template(resource: &Resource, key: &ObjectKey) -> Value {
    let name = &*key.name;
    let mut object = json!({
        "kind": resource.gvk.kind, "apiVersion": resource.gvk.api_version(), "metadata": {"name": name},
    });
    if resource.namespaced {
        object["metadata"]["namespace"] = (*key.namespace).into();
    }
    let pod = json!({"containers": [{"name": "c", "image": "v1"}]});
    match &*resource.gvk.kind {
        "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet" => {
            object["metadata"]["labels"] = json!({"app": name});
            object["spec"] = json!({
                "selector": {"matchLabels": {"app": name}},
                "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
            });
        }
        "ReplicationController" => {
            object["spec"] =
                json!({"template": {"metadata": {"labels": {"app": name}}, "spec": pod}});
        }
        "Pod" => {
            object["metadata"]["labels"] = json!({"app": name});
            object["spec"] = pod;
        }
        "Service" => {
            object["spec"] =
                json!({"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]});
        }
        _ => {}
    }
    object
}

/// Sets a field. Common pod and Deployment fields have short names, and any other is given by its
/// path from the root.
fn set(object: &mut Value, resource: &Resource, field: &str, text: &str) {
    let parsed = if field.starts_with("data.") {
        Value::from(text)
    } else {
        yaml_scalar(text)
    };
    let is_pod = resource.gvk.kind == "Pod";
    let pod = if is_pod { "spec" } else { "spec.template.spec" };
    match field {
        "maxSurge" | "maxUnavailable" => at(
            object,
            &format!("spec.strategy.rollingUpdate.{field}"),
            parsed,
        ),
        "replicas"
        | "progressDeadlineSeconds"
        | "minReadySeconds"
        | "paused"
        | "revisionHistoryLimit" => {
            at(object, &format!("spec.{field}"), parsed);
        }
        "restartPolicy" | "terminationGracePeriodSeconds" | "nodeName" => {
            at(object, &format!("{pod}.{field}"), parsed);
        }
        "image" => container(object, pod, "image", parsed),
        "limits" => {
            let limits = text
                .split(',')
                .map(|limit| limit.split_once(':').expect("a limit is NAME:QUANTITY"));
            let limits: serde_json::Map<String, Value> = limits
                .map(|(name, quantity)| (name.to_owned(), quantity.into()))
                .collect();
            container(object, pod, "resources", json!({"limits": limits}));
        }
        "cpu" => container(object, pod, "resources", json!({"requests": {"cpu": text}})),
        "probe" => container(
            object,
            pod,
            "readinessProbe",
            json!({"httpGet": {"path": "/", "port": 8080}, "periodSeconds": parsed}),
        ),
        "configMap" => container(
            object,
            pod,
            "envFrom",
            json!([{"configMapRef": {"name": text}}]),
        ),
        path => at(object, path, parsed),
    }
}

fn container(object: &mut Value, pod: &str, field: &str, value: Value) {
    let spec = pod.split('.').fold(object, |value, part| &mut value[part]);
    if spec["containers"].is_null() {
        spec["containers"] = json!([{"name": "c"}]);
    }
    spec["containers"][0][field] = value;
}

fn at(object: &mut Value, path: &str, value: Value) {
    *path.split('.').fold(object, |value, part| &mut value[part]) = value;
}

fn yaml_scalar(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| Value::from(text))
}
