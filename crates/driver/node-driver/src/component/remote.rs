//! The messages of a dynamic call between two members. They have no size limit of their own, because
//! a typed call to a local pod can have none. The pod's memory limits both, and each member borrows
//! the memory for its copies.

use std::time::Duration;

use bytes::Bytes;
use coracle_api::Uid;
use coracle_api::typed::Pod;
use coracle_base::wire;
use coracle_engine::{ClusterRecord, FEATURE_LEVEL, HOST_ERRORS_LEVEL};
use coracle_network::CallFailure;
use coracle_network::dialer::{CalleePod, WhileTerminating, is_terminating};
use coracle_node::RuntimeInfo;
use coracle_runtime::budget::{Exhausted, Loan, Owner};
use coracle_runtime_wasm::{
    Attempt, CallError, CallErrorKind, CallOptions, CallUsage, ContextValue, Invocation,
    LibraryContainer, Metered, Refusal, Signature, Value,
};
use coracle_telemetry::TraceContext;
use serde::{Deserialize, Serialize};
use tracing::{Instrument as _, Span};

use super::CallContext;
use super::attempts::Attempts;

/// The version of the messages.
const VERSION: u8 = 1;
/// How long after its timeout a call still waits for the other member's reply, which has the usage.
pub(super) const REPLY_GRACE: Duration = Duration::from_millis(250);
/// A smaller reply needs no loan, so that a node without spare memory still takes ordinary calls.
const UNBORROWED_REPLY_BYTES_MAX: usize = 1 << 20;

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
enum Query {
    Signature,
    Call(Invocation, Box<SentOptions>),
}

/// The form of [`CallOptions`] between members.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct SentOptions {
    /// Relative, because the members' clocks differ.
    timeout: Option<Duration>,
    fuel: Option<u64>,
    context_json: Option<String>,
    caller_node: String,
    /// The name and the ID of the caller's tracing span.
    span_name: Option<String>,
    span_id: Option<u64>,
    traceparent: Option<String>,
}

/// The response from the container's member.
#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    /// A member that cannot read a request sends this, so later versions must keep its bytes.
    Refused(Refusal),
    Signature(Signature),
    Returned(Option<Value>, CallUsage),
    Failed(CallError),
}

type Outcome = Attempt<Option<Value>>;

impl Reply {
    fn new(outcome: Outcome) -> Self {
        match outcome {
            Attempt::Ended(Ok(result)) => Self::Returned(result.value, result.usage),
            Attempt::Ended(Err(error)) => Self::Failed(error),
            Attempt::Refused((), refusal) => Self::Refused(refusal),
        }
    }

    /// Returns a reply that every member of the cluster's feature level can read.
    fn for_level(self, level: impl FnOnce() -> u32) -> Self {
        match self {
            Self::Failed(error)
                if error.kind() == CallErrorKind::Host && level() < HOST_ERRORS_LEVEL =>
            {
                let trap = CallError::new(CallErrorKind::Trap, error.to_string());
                Self::Failed(trap.with_usage(error.usage()))
            }
            other => other,
        }
    }

    fn into_outcome(self) -> Outcome {
        match self {
            Self::Signature(_) => failed(CallError::unknown(
                "the pod's member sent an unexpected reply",
            )),
            Self::Returned(value, usage) => Attempt::Ended(Ok(Metered::new(value, usage))),
            Self::Failed(error) => failed(error),
            Self::Refused(refusal) => Attempt::Refused((), refusal),
        }
    }
}

fn failed<T>(error: CallError) -> Attempt<T> {
    Attempt::Ended(Err(error))
}

fn refused<T>(reason: String) -> Attempt<T> {
    Attempt::Refused((), Refusal::Other(reason))
}

/// Finds the container of a pod in this process.
pub(super) fn library<T>(
    context: &CallContext,
    pod: &CalleePod,
    container: Option<&str>,
) -> Result<LibraryContainer, Attempt<T>> {
    let runtime = context.nodes.libraries.runtime(&pod.node);
    let runtime =
        runtime.ok_or_else(|| refused(format!("node {:?} runs no containers now", pod.node)))?;
    if pod.while_terminating == WhileTerminating::Refuse
        && is_terminating(&context.plane.views.borrow(), &pod.pod)
    {
        return Err(refused("the pod is terminating".into()));
    }
    let found = runtime.library(&pod.pod, container);
    if matches!(found, Err(Attempt::Refused((), Refusal::NotRunning))) {
        let view = context.plane.views.borrow().clone();
        if let Some(object) = view.by_uid(&pod.pod) {
            // Otherwise the caller would wait for a library to start.
            if runs_without_wasm(Pod(&object.value(None))) {
                return Err(refused(
                    "only WebAssembly takes calls, and the pod runs none".into(),
                ));
            }
            context.nodes.pod_called(&pod.node, object);
        }
    }
    found
}

/// Returns whether other runtimes have created all of a pod's containers.
fn runs_without_wasm(pod: Pod<'_>) -> bool {
    let wasm = RuntimeInfo::wasm().scheme;
    let is_other = |id: &str| {
        id.split_once("://")
            .is_some_and(|(scheme, _)| scheme != wasm)
    };
    let mut statuses = pod.status().init_and_main_statuses().peekable();
    statuses.peek().is_some() && statuses.all(|status| is_other(status.container_id()))
}

/// Fetches the signature of the current pod, which runs on another member.
pub(super) async fn signature<T>(attempts: &Attempts<'_>) -> Result<Signature, Attempt<T>> {
    match exchange(attempts, Query::Signature).await? {
        Reply::Signature(signature) => Ok(signature),
        Reply::Failed(error) => Err(failed(error)),
        Reply::Refused(refusal) => Err(Attempt::Refused((), refusal)),
        Reply::Returned(..) => Err(refused(
            "the pod's member sent an unexpected reply".to_owned(),
        )),
    }
}

/// Offers a dynamic call to the current pod, on whichever member it runs.
pub(super) async fn call(attempts: &Attempts<'_>, invocation: &Invocation) -> Outcome {
    let outcome = match attempts.local_library() {
        Some(Ok(library)) => {
            let bytes = wire::size(invocation);
            Ok(library
                .invoke(invocation.clone(), attempts.options(), bytes)
                .await)
        }
        Some(Err(attempt)) => Err(attempt),
        None => call_remote(attempts, invocation).await,
    };
    outcome.unwrap_or_else(|outcome| outcome)
}

async fn call_remote(attempts: &Attempts<'_>, invocation: &Invocation) -> Result<Outcome, Outcome> {
    let options = attempts.options();
    let context_json = options.context.as_ref().map(ContextValue::to_json);
    let context_json = context_json.transpose().map_err(|error| {
        let message = format!("cannot send the call's context to another member: {error}");
        failed(CallError::new(CallErrorKind::Invalid, message))
    })?;
    let span = Span::current();
    let sent = SentOptions {
        timeout: options.timeout,
        fuel: options.fuel,
        context_json,
        caller_node: attempts.context().plane.node.clone(),
        span_name: span.metadata().map(|span| span.name().to_owned()),
        span_id: span.id().map(|id| id.into_u64()),
        traceparent: options.trace.map(|trace| trace.traceparent().to_owned()),
    };
    let reply = exchange(attempts, Query::Call(invocation.clone(), Box::new(sent))).await?;
    Ok(reply.into_outcome())
}

/// Sends one query to the member of the current pod, without retrying. Dropping the future closes
/// the connection, which cancels the call there.
async fn exchange<T>(attempts: &Attempts<'_>, query: Query) -> Result<Reply, Attempt<T>> {
    let context = attempts.context();
    let pod = attempts.pod();
    let request = Request {
        node: pod.node.clone(),
        pod: pod.pod.clone(),
        while_terminating: pod.while_terminating,
        container: attempts.target.container.clone(),
        query,
    };
    let request = Bytes::from(wire::encode(&(VERSION, request)));
    let reply = async {
        match context.plane.pods.call(&pod.node, request.clone()) {
            Some(sent) => sent.await,
            None => Ok(answer_at(context, &request, &|| FEATURE_LEVEL).await),
        }
    };
    let patience = attempts.options().timeout.unwrap_or(Duration::MAX);
    let reply = tokio::time::timeout(patience.saturating_add(REPLY_GRACE), reply).await;
    let node = &pod.node;
    match reply {
        Ok(Ok(reply)) => wire::decode(&reply).map_err(|error| failed(CallError::unknown(error))),
        // Only a request that was never sent may go to another pod. A lost one may have run.
        Ok(Err(CallFailure::NotSent(reason))) => {
            Err(refused(format!("node {node:?} is not reachable: {reason}")))
        }
        Ok(Err(CallFailure::Lost(reason))) => Err(failed(CallError::unknown(format!(
            "node {node:?}: {reason}"
        )))),
        Err(_) => Err(failed(CallError::new(
            CallErrorKind::Timeout,
            format!("node {node:?} did not answer within the call's timeout"),
        ))),
    }
}

/// Returns the reply to a request that this member has no memory to receive.
pub fn busy(cause: &Exhausted) -> Bytes {
    wire::encode(&Reply::Refused(Refusal::Busy(cause.to_string()))).into()
}

/// Handles another machine's encoded request for a pod in this process.
pub async fn answer(context: &CallContext, bytes: &[u8]) -> Bytes {
    let level = || ClusterRecord::level_of(&context.plane.views.borrow());
    answer_at(context, bytes, &level).await
}

/// Handles the request of a member that knows at least the feature level `level`.
async fn answer_at(context: &CallContext, bytes: &[u8], level: &(dyn Fn() -> u32 + Sync)) -> Bytes {
    let request: Request = match wire::strip_version(VERSION, bytes).and_then(wire::decode) {
        Ok(request) => request,
        Err(cause) => {
            let reason = format!("the pod's member cannot read the call: {cause}");
            return wire::encode(&Reply::new(refused(reason))).into();
        }
    };
    let pod = request.pod.clone();
    let reply = reply_to(context, request, bytes.len()).await;
    let reply = reply.for_level(level);
    encode_reply(&reply, || {
        let view = context.plane.views.borrow();
        let owner = view.by_uid(&pod).map(|pod| pod.key()).map_or_else(
            || Owner::pod("", "(deleted)"),
            |key| Owner::pod(&key.namespace, &key.name),
        );
        context.nodes.budgets.spare_memory().loan(&owner)
    })
}

/// Encodes a reply. A large result outlives its instance until the caller's member has read it, so
/// it holds a loan for that long.
fn encode_reply(reply: &Reply, loan: impl FnOnce() -> Loan) -> Bytes {
    struct Borrowed {
        bytes: Vec<u8>,
        _loan: Loan,
    }
    impl AsRef<[u8]> for Borrowed {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    let bytes = wire::encode(reply);
    let usage = match reply {
        Reply::Returned(_, usage) if bytes.len() > UNBORROWED_REPLY_BYTES_MAX => *usage,
        _ => return bytes.into(),
    };
    let loan = loan();
    if let Err(cause) = loan.try_grow(bytes.len() as u64) {
        let message =
            format!("the function returned, but its member cannot send the result: {cause}");
        let error = CallError::new(CallErrorKind::ResultTooLarge, message).with_usage(usage);
        return wire::encode(&Reply::Failed(error)).into();
    }
    Bytes::from_owner(Borrowed { bytes, _loan: loan })
}

async fn reply_to(context: &CallContext, request: Request, bytes: usize) -> Reply {
    let pod = CalleePod {
        node: request.node,
        pod: request.pod,
        while_terminating: request.while_terminating,
    };
    let library = library(context, &pod, request.container.as_deref());
    match (request.query, library) {
        (_, Err(outcome)) => Reply::new(outcome),
        (Query::Signature, Ok(library)) => {
            let signature = library.signature().await;
            signature.map_or_else(Reply::new, Reply::Signature)
        }
        (Query::Call(invocation, sent), Ok(library)) => {
            continue_call(&library, invocation, *sent, bytes).await
        }
    }
}

/// Runs another member's call with its options.
async fn continue_call(
    library: &LibraryContainer,
    invocation: Invocation,
    sent: SentOptions,
    bytes: usize,
) -> Reply {
    // A span of the `tracing` crate cannot leave its process, so this one says which it continues.
    let span = tracing::info_span!(
        "call",
        caller.node = sent.caller_node,
        caller.span = sent.span_name,
        caller.span_id = sent.span_id,
    );
    let trace = sent.traceparent.as_deref().and_then(TraceContext::new);
    let options = CallOptions {
        timeout: sent.timeout,
        fuel: sent.fuel,
        context: sent.context_json.as_deref().map(ContextValue::from_json),
        trace: trace.map(Box::new),
    };
    let call = library.invoke(invocation, options, bytes);
    Reply::new(call.instrument(span).await)
}

#[cfg(test)]
mod tests {
    use coracle_runtime::budget::SpareMemory;

    use super::*;

    #[test]
    fn a_large_result_borrows_its_memory_until_it_has_been_sent() {
        let spare = SpareMemory::default();
        let send = |bytes: usize| {
            let result = Some(Value::String("x".repeat(bytes)));
            let reply = Reply::Returned(result, CallUsage::default());
            encode_reply(&reply, || spare.loan(&Owner::pod("shop", "pricing")))
        };
        let unsent = send(2 << 20);
        assert_eq!(spare.lent(), unsent.len() as u64);
        drop(unsent);
        assert_eq!(spare.lent(), 0);

        spare.set_limit(0);
        assert!(matches!(
            wire::decode(&send(1_000)),
            Ok(Reply::Returned(..))
        ));
        let Ok(Reply::Failed(error)) = wire::decode(&send(2 << 20)) else {
            panic!("the result was sent without a loan");
        };
        assert_eq!(error.kind(), CallErrorKind::ResultTooLarge);
    }

    /// The bytes of a [`request`] before its query.
    const HEADER: &[u8] = b"\x01\x01n\x01p\x01\x01\x01c";

    fn request(query: Query) -> Vec<u8> {
        let request = Request {
            node: "n".into(),
            pod: "p".into(),
            while_terminating: WhileTerminating::Refuse,
            container: Some("c".into()),
            query,
        };
        wire::encode(&(VERSION, request))
    }

    #[track_caller]
    fn assert_query(query: Query, bytes: &[u8]) {
        let expected = [HEADER, bytes].concat();
        assert_eq!(request(query), expected);
        let body = wire::strip_version(VERSION, &expected).unwrap();
        let read: Request = wire::decode(body).unwrap();
        assert_eq!(wire::encode(&read), body);
    }

    #[track_caller]
    fn assert_reply(reply: &Reply, bytes: &[u8]) {
        assert_eq!(wire::encode(reply), bytes);
        let read: Reply = wire::decode(bytes).unwrap();
        assert_eq!(wire::encode(&read), bytes);
    }

    fn wave() -> Invocation {
        Invocation::Wave("f()".into())
    }

    fn some_usage() -> CallUsage {
        let mut usage = CallUsage::default();
        usage.fuel = Some(7);
        usage.cpu_time = Duration::new(1, 2);
        usage.peak_memory = 9;
        usage.shared_instance = Some(3);
        usage
    }

    fn returned() -> Outcome {
        Attempt::Ended(Ok(Metered::new(Some(Value::U32(5)), some_usage())))
    }

    fn trapped() -> Outcome {
        failed(CallError::new(CallErrorKind::Trap, "x").with_usage(some_usage()))
    }

    #[test]
    fn a_failure_of_the_host_is_a_trap_until_all_members_know_its_kind() {
        let error = CallError::new(CallErrorKind::Host, "x").with_usage(some_usage());
        let at = |level| wire::encode(&Reply::Failed(error.clone()).for_level(|| level));
        assert_eq!(
            at(HOST_ERRORS_LEVEL - 1),
            wire::encode(&Reply::new(trapped()))
        );
        assert_eq!(
            at(HOST_ERRORS_LEVEL),
            wire::encode(&Reply::Failed(error.clone()))
        );
    }

    #[test]
    fn queries_keep_their_bytes() {
        assert_query(Query::Signature, b"\x00");
        let options = SentOptions {
            timeout: Some(Duration::new(1, 2)),
            fuel: Some(7),
            context_json: Some("4".into()),
            caller_node: "m".into(),
            span_name: Some("s".into()),
            span_id: Some(9),
            traceparent: Some("t".into()),
        };
        assert_query(
            Query::Call(wave(), Box::new(options)),
            b"\x01\x01\x03f()\x01\x01\x02\x01\x07\x01\x014\x01m\x01\x01s\x01\x09\x01\x01t",
        );
        let values = vec![Value::Bool(true), Value::Flags(vec!["a".into()])];
        assert_eq!(
            wire::encode(&Invocation::Values("f".into(), values)),
            b"\x00\x01f\x02\x00\x01\x15\x01\x01a",
        );
    }

    #[test]
    fn replies_keep_their_bytes() {
        assert_reply(&Reply::Refused(Refusal::NotRunning), b"\x00\x00");
        assert_reply(&Reply::Refused(Refusal::Busy("x".into())), b"\x00\x01\x01x");
        assert_reply(&Reply::new(refused("x".into())), b"\x00\x02\x01x");
        let signature: Signature = wire::decode(b"\x01t\x01\x01f\x00").unwrap();
        assert_reply(&Reply::Signature(signature), b"\x01\x01t\x01\x01f\x00");
        assert_reply(
            &Reply::new(returned()),
            b"\x02\x01\x06\x05\x01\x07\x01\x02\x09\x01\x03",
        );
        assert_reply(
            &Reply::new(trapped()),
            b"\x03\x03\x01x\x01\x07\x01\x02\x09\x01\x03",
        );
    }
}
