//! Captures the states of runs and describes their differences.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::slice::from_ref;
use std::sync::Arc;

use coracle_api::resources::{
    CONTROLLER_REVISIONS, ENDPOINT_SLICES, ENDPOINTS, EVENTS, IP_ADDRESSES, JOBS, LEASES,
    PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, REPLICA_SETS,
};
use coracle_api::{GroupResource, Object, ObjectKey, Revision};
use coracle_server::fault::Subject;
use coracle_store::{Change, View};
use parking_lot::Mutex;

use super::fields::{Flat, ORDER_OF_NAMES, Placeholders, describe, differing, pattern};
use super::noise::{Difference, OrderedField, Revisions, Stored, classify, differing_beyond_order};

/// The maximum number of characters of a value that a difference shows.
const VALUE_SHOWN: usize = 60;
/// How many characters it shows before the first one that differs, if the start is left out.
const CONTEXT_SHOWN: usize = 20;
/// The maximum number of an object's earlier versions that a run keeps. A controller that is in a
/// loop makes thousands.
const VERSIONS_MAX: usize = 256;
/// Stands for a name that the controller picks at random.
const RANDOM_NAME: &str = "*";

/// Follows a cluster's changes, except those to Events and Leases.
pub(super) struct Changes(Revision);

impl Changes {
    pub(super) fn after(view: &View) -> Self {
        Self(view.revision())
    }

    /// The changes since the last call.
    pub(super) fn next(&mut self, view: &View) -> Vec<Change> {
        let after = self.0;
        if view.revision() <= after {
            return Vec::new();
        }
        self.0 = view.revision();
        let resources = view
            .changed_after(after)
            .filter(|resource| ![EVENTS, LEASES].contains(resource));
        resources
            .flat_map(|resource| view.changes_after(resource, after).unwrap_or_default())
            .collect()
    }
}

/// The cluster after a step of a run.
#[derive(Clone)]
pub(super) struct State {
    pub(super) view: View,
    /// The objects that have changed since the run began. All others are the same in every run.
    pub(super) touched: BTreeSet<ObjectKey>,
    /// The deleted objects that had no owner.
    pub(super) deleted: BTreeSet<ObjectKey>,
    /// How many times each claim's deletion has started.
    claims_deleted: BTreeMap<ObjectKey, usize>,
    revisions: Revisions,
    /// The versions that each object has had earlier in the run.
    replaced: BTreeMap<ObjectKey, VecDeque<Arc<Object>>>,
}

impl State {
    pub(super) fn new(view: View) -> Self {
        Self {
            view,
            touched: BTreeSet::new(),
            deleted: BTreeSet::new(),
            claims_deleted: BTreeMap::new(),
            revisions: Revisions::default(),
            replaced: BTreeMap::new(),
        }
    }

    /// Advances to a later view.
    pub(super) fn follow(&mut self, view: View) {
        for Change { revision, old, new } in Changes::after(&self.view).next(&view) {
            if let Some(object) = new.as_ref().or(old.as_ref()) {
                self.touched.insert(object.key().clone());
                self.revisions.add(revision, object.key().clone());
            }
            let Some(old) = old else { continue };
            let owners = &old.metadata().owner_references;
            if new.is_none() && owners.is_empty() {
                self.deleted.insert(old.key().clone());
            }
            // An ephemeral volume's claim is deleted with its pod, so it does not count.
            let is_claim = old.key().resource == PERSISTENT_VOLUME_CLAIMS
                && owners.iter().all(|owner| owner.kind != "Pod");
            if is_claim && !old.is_terminating() && new.is_none_or(|new| new.is_terminating()) {
                *self.claims_deleted.entry(general_key(&old)).or_default() += 1;
            }
            if !is_derived(&old) {
                let versions = self.replaced.entry(old.key().clone()).or_default();
                if versions.len() == VERSIONS_MAX {
                    versions.pop_front();
                }
                versions.push_back(old);
            }
        }
        if view.revision() > self.view.revision() {
            self.view = view;
        }
    }

    /// Returns where `flat`, an object of this state, differs in more than stored versions from
    /// `other_flat`, its counterpart in `other`.
    fn differing_from<'a>(
        &self,
        other: &Self,
        key: &ObjectKey,
        flat: &'a Flat,
        other_flat: &'a Flat,
    ) -> Vec<Difference<'a>> {
        let mut differences = classify(key, flat, other_flat);
        differences.retain(|Difference { path, .. }| {
            let Some((text, other_text)) = flat.get(*path).zip(other_flat.get(*path)) else {
                return true;
            };
            let stored = Stored {
                text,
                revisions: &self.revisions,
            };
            !stored.differs_only_in_versions(Stored {
                text: other_text,
                revisions: &other.revisions,
            })
        });
        differences
    }

    /// Returns the changed objects that still exist.
    pub(super) fn objects(&self) -> impl Iterator<Item = &Object> {
        self.touched
            .iter()
            .filter_map(|key| self.view.object(key))
            .map(|object| &**object)
    }
}

/// A problem found in a run.
#[derive(Clone, Debug)]
pub(super) struct Problem {
    pub(super) words: String,
    /// The resource whose writes may explain it.
    pub(super) resource: Option<GroupResource>,
    /// Set if the problem is only the order of this field's items.
    pub(super) order_of: Option<OrderedField>,
}

impl From<String> for Problem {
    fn from(words: String) -> Self {
        Self {
            words,
            resource: None,
            order_of: None,
        }
    }
}

impl Problem {
    pub(super) fn of(view: &View, key: &ObjectKey, words: &str) -> Self {
        Self {
            words: format!("{} {words}", describe(view, key)),
            resource: Some(key.resource.clone()),
            order_of: None,
        }
    }
}

/// An argument of `Search::ignore`.
#[derive(Clone, Debug)]
pub struct Ignored {
    pub kind: String,
    /// `/NAME`, `:FIELD`, both or neither. RBAC names contain colons, so where the field starts can
    /// only be determined from an object's name.
    rest: String,
}

impl Ignored {
    pub fn parse(text: &str) -> Self {
        let (kind, rest) = text.split_at(text.find(['/', ':']).unwrap_or(text.len()));
        Self {
            kind: kind.into(),
            rest: rest.into(),
        }
    }
}

/// The differences that are allowed between two states.
#[derive(Debug, Default)]
pub struct Comparison {
    pub ignored: Vec<Ignored>,
    /// The resources for which the controller picks random names, each with the names that are
    /// fixed.
    drawn: BTreeMap<GroupResource, BTreeSet<ObjectKey>>,
    /// The fields that differ between two fault-free runs, and whether one of those runs lacks the
    /// field.
    varying: BTreeMap<ObjectKey, BTreeMap<String, bool>>,
    /// The fields whose order differs between fault-free runs. It grows during the search.
    unordered: Mutex<BTreeSet<OrderedField>>,
}

/// Objects by key, with placeholders substituted. Objects with generated names share a key.
type Groups = BTreeMap<ObjectKey, Vec<Flat>>;

/// Returns whether a built-in controller derives this object from another. The number of such
/// objects depends on history, and the other object's status summarizes them anyway.
pub(super) fn is_derived(object: &Object) -> bool {
    let key = object.key();
    let is_builtin = |version: &str| ["v1", "apps/v1", "batch/v1"].contains(&version);
    let has_builtin_owner = object
        .metadata()
        .owner_references
        .iter()
        .any(|owner| is_builtin(&owner.api_version));
    (has_builtin_owner
        && [
            PODS,
            REPLICA_SETS,
            CONTROLLER_REVISIONS,
            JOBS,
            ENDPOINT_SLICES,
        ]
        .contains(&key.resource))
        || [ENDPOINTS, IP_ADDRESSES].contains(&key.resource)
        || (key.resource == PERSISTENT_VOLUMES && key.name.starts_with("pvc-"))
}

impl Comparison {
    /// Returns the ignored fields of an object. A `None` entry means the whole object.
    fn ignored_of(&self, view: &View, key: &ObjectKey) -> Vec<Option<&str>> {
        let fields = self.ignored.iter().filter_map(|Ignored { kind, rest }| {
            let rest = rest
                .strip_prefix('/')
                .map_or(Some(rest.as_str()), |named| named.strip_prefix(&*key.name))?;
            let field = if rest.is_empty() {
                None
            } else {
                Some(rest.strip_prefix(':')?)
            };
            (view.registry().by_name(kind)?.group_resource == key.resource).then_some(field)
        });
        fields.collect()
    }

    pub(super) fn ignores(&self, view: &View, key: &ObjectKey) -> bool {
        self.ignored_of(view, key).contains(&None)
    }

    /// Returns whether the object of a request is ignored, or its whole kind.
    pub(super) fn ignores_subject(&self, view: &View, subject: &Subject) -> bool {
        let resource = subject.resource.split('/').next().unwrap_or_default();
        view.registry().by_name(resource).is_some_and(|resource| {
            let resource = resource.group_resource.clone();
            let key = ObjectKey::new(resource, &subject.namespace, &subject.name);
            self.ignores(view, &key)
        })
    }

    fn flatten(&self, view: &View, placeholders: &Placeholders, object: &Object) -> Flat {
        let mut flat = placeholders.flatten(view, object);
        for field in self.ignored_of(view, object.key()).into_iter().flatten() {
            flat.retain(|path, _| {
                !path
                    .strip_prefix(field)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
            });
        }
        flat
    }

    /// The fields in which two versions of an object differ.
    pub(super) fn changed_fields(&self, view: &View, old: &Object, new: &Object) -> Vec<String> {
        let [old, new] =
            [old, new].map(|object| self.flatten(view, &Placeholders::default(), object));
        let paths = differing(&old, &new).into_iter();
        paths
            .filter(|path| !path.ends_with(ORDER_OF_NAMES))
            .cloned()
            .collect()
    }

    /// Whether a change keeps a cluster from being quiet.
    pub(super) fn is_activity(&self, view: &View, change: &Change) -> bool {
        match (&change.old, &change.new) {
            (Some(object), _) | (_, Some(object)) if self.ignores(view, object.key()) => false,
            (Some(old), Some(new)) => !self.changed_fields(view, old, new).is_empty(),
            _ => true,
        }
    }

    /// Returns the key that an object has in every run.
    fn group_key(&self, placeholders: &Placeholders, key: &ObjectKey) -> ObjectKey {
        let namespace = placeholders.replace(&key.namespace);
        let name = placeholders.replace(&key.name);
        let mut key = ObjectKey::new(key.resource.clone(), &namespace, &name);
        let fixed = self.drawn.get(&key.resource);
        if fixed.is_some_and(|fixed| !fixed.contains(&key)) {
            key.name = RANDOM_NAME.into();
        }
        key
    }

    /// Groups the objects that either run has changed, for each of the two states.
    fn groups(&self, states: [&State; 2]) -> [Groups; 2] {
        states.map(|state| {
            let placeholders = Placeholders::of(state.objects());
            let mut groups = Groups::new();
            let keys = states[0]
                .touched
                .union(&states[1].touched)
                .filter(|key| !self.ignores(&state.view, key));
            for object in keys
                .filter_map(|key| state.view.object(key))
                .filter(|object| !is_derived(object))
            {
                let key = self.group_key(&placeholders, object.key());
                let mut flat = self.flatten(&state.view, &placeholders, object);
                if &*key.name == RANDOM_NAME {
                    flat.remove("metadata.name");
                }
                for (path, is_optional) in self.varying.get(&key).into_iter().flatten() {
                    if flat.remove(path).is_some() && !is_optional {
                        flat.insert(path.clone(), "<a value that varies>".into());
                    }
                }
                groups.entry(key).or_default().push(flat);
            }
            for group in groups.values_mut() {
                group.sort();
            }
            groups
        })
    }

    /// Groups the states of two runs, step by step.
    fn pairs(&self, one: &[State], other: &[State]) -> Vec<[Groups; 2]> {
        let steps = one.iter().zip(other);
        steps
            .map(|(one, other)| self.groups([one, other]))
            .collect()
    }

    /// Returns a comparison that has learned only from these two fault-free runs.
    fn trial(&self, one: &[State], other: &[State]) -> Self {
        let mut trial = Self {
            ignored: self.ignored.clone(),
            ..Self::default()
        };
        trial.learn(one, other);
        trial
    }

    /// Describes the differences between two fault-free runs that are no sign of chance: most
    /// likely, one run did not wait long enough.
    pub(super) fn disagreements(&self, one: &[State], other: &[State]) -> Vec<String> {
        let mut found = self.unmatched(one, other);
        for (one, other) in one.iter().zip(other) {
            found.extend(self.outdated_fields(one, other));
            found.extend(self.outdated_fields(other, one));
        }
        found.into_iter().collect()
    }

    /// Returns whether a fault-free run has nothing left to wait for, judging by an earlier one.
    pub(super) fn has_caught_up(&self, state: &State, earlier: &State) -> bool {
        let unmatched = self.unmatched(from_ref(earlier), from_ref(state));
        unmatched.is_empty() && self.outdated_fields(state, earlier).is_empty()
    }

    /// Describes all fields that differ between two fault-free runs.
    pub(super) fn varying_fields(&self, one: &[State], other: &[State]) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        let Some(State { view, .. }) = one.last() else {
            return found;
        };
        for (key, fields) in &self.trial(one, other).varying {
            found.extend(fields.keys().map(|path| describe_field(view, key, path)));
        }
        found
    }

    /// Describes the fields in which `behind` still has a value that `ahead` has had and replaced,
    /// such as the phase `Pending`. A password never has such a value, so it costs no further run.
    fn outdated_fields(&self, behind: &State, ahead: &State) -> BTreeSet<String> {
        let mut trial = self.trial(from_ref(behind), from_ref(ahead));
        // The groups would otherwise hide the values of these fields.
        let varying = std::mem::take(&mut trial.varying);
        let [behind_groups, ahead_groups] = trial.groups([behind, ahead]);
        let placeholders = Placeholders::of(ahead.objects());
        let mut found = BTreeSet::new();
        for old in ahead.replaced.values().flatten() {
            let key = trial.group_key(&placeholders, old.key());
            let Some(fields) = varying.get(&key) else {
                continue;
            };
            let old = trial.flatten(&ahead.view, &placeholders, old);
            for (path, value) in old.iter().filter(|(path, _)| fields.contains_key(*path)) {
                let has_value = |groups: &Groups| {
                    let mut group = groups.get(&key).into_iter().flatten();
                    group.any(|flat| flat.get(path) == Some(value))
                };
                if has_value(&behind_groups) && !has_value(&ahead_groups) {
                    found.insert(describe_field(&ahead.view, &key, path));
                }
            }
        }
        found
    }

    /// Describes the objects and fields that exist in only one of two fault-free runs, apart from
    /// random names.
    fn unmatched(&self, one: &[State], other: &[State]) -> BTreeSet<String> {
        let trial = self.trial(one, other);
        let Some(State { view, .. }) = one.last() else {
            return BTreeSet::new();
        };
        let mut found = BTreeSet::new();
        for pair in trial.pairs(one, other) {
            let [one, other] = &pair;
            let count = |groups: &Groups, key: &ObjectKey| groups.get(key).map_or(0, Vec::len);
            for key in one.keys().chain(other.keys()) {
                if count(one, key) != count(other, key) {
                    found.insert(describe(view, key));
                }
            }
        }
        for (key, fields) in &trial.varying {
            for (path, _) in fields.iter().filter(|(_, is_optional)| **is_optional) {
                found.insert(describe_field(view, key, path));
            }
        }
        found
    }

    /// Learns what is random, such as passwords, by comparing the states of two fault-free runs.
    pub(super) fn learn(&mut self, one: &[State], other: &[State]) {
        let found = self.pairs(one, other);
        let [first_run, second_run] = [0, 1].map(|run| {
            found
                .iter()
                .flat_map(|pair| pair[run].keys())
                .collect::<BTreeSet<_>>()
        });
        // A name that only one run has must be random.
        for key in first_run.symmetric_difference(&second_run) {
            let fixed = first_run
                .intersection(&second_run)
                .filter(|fixed| fixed.resource == key.resource);
            self.drawn.insert(
                key.resource.clone(),
                fixed.map(|fixed| (*fixed).clone()).collect(),
            );
        }
        // Group again now that random names share a key, and note the fields that still differ.
        for [one, other] in self.pairs(one, other) {
            for (key, group) in one {
                for (one, other) in group.iter().zip(other.get(&key).into_iter().flatten()) {
                    for path in differing_beyond_order(one, other) {
                        let is_optional = self
                            .varying
                            .entry(key.clone())
                            .or_default()
                            .entry(path.clone())
                            .or_default();
                        *is_optional |= !(one.contains_key(path) && other.contains_key(path));
                    }
                }
            }
        }
        self.learn_orders(one, other);
    }

    /// Learns which orders are random, by comparing the states of two fault-free runs.
    pub(super) fn learn_orders(&self, one: &[State], other: &[State]) {
        for (one, other) in one.iter().zip(other) {
            let problems = self.differences(one, other).into_iter();
            let fields = problems.filter_map(|problem| problem.order_of);
            self.unordered.lock().extend(fields);
        }
    }

    /// Returns whether a problem is only an order in which fault-free runs differ too.
    pub(super) fn is_noise(&self, problem: &Problem) -> bool {
        let field = problem.order_of.as_ref();
        field.is_some_and(|field| self.unordered.lock().contains(field))
    }

    /// Returns how a run's state differs from that of the fault-free run, worst first.
    pub(super) fn differences(&self, expected: &State, found: &State) -> Vec<Problem> {
        let problem = |key: &ObjectKey, words: &str| Problem::of(&found.view, key, words);
        let mut problems = Vec::new();
        for (key, count) in &found.claims_deleted {
            // A claim that should have been deleted by now has no data to lose.
            let is_wanted = expected.objects().any(|object| general_key(object) == *key);
            if is_wanted
                && expected
                    .claims_deleted
                    .get(key)
                    .is_none_or(|usual| usual < count)
            {
                problems.push(problem(
                    key,
                    "is deleted only with the fault, so its data is lost",
                ));
            }
        }
        let [usual, groups] = self.groups([expected, found]);
        let mut fields = Vec::new();
        for key in usual.keys().chain(groups.keys()).collect::<BTreeSet<_>>() {
            let [usual, group] =
                [&usual, &groups].map(|groups| groups.get(key).map_or(&[][..], Vec::as_slice));
            if let (Some(finalizers), None) = (
                group.iter().find_map(holding),
                usual.iter().find_map(holding),
            ) {
                problems.push(problem(
                    key,
                    &format!("is never deleted, because it keeps the finalizers {finalizers}"),
                ));
                continue;
            }
            match (usual.len(), group.len()) {
                (1, 0) => problems.push(problem(key, "is missing")),
                (0, 1) => problems.push(problem(key, "is left behind")),
                (usual, count) if usual != count => {
                    problems.push(problem(
                        key,
                        &format!("matches {count} objects, but {usual} without the fault"),
                    ));
                }
                _ => {
                    for (usual, flat) in usual.iter().zip(group) {
                        for Difference { path, order_of } in
                            found.differing_from(expected, key, flat, usual)
                        {
                            let [usual, value] = shown([usual, flat], path);
                            let words = format!(
                                "differs: {path} is {value}, but {usual} without the fault"
                            );
                            fields.push(Problem {
                                order_of,
                                ..problem(key, &words)
                            });
                        }
                    }
                }
            }
        }
        fields.retain(|problem| !self.is_noise(problem));
        problems.append(&mut fields);
        problems
    }

    /// Returns what a restart has changed. Both states are from the same run, so this also sees the
    /// values that differ between runs, such as passwords and UIDs.
    pub(super) fn changes_at_restart(&self, before: &State, after: &State) -> Vec<Problem> {
        let view = &after.view;
        let placeholders = Placeholders::within_run();
        let across_runs = Placeholders::of(before.objects());
        let mut problems = Vec::new();
        for old in before.objects() {
            let key = old.key();
            if is_derived(old) || self.ignores(view, key) {
                continue;
            }
            let same = view
                .object(key)
                .filter(|new| new.metadata().uid == old.metadata().uid);
            let Some(new) = same else {
                let words = "is deleted and created again after the restart";
                problems.push(Problem::of(view, key, words));
                continue;
            };
            let old = self.flatten(view, &placeholders, old);
            let new = self.flatten(view, &placeholders, new);
            let group = self.group_key(&across_runs, key);
            for Difference { path, order_of } in after.differing_from(before, &group, &new, &old) {
                let [is, was] = shown([&new, &old], path);
                let words = format!("changes after the restart: {path} is {is}, but was {was}");
                problems.push(Problem {
                    order_of,
                    ..Problem::of(view, key, &words)
                });
            }
        }
        problems.retain(|problem| !self.is_noise(problem));
        problems
    }
}

fn describe_field(view: &View, key: &ObjectKey, path: &str) -> String {
    format!("{path} of {}", describe(view, key))
}

/// An object's key, with `*` for the generated part of its name.
fn general_key(object: &Object) -> ObjectKey {
    let key = object.key().clone();
    ObjectKey {
        name: pattern(object).map_or(key.name, Into::into),
        ..key
    }
}

/// Returns the finalizers that block an object's deletion.
fn holding(flat: &Flat) -> Option<&String> {
    flat.get("metadata.finalizers")
        .filter(|_| flat.contains_key("metadata.deletionTimestamp"))
}

/// Returns the values of two objects at a path, shortened to a part in which they differ.
fn shown(objects: [&Flat; 2], path: &str) -> [String; 2] {
    let values = objects.map(|flat| flat.get(path).map_or("absent", String::as_str));
    let pairs = values[0].chars().zip(values[1].chars());
    let common = pairs.take_while(|(one, other)| one == other).count();
    let fits = values
        .iter()
        .all(|value| value.chars().count() <= VALUE_SHOWN);
    let skipped = if fits || common + CONTEXT_SHOWN <= VALUE_SHOWN {
        0
    } else {
        common - CONTEXT_SHOWN
    };
    values.map(|value| {
        let mut rest = value.chars().skip(skipped);
        let part: String = rest.by_ref().take(VALUE_SHOWN).collect();
        let before = if skipped > 0 { "..." } else { "" };
        let after = if rest.next().is_some() { "..." } else { "" };
        format!("{before}{part}{after}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_are_shown_where_they_differ() {
        for length in 0..3 * VALUE_SHOWN {
            let same = "é".repeat(length);
            let flat = |word| Flat::from([("data".to_owned(), format!("{same}{word}{same}"))]);
            let [one, other] = shown([&flat("shop"), &flat("blog")], "data");
            assert!(
                one.contains("shop") && other.contains("blog"),
                "{one} {other}"
            );
            assert!(
                one.trim_matches('.').chars().count() <= VALUE_SHOWN,
                "{one}"
            );
        }
    }
}
