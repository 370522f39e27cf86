//! The ServiceAccount, Role and RoleBinding of a plugin that has grants or keys. Other plugins have
//! none of them.

use std::collections::BTreeSet;

use coracle_api::resources::{ROLE_BINDINGS, ROLES, SERVICE_ACCOUNTS};
use coracle_api::typed::Pod;
use coracle_api::well_known::PLUGIN_LABEL;
use coracle_api::{GroupResource, ObjectKey, Uid};
use coracle_store::View;
use serde_json::{Value, json};

use super::api::Api;
use super::error::PluginError;
use super::name::PluginName;
use super::objects::{is_part_of, not_a_plugin};
use super::spec::grants_of;

/// What the pods of a plugin need.
pub(super) struct Access<'a> {
    pub(super) name: &'a PluginName,
    /// The templates of all versions that may still start a pod.
    pub(super) templates: Vec<Value>,
    /// The UID of the Deployment, once it exists. Deleting it with kubectl then deletes these
    /// objects too.
    pub(super) owner: Option<Uid>,
}

impl Access<'_> {
    /// Creates, updates or deletes the three objects.
    pub(super) async fn reconcile(&self, api: &Api, view: &View) -> Result<(), PluginError> {
        self.write(api, view, SERVICE_ACCOUNTS, self.account())
            .await?;
        self.write(api, view, ROLES, self.role()).await?;
        self.write(api, view, ROLE_BINDINGS, self.binding()).await
    }

    fn account(&self) -> Option<Value> {
        let account = self.name.account();
        let mut templates = self.templates.iter();
        templates
            .any(|template| Pod(template).spec().service_account_name() == account)
            .then(|| json!({"automountServiceAccountToken": false}))
    }

    fn grants(&self) -> BTreeSet<&str> {
        self.templates.iter().flat_map(grants_of).collect()
    }

    fn role(&self) -> Option<Value> {
        let grants = self.grants();
        // A rule without names would grant every interface.
        (!grants.is_empty()).then(|| {
            json!({"rules": [{
                "apiGroups": ["coracle.dev"],
                "resources": ["interfaces"],
                "resourceNames": grants,
                "verbs": ["use"],
            }]})
        })
    }

    fn binding(&self) -> Option<Value> {
        let name = self.name.account();
        let namespace = &self.name.namespace;
        (!self.grants().is_empty()).then(|| {
            json!({
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": name},
                "subjects": [{"kind": "ServiceAccount", "namespace": namespace, "name": name}],
            })
        })
    }

    /// Gives an object these top-level fields, or deletes it if there are none.
    async fn write(
        &self,
        api: &Api,
        view: &View,
        resource: GroupResource,
        fields: Option<Value>,
    ) -> Result<(), PluginError> {
        let key = ObjectKey::new(resource, &self.name.namespace, &self.name.account());
        let existing = view.object(&key);
        let is_foreign = existing.is_some_and(|object| !is_part_of(object, &self.name.name));
        match (existing, fields) {
            (Some(foreign), Some(_)) if is_foreign => return Err(not_a_plugin(foreign)),
            (Some(own), None) if !is_foreign => api.delete(own).await?,
            (_, None) => {}
            (_, Some(fields)) => {
                let before = existing.map_or(Value::Null, |object| object.value(None));
                let after = self.updated(before.clone(), &fields);
                if after != before {
                    api.write(&key, after).await?;
                }
            }
        }
        Ok(())
    }

    fn updated(&self, mut object: Value, fields: &Value) -> Value {
        for (name, value) in fields.as_object().into_iter().flatten() {
            object[name] = value.clone();
        }
        let metadata = &mut object["metadata"];
        metadata["name"] = self.name.account().into();
        metadata["labels"][PLUGIN_LABEL] = self.name.name.as_str().into();
        // If there is no Deployment, clear the owners. The garbage collector would delete an object
        // that still refers to an earlier Deployment.
        metadata["ownerReferences"] = match &self.owner {
            Some(uid) => json!([
                {"apiVersion": "apps/v1", "kind": "Deployment", "name": self.name.name, "uid": uid}
            ]),
            None => json!([]),
        };
        object
    }
}
