//! OpenID Connect discovery and the public keys, which let other services verify ServiceAccount
//! tokens
//! (<https://kubernetes.io/docs/tasks/configure-pod-container/configure-service-account/#service-account-issuer-discovery>).

use coracle_api::cluster::settings::{CLUSTERS, NAME};
use coracle_api::{Method, ObjectKey, Request, Response, Status};
use coracle_store::View;
use serde_json::{Value, json};

use crate::options::ServerOptions;

const CONFIGURATION: &str = "/.well-known/openid-configuration";
const KEYS: &str = "/openid/v1/jwks";

/// Serves the discovery document or the keys. Returns `None` for any other path.
pub(crate) fn respond(
    options: &ServerOptions,
    view: &View,
    request: &Request,
) -> Option<Result<Response, Status>> {
    let keys = || replaced_keys(view).unwrap_or_else(|| options.token_keys.clone());
    let (text, content_type) = match request.path.as_str() {
        CONFIGURATION => (configuration(&options.issuer, &keys()), "application/json"),
        KEYS => (keys(), "application/jwk-set+json"),
        _ => return None,
    };
    if !matches!(request.method, Method::Get | Method::Head) {
        return Some(Err(Status::method_not_allowed()));
    }
    let mut response = Response::text(200, text);
    response.headers = vec![
        ("content-type", content_type.into()),
        ("cache-control", "public, max-age=3600".into()),
    ];
    Some(Ok(response))
}

/// Returns the keys in the cluster record. They are present only once the keys have been replaced.
fn replaced_keys(view: &View) -> Option<String> {
    let record = view
        .object(&ObjectKey::new(CLUSTERS, "", NAME))?
        .value(None);
    record["spec"]["publicKeys"]["tokenKeys"]
        .as_str()
        .map(str::to_owned)
}

/// Builds the discovery document. The keys are served under the issuer's URL, because pods can
/// reach that name from every node and each member's certificate includes it.
fn configuration(issuer: &str, keys: &str) -> String {
    let keys: Value = serde_json::from_str(keys).unwrap_or_default();
    let algorithm = keys["keys"][0]["alg"].as_str().unwrap_or("ES256");
    json!({
        "issuer": issuer,
        "jwks_uri": format!("{}{KEYS}", issuer.trim_end_matches('/')),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": [algorithm],
    })
    .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_are_where_the_issuer_is() {
        let keys = r#"{"keys": [{"alg": "EdDSA"}]}"#;
        let text = configuration(crate::auth::service_account::ISSUER, keys);
        let configuration: Value = serde_json::from_str(&text).unwrap();
        let algorithms = &configuration["id_token_signing_alg_values_supported"];
        assert_eq!(*algorithms, json!(["EdDSA"]));
        let issuer = configuration["issuer"].as_str().unwrap();
        let keys = configuration["jwks_uri"].as_str().unwrap();
        assert_eq!(keys.strip_prefix(issuer), Some("/openid/v1/jwks"));
    }
}
