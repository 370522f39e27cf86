//! An open bucket, with the operations that all versions share, and helpers for linking its
//! methods.

use std::collections::BTreeSet;
use std::sync::Arc;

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
        }
    }

    /// Charges the container for bytes that the host holds, until the result is dropped. A guest
    /// may have thousands of handles and concurrent calls.
    pub(crate) fn hold(&self, bytes: usize) -> Outcome<Held> {
        self.container.memory().hold(bytes).map_err(no_memory)
    }

    pub(crate) async fn call(&self, call: KeyValueCall) -> Outcome<KeyValueResponse> {
        self.container.key_value(&self.name, call).await
    }

    pub(crate) async fn open(self) -> Outcome<Self> {
        let _held = self.hold(self.name.len())?;
        self.call(KeyValueCall::Open).await?.done().map(|()| self)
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
                        let opened = accessor
                            .with(|mut guest| Bucket::new(&caller(guest.data_mut()), label))
                            .open()
                            .await;
                        accessor.with(|mut guest| handle(guest.data_mut(), opened))
                    })
                },
            );
        }
        self.instance.func_wrap_async(
            name,
            move |mut guest: StoreContextMut<'_, Guest>, (label,): (String,)| {
                Box::new(async move {
                    let bucket = Bucket::new(&caller(guest.data_mut()), label);
                    let opened = bucket.open().await;
                    handle(guest.data_mut(), opened)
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
        A: 'static,
        R: Lower + 'static,
        F: Future<Output = Outcome<R>> + Send + 'static,
    {
        let caller = self.caller;
        let error = self.error;
        let call = move |guest: &mut Guest, parameters: P| {
            let (bucket, arguments) = split(parameters);
            let running = caller(guest)
                .table
                .get(&bucket)
                .map(|bucket| run(bucket.clone(), arguments));
            async move { wasmtime::Result::<_>::Ok((running?.await.map_err(error),)) }
        };
        if C {
            return self
                .instance
                .func_wrap_concurrent(name, move |accessor, parameters| {
                    Box::pin(accessor.with(|mut guest| call(guest.data_mut(), parameters)))
                });
        }
        self.instance
            .func_wrap_async(name, move |mut guest, parameters| {
                Box::new(call(guest.data_mut(), parameters))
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
