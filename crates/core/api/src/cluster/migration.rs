//! Gives an object that an earlier version has stored the names of this version.
//!
//! The API accepts none of the former names, so only a store or a backup can have them.

use serde_json::{Map, Value};

use super::settings::CLUSTERS;
use crate::annotations::calls::{self, CallSettings, InstanceReuse};
use crate::annotations::capabilities::{Capability, DENIED_CAPABILITIES};
use crate::annotations::outgoing::TLS_CAS;
use crate::resources::{
    CONTROLLER_REVISIONS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PERSISTENT_VOLUME_CLAIMS,
    PERSISTENT_VOLUMES, POD_TEMPLATES, PODS, REPLICA_SETS, SECRETS, STATEFUL_SETS,
};
use crate::storage::{DIRECTORY, RESTORE_PENDING};
use crate::typed::{AnyObject, StringMap};
use crate::well_known::{LAST_APPLIED_ANNOTATION, PLUGIN_LABEL};
use crate::{GroupResource, Object};

/// The resources whose objects may have a former name.
pub const RESOURCES: [GroupResource; 13] = [
    CLUSTERS,
    SECRETS,
    PERSISTENT_VOLUMES,
    PERSISTENT_VOLUME_CLAIMS,
    CRON_JOBS,
    JOBS,
    DEPLOYMENTS,
    REPLICA_SETS,
    DAEMON_SETS,
    STATEFUL_SETS,
    CONTROLLER_REVISIONS,
    POD_TEMPLATES,
    PODS,
];

/// The former name of [`RESTORE_PENDING`].
pub(crate) const AWAITS_RESTORE: &str = "coracle.dev/awaits-restore";
/// The former name of [`DIRECTORY`], both as an annotation and as a finalizer.
const FOLDER: &str = "coracle.dev/folder";
/// The former name of [`calls::TIMEOUT`].
const CALL_TIMEOUT: &str = "coracle.dev/call-timeout";
/// The former name of [`InstanceReuse::Fresh`].
const PER_CALL: &str = "per-call";
const BOOTSTRAP_TOKEN: &str = "bootstrap.kubernetes.io/token";
/// The key of a join token's Secret that has the hash of the cluster's CA.
pub const CA_HASH: &str = "coracle-ca-hash";

#[derive(Clone, Copy, Debug)]
struct Rename {
    former: &'static str,
    current: &'static str,
    /// The lowest feature level of a cluster in which no member needs the former name.
    level: u32,
}

impl Rename {
    /// A name that changed together with the protocols between members, so that no member with the
    /// former one can work beside this version.
    const fn at_once(former: &'static str, current: &'static str) -> Self {
        Self {
            former,
            current,
            level: 0,
        }
    }

    /// Moves the entry `prefix` + former name of a map. An entry with the current name wins.
    fn apply(self, map: &mut Value, prefix: &str) {
        if let Some(map) = map.as_object_mut()
            && let Some(value) = map.remove(&format!("{prefix}{}", self.former))
        {
            map.entry(format!("{prefix}{}", self.current))
                .or_insert(value);
        }
    }
}

const ANNOTATIONS: [Rename; 5] = [
    Rename::at_once(FOLDER, DIRECTORY),
    Rename::at_once(AWAITS_RESTORE, RESTORE_PENDING),
    Rename::at_once("coracle.dev/tls-authorities", TLS_CAS),
    Rename {
        former: "coracle.dev/call-instances",
        current: calls::INSTANCES,
        level: 4,
    },
    Rename {
        former: CALL_TIMEOUT,
        current: calls::TIMEOUT,
        level: 4,
    },
];
/// The fields of the cluster's replaced keys, and of their public parts.
const KEY_FIELDS: [Rename; 2] = [
    Rename::at_once("authority", "ca"),
    Rename::at_once("frontProxyAuthority", "frontProxyCa"),
];
const TOKEN_FIELD: Rename = Rename::at_once("coracle-authority", CA_HASH);

/// Returns the name that a renamed annotation has now.
pub fn current_name(former: &str) -> Option<&'static str> {
    let rename = ANNOTATIONS.iter().find(|rename| rename.former == former);
    rename.map(|rename| rename.current)
}

/// Returns the current name and value of a renamed annotation.
///
/// Returns `None` for an invalid value too. Some versions have stored the former names unchecked,
/// and such a value would keep a workload from creating pods.
pub fn current_annotation<'a>(former: &str, value: &'a str) -> Option<(&'static str, &'a str)> {
    let name = current_name(former)?;
    let value = match value {
        PER_CALL if name == calls::INSTANCES => InstanceReuse::Fresh.as_str(),
        _ => value,
    };
    let is_valid = CallSettings::default().set(name, value).is_ok()
        && crate::annotations::outgoing::check(name, value).is_ok();
    is_valid.then_some((name, value))
}

/// Given the annotations of a plugin's pod, returns its [`DENIED_CAPABILITIES`] if they lack the
/// restrictions that the first version of plugins took from their label instead.
pub fn plugin_denials(annotations: StringMap<'_>) -> Option<String> {
    // Those plugins all had this annotation, which no current one has.
    annotations.get(CALL_TIMEOUT)?;
    let denied = annotations.get(DENIED_CAPABILITIES)?;
    let by_label = [
        Capability::Databases,
        Capability::EntryPoints,
        Capability::MissingImports,
    ];
    let is_denied = |capability: &Capability| capability.is_denied_by(Some(denied));
    if by_label.iter().all(is_denied) {
        return None;
    }
    let all = Capability::ALL.into_iter();
    let all = all.filter(|capability| by_label.contains(capability) || is_denied(capability));
    Some(all.map(Capability::name).collect::<Vec<_>>().join(","))
}

/// Returns an object of one of the [`RESOURCES`] with the names that a cluster of this feature
/// level uses, or `None` if it has them already.
pub fn migrated(object: &Object, level: u32) -> Option<Value> {
    let resource = &object.key().resource;
    let renames: &[Rename] = match resource {
        _ if *resource == CLUSTERS => &KEY_FIELDS,
        _ if *resource == SECRETS => &[TOKEN_FIELD],
        _ => &ANNOTATIONS,
    };
    // Searching the text is much cheaper than parsing it.
    let text = std::str::from_utf8(object.body()).ok()?;
    let is_due = |rename: &Rename| rename.level <= level && text.contains(rename.former);
    if !renames.iter().any(is_due) {
        return None;
    }
    let before = object.value(None);
    let mut value = before.clone();
    if *resource == CLUSTERS {
        for place in ["/spec", "/spec/publicKeys"] {
            if let Some(keys) = value.pointer_mut(place) {
                for rename in KEY_FIELDS {
                    rename.apply(keys, "");
                }
            }
        }
    } else if *resource == SECRETS {
        if value["type"] == BOOTSTRAP_TOKEN {
            rename_with_owners(&mut value, "data", TOKEN_FIELD);
        }
    } else {
        migrate_annotations(&mut value, level);
        migrate_finalizer(&mut value);
    }
    (value != before).then_some(value)
}

/// Renames an entry of a top-level map, also in the record of who manages it.
fn rename_with_owners(object: &mut Value, field: &str, rename: Rename) {
    if let Some(map) = object.get_mut(field) {
        rename.apply(map, "");
    }
    for owned in managed_fields(object, &format!("/f:{field}")) {
        rename.apply(owned, "f:");
    }
}

/// Returns what each field manager owns at a path.
fn managed_fields<'a>(object: &'a mut Value, path: &str) -> Vec<&'a mut Value> {
    let pointer = format!("/fieldsV1{path}");
    let managers = object.pointer_mut("/metadata/managedFields");
    let managers = managers.and_then(Value::as_array_mut).into_iter().flatten();
    managers
        .filter_map(|manager| manager.pointer_mut(&pointer))
        .collect()
}

/// Looks at any depth, which covers all templates and the record of who manages which field.
fn migrate_annotations(value: &mut Value, level: u32) {
    let due = || ANNOTATIONS.into_iter().filter(|it| it.level <= level);
    if let Some(owned) = value.pointer_mut("/f:metadata/f:annotations") {
        due().for_each(|rename| rename.apply(owned, "f:"));
    }
    let metadata = AnyObject(value).metadata();
    if metadata.labels().get(PLUGIN_LABEL).is_some()
        && let Some(denied) = plugin_denials(metadata.annotations())
    {
        value["metadata"]["annotations"][DENIED_CAPABILITIES] = denied.into();
    }
    if let Some(Value::Object(annotations)) = value.pointer_mut("/metadata/annotations") {
        due().for_each(|rename| migrate_annotation(annotations, rename.former));
        migrate_last_applied(annotations, level);
    }
    let children: Vec<&mut Value> = match value {
        Value::Object(fields) => fields.values_mut().collect(),
        Value::Array(items) => items.iter_mut().collect(),
        _ => Vec::new(),
    };
    for child in children {
        migrate_annotations(child, level);
    }
}

fn migrate_annotation(annotations: &mut Map<String, Value>, former: &str) {
    if let Some(Value::String(value)) = annotations.remove(former)
        && let Some((name, value)) = current_annotation(former, &value)
    {
        annotations.entry(name).or_insert_with(|| value.into());
    }
}

/// kubectl removes only the annotations that its last manifest had.
fn migrate_last_applied(annotations: &mut Map<String, Value>, level: u32) {
    if let Some(Value::String(text)) = annotations.get_mut(LAST_APPLIED_ANNOTATION)
        && let Ok(before) = serde_json::from_str::<Value>(text)
    {
        let mut manifest = before.clone();
        migrate_annotations(&mut manifest, level);
        if manifest != before {
            *text = format!("{manifest}\n");
        }
    }
}

fn migrate_finalizer(object: &mut Value) {
    let Some(Value::Array(finalizers)) = object.pointer_mut("/metadata/finalizers") else {
        return;
    };
    if finalizers.iter().any(|name| name == FOLDER) {
        finalizers.retain(|name| name != FOLDER && name != DIRECTORY);
        finalizers.push(DIRECTORY.into());
    }
    for owned in managed_fields(object, "/f:metadata/f:finalizers") {
        if let Some(owned) = owned.as_object_mut()
            && let Some(value) = owned.remove(&format!("v:{FOLDER:?}"))
        {
            owned.insert(format!("v:{DIRECTORY:?}"), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Attributes, ObjectKey, Revision};

    fn migrate(resource: GroupResource, mut value: Value, level: u32) -> Option<Value> {
        let key = ObjectKey::new(resource, "", "a");
        let body = Object::body_of(&mut value);
        let object = Object::from_body(key, Revision(1), body, Attributes::new()).unwrap();
        let body = Object::body_of(&mut migrated(&object, level)?);
        Some(serde_json::from_slice(&body).unwrap())
    }

    fn deployment(name: &str, value: &str) -> Value {
        let spec = json!({"template": {"metadata": {"annotations": {name: value}}}});
        let owned = json!({"f:metadata": {"f:annotations": {format!("f:{name}"): {}}}});
        json!({
            "metadata": {
                "name": "a",
                "annotations": {LAST_APPLIED_ANNOTATION: format!("{}\n", json!({"spec": spec}))},
                "managedFields": [{"fieldsV1": {"f:spec": {"f:template": owned}}}],
            },
            "spec": spec,
        })
    }

    #[test]
    fn the_settings_of_calls_are_renamed_once_no_member_needs_the_former_names() {
        let former = deployment("coracle.dev/call-instances", "per-call");
        let current = deployment(calls::INSTANCES, "fresh");
        assert_eq!(migrate(DEPLOYMENTS, former.clone(), 3), None);
        assert_eq!(migrate(DEPLOYMENTS, former, 4), Some(current.clone()));
        assert_eq!(migrate(DEPLOYMENTS, current, 4), None);
    }

    #[test]
    fn a_former_name_replaces_no_current_one_and_brings_no_invalid_value() {
        let pod = |annotations| json!({"metadata": {"name": "a", "annotations": annotations}});
        let former = pod(json!({
            "coracle.dev/call-timeout": "1s",
            calls::TIMEOUT: "2s",
            "coracle.dev/call-instances": "many",
        }));
        let current = pod(json!({calls::TIMEOUT: "2s"}));
        assert_eq!(migrate(PODS, former, 4), Some(current));
    }

    #[test]
    fn a_plugin_keeps_the_restrictions_that_came_from_its_label() {
        let plugin = |timeout: &str, denied: &str| {
            let annotations = json!({timeout: "1s", DENIED_CAPABILITIES: denied});
            json!({"metadata": {"annotations": annotations, "labels": {PLUGIN_LABEL: "a"}}})
        };
        let current = plugin(
            calls::TIMEOUT,
            "databases,entry-points,files,missing-imports",
        );
        assert_eq!(
            migrate(PODS, plugin(CALL_TIMEOUT, "files"), 4),
            Some(current)
        );
    }

    #[test]
    fn a_former_name_in_a_users_own_data_stays() {
        let env = json!([{"name": "A", "value": "coracle.dev/call-timeout"}]);
        let pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [{"env": env}]}});
        assert_eq!(migrate(PODS, pod, 4), None);
        let secret = json!({"metadata": {"name": "a"}, "data": {"coracle-authority": "YQ=="}});
        assert_eq!(migrate(SECRETS, secret, 4), None);
    }

    #[test]
    fn a_volume_gets_its_annotations_and_its_finalizer_at_any_level() {
        let volume = |directory: &str, restore: &str| {
            let owned = json!({"f:metadata": {"f:finalizers": {format!("v:{directory:?}"): {}}}});
            json!({"metadata": {
                "annotations": {directory: "/data/volumes/a", restore: "true"},
                "finalizers": ["other", directory],
                "managedFields": [{"fieldsV1": owned}],
            }})
        };
        assert_eq!(
            migrate(PERSISTENT_VOLUMES, volume(FOLDER, AWAITS_RESTORE), 2),
            Some(volume(DIRECTORY, RESTORE_PENDING))
        );
    }

    #[test]
    fn a_join_token_keeps_the_hash_of_its_ca() {
        let token = |key: &str| json!({"metadata": {"name": "a"}, "type": BOOTSTRAP_TOKEN, "data": {key: "YQ=="}});
        let former = token("coracle-authority");
        assert_eq!(migrate(SECRETS, former, 2), Some(token(CA_HASH)));
    }
}
