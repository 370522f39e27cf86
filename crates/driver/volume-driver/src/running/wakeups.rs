//! The threads that a step has work for.
//!
//! A thread that is woken while the copy is locked would go to sleep again at that lock. So the
//! steps on the path of a commit release the lock first.

use std::sync::mpsc::SyncSender;

use coracle_peers::volume_links::Unsent;
use coracle_volume::copy::Output;

/// Dropping it wakes the callers and the links' thread.
#[derive(Debug, Default)]
pub(super) struct Wakeups {
    pub(super) responses: Vec<Response>,
    pub(super) messages: Vec<Unsent>,
}

#[derive(Debug)]
pub(super) struct Response {
    pub(super) waiter: SyncSender<Output>,
    pub(super) output: Output,
}

impl Wakeups {
    /// Writes short messages on this thread, instead of waking the links' thread for them.
    pub(super) fn send_directly(mut self) {
        self.messages.drain(..).for_each(Unsent::send_directly);
    }
}

impl Drop for Wakeups {
    fn drop(&mut self) {
        for Response { waiter, output } in self.responses.drain(..) {
            // The caller of a flush may have stopped waiting.
            let _ = waiter.try_send(output);
        }
    }
}
