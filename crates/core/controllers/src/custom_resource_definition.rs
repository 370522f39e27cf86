//! CustomResourceDefinitions. One controller accepts their names, and another deletes a CRD's
//! objects before the CRD itself is removed.
//!
//! Both read the view's registry and never parse a schema. The reasons and messages follow
//! `k8s.io/apiextensions-apiserver`.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api::json::items;
use coracle_api::registry::Crd;
use coracle_api::resources::CUSTOM_RESOURCE_DEFINITIONS;
use coracle_api::typed::ObjectMeta;
use coracle_api::{Fields, Object, ObjectKey};
use coracle_base::{Collect as _, Timestamp};
use coracle_store::View;
use serde_json::{Value, json};

use crate::manager::ACTIONS_MAX;
use crate::object::{condition, delete, is_held_by, patch, set_condition};
use crate::{Action, Context, Controller, Outcome, Watch};

/// The pause between reconciles, per hundred CRDs in the group. Each reconcile reads all the names
/// in a group.
const REST: Duration = Duration::from_millis(2);

/// Sets `status.acceptedNames` and the conditions `NamesAccepted`, `Established` and
/// `KubernetesAPIApprovalPolicyConformant`.
///
/// Its key is the API group, so that two CRDs can never be given the same name.
#[derive(Debug, Default)]
pub(crate) struct CrdNamingController;

impl Controller for CrdNamingController {
    fn name(&self) -> &'static str {
        "crd-naming-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::of(CUSTOM_RESOURCE_DEFINITIONS, |_, crd| {
            let group = crd
                .key()
                .name
                .split_once('.')
                .map_or("", |(_, group)| group);
            vec![ObjectKey::new(CUSTOM_RESOURCE_DEFINITIONS, "", group)]
        })]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let registry = context.view.registry();
        let group = registry.crds_of(&key.name);
        let mut taken = None;
        let open = group.iter().filter(|crd| !is_up_to_date(crd));
        let open = context
            .refusals
            .pick(open, usize::MAX, |crd| crd.object.key());
        let actions = open.into_iter().filter_map(|crd| {
            let all = || {
                group
                    .iter()
                    .flat_map(|other| names_in(&other.status["acceptedNames"]))
                    .collect_set()
            };
            accept(crd, taken.get_or_insert_with(all), context.now.wall)
        });
        let rest = REST * (group.len() / 100) as u32;
        Outcome {
            actions: actions.take(ACTIONS_MAX).collect(),
            requeue_after: None,
            rest,
        }
    }
}

/// A name, and whether it names a kind. Kinds and resources do not conflict with each other.
type Name<'a> = (bool, &'a str);

/// Each name field, with the condition reason for a conflict in it.
const NAMES: [(&str, &str); 5] = [
    ("plural", "PluralConflict"),
    ("singular", "SingularConflict"),
    ("shortNames", "ShortNamesConflict"),
    ("kind", "KindConflict"),
    ("listKind", "ListKindConflict"),
];

fn names_at<'a>(names: &'a Value, field: &'static str) -> impl Iterator<Item = Name<'a>> {
    let all = items(names, field)
        .iter()
        .chain([&names[field]])
        .filter_map(Value::as_str);
    all.map(move |name| (matches!(field, "kind" | "listKind"), name))
}

fn names_in(names: &Value) -> impl Iterator<Item = Name<'_>> {
    NAMES
        .into_iter()
        .flat_map(|(field, _)| names_at(names, field))
}

const APPROVAL: &str = "KubernetesAPIApprovalPolicyConformant";

fn is_up_to_date(crd: &Crd) -> bool {
    let recorded = || condition(items(&crd.status, "conditions"), APPROVAL).message();
    crd.is_accepted() && approval(crd).is_none_or(|(.., message)| recorded() == message)
}

/// Returns the status, reason and message of the approval condition, which the Kubernetes project's
/// own API groups require.
fn approval(crd: &Crd) -> Option<(&'static str, &'static str, String)> {
    const ANNOTATION: Fields =
        Fields::Only(&[("annotations", Fields::Only(&[(Crd::APPROVAL, Fields::All)]))]);
    if !Crd::needs_approval(&crd.group_resource.group) {
        return None;
    }
    let metadata = ANNOTATION.read(crd.object.metadata_json()).ok()?;
    Some(
        match ObjectMeta(&metadata).annotations().get(Crd::APPROVAL)? {
            message if message.starts_with("unapproved") => (
                "False",
                "UnapprovedAnnotation",
                format!("not approved: {message:?}"),
            ),
            url => ("True", "ApprovedAnnotation", format!("approved in {url}")),
        },
    )
}

/// Accepts each of a CRD's names that is free. A name that the CRD gives up stays taken until the
/// next reconcile.
fn accept<'a>(crd: &'a Crd, taken: &mut BTreeSet<Name<'a>>, now: Timestamp) -> Option<Action> {
    let desired = &crd.names;
    let before = &crd.status["acceptedNames"];
    let mut own: BTreeSet<Name<'_>> = names_in(before).collect_set();
    let mut accepted = json!({"categories": desired["categories"]});
    let mut conflict = None;
    for (field, reason) in NAMES {
        if let Some((_, name)) =
            names_at(desired, field).find(|name| taken.contains(name) && !own.contains(name))
        {
            conflict = Some((reason, format!("{name:?} is already in use")));
        } else {
            accepted[field] = desired[field].clone();
            own.extend(names_at(desired, field));
        }
    }
    taken.extend(own);
    let mut conditions = items(&crd.status, "conditions").to_vec();
    let mut set = |name, status, reason, message: &str| {
        set_condition(&mut conditions, name, status, reason, message, now);
    };
    if let Some((reason, message)) = conflict {
        set("NamesAccepted", "False", reason, &message);
        // A later conflict does not revoke `Established`: the CRD keeps the names that it already
        // had.
        if !crd.has_condition("Established") {
            set(
                "Established",
                "False",
                "NotAccepted",
                "not all names are accepted",
            );
        }
    } else {
        set("NamesAccepted", "True", "NoConflicts", "no conflicts found");
        if crd.waits_for_ca_bundle() {
            set(
                "Established",
                "False",
                "InvalidCABundle",
                "The conversion webhook CABundle is invalid",
            );
        } else {
            set(
                "Established",
                "True",
                "InitialNamesAccepted",
                "the initial names have been accepted",
            );
        }
    }
    if let Some((status, reason, message)) = approval(crd) {
        set(APPROVAL, status, reason, &message);
    }
    let renamed = accepted
        .as_object()
        .into_iter()
        .flatten()
        .any(|(field, name)| before[field] != *name);
    (renamed || conditions != items(&crd.status, "conditions")).then(|| {
        let status = json!({"status": {"acceptedNames": accepted, "conditions": conditions}});
        patch(&crd.object, Some("status"), status)
    })
}

/// Deletes the objects of a terminating CRD, then removes the CRD's finalizer.
#[derive(Debug, Default)]
pub(crate) struct CrdFinalizer;

impl Controller for CrdFinalizer {
    fn name(&self) -> &'static str {
        "crd-finalizer"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(CUSTOM_RESOURCE_DEFINITIONS),
            Watch::every(terminating_crd_of),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Context {
            view,
            now,
            refusals,
            ..
        } = context;
        let Some(object) = view
            .object(key)
            .filter(|object| is_held_by(object, Crd::FINALIZER))
        else {
            return Outcome::default();
        };
        let registry = view.registry();
        if let Some(crd) = registry.crd_named(&key.name) {
            let remain = crd.storage().is_some() && view.count(&crd.group_resource, None) > 0;
            let all = view.list(&crd.group_resource, None).take_while(|_| remain);
            let not_terminating = all.filter(|object| !object.is_terminating());
            let batch = refusals.pick(not_terminating, ACTIONS_MAX, |object| object.key());
            // A batch includes rejected objects only when no others are left, and not always the
            // same ones. So search the whole list, to keep the message stable.
            let is_refused = batch
                .iter()
                .any(|object| refusals.message(object.key()).is_some());
            let all = view
                .list(&crd.group_resource, None)
                .take_while(|_| is_refused);
            let refusal = all
                .map(|object| object.key())
                .find_map(|object| refusals.message(object));
            let (status, reason, message) = match refusal {
                _ if !remain => (
                    "False",
                    "InstanceDeletionCompleted",
                    "removed all instances".into(),
                ),
                Some(detail) => (
                    "True",
                    "InstanceDeletionFailed",
                    format!("could not issue all deletes: {detail}"),
                ),
                None => (
                    "True",
                    "InstanceDeletionInProgress",
                    "CustomResource deletion is in progress".into(),
                ),
            };
            let mut conditions = items(&crd.status, "conditions").to_vec();
            set_condition(
                &mut conditions,
                "Terminating",
                status,
                reason,
                &message,
                now.wall,
            );
            let has_changed = conditions != items(&crd.status, "conditions");
            if has_changed || remain {
                let status = has_changed.then(|| {
                    patch(
                        object,
                        Some("status"),
                        json!({"status": {"conditions": conditions}}),
                    )
                });
                let deletions = batch.into_iter().map(|object| delete(object, None));
                return status
                    .into_iter()
                    .chain(deletions)
                    .collect::<Vec<_>>()
                    .into();
            }
        }
        let retained: Vec<_> = object
            .metadata()
            .finalizers
            .iter()
            .filter(|name| *name != Crd::FINALIZER)
            .collect();
        vec![patch(
            object,
            None,
            json!({"metadata": {"finalizers": retained}}),
        )]
        .into()
    }
}

fn terminating_crd_of(view: &View, object: &Object) -> Vec<ObjectKey> {
    let resource = &object.key().resource;
    // Every custom group contains a dot, so changes to pods and workloads need no lookup.
    if !resource.group.contains('.') {
        return Vec::new();
    }
    let registry = view.registry();
    let terminating = registry
        .crd(resource)
        .filter(|crd| is_held_by(&crd.object, Crd::FINALIZER));
    terminating
        .map(|crd| crd.object.key().clone())
        .into_iter()
        .collect()
}
