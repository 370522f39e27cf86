//! Leases.

use coracle_api::Status;
use coracle_api::json::text;
use serde_json::{Value, json};

use crate::authorize::node::check_created_lease;
use crate::descriptions;
use crate::rules::Check::{Minimum, Nonnegative};
use crate::rules::{Cell, Rules, default, field};
use crate::strategy::{Strategy, StrategyContext};
use crate::table::{AGE, NAME, column};
use crate::validation::meta::Finalizers;

#[derive(Debug)]
struct LeaseStrategy;

impl Strategy for LeaseStrategy {
    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        check_created_lease(&context.request.user, text(&object["metadata"], "name"))
    }
}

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
        ..Rules::with(LeaseStrategy)
    }
}

#[cfg(test)]
mod tests {
    use coracle_api::UserInfo;

    use super::*;
    use crate::testing::{TestCluster, cells, texts};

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

    #[test]
    fn a_node_creates_only_its_own_lease() {
        let create = |user: UserInfo, name: &str| {
            let mut lease = json!({"metadata": {"name": name, "namespace": "kube-node-lease"}});
            TestCluster::new()
                .with_user(user)
                .create(&rules(), &mut lease)
        };
        create(UserInfo::node("n1"), "n1").unwrap();
        create(UserInfo::admin("admin"), "n2").unwrap();
        let refusal = create(UserInfo::node("n1"), "n2").unwrap_err();
        assert_eq!(refusal.code, 403);
    }
}
