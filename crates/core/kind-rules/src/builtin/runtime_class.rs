//! RuntimeClasses.

use std::collections::BTreeSet;

use coracle_api::json::{items, text};
use serde_json::Value;

use crate::rules::Check::{Code, Format, Immutable, Required};
use crate::rules::{Cell, Column, Rules, field};
use crate::table;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::go_value::shown;
use crate::validation::label::check_labels;
use crate::validation::meta::Finalizers;
use crate::validation::name::dns_label;
use crate::validation::placement::check_tolerations;
use crate::validation::resources::check_overhead;

// The columns. `Handler` has no description, because Kubernetes looks its description up in the
// wrong place and sends none.
const COLUMNS: &[Column] = &[
    table::NAME,
    table::column("Handler", "string", "").showing(Cell::Field("handler")),
    table::AGE,
];

fn check_scheduling(scheduling: &Value, path: &FieldPath, causes: &mut Causes) {
    let tolerations = items(scheduling, "tolerations");
    let path = path.child("tolerations");
    check_tolerations(tolerations, &path, causes);
    let mut seen = BTreeSet::new();
    for (index, toleration) in tolerations.iter().enumerate() {
        if !seen.insert(["key", "operator", "value", "effect"].map(|name| text(toleration, name))) {
            causes.duplicate(&path.index(index), shown("core.v1.Toleration", toleration));
        }
    }
}

pub(super) fn rules() -> Rules {
    Rules {
        finalizers: Finalizers::Any,
        unconditional_update: false,
        fields: vec![
            field("handler", [Required, Format(dns_label)]),
            field(
                "overhead",
                [Code(|overhead, at, causes| {
                    check_overhead(&overhead["podFixed"], at, causes);
                })],
            ),
            field("scheduling.nodeSelector", [Code(check_labels)]),
            field("scheduling", [Code(check_scheduling)]),
            field("handler", [Immutable]),
        ],
        columns: COLUMNS.to_vec(),
        ..Rules::plain()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{cells, texts};

    #[test]
    fn the_handler_is_required_and_immutable() {
        assert_eq!(
            texts(rules().validate(&json!({}), None, "")),
            ["handler: Required value"]
        );
        let new = json!({"handler": "b"});
        let old = json!({"handler": "a"});
        let wrong = texts(rules().validate(&new, Some(&old), ""));
        assert_eq!(wrong, ["handler: Invalid value: \"b\": field is immutable"]);
    }

    #[test]
    fn tolerations_must_be_unique() {
        let twice = json!({"handler": "a", "scheduling": {"tolerations": [{"operator": "Exists"}, {"operator": "Exists"}]}});
        assert_eq!(
            texts(rules().validate(&twice, None, "")),
            [
                "scheduling.tolerations[1]: Duplicate value: {\"Key\":\"\",\"Operator\":\"Exists\",\"Value\":\"\",\"Effect\":\"\",\
              \"TolerationSeconds\":null}"
            ]
        );
    }

    #[test]
    fn the_row_shows_the_handler() {
        let object = json!({"metadata": {"name": "r"}, "handler": "wasmtime"});
        assert_eq!(
            cells(&rules(), &object),
            json!(["r", "wasmtime", "<unknown>"])
        );
    }
}
