//! Replaces quick code with optimized code in the background.
//!
//! An optimization ends with its image. But `coracle run --job` removes its image as soon as the
//! program has exited, which is often before Cranelift has finished, and then every run would be
//! left with quick code. So the optimization of the last such image goes on, from a copy in memory.
//! Until it is done, the program stays in memory too, and another run starts on its quick code.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_api::cluster::images::is_built_image;
use coracle_images::Image;
use coracle_os::task::spawn_blocking;
use coracle_runtime::budget::Owner;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::job::Job;
use super::program::Program;
use super::program_cache::Namespace;
use super::{Compiler, Step};
use crate::compiler::child::Supervisor;
use crate::compiler::error::CompileError;
use crate::compiler::store::is_derived;

/// The niceness of a compilation that no container is waiting for. It gets a tenth of a busy core.
const BACKGROUND: i32 = 10;
/// How long optimization is delayed so that waiting containers can start on quick code. Even
/// low-priority threads slow them down, by contending for caches and the process's memory map.
const HEAD_START: Duration = Duration::from_millis(250);
/// How often an optimization that is waiting for memory checks that its program is still in use.
const UNUSED_CHECK: Duration = Duration::from_mins(10);

/// The optimizations that have not ended yet.
#[derive(Debug, Default)]
pub(super) struct Optimizations(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The digest of each. One may appear twice, while an optimization that was canceled ends.
    pending: Vec<String>,
    /// The one image whose optimization goes on after its removal.
    kept: Option<KeptImage>,
}

#[derive(Debug)]
struct KeptImage {
    digest: String,
    contents: Bytes,
}

impl State {
    fn is_pending(&self, digest: &str) -> bool {
        self.pending.iter().any(|pending| pending == digest)
    }
}

impl Optimizations {
    /// Returns whether an image is kept for its optimization.
    pub(super) fn keeps(&self, digest: &str) -> bool {
        self.kept_contents(digest).is_some()
    }

    pub(super) fn kept_contents(&self, digest: &str) -> Option<Bytes> {
        let state = self.0.lock();
        let kept = state.kept.as_ref().filter(|kept| kept.digest == digest)?;
        Some(kept.contents.clone())
    }

    /// Keeps an image if its optimization is pending, and returns the one that it displaces.
    fn keep(&self, image: KeptImage) -> Option<KeptImage> {
        let mut state = self.0.lock();
        if !state.is_pending(&image.digest) {
            return None;
        }
        state.kept.replace(image)
    }

    /// Records the end of an optimization, and returns the image that was kept for it.
    fn finish(&self, digest: &str) -> Option<KeptImage> {
        let mut state = self.0.lock();
        if let Some(index) = state.pending.iter().position(|pending| pending == digest) {
            state.pending.swap_remove(index);
        }
        if state.is_pending(digest) {
            return None;
        }
        state.kept.take_if(|kept| kept.digest == digest)
    }
}

impl Compiler {
    /// Lets the optimization of a program of `coracle run` finish, although its image is about to
    /// be removed. That cancels any earlier such optimization. This blocks.
    pub(crate) fn keep_optimizing(&self, image: &Image) {
        if !is_built_image(&image.name) || !self.optimizations.0.lock().is_pending(&image.digest) {
            return;
        }
        let Ok(contents) = self.images.contents(&image.digest) else {
            return;
        };
        let digest = image.digest.clone();
        if let Some(displaced) = self.optimizations.keep(KeptImage { digest, contents }) {
            self.forget_if_orphan(&displaced.digest);
        }
    }

    /// Returns the task that replaces a program's quick code with optimized code. On failure, the
    /// quick code stays in use.
    pub(super) fn optimize_later(
        self: &Arc<Self>,
        program: &Arc<Program>,
        namespace: Arc<Namespace>,
    ) -> BoxFuture<'static, ()> {
        let this = Arc::clone(self);
        let job = program.job.clone();
        let digest = job.digest.clone();
        let program = Arc::downgrade(program);
        self.optimizations.0.lock().pending.push(digest.clone());
        Box::pin(async move {
            tokio::time::sleep(HEAD_START).await;
            let owner = &namespace.image;
            if let Ok(Err(error)) = owner.run(this.replace_code(job, program, owner)).await {
                tracing::warn!(
                    digest,
                    %error,
                    "cannot optimize an image; its pods keep the quick code"
                );
            }
            if this.optimizations.finish(&digest).is_some() {
                let _ = spawn_blocking(move || this.forget_if_orphan(&digest)).await;
            }
        })
    }

    async fn replace_code(
        self: &Arc<Self>,
        job: Job,
        program: Weak<Program>,
        owner: &Owner,
    ) -> Result<(), CompileError> {
        let step = Step {
            queue: &self.background,
            owner,
            cost: job.cost,
            memory: job.footprint.optimized,
            delay: None,
        };
        let admission = loop {
            if program.strong_count() == 0 {
                return Ok(());
            }
            if let Ok(admitted) =
                tokio::time::timeout(UNUSED_CHECK, self.admit_unobserved(step)).await
            {
                break admitted?;
            }
            // A removed image must not wait for memory forever.
            if !is_derived(&job.digest) && !self.images.knows(&job.digest) {
                return Ok(());
            }
        };
        let replace = move |this: &Self, supervisor: &Supervisor| {
            let Some(program) = program.upgrade() else {
                return Ok(());
            };
            this.switch_to_optimized(&program, BACKGROUND, supervisor)
                .map(drop)
        };
        self.run(admission, replace).await
    }
}
