//! Keeps a Compose service that has finished from running again.
//!
//! A service without `restart` may be a database or a script that loads data, and its file does
//! not say which. So it becomes a Deployment whose container restarts only after a failure. If that
//! container exits with 0, the set scales its Deployment to zero instead of replacing the pod.

use coracle_api::Object;
use coracle_api::annotations::compose::FINISHED_POD;
use coracle_api::resources::DEPLOYMENTS;
use coracle_api::typed::Workload;
use coracle_api::well_known::{MANAGED_BY_COMPOSE, MANAGED_BY_LABEL};
use coracle_api::workload::plain_template;
use serde_json::json;

use super::moves::pods;
use super::status::Counts;
use crate::object::{notice, patch, uncached_value_of};
use crate::workload::Owner;
use crate::{Action, Context};

/// If the set must not replace its missing pod, returns the actions that record the reason.
pub(super) fn check(context: Context<'_>, set: &Owner<'_>, counts: &Counts) -> Option<Vec<Action>> {
    let manager = set.object.metadata().labels.get(MANAGED_BY_LABEL);
    if counts.active > 0 || counts.replicas != 1 || manager? != MANAGED_BY_COMPOSE {
        return None;
    }
    // Many programs exit with 0 when their pod is deleted, and those have not finished.
    let pod = pods(context, set)
        .filter(|entry| entry.pod.status.phase == "Succeeded" && !entry.is_terminating())
        .max_by_key(|entry| {
            (
                entry.object.metadata().creation_timestamp,
                entry.object.revision(),
            )
        })?;
    let uid = pod.uid()?.as_str();
    let owner = &set.object.metadata().controller()?.uid;
    let deployment: &Object = context.view.by_uid(owner)?;
    if deployment.key().resource != DEPLOYMENTS {
        return None;
    }

    let value = uncached_value_of(deployment);
    let is_stopped = Workload(&value).spec().replicas() == Some(0);
    let is_outdated = plain_template(&value) != plain_template(set.value);
    if is_stopped || is_outdated {
        // The Deployment is about to scale this set down.
        return Some(Vec::new());
    }
    if Workload(&value).metadata().annotations().get(FINISHED_POD) == Some(uid) {
        // Someone has started the service again since this pod finished.
        return None;
    }
    let stop = json!({"metadata": {"annotations": {FINISHED_POD: uid}}, "spec": {"replicas": 0}});
    let message = format!(
        "Scaled to zero, because pod {} has exited with 0 and its service has no `restart`",
        pod.object.key().name
    );
    let event = notice(deployment, "Finished", message);
    Some(patch(deployment, None, stop).then(event).into())
}
