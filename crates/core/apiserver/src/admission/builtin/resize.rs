//! Admission of `pods/resize`, which rejects sizes that the pod's node could never provide.

use coracle_api::json::{items, text};
use coracle_api::resources::{NODES, PODS};
use coracle_api::typed::Container;
use coracle_api::workload::pod::{self, RESIZABLE, quantity};
use coracle_api::{Cause, ObjectKey, Quantity, Status};
use coracle_kind_rules::validation::field::same;
use serde_json::Value;

use crate::context::Context;

/// Rejects a valid resize with 403 if the pod's node could never carry it out.
///
/// Source: Kubernetes' admission plugins `PodResizeValidator` and `NodeDeclaredFeatureValidator`.
pub(super) fn admit(
    context: &mut Context<'_>,
    new: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let old = &old.unwrap_or(new)["spec"];
    let new = &new["spec"];
    // A pod that is not scheduled yet has no node that the new size would have to fit.
    if context.path.subresource != "resize" || text(new, "nodeName").is_empty() || new == old {
        return Ok(());
    }
    let name = text(new, "nodeName");
    let forbidden = |message: String| Status::forbidden(&PODS, &context.path.name, message);
    let node = context
        .view
        .typed::<Value>(&ObjectKey::new(NODES, "", name));
    let node = node.ok_or_else(|| forbidden(format!("node {name:?} not found")))?;
    let missing: Vec<_> = needed_features(new, old)
        .filter(|feature| !pod::is_declared(&node, feature))
        .collect();
    if !missing.is_empty() {
        let missing = missing.join(", ");
        return Err(forbidden(format!(
            "pod update requires features {missing} which are not available on node {name:?}"
        )));
    }
    let requests = pod::requests(new);
    let lack = |resource: &str| {
        let number = if resource == "cpu" {
            Quantity::millis
        } else {
            Quantity::units
        };
        let requested = number(*requests.get(resource)?);
        let allocatable = quantity(&node["status"]["allocatable"][resource]).map_or(0, number);
        (requested > allocatable)
            .then(|| format!("{resource}, requested: {requested}, allocatable: {allocatable}"))
    };
    let lacks: Vec<_> = RESIZABLE.into_iter().filter_map(lack).collect();
    if lacks.is_empty() {
        return Ok(());
    }
    let mut status = forbidden(format!(
        "node didn't have enough allocatable resources: {}",
        lacks.join("; ")
    ));
    status.details.get_or_insert_default().causes.push(Cause {
        reason: "NodeCapacity".into(),
        ..Cause::default()
    });
    Err(status)
}

fn needed_features(new: &Value, old: &Value) -> impl Iterator<Item = &'static str> {
    let differs = |new: &Value, old: &Value| !same(&new["resources"], &old["resources"]);
    let mut init = items(new, "initContainers")
        .iter()
        .zip(items(old, "initContainers"));
    let resizes_init = init.any(|(new, old)| !Container(new).is_sidecar() && differs(new, old));
    [
        differs(new, old).then_some(pod::FEATURE_RESIZE_POD),
        resizes_init.then_some(pod::FEATURE_RESIZE_INIT),
    ]
    .into_iter()
    .flatten()
}
