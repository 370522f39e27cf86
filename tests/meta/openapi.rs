//! Generates the OpenAPI document of Coracle's own API from the route table.
//!
//! `UPDATE_EXPECT=1 cargo test --workspace --test meta openapi` rewrites the document.

mod schemas;

use coracle_routes::table::ROUTES;
use coracle_routes::{Content, PREFIX, Permission, Route};
use serde_json::{Map, Value, json};

use crate::tidy::{files, is_test, read, root};
use schemas::{Schemas, markdown};

/// The last sentence in the doc comment of a required query parameter. The types cannot express
/// this, because each handler has its own message for a missing parameter.
const REQUIRED: &str = " It is required.";

#[test]
fn the_openapi_document_is_up_to_date() {
    let path = root().join("docs/reference/openapi.json");
    expect_test::expect_file![path].assert_eq(&format!("{:#}\n", document()));
}

#[test]
fn only_the_route_table_spells_out_paths() {
    let exceptions = [
        "crates/core/routes/src/route.rs",
        // A controller's request inside the process. No HTTP route has this path.
        "crates/core/api/src/annotations/scale_to_zero.rs",
    ];
    for path in files("rs") {
        if !path.starts_with("crates/") || is_test(&path) || exceptions.contains(&path.as_str()) {
            continue;
        }
        let text = read(&path);
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        assert!(
            !code.contains(&format!("\"{PREFIX}")),
            "{path} should use a row of coracle_routes::table"
        );
    }
}

fn document() -> Value {
    let mut schemas = Schemas::new();
    let mut paths = json!({});
    for route in ROUTES {
        let operation = operation(route, &mut schemas);
        let place = &mut paths[route.full_path()][route.method.as_str().to_lowercase()];
        *place = match place.take() {
            Value::Null => operation,
            with_query => merge(with_query, operation),
        };
    }
    let status = schemas.reference(std::any::type_name::<coracle_api::Status>());
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Coracle",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The routes that a member serves beside the Kubernetes API. \
                Clients authenticate as they do for Kubernetes.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "https://127.0.0.1:6443"}],
        "security": [{"token": []}, {"certificate": []}],
        "paths": paths,
        "components": {
            "schemas": schemas.into_definitions(),
            "responses": {"Failure": {
                "description": "The request failed, and a Kubernetes Status says why.",
                "content": {"application/json": {"schema": status}},
            }},
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer"},
                "certificate": {"type": "mutualTLS"},
            },
        },
    })
}

fn operation(route: &Route, schemas: &mut Schemas) -> Value {
    let text = markdown(route.description);
    let (summary, details) = text.split_once("\n\n").unwrap_or((&text, ""));
    let permission = permission(route.rules.permission);
    let mut operation = json!({
        "operationId": format!("{:?}", route.id),
        "summary": summary,
        "description": format!("{details}\n\n{permission}").trim_start(),
        "responses": {
            "200": {"description": "The request succeeded."},
            "default": {"$ref": "#/components/responses/Failure"},
        },
    });
    let parameters = parameters(route, schemas);
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    if let Some(request) = (route.request)() {
        let mut body =
            json!({"required": !request.is_optional, "content": content(request, schemas)});
        if let Some(limit) = route.rules.body_bytes_max {
            body["description"] = format!("At most {limit} bytes.").into();
        }
        operation["requestBody"] = body;
    }
    if let Some(response) = (route.response)() {
        operation["responses"]["200"]["content"] = content(response, schemas);
    }
    if let Permission::Public | Permission::DashboardLink = route.rules.permission {
        operation["security"] = json!([]);
    }
    operation
}

fn permission(permission: Permission) -> String {
    match permission {
        Permission::Public => "This route needs no credentials.".into(),
        Permission::DashboardLink => "The code of the link is the only credential.".into(),
        Permission::DashboardUser => {
            "Every authenticated user may use this route, but not with impersonation.".into()
        }
        Permission::PerObject => "Every authenticated user may use this route. \
            The server authorizes the access to each object."
            .into(),
        Permission::Path => {
            "The user needs a role that allows this method on the non-resource URL.".into()
        }
        Permission::Masters { because } => {
            format!("Only the group `system:masters` may use this route, because {because}.")
        }
        Permission::KeyValues { verb } => format!(
            "The user needs the verb `{verb}` on the resource `keyvalues` of the group `coracle.dev`."
        ),
        Permission::Databases { verb } => format!(
            "The user needs the verb `{verb}` on the resource `databases` of the group `coracle.dev`."
        ),
        Permission::Images { verb } => format!(
            "The user needs the verb `{verb}` on the resource `images` of the group `coracle.dev`."
        ),
        Permission::Call => "The user needs a role that allows calls to the target.".into(),
        Permission::Exec => "The user needs the verb `create` on the pod's `exec`.".into(),
    }
}

fn parameters(route: &Route, schemas: &mut Schemas) -> Vec<Value> {
    let type_name = (route.parameters)();
    if type_name == "()" {
        return Vec::new();
    }
    let parameter = |field: schemas::Property| {
        let is_in_path = route.path.contains(&format!("{{{}}}", field.name));
        let stripped = field.description.strip_suffix(REQUIRED);
        json!({
            "name": field.name,
            "in": if is_in_path { "path" } else { "query" },
            "required": is_in_path || stripped.is_some(),
            "description": stripped.unwrap_or(&field.description),
            "schema": field.schema,
        })
    };
    let fields = schemas.properties_of(type_name);
    fields.into_iter().map(parameter).collect()
}

fn content(content: Content, schemas: &mut Schemas) -> Value {
    let mut media = Map::new();
    if let Some(type_name) = content.type_name {
        media.insert("schema".into(), schemas.reference(type_name));
    }
    json!({ content.media_type: media })
}

/// Joins the row for requests with a query and the row for those without one, because OpenAPI
/// allows only one operation for a method and a path.
fn merge(mut with_query: Value, mut plain: Value) -> Value {
    let summaries = [&plain, &with_query].map(|it| it["summary"].as_str().unwrap());
    plain["summary"] = summaries.join(" ").into();
    plain["parameters"] = with_query["parameters"].take();
    for parameter in plain["parameters"].as_array_mut().unwrap() {
        parameter["required"] = (parameter["in"] == "path").into();
    }
    let pointer = "/responses/200/content/application~1json/schema";
    let other = with_query.pointer(pointer).unwrap();
    let schema = plain.pointer_mut(pointer).unwrap();
    *schema = json!({"oneOf": [schema, other]});
    plain
}
