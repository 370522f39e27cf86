//! A typed call: a closure, and the store that it gets.

use std::any::Any;
use std::fmt;

use futures_util::future::BoxFuture;
use tokio::sync::OwnedMutexGuard;
use wasmtime::component::{Instance, ResourceTable};
use wasmtime::{AsContext, AsContextMut, Store, StoreContext, StoreContextMut};
use wasmtime_wasi::WasiView as _;

use crate::container::guest::Guest;

/// The store of the instance that one call gets. Pass `&mut store` to the functions of `bindgen!`.
///
/// The node reuses an instance only if the closure has dropped its store when it returns.
#[derive(Debug)]
pub struct CallStore(pub(crate) OwnedMutexGuard<Store<Guest>>);

impl CallStore {
    /// The instance's table, for a resource of the host that the call passes to the guest.
    ///
    /// # Errors
    ///
    /// When the pod runs on another member.
    pub fn table(&mut self) -> wasmtime::Result<&mut ResourceTable> {
        match self.0.data_mut() {
            guest if guest.is_stub() => {
                wasmtime::bail!(
                    "the pod runs on another member, and resources do not cross members"
                )
            }
            guest => Ok(guest.ctx().table),
        }
    }
}

impl AsContext for CallStore {
    type Data = Guest;

    fn as_context(&self) -> StoreContext<'_, Guest> {
        self.0.as_context()
    }
}

impl AsContextMut for CallStore {
    fn as_context_mut(&mut self) -> StoreContextMut<'_, Guest> {
        self.0.as_context_mut()
    }
}

/// The value that a [`Job`]'s closure has returned.
pub type Output = Box<dyn Any + Send>;

type Closure =
    dyn FnOnce(CallStore, Instance) -> BoxFuture<'static, wasmtime::Result<Output>> + Send;

/// A call that has not begun. It has no type parameters, so an embedding program compiles the path
/// of a call only once.
pub struct Job(pub(crate) Box<Closure>);

impl Job {
    /// Wraps a closure whose [`Output`] is an `R`.
    pub fn new<R, F>(closure: impl FnOnce(CallStore, Instance) -> F + Send + 'static) -> Self
    where
        F: Future<Output = wasmtime::Result<R>> + Send + 'static,
        R: Send + 'static,
    {
        Self(Box::new(|store, instance| {
            Box::pin(async move { Ok(Box::new(closure(store, instance).await?) as Output) })
        }))
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Job")
    }
}
