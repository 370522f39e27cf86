//! Selects the objects that a full member sends to a worker. They are the same kinds that a
//! kubelet, kube-proxy and a network plugin read.
//!
//! The selection depends on no field that a worker can write, so a worker cannot gain access to
//! more objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::Fields::{self, All, Only};
use coracle_api::annotations::outgoing::{
    CLIENT_CERTIFICATE, KEY_VALUE_SERVER, TLS_CAS, parse_tls_cas,
};
use coracle_api::annotations::scale_to_zero::{self, Scaled};
use coracle_api::cluster::images::{ClusterImage, IMAGES};
use coracle_api::cluster::settings::SETTINGS;
use coracle_api::resources::{
    CONFIG_MAPS, DEPLOYMENTS, ENDPOINT_SLICES, EVENTS, KEY_VALUES, LEASES, NAMESPACES,
    NETWORK_POLICIES, NODES, PERSISTENT_VOLUMES, PODS, RUNTIME_CLASSES, SECRETS, SERVICE_ACCOUNTS,
    SERVICES,
};
use coracle_api::storage::{self, MOVED_FROM, attribute};
use coracle_api::typed::PersistentVolume;
use coracle_api::{GroupResource, Object, ObjectKey, Revision, Uid, canonical_json};
use coracle_apiserver::ServerOptions;
use coracle_apiserver::rbac::check_imports;
use coracle_runtime::canonical_image_name;
use coracle_store::View;
use serde_json::Value;

use super::Item;
use crate::node_set::node_feed::{references, with_volumes};
use crate::{MEMBERS, MemberRecord, Wants, cluster_record};

pub(super) const NODE_NAME: &str = "spec.nodeName";
/// The attribute in which a worker is told the interfaces that a ServiceAccount may use. The worker
/// cannot work them out itself, because it gets no roles.
const GRANTED: &str = "grantedInterfaces";

/// The resources that every worker sees.
const SHARED: [GroupResource; 6] = [
    ENDPOINT_SLICES,
    MEMBERS,
    NETWORK_POLICIES,
    RUNTIME_CLASSES,
    SERVICES,
    SETTINGS,
];
/// Frequently changing resources that cannot affect the selection.
const IGNORED: [GroupResource; 3] = [EVENTS, KEY_VALUES, LEASES];

/// The metadata that a worker gets. Most annotations are left out, because `kubectl apply` stores
/// the whole manifest in one.
const METADATA: Fields = Only(&[
    (
        "annotations",
        Only(&[
            (scale_to_zero::ANNOTATION, All),
            (scale_to_zero::STOPPED_REPLICAS, All),
        ]),
    ),
    ("deletionTimestamp", All),
    ("generation", All),
    ("labels", All),
    ("name", All),
    ("namespace", All),
    ("ownerReferences", All),
    ("uid", All),
]);
const NAMED: Fields = Only(&[("metadata", METADATA)]);
/// The only field of the cluster's record that a worker needs.
const INCARNATION: Fields = Only(&[
    ("metadata", METADATA),
    ("spec", Only(&[("incarnation", All)])),
]);
const PORTS: Fields = Only(&[("ports", All)]);
/// The fields of another node's pod that routes and policies read.
const PEER: Fields = Only(&[
    ("metadata", METADATA),
    (
        "spec",
        Only(&[
            ("containers", PORTS),
            ("hostNetwork", All),
            ("initContainers", PORTS),
            ("nodeName", All),
        ]),
    ),
    ("status", Only(&[("phase", All), ("podIP", All)])),
]);
const TEMPLATE: Fields = Only(&[
    ("metadata", Only(&[("labels", All)])),
    ("spec", Only(&[("nodeName", All), ("schedulerName", All)])),
]);
/// The workload fields needed for key-value scopes, misplaced pods and scaling from zero.
const WORKLOAD: Fields = Only(&[
    ("metadata", METADATA),
    ("spec", Only(&[("replicas", All), ("template", TEMPLATE)])),
    (
        "status",
        Only(&[("observedGeneration", All), ("readyReplicas", All)]),
    ),
]);

/// The selected objects, each with the fields that the worker gets.
type Selection<'a> = BTreeMap<&'a ObjectKey, (&'a Arc<Object>, Fields)>;

/// The sender's side of one stream to a worker.
#[derive(Debug)]
pub struct Feed {
    node: String,
    interfaces: Vec<String>,
    position: Option<Revision>,
    sent: BTreeMap<ObjectKey, Revision>,
    /// The sent value of [`GRANTED`] of each ServiceAccount.
    grants: BTreeMap<ObjectKey, String>,
    /// The cached [`needs_of`] for each of the worker's pods, with the pod's revision.
    needs: BTreeMap<ObjectKey, (Revision, BTreeSet<ObjectKey>)>,
}

impl Feed {
    /// The feed of a worker's node, which offers these interfaces to its guests.
    pub fn new(node: String, interfaces: Vec<String>) -> Self {
        Self {
            node,
            interfaces,
            position: None,
            sent: BTreeMap::new(),
            grants: BTreeMap::new(),
            needs: BTreeMap::new(),
        }
    }

    /// Returns the changes since the last call, or all objects on the first call. The cost grows
    /// with the number of selected objects.
    pub fn poll(&mut self, options: &ServerOptions, view: &View) -> Vec<Item> {
        let position = self.position.replace(view.revision());
        if position.is_some_and(|position| {
            view.changed_after(position)
                .all(|resource| IGNORED.contains(resource))
        }) {
            return Vec::new();
        }
        let selection = self.select(view);
        let grants = self.grants(options, view);
        let gone = self
            .sent
            .extract_if(.., |key, _| !selection.contains_key(key));
        let mut items: Vec<Item> = gone.map(|(key, _)| Item::Delete(key)).collect();
        for (key, (object, fields)) in selection {
            if self.sent.get(key) == Some(&object.revision())
                && self.grants.get(key) == grants.get(key)
            {
                continue;
            }
            self.sent.insert(key.clone(), object.revision());
            let mut attributes = object.attributes().clone();
            attributes.extend(
                grants
                    .get(key)
                    .map(|granted| (GRANTED.to_owned(), granted.clone())),
            );
            let body = if matches!(fields, All) {
                object.body().clone()
            } else {
                canonical_json(&object.fields(fields)).into()
            };
            items.push(Item::Put(key.clone(), object.revision(), attributes, body));
        }
        self.grants = grants;
        items
    }

    fn select<'a>(&mut self, view: &'a View) -> Selection<'a> {
        let mut selection = Selection::new();
        let mut add = |objects: &mut dyn Iterator<Item = &'a Arc<Object>>, fields: Fields| {
            selection.extend(objects.map(|object| (object.key(), (object, fields))));
        };
        for resource in &SHARED {
            add(&mut view.list(resource, None), All);
        }
        add(
            &mut view.object(&cluster_record::key()).into_iter(),
            INCARNATION,
        );
        add(&mut view.list(&NAMESPACES, None), NAMED);
        add(
            &mut view
                .list(&DEPLOYMENTS, None)
                .filter(|object| Scaled::of(object).is_some()),
            WORKLOAD,
        );
        // No connection leads to a fake node, so only the nodes of members count.
        for member in MemberRecord::all(view)
            .into_iter()
            .filter(|member| member.wants != Wants::Removed)
        {
            add(
                &mut view
                    .object(&ObjectKey::new(NODES, "", &member.name))
                    .into_iter(),
                All,
            );
            add(
                &mut view.indexed(&PODS, NODE_NAME, &member.name),
                if member.name == self.node { All } else { PEER },
            );
        }
        let mut known = std::mem::take(&mut self.needs);
        for pod in view.indexed(&PODS, NODE_NAME, &self.node) {
            let current = known
                .remove(pod.key())
                .filter(|(revision, _)| *revision == pod.revision());
            let needs = current.unwrap_or_else(|| (pod.revision(), needs_of(pod)));
            add(
                &mut needs.1.iter().flat_map(|key| with_volumes(view, key)),
                All,
            );
            add(&mut view.object(&account_of(pod)).into_iter(), NAMED);
            let owner = pod
                .metadata()
                .controller()
                .and_then(|owner| view.by_uid(&owner.uid));
            add(
                &mut owner
                    .filter(|owner| is_workload(&owner.key().resource))
                    .into_iter(),
                WORKLOAD,
            );
            self.needs.insert(pod.key().clone(), needs);
        }
        for volume in view
            .list(&PERSISTENT_VOLUMES, None)
            .filter(|volume| is_involved_in(view, volume, &self.node))
        {
            add(
                &mut storage::claim_of(volume)
                    .and_then(|claim| view.object(&claim))
                    .into_iter()
                    .chain([volume]),
                All,
            );
        }
        // The worker must learn of the removal of an image that it still has.
        let has_copy = |image: &&Arc<Object>| {
            view.decode::<Value>(image)
                .is_some_and(|image| !image["spec"]["copies"][&self.node].is_null())
        };
        add(&mut view.list(&IMAGES, None).filter(has_copy), All);
        selection
    }

    fn grants(&self, options: &ServerOptions, view: &View) -> BTreeMap<ObjectKey, String> {
        let mut grants = BTreeMap::new();
        for pod in view.indexed(&PODS, NODE_NAME, &self.node) {
            let Some(uid) = &pod.metadata().uid else {
                continue;
            };
            let may_use = |name: &&String| {
                check_imports(options, view, uid, std::slice::from_ref(name)).is_ok()
            };
            grants.entry(account_of(pod)).or_insert_with(|| {
                self.interfaces
                    .iter()
                    .filter(may_use)
                    .map(|name| unversioned(name))
                    .collect::<Vec<_>>()
                    .join(" ")
            });
        }
        grants
    }
}

/// Whether a worker's view says that a pod may import an interface. False on a full member.
pub fn is_granted(view: &View, pod: &Uid, interface: &str) -> bool {
    let account = view
        .by_uid(pod)
        .and_then(|pod| view.object(&account_of(pod)));
    account.is_some_and(|it| {
        it.attribute(GRANTED)
            .split_terminator(' ')
            .any(|name| name == unversioned(interface))
    })
}

/// Returns the Secrets that a worker's node currently has.
pub fn secrets_of(view: &View, node: &str) -> BTreeSet<ObjectKey> {
    let needs = view
        .indexed(&PODS, NODE_NAME, node)
        .flat_map(|pod| needs_of(pod));
    needs
        .filter(|key| key.resource == SECRETS && view.object(key).is_some())
        .collect()
}

/// The ConfigMaps, Secrets, claims and imported images that a pod names.
pub(super) fn needs_of(pod: &Object) -> BTreeSet<ObjectKey> {
    let namespace = &*pod.key().namespace;
    let value = pod.value(None);
    let annotation = |name: &str| value["metadata"]["annotations"][name].as_str();
    let mut needs = references(namespace, &value);
    needs.extend(storage::claims_of(pod));
    // A guest's TLS trusts the cluster's CA, even if the pod has no token volume.
    needs.insert(ObjectKey::new(CONFIG_MAPS, namespace, "kube-root-ca.crt"));
    needs.extend(
        annotation(TLS_CAS)
            .and_then(|text| parse_tls_cas(namespace, text).ok())
            .unwrap_or_default(),
    );
    let secrets = [CLIENT_CERTIFICATE, KEY_VALUE_SERVER]
        .into_iter()
        .filter_map(annotation);
    needs.extend(secrets.map(|name| ObjectKey::new(SECRETS, namespace, name)));
    let images = coracle_api::workload::pod::images(&value["spec"])
        .filter_map(|image| canonical_image_name(image).ok());
    needs.extend(images.map(|image| ClusterImage::key(&image)));
    needs
}

pub(super) fn account_of(pod: &Object) -> ObjectKey {
    let name = Some(pod.attribute("spec.serviceAccountName")).filter(|name| !name.is_empty());
    ObjectKey::new(
        SERVICE_ACCOUNTS,
        &pod.key().namespace,
        name.unwrap_or("default"),
    )
}

/// Whether a node has a volume, is receiving it, or must still remove its former directory.
fn is_involved_in(view: &View, volume: &Arc<Object>, node: &str) -> bool {
    volume.attribute(attribute::NODE) == node
        || view.decode::<Value>(volume).is_some_and(|value| {
            value["metadata"]["annotations"][MOVED_FROM] == node
                || PersistentVolume(&value)
                    .pending_move()
                    .is_some_and(|volume_move| volume_move.to == node)
        })
}

fn is_workload(resource: &GroupResource) -> bool {
    matches!(
        (&*resource.group, &*resource.resource),
        ("apps" | "batch", _) | ("", "replicationcontrollers")
    )
}

fn unversioned(interface: &str) -> &str {
    interface
        .split_once('@')
        .map_or(interface, |(name, _)| name)
}
