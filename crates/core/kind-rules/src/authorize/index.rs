//! The roles and bindings of a view, indexed by subject.
//!
//! The index is rebuilt whenever a role or binding changes. Between changes, a request only looks
//! up its user and groups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api::json::text;
use coracle_api::resources::{CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ROLE_BINDINGS, ROLES};
use coracle_api::{Fields, Object, ObjectKey, UserInfo};
use coracle_store::View;
use serde_json::Value;

use super::rule::PolicyRule;

const BINDING: Fields = Fields::Only(&[("roleRef", Fields::All), ("subjects", Fields::All)]);
const ROLE: Fields = Fields::Only(&[("rules", Fields::All)]);
/// The maximum number of bytes of a role or binding name that a grant stores for messages.
/// Kubernetes does not limit these names.
const NAME_SHOWN_MAX: usize = 253;

/// The reason why a binding's role cannot be resolved.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum RoleError {
    #[error("unsupported role reference kind: {0:?}")]
    UnsupportedKind(String),
    #[error("{resource} {name:?} not found")]
    NotFound {
        resource: &'static str,
        name: String,
    },
}

/// The rules that one binding gives one subject.
#[derive(Debug)]
pub(super) struct Grant {
    /// `None` if the grant applies to all namespaces and to cluster-scoped resources.
    namespace: Option<Arc<str>>,
    /// The role's rules, or the reason why the role could not be resolved.
    pub(super) rules: Result<Arc<[PolicyRule]>, RoleError>,
    /// Describes the grant, as in `ClusterRoleBinding "x" of ClusterRole "y" to Group "z"`.
    pub(super) description: String,
}

/// The grants of a view by subject.
#[derive(Debug, Default)]
pub(super) struct Index {
    users: BTreeMap<String, Vec<Grant>>,
    groups: BTreeMap<String, Vec<Grant>>,
}

/// The grants already indexed, as (subject is a group, subject name, namespace, address of the
/// role's shared rules). The address identifies the role and is never dereferenced.
type SeenGrants = BTreeSet<(bool, String, Option<Arc<str>>, *const PolicyRule)>;

impl Index {
    pub(super) fn of(view: &View) -> Self {
        let mut index = Self::default();
        let mut roles = BTreeMap::new();
        let mut given = SeenGrants::new();
        let cluster = view.list(&CLUSTER_ROLE_BINDINGS, None);
        for binding in cluster.chain(view.list(&ROLE_BINDINGS, None)) {
            index.add(view, binding, &mut roles, &mut given);
        }
        index
    }

    fn add(
        &mut self,
        view: &View,
        binding: &Object,
        roles: &mut BTreeMap<ObjectKey, Arc<[PolicyRule]>>,
        given: &mut SeenGrants,
    ) {
        let value = binding.fields(BINDING);
        let key = binding.key();
        let namespace: Option<Arc<str>> =
            (key.resource == ROLE_BINDINGS).then(|| key.namespace.clone());
        let rules = rules_of(
            view,
            &value["roleRef"],
            namespace.as_deref().unwrap_or_default(),
            roles,
        );
        let role = (
            text(&value["roleRef"], "kind"),
            truncate_name(text(&value["roleRef"], "name")),
        );
        let binding = match &namespace {
            Some(namespace) => format!(
                "RoleBinding {:?}",
                format!("{}/{namespace}", truncate_name(&key.name))
            ),
            None => format!("ClusterRoleBinding {:?}", truncate_name(&key.name)),
        };
        for subject in value["subjects"].as_array().into_iter().flatten() {
            let kind = text(subject, "kind");
            let name = text(subject, "name");
            let mut shown = name.to_owned();
            let grants = match kind {
                "User" => self.users.entry(name.to_owned()),
                "Group" => self.groups.entry(name.to_owned()),
                "ServiceAccount" => {
                    // A subject without a namespace defaults to that of the binding. A
                    // ClusterRoleBinding has none, so such a subject matches nobody.
                    let own =
                        Some(text(subject, "namespace")).filter(|namespace| !namespace.is_empty());
                    let Some(of) = own.or(namespace.as_deref()) else {
                        continue;
                    };
                    shown = format!("{name}/{of}");
                    self.users
                        .entry(format!("system:serviceaccount:{of}:{name}"))
                }
                _ => continue,
            };
            // A duplicate grant allows nothing new, but would add to the rules that each request
            // must scan.
            if let Ok(rules) = &rules
                && !given.insert((
                    kind == "Group",
                    grants.key().clone(),
                    namespace.clone(),
                    rules.as_ptr(),
                ))
            {
                continue;
            }
            let description = format!("{binding} of {} {:?} to {kind} {shown:?}", role.0, role.1);
            grants.or_default().push(Grant {
                namespace: namespace.clone(),
                rules: rules.clone(),
                description,
            });
        }
    }

    /// Returns a user's grants in a namespace, or only the cluster-wide ones if `namespace` is
    /// empty. Cluster-wide grants come first.
    pub(super) fn grants<'a>(
        &'a self,
        user: &'a UserInfo,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Grant> {
        let own = move || {
            let groups = user
                .groups
                .iter()
                .filter_map(|group| self.groups.get(group))
                .flatten();
            self.users
                .get(&user.name)
                .into_iter()
                .flatten()
                .chain(groups)
        };
        let here = move |grant: &&Grant| grant.namespace.as_deref() == Some(namespace);
        own()
            .filter(|grant| grant.namespace.is_none())
            .chain(own().filter(here))
    }
}

/// Returns the rules of the role that a binding refers to. `roles` caches them, so that all
/// bindings of a role share one copy.
fn rules_of(
    view: &View,
    reference: &Value,
    namespace: &str,
    roles: &mut BTreeMap<ObjectKey, Arc<[PolicyRule]>>,
) -> Result<Arc<[PolicyRule]>, RoleError> {
    let key = role_key(reference, namespace)
        .ok_or_else(|| RoleError::UnsupportedKind(text(reference, "kind").to_owned()))?;
    if let Some(known) = roles.get(&key) {
        return Ok(known.clone());
    }
    let Some(role) = view.object(&key) else {
        return Err(RoleError::NotFound {
            resource: singular(&key),
            name: truncate_name(&key.name).to_owned(),
        });
    };
    let rules: Arc<[PolicyRule]> = PolicyRule::all_of(&role.fields(ROLE)).into();
    roles.insert(key, rules.clone());
    Ok(rules)
}

/// Resolves a binding's `roleRef`. `namespace` is empty for a ClusterRoleBinding.
pub(crate) fn role_key(reference: &Value, namespace: &str) -> Option<ObjectKey> {
    let name = text(reference, "name");
    match text(reference, "kind") {
        "ClusterRole" => Some(ObjectKey::new(CLUSTER_ROLES, "", name)),
        "Role" if !namespace.is_empty() => Some(ObjectKey::new(ROLES, namespace, name)),
        _ => None,
    }
}

fn singular(key: &ObjectKey) -> &'static str {
    if key.resource == ROLES {
        "role.rbac.authorization.k8s.io"
    } else {
        "clusterrole.rbac.authorization.k8s.io"
    }
}

fn truncate_name(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_SHOWN_MAX)]
}
