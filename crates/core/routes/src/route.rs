//! What a row of the table says about a route, and how a request finds its row.

use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::parameters;
use crate::payload::{Content, Payload};
use crate::table::{ROUTES, RouteId};

/// The prefix of every path in the table.
pub const PREFIX: &str = "/coracle/v1";

/// A row of the table as a type, so that the compiler checks both the client and the server.
pub trait Operation: Copy {
    /// The same row as data.
    const ROUTE: &'static Route;
    /// A struct of the path's placeholders and the query's parameters, or `()`.
    type Parameters: Serialize + DeserializeOwned + Default;
    /// The body of the request.
    type Request: Payload;
    /// The body of a successful response. A failure has a Kubernetes `Status`.
    type Response: Payload;

    /// The percent-encoded path and query of a request.
    fn target(self, parameters: &Self::Parameters) -> String {
        parameters::encode(Self::ROUTE.path, parameters)
    }

    /// Reads the parameters from a request's decoded path and query. The first of several pairs
    /// with one name counts, and a missing parameter gets its default.
    fn parameters(self, path: &str, query: &[(String, String)]) -> Self::Parameters {
        parameters::decode(Self::ROUTE.path, path, query)
    }
}

/// A row of the table.
#[derive(Debug)]
pub struct Route {
    /// The name of the row.
    pub id: RouteId,
    /// The row's doc comment.
    pub description: &'static str,
    /// The HTTP method.
    pub method: Method,
    /// The path below [`PREFIX`]. A segment in braces is a placeholder.
    pub path: &'static str,
    /// How the server treats a request.
    pub rules: Rules,
    /// Returns the Rust path of [`Operation::Parameters`].
    pub parameters: fn() -> &'static str,
    /// Describes [`Operation::Request`].
    pub request: fn() -> Option<Content>,
    /// Describes [`Operation::Response`].
    pub response: fn() -> Option<Content>,
}

/// How the server treats a request before the route's handler runs.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// Who may use the route.
    pub permission: Permission,
    /// The largest body that the server reads into memory, in bytes. With `None` the route takes no
    /// body, or its handler streams the body.
    pub body_bytes_max: Option<usize>,
    /// Which of the client's concurrency limits the request counts against.
    pub slot: Slot,
    /// How recent the state must be in which the server checks [`Permission::Path`] or
    /// [`Permission::Masters`].
    pub consistency: Consistency,
    /// Whether the request may revoke the caller's own credential. The server still finishes it,
    /// while it aborts any other request of a revoked credential.
    pub may_revoke_caller: bool,
    /// Whether a worker, which serves no API otherwise, serves the route.
    pub is_served_by_workers: bool,
    /// Whether the row applies only to requests with a query. A later row serves the others.
    pub needs_query: bool,
}

impl Rules {
    /// The rules of most routes. Each row of the table states how it differs from them.
    pub const DEFAULT: Self = Self {
        permission: Permission::Path,
        body_bytes_max: None,
        slot: Slot::Request,
        consistency: Consistency::CaughtUp,
        may_revoke_caller: false,
        is_served_by_workers: false,
        needs_query: false,
    };
}

/// Who may use a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Everyone. The server does not even authenticate the request.
    Public,
    /// Everyone who has the code of a dashboard link.
    DashboardLink,
    /// Every authenticated user who does not impersonate another.
    DashboardUser,
    /// Every authenticated user, because the handler authorizes each object that it touches. An
    /// anonymous client needs a role for the path.
    PerObject,
    /// Users with a role that allows the method on the path, as a non-resource URL.
    Path,
    /// Only the group `system:masters`, because the route grants as much power as that group has.
    Masters {
        /// The reason, as a clause for the refusal.
        because: &'static str,
    },
    /// Users with a role that allows a verb on the namespace's `keyvalues`.
    KeyValues {
        /// The RBAC verb.
        verb: &'static str,
    },
    /// Users with a role that allows a verb on the namespace's `databases`, by the claim's name.
    Databases {
        /// The RBAC verb.
        verb: &'static str,
    },
    /// Users with a role that allows a verb on the namespace's `images`.
    Images {
        /// The RBAC verb.
        verb: &'static str,
    },
    /// Users with a role that allows calls to the target.
    Call,
    /// Users with a role that allows `kubectl exec` in the pod.
    Exec,
}

impl Permission {
    /// Whether the check runs the authorizer for every user, which takes a request slot.
    pub fn needs_authorizer(self) -> bool {
        match self {
            Self::Public | Self::DashboardLink | Self::DashboardUser | Self::PerObject => false,
            Self::Path
            | Self::Masters { .. }
            | Self::KeyValues { .. }
            | Self::Databases { .. }
            | Self::Images { .. }
            | Self::Call
            | Self::Exec => true,
        }
    }
}

/// Which of a client's concurrency limits a request counts against while its handler runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slot {
    /// A request slot.
    Request,
    /// A stream, as for a watch, because a guest or a rate limit sets the pace.
    Stream,
    /// A stream, and a request slot until the handler has parsed the body. The handler then makes
    /// requests of its own, which would otherwise wait for that slot.
    RequestThenStream,
}

/// How recent the member's state must be when it authorizes a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Any state. An administrator needs these routes most while the member finds no leader.
    Local,
    /// The member has caught up with the cluster since it started.
    CaughtUp,
    /// The state has every acknowledged write. A route that grants or revokes access must see every
    /// earlier revocation.
    Linearizable,
}

/// The result of looking a request up in the table.
#[derive(Clone, Copy, Debug)]
pub enum Found {
    /// The row of the request.
    Route(&'static Route),
    /// The table has the path, but only with other methods. This is the path's first row.
    OtherMethod(&'static Route),
}

impl Found {
    /// The row of the request; `None` for a wrong method.
    pub fn id(self) -> Option<RouteId> {
        match self {
            Self::Route(route) => Some(route.id),
            Self::OtherMethod(_) => None,
        }
    }

    /// The rules for the request. A client without the permission for a path does not learn which
    /// methods it has.
    pub fn rules(self) -> Rules {
        match self {
            Self::Route(route) | Self::OtherMethod(route) => route.rules,
        }
    }
}

/// Looks a request up by its decoded path and its raw query. Returns `None` for a path that is not
/// in the table.
pub fn find(method: &Method, path: &str, query: Option<&str>) -> Option<Found> {
    let below = path.strip_prefix(PREFIX)?;
    let rows = ROUTES
        .iter()
        .filter(|route| matches(route.path, below))
        .filter(|route| query.is_some() || !route.rules.needs_query);
    let mut rows = rows.peekable();
    let first = *rows.peek()?;
    Some(match rows.find(|route| route.method == method) {
        Some(route) => Found::Route(route),
        None => Found::OtherMethod(first),
    })
}

fn matches(template: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    let all_match = template.split('/').all(|expected| {
        let Some(segment) = segments.next() else {
            return false;
        };
        match parameters::placeholder(expected) {
            // The authorizer would take an empty namespace for all namespaces.
            Some("namespace") => !segment.is_empty(),
            Some(_) => true,
            None => segment == expected,
        }
    });
    all_match && segments.next().is_none()
}

impl Route {
    /// The whole path, with the placeholders in braces.
    pub fn full_path(&self) -> String {
        format!("{PREFIX}{}", self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(method: Method, path: &str, query: Option<&str>) -> Option<RouteId> {
        find(&method, &format!("{PREFIX}{path}"), query)?.id()
    }

    #[test]
    fn no_row_hides_another() {
        for route in ROUTES {
            let query = route.rules.needs_query.then_some("name=web");
            assert_eq!(id(route.method.clone(), route.path, query), Some(route.id));
        }
    }

    #[test]
    fn a_path_must_match_in_every_segment() {
        for path in ["", "/", "/members/", "x/members", "/namespaces//keyvalues"] {
            let path = format!("{PREFIX}{path}");
            assert!(find(&Method::GET, &path, None).is_none(), "{path}");
        }
        assert!(find(&Method::GET, "/members", None).is_none());
    }

    #[test]
    fn a_wrong_method_gets_the_rules_of_the_path() {
        let found = find(&Method::PATCH, &format!("{PREFIX}/faults"), None).unwrap();
        assert!(matches!(found, Found::OtherMethod(_)));
        assert!(matches!(
            found.rules().permission,
            Permission::Masters { .. }
        ));
    }

    #[test]
    fn only_streamed_uploads_take_a_body_without_a_limit_in_the_table() {
        let streamed = [
            RouteId::ImportImage,
            RouteId::ImportDatabase,
            RouteId::RestoreNamespace,
        ];
        for route in ROUTES.iter().filter(|it| !streamed.contains(&it.id)) {
            assert_eq!(
                (route.request)().is_some(),
                route.rules.body_bytes_max.is_some(),
                "{:?}",
                route.id
            );
        }
    }
}
