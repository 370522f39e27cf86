//! Spin's key-value interfaces. A store's label is the name of a bucket.

use coracle_runtime::KeyValueError;
use coracle_runtime_wasm::{Getter, Guest};
use wasmtime::component::{
    ComponentType, FutureReader, Lift, Linker, Lower, Resource, StreamReader,
};

use crate::bucket::{Bucket, Functions};
use crate::list_stream::ListStream;
use crate::{Concurrent, Single};

pub(crate) const V2: &str = "fermyon:spin/key-value@2.0.0";
pub(crate) const V3: &str = "spin:key-value/key-value@3.0.0";

#[derive(ComponentType, Lift, Lower)]
#[component(variant)]
enum Error {
    #[component(name = "store-table-full")]
    StoreTableFull,
    #[component(name = "no-such-store")]
    NoSuchStore,
    #[component(name = "access-denied")]
    AccessDenied,
    #[component(name = "other")]
    Other(String),
}

fn error(error: KeyValueError) -> Error {
    match error {
        KeyValueError::NoSuchStore => Error::NoSuchStore,
        KeyValueError::AccessDenied => Error::AccessDenied,
        KeyValueError::Other(reason) => Error::Other(reason),
    }
}

pub(crate) fn link_v2(linker: &mut Linker<Guest>, caller: Getter<Single>) -> wasmtime::Result<()> {
    let mut store = Functions {
        instance: linker.instance(V2)?,
        caller,
        error,
    };
    store.bucket("store")?;
    store.open("[static]store.open")?;
    store.method(
        "[method]store.get-keys",
        |(bucket,)| (bucket, ()),
        |bucket, ()| async move { Ok(Vec::from_iter(bucket.keys().await?.keys)) },
    )
}

pub(crate) fn link_v3(
    linker: &mut Linker<Guest>,
    caller: Getter<Concurrent>,
) -> wasmtime::Result<()> {
    let mut store = Functions {
        instance: linker.instance(V3)?,
        caller,
        error,
    };
    store.bucket("store")?;
    store.open("[static]store.open")?;
    store.instance.func_wrap_concurrent(
        "[method]store.get-keys",
        move |accessor, (bucket,): (Resource<Bucket>,)| {
            Box::pin(async move {
                let bucket = accessor
                    .with(|mut guest| caller(guest.data_mut()).table.get(&bucket).cloned())?;
                let (mut listed, outcome) = match bucket.keys().await {
                    Ok(listed) => (Some(listed), Ok(())),
                    Err(reason) => (None, Err(error(reason))),
                };
                let keys = listed
                    .as_mut()
                    .map_or_default(|it| std::mem::take(&mut it.keys));
                accessor.with(|mut guest| {
                    let stream =
                        StreamReader::new(&mut guest, ListStream::new(keys.into_iter(), listed))?;
                    let outcome = FutureReader::new(
                        &mut guest,
                        std::future::ready(wasmtime::Result::<_>::Ok(outcome)),
                    )?;
                    Ok(((stream, outcome),))
                })
            })
        },
    )
}
