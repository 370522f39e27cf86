//! Pods.

mod admission;
mod limit_ranges;
mod match_labels;
mod resize;
mod table;
mod update;
pub(crate) mod warnings;

use coracle_api::json::{entries, items, object_mut, restore, set, text};
use coracle_api::typed::Volume;
use coracle_api::{Attributes, Status, storage};
use coracle_base::Now;
use serde_json::{Value, json};

use crate::authorize::node::check_pod_status;
use crate::rules::{Generation, Row, Rules, selectable};
use crate::strategy::{Strategy, StrategyContext};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::pod_spec::{self, Owner};
use crate::validation::system::each_container;
use crate::{pod_defaults, qos};

pub use admission::{add_topology, lacks_default_account};
pub use update::status_check_reads_spec;

#[derive(Debug)]
struct PodStrategy;

const SELECTABLE: &[&str] = &[
    "spec.hostNetwork",
    "spec.nodeName",
    "spec.restartPolicy",
    "spec.schedulerName",
    "spec.serviceAccountName",
    "status.nominatedNodeName",
    "status.phase",
    "status.podIP",
    "status.podIPs",
];

/// Returns whether the spec changed. Binding the pod to a node does not count.
fn spec_changed(new: &Value, old: &Value) -> bool {
    let requested = |pod| entries(pod, "spec").filter(|(name, _)| *name != "nodeName");
    requested(new).count() != requested(old).count()
        || requested(new).any(|(name, value)| old["spec"].get(name) != Some(value))
}

pub(super) fn rules() -> Rules {
    Rules {
        generation: Generation::Computed(spec_changed),
        returns_deleted: true,
        pod_template: Some(""),
        selectable: SELECTABLE.iter().copied().map(selectable).collect(),
        row_fields: table::FIELDS,
        columns: table::COLUMNS.to_vec(),
        warnings: warn,
        ..Rules::with(PodStrategy)
    }
}

impl Strategy for PodStrategy {
    fn default(&self, object: &mut Value) {
        if let Some(spec) = object_mut(object, "spec") {
            pod_defaults::default_pod_spec(spec);
        }
        object_mut(object, "status");
    }

    fn admit(&self, context: &mut StrategyContext<'_>, object: &mut Value) -> Result<(), Status> {
        admission::admit(context, object)
    }

    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        match_labels::resolve(object);
        pod_defaults::default_admitted(&mut object["spec"]);
        set(
            object,
            "status",
            json!({"phase": "Pending", "qosClass": qos::class_of(&object["spec"])}),
        );
        if !items(&object["spec"], "schedulingGates").is_empty() {
            let gated = json!([{"type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
                "message": "Scheduling is blocked due to non-empty scheduling gates",
                "lastProbeTime": null, "lastTransitionTime": context.now.wall.rfc3339()}]);
            set(&mut object["status"], "conditions", gated);
        }
        Ok(())
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        match context.subresource {
            "status" => {
                check_pod_status(&context.request.user, object, old)?;
                restore(object, old, "spec");
                for field in ["ownerReferences", "deletionTimestamp"] {
                    restore(&mut object["metadata"], &old["metadata"], field);
                }
                // A node that rejects a pod writes a fresh status without the QoS class.
                if text(&object["status"], "qosClass").is_empty() {
                    restore(&mut object["status"], &old["status"], "qosClass");
                }
            }
            "binding" => {}
            "ephemeralcontainers" => {
                let added = object["spec"]["ephemeralContainers"].take();
                update::restore_all(object, old);
                set(&mut object["spec"], "ephemeralContainers", added);
            }
            "resize" => resize::keep_resources_only(object, old),
            _ => {
                restore(object, old, "status");
                admission::add_default_tolerations(context, object);
                // Admission set these fields, so a client that replaces the pod may omit them.
                for field in ["priority", "preemptionPolicy"] {
                    if object["spec"][field].is_null() {
                        restore(&mut object["spec"], &old["spec"], field);
                    }
                }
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
        let path = FieldPath::new("spec");
        let owner = Owner::Pod(text(&object["metadata"], "name"));
        let annotations = &object["metadata"]["annotations"];
        let at = || FieldPath::new("metadata").child("annotations");
        if let Some(old) = old {
            // These annotations grant or deny access, so they are immutable. Otherwise, permission
            // to label a pod or write its status would be enough to give it a Secret or more hosts.
            for name in coracle_api::annotations::immutable() {
                if annotations[name] != old["metadata"]["annotations"][name] {
                    causes.forbidden(
                        &at().key(name),
                        "may not be added, changed or removed after the pod's creation",
                    );
                }
            }
        } else {
            pod_spec::check_own_annotations(annotations, &at(), causes);
        }
        match (old, subresource) {
            (Some(old), "status") => update::check_status(object, old, causes),
            (Some(_), "binding") => {}
            (Some(old), _) => {
                pod_spec::check(&object["spec"], owner, &path, causes);
                match subresource {
                    "" => update::check_spec(&object["spec"], &old["spec"], &path, causes),
                    "ephemeralcontainers" => {
                        update::check_ephemeral(&object["spec"], &old["spec"], &path, causes);
                    }
                    "resize" => resize::check(&object["spec"], &old["spec"], &path, causes),
                    _ => {}
                }
            }
            (None, _) => {
                let spec = &object["spec"];
                pod_spec::check(spec, owner, &path, causes);
                check_images(spec, &path, causes);
                if !items(spec, "ephemeralContainers").is_empty() {
                    causes.forbidden(
                        &path.child("ephemeralContainers"),
                        "cannot be set on create",
                    );
                }
                if !text(spec, "nodeName").is_empty() && !items(spec, "schedulingGates").is_empty()
                {
                    let detail = "cannot be set until all schedulingGates have been cleared";
                    causes.forbidden(&path.child("nodeName"), detail);
                }
            }
        }
    }

    fn attributes(&self, object: &Value) -> Attributes {
        let mut attributes = Attributes::from([
            (
                "spec.hostNetwork".into(),
                (object["spec"]["hostNetwork"] == true).to_string(),
            ),
            ("status.podIP".into(), pod_ip(object).into()),
            ("status.podIPs".into(), pod_ip(object).into()),
        ]);
        let name = text(&object["metadata"], "name");
        let volumes = items(&object["spec"], "volumes");
        let claims: Vec<String> = volumes
            .iter()
            .filter_map(|volume| storage::claim_name(name, Volume(volume)))
            .collect();
        if !claims.is_empty() {
            attributes.insert(storage::attribute::CLAIMS.into(), claims.join(","));
        }
        attributes
    }

    fn row(&self, object: &Value, now: Now) -> Row {
        table::row(object, now)
    }
}

fn warn(object: &Value, old: Option<&Value>, _subresource: &str) -> Vec<String> {
    // Warn only on creation: updates mostly come from programs, and nobody would read the warnings.
    if old.is_none() {
        warnings::of_pod(object)
    } else {
        Vec::new()
    }
}

/// Checks the images of a pod's containers and volumes. Templates skip this check, because their
/// images may be filled in later.
fn check_images(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    for (volume, at) in path.items(spec, "volumes") {
        if volume["image"].is_object() && text(&volume["image"], "reference").is_empty() {
            causes.required(&at.children(&["image", "reference"]), "");
        }
    }
    each_container(spec, path, |container, path| {
        let image = text(container, "image");
        if image.trim() != image {
            causes.invalid(
                &path.child("image"),
                image,
                "must not have leading or trailing whitespace",
            );
        }
    });
}

/// Returns a pod's first IP address, or an empty string if it has none yet.
fn pod_ip(object: &Value) -> &str {
    let status = &object["status"];
    items(status, "podIPs")
        .first()
        .map_or_else(|| text(status, "podIP"), |address| text(address, "ip"))
}

#[cfg(test)]
mod tests;
