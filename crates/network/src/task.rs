//! Spawns tasks without compiling tokio's task machinery again for each of them.
//!
//! `tokio::spawn` costs about 4,000 lines of LLVM IR for each type of future. Boxed futures with
//! the same output share one copy, and the box is one more allocation per task.

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let task: BoxFuture<'static, T> = Box::pin(task);
    tokio::spawn(task)
}
