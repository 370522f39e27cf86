//! Key-value calls that pass through the faults of stores.

use coracle_runtime::activity::StoreOutcome;
use coracle_runtime::{KeyValueCall, KeyValueError, KeyValueFuture, KeyValueResponse, StoreMishap};

use super::{Caller, Request, excerpt, list, quoted};

impl Caller {
    /// Wraps `answer`, which makes the call when it is first polled.
    pub(in crate::node) fn key_value(
        self,
        bucket: &str,
        call: &KeyValueCall,
        answer: KeyValueFuture,
    ) -> KeyValueFuture {
        let bucket = if bucket.is_empty() { "default" } else { bucket };
        let request = Request {
            text: format!("kv {}: {}", excerpt(bucket), describe(call)),
            is_commit: call.is_write(),
        };
        Box::pin(async move {
            let pending = self.begin(request).await;
            let interrupted = || KeyValueError::Other(StoreMishap::REASON.to_owned());
            let result = match pending.effect.mishap {
                None => answer.await,
                Some(StoreMishap::Refusal | StoreMishap::LostRequest) => Err(interrupted()),
                Some(StoreMishap::LostReply) => answer.await.and_then(|_| Err(interrupted())),
            };
            let outcome = match &result {
                Ok(response) => StoreOutcome::Succeeded(describe_response(response)),
                Err(KeyValueError::Other(message)) => StoreOutcome::Failed(excerpt(message)),
                Err(error) => StoreOutcome::Rejected(error.to_string()),
            };
            pending.end(outcome).await;
            result
        })
    }
}

fn describe(call: &KeyValueCall) -> String {
    let names = |keys: &[String]| list(keys, |key| quoted(key.as_bytes()));
    match call {
        KeyValueCall::Open => "open".to_owned(),
        KeyValueCall::Get(keys) => format!("get {}", names(keys)),
        KeyValueCall::Set(pairs) => {
            format!("set {}", list(pairs, |(key, value)| assignment(key, value)))
        }
        KeyValueCall::Delete(keys) => format!("delete {}", names(keys)),
        KeyValueCall::Keys { .. } => "list keys".to_owned(),
        KeyValueCall::Increment { key, delta } => {
            format!("increment {} by {delta}", quoted(key.as_bytes()))
        }
        KeyValueCall::Swap {
            key,
            expected,
            value,
        } => {
            let expected = optional(expected.as_deref());
            format!("set {} if it is {expected}", assignment(key, value))
        }
    }
}

fn describe_response(response: &KeyValueResponse) -> String {
    match response {
        KeyValueResponse::Done => String::new(),
        KeyValueResponse::Values(values) => list(values, |value| optional(value.as_deref())),
        KeyValueResponse::Keys { keys, .. } => list(keys, |key| quoted(key.as_bytes())),
        KeyValueResponse::Number(number) => number.to_string(),
    }
}

fn assignment(key: &str, value: &[u8]) -> String {
    format!("{} to {}", quoted(key.as_bytes()), quoted(value))
}

fn optional(value: Option<&[u8]>) -> String {
    value.map_or_else(|| "absent".to_owned(), quoted)
}
