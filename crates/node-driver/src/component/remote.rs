//! The messages of a dynamic call between two members. Calls to a pod in the caller's own process
//! use the same encoding and the same limits.

use bytes::Bytes;
use coracle_api::Uid;
use coracle_base::wire;
use coracle_network::CallFailure;
use coracle_network::dialer::{CalleePod, WhileTerminating, is_terminating};
use coracle_routes::table::CALL_BYTES_MAX;
use coracle_runtime_wasm::{
    Attempt, CallError, CallErrorKind, Invocation, LibraryContainer, Signature, Value,
};
use serde::{Deserialize, Serialize};

use super::CallContext;

/// The version of the messages.
const VERSION: u8 = 1;

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    node: String,
    pod: Uid,
    while_terminating: WhileTerminating,
    container: Option<String>,
    query: Query,
}

/// A request to a container.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Query {
    Signature,
    Call(Invocation),
}

/// The response from the container's member.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    Signature(Signature),
    Ended(Result<Option<Value>, CallError>),
    /// The container did not start the call.
    Refused(String),
}

impl From<Attempt<Option<Value>>> for Reply {
    fn from(attempt: Attempt<Option<Value>>) -> Self {
        match attempt {
            Attempt::Ended(result) => Self::Ended(result),
            Attempt::Refused((), reason) => Self::Refused(reason),
        }
    }
}

/// Finds the container of a pod in this process.
pub(super) fn library<T>(
    context: &CallContext,
    pod: &CalleePod,
    container: Option<&str>,
) -> Result<LibraryContainer, Attempt<T>> {
    let refused = |reason: String| Attempt::Refused((), reason);
    let runtime = context
        .libraries
        .runtime(&pod.node)
        .ok_or_else(|| refused(format!("node {:?} runs no containers now", pod.node)))?;
    if pod.while_terminating == WhileTerminating::Refuse
        && is_terminating(&context.plane.views.borrow(), &pod.pod)
    {
        return Err(refused("the pod is terminating".into()));
    }
    runtime.library(&pod.pod, container)
}

/// Sends one request to a container on any member, without retrying.
pub(super) async fn send_query(
    context: &CallContext,
    pod: &CalleePod,
    container: Option<&str>,
    query: Query,
) -> Reply {
    let CalleePod {
        node,
        pod: uid,
        while_terminating,
    } = pod.clone();
    let request = Request {
        node,
        pod: uid,
        while_terminating,
        container: container.map(str::to_owned),
        query,
    };
    let request = Bytes::from(wire::encode(&(VERSION, request)));
    if request.len() > CALL_BYTES_MAX {
        let message = format!(
            "the arguments have {} bytes, and may have at most 1 MiB",
            request.len()
        );
        return Reply::Ended(Err(CallError::new(CallErrorKind::Invalid, message)));
    }
    let reply = match context.plane.pods.call(&pod.node, request.clone()) {
        Some(sent) => sent.await,
        None => Ok(answer(context, &request).await),
    };
    match reply {
        Ok(reply) => wire::decode(&reply)
            .unwrap_or_else(|error| Reply::Ended(Err(CallError::unknown(error)))),
        // Only a request that was never sent may go to another pod. A lost one may have run.
        Err(CallFailure::NotSent(reason)) => {
            Reply::Refused(format!("node {:?} is not reachable: {reason}", pod.node))
        }
        Err(CallFailure::Lost(reason)) => Reply::Ended(Err(CallError::unknown(format!(
            "node {:?}: {reason}",
            pod.node
        )))),
    }
}

/// Handles an encoded request for a pod in this process.
pub async fn answer(context: &CallContext, bytes: &[u8]) -> Bytes {
    let reply = match wire::strip_version(VERSION, bytes).and_then(wire::decode) {
        Err(cause) => Reply::Refused(format!("the pod's member cannot read the call: {cause}")),
        Ok(Request {
            node,
            pod,
            while_terminating,
            container,
            query,
        }) => {
            match (
                library(
                    context,
                    &CalleePod {
                        node,
                        pod,
                        while_terminating,
                    },
                    container.as_deref(),
                ),
                query,
            ) {
                (Err(attempt), _) => attempt.into(),
                (Ok(library), Query::Signature) => library
                    .signature()
                    .map_or_else(|error| Reply::Ended(Err(error)), Reply::Signature),
                (Ok(library), Query::Call(invocation)) => {
                    library.invoke(invocation, bytes.len()).await.into()
                }
            }
        }
    };
    let encoded = wire::encode(&reply);
    if encoded.len() <= CALL_BYTES_MAX {
        return encoded.into();
    }
    let message = format!(
        "the function returned, but its result has {} bytes and may have at most 1 MiB",
        encoded.len()
    );
    wire::encode(&Reply::Ended(Err(CallError::new(
        CallErrorKind::ResultTooLarge,
        message,
    ))))
    .into()
}
