//! `POST /coracle/v1/namespaces/NAMESPACE/RESOURCE/NAME/call`: a call in WAVE, for `coracle call`
//! and curl.

use coracle_api::{Method, Reason, Request, Response, Status};
use coracle_apiserver::ServerOptions;
use coracle_apiserver::rbac::check_call;
use coracle_runtime_wasm::CallErrorKind;

use super::{ComponentClient, Reach};

/// The target of a call as `NAMESPACE/RESOURCE/NAME`, if the path is that of a call.
pub fn target_of(path: &str) -> Option<&str> {
    let target = path
        .strip_prefix("/coracle/v1/namespaces/")?
        .strip_suffix("/call")?;
    (target.split('/').count() == 3).then_some(target)
}

/// The client for a request, if its user may make the call.
pub fn authorize(
    reach: Reach,
    options: &ServerOptions,
    request: &Request,
) -> Result<ComponentClient, Status> {
    let view = reach.plane.views.borrow().clone();
    let target = target_of(&request.path).unwrap_or_default();
    let client =
        ComponentClient::new(target, move || reach.clone()).map_err(Status::bad_request)?;
    check_call(options, &view, request, client.target())?;
    // Ignoring an option such as `dryRun` would run a function that the client meant only to check.
    if let Some((name, _)) = request.query.iter().find(|(name, _)| name != "container") {
        return Err(Status::bad_request(format!(
            "a call has no parameter {name:?}"
        )));
    }
    match (request.method, request.param("container")) {
        (Method::Post, Some(container)) => Ok(client.container(container)),
        (Method::Post, None) => Ok(client),
        _ => Err(Status::method_not_allowed()),
    }
}

/// Makes the call. The answer is the result as a line of WAVE, or empty.
pub async fn respond(client: &ComponentClient, body: &[u8]) -> Result<Response, Status> {
    let call = str::from_utf8(body).map_err(|_| Status::bad_request("the call is not UTF-8"))?;
    let result = client.call_wave(call).await.map_err(|error| {
        let (code, reason) = match error.kind() {
            CallErrorKind::NotFound => (404, Reason::NotFound),
            CallErrorKind::Invalid => (400, Reason::BadRequest),
            CallErrorKind::Unavailable => (503, Reason::ServiceUnavailable),
            CallErrorKind::Timeout => (504, Reason::Timeout),
            CallErrorKind::Unknown => (502, Reason::InternalError),
            _ => (500, Reason::InternalError),
        };
        Status::failure(code, Some(reason), error.to_string())
    })?;
    Ok(Response::text(
        200,
        result.map_or_else(String::new, |result| result + "\n"),
    ))
}
