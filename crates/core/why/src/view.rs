//! The part of a cluster that one caller may read. Other modules reach the state only through
//! its permission checks.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use coracle_api::cluster::ports::Listeners;
use coracle_api::events::incident::{self, is_incident};
use coracle_api::resources::{
    EVENTS, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, kind_of,
};
use coracle_api::typed::{AnyObject, Event, StringMap};
use coracle_api::{Fields, GroupResource, LabelSelector, Object, ObjectKey, Uid};
use coracle_base::{OrderBy as _, Timestamp};
use coracle_controllers::scope;
use coracle_store::View;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::container::{HANDLER_FAILED, SERVER_ERRORS, STORE_REFUSED};
use crate::value::{line, name, namespace};
use crate::{Lags, Log, Member, Members, Ports, Role, ports_of};

/// The maximum number of Events to consider per object, newest first.
const EVENTS_MAX: usize = 30;

/// A function that returns whether the caller may get the object with this key.
///
/// A key without a name asks for permission to `list`. If it has no namespace either, the list
/// spans all namespaces.
pub type Permission<'a> = &'a dyn Fn(&ObjectKey) -> bool;

/// The input to an explanation: the cluster's state as one caller may see it, the time, the members
/// and the logs.
pub struct AuthorizedView<'a> {
    view: &'a View,
    permission: Permission<'a>,
    unread: RefCell<BTreeSet<String>>,
    /// The namespaces whose Events have been read. An overview examines many objects in each.
    indexes: RefCell<BTreeMap<String, Rc<EventIndex>>>,
    /// The namespaces in which a selector has been matched.
    labels: RefCell<BTreeMap<String, LabelIndex>>,
    pub(crate) now: Timestamp,
    pub(crate) members: Option<&'a Members>,
    pub(crate) logs: &'a [Log],
    pub(crate) lags: Option<&'a Lags>,
    pub(crate) listeners: Listeners,
}

/// The pods of one namespace, by the key and the value of each label.
type LabelIndex = BTreeMap<(String, String), Vec<Arc<Object>>>;

/// The Events of one namespace, without its incidents.
#[derive(Debug, Default)]
struct EventIndex {
    /// The Events by their object's name.
    by_name: BTreeMap<String, Vec<Arc<Object>>>,
    failed_requests: Rc<[Value]>,
}

impl std::fmt::Debug for AuthorizedView<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sight")
            .field("view", self.view)
            .finish_non_exhaustive()
    }
}

/// The caller may not read an object, and must not learn whether it exists.
#[derive(Debug)]
pub(crate) struct Forbidden;

impl<'a> AuthorizedView<'a> {
    /// Creates a view that reads `view` with the caller's permissions.
    ///
    /// `members` is `None` if the caller may not read them. `logs` holds the logs that the driver
    /// was able to read on the caller's behalf.
    pub fn new(
        view: &'a View,
        now: Timestamp,
        permission: Permission<'a>,
        members: Option<&'a Members>,
        logs: &'a [Log],
    ) -> Self {
        Self {
            view,
            permission,
            unread: RefCell::default(),
            indexes: RefCell::default(),
            labels: RefCell::default(),
            now,
            members,
            logs,
            lags: None,
            listeners: Listeners::default(),
        }
    }

    /// Adds the live lag of the copies of replicated volumes.
    #[doc(hidden)]
    #[must_use]
    pub fn with_lags(self, lags: &'a Lags) -> Self {
        Self {
            lags: Some(lags),
            ..self
        }
    }

    /// Adds the state of the member's listeners for Services and Ingresses.
    #[doc(hidden)]
    #[must_use]
    pub fn with_listeners(self, listeners: Listeners) -> Self {
        Self { listeners, ..self }
    }

    /// Returns why a port is closed, for a Service or an Ingress that the caller has read.
    pub(crate) fn closed_port(&self, key: &ObjectKey) -> Option<String> {
        match ports_of(self.view, &self.listeners, key) {
            Ports::Closed { cause, .. } => Some(cause),
            Ports::Open | Ports::Untried => None,
        }
    }

    fn check(&self, key: &ObjectKey) -> Result<(), Forbidden> {
        if (self.permission)(key) {
            return Ok(());
        }
        let slash = if key.name.is_empty() { "" } else { "/" };
        self.unread.borrow_mut().insert(line(&format!(
            "{}{slash}{}: forbidden",
            key.resource.resource, key.name
        )));
        Err(Forbidden)
    }

    /// Returns the reads that have been denied so far.
    pub(crate) fn unread(&self) -> Vec<String> {
        self.unread.borrow().iter().cloned().collect()
    }

    /// Gets an object. The values of a Secret or ConfigMap are left out, because no explanation
    /// needs them.
    pub(crate) fn object(
        &self,
        resource: GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, Forbidden> {
        const FIELDS: Fields =
            Fields::Except(&[("data", Fields::Nothing), ("binaryData", Fields::Nothing)]);
        if name.is_empty() {
            return Ok(None);
        }
        let key = ObjectKey::new(resource, namespace, name);
        // Check before the lookup, so that the result does not reveal whether the object exists.
        self.check(&key)?;
        Ok(self.view.object(&key).map(|object| read(object, FIELDS)))
    }

    /// Gets an object that only a remark needs, so a denied read is not reported.
    pub(crate) fn if_allowed(
        &self,
        resource: GroupResource,
        namespace: &str,
        name: &str,
    ) -> Option<Value> {
        let key = ObjectKey::new(resource, namespace, name);
        if !(self.permission)(&key) {
            return None;
        }
        self.object(key.resource, namespace, name).ok()?
    }

    /// Lists the objects in a namespace, or in all namespaces if `namespace` is empty.
    pub(crate) fn list(
        &self,
        resource: GroupResource,
        namespace: &str,
    ) -> Result<Vec<&'a Arc<Object>>, Forbidden> {
        let key = ObjectKey::new(resource, namespace, "");
        self.check(&key)?;
        Ok(self
            .view
            .list(
                &key.resource,
                Some(namespace).filter(|namespace| !namespace.is_empty()),
            )
            .collect())
    }

    /// Lists the pods of a namespace that have all these labels. There must be at least one.
    pub(crate) fn pods_with(
        &self,
        namespace: &str,
        labels: StringMap<'_>,
    ) -> Result<Vec<Arc<Object>>, Forbidden> {
        let mut indexes = self.labels.borrow_mut();
        if !indexes.contains_key(namespace) {
            let mut index = LabelIndex::new();
            for pod in self.list(PODS, namespace)? {
                for label in pod.metadata().labels.clone() {
                    index.entry(label).or_default().push(Arc::clone(pod));
                }
            }
            indexes.insert(namespace.to_owned(), index);
        }
        let with_label = |(key, value): (&str, &str)| {
            let pods = indexes[namespace].get(&(key.to_owned(), value.to_owned()));
            pods.map_or_default(Vec::as_slice)
        };
        let fewest = labels.entries().map(with_label).min_by_key(|it| it.len());
        let selector = LabelSelector::from_map(labels.json());
        let candidates = fewest.into_iter().flatten();
        let pods = candidates.filter(|pod| selector.matches(&pod.metadata().labels));
        Ok(pods.cloned().collect())
    }

    /// Decodes an object that the caller has read, through the store's cache.
    pub(crate) fn decode<T: DeserializeOwned + Send + Sync + 'static>(
        &self,
        object: &Arc<Object>,
    ) -> Option<Arc<T>> {
        self.view.decode(object)
    }

    /// Returns the dependents of an object, oldest first.
    pub(crate) fn owned(&self, resource: GroupResource, owner: &Value) -> Vec<&'a Arc<Object>> {
        let key = ObjectKey::new(resource, namespace(owner), "");
        if self.check(&key).is_err() {
            return Vec::new();
        }
        let mut owned: Vec<_> = self
            .view
            .owned_by(&Uid::from(AnyObject(owner).metadata().uid()))
            .collect();
        // The permission check only covered this resource and namespace, but an object anywhere can
        // name the owner's UID.
        owned.retain(|object| {
            object.key().resource == key.resource && object.key().namespace == key.namespace
        });
        owned.order_by_key(|object| object.metadata().creation_timestamp);
        owned
    }

    /// Returns whether the caller may list a resource in a namespace.
    pub(crate) fn may_list(&self, resource: GroupResource, namespace: &str) -> bool {
        self.check(&ObjectKey::new(resource, namespace, "")).is_ok()
    }

    /// Returns the whole state for a forecast of scheduling. A forecast can reveal any namespace,
    /// node, pod, claim or volume, so the caller must be allowed to list all of them.
    pub(crate) fn for_scheduling(&self) -> Option<&'a View> {
        let revealed = [
            NAMESPACES,
            NODES,
            PODS,
            PERSISTENT_VOLUMES,
            PERSISTENT_VOLUME_CLAIMS,
        ];
        let is_allowed = revealed.into_iter().all(|it| self.may_list(it, ""));
        is_allowed.then_some(self.view)
    }

    /// Notes a source that was not read for a reason other than permissions.
    pub(crate) fn skip(&self, source_and_reason: String) {
        self.unread.borrow_mut().insert(source_and_reason);
    }

    /// Returns the key of the workload of a pod that the caller has read.
    pub(crate) fn workload_key(&self, pod: &Object) -> ObjectKey {
        self.view.workload_of(pod).key().clone()
    }

    /// Returns the UID of the workload of a pod that the caller has read.
    pub(crate) fn workload_of(&self, pod: &Object) -> Option<Uid> {
        self.view.workload_of(pod).metadata().uid.clone()
    }

    /// Returns the pods that may open the database of a claim that the caller has read.
    pub(crate) fn database_users(&self, claim: &Value) -> Vec<&'a Arc<Object>> {
        let key = ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, namespace(claim), name(claim));
        match self.view.object(&key) {
            Some(claim) if self.may_list(PODS, &key.namespace) => {
                scope::database_users(self.view, claim).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns a workload whose existence delays the deletion of a database's claim. The caller has
    /// already read that claim, and must be allowed to get the workload.
    pub(crate) fn holding_workload(&self, claim: &Value) -> Option<Value> {
        let key = ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, namespace(claim), name(claim));
        let workload = scope::holding_workload(self.view, self.view.object(&key)?)?;
        self.check(workload.key()).ok()?;
        Some(to_json(workload))
    }

    /// Returns the incidents of a namespace, or of all namespaces if `namespace` is empty.
    pub(crate) fn incidents(&self, namespace: &str) -> Vec<&'a Arc<Object>> {
        let mut events = if namespace.is_empty() {
            self.list(EVENTS, "").unwrap_or_default()
        } else if self.may_list(EVENTS, namespace) {
            let named = self
                .view
                .list_prefixed(&EVENTS, namespace, incident::NAME_PREFIX);
            named.collect()
        } else {
            Vec::new()
        };
        events.retain(|event| is_incident(event));
        events
    }

    fn index(&self, namespace: &str) -> Rc<EventIndex> {
        if let Some(index) = self.indexes.borrow().get(namespace) {
            return Rc::clone(index);
        }
        let mut by_name = BTreeMap::<String, Vec<_>>::new();
        let mut failed_requests = Vec::new();
        let events = self.list(EVENTS, namespace).unwrap_or_default();
        for event in events.into_iter().filter(|event| !is_incident(event)) {
            if reports_failed_requests(event) {
                failed_requests.push(to_json(event));
            }
            let name = event.attribute("involvedObject.name").to_owned();
            by_name.entry(name).or_default().push(Arc::clone(event));
        }
        let index = Rc::new(EventIndex {
            by_name,
            failed_requests: failed_requests.into(),
        });
        let mut indexes = self.indexes.borrow_mut();
        indexes.insert(namespace.to_owned(), Rc::clone(&index));
        index
    }

    /// Returns the Events about an object, newest first.
    pub(crate) fn events(&self, object: &Value) -> Vec<Value> {
        // Events about cluster-scoped objects are stored in `default`.
        let place = Some(namespace(object))
            .filter(|namespace| !namespace.is_empty())
            .unwrap_or("default");
        // A kubelet uses its node's name in place of the UID.
        let uids = [AnyObject(object).metadata().uid(), name(object), ""];
        let index = self.index(place);
        let named = index.by_name.get(name(object));
        let mut events: Vec<_> = named.into_iter().flatten().collect();
        events.retain(|event| {
            AnyObject(object).kind() == event.attribute("involvedObject.kind")
                && uids.contains(&event.attribute("involvedObject.uid"))
        });
        events.order_by_key(|event| event.revision());
        events
            .iter()
            .rev()
            .take(EVENTS_MAX)
            .map(|event| to_json(event))
            .collect()
    }

    /// The Events of a namespace that report trapping handlers or server errors.
    pub(crate) fn failed_requests(&self, namespace: &str) -> Rc<[Value]> {
        Rc::clone(&self.index(namespace).failed_requests)
    }

    /// Returns whether an Event in [`Self::failed_requests`] has this object's name as its subject.
    /// It may be about another object with the same name.
    pub(crate) fn has_failed_requests(&self, object: &Object) -> bool {
        let index = self.index(&object.key().namespace);
        let mut events = index.by_name.get(&*object.key().name).into_iter().flatten();
        events.any(|event| reports_failed_requests(event))
    }

    /// The newest warning about an object.
    pub(crate) fn warning(&self, object: &Value) -> Option<Value> {
        self.events(object)
            .into_iter()
            .find(|event| Event(event).r#type() == "Warning")
    }

    /// Returns a node's member if it is not responding.
    pub(crate) fn unreachable_member(&self, node: &str) -> Option<&'a Member> {
        self.members?
            .items
            .iter()
            .find(|member| member.role == Role::Unreachable && member.name == node)
    }
}

fn reports_failed_requests(event: &Object) -> bool {
    matches!(
        event.attribute("reason"),
        HANDLER_FAILED | SERVER_ERRORS | STORE_REFUSED
    )
}

/// Reads some fields of an object and adds its `kind`.
pub(crate) fn read(object: &Object, fields: Fields) -> Value {
    let mut value = object.fields(fields);
    if let (Some(map), Some(gvk)) = (value.as_object_mut(), kind_of(&object.key().resource)) {
        map.insert("kind".into(), gvk.kind.into());
    }
    value
}

pub(crate) fn to_json(object: &Object) -> Value {
    read(object, Fields::All)
}
