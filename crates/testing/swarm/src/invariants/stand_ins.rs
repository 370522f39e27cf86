//! No pod with data ever has two instances because of a suspicion, and neither has one whose
//! workload forbids that, or a single replica that may keep state of its own.
//!
//! A set creates a pod beyond its replicas only for one that is marked, which `replica_limits`
//! checks. This checks which pods are marked, without asking the rule that chose them.

use coracle_api::resources::PODS;
use coracle_api::typed::Pod;
use coracle_api::well_known::MOVING_ANNOTATION;
use coracle_api::workload::pod::STATELESS;
use coracle_api::{Fields, Object};
use coracle_store::{Change, View};

use super::{Broken, Checked};

/// Whether an object is a pod that is marked for a stand-in.
pub(super) fn has_stand_in(object: &Object) -> bool {
    const ANNOTATIONS: Fields = Fields::Only(&[("annotations", Fields::All)]);
    if object.key().resource != PODS {
        return false;
    }
    let pod = object.fields(Fields::Only(&[("metadata", ANNOTATIONS)]));
    let mark = pod["metadata"]["annotations"][MOVING_ANNOTATION].as_str();
    mark.is_some_and(|mark| mark.ends_with("/stand-in"))
}

pub(super) fn changed(view: &View, changes: &[Change]) -> Checked {
    for change in changes {
        if let Some(pod) = change.new.as_deref().filter(|pod| has_stand_in(pod))
            && !change.old.as_deref().is_some_and(has_stand_in)
            && let Some(harm) = harm(view, pod)
        {
            return Err(Broken {
                property: "one instance of a pod with data",
                violation: format!("{} gets a stand-in, although {harm}", pod.key()),
            });
        }
    }
    Ok(())
}

fn harm(view: &View, pod: &Object) -> Option<&'static str> {
    let value = pod.value(None);
    let mut volumes = value["spec"]["volumes"].as_array().into_iter().flatten();
    if volumes.any(|it| it["persistentVolumeClaim"].is_object() || it["hostPath"].is_object()) {
        return Some("it keeps data");
    }
    let owner = pod.metadata().controller();
    let Some(set) = owner.filter(|it| it.kind.starts_with("Replica")) else {
        return Some("it is no replica");
    };
    let set = view.by_uid(&set.uid)?;
    let deployment = view.by_uid(&set.metadata().controller()?.uid)?.value(None);
    if deployment["spec"]["strategy"]["type"] == "Recreate" {
        return Some("its workload allows no second pod");
    }
    // A Deployment that has been scaled may have had more replicas when the pod was chosen.
    let was_always_single =
        deployment["spec"]["replicas"] == 1 && deployment["metadata"]["generation"] == 1;
    let is_stateless = Pod(&value)
        .status()
        .conditions()
        .of_type(STATELESS)
        .is_true();
    (was_always_single && !is_stateless).then_some("it may keep state of its own")
}
