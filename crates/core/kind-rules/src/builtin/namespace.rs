//! Namespaces.

use coracle_api::json::{default, include, items, object_mut, restore, set, text};
use coracle_api::{Status, resources};
use serde_json::{Value, json};

use crate::plugins::Plugin;
use crate::rules::{Cell, Column, Rules, Selectable, selectable};
use crate::strategy::{Strategy, StrategyContext};
use crate::table;
use crate::validation::field::{Causes, FieldPath};
use crate::validation::meta::check_known_finalizer;
use crate::validation::name::{NameRule, qualified_name};

/// Namespaces that the cluster itself needs.
const PROTECTED: [&str; 3] = ["default", "kube-system", "kube-public"];
/// The finalizer that keeps a namespace until its contents have been deleted.
const KUBERNETES: &str = "kubernetes";

#[derive(Debug)]
struct NamespaceStrategy;

const COLUMNS: &[Column] = &[
    table::NAME,
    table::column("Status", "string", "The status of the namespace")
        .showing(Cell::Field("status.phase")),
    table::AGE,
];

pub(super) fn rules() -> Rules {
    Rules {
        name_rule: NameRule::Label,
        returns_deleted: true,
        selectable: vec![
            Selectable {
                name: "name".into(),
                ..selectable("metadata.name")
            },
            selectable("status.phase"),
        ],
        columns: COLUMNS.to_vec(),
        ..Rules::with(NamespaceStrategy)
    }
}

impl Strategy for NamespaceStrategy {
    fn default(&self, object: &mut Value) {
        let name = text(&object["metadata"], "name").to_owned();
        // A generated name is not known yet when defaults are first applied.
        if !name.is_empty()
            && let Some(labels) =
                object_mut(object, "metadata").and_then(|metadata| object_mut(metadata, "labels"))
        {
            set(labels, "kubernetes.io/metadata.name", name);
        }
        object_mut(object, "spec");
        if let Some(status) = object_mut(object, "status") {
            default(status, "phase", "Active");
        }
    }

    fn prepare_create(
        &self,
        _context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        // Apply the defaults again, now that a generated name is known.
        self.default(object);
        set(object, "status", json!({"phase": "Active"}));
        include(&mut object["spec"], "finalizers", KUBERNETES);
        Ok(())
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        // The spec holds only finalizers, so only `/finalize` may change it.
        match context.subresource {
            "status" => restore(object, old, "spec"),
            "finalize" => restore(object, old, "status"),
            _ => {
                restore(object, old, "status");
                restore(object, old, "spec");
            }
        }
        Ok(())
    }

    fn validate(
        &self,
        object: &Value,
        old: Option<&Value>,
        subresource: &str,
        causes: &mut Causes,
    ) {
        if subresource == "status" {
            check_phase(object, causes);
            return;
        }
        let path = FieldPath::new("spec").child("finalizers");
        for (index, finalizer) in items(&object["spec"], "finalizers").iter().enumerate() {
            // Only errors from `/finalize` include the finalizer's index.
            let path = if old.is_some() && subresource == "finalize" {
                path.index(index)
            } else {
                path.clone()
            };
            let name = finalizer.as_str().unwrap_or_default();
            causes.invalid_each(&path, name, qualified_name(name));
            check_known_finalizer(name, &path, causes);
        }
    }

    fn validate_delete(
        &self,
        context: &mut StrategyContext<'_>,
        object: &Value,
    ) -> Result<(), Status> {
        let name = text(&object["metadata"], "name");
        if PROTECTED.contains(&name) && context.components.runs(Plugin::NamespaceLifecycle) {
            return Err(Status::forbidden(
                &resources::NAMESPACES,
                name,
                "this namespace may not be deleted",
            ));
        }
        Ok(())
    }
}

fn check_phase(object: &Value, causes: &mut Causes) {
    let phase = text(&object["status"], "phase");
    // The capital letter matches Kubernetes' error.
    let path = FieldPath::new("status").child("Phase");
    if object["metadata"]["deletionTimestamp"].is_null() {
        if phase != "Active" {
            causes.invalid(
                &path,
                phase,
                "may only be 'Active' if `deletionTimestamp` is empty",
            );
        }
    } else if phase != "Terminating" {
        causes.invalid(
            &path,
            phase,
            "may only be 'Terminating' if `deletionTimestamp` is not empty",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestCluster, cells, texts};

    #[test]
    fn a_new_namespace_is_active_and_has_its_finalizer_and_label() {
        let mut object = json!({"metadata": {"name": "a"}, "status": {"phase": "Terminating"}});
        TestCluster::new().create(&rules(), &mut object).unwrap();
        let ready = json!({"metadata": {"name": "a", "labels": {"kubernetes.io/metadata.name": "a"}},
            "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"}});
        assert_eq!(object, ready);
        assert_eq!(
            cells(&rules(), &object),
            json!(["a", "Active", "<unknown>"])
        );
    }

    #[test]
    fn only_the_subresources_change_finalizers_and_phase() {
        let old = json!({"metadata": {"name": "a"}, "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"}});
        let change =
            json!({"metadata": {"name": "a"}, "spec": {}, "status": {"phase": "Terminating"}});
        let after = |subresource: &'static str| {
            let mut object = change.clone();
            TestCluster::new()
                .update(&rules(), subresource, &mut object, &old)
                .unwrap();
            object
        };
        assert_eq!(
            (&after("")["spec"], &after("")["status"]),
            (&old["spec"], &old["status"])
        );
        assert_eq!(after("finalize")["spec"], json!({}));
        assert_eq!(after("status")["status"]["phase"], "Terminating");
        let wrong = texts(rules().validate(&after("status"), Some(&old), "status"));
        assert_eq!(
            wrong,
            [
                "status.Phase: Invalid value: \"Terminating\": may only be 'Active' if `deletionTimestamp` is empty"
            ]
        );
    }

    #[test]
    fn system_namespaces_cannot_be_deleted() {
        let refused = TestCluster::new()
            .delete(&rules(), &json!({"metadata": {"name": "default"}}))
            .unwrap_err();
        assert_eq!(
            refused.message,
            "namespaces \"default\" is forbidden: this namespace may not be deleted"
        );
        assert_eq!(refused.code, 403);
        TestCluster::new()
            .delete(&rules(), &json!({"metadata": {"name": "mine"}}))
            .unwrap();
    }

    #[test]
    fn a_finalizer_needs_a_domain() {
        let object = json!({"spec": {"finalizers": ["mine"]}});
        assert_eq!(
            texts(rules().validate(&object, None, "")),
            [
                "spec.finalizers: Invalid value: \"mine\": name is neither a standard finalizer name nor is it fully qualified"
            ]
        );
    }
}
