//! `POST
//! /coracle/v1/namespaces/NAMESPACE/RESOURCE/NAME/call`: a call in WAVE notation, for `coracle
//! call` and curl.

use coracle_api::{Reason, Request, Response, Status};
use coracle_apiserver::ServerOptions;
use coracle_apiserver::rbac::check_call;
use coracle_routes::types::CallParameters;
use coracle_runtime_wasm::CallErrorKind;
use futures_util::future::BoxFuture;

use super::{CallContext, ComponentClient};

fn client(context: CallContext, target: &CallParameters) -> Result<ComponentClient, Status> {
    let name = format!("{}/{}/{}", target.namespace, target.resource, target.name);
    let client = ComponentClient::new(&name, move || context.clone())
        .map_err(|error| Status::bad_request(error.to_string()))?;
    Ok(match &target.container {
        Some(container) => client.container(container),
        None => client,
    })
}

/// Checks that the request's user may call the target.
pub fn authorize(
    context: CallContext,
    options: &ServerOptions,
    request: &Request,
    target: &CallParameters,
) -> Result<(), Status> {
    let view = context.plane.views.borrow().clone();
    check_call(options, &view, request, client(context, target)?.target())
}

/// Performs the call. The response body is the result as one line of WAVE, or empty if there is
/// none.
pub fn respond<'a>(
    context: CallContext,
    target: &'a CallParameters,
    body: &'a [u8],
    traceparent: Option<&'a str>,
) -> BoxFuture<'a, Result<Response, Status>> {
    Box::pin(async move {
        let client = client(context, target)?;
        let call =
            str::from_utf8(body).map_err(|_| Status::bad_request("the call is not UTF-8"))?;
        let mut call = client.call_wave(call);
        if let Some(traceparent) = traceparent {
            call = call.traceparent(traceparent);
        }
        let result = call.await.map_err(|error| {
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
    })
}
