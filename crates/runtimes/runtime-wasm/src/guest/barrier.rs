//! Lets a host function share the [barrier](coracle_runtime::barrier) of the one before it.

use coracle_runtime::barrier::{Barrier, DataSource};

use super::Guest;

impl Guest {
    /// Runs the body of a host function that does nothing but call `source`. The borrow proves that
    /// the instance does nothing else meanwhile.
    #[doc(hidden)]
    pub async fn call_source<T, E, F: Future<Output = Result<T, E>>>(
        &mut self,
        source: DataSource,
        run: impl FnOnce(Barrier) -> F,
    ) -> Result<T, E> {
        let call = self.barrier.begin(source);
        let output = run(call.barrier()).await?;
        self.barrier.succeeded(call);
        Ok(output)
    }
}
