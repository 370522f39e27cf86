//! Finds and removes the imported images that no pod and no pod template refers to.
//!
//! A user imports an image before applying the workload that uses it, so every image starts out
//! unused. A removal therefore has two steps with a wait in between: the first finds the images,
//! and [`RemoveUnusedImages`] spares those that have been used or imported again since.
//!
//! A prune removes any imported image in this way. [`PluginImages`] does the same automatically,
//! but only for the images of deleted namespaces and for those of plugins, which their hosts can
//! import again.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::Fields::{self, All, Only};
use coracle_api::cluster::images::{ClusterImage, IMAGES, is_plugin_image, namespace_of_image};
use coracle_api::resources::{
    CONTROLLER_REVISIONS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, NAMESPACES, POD_TEMPLATES,
    PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS,
};
use coracle_api::typed::{Job, Workload};
use coracle_api::workload::pod;
use coracle_api::{GroupResource, Object, ObjectKey, Status};
use coracle_base::{Collect as _, Timestamp};
use coracle_controllers::Watch;
use coracle_runtime::canonical_image_name;
use coracle_store::{Transaction, View};

use super::entry::{REMOVAL_POLICY, contended, mark_removed};
use super::listed_image;
use crate::member_controller::{Context, MemberController, Requeue, Step};
use crate::update::{Attempt, Decision, Policy, Update};

/// How long a new image is safe from an automatic removal. It covers the time from the import to the
/// creation of the Deployment, which for a plugin includes a compilation.
pub(super) const GRACE_PERIOD: Duration = Duration::from_mins(10);
/// The interval between two checks of [`PluginImages`], each of which may read every workload.
const CHECK_INTERVAL: Duration = Duration::from_mins(5);
/// How many checks in a row must have found an image unused before the next one removes it. Checks
/// are counted instead of time, so a clock that jumps or a process that was suspended cannot end
/// the grace period at once.
const CHECKS: u64 = GRACE_PERIOD.as_secs() / CHECK_INTERVAL.as_secs();
/// The most images in one [`RemoveUnusedImages`], which keeps its transaction small.
const BATCH_MAX: usize = 500;

const IMAGE: Fields = Only(&[("image", All)]);
const POD_SPEC: Fields = Only(&[
    ("containers", IMAGE),
    ("ephemeralContainers", IMAGE),
    ("initContainers", IMAGE),
    ("volumes", IMAGE),
]);
const POD: Fields = Only(&[("spec", POD_SPEC)]);
const TEMPLATE: Fields = Only(&[("template", POD)]);
const WORKLOAD: Fields = Only(&[("spec", TEMPLATE)]);

/// A resource whose objects have a pod spec.
struct Referrer {
    resource: GroupResource,
    /// The fields that name images.
    fields: Fields,
    /// The JSON pointer to the pod spec.
    spec: &'static str,
}

impl Referrer {
    const fn workload(resource: GroupResource) -> Self {
        Self {
            resource,
            fields: WORKLOAD,
            spec: "/spec/template/spec",
        }
    }

    /// Returns the canonical names of an object's images.
    fn images(&self, object: &Object) -> Vec<String> {
        let fields = object.fields(self.fields);
        let named = fields.pointer(self.spec).into_iter().flat_map(pod::images);
        named
            .filter_map(|image| canonical_image_name(image).ok())
            .collect()
    }
}

/// The resources that can refer to an image. A search ends once it has found all its images, so the
/// most likely resources come first.
const REFERRERS: [Referrer; 10] = [
    Referrer::workload(DEPLOYMENTS),
    Referrer::workload(REPLICA_SETS),
    Referrer::workload(STATEFUL_SETS),
    Referrer::workload(DAEMON_SETS),
    Referrer::workload(JOBS),
    Referrer::workload(REPLICATION_CONTROLLERS),
    Referrer {
        resource: CRON_JOBS,
        fields: Only(&[("spec", Only(&[("jobTemplate", WORKLOAD)]))]),
        spec: "/spec/jobTemplate/spec/template/spec",
    },
    // `kubectl rollout undo` takes a StatefulSet or a DaemonSet back to one of these.
    Referrer {
        resource: CONTROLLER_REVISIONS,
        fields: Only(&[("data", WORKLOAD)]),
        spec: "/data/spec/template/spec",
    },
    Referrer {
        resource: POD_TEMPLATES,
        fields: TEMPLATE,
        spec: "/template/spec",
    },
    Referrer {
        resource: PODS,
        fields: POD,
        spec: "/spec",
    },
];

/// When each imported image was stored on the nodes of a process, by canonical name.
pub type ImportTimes = BTreeMap<String, Timestamp>;

/// Imports by canonical name.
pub type Imports = BTreeMap<String, Import>;

/// Identifies one import of an image name, so that a later import of the same name can be
/// recognized. The times are only compared for equality.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Import {
    /// The [`ClusterImage::since`] of the image's entry, or `None` if it has no entry. An import
    /// gets its entry only after a moment, and never under virtual time or if the list is full.
    listed: Option<Timestamp>,
    /// The import's time in [`ImportTimes`], or `None` if only other machines have the image.
    stored: Option<Timestamp>,
}

impl Import {
    /// Whether the image has not been imported again since this import was found. `entry` is its
    /// current entry in the list.
    fn is_last_listed(self, entry: Option<&ClusterImage>) -> bool {
        self.listed.is_none() || self.listed == entry.map(|entry| entry.since)
    }
}

/// Keeps only the images that no object refers to.
fn retain_unused<T>(view: &View, images: &mut BTreeMap<String, T>) {
    for referrer in &REFERRERS {
        for object in view.list(&referrer.resource, None) {
            if images.is_empty() {
                return;
            }
            for name in referrer.images(object) {
                images.remove(&name);
            }
        }
    }
}

/// Returns a workload or a pod that needs an image to start a container, now or after a rollback.
/// Unlike a prune, this passes over the objects that have finished or are being deleted.
pub fn needing_image<'a>(view: &'a View, name: &str) -> Option<&'a Object> {
    REFERRERS.iter().find_map(|referrer| {
        let objects = view.list(&referrer.resource, namespace_of_image(name));
        objects
            .filter(|object| referrer.images(object).iter().any(|it| it == name))
            .find(|object| may_start_containers(view, object))
            .map(|object| view.workload_of(object))
    })
}

/// When an image is needed, from the least to the most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    AfterRollback,
    Now,
}

/// Like [`needing_image`], for all the images that the objects of a namespace name.
pub(super) fn needs_in(view: &View, namespace: &str) -> BTreeMap<String, Need> {
    let mut needs = BTreeMap::new();
    for referrer in &REFERRERS {
        let objects = view.list(&referrer.resource, Some(namespace));
        for object in objects.filter(|object| may_start_containers(view, object)) {
            let need = if is_only_a_revision(object) {
                Need::AfterRollback
            } else {
                Need::Now
            };
            for name in referrer.images(object) {
                let known = needs.entry(name).or_insert(need);
                *known = need.max(*known);
            }
        }
    }
    needs
}

/// Whether an object only records a version of its workload. The workload itself names the images
/// of the current one.
fn is_only_a_revision(object: &Object) -> bool {
    let resource = &object.key().resource;
    if *resource == REPLICA_SETS {
        return object.metadata().controller().is_some()
            && Workload(&object.value(None)).spec().replicas() == Some(0);
    }
    *resource == CONTROLLER_REVISIONS
}

fn may_start_containers(view: &View, object: &Object) -> bool {
    let top = view.workload_of(object);
    !object.is_terminating()
        && !has_finished(object)
        && !top.is_terminating()
        && !has_lost_controller(view, top)
}

fn has_finished(object: &Object) -> bool {
    let resource = &object.key().resource;
    if *resource == JOBS {
        let job = object.value(None);
        let is_true = |name| Job(&job).status().conditions().of_type(name).is_true();
        return is_true("Complete") || is_true("Failed");
    }
    *resource == PODS && pod::is_terminal(object.attribute("status.phase"))
}

fn has_lost_controller(view: &View, object: &Object) -> bool {
    let controller = object.metadata().controller();
    controller.is_some_and(|owner| view.by_uid(&owner.uid).is_none())
}

/// Returns the unused images among the listed and the stored ones whose names pass `is_candidate`.
fn unused_imports(
    view: &View,
    stored: &ImportTimes,
    is_candidate: impl Fn(&str) -> bool,
) -> Imports {
    let mut unused: BTreeMap<String, Option<Timestamp>> = view
        .list(&IMAGES, None)
        .map(|object| (ClusterImage::name_in(object.key()), None))
        .collect_map();
    unused.extend(stored.iter().map(|(name, at)| (name.clone(), Some(*at))));
    unused.retain(|name, _| is_candidate(name));
    retain_unused(view, &mut unused);
    unused
        .into_iter()
        .filter_map(|(name, stored)| {
            let listed = listed_image(view, &name).map(|entry| entry.since);
            (listed.is_some() || stored.is_some()).then_some((name, Import { listed, stored }))
        })
        .collect()
}

/// Whether an image belongs to a namespace that does not exist.
fn has_lost_namespace(view: &View, name: &str) -> bool {
    namespace_of_image(name).is_some_and(|namespace| {
        let key = ObjectKey::new(NAMESPACES, "", namespace);
        view.object(&key).is_none()
    })
}

/// Returns the images that a prune removes. It spares those of plugins during their grace period,
/// because a host deploys plugins at any time, and [`PluginImages`] removes them later.
pub fn prunable_imports(view: &View, stored: &ImportTimes, now: Timestamp) -> Imports {
    let mut unused = unused_imports(view, stored, |_| true);
    unused.retain(|name, import| {
        let is_recent = |since| now.saturating_since(since) < GRACE_PERIOD;
        !(is_plugin_image(name) && import.listed.is_some_and(is_recent))
    });
    unused
}

/// Marks images as removed, unless they have been used or listed again since they were found.
/// Returns the images that may go, including any that are not listed. The driver removes the copies
/// of its own process.
#[derive(Debug)]
pub struct RemoveUnusedImages {
    images: Imports,
}

impl RemoveUnusedImages {
    /// Takes as many images as fit one update, and leaves out those that the process has imported
    /// again. The driver repeats this until `images` is empty.
    pub fn next_batch(images: &mut Imports, stored: &ImportTimes) -> Self {
        let images = std::iter::from_fn(|| images.pop_first())
            .filter(|(name, import)| import.stored == stored.get(name).copied())
            .take(BATCH_MAX)
            .collect_map();
        Self { images }
    }
}

impl<M> Update<M> for RemoveUnusedImages {
    type Output = Imports;
    type Call = !;
    type CallResult = !;

    const POLICY: Policy = REMOVAL_POLICY;

    fn decide(&mut self, attempt: Attempt<'_, M>) -> Result<Decision<Imports, !>, Status> {
        retain_unused(attempt.view, &mut self.images);
        let mut transaction = Transaction::default();
        let mut removed = Imports::new();
        for (name, import) in &self.images {
            let entry = listed_image(attempt.view, name);
            if !import.is_last_listed(entry.as_ref()) {
                continue;
            }
            if let Some(entry) = entry {
                let marking = mark_removed(attempt.view, name, entry, attempt.now.wall)?;
                transaction.preconditions.extend(marking.preconditions);
                transaction.writes.extend(marking.writes);
            }
            removed.insert(name.clone(), *import);
        }
        Ok(if transaction.writes.is_empty() {
            Decision::Done(removed)
        } else {
            Decision::Commit {
                transaction,
                output: removed,
            }
        })
    }

    fn contended() -> Status {
        contended()
    }
}

/// The controller that removes the unused images of plugins and of deleted namespaces. It runs on
/// every full member that has a node, and its only key is [`Self::key`].
///
/// Its call asks the driver to remove a set of images, often an empty one, with
/// [`RemoveUnusedImages`]. The driver returns the imports that the process still has. It does so
/// even if the removal failed, because the next check tries again.
#[derive(Debug, Default)]
pub struct PluginImages {
    unused: BTreeMap<String, Unused>,
}

#[derive(Debug)]
struct Unused {
    import: Import,
    /// How many checks in a row have found this import unused.
    checks: u64,
}

impl PluginImages {
    /// The key that the driver must ask for once, to start the checks.
    pub fn key() -> ObjectKey {
        ObjectKey::new(IMAGES, "", "")
    }

    fn check(&mut self, view: &View, stored: &ImportTimes) {
        let earlier = std::mem::take(&mut self.unused);
        let is_candidate = |name: &str| is_plugin_image(name) || has_lost_namespace(view, name);
        for (name, import) in unused_imports(view, stored, is_candidate) {
            let same = earlier.get(&name).filter(|it| it.import == import);
            let checks = same.map_or(0, |it| it.checks) + 1;
            self.unused.insert(name, Unused { import, checks });
        }
    }
}

impl MemberController for PluginImages {
    const NAME: &'static str = "plugin-images";
    type Call = Imports;
    type CallResult = ImportTimes;

    // A watch of all pods and workloads would cost more than the periodic checks do.
    fn watches() -> Vec<Watch> {
        Vec::new()
    }

    fn reconcile(&mut self, _: Context<'_>, _: &ObjectKey) -> Step<Self> {
        let expired: Imports = self
            .unused
            .iter()
            .filter(|(_, unused)| unused.checks >= CHECKS)
            .map(|(name, unused)| (name.clone(), unused.import))
            .collect_map();
        Step::<Self>::call(expired, |controller, context, stored| {
            controller.check(context.view, &stored);
            Step::end(Requeue::After(CHECK_INTERVAL))
        })
    }
}
