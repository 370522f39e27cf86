//! `wasi:keyvalue`. Calls are forwarded to the host, and a bucket handle is just a name.

use bytes::Bytes;
use coracle_runtime::barrier::DataSource;
use coracle_runtime::{KeyValueCall, KeyValueError, KeyValueResponse};
use wasmtime::StoreContextMut;
use wasmtime::component::{
    ComponentNamedList, ComponentType, Lift, Linker, LinkerInstance, Lower, Resource, ResourceType,
};

use crate::guest::Guest;
use crate::interfaces::{Getter, Interface};

const STORE: &str = "wasi:keyvalue/store@0.2.0-draft";
const ATOMICS: &str = "wasi:keyvalue/atomics@0.2.0-draft";
const BATCH: &str = "wasi:keyvalue/batch@0.2.0-draft";

/// A marker type, since the interfaces have no state.
struct KeyValue;

/// A bucket that a guest has opened.
struct Bucket {
    name: String,
}

/// The error that a guest receives, which is the same in all drafts of `wasi:keyvalue`.
#[derive(ComponentType, Lower, Lift, Debug)]
#[component(variant)]
pub enum Error {
    /// The name is not valid for a bucket.
    #[component(name = "no-such-store")]
    NoSuchStore,
    /// The guest may not use this bucket.
    #[component(name = "access-denied")]
    AccessDenied,
    /// Any other failure, with its message.
    #[component(name = "other")]
    Other(String),
}

#[derive(ComponentType, Lower)]
#[component(record)]
struct KeyResponse {
    #[component(name = "keys")]
    keys: Vec<String>,
    #[component(name = "cursor")]
    cursor: Option<u64>,
}

impl From<KeyValueError> for Error {
    fn from(error: KeyValueError) -> Self {
        match error {
            KeyValueError::NoSuchStore => Self::NoSuchStore,
            KeyValueError::AccessDenied => Self::AccessDenied,
            KeyValueError::Other(reason) => Self::Other(reason),
        }
    }
}

type Context<'a> = StoreContextMut<'a, Guest>;

/// A bucket, the call to make on it, and a function that converts the result.
type Prepared<F> = (Resource<Bucket>, Result<KeyValueCall, KeyValueError>, F);

pub(super) fn interface() -> Interface {
    Interface::new([STORE, ATOMICS, BATCH], link, |_| KeyValue).with_data_sources()
}

async fn send(
    guest: &mut Guest,
    caller: Getter<KeyValue>,
    bucket: &str,
    call: KeyValueCall,
) -> Result<KeyValueResponse, KeyValueError> {
    let container = caller(guest).container.clone();
    let run = |barrier| container.key_value(bucket, call, barrier);
    guest.call_source(DataSource::KeyValue, run).await
}

/// Links a function that makes a single key-value call.
fn link_call<P, R, F>(
    instance: &mut LinkerInstance<'_, Guest>,
    caller: Getter<KeyValue>,
    name: &str,
    prepare: fn(P) -> Prepared<F>,
) -> wasmtime::Result<()>
where
    P: ComponentNamedList + Lift + Send + 'static,
    R: Lower + 'static,
    F: FnOnce(KeyValueResponse) -> Result<R, KeyValueError> + Send + 'static,
{
    instance.func_wrap_async(name, move |mut guest: Context<'_>, parameters: P| {
        Box::new(async move {
            let guest = guest.data_mut();
            let (bucket, call, convert) = prepare(parameters);
            let name = caller(guest).table.get(&bucket)?.name.clone();
            let response = async { send(guest, caller, &name, call?).await }.await;
            Ok((response.and_then(convert).map_err(Error::from),))
        })
    })
}

fn link(linker: &mut Linker<Guest>, caller: Getter<KeyValue>) -> wasmtime::Result<()> {
    let mut store = linker.instance(STORE)?;
    store.resource(
        "bucket",
        ResourceType::host::<Bucket>(),
        move |mut guest, handle| {
            caller(guest.data_mut())
                .table
                .delete(Resource::<Bucket>::new_own(handle))?;
            Ok(())
        },
    )?;
    store.func_wrap_async("open", move |mut guest: Context<'_>, (name,): (String,)| {
        Box::new(async move {
            let guest = guest.data_mut();
            if let Err(error) = send(guest, caller, &name, KeyValueCall::Open).await {
                return Ok((Err(Error::from(error)),));
            }
            Ok((Ok(caller(guest).table.push(Bucket { name })?),))
        })
    })?;
    link_call(&mut store, caller, "[method]bucket.get", |(bucket, key)| {
        (
            bucket,
            Ok(KeyValueCall::Get(vec![key])),
            |response: KeyValueResponse| Ok(response.value()?.map(Vec::from)),
        )
    })?;
    link_call(
        &mut store,
        caller,
        "[method]bucket.set",
        |(bucket, key, value): (_, _, Vec<u8>)| {
            (
                bucket,
                Ok(KeyValueCall::Set(vec![(key, value.into())])),
                KeyValueResponse::done,
            )
        },
    )?;
    link_call(
        &mut store,
        caller,
        "[method]bucket.delete",
        |(bucket, key)| {
            (
                bucket,
                Ok(KeyValueCall::Delete(vec![key])),
                KeyValueResponse::done,
            )
        },
    )?;
    link_call(
        &mut store,
        caller,
        "[method]bucket.exists",
        |(bucket, key)| {
            (
                bucket,
                Ok(KeyValueCall::Get(vec![key])),
                |response: KeyValueResponse| Ok(response.value()?.is_some()),
            )
        },
    )?;
    link_call(
        &mut store,
        caller,
        "[method]bucket.list-keys",
        |(bucket, after)| {
            let convert = |response: KeyValueResponse| {
                response
                    .page()
                    .map(|(keys, cursor)| KeyResponse { keys, cursor })
            };
            (bucket, Ok(KeyValueCall::Keys { after }), convert)
        },
    )?;

    link_call(
        &mut linker.instance(ATOMICS)?,
        caller,
        "increment",
        |(bucket, key, delta): (_, _, u64)| {
            // The store's counters are signed, but this interface's are unsigned.
            let delta = i64::try_from(delta)
                .map_err(|_| KeyValueError::Other(format!("a delta may be at most {}", i64::MAX)));
            (
                bucket,
                delta.map(|delta| KeyValueCall::Increment { key, delta }),
                |response: KeyValueResponse| {
                    let sum = response.number()?;
                    let negative = |_| {
                        KeyValueError::Other(format!(
                            "the value is now {sum}, and {ATOMICS} has no negative numbers"
                        ))
                    };
                    u64::try_from(sum).map_err(negative)
                },
            )
        },
    )?;

    let mut batch = linker.instance(BATCH)?;
    link_call(
        &mut batch,
        caller,
        "get-many",
        |(bucket, keys): (_, Vec<String>)| {
            (
                bucket,
                Ok(KeyValueCall::Get(keys.clone())),
                |response: KeyValueResponse| {
                    let pair = |(key, value): (String, Option<Bytes>)| {
                        value.map(|value| (key, Vec::from(value)))
                    };
                    Ok(keys
                        .into_iter()
                        .zip(response.values()?)
                        .map(pair)
                        .collect::<Vec<_>>())
                },
            )
        },
    )?;
    link_call(
        &mut batch,
        caller,
        "set-many",
        |(bucket, pairs): (_, Vec<(String, Vec<u8>)>)| {
            let pairs = pairs
                .into_iter()
                .map(|(key, value)| (key, Bytes::from(value)))
                .collect();
            (bucket, Ok(KeyValueCall::Set(pairs)), KeyValueResponse::done)
        },
    )?;
    link_call(&mut batch, caller, "delete-many", |(bucket, keys)| {
        (
            bucket,
            Ok(KeyValueCall::Delete(keys)),
            KeyValueResponse::done,
        )
    })
}
