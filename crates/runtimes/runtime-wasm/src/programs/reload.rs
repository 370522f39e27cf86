//! Brings back the code of a library that `unload.rs` has unloaded.

use std::sync::Arc;

use super::Compiler;
use super::program::{Code, Program};
use super::queue::Step;
use crate::compiler::child::Supervisor;
use crate::compiler::error::CompileError;

impl Compiler {
    /// Returns a program's code, after loading it if it is an unloaded library. This compiles the
    /// image only if the saved code has been lost.
    pub(crate) async fn load(
        self: &Arc<Self>,
        program: &Arc<Program>,
    ) -> Result<Arc<Code>, CompileError> {
        match program.loaded_code() {
            Some(code) => Ok(code),
            // Boxed, so that a call to a loaded library does not reserve space for this future.
            None => Box::pin(self.reload(program)).await,
        }
    }

    async fn reload(self: &Arc<Self>, program: &Arc<Program>) -> Result<Arc<Code>, CompileError> {
        let _loading = program.loading.lock().await;
        if let Some(code) = program.loaded_code() {
            return Ok(code);
        }
        let error = match self.unloader.reload(program).await {
            Ok(code) => return Ok(code),
            Err(error) => error,
        };
        tracing::warn!(
            digest = program.job.digest,
            %error,
            "cannot load the saved code of a library; compiling it again"
        );
        let compiled = self.compile_again(Arc::clone(program)).await;
        compiled.map_err(|compiling| CompileError::Reload {
            saved: Box::new(error),
            compiling: Box::new(compiling),
        })
    }

    async fn compile_again(
        self: &Arc<Self>,
        program: Arc<Program>,
    ) -> Result<Arc<Code>, CompileError> {
        let step = Step {
            queue: self.queue_for(program.job.cost),
            owner: &program.job.owner,
            cost: program.job.cost,
            memory: program.job.footprint.optimized,
            delay: None,
        };
        let admission = self.admit_unobserved(step).await?;
        let compile = move |this: &Self, supervisor: &Supervisor| {
            this.switch_to_optimized(&program, 0, supervisor)
        };
        self.run(admission, compile).await
    }
}
