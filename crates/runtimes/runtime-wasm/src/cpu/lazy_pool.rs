//! A thread pool that starts with its first task, because many nodes never need it.

use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use crate::cpu::placement::Spawner;

#[derive(Debug)]
pub(crate) struct LazyPool {
    state: Mutex<State>,
    /// Runs the tasks while there is no pool.
    fallback: Spawner,
}

#[derive(Debug)]
enum State {
    Unused(Box<Builder>),
    Started(Runtime),
    Absent,
}

impl LazyPool {
    /// Without a builder, all tasks go to `fallback`.
    pub(crate) fn new(builder: Option<Builder>, fallback: Spawner) -> Self {
        let state = builder.map(Box::new).map_or(State::Absent, State::Unused);
        Self {
            state: Mutex::new(state),
            fallback,
        }
    }

    /// The first caller must have the normal priority, because the threads inherit it.
    pub(crate) fn spawn<F>(&self, task: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.spawner().spawn(task)
    }

    fn spawner(&self) -> Spawner {
        let mut state = self.state.lock();
        if let State::Unused(builder) = &mut *state {
            match builder.build() {
                Ok(pool) => *state = State::Started(pool),
                Err(error) => tracing::warn!(%error, "cannot start more threads for guests"),
            }
        }
        match &*state {
            State::Started(pool) => Spawner::on(pool.handle()),
            State::Unused(_) | State::Absent => self.fallback.clone(),
        }
    }

    /// Returns the pool for its shutdown, if it has started. It will not start afterward.
    pub(crate) fn take(&self) -> Option<Runtime> {
        match std::mem::replace(&mut *self.state.lock(), State::Absent) {
            State::Started(pool) => Some(pool),
            State::Unused(_) | State::Absent => None,
        }
    }
}
