//! The verdicts of many objects at once, for lists and badges. They come from the same rules as an
//! explanation, but without logs.

use coracle_api::resources::{
    CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, INGRESSES, JOBS, NODES, PODS, REPLICA_SETS,
    REPLICATION_CONTROLLERS, SERVICES, STATEFUL_SETS,
};
use coracle_api::typed::{AnyObject, Service};
use coracle_api::{GroupResource, Object};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::explanation::find;
use crate::finding::Finding;
use crate::view::to_json;
use crate::{AuthorizedView, Verdict, pod};

/// The resources that can fail although all of their pods are healthy.
pub(crate) const ABOVE_PODS: [GroupResource; 8] = [
    DEPLOYMENTS,
    STATEFUL_SETS,
    DAEMON_SETS,
    REPLICA_SETS,
    REPLICATION_CONTROLLERS,
    CRON_JOBS,
    JOBS,
    SERVICES,
];
/// The maximum number of objects of one kind that are examined. Healthy pods do not count.
pub(crate) const EXAMINED_MAX: usize = 500;

/// The objects that are not healthy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Verdicts {
    /// The nodes, pods, workloads, Services and Ingresses that the caller may list, and whose
    /// verdict is not `Healthy`. Headless Services and those without a selector are left out,
    /// unless a port of theirs is closed. An Ingress is listed only if it is `Failing`.
    pub items: Vec<ObjectVerdict>,
    /// Whether every object was examined. At most 500 objects of each kind are examined, not
    /// counting healthy pods.
    pub complete: bool,
}

/// The verdict that an [`Explanation`](crate::Explanation) of an object would have.
///
/// Only a log can show that a crash has no known cause, so such a crash counts as `Failing` here.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ObjectVerdict {
    /// The object's `metadata.uid`.
    pub uid: String,
    /// The object's health.
    pub verdict: Verdict,
    /// The cause in one sentence.
    pub cause: String,
}

/// An object that is not healthy.
pub(crate) struct Examined {
    pub(crate) object: Value,
    pub(crate) finding: Finding,
}

/// Judges the nodes, and the objects of `namespace`, or of all namespaces if it is empty.
pub fn verdicts(view: &AuthorizedView<'_>, namespace: &str) -> Verdicts {
    let mut items = Vec::new();
    let mut complete = true;
    for resource in [NODES, PODS]
        .into_iter()
        .chain(ABOVE_PODS)
        .chain([INGRESSES])
    {
        let namespace = if resource == NODES { "" } else { namespace };
        let is_pod = resource == PODS;
        let mut objects = view.list(resource, namespace).unwrap_or_default();
        objects.retain(|object| !is_pod || !pod::is_healthy(view, object));
        complete &= objects.len() <= EXAMINED_MAX;
        let unhealthy = unhealthy(view, objects.into_iter().map(AsRef::as_ref));
        items.extend(unhealthy.map(|Examined { object, finding }| ObjectVerdict {
            uid: AnyObject(&object).metadata().uid().to_owned(),
            verdict: finding.verdict,
            cause: finding.cause,
        }));
    }
    Verdicts { items, complete }
}

/// Examines up to [`EXAMINED_MAX`] objects of one kind, and returns those that are not healthy.
pub(crate) fn unhealthy<'a>(
    view: &AuthorizedView<'_>,
    objects: impl Iterator<Item = &'a Object>,
) -> impl Iterator<Item = Examined> {
    objects.take(EXAMINED_MAX).filter_map(move |object| {
        let key = object.key();
        let object = to_json(object);
        if key.resource == SERVICES
            && !routes_to_pods(Service(&object))
            && view.closed_port(key).is_none()
        {
            return None;
        }
        let finding = find(view, &object);
        let is_unhealthy = if key.resource == INGRESSES {
            // Another controller may serve the Ingress without reporting that in its status, so the
            // verdict `Unknown` is no failure here.
            finding.verdict == Verdict::Failing
        } else {
            finding.verdict != Verdict::Healthy
        };
        is_unhealthy.then_some(Examined { object, finding })
    })
}

/// Returns whether a Service is meant to route traffic to the pods that it selects. Other Services
/// often lack endpoints on purpose, such as the cluster's DNS or one that only names a Job's pods.
fn routes_to_pods(service: Service<'_>) -> bool {
    !service.only_names_pods() && service.spec().selector().entries().next().is_some()
}
