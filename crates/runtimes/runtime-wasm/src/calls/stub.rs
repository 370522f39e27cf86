//! A local proxy for a component that runs on another member. The bindings from `bindgen!` can
//! only call an instance, so a remote call needs one too.

mod idle;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use coracle_api::Uid;
use coracle_os::task::spawn_blocking;
use coracle_runtime::budget::{Owner, SpareMemory};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use wasmtime::component::types::ComponentItem;
use wasmtime::component::{Component, InstancePre, Linker};
use wasmtime::{Engine, OptLevel, Store};

use self::idle::{IdleInstances, StubInstance};
use crate::admission::job::{CallStore, Output, ScopedJob};
use crate::calls::bytes::{Returned, Returns};
use crate::compiler::proposals;
use crate::compiler::proposals::Calls;
use crate::exports::Signature;
use crate::exports::error::{CallError, CallErrorKind, is_too_much_data};
use crate::exports::usage::{CallUsage, Metered};
use crate::exports::value::{Invocation, UNBORROWED_BYTES_MAX, Value};
use crate::guest::Guest;
use crate::host_failure::catch_panics;

/// The maximum number of containers whose stubs are cached. The cache is cleared when it is full.
const STUBS_MAX: usize = 256;

const OTHER_RESULT: &str =
    "the pod's function has a different result type than the bindings expect";

/// A pod, and the container name that the caller gave, if any.
pub type StubKey = (Uid, Option<String>);

/// The process's cache of stubs. Pods with the same exports share a stub.
#[derive(Debug, Default)]
pub struct Stubs(Mutex<BTreeMap<StubKey, Arc<Stub>>>);

/// A compiled stub.
pub struct Stub {
    signature: Signature,
    pre: InstancePre<Guest>,
    /// The owner of the first call borrows their memory.
    idle: OnceLock<Arc<IdleInstances>>,
}

impl fmt::Debug for Stub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stub")
            .field("functions", &self.signature.functions)
            .finish_non_exhaustive()
    }
}

impl Stubs {
    /// Returns a container's cached stub.
    pub fn find(&self, key: &StubKey) -> Option<Arc<Stub>> {
        self.0.lock().get(key).cloned()
    }

    /// Evicts a container's stub, for when the container may have changed its image.
    pub fn forget(&self, key: &StubKey) {
        self.0.lock().remove(key);
    }

    /// Caches a container's stub, compiling it unless another container has the same exports.
    ///
    /// # Errors
    ///
    /// Fails if wasmtime rejects the stub.
    pub async fn add(&self, key: StubKey, signature: Signature) -> Result<Arc<Stub>, CallError> {
        let known = self
            .0
            .lock()
            .values()
            .find(|stub| stub.signature == signature)
            .cloned();
        let stub = if let Some(stub) = known {
            stub
        } else {
            let compiled = spawn_blocking(|| Stub::compile(signature))
                .await
                .map_err(Into::into)
                .flatten();
            Arc::new(compiled.map_err(|error| {
                CallError::invalid(format!("cannot compile the component's stub: {error:#}"))
            })?)
        };
        let mut stubs = self.0.lock();
        if stubs.len() >= STUBS_MAX {
            stubs.clear();
        }
        stubs.insert(key, Arc::clone(&stub));
        Ok(stub)
    }
}

fn no_memory(details: &str) -> CallError {
    let message = format!("this member cannot spare the memory to send the arguments{details}");
    CallError::new(CallErrorKind::Unavailable, message)
}

/// Sends the single call of a stub's instance to the pod, and waits for its result.
async fn forward(
    guest: &mut Guest,
    function: String,
    arguments: Vec<Value>,
) -> wasmtime::Result<Option<Value>> {
    let Some(forward) = guest.take_forward() else {
        wasmtime::bail!(
            "the pod runs on another member, where one closure may call only one function"
        );
    };
    let (reply, result) = oneshot::channel();
    let _ = forward.send((Invocation::Values(function, arguments), reply));
    Ok(result.await?)
}

fn link_dynamic(linker: &mut Linker<Guest>, import: &str, name: String) -> wasmtime::Result<()> {
    let mut root = linker.root();
    root.func_new_async(import, move |mut store, _, arguments, results| {
        let name = name.clone();
        Box::new(async move {
            let values = arguments.iter().cloned().map(Value::try_from);
            let values = values.collect::<Result<_, _>>()?;
            match (forward(store.data_mut(), name, values).await?, results) {
                (Some(value), [slot]) => *slot = value.into(),
                (None, []) => {}
                _ => wasmtime::bail!(OTHER_RESULT),
            }
            Ok(())
        })
    })
}

fn link_typed<R: Returned>(
    linker: &mut Linker<Guest>,
    import: &str,
    name: String,
) -> wasmtime::Result<()> {
    let mut root = linker.root();
    root.func_wrap_async(import, move |mut store, (bytes,): (Bytes,)| {
        let name = name.clone();
        Box::new(async move {
            let result = forward(store.data_mut(), name, vec![Value::Bytes(bytes)]).await?;
            let result = result.and_then(R::from_value);
            Ok((result.ok_or_else(|| wasmtime::Error::msg(OTHER_RESULT))?,))
        })
    })
}

impl Stub {
    fn compile(signature: Signature) -> wasmtime::Result<Self> {
        let mut config = proposals::config(Calls::Concurrent);
        config
            .cranelift_opt_level(OptLevel::None)
            .parallel_compilation(false);
        // The default reservation of 4 GiB of address space would limit the number of concurrent
        // calls.
        config
            .memory_reservation(0)
            .memory_reservation_for_growth(1 << 20)
            .memory_guard_size(0)
            .memory_init_cow(false);
        let engine = Engine::new(&config)?;
        let component = Component::new(&engine, &signature.text)?;
        let ty = component.component_type();
        let mut linker = Linker::<Guest>::new(&engine);
        for (at, function) in signature.functions.iter().cloned().enumerate() {
            let import = format!("f{at}");
            let returns = match ty.get_import(&engine, &import).map(|import| import.ty) {
                Some(ComponentItem::ComponentFunc(ty)) => Returns::of(&ty),
                _ => None,
            };
            let link = match returns {
                Some(Returns::Bytes) => link_typed::<Bytes>,
                Some(Returns::BytesOrText) => link_typed::<Result<Bytes, String>>,
                None => link_dynamic,
            };
            link(&mut linker, &import, function)?;
        }
        let pre = linker.instantiate_pre(&component)?;
        Ok(Self {
            signature,
            pre,
            idle: OnceLock::new(),
        })
    }

    async fn instantiate(&self) -> wasmtime::Result<StubInstance> {
        let mut store = Store::new(self.pre.engine(), Guest::stub());
        let instance = self.pre.instantiate_async(&mut store).await?;
        let store = Arc::new(tokio::sync::Mutex::new(store));
        Ok(StubInstance { store, instance })
    }

    /// Runs a typed call against an instance of the stub. When the closure calls a function, `send`
    /// delivers that call to the pod. `owner` borrows the memory for its arguments.
    ///
    /// # Errors
    ///
    /// Returns the error from `send` if it failed, and otherwise any error from the closure.
    pub async fn run<F>(
        &self,
        job: ScopedJob<'_>,
        spare: &SpareMemory,
        owner: &Owner,
        send: impl FnOnce(Invocation) -> F,
    ) -> Result<Metered<Output>, CallError>
    where
        F: Future<Output = Result<Metered<Option<Value>>, CallError>>,
    {
        let (forward, forwarded) = oneshot::channel();
        let idle = self.idle.get_or_init(|| IdleInstances::new(spare, owner));
        let mut closure = std::pin::pin!(catch_panics(async {
            let stub = match idle.take() {
                Some(stub) => stub,
                None => self.instantiate().await?,
            };
            let mut store = Arc::clone(&stub.store).lock_owned().await;
            store.data_mut().set_forward(forward);
            // The size of the arguments shows only once they have been copied, and then cloned.
            let room = UNBORROWED_BYTES_MAX.max(spare.available(owner) / 2);
            store.set_hostcall_fuel(usize::try_from(room).unwrap_or(usize::MAX));
            let output = (job.0)(CallStore(store), stub.instance).await?;
            Ok((output, stub))
        }));
        let mut has_returned = false;
        let mut usage = CallUsage::default();
        let carried = async {
            let Ok((invocation, reply)) = forwarded.await else {
                // The closure dropped its store without calling a function.
                return Ok(());
            };
            let borrowed = invocation.borrow(spare, owner);
            let _arguments = borrowed.map_err(|exhausted| no_memory(&format!(": {exhausted}")))?;
            let result = send(invocation).await?;
            usage = result.usage;
            has_returned = reply.send(result.value).is_ok();
            Ok::<(), CallError>(())
        };
        let outcome = tokio::select! {
            biased;
            outcome = &mut closure => outcome,
            Err(error) = carried => return Err(error),
        };
        let (value, stub) = outcome.map_err(|error| {
            let failure = CallError::of_host(&error)
                .unwrap_or_else(|| self.explain(&error).because(Arc::new(error)));
            failure.with_usage(usage)
        })?;
        // Otherwise the closure may have abandoned a call that is still in the store.
        if has_returned {
            idle.offer(stub).await;
        }
        Ok(Metered { value, usage })
    }

    /// Converts a closure's error, and names the functions that the stub lacks.
    fn explain(&self, error: &wasmtime::Error) -> CallError {
        if is_too_much_data(error) {
            return no_memory("");
        }
        match &self.signature.omitted[..] {
            [] => CallError::invalid(format!("{error:#}")),
            omitted => CallError::invalid(format!(
                "{error:#}; the pod runs on another member, and resources, streams and futures do \
                 not cross members: {}",
                omitted.join(", ")
            )),
        }
    }
}
