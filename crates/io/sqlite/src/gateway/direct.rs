//! Sessions whose client and writer are in one process. Nothing is encoded, and the client's task
//! runs each request itself until that has to wait.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_runtime::DatabaseError;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Gateway;
use super::local::{Local, TRANSACTION_IDLE_TIMEOUT, idle_for};
use crate::engine::{Database, RECALLED, Reservation, may_be_brief};
use crate::protocol::{Open, Reply, Request, Target};

/// Has one session after another, as a stream does. Dropping it or its request ends the session.
#[derive(Default)]
pub(super) struct Direct {
    state: Arc<Mutex<State>>,
    /// This keeps the last database's WAL index for the next session.
    recent: Option<Arc<Database>>,
}

#[derive(Default)]
enum State {
    /// There is no session, or a request has it.
    #[default]
    Empty,
    Idle {
        session: Box<Local>,
        since: Instant,
        patience: Duration,
    },
    Ended(String),
}

impl fmt::Debug for Direct {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Direct").finish_non_exhaustive()
    }
}

impl Direct {
    /// Returns why the session has ended since the last request, if it has.
    pub(super) fn end_reason(&self) -> Option<String> {
        match &*self.state.lock() {
            State::Ended(reason) => Some(reason.clone()),
            State::Empty | State::Idle { .. } => None,
        }
    }

    /// Hands the session to another connection.
    pub(super) fn renew(&self) {
        let mut state = self.state.lock();
        if let State::Idle { session, .. } = &mut *state
            && !session.handle().session().renew()
        {
            *state = State::Ended("the session cannot be reused".into());
        }
    }

    pub(super) fn share_barrier(&self) {
        if let State::Idle { session, .. } = &mut *self.state.lock() {
            session.handle().share_barrier();
        }
    }

    pub(super) async fn exchange(
        &mut self,
        gateway: &Gateway,
        request: Request,
        may_block: fn() -> bool,
    ) -> Reply {
        let state = std::mem::take(&mut *self.state.lock());
        match (state, request) {
            (State::Ended(reason), _) => Reply::Ended(reason),
            // Boxed, so that the future of a statement stays small.
            (State::Empty, Request::Open(open)) => Box::pin(self.open(gateway, open)).await,
            (State::Empty, _) => Reply::ended("there is no session"),
            (State::Idle { .. }, Request::Close) => Reply::Done,
            (State::Idle { mut session, .. }, request) => {
                session.handle().may_block = may_block;
                // Such a query has no lock left when its step ends.
                let is_lone_query = !session.handle().session().in_transaction()
                    && matches!(&request, Request::Execute { sql, .. } if may_be_brief(sql, false));
                let mut running = Box::pin(run(Arc::clone(&self.state), session, request));
                // A guest may be paused or busy for any time, and must not keep locks meanwhile.
                let ran = match running.as_mut().now_or_never() {
                    Some(ran) => Ok(ran),
                    None if is_lone_query => Ok(running.await),
                    None => AbortOnDropHandle::new(gateway.runtime.spawn(running)).await,
                };
                ran.map_or_else(|error| Reply::Lost(error.to_string()), |ran| ran.reply)
            }
        }
    }

    async fn open(&mut self, gateway: &Gateway, open: Open) -> Reply {
        let Target::Volume { writer, client } = open.target.clone() else {
            return Reply::Refused(DatabaseError::AccessDenied);
        };
        let mut session = match Local::open(gateway, writer, &client, open).await {
            Ok(session) => Box::new(session),
            Err(reply) => return reply,
        };
        session.handle().share_reader_threads();
        self.recent = Some(Arc::clone(&session.database));
        // The last session's watcher may not have ended yet.
        self.state = Arc::default();
        let watcher = watch(Arc::downgrade(&self.state), session.cancel.clone());
        gateway.runtime.spawn(watcher);
        keep(&self.state, session);
        Reply::Done
    }
}

/// A reply, which stays charged until its client has taken it.
struct Finished {
    reply: Reply,
    _memory: Reservation,
}

async fn run(state: Arc<Mutex<State>>, mut session: Box<Local>, request: Request) -> Finished {
    let reply = session.handle().run(request).await;
    let memory = session.handle().session().take_result_memory();
    if reply.continues_session() {
        keep(&state, session);
    }
    Finished {
        reply,
        _memory: memory,
    }
}

fn keep(state: &Mutex<State>, mut session: Box<Local>) {
    let mut state = state.lock();
    // The watcher cannot end a session during a request.
    *state = if session.cancel.is_cancelled() {
        State::Ended(RECALLED.into())
    } else {
        State::Idle {
            since: Instant::now(),
            patience: session.patience(),
            session,
        }
    };
}

/// Ends a session that is idle for too long, or whose memory is recalled.
async fn watch(state: Weak<Mutex<State>>, cancel: CancellationToken) {
    // No patience is shorter, so a request never has to wake this task.
    let latest_check = || Instant::now() + TRANSACTION_IDLE_TIMEOUT;
    let mut next_check = latest_check();
    loop {
        let slept = cancel.run_until_cancelled(sleep_until(next_check)).await;
        let Some(state) = state.upgrade() else { return };
        let mut state = state.lock();
        next_check = latest_check();
        if let State::Idle {
            since, patience, ..
        } = *state
        {
            if slept.is_none() {
                *state = State::Ended(RECALLED.into());
            } else if since.elapsed() >= patience {
                *state = State::Ended(idle_for(patience));
            } else {
                next_check = next_check.min(since + patience);
            }
        }
        if slept.is_none() {
            return;
        }
    }
}
