//! Secrets.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use coracle_api::codec::decode::json_object_error;
use coracle_api::json::{default_zero, entries, object_mut, text};
use coracle_api::well_known::{
    DOCKER_CONFIG_JSON_SECRET, DOCKERCFG_SECRET, SERVICE_ACCOUNT_NAME_ANNOTATION,
    SERVICE_ACCOUNT_TOKEN_SECRET,
};
use serde_json::Value;

use super::config_map::{DATA_MAX, check_immutable, decoded_len};
use crate::rules::Check::Immutable;
use crate::rules::{Cell, Column, Rules, field, selectable};
use crate::strategy::Strategy;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::config_key;
use crate::{descriptions, table};

#[derive(Debug)]
struct SecretStrategy;

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column("Type", "string", descriptions::SECRET_TYPE).showing(Cell::Field("type")),
    table::column("Data", "string", descriptions::SECRET_DATA).showing(Cell::Computed(
        |secret, _| entries(secret, "data").count().into(),
    )),
    table::AGE,
];

pub(super) fn rules() -> Rules {
    Rules {
        fields: vec![field("type", [Immutable])],
        selectable: vec![selectable("type")],
        columns: COLUMNS.to_vec(),
        warnings: warn,
        ..Rules::with(SecretStrategy)
    }
}

impl Strategy for SecretStrategy {
    fn default(&self, object: &mut Value) {
        default_zero(object, "type", "Opaque");
        // `stringData` is write-only. Its entries are merged into `data`, where they replace
        // existing keys.
        let Some(Value::Object(clear)) = object
            .as_object_mut()
            .and_then(|map| map.remove("stringData"))
        else {
            return;
        };
        if let Some(data) = object_mut(object, "data").filter(|_| !clear.is_empty()) {
            for (key, value) in clear {
                data[key] = BASE64_STANDARD
                    .encode(value.as_str().unwrap_or_default())
                    .into();
            }
        }
    }

    fn validate(
        &self,
        object: &Value,
        old: Option<&Value>,
        _subresource: &str,
        causes: &mut Causes,
    ) {
        if let Some(old) = old {
            check_immutable(object, old, &["data"], causes);
        }
        let path = FieldPath::new("data");
        let mut size = 0;
        for (key, value) in entries(object, "data") {
            causes.invalid_each(&path.key(key), key.as_str(), config_key(key));
            size += decoded_len(value);
        }
        if size > DATA_MAX {
            causes.too_long(&path, DATA_MAX);
        }
        check_type(object, &path, causes);
    }
}

fn warn(object: &Value, _old: Option<&Value>, _subresource: &str) -> Vec<String> {
    let is_tls = text(object, "type") == "kubernetes.io/tls";
    if is_tls {
        tls_warning(object).into_iter().collect()
    } else {
        Vec::new()
    }
}

/// Checks that a Secret of a well-known type has the keys that the type requires.
fn check_type(object: &Value, path: &FieldPath, causes: &mut Causes) {
    let has = |key: &str| object["data"].get(key).is_some();
    match text(object, "type") {
        SERVICE_ACCOUNT_TOKEN_SECRET
            if text(
                &object["metadata"]["annotations"],
                SERVICE_ACCOUNT_NAME_ANNOTATION,
            )
            .is_empty() =>
        {
            let path = FieldPath::new("metadata")
                .child("annotations")
                .key(SERVICE_ACCOUNT_NAME_ANNOTATION);
            causes.required(&path, "");
        }
        DOCKERCFG_SECRET => check_json(object, ".dockercfg", path, causes),
        DOCKER_CONFIG_JSON_SECRET => check_json(object, ".dockerconfigjson", path, causes),
        "kubernetes.io/basic-auth" if !has("username") && !has("password") => {
            causes.required(&path.key("username"), "");
            causes.required(&path.key("password"), "");
        }
        "kubernetes.io/ssh-auth" if text(&object["data"], "ssh-privatekey").is_empty() => {
            causes.required(&path.key("ssh-privatekey"), "");
        }
        "kubernetes.io/tls" => {
            for key in ["tls.crt", "tls.key"].into_iter().filter(|key| !has(key)) {
                causes.required(&path.key(key), "");
            }
        }
        _ => {}
    }
}

fn check_json(object: &Value, key: &str, path: &FieldPath, causes: &mut Causes) {
    let Some(encoded) = object["data"].get(key).and_then(Value::as_str) else {
        causes.required(&path.key(key), "");
        return;
    };
    let bytes = BASE64_STANDARD.decode(encoded).unwrap_or_default();
    if let Some(fault) = json_object_error(&bytes) {
        causes.invalid(&path.key(key), "<secret contents redacted>", fault);
    }
}

/// Warns about a malformed certificate or key in a TLS Secret, judging only by the types of its PEM
/// blocks.
fn tls_warning(object: &Value) -> Option<String> {
    let types = |key: &str| {
        let bytes = BASE64_STANDARD
            .decode(text(&object["data"], key))
            .unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let begins = text
            .split("-----BEGIN ")
            .skip(1)
            .filter(|block| block.contains("-----END "));
        begins
            .filter_map(|block| block.split_once("-----").map(|(kind, _)| kind.to_owned()))
            .collect::<Vec<_>>()
    };
    let certificate = types("tls.crt");
    let key = types("tls.key");
    let is_key = |kind: &String| kind.ends_with("PRIVATE KEY");
    let list = |types: &[String]| format!("[{}]", types.join(" "));
    if !certificate.iter().any(|kind| kind == "CERTIFICATE") {
        return Some(match certificate.as_slice() {
            [] => "tls: failed to find any PEM data in certificate input".into(),
            [one] if is_key(one) => {
                "tls: failed to find certificate PEM data in certificate input, but did find a private \
                                     key; PEM inputs may have been switched"
                    .into()
            }
            types => format!(
                "tls: failed to find \"CERTIFICATE\" PEM block in certificate input after skipping PEM blocks of the \
                 following types: {}",
                list(types)
            ),
        });
    }
    (!key.iter().any(is_key)).then(|| match key.as_slice() {
        [] => "tls: failed to find any PEM data in key input".into(),
        [one] if one == "CERTIFICATE" => {
            "tls: found a certificate rather than a key in the PEM for the private key".into()
        }
        types => format!(
            "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input after skipping PEM blocks of \
             the following types: {}",
            list(types)
        ),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cells, texts};

    #[test]
    fn string_data_is_merged_into_the_data_once() {
        let mut object = json!({"data": {"a": "MQ=="}, "stringData": {"a": "2", "b": "3"}});
        rules().default(&mut object);
        let merged = json!({"type": "Opaque", "data": {"a": "Mg==", "b": "Mw=="}});
        assert_eq!(object, merged);
        rules().default(&mut object);
        assert_eq!(object, merged);
    }

    #[test]
    fn a_typed_secret_needs_its_keys() {
        let check = |kind: &str, data: Value| {
            texts(rules().validate(&json!({"type": kind, "data": data}), None, ""))
        };
        let tls = check("kubernetes.io/tls", json!({}));
        assert_eq!(
            tls,
            [
                "data[tls.crt]: Required value",
                "data[tls.key]: Required value"
            ]
        );
        assert_eq!(check("kubernetes.io/basic-auth", json!({})).len(), 2);
        assert_eq!(
            check("kubernetes.io/ssh-auth", json!({})),
            ["data[ssh-privatekey]: Required value"]
        );
        assert_eq!(
            check("kubernetes.io/dockercfg", json!({})),
            ["data[.dockercfg]: Required value"]
        );
        let wrong = check(
            "kubernetes.io/dockerconfigjson",
            json!({".dockerconfigjson": "eA=="}),
        );
        assert!(wrong[0].starts_with(
            "data[.dockerconfigjson]: Invalid value: \"<secret contents redacted>\": "
        ));
        assert_eq!(
            check("kubernetes.io/service-account-token", json!({})),
            ["metadata.annotations[kubernetes.io/service-account.name]: Required value"]
        );
    }

    #[test]
    fn the_type_is_immutable() {
        let new = json!({"type": "b"});
        let old = json!({"type": "a"});
        let wrong = texts(rules().validate(&new, Some(&old), ""));
        assert_eq!(wrong, ["type: Invalid value: \"b\": field is immutable"]);
    }

    #[test]
    fn the_row_shows_the_type_and_counts_the_keys() {
        let object = json!({"metadata": {"name": "s"}, "type": "Opaque", "data": {"a": ""}});
        assert_eq!(
            cells(&rules(), &object),
            json!(["s", "Opaque", 1, "<unknown>"])
        );
    }
}
