//! The controller interface: the resources that wake it, and a function from a view and a key to
//! actions.

use std::fmt;
use std::time::Duration;

use coracle_api::events::{EventRecord, EventWrite};
use coracle_api::resources::EVENTS;
use coracle_api::{GroupResource, Object, ObjectKey, Response, Revision, Uid};
use coracle_base::Now;
use coracle_store::View;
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
    /// Whether a change of `resource` is meant.
    pub fn includes(&self, resource: &GroupResource) -> bool {
        match self {
            Self::Resource(own) => own == resource,
            Self::Every => true,
        }
    }
}

/// Which change of which resource wakes a controller, and for which keys.
#[derive(Clone)]
pub struct Watch {
    /// The resource.
    pub on: Watched,
    /// Maps a changed object to the keys to reconcile. The manager calls it for the old and the new
    /// state when they differ.
    pub keys: fn(&View, &Object) -> Vec<ObjectKey>,
    pub(crate) on_update: OnUpdate,
}

/// The states of an updated object that the manager asks a watch about.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OnUpdate {
    Both,
    /// One call serves a change of spec or status.
    EachMetadata,
    New,
    /// Both if they differ by this function, otherwise neither.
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

    /// A watch of one resource whose `keys` loses no key through an update. For example, a pod
    /// keeps its node and its claims.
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

    /// The same watch, which ignores an update unless the old and the new state `differ`.
    pub(crate) fn when(self, differ: fn(&Object, &Object) -> bool) -> Self {
        Self {
            on_update: OnUpdate::BothIf(differ),
            ..self
        }
    }

    /// A watch of the controller's own kind: it reconciles the changed object's key.
    pub fn own(resource: GroupResource) -> Self {
        Self::of_metadata(resource, |_, object| vec![object.key().clone()])
    }

    /// The keys for the changes after `seen`. Without `seen`, or beyond the watch window, the keys
    /// for all watched objects.
    pub fn keys_after(&self, view: &View, seen: Option<Revision>) -> Vec<ObjectKey> {
        let changed = view
            .changed_after(seen.unwrap_or_default())
            .filter(|resource| self.on.includes(resource));
        let states = changed.flat_map(|resource| {
            match seen.and_then(|seen| view.changes_after(resource, seen).ok()) {
                Some(changes) => changes
                    .into_iter()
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

/// A patch, as the API server takes it.
#[derive(Clone, Debug, PartialEq)]
pub enum Patch {
    /// RFC 7386.
    Merge(Value),
    /// RFC 6902.
    Json(Value),
    /// Kubernetes' strategic merge patch.
    Strategic(Value),
}

/// A write that a controller wants. The engine turns each into a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// POST an object; `key.name` is empty where the value has a `generateName`.
    Create {
        /// Resource and namespace.
        key: ObjectKey,
        /// The object, with `kind` and `apiVersion`.
        object: Value,
    },
    /// PUT an object with the `resourceVersion` it was read at.
    Update {
        /// The object's key.
        key: ObjectKey,
        /// `status`, `finalize`, `scale`, or none.
        subresource: Option<&'static str>,
        /// The whole object.
        object: Value,
    },
    /// PATCH an object.
    Patch {
        /// The object's key.
        key: ObjectKey,
        /// `status`, `scale`, or none.
        subresource: Option<&'static str>,
        /// The patch; with `metadata.uid` or `metadata.resourceVersion` in a merge patch as
        /// preconditions.
        patch: Patch,
    },
    /// DELETE an object.
    Delete {
        /// The object's key.
        key: ObjectKey,
        /// The uid it must have.
        uid: Option<Uid>,
        /// The revision it must be at.
        revision: Option<Revision>,
        /// `Background`, `Foreground` or `Orphan`.
        propagation: Option<&'static str>,
        /// `gracePeriodSeconds`; `None` for the object's own.
        grace_period: Option<i64>,
    },
    /// POST a Binding of a pod to a node.
    Bind {
        /// The pod's key.
        pod: ObjectKey,
        /// The pod's uid.
        uid: Uid,
        /// The node.
        node: String,
    },
    /// GET data that no view has, such as metrics. [`Controller::fetched`] gets the answer, a
    /// refusal too.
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
        /// The action, which is no `After` itself.
        action: Box<Self>,
    },
}

impl Action {
    /// The same action, which goes out only if all earlier writes of its list to these objects
    /// succeed.
    ///
    /// An object without such a write holds nothing back. An Event that reports a success needs the
    /// write as its prerequisite.
    #[must_use]
    pub fn after(self, objects: impl IntoIterator<Item = ObjectKey>) -> Self {
        let (mut prerequisites, action) = self.into_parts();
        prerequisites.extend(objects);
        Self::After {
            prerequisites,
            action: Box::new(action),
        }
    }

    /// This write, and an action that depends on it.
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

    /// The action's verb.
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
    /// The actions. Each may fail alone, unless [`Action::after`] ties it to others. A key is not
    /// reconciled again until all of them are finished; at most 100 are taken at a time.
    pub actions: Vec<Action>,
    /// Reconcile again after this time even if nothing changes.
    pub requeue_after: Option<Duration>,
    /// The least time until the next reconcile, so that a costly one takes many changes at once. A
    /// failure and a cut at 100 actions ignore it.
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
    /// The state.
    pub view: &'a View,
    /// The pods of that state.
    pub pods: &'a PodIndex,
    /// The time.
    pub now: Now,
    /// The writes that the API server refused for this key.
    pub refusals: &'a Refusals,
}

/// A controller: a name, its watches, and a pure function.
pub trait Controller: fmt::Debug + Send {
    /// The name, as in `deployment-controller`: the user is `system:controller:<name>`, and events
    /// name it as their source.
    fn name(&self) -> &'static str;

    /// The watches that wake it. The first watch is of its own kind.
    fn watches(&self) -> Vec<Watch>;

    /// Decides for one key; the object may be gone. `&mut self` is for state that may be lost with
    /// the leader.
    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome;

    /// The Event about a lasting refusal of a write for `object`; `None` leaves it to the log.
    ///
    /// The default is `FailedCreate`, `FailedDelete` or `FailedUpdate`. A controller overrides it
    /// where Kubernetes has other words.
    fn report(&self, object: &Object, failure: &Failure) -> Option<Action> {
        failure.warning(object)
    }

    /// Gets the answer to the [`Action::Get`] at this index of the key's last actions. The key is
    /// reconciled again after the last answer.
    ///
    /// Returns other keys to reconcile, which the answer serves too.
    fn fetched(&mut self, _key: &ObjectKey, _index: usize, _response: &Response) -> Vec<ObjectKey> {
        Vec::new()
    }

    /// A reconcile of this key panicked: drops all that is remembered of the key, because it may be
    /// half changed. A controller that remembers something of each key implements this method; what
    /// it remembers of others is untouched by a reconcile.
    fn forget(&mut self, _key: &ObjectKey) {}

    /// Takes the last state of an object that the store has deleted. Only the garbage collector
    /// listens.
    fn deleted(&mut self, _view: &View, _object: &Object) {}

    /// Takes a node's heartbeat. Only node lifecycle listens.
    fn heartbeat(&mut self, _node: &str, _now: Now) {}

    /// The machine slept, or its clock was set: heartbeats during that time do not count as missed.
    fn clock_jumped(&mut self, _now: Now) {}
}
