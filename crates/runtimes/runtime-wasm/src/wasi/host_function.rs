//! Links host functions as function pointers.
//!
//! wasmtime compiles its call glue, about 5,000 lines of LLVM IR, once for each type of closure.
//! All function pointers of one signature have the same type, so they share one copy.

use std::task::Poll;

use futures_util::future::BoxFuture;
use wasmtime::component::{
    Accessor, ComponentNamedList, Lift, LinkerInstance, Lower, StreamResult,
};
use wasmtime::{Result, StoreContextMut};

type Returned<'a, R> = dyn Future<Output = Result<R>> + Send + 'a;

/// The `func_wrap` methods of [`LinkerInstance`], for closures that capture nothing.
pub(crate) trait Define<T: 'static, P, R> {
    /// Like [`LinkerInstance::func_wrap`].
    fn define(
        &mut self,
        name: &str,
        function: fn(StoreContextMut<'_, T>, P) -> Result<R>,
    ) -> Result<()>;

    /// Like [`LinkerInstance::func_wrap_async`].
    fn define_async(
        &mut self,
        name: &str,
        function: fn(StoreContextMut<'_, T>, P) -> Box<Returned<'_, R>>,
    ) -> Result<()>;

    /// Like [`LinkerInstance::func_wrap_concurrent`].
    fn define_concurrent(
        &mut self,
        name: &str,
        function: fn(&Accessor<T>, P) -> BoxFuture<'_, Result<R>>,
    ) -> Result<()>;
}

impl<T, P, R> Define<T, P, R> for LinkerInstance<'_, T>
where
    T: Send + 'static,
    P: ComponentNamedList + Lift + 'static,
    R: ComponentNamedList + Lower + 'static,
{
    fn define(
        &mut self,
        name: &str,
        function: fn(StoreContextMut<'_, T>, P) -> Result<R>,
    ) -> Result<()> {
        self.func_wrap(name, function)
    }

    fn define_async(
        &mut self,
        name: &str,
        function: fn(StoreContextMut<'_, T>, P) -> Box<Returned<'_, R>>,
    ) -> Result<()> {
        self.func_wrap_async(name, function)
    }

    fn define_concurrent(
        &mut self,
        name: &str,
        function: fn(&Accessor<T>, P) -> BoxFuture<'_, Result<R>>,
    ) -> Result<()> {
        self.func_wrap_concurrent(name, function)
    }
}

/// Stays pending unless the guest cancels its call.
pub(crate) fn pending_unless_canceled(finish: bool) -> Poll<Result<StreamResult>> {
    if finish {
        Poll::Ready(Ok(StreamResult::Cancelled))
    } else {
        Poll::Pending
    }
}
