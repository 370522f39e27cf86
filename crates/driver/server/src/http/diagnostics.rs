//! Serves profiles and core dumps from any member, by forwarding a request to the member that runs
//! the pod. `routes.rs` has already authorized each request.

use std::time::Duration;

use axum::body::Body;
use coracle_api::resources::PODS;
use coracle_api::{ObjectKey, Status, UserInfo};
use coracle_apiserver::choose_container;
use coracle_node_driver::diagnostics::Target;
use coracle_routes::table::RecordProfile;
use coracle_routes::types::ContainerParameters;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, Response};

use super::HttpServer;
use super::routes::reply;

/// What a client wants from a container.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted {
    Profile(Duration),
    CoreDump,
}

pub(super) async fn respond(
    server: &HttpServer,
    parts: &Parts,
    user: &UserInfo,
    named: &ContainerParameters,
    wanted: Wanted,
) -> Result<Response<Body>, Status> {
    let target = find(server, named)?;
    if let Some((network, member)) = server.api.peers.remote_member(&target.node) {
        let mut parts = parts.clone();
        let forwarded = network.proxy_request(member, user, &mut parts, Body::empty(), ());
        return forwarded.await;
    }
    let runtimes = &server.api.nodes.libraries;
    match wanted {
        Wanted::Profile(duration) => {
            let profile = target.profile(runtimes, duration).await?;
            Ok(reply(RecordProfile, &profile))
        }
        Wanted::CoreDump => {
            let mut response = Response::new(Body::from_stream(target.core_dump(runtimes)?));
            let binary = HeaderValue::from_static("application/octet-stream");
            response.headers_mut().insert(CONTENT_TYPE, binary);
            Ok(response)
        }
    }
}

fn find(server: &HttpServer, named: &ContainerParameters) -> Result<Target, Status> {
    let view = server.replica.view();
    let not_found = || Status::not_found(&PODS, &named.name);
    let key = ObjectKey::new(PODS, &named.namespace, &named.name);
    let pod = view.object(&key).ok_or_else(not_found)?;
    let requested = named.container.as_deref().unwrap_or_default();
    let container = choose_container(&pod.value(None), requested)?;
    let node = pod.attribute("spec.nodeName");
    if node.is_empty() {
        let message = format!("pod {} does not have a host assigned", named.name);
        return Err(Status::bad_request(message));
    }
    Ok(Target {
        node: node.to_owned(),
        pod: pod.metadata().uid.clone().ok_or_else(not_found)?,
        container,
    })
}
