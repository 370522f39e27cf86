//! The messages of a dynamic call between two members. Calls to a pod in the caller's own process
//! use the same encoding and the same limits.

use bytes::Bytes;
use coracle_api::Uid;
use coracle_base::wire;
use coracle_network::Unanswered;
use coracle_network::dialer::{CalleePod, WhileEnding, is_ending};
use coracle_routes::table::CALL_BYTES_MAX;
use coracle_runtime_wasm::{
    Attempt, CallError, CallErrorKind, Invocation, LibraryContainer, Signature, Value,
};
use serde::{Deserialize, Serialize};

use super::Reach;

/// The version of the messages.
const VERSION: u8 = 1;

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    node: String,
    pod: Uid,
    while_ending: WhileEnding,
    container: Option<String>,
    question: Question,
}

/// A request to a container.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Question {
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
            Attempt::Ended(ended) => Self::Ended(ended),
            Attempt::Refused((), why) => Self::Refused(why),
        }
    }
}

/// Finds the container of a pod in this process.
pub(super) fn library<T>(
    reach: &Reach,
    pod: &CalleePod,
    container: Option<&str>,
) -> Result<LibraryContainer, Attempt<T>> {
    let refused = |why: String| Attempt::Refused((), why);
    let runtime = reach
        .libraries
        .runtime(&pod.node)
        .ok_or_else(|| refused(format!("node {:?} runs no programs now", pod.node)))?;
    if pod.while_ending == WhileEnding::Refuse && is_ending(&reach.plane.views.borrow(), &pod.pod) {
        return Err(refused("the pod is ending".into()));
    }
    runtime.library(&pod.pod, container)
}

/// Sends one request to a container on any member, without retrying.
pub(super) async fn ask(
    reach: &Reach,
    pod: &CalleePod,
    container: Option<&str>,
    question: Question,
) -> Reply {
    let CalleePod {
        node,
        pod: uid,
        while_ending,
    } = pod.clone();
    let request = Request {
        node,
        pod: uid,
        while_ending,
        container: container.map(str::to_owned),
        question,
    };
    let request = Bytes::from(wire::encode(&(VERSION, request)));
    if request.len() > CALL_BYTES_MAX {
        let message = format!(
            "the arguments have {} bytes, and may have 1 MiB",
            request.len()
        );
        return Reply::Ended(Err(CallError::new(CallErrorKind::Invalid, message)));
    }
    let reply = match reach.plane.pods.call(&pod.node, request.clone()) {
        Some(sent) => sent.await,
        None => Ok(answer(reach, &request).await),
    };
    match reply {
        Ok(reply) => wire::decode(&reply)
            .unwrap_or_else(|damage| Reply::Ended(Err(CallError::unknown(damage)))),
        // Only a request that was never sent may go to another pod. A lost one may have run.
        Err(Unanswered::NotSent(why)) => {
            Reply::Refused(format!("node {:?} is not reachable: {why}", pod.node))
        }
        Err(Unanswered::Lost(why)) => Reply::Ended(Err(CallError::unknown(format!(
            "node {:?}: {why}",
            pod.node
        )))),
    }
}

/// Handles an encoded request for a pod in this process.
pub async fn answer(reach: &Reach, bytes: &[u8]) -> Bytes {
    let reply = match wire::strip_version(VERSION, bytes).and_then(wire::decode) {
        Err(damage) => Reply::Refused(format!("the pod's member cannot read the call: {damage}")),
        Ok(Request {
            node,
            pod,
            while_ending,
            container,
            question,
        }) => {
            match (
                library(
                    reach,
                    &CalleePod {
                        node,
                        pod,
                        while_ending,
                    },
                    container.as_deref(),
                ),
                question,
            ) {
                (Err(attempt), _) => attempt.into(),
                (Ok(library), Question::Signature) => library
                    .signature()
                    .map_or_else(|error| Reply::Ended(Err(error)), Reply::Signature),
                (Ok(library), Question::Call(invocation)) => {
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
        "the function returned, but its result has {} bytes and may have 1 MiB",
        encoded.len()
    );
    wire::encode(&Reply::Ended(Err(CallError::new(
        CallErrorKind::ResultTooLarge,
        message,
    ))))
    .into()
}
