//! The objects that pods need in every namespace: the ServiceAccount `default` and the cluster's
//! root certificate.

use coracle_api::cluster::settings::{CLUSTERS, NAME};
use coracle_api::resources::{CONFIG_MAPS, NAMESPACES, SERVICE_ACCOUNTS};
use coracle_api::typed::ConfigMap;
use coracle_api::{Object, ObjectKey};
use coracle_store::View;
use serde_json::{Value, json};

use crate::object::{patch, read};
use crate::{Action, Context, Controller, Outcome, Watch};

const DEFAULT: &str = "default";
const ROOT_CA: &str = "kube-root-ca.crt";
/// The ConfigMap that tells aggregated API servers which client CAs to trust.
const AUTHENTICATION: &str = "extension-apiserver-authentication";
const SYSTEM: &str = "kube-system";
const DESCRIPTION: &str = "kubernetes.io/description";
/// The ConfigMap's description, as in Kubernetes.
const DESCRIPTION_TEXT: &str = "Contains a CA bundle that can be used to verify the kube-apiserver when using internal endpoints such as \
    the internal service IP or kubernetes.default.svc. No other usage is guaranteed across distributions of Kubernetes clusters.";

/// Ensures that every namespace has the `default` ServiceAccount.
#[derive(Debug, Default)]
pub(crate) struct ServiceAccountController;

impl Controller for ServiceAccountController {
    fn name(&self) -> &'static str {
        "service-account-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        let namespace = |view: &View, object: &Object| namespace_of(view, object, DEFAULT);
        vec![
            Watch::own(NAMESPACES),
            Watch::of(SERVICE_ACCOUNTS, namespace),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let account = ObjectKey::new(SERVICE_ACCOUNTS, &key.name, DEFAULT);
        if !is_open(context.view, key) || context.view.object(&account).is_some() {
            return Outcome::default();
        }
        let object = json!({
            "kind": "ServiceAccount", "apiVersion": "v1", "metadata": {"name": DEFAULT, "namespace": &*key.name},
        });
        vec![Action::Create {
            key: account,
            object,
        }]
        .into()
    }
}

/// Maintains the ConfigMap `kube-root-ca.crt` in every namespace. After the keys are replaced, it
/// also updates [`AUTHENTICATION`].
#[derive(Debug)]
pub(crate) struct RootCaPublisher {
    certificate: String,
}

impl RootCaPublisher {
    /// Creates a publisher for this PEM certificate. A certificate in the cluster record takes
    /// precedence.
    pub(crate) fn new(certificate: impl Into<String>) -> Self {
        Self {
            certificate: certificate.into(),
        }
    }
}

impl Controller for RootCaPublisher {
    fn name(&self) -> &'static str {
        "root-ca-certificate-publisher"
    }

    fn watches(&self) -> Vec<Watch> {
        let namespace = |view: &View, object: &Object| namespace_of(view, object, ROOT_CA);
        let system = |view: &View, object: &Object| {
            let mut keys = namespace_of(view, object, AUTHENTICATION);
            keys.retain(|_| !current_keys(view).is_null());
            keys
        };
        let all = |view: &View, record: &Object| {
            if &*record.key().name != NAME || public_keys(record).is_null() {
                return Vec::new();
            }
            view.list(&NAMESPACES, None)
                .map(|namespace| namespace.key().clone())
                .collect()
        };
        vec![
            Watch::own(NAMESPACES),
            Watch::of(CONFIG_MAPS, namespace),
            Watch::of_metadata(CONFIG_MAPS, system),
            Watch::of(CLUSTERS, all).when(|old, new| public_keys(old) != public_keys(new)),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        if !is_open(context.view, key) {
            return Outcome::default();
        }
        let keys = current_keys(context.view);
        let mut actions = Vec::from_iter(root_ca(
            context.view,
            key,
            keys["ca"].as_str().unwrap_or(&self.certificate),
        ));
        if &*key.name == SYSTEM && !keys.is_null() {
            actions.extend(authentication(context.view, &keys));
        }
        actions.into()
    }
}

/// Returns the write that publishes the CA certificates in `keys` to aggregated API servers, if
/// they differ.
fn authentication(view: &View, keys: &Value) -> Option<Action> {
    let (object, stored) = read(view, &ObjectKey::new(CONFIG_MAPS, SYSTEM, AUTHENTICATION))?;
    let data =
        json!({"client-ca-file": keys["ca"], "requestheader-client-ca-file": keys["frontProxyCa"]});
    let differs = data
        .as_object()?
        .iter()
        .any(|(name, desired)| stored["data"][name] != *desired);
    differs.then(|| patch(&object, None, json!({"data": data})))
}

/// Returns the write that publishes this certificate in a namespace, if one is needed.
fn root_ca(view: &View, key: &ObjectKey, certificate: &str) -> Option<Action> {
    let map = ObjectKey::new(CONFIG_MAPS, &key.name, ROOT_CA);
    let data = json!({"ca.crt": certificate});
    let Some((object, value)) = read(view, &map) else {
        let object = json!({
            "kind": "ConfigMap",
            "apiVersion": "v1",
            "metadata": {"name": ROOT_CA, "namespace": &*key.name, "annotations": {DESCRIPTION: DESCRIPTION_TEXT}},
            "data": data,
        });
        return Some(Action::Create { key: map, object });
    };
    let stored = ConfigMap(&value);
    if *stored.data().json() == data
        && stored.metadata().annotations().get(DESCRIPTION) == Some(DESCRIPTION_TEXT)
    {
        return None;
    }
    // Remove any keys that other writers added.
    let mut desired = data;
    for (name, _) in stored
        .data()
        .entries()
        .filter(|(name, _)| *name != "ca.crt")
    {
        desired[name] = Value::Null;
    }
    Some(patch(
        &object,
        None,
        json!({"metadata": {"annotations": {DESCRIPTION: DESCRIPTION_TEXT}}, "data": desired}),
    ))
}

/// Returns the public keys in the cluster record, which are null until they are first replaced.
fn public_keys(record: &Object) -> Value {
    record.value(None)["spec"]["publicKeys"].clone()
}

fn current_keys(view: &View) -> Value {
    view.object(&ObjectKey::new(CLUSTERS, "", NAME))
        .map_or(Value::Null, |record| public_keys(record))
}

fn namespace_of(_: &View, object: &Object, name: &str) -> Vec<ObjectKey> {
    if &*object.key().name == name {
        vec![ObjectKey::new(NAMESPACES, "", &object.key().namespace)]
    } else {
        Vec::new()
    }
}

/// Whether objects may still be created in the namespace.
fn is_open(view: &View, namespace: &ObjectKey) -> bool {
    view.object(namespace)
        .is_some_and(|object| !object.is_terminating())
}

#[cfg(test)]
mod tests;
