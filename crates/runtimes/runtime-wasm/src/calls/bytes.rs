//! Dynamic calls of functions that take bytes and return bytes.
//!
//! wasmtime's dynamic values have a whole `Val` for each byte of a list. Its typed calls copy the
//! list at once, but their types must be known here, so only the usual ones are.

use bytes::Bytes;
use wasmtime::component::types::ComponentFunc;
use wasmtime::component::{Func, Lift, Lower, Type};

use crate::admission::job::CallStore;
use crate::exports::value::Value;

/// What a function returns whose only parameter is a `list<u8>`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Returns {
    /// `list<u8>`
    Bytes,
    /// `result<list<u8>, string>`
    BytesOrText,
}

/// The Rust type of one of the [`Returns`].
pub(super) trait Returned: Lift + Lower + Send + Sync + Sized + 'static {
    fn into_value(self) -> Value;

    fn from_value(value: Value) -> Option<Self>;
}

impl Returns {
    pub(super) fn of(function: &ComponentFunc) -> Option<Self> {
        let is_bytes = |ty: &Type| matches!(ty, Type::List(list) if list.ty() == Type::U8);
        if function.params().len() != 1 || !function.params().all(|(_, ty)| is_bytes(&ty)) {
            return None;
        }
        match function.results().next()? {
            Type::Result(result) if is_bytes(&result.ok()?) && result.err()? == Type::String => {
                Some(Self::BytesOrText)
            }
            other => is_bytes(&other).then_some(Self::Bytes),
        }
    }

    pub(super) async fn call(
        self,
        store: CallStore,
        function: Func,
        argument: Bytes,
    ) -> wasmtime::Result<Value> {
        match self {
            Self::Bytes => call::<Bytes>(store, function, argument).await,
            Self::BytesOrText => call::<Result<Bytes, String>>(store, function, argument).await,
        }
    }
}

async fn call<R: Returned>(
    mut store: CallStore,
    function: Func,
    argument: Bytes,
) -> wasmtime::Result<Value> {
    let typed = function.typed::<(Bytes,), (R,)>(&store)?;
    let (result,) = typed.call_async(&mut store, (argument,)).await?;
    Ok(result.into_value())
}

impl Returned for Bytes {
    fn into_value(self) -> Value {
        Value::Bytes(self)
    }

    fn from_value(value: Value) -> Option<Self> {
        match value {
            Value::Bytes(bytes) => Some(bytes),
            _ => None,
        }
    }
}

impl Returned for Result<Bytes, String> {
    fn into_value(self) -> Value {
        let payload = |value| Some(Box::new(value));
        let result = self.map(Value::Bytes).map_err(Value::String);
        Value::Result(result.map(payload).map_err(payload))
    }

    fn from_value(value: Value) -> Option<Self> {
        match value {
            Value::Result(Ok(Some(bytes))) => Bytes::from_value(*bytes).map(Ok),
            Value::Result(Err(Some(error))) => match *error {
                Value::String(text) => Some(Err(text)),
                _ => None,
            },
            _ => None,
        }
    }
}
