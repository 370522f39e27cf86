//! A registered function, and how its result becomes an exit code.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::{BoxError, Context};

/// Converts a function's return value into its container's exit code.
///
/// `()` gives 0, and an `i32` is used as is. An `Err` gives 1, and its message goes to the log and
/// the termination message.
///
/// The trait is sealed, so that a later release can accept more types.
pub trait IntoExitCode: sealed::Sealed {
    /// Returns the exit code, or the error if the function failed.
    fn into_exit_code(self) -> Result<i32, BoxError>;
}

mod sealed {
    #[doc(hidden)]
    pub trait Sealed {}

    impl Sealed for () {}
    impl Sealed for i32 {}
    impl<T, E> Sealed for Result<T, E> {}
}

impl IntoExitCode for () {
    fn into_exit_code(self) -> Result<i32, BoxError> {
        Ok(0)
    }
}

impl IntoExitCode for i32 {
    fn into_exit_code(self) -> Result<i32, BoxError> {
        Ok(self)
    }
}

impl<T: IntoExitCode, E: fmt::Display> IntoExitCode for Result<T, E> {
    fn into_exit_code(self) -> Result<i32, BoxError> {
        // The alternate format includes the causes of an `anyhow::Error`.
        self.map_err(|error| format!("{error:#}"))?.into_exit_code()
    }
}

type Run = dyn Fn(Context) -> BoxFuture<'static, Result<i32, BoxError>> + Send + Sync;

/// An async function that is registered as an image.
#[derive(Clone)]
pub struct Function {
    pub(crate) run: Arc<Run>,
    /// The size of the function's future in bytes. This is the only memory that the runtime can
    /// attribute to it.
    pub(crate) size: u64,
}

impl Function {
    /// Wraps `function`, which is called once each time a container starts.
    pub fn new<F>(function: impl Fn(Context) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output: IntoExitCode> + Send + 'static,
    {
        let run = move |context| -> BoxFuture<'static, _> {
            Box::pin(futures_util::FutureExt::map(
                function(context),
                IntoExitCode::into_exit_code,
            ))
        };
        Self {
            run: Arc::new(run),
            size: size_of::<F>() as u64,
        }
    }
}

impl fmt::Debug for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Function").finish_non_exhaustive()
    }
}
