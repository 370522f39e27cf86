//! Leases.

use serde_json::json;

use crate::descriptions;
use crate::rules::Check::{Minimum, Nonnegative};
use crate::rules::{Cell, Rules, default, field};
use crate::table::{AGE, NAME, column};
use crate::validation::meta::Finalizers;

pub(super) fn rules() -> Rules {
    Rules {
        finalizers: Finalizers::Any,
        unconditional_update: false,
        defaults: vec![default("spec", json!({}))],
        fields: vec![
            field(
                "spec.leaseDurationSeconds",
                [Minimum(1, "must be greater than 0")],
            ),
            field("spec.leaseTransitions", [Nonnegative]),
        ],
        columns: vec![
            NAME,
            column("Holder", "string", descriptions::HOLDER)
                .showing(Cell::Field("spec.holderIdentity")),
            AGE,
        ],
        ..Rules::plain()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{cells, texts};

    #[test]
    fn durations_and_transitions_are_checked() {
        let object = json!({"spec": {"leaseDurationSeconds": 0, "leaseTransitions": -1}});
        assert_eq!(
            texts(rules().validate(&object, None, "")),
            [
                "spec.leaseDurationSeconds: Invalid value: 0: must be greater than 0",
                "spec.leaseTransitions: Invalid value: -1: must be greater than or equal to 0",
            ]
        );
    }

    #[test]
    fn the_row_shows_the_holder() {
        let object = json!({"metadata": {"name": "l"}, "spec": {"holderIdentity": "me"}});
        assert_eq!(cells(&rules(), &object), json!(["l", "me", "<unknown>"]));
    }
}
