//! The attempts to run a [brief](crate::engine::brief) statement without a thread of its own. One
//! that does not succeed has no effect, and says what the statement needs next.

use rusqlite::Connection;

use super::{Failure, Need, Progress, Session, Supervision, refresh_schema, supervise};
use crate::engine::brief::{BRIEF_TIME_MAX, Shape};
use crate::engine::pace::Lender;
use crate::engine::readers::Reader;
use crate::protocol::{Parameters, Request};

impl Session {
    /// Runs a statement on a borrowed thread, for at most [`BRIEF_TIME_MAX`].
    pub(super) fn try_briefly(
        &mut self,
        request: &Request,
        lender: Lender,
    ) -> Result<Progress, Failure> {
        self.context.pace.borrow_thread(lender, BRIEF_TIME_MAX);
        let progress = match request {
            Request::Execute { sql, parameters } => self.execute(sql, parameters),
            Request::Script(sql) => self.execute(sql, &Parameters::new(&[])),
            _ => Err(Failure::Unexpected),
        };
        if progress.is_err() && self.context.pace.has_overrun() {
            self.release_result();
            return Ok(Progress::Paused(Need::Thread));
        }
        progress
    }

    /// Runs a query on a queue's thread and connection.
    pub(super) fn try_in_queue(&mut self, reader: &Reader, request: &Request) -> Progress {
        let mut slot = reader.connection.lock();
        if slot.is_none() {
            *slot = self.database.connect(self.client.budget.limit()).ok();
        }
        let outcome = self.try_on(&mut slot, request);
        if outcome == Outcome::Failed {
            slot.take_if(|connection| refresh_schema(connection).is_err());
        }
        match outcome {
            Outcome::Finished => Progress::Finished,
            Outcome::NotBrief | Outcome::Failed => self.start_again(),
        }
    }

    fn try_on(&mut self, slot: &mut Option<Connection>, request: &Request) -> Outcome {
        let Some(other) = slot else {
            return Outcome::Failed;
        };
        if supervise(other, &self.supervision, &self.context.pace).is_err() {
            return Outcome::Failed;
        }
        std::mem::swap(&mut self.connection, other);
        let progress = self.try_briefly(request, Lender::Queue);
        std::mem::swap(&mut self.connection, other);
        let (shape, has_settings) = {
            let supervision = self.supervision.lock();
            (supervision.shape, !supervision.settings.is_empty())
        };
        // A setting takes effect when it is compiled, even as a call's second statement.
        slot.take_if(|_| has_settings);
        match progress {
            // SQLite compiles a statement again if the schema has changed, so look at its shape again.
            Ok(Progress::Finished) if shape == Shape::Query => Outcome::Finished,
            Ok(_) => Outcome::NotBrief,
            Err(_) => Outcome::Failed,
        }
    }

    fn start_again(&mut self) -> Progress {
        self.call.results.clear();
        self.release_result();
        *self.supervision.lock() = Supervision::default();
        Progress::Paused(Need::Thread)
    }
}

/// How a query has ended on a queue's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Finished,
    NotBrief,
    Failed,
}
