//! The controller interface: the watches that trigger a controller, and a function from a view and
//! a key to actions.

use std::fmt;
use std::time::Duration;

use coracle_api::events::{EventRecord, EventWrite};
use coracle_api::resources::EVENTS;
use coracle_api::{GroupResource, Object, ObjectKey, Response, Revision, Uid};
use coracle_base::Now;
use coracle_store::{Change, View};
use serde_json::Value;

use crate::{Failure, PodIndex, Refusals};

/// The subject of a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Watched {
    /// One resource.
    Resource(GroupResource),
    /// Every resource, including custom ones, for the garbage collector and namespace deletion.
    Every,
}

impl Watched {
    /// Whether changes to `resource` are watched.
    pub fn includes(&self, resource: &GroupResource) -> bool {
        match self {
            Self::Resource(own) => own == resource,
            Self::Every => true,
        }
    }
}

/// Defines which changes trigger a controller, and for which keys.
#[derive(Clone)]
pub struct Watch {
    pub on: Watched,
    /// Maps a changed object to the keys to reconcile. The manager calls it for the old and the new
    /// state when they differ.
    pub keys: fn(&View, &Object) -> Vec<ObjectKey>,
    pub(crate) on_update: OnUpdate,
}

/// Which states of an updated object the manager passes to a watch.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OnUpdate {
    Both,
    /// Both states if the metadata changed. For a change to the spec or status, one call is enough.
    EachMetadata,
    New,
    /// Both states if this function says that they differ, and otherwise neither.
    BothIf(fn(&Object, &Object) -> bool),
}

impl Watch {
    /// A watch of one resource.
    pub fn of(resource: GroupResource, keys: fn(&View, &Object) -> Vec<ObjectKey>) -> Self {
        Self {
            on: Watched::Resource(resource),
            keys,
            on_update: OnUpdate::Both,
        }
    }

    /// A watch of one resource whose `keys` reads only an object's key and metadata.
    pub fn of_metadata(
        resource: GroupResource,
        keys: fn(&View, &Object) -> Vec<ObjectKey>,
    ) -> Self {
        Self {
            on_update: OnUpdate::EachMetadata,
            ..Self::of(resource, keys)
        }
    }

    /// A watch of one resource whose `keys` never returns fewer keys after an update, so only the
    /// new state is needed. For example, a pod keeps its node and its claims.
    pub(crate) fn of_latest(
        resource: GroupResource,
        keys: fn(&View, &Object) -> Vec<ObjectKey>,
    ) -> Self {
        Self {
            on_update: OnUpdate::New,
            ..Self::of(resource, keys)
        }
    }

    /// A watch of every resource, whose `keys` reads only an object's key and metadata.
    pub fn every(keys: fn(&View, &Object) -> Vec<ObjectKey>) -> Self {
        Self {
            on: Watched::Every,
            keys,
            on_update: OnUpdate::EachMetadata,
        }
    }

    /// Makes the watch ignore an update unless the old and new states `differ`.
    #[must_use]
    pub fn when(self, differ: fn(&Object, &Object) -> bool) -> Self {
        Self {
            on_update: OnUpdate::BothIf(differ),
            ..self
        }
    }

    /// A watch of the controller's own kind: it reconciles the changed object's key.
    pub fn own(resource: GroupResource) -> Self {
        Self::of_metadata(resource, |_, object| vec![object.key().clone()])
    }

    fn ignores(&self, change: &Change) -> bool {
        match (self.on_update, &change.old, &change.new) {
            (OnUpdate::BothIf(differ), Some(old), Some(new)) => !differ(old, new),
            _ => false,
        }
    }

    /// Returns the keys for the changes after `seen`. If `seen` is `None` or older than the watch
    /// window, returns the keys for all watched objects.
    pub fn keys_after(&self, view: &View, seen: Option<Revision>) -> Vec<ObjectKey> {
        let changed = view
            .changed_after(seen.unwrap_or_default())
            .filter(|resource| self.on.includes(resource));
        let states = changed.flat_map(|resource| {
            match seen.and_then(|seen| view.changes_after(resource, seen).ok()) {
                Some(changes) => changes
                    .into_iter()
                    .filter(|change| !self.ignores(change))
                    .flat_map(|change| [change.old, change.new])
                    .flatten()
                    .collect(),
                None => view.list(resource, None).cloned().collect::<Vec<_>>(),
            }
        });
        states
            .flat_map(|object| (self.keys)(view, &object))
            .collect()
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("on", &self.on)
            .finish_non_exhaustive()
    }
}

/// A patch in one of the formats that the API server accepts.
#[derive(Clone, Debug, PartialEq)]
pub enum Patch {
    /// RFC 7386.
    Merge(Value),
    /// RFC 6902.
    Json(Value),
    /// Kubernetes' strategic merge patch.
    Strategic(Value),
}

/// An action that a controller asks for. The engine turns each one into a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// POST an object. `key.name` is empty if the object has a `generateName`.
    Create {
        /// The resource and namespace.
        key: ObjectKey,
        /// The object, with `kind` and `apiVersion`.
        object: Value,
    },
    /// PUT an object with the `resourceVersion` it was read at.
    Update {
        key: ObjectKey,
        /// `status`, `finalize`, `scale`, or none.
        subresource: Option<&'static str>,
        /// The whole object.
        object: Value,
    },
    /// PATCH an object.
    Patch {
        key: ObjectKey,
        /// `status`, `scale`, or none.
        subresource: Option<&'static str>,
        /// The patch. In a merge patch, `metadata.uid` and `metadata.resourceVersion` act as
        /// preconditions.
        patch: Patch,
    },
    /// DELETE an object.
    Delete {
        key: ObjectKey,
        /// The uid that the object must have.
        uid: Option<Uid>,
        /// The revision that the object must be at.
        revision: Option<Revision>,
        /// `Background`, `Foreground` or `Orphan`.
        propagation: Option<&'static str>,
        /// `gracePeriodSeconds`; `None` for the object's own.
        grace_period: Option<i64>,
    },
    /// POST a Binding of a pod to a node.
    Bind {
        pod: ObjectKey,
        uid: Uid,
        node: String,
    },
    /// GET data that is in no view, such as metrics. [`Controller::fetched`] receives the response,
    /// even if it is an error.
    Get {
        /// The object that the data is for.
        key: ObjectKey,
        /// The path, not escaped.
        path: String,
        /// The query's names and values.
        query: Vec<(&'static str, String)>,
    },
    /// Record an Event.
    Event(EventRecord),
    /// An action with prerequisites; see [`Action::after`].
    After {
        /// The objects whose earlier writes in the same list must succeed.
        prerequisites: Vec<ObjectKey>,
        /// The action itself, which is never another `After`.
        action: Box<Self>,
    },
}

impl Action {
    /// Makes the action conditional: it is sent only if all earlier writes to these objects in the
    /// same list succeed.
    ///
    /// An object without such a write does not block the action. An Event that reports a success
    /// must have the write as its prerequisite.
    #[must_use]
    pub fn after(self, objects: impl IntoIterator<Item = ObjectKey>) -> Self {
        let (mut prerequisites, action) = self.into_parts();
        prerequisites.extend(objects);
        Self::After {
            prerequisites,
            action: Box::new(action),
        }
    }

    /// Returns this write, followed by an action that depends on it.
    pub(crate) fn then(self, next: Self) -> [Self; 2] {
        let next = next.after([self.target().clone()]);
        [self, next]
    }

    pub(crate) fn prerequisites(&self) -> &[ObjectKey] {
        if let Self::After { prerequisites, .. } = self {
            prerequisites
        } else {
            &[]
        }
    }

    /// The prerequisites, and the action without them.
    pub(crate) fn into_parts(self) -> (Vec<ObjectKey>, Self) {
        match self {
            Self::After {
                prerequisites,
                action,
            } => (prerequisites, *action),
            action => (Vec::new(), action),
        }
    }

    /// The object that the action is about.
    pub fn target(&self) -> &ObjectKey {
        match self {
            Self::Create { key, .. }
            | Self::Update { key, .. }
            | Self::Patch { key, .. }
            | Self::Get { key, .. }
            | Self::Delete { key, .. } => key,
            Self::Bind { pod, .. } => pod,
            Self::Event(record) => &record.regarding,
            Self::After { action, .. } => action.target(),
        }
    }

    pub fn verb(&self) -> Verb {
        match self {
            Self::Create { .. } => Verb::Create,
            Self::Update { .. } => Verb::Update,
            Self::Patch { .. } => Verb::Patch,
            Self::Delete { .. } => Verb::Delete,
            Self::Bind { .. } => Verb::Bind,
            Self::Get { .. } => Verb::Get,
            Self::Event(_) => Verb::Event,
            Self::After { action, .. } => action.verb(),
        }
    }
}

/// The write that an [`Action::Event`] becomes when the recorder accepts it.
impl From<EventWrite> for Action {
    fn from(write: EventWrite) -> Self {
        match write {
            EventWrite::Create { namespace, object } => {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                Self::Create {
                    key: ObjectKey::new(EVENTS, &namespace, name),
                    object,
                }
            }
            EventWrite::Count {
                namespace,
                name,
                patch,
            } => {
                let key = ObjectKey::new(EVENTS, &namespace, &name);
                Self::Patch {
                    key,
                    subresource: None,
                    patch: Patch::Merge(patch),
                }
            }
        }
    }
}

/// The verb of an [`Action`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Verb {
    Create,
    Update,
    Patch,
    Delete,
    Bind,
    Get,
    Event,
}

impl Verb {
    /// Whether the action changes its target.
    pub(crate) fn is_write(self) -> bool {
        !matches!(self, Self::Get | Self::Event)
    }
}

/// The result of one reconcile.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outcome {
    /// The actions. Each can fail independently unless [`Action::after`] ties it to others. At most
    /// 100 are taken at a time, and the key is not reconciled again until all of them have
    /// finished.
    pub actions: Vec<Action>,
    /// Reconcile again after this time even if nothing changes.
    pub requeue_after: Option<Duration>,
    /// The minimum time until the next reconcile, so that an expensive one handles many changes at
    /// once. It is ignored after a failure, or if the list was truncated to 100 actions.
    pub rest: Duration,
}

impl From<Vec<Action>> for Outcome {
    fn from(actions: Vec<Action>) -> Self {
        Self {
            actions,
            ..Self::default()
        }
    }
}

/// The inputs of a reconcile.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// The cluster state.
    pub view: &'a View,
    /// An index of the pods in that state.
    pub pods: &'a PodIndex,
    pub now: Now,
    /// The writes that the API server rejected for this key.
    pub refusals: &'a Refusals,
}

/// A controller: a name, its watches, and a pure function.
pub trait Controller: fmt::Debug + Send {
    /// Returns the controller's name, such as `deployment-controller`. The controller acts as the
    /// user `system:controller:<name>`, and Events name it as their source.
    fn name(&self) -> &'static str;

    /// Returns the watches that trigger the controller. The first is for its own kind.
    fn watches(&self) -> Vec<Watch>;

    /// Reconciles one key, whose object may have been deleted. State kept in `&mut self` is lost
    /// when the leader changes.
    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome;

    /// Returns the Event for a write on behalf of `object` that was persistently rejected. With
    /// `None`, the failure is only logged.
    ///
    /// The default reason is `FailedCreate`, `FailedDelete` or `FailedUpdate`. Controllers override
    /// this where Kubernetes uses different wording.
    fn report(&self, object: &Object, failure: &Failure) -> Option<Action> {
        failure.warning(object)
    }

    /// Receives the response to the [`Action::Get`] at this index in the key's last actions. The
    /// key is reconciled again after the last response.
    ///
    /// Returns other keys to reconcile, for which the response is also useful.
    fn fetched(&mut self, _key: &ObjectKey, _index: usize, _response: &Response) -> Vec<ObjectKey> {
        Vec::new()
    }

    /// Drops all state kept for a key after its reconcile panicked, because that state may be half
    /// updated. Every controller with per-key state must implement this. A reconcile does not touch
    /// the state of other keys.
    fn forget(&mut self, _key: &ObjectKey) {}

    /// Receives the last state of an object that the store has deleted. Only the garbage collector
    /// and the incident controller use this.
    fn deleted(&mut self, _view: &View, _object: &Object) {}

    /// Receives a node's heartbeat. Only the node lifecycle controller uses this.
    fn heartbeat(&mut self, _node: &str, _now: Now) {}

    /// Called after the machine was suspended or its clock was set. Heartbeats during that time
    /// must not count as missed.
    fn clock_jumped(&mut self, _now: Now) {}
}
