//! The second draft of `wasi:keyvalue`, which adds compare-and-swap and negative numbers.

use bytes::Bytes;
use coracle_runtime::{KeyValueCall, KeyValueError, KeyValueResponse};
use coracle_runtime_wasm::{Getter, Guest, Held, WasiKeyValueError as Error};
use wasmtime::StoreContextMut;
use wasmtime::component::{ComponentType, Linker, Lower, Resource};

use crate::Single;
use crate::bucket::{Bucket, Functions, Outcome};

const STORE: &str = "wasi:keyvalue/store@0.2.0-draft2";
const ATOMICS: &str = "wasi:keyvalue/atomics@0.2.0-draft2";
const BATCH: &str = "wasi:keyvalue/batch@0.2.0-draft2";
pub(crate) const NAMES: [&str; 3] = [STORE, ATOMICS, BATCH];

type Context<'a> = StoreContextMut<'a, Guest>;

#[derive(ComponentType, Lower)]
#[component(variant)]
enum CasError {
    #[component(name = "store-error")]
    Store(Error),
    #[component(name = "cas-failed")]
    Failed(Resource<Cas>),
}

#[derive(ComponentType, Lower)]
#[component(record)]
struct KeyResponse {
    keys: Vec<String>,
    cursor: Option<String>,
}

/// A key with the value that a swap expects.
struct Cas {
    bucket: Bucket,
    key: String,
    current: Option<Bytes>,
    _held: Held,
}

impl Cas {
    fn new(bucket: Bucket, key: String, response: KeyValueResponse) -> Outcome<Self> {
        let current = response.value()?;
        let held = bucket.hold(key.len() + current.as_ref().map_or(0, Bytes::len))?;
        Ok(Self {
            bucket,
            key,
            current,
            _held: held,
        })
    }

    /// Attempts the swap. If the key's value has changed, returns a new `Cas` that expects the new
    /// value.
    async fn swap(self, value: Vec<u8>) -> Outcome<Option<Self>> {
        let call = KeyValueCall::Swap {
            key: self.key.clone(),
            expected: self.current,
            value: value.into(),
        };
        match self.bucket.call(call).await? {
            KeyValueResponse::Done => Ok(None),
            found => Self::new(self.bucket, self.key, found).map(Some),
        }
    }
}

async fn list_keys(bucket: Bucket, cursor: Option<String>) -> Outcome<KeyResponse> {
    let unknown = |_| KeyValueError::Other("the cursor is not one that list-keys gave".into());
    let after = cursor
        .map(|cursor| cursor.parse())
        .transpose()
        .map_err(unknown)?;
    let (keys, next) = bucket.call(KeyValueCall::Keys { after }).await?.page()?;
    Ok(KeyResponse {
        keys,
        cursor: next.map(|next| next.to_string()),
    })
}

async fn read_many(bucket: Bucket, keys: Vec<String>) -> Outcome<Vec<(String, Option<Vec<u8>>)>> {
    let values = bucket
        .call(KeyValueCall::Get(keys.clone()))
        .await?
        .values()?;
    Ok(keys
        .into_iter()
        .zip(values.into_iter().map(|value| value.map(Vec::from)))
        .collect())
}

async fn write_many(bucket: Bucket, pairs: Vec<(String, Vec<u8>)>) -> Outcome<()> {
    bucket
        .call(KeyValueCall::Set(
            pairs
                .into_iter()
                .map(|(key, value)| (key, value.into()))
                .collect(),
        ))
        .await?
        .done()
}

async fn delete_many(bucket: Bucket, keys: Vec<String>) -> Outcome<()> {
    bucket.call(KeyValueCall::Delete(keys)).await?.done()
}

async fn increment(bucket: Bucket, key: String, delta: i64) -> Outcome<i64> {
    bucket
        .call(KeyValueCall::Increment { key, delta })
        .await?
        .number()
}

pub(crate) fn link(linker: &mut Linker<Guest>, caller: Getter<Single>) -> wasmtime::Result<()> {
    let mut store = Functions {
        instance: linker.instance(STORE)?,
        caller,
        error: Error::from,
    };
    store.bucket("bucket")?;
    store.open("open")?;
    store.method("[method]bucket.list-keys", |pair| pair, list_keys)?;

    let mut batch = Functions {
        instance: linker.instance(BATCH)?,
        caller,
        error: Error::from,
    };
    batch.method("get-many", |pair| pair, read_many)?;
    batch.method("set-many", |pair| pair, write_many)?;
    batch.method("delete-many", |pair| pair, delete_many)?;

    let mut atomics = Functions {
        instance: linker.instance(ATOMICS)?,
        caller,
        error: Error::from,
    };
    atomics.method(
        "increment",
        |(bucket, key, delta)| (bucket, (key, delta)),
        |bucket, (key, delta)| increment(bucket, key, delta),
    )?;
    atomics.resource::<Cas>("cas")?;
    let atomics = &mut atomics.instance;
    atomics.func_wrap_async(
        "[static]cas.new",
        move |mut guest: Context<'_>, (bucket, key): (Resource<Bucket>, String)| {
            Box::new(async move {
                let bucket = caller(guest.data_mut()).table.get(&bucket)?.clone();
                let found = bucket.call(KeyValueCall::Get(vec![key.clone()])).await;
                Ok(
                    (match found.and_then(|found| Cas::new(bucket, key, found)) {
                        Ok(cas) => Ok(caller(guest.data_mut()).table.push(cas)?),
                        Err(reason) => Err(Error::from(reason)),
                    },),
                )
            })
        },
    )?;
    atomics.func_wrap(
        "[method]cas.current",
        move |mut guest: Context<'_>, (cas,): (Resource<Cas>,)| {
            Ok((Ok::<_, Error>(
                caller(guest.data_mut())
                    .table
                    .get(&cas)?
                    .current
                    .clone()
                    .map(Vec::from),
            ),))
        },
    )?;
    atomics.func_wrap_async(
        "swap",
        move |mut guest: Context<'_>, (cas, value): (Resource<Cas>, Vec<u8>)| {
            Box::new(async move {
                let cas = caller(guest.data_mut()).table.delete(cas)?;
                Ok((match cas.swap(value).await {
                    Ok(None) => Ok(()),
                    Ok(Some(next)) => {
                        Err(CasError::Failed(caller(guest.data_mut()).table.push(next)?))
                    }
                    Err(reason) => Err(CasError::Store(reason.into())),
                },))
            })
        },
    )
}
