//! An open bucket, with the operations that all versions share, and helpers for linking its
//! methods.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_runtime::barrier::{Barrier, DataSource};
use coracle_runtime::{KeyValueCall, KeyValueError, KeyValueResponse};
use coracle_runtime_wasm::{Caller, ContainerHandle, Getter, Guest, Held, HoldError};
use wasmtime::StoreContextMut;
use wasmtime::component::{
    ComponentNamedList, Lift, LinkerInstance, Lower, Resource, ResourceType,
};

/// The maximum number of pages read when listing all keys, since otherwise only the server decides
/// when the pages end.
const PAGES_MAX: usize = 10_000;
/// The memory overhead of each key in a list.
const KEY_OVERHEAD_BYTES: usize = 64;

pub(crate) type Outcome<T> = Result<T, KeyValueError>;

/// A container's state, which is empty. The parameter exists because each `Interface` needs its own
/// state type.
pub(crate) struct State<const IS_CONCURRENT: bool>;

/// A bucket of the calling container.
#[derive(Clone)]
pub(crate) struct Bucket {
    container: ContainerHandle,
    name: Arc<str>,
    /// Only the copy that [`Self::call_alone`] makes for one host call may share a barrier.
    barrier: Barrier,
}

/// All keys of a bucket, with the memory that they occupy.
pub(crate) struct Keys {
    pub(crate) keys: BTreeSet<String>,
    _held: Held,
}

impl Bucket {
    /// The bucket may not exist until [`Self::open`] has succeeded.
    pub(crate) fn new<const C: bool>(caller: &Caller<'_, State<C>>, name: String) -> Self {
        Self {
            container: caller.container.clone(),
            name: name.into(),
            barrier: Barrier::New,
        }
    }

    /// Charges the container for bytes that the host holds, until the result is dropped. A guest
    /// may have thousands of handles and concurrent calls.
    pub(crate) fn hold(&self, bytes: usize) -> Outcome<Held> {
        self.container.memory().hold(bytes).map_err(no_memory)
    }

    pub(crate) async fn call(&self, call: KeyValueCall) -> Outcome<KeyValueResponse> {
        self.container
            .key_value(&self.name, call, self.barrier)
            .await
    }

    /// Runs an operation while its instance does nothing else. It must not keep the bucket.
    async fn call_alone<R, F: Future<Output = Outcome<R>>>(
        self,
        guest: &mut Guest,
        operation: impl FnOnce(Self) -> F,
    ) -> Outcome<R> {
        let run = |barrier| operation(Self { barrier, ..self });
        guest.call_source(DataSource::KeyValue, run).await
    }

    async fn open(self) -> Outcome<()> {
        let _held = self.hold(self.name.len())?;
        self.call(KeyValueCall::Open).await?.done()
    }

    pub(crate) async fn get(self, key: String) -> Outcome<Option<Vec<u8>>> {
        let _held = self.hold(key.len())?;
        Ok(self
            .call(KeyValueCall::Get(vec![key]))
            .await?
            .value()?
            .map(Vec::from))
    }

    pub(crate) async fn exists(self, key: String) -> Outcome<bool> {
        Ok(self.get(key).await?.is_some())
    }

    pub(crate) async fn set(self, key: String, value: Vec<u8>) -> Outcome<()> {
        let _held = self.hold(key.len() + value.len())?;
        self.call(KeyValueCall::Set(vec![(key, value.into())]))
            .await?
            .done()
    }

    pub(crate) async fn delete(self, key: String) -> Outcome<()> {
        let _held = self.hold(key.len())?;
        self.call(KeyValueCall::Delete(vec![key])).await?.done()
    }

    /// Reads all pages. A server may repeat a key, so the result is a set.
    pub(crate) async fn keys(self) -> Outcome<Keys> {
        let mut keys = BTreeSet::new();
        let mut held = self.hold(0)?;
        let mut after = None;
        for _ in 0..PAGES_MAX {
            let (page, next) = self.call(KeyValueCall::Keys { after }).await?.page()?;
            let bytes: usize = page.iter().map(|key| key.len() + KEY_OVERHEAD_BYTES).sum();
            held.grow_to(held.bytes() + bytes).map_err(no_memory)?;
            keys.extend(page);
            after = next;
            if after.is_none() {
                return Ok(Keys { keys, _held: held });
            }
        }
        Err(KeyValueError::Other(format!(
            "the list of keys has more than {PAGES_MAX} pages"
        )))
    }
}

fn no_memory(error: HoldError) -> KeyValueError {
    KeyValueError::Other(format!("no memory is left for keys and values: {error}"))
}

/// A helper for linking the functions of one key-value WIT interface. `E` is the interface's error
/// type.
pub(crate) struct Functions<'a, const C: bool, E> {
    pub(crate) instance: LinkerInstance<'a, Guest>,
    pub(crate) caller: Getter<State<C>>,
    pub(crate) error: fn(KeyValueError) -> E,
}

impl<const C: bool, E: Lower + 'static> Functions<'_, C, E> {
    pub(crate) fn resource<R: 'static>(&mut self, name: &str) -> wasmtime::Result<()> {
        let caller = self.caller;
        self.instance
            .resource(name, ResourceType::host::<R>(), move |mut guest, handle| {
                caller(guest.data_mut())
                    .table
                    .delete(Resource::<R>::new_own(handle))?;
                Ok(())
            })
    }

    /// Links the function that opens a bucket.
    pub(crate) fn open(&mut self, name: &str) -> wasmtime::Result<()> {
        let caller = self.caller;
        let error = self.error;
        let handle = move |guest: &mut Guest, opened: Outcome<Bucket>| -> wasmtime::Result<_> {
            Ok((opened
                .map(|bucket| caller(guest).table.push(bucket))
                .map_or_else(|reason| Ok(Err(error(reason))), |pushed| pushed.map(Ok))?,))
        };
        if C {
            return self.instance.func_wrap_concurrent(
                name,
                move |accessor, (label,): (String,)| {
                    Box::pin(async move {
                        let bucket = accessor
                            .with(|mut guest| Bucket::new(&caller(guest.data_mut()), label));
                        let opened = bucket.clone().open().await.map(|()| bucket);
                        accessor.with(|mut guest| handle(guest.data_mut(), opened))
                    })
                },
            );
        }
        self.instance.func_wrap_async(
            name,
            move |mut guest: StoreContextMut<'_, Guest>, (label,): (String,)| {
                Box::new(async move {
                    let guest = guest.data_mut();
                    let bucket = Bucket::new(&caller(guest), label);
                    let opened = bucket.clone().call_alone(guest, Bucket::open).await;
                    handle(guest, opened.map(|()| bucket))
                })
            },
        )
    }

    /// Links a function whose first parameter is a bucket. `split` separates the bucket from the
    /// other parameters.
    pub(crate) fn method<P, A, R, F>(
        &mut self,
        name: &str,
        split: fn(P) -> (Resource<Bucket>, A),
        run: fn(Bucket, A) -> F,
    ) -> wasmtime::Result<()>
    where
        P: ComponentNamedList + Lift + 'static,
        A: Send + 'static,
        R: Lower + 'static,
        F: Future<Output = Outcome<R>> + Send + 'static,
    {
        let caller = self.caller;
        let error = self.error;
        let find = move |guest: &mut Guest, parameters: P| -> wasmtime::Result<(Bucket, A)> {
            let (bucket, arguments) = split(parameters);
            Ok((caller(guest).table.get(&bucket)?.clone(), arguments))
        };
        if C {
            return self
                .instance
                .func_wrap_concurrent(name, move |accessor, parameters| {
                    let found = accessor.with(|mut guest| find(guest.data_mut(), parameters));
                    Box::pin(async move {
                        let (bucket, arguments) = found?;
                        Ok((run(bucket, arguments).await.map_err(error),))
                    })
                });
        }
        self.instance
            .func_wrap_async(name, move |mut guest, parameters| {
                let found = find(guest.data_mut(), parameters);
                Box::new(async move {
                    let (bucket, arguments) = found?;
                    let operation = |bucket| run(bucket, arguments);
                    let outcome = bucket.call_alone(guest.data_mut(), operation).await;
                    Ok((outcome.map_err(error),))
                })
            })
    }

    /// Links a bucket's resource with the four methods that every version has.
    pub(crate) fn bucket(&mut self, resource: &str) -> wasmtime::Result<()> {
        self.resource::<Bucket>(resource)?;
        let name = |method: &str| format!("[method]{resource}.{method}");
        self.method(&name("get"), |pair| pair, Bucket::get)?;
        self.method(
            &name("set"),
            |(bucket, key, value): (_, String, Vec<u8>)| (bucket, (key, value)),
            |bucket, (key, value)| bucket.set(key, value),
        )?;
        self.method(&name("delete"), |pair| pair, Bucket::delete)?;
        self.method(&name("exists"), |pair| pair, Bucket::exists)
    }
}
