//! The load of clients and users during a run.

use coracle_api::resources::REPLICA_SETS;
use coracle_api::{Method, Request, UserInfo};
use serde_json::{Value, json};

use super::Run;
use crate::{MemberId, Outcome, Propagation};

/// The Deployments that come and go.
pub(super) const DEPLOYMENTS: [&str; 2] = ["web", "api"];

impl Run<'_> {
    /// The name of a random register.
    pub(super) fn register(&mut self) -> String {
        format!("r{}", self.rng.below(self.plan.registers))
    }

    /// Reads, writes or deletes a register through a random member.
    pub(super) fn operate(&mut self) {
        let members = self.c.member_ids();
        let member = self.pick(&members);
        let register = self.register();
        self.operations += 1;
        let drawn = self.rng.below(1000);
        if drawn < self.plan.reads {
            self.c.via(member).read(&register);
        } else if drawn < self.plan.reads + self.plan.deletions {
            self.c.via(member).delete(&register);
        } else {
            self.value += 1;
            self.c.via(member).put(&register, self.value);
        }
    }

    /// Scales a Deployment up through this member.
    pub(super) fn scale_up(&mut self, via: MemberId, replicas: u64) {
        let name = self.pick(&DEPLOYMENTS);
        let submitted = self
            .c
            .apply_via(via, &format!("deployment/{name} replicas={replicas}"));
        self.tickets.extend(submitted);
    }

    /// Whether any ReplicaSet is still missing pods.
    pub(super) fn is_short_of_pods(&self) -> bool {
        let view = self.c.view();
        view.list(&REPLICA_SETS, None).any(|set| {
            let desired = set.value(None)["spec"]["replicas"]
                .as_u64()
                .unwrap_or_default();
            let pods = set
                .metadata()
                .uid
                .as_ref()
                .map_or(0, |uid| view.owned_by(uid).count());
            desired > pods as u64
        })
    }

    /// Acts as a client with edit permission that tries to store an unreadable object, or one that
    /// would exhaust memory.
    fn attack(&mut self, via: MemberId, name: &str) {
        let managed = |fields: Value| json!([{"manager": "m", "operation": "Update", "apiVersion": "apps/v1", "fieldsType": "FieldsV1", "fieldsV1": fields}]);
        let deep = |levels: usize| (0..levels).fold(json!({}), |value, _| json!({ "f:x": value }));
        let fields = "/metadata/managedFields";
        let (kind, patch) = match self.rng.below(4) {
            0 => (
                "merge-patch",
                json!({"metadata": {"managedFields": managed(deep(110))}}),
            ),
            1 => (
                "json-patch",
                json!([{"op": "add", "path": fields, "value": managed(deep(110))}]),
            ),
            // Builds deep nesting out of many shallow steps.
            2 => {
                let mut steps =
                    vec![json!({"op": "add", "path": fields, "value": managed(json!({}))})];
                for _ in 0..200 {
                    steps.push(json!({"op": "add", "path": "/x", "value": {}}));
                    steps.push(json!({"op": "move", "from": format!("{fields}/0/fieldsV1"), "path": "/x/f:x"}));
                    steps.push(
                        json!({"op": "move", "from": "/x", "path": format!("{fields}/0/fieldsV1")}),
                    );
                }
                ("json-patch", steps.into())
            }
            // Doubles the object's size with each step.
            _ => {
                let labels = "/metadata/labels";
                let begin = json!({"op": "add", "path": labels, "value": {"x": "x".repeat(1_000)}});
                let double = |step: usize| json!({"op": "copy", "from": labels, "path": format!("{labels}/x{step}")});
                (
                    "json-patch",
                    std::iter::once(begin).chain((0..100).map(double)).collect(),
                )
            }
        };
        let path = format!("/apis/apps/v1/namespaces/default/deployments/{name}");
        let request = Request::new(Method::Patch, path, UserInfo::default());
        let ticket = self.c.submit_via(
            via,
            request
                .content_type(&format!("application/{kind}+json"))
                .json(patch),
        );
        self.tickets.push(ticket);
        self.attacks.push(ticket);
    }

    /// Checks that no attack was stored.
    pub(super) fn check_attacks(&self) {
        for attack in &self.attacks {
            let outcome = self.c.history().outcome(*attack);
            assert!(
                !matches!(outcome, Outcome::Acknowledged(_)),
                "a member stored what no client may store: {outcome:?}"
            );
        }
    }

    /// Creates, changes or deletes a Deployment.
    pub(super) fn work(&mut self) {
        if self.plan.nodes == 0 {
            return;
        }
        let members = self.c.member_ids();
        let name = self.pick(&DEPLOYMENTS);
        let member = self.pick(&members);
        let object = format!("deployment/{name}");
        let image = self.pick(&["v1", "v2", "v1", "v2", "crashes", "flaps"]);
        let replicas = 1 + self.rng.below(4);
        if self.c.get(&object).is_none() {
            // Without a probe, the node decides when a pod is ready.
            let probe = if self.rng.below(2) == 0 {
                " probe=1"
            } else {
                ""
            };
            let unavailable = self.rng.below(2);
            let lines = format!(
                "{object} replicas={replicas} image={image}{probe} maxSurge=1 maxUnavailable={unavailable}"
            );
            return self.tickets.extend(self.c.apply_via(member, &lines));
        }
        if self.rng.below(4) == 0 {
            self.attack(member, name);
        }
        let submitted = match self.rng.below(5) {
            0 => {
                let how = self.pick(&[Propagation::Foreground, Propagation::Background]);
                vec![self.c.delete_via(member, &object, how)]
            }
            1 | 2 => self.c.apply_via(member, &format!("{object} image={image}")),
            _ => self
                .c
                .apply_via(member, &format!("{object} replicas={replicas}")),
        };
        self.tickets.extend(submitted);
    }
}
