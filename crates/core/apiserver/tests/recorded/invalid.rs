//! Rare mistakes in objects, with the causes that a real server reports.

use std::collections::BTreeSet;

use coracle_api::Method;
use coracle_api::codec::yaml;
use coracle_api::json::{items, text};
use coracle_api::patch::merge_patch;
use serde_json::Value;

use crate::harness::Server;

#[test]
fn an_invalid_object_is_refused_for_the_fields_that_kubernetes_names() {
    let mut server = Server::new();
    let kinds = yaml::parse(include_bytes!("../data/invalid.yaml")).unwrap();
    let line = |cause: &Value| {
        format!(
            "{} {}",
            text(cause, "field"),
            text(cause, "reason").replace("FieldValue", "")
        )
    };
    for kind in kinds.as_array().unwrap() {
        for (pointer, cases) in kind["patches"].as_object().unwrap() {
            for (patch, causes) in cases
                .as_array()
                .unwrap()
                .iter()
                .map(|case| case.as_array().unwrap().split_first().unwrap())
            {
                let mut object = kind["valid"].clone();
                let part = object.pointer_mut(pointer).unwrap();
                *part = merge_patch(part, patch).unwrap();
                let status = server
                    .send(Method::Post, text(kind, "path"), object)
                    .value();
                let found: BTreeSet<_> = items(&status["details"], "causes")
                    .iter()
                    .map(line)
                    .collect();
                assert!(found.iter().eq(causes), "{patch}: {status}");
            }
        }
        server.ok(Method::Post, text(kind, "path"), kind["valid"].clone());
    }
}
