//! Authorization. `system:masters` may do everything, nodes go through the node authorizer, and
//! RBAC decides for all other users.
//!
//! A decision is a function of a view, a user and the request's attributes. The controllers and the
//! scheduler run in this binary as members of `system:masters`, but they write under their own
//! names.

mod impersonate;
mod index;
pub mod node;
mod rule;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use coracle_api::resources::{CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ROLE_BINDINGS, ROLES};
use coracle_api::{GroupResource, Status, StatusDetails, UserInfo, aggregate};
use coracle_store::{Derived, View};

pub use self::impersonate::effective_user;
use self::index::Index;
pub(crate) use self::index::role_key;
pub use self::node::node_rules;
pub use self::rule::{PolicyRule, uncovered};
pub(crate) use self::rule::{compact, quoted};

/// Paths that every client may read without a role. A supervisor probes them before the roles
/// exist.
const HEALTH: [&str; 3] = ["/healthz", "/livez", "/readyz"];

/// The action that a request needs permission for.
#[derive(Clone, Copy, Debug)]
pub enum Attributes<'a> {
    /// A verb on a resource.
    Resource(ResourceAttributes<'a>),
    /// An HTTP method on a non-resource path.
    Path {
        /// The method, in lower case.
        verb: &'a str,
        path: &'a str,
    },
}

/// A verb on a resource. Absent attributes are empty strings.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResourceAttributes<'a> {
    pub verb: &'a str,
    pub group: &'a str,
    /// The plural name of the resource.
    pub resource: &'a str,
    pub subresource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
    /// The `spec.nodeName` that a field selector asks for.
    pub node_name: &'a str,
}

impl ResourceAttributes<'_> {
    fn group_resource(&self) -> GroupResource {
        GroupResource {
            group: self.group.to_owned().into(),
            resource: self.resource.to_owned().into(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub allowed: bool,
    /// The grant that allows the request, or an evaluation error; often empty.
    pub reason: String,
}

/// The RBAC and node authorizer. It caches an index of the latest roles and bindings between
/// requests.
#[derive(Debug, Default)]
pub struct Authorizer(Derived<Index, 4>);

impl Authorizer {
    /// Returns the permissions as of this view.
    pub fn access<'a>(&'a self, view: &'a View) -> Access<'a> {
        Access {
            authorizer: self,
            view,
        }
    }
}

/// The permissions in one view.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    authorizer: &'a Authorizer,
    view: &'a View,
}

impl Access<'_> {
    /// Decides whether the user may perform the action, and gives the reason.
    pub fn decide(self, user: &UserInfo, attributes: &Attributes<'_>) -> Decision {
        let health = matches!(attributes, Attributes::Path { verb: "get" | "head", path } if HEALTH.contains(path));
        if health || user.is_master() {
            return Decision {
                allowed: true,
                reason: String::new(),
            };
        }
        let mut reasons = Vec::new();
        // A denial by the node authorizer is not final, because a role may still allow the request.
        if let Some(node) = node::name_of(user) {
            match node::decide(self.view, node, attributes) {
                Ok(()) => {
                    return Decision {
                        allowed: true,
                        reason: String::new(),
                    };
                }
                Err(node::Denial::NoOpinion) => {}
                Err(denial) => reasons.push(denial.to_string()),
            }
        }
        let namespace = match attributes {
            Attributes::Resource(request) => request.namespace,
            Attributes::Path { .. } => "",
        };
        let mut errors = Vec::new();
        let index = self.index();
        for grant in index.grants(user, namespace) {
            match &grant.rules {
                Ok(rules) if rules.iter().any(|rule| rule.allows(attributes)) => {
                    return Decision {
                        allowed: true,
                        reason: format!("RBAC: allowed by {}", grant.description),
                    };
                }
                Ok(_) => {}
                Err(error) => errors.push(error.to_string()),
            }
        }
        errors.dedup();
        if !errors.is_empty() {
            reasons.push(format!("RBAC: {}", aggregate(&errors)));
        }
        Decision {
            allowed: false,
            reason: reasons.join("\n"),
        }
    }

    /// Authorizes the action, or returns a 403 that describes it.
    pub fn check(self, user: &UserInfo, attributes: &Attributes<'_>) -> Result<(), Status> {
        let decision = self.decide(user, attributes);
        if !decision.allowed {
            return Err(forbidden(user, attributes, &decision.reason));
        }
        // These restrictions apply to a node even if a role allowed the request.
        match (node::name_of(user), attributes) {
            (Some(node), Attributes::Resource(request)) => node::restrict(self.view, node, request),
            _ => Ok(()),
        }
    }

    /// Returns a user's rules in a namespace (cluster-wide if `namespace` is empty), and an error
    /// for each role that could not be resolved.
    pub fn rules_for(self, user: &UserInfo, namespace: &str) -> (Vec<PolicyRule>, Vec<String>) {
        let mut rules = Vec::new();
        let mut errors = Vec::new();
        for grant in self.index().grants(user, namespace) {
            match &grant.rules {
                Ok(granted) => rules.extend(granted.iter().cloned()),
                Err(error) => errors.push(error.to_string()),
            }
        }
        // Masters bypass RBAC, so report their full access even if no binding grants it.
        if user.is_master() && !uncovered(&rules, &PolicyRule::everything()).is_empty() {
            rules.extend(PolicyRule::everything());
        }
        (rules, errors)
    }

    fn index(self) -> Arc<Index> {
        let sources = [
            &CLUSTER_ROLES,
            &ROLES,
            &CLUSTER_ROLE_BINDINGS,
            &ROLE_BINDINGS,
        ];
        self.authorizer
            .0
            .of(self.view, sources, || Index::of(self.view))
    }
}

/// Builds the error for a forbidden action, worded as in Kubernetes.
fn forbidden(user: &UserInfo, attributes: &Attributes<'_>, reason: &str) -> Status {
    let because = if reason.is_empty() {
        String::new()
    } else {
        format!(": {reason}")
    };
    match attributes {
        Attributes::Path { verb, path } => {
            let message = format!(
                "forbidden: User {:?} cannot {verb} path {path:?}{because}",
                user.name
            );
            Status::failure(403, Some(coracle_api::Reason::Forbidden), message)
                .with_details(StatusDetails::default())
        }
        Attributes::Resource(request) => {
            let ResourceAttributes {
                verb,
                group,
                resource,
                subresource,
                namespace,
                name,
                ..
            } = *request;
            let full = if subresource.is_empty() {
                resource.to_owned()
            } else {
                format!("{resource}/{subresource}")
            };
            let place = if namespace.is_empty() {
                "at the cluster scope".into()
            } else {
                format!("in the namespace {namespace:?}")
            };
            let user = &user.name;
            let detail = format!(
                "User {user:?} cannot {verb} resource {full:?} in API group {group:?} {place}{because}"
            );
            Status::forbidden(&request.group_resource(), name, detail)
        }
    }
}
