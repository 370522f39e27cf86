//! Deletes terminating namespaces: first their pods, then their other objects, then the namespace.
//!
//! The controller has no knowledge of kinds: it deletes every stored object in the namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::cluster::aggregation::CONTENT_REMAINING;
use coracle_api::resources::{API_SERVICES, KEY_VALUES, NAMESPACE, NAMESPACES, NODES, PODS};
use coracle_api::typed::Namespace;
use coracle_api::{GroupResource, Object, ObjectKey};
use coracle_base::OrderBy as _;
use coracle_store::View;
use serde_json::{Value, json};

use crate::cleanup::aggregated;
use crate::cleanup::pod_garbage_collector::force;
use crate::manager::ACTIONS_MAX;
use crate::mobility::is_given_up;
use crate::node_lifecycle::taint_eviction::given_up_pods;
use crate::object::{conditions_of, delete, patch_status, read, set_condition};
use crate::workload::REST_PER_POD;
use crate::{Action, Context, Controller, Outcome, Refusals, Watch};

/// The finalizer that this controller removes.
const KUBERNETES: &str = "kubernetes";

#[derive(Debug, Default)]
pub(crate) struct NamespaceController;

impl Controller for NamespaceController {
    fn name(&self) -> &'static str {
        "namespace-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(NAMESPACES),
            Watch::every(terminating_namespace_of),
            Watch::of(API_SERVICES, all_terminating),
            Watch::of_latest(NODES, |view, node| {
                let pods = given_up_pods(view, node).into_iter();
                pods.flat_map(|pod| terminating_namespace_of(view, pod))
                    .collect()
            }),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some((object, value)) = read(context.view, key) else {
            return Outcome::default();
        };
        if !object.is_terminating() || !holds(&value) {
            return Outcome::default();
        }
        if Namespace(&value).status().phase() != "Terminating" {
            let phase = json!({"phase": "Terminating"});
            return patch_status(&object, &value, phase)
                .into_iter()
                .collect::<Vec<_>>()
                .into();
        }
        let content = Content::of(context.view, &key.name, context.refusals);
        if content.is_empty() {
            // Aggregated servers may still hold objects in the namespace, so wait for the sweep's
            // report.
            let is_swept = Namespace(&value)
                .status()
                .conditions()
                .of_type(CONTENT_REMAINING)
                .status()
                == "False"
                || aggregated::servers(context.view).next().is_none();
            return Vec::from_iter(is_swept.then(|| finalize(&object))).into();
        }
        let batch = context
            .refusals
            .pick(&content.not_terminating, ACTIONS_MAX, |object| object.key());
        let deletions = batch
            .iter()
            .map(|object| delete(object, Some("Background")));
        // The contents were only counted up to one full batch of deletions, so the conditions would
        // be incomplete. Write them once every deletion has been tried.
        if content.untried > 0 {
            return deletions.collect::<Vec<_>>().into();
        }
        let mut conditions = conditions_of(&value);
        for (r#type, status, reason, message) in content.conditions() {
            set_condition(
                &mut conditions,
                r#type,
                status,
                reason,
                &message,
                context.now.wall,
            );
        }
        let status = patch_status(&object, &value, json!({"conditions": conditions}));
        let mut actions: Vec<Action> = status.into_iter().chain(deletions).collect();
        actions.extend(remove_given_up(context, &key.name));
        // Every deletion triggers another reconcile, which reads all remaining objects. Pause in
        // proportion to their number.
        let rest = REST_PER_POD
            * content
                .counts
                .values()
                .sum::<usize>()
                .saturating_sub(ACTIONS_MAX) as u32;
        Outcome {
            actions,
            requeue_after: None,
            rest,
        }
    }
}

/// Force-deletes the pods that are [given up](is_given_up). Their lost node cannot confirm their
/// deletion, so they would block the namespace. The node stops them if it returns.
fn remove_given_up(context: Context<'_>, namespace: &str) -> Vec<Action> {
    let pods = context.view.list(&PODS, Some(namespace));
    let pods = pods
        .filter(|pod| pod.metadata().deletion_grace_period_seconds != Some(0))
        .filter(|pod| is_given_up(context.view, pod));
    let batch = context.refusals.pick(pods, ACTIONS_MAX, |pod| pod.key());
    let remove = |pod: &Arc<Object>| force(pod.key(), pod.metadata().uid.clone());
    batch.into_iter().map(remove).collect()
}

fn terminating_namespace_of(view: &View, object: &Object) -> Vec<ObjectKey> {
    let namespace = &object.key().namespace;
    if namespace.is_empty() {
        return Vec::new();
    }
    let key = ObjectKey::new(NAMESPACES, "", namespace);
    let terminates = view
        .object(&key)
        .is_some_and(|namespace| namespace.is_terminating());
    if terminates { vec![key] } else { Vec::new() }
}

fn all_terminating(view: &View, _: &Object) -> Vec<ObjectKey> {
    let all = view.list(&NAMESPACES, None);
    all.filter(|one| one.is_terminating())
        .map(|one| one.key().clone())
        .collect()
}

/// Whether the namespace still waits for this controller.
fn holds(namespace: &Value) -> bool {
    Namespace(namespace)
        .spec()
        .finalizers()
        .any(|finalizer| finalizer == KUBERNETES)
}

fn finalize(namespace: &Object) -> Action {
    let mut object = namespace.value(Some(&NAMESPACE));
    if let Some(finalizers) = object["spec"]["finalizers"].as_array_mut() {
        finalizers.retain(|finalizer| finalizer != KUBERNETES);
    }
    Action::Update {
        key: namespace.key().clone(),
        subresource: Some("finalize"),
        object,
    }
}

/// The contents of a namespace, with the next objects to delete.
#[derive(Debug, Default)]
struct Content {
    counts: BTreeMap<GroupResource, usize>,
    /// Finalizers, and how many objects wait for each.
    finalizers: BTreeMap<String, usize>,
    /// The objects that are not being deleted yet, pods first.
    not_terminating: Vec<Arc<Object>>,
    /// How many objects in `not_terminating` have not had a deletion rejected. That list is cut off
    /// once it has a full batch of them.
    untried: usize,
    /// For each resource, the API server's reason for the first rejected deletion.
    errors: BTreeMap<GroupResource, String>,
}

impl Content {
    fn of(view: &View, namespace: &str, refusals: &Refusals) -> Self {
        let mut content = Self::default();
        let mut resources = view.resources();
        // No request can delete the objects of a force-deleted CRD, so they must not block the
        // namespace.
        let registry = view.registry();
        resources.retain(|resource| {
            registry.is_reserved(&resource.group) || registry.by_group_resource(resource).is_some()
        });
        resources.order_by_key(|resource| *resource != PODS);
        for resource in resources {
            let count = view.count(&resource, Some(namespace));
            if count == 0 {
                continue;
            }
            // The key-value store's objects cannot be deleted through the API. The leader removes
            // them itself.
            if resource != KEY_VALUES {
                content.add(view.list(&resource, Some(namespace)), refusals);
            }
            // Other objects are deleted only after the last pod, since pods may need them while
            // shutting down.
            let only_pods_for_now = resource == PODS;
            content.counts.insert(resource, count);
            if only_pods_for_now {
                break;
            }
        }
        content
    }

    fn add<'a>(&mut self, objects: impl Iterator<Item = &'a Arc<Object>>, refusals: &Refusals) {
        for object in objects {
            if !object.is_terminating() {
                self.not_terminating.push(Arc::clone(object));
                match refusals.message(object.key()) {
                    Some(message) => {
                        _ = self
                            .errors
                            .entry(object.key().resource.clone())
                            .or_insert_with(|| message.to_owned());
                    }
                    None => self.untried += 1,
                }
                if self.untried >= ACTIONS_MAX {
                    return;
                }
            }
            for finalizer in &object.metadata().finalizers {
                *self.finalizers.entry(finalizer.clone()).or_insert(0) += 1;
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// The conditions of a namespace that waits: type, status, reason and message.
    fn conditions(&self) -> Vec<(&'static str, &'static str, &'static str, String)> {
        let remaining: Vec<String> = self
            .counts
            .iter()
            .map(|(resource, count)| {
                format!(
                    "{}.{} has {count} resource instances",
                    resource.resource, resource.group
                )
            })
            .collect();
        let finalizers: Vec<String> = self
            .finalizers
            .iter()
            .map(|(finalizer, count)| format!("{finalizer} in {count} resource instances"))
            .collect();
        let errors: Vec<&str> = self.errors.values().map(String::as_str).collect();
        vec![
            (
                "NamespaceDeletionDiscoveryFailure",
                "False",
                "ResourcesDiscovered",
                "All resources successfully discovered".into(),
            ),
            (
                "NamespaceDeletionGroupVersionParsingFailure",
                "False",
                "ParsedGroupVersions",
                "All legacy kube types successfully parsed".into(),
            ),
            if errors.is_empty() {
                (
                    "NamespaceDeletionContentFailure",
                    "False",
                    "ContentDeleted",
                    "All content successfully deleted, may be waiting on finalization".into(),
                )
            } else {
                let message = format!(
                    "Failed to delete all resource types, {} remaining: {}",
                    errors.len(),
                    errors.join(", ")
                );
                (
                    "NamespaceDeletionContentFailure",
                    "True",
                    "ContentDeletionFailed",
                    message,
                )
            },
            (
                "NamespaceContentRemaining",
                "True",
                "SomeResourcesRemain",
                format!("Some resources are remaining: {}", remaining.join(", ")),
            ),
            if finalizers.is_empty() {
                (
                    "NamespaceFinalizersRemaining",
                    "False",
                    "ContentHasNoFinalizers",
                    "All content-preserving finalizers finished".into(),
                )
            } else {
                (
                    "NamespaceFinalizersRemaining",
                    "True",
                    "SomeFinalizersRemain",
                    format!(
                        "Some content in the namespace has finalizers remaining: {}",
                        finalizers.join(", ")
                    ),
                )
            },
        ]
    }
}

#[cfg(test)]
mod tests;
