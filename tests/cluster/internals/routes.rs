//! The server checks the permission of each row of the route table before its handler runs.

use axum::body::Body;
use coracle::Cluster;
use coracle_api::UserInfo;
use coracle_routes::Permission;
use coracle_routes::table::ROUTES;
use coracle_server::http::{Trusted, respond};
use http::{Method, StatusCode};

use super::Internals as _;

/// Grants `ops` access to every path, and lets `till` list one ServiceAccount's keys.
const ROLES: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: paths}
rules: [{nonResourceURLs: ['*'], verbs: ['*']}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: paths}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: paths}
subjects: [{kind: User, name: ops}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: keys}
rules: [{apiGroups: [coracle.dev], resources: [keyvalues], resourceNames: [till], verbs: [list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: keys}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: keys}
subjects: [{kind: User, name: till}]
";

async fn start() -> Cluster {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    cluster.apply(ROLES).await.unwrap();
    cluster
}

fn user(name: &str) -> UserInfo {
    UserInfo {
        name: name.into(),
        groups: vec!["system:authenticated".into()],
        ..UserInfo::default()
    }
}

async fn status(cluster: &Cluster, user: UserInfo, method: &Method, uri: &str) -> StatusCode {
    let request = http::Request::builder().method(method).uri(uri);
    let request = request.extension(Trusted(user)).body(Body::empty());
    respond(cluster.server(), request.unwrap()).await.status()
}

#[tokio::test]
async fn every_route_refuses_the_most_privileged_user_that_lacks_its_permission() {
    let cluster = start().await;
    for route in ROUTES {
        let refused = match route.rules.permission {
            Permission::Public | Permission::DashboardLink => continue,
            Permission::DashboardUser | Permission::PerObject => UserInfo::anonymous(),
            Permission::Path => user("till"),
            Permission::Masters { .. }
            | Permission::KeyValues { .. }
            | Permission::Databases { .. }
            | Permission::Images { .. }
            | Permission::Call
            | Permission::Exec => user("ops"),
        };
        let path = route
            .full_path()
            .replace("{resource}", "pods")
            .replace(['{', '}'], "")
            .to_lowercase();
        let query = if route.rules.needs_query {
            "?name=web"
        } else {
            ""
        };
        let status = status(&cluster, refused, &route.method, &format!("{path}{query}")).await;
        assert_eq!(status, 403, "{:?}", route.id);
    }
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_query_does_not_change_whose_keys_are_authorized() {
    let cluster = start().await;
    let get = async |below: &str| {
        let uri = format!("/coracle/v1/namespaces/default/keyvalues{below}");
        status(&cluster, user("till"), &Method::GET, &uri).await
    };
    assert_eq!(get("/till/carts/keys").await, 200);
    assert_eq!(get("?serviceAccount=till").await, 403);
    assert_eq!(get("/bank/carts/keys?serviceAccount=till").await, 403);
    cluster.shutdown().await.unwrap();
}
