//! The labels of a request in kube-apiserver's metrics. Only served resources get labels, so a
//! client cannot invent new ones.

use coracle_api::{Method, Registry, Request};

use super::Verb;
use super::path::{self, Target};

/// The labels of `apiserver_request_total`, without the code. All but the verb are empty for a path
/// that names no served resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RequestLabels {
    /// The HTTP method, or `LIST`, `WATCH` or `APPLY`.
    pub verb: &'static str,
    /// The API group; empty for the core group.
    pub group: String,
    pub version: String,
    /// The plural name of the resource.
    pub resource: String,
    /// The subresource, such as `status`.
    pub subresource: String,
    /// `resource` for one object, otherwise `namespace` or `cluster`.
    pub scope: &'static str,
}

impl RequestLabels {
    /// Derives the labels from the request's method, path, query and content type.
    pub fn of(registry: &Registry, request: &Request) -> Self {
        let is_apply = request
            .content_type
            .as_ref()
            .is_some_and(|name| name.starts_with("application/apply-patch"));
        let method = match request.method {
            Method::Get => "GET",
            Method::Head => "HEAD",
            Method::Options => "OPTIONS",
            Method::Post => "POST",
            Method::Put => "PUT",
            Method::Patch if is_apply => "APPLY",
            Method::Patch => "PATCH",
            Method::Delete => "DELETE",
        };
        let unserved = Self {
            verb: method,
            ..Self::default()
        };
        let Target::Resource(path) = path::parse(&request.path) else {
            return unserved;
        };
        let Some(resource) = registry.by_path(&path.group, &path.version, &path.resource) else {
            return unserved;
        };
        if !path.subresource.is_empty() && resource.subresource(&path.subresource).is_none() {
            return unserved;
        }
        let verb = match Verb::of(request, &path) {
            Some(Verb::List) => "LIST",
            Some(Verb::Watch) => "WATCH",
            _ => method,
        };
        let scope = match (
            path.name.is_empty() && request.method != Method::Post,
            path.namespace.is_empty(),
        ) {
            (false, _) => "resource",
            (true, false) => "namespace",
            (true, true) => "cluster",
        };
        let path::ResourcePath {
            group,
            version,
            resource,
            subresource,
            ..
        } = path;
        Self {
            verb,
            group,
            version,
            resource,
            subresource,
            scope,
        }
    }
}
