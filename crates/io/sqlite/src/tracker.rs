//! Tracks a client's transaction across sessions, and decides whether a statement is sent again.
//!
//! It keeps two invariants. A statement takes effect at most once, so it is sent again only if it
//! certainly left nothing behind. And a transaction takes effect as a whole or not at all, so once
//! it is lost with its session or to an error, every statement fails until the client ends it.
//!
//! This module is pure. `engine/tests/seeds.rs` runs it against real sessions under random faults.

use std::time::Duration;

use bytes::Bytes;
use coracle_runtime::{DatabaseError, SqlRows};

use crate::protocol::Reply;

/// How long a client waits for a writer. A failover takes less than 20 seconds.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two attempts to reach a writer.
pub(crate) const RETRY: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Autocommit,
    InTransaction,
    /// The client believes that a transaction is open. This has the reason why it is not.
    RolledBack(String),
}

/// What a statement does to a transaction, as far as its first words tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    Begin,
    Commit,
    Rollback,
    /// `RELEASE`, or a statement that begins with a comment.
    MayCommit,
    None,
}

impl Control {
    pub(crate) fn of(sql: &str) -> Self {
        let sql = sql.trim_start();
        if !sql.starts_with(|c: char| c.is_ascii_alphabetic()) {
            return Self::MayCommit;
        }
        let mut words = sql.split(|c: char| !c.is_ascii_alphabetic());
        let first = words.next().unwrap_or_default().to_ascii_uppercase();
        match first.as_str() {
            "BEGIN" => Self::Begin,
            "COMMIT" | "END" => Self::Commit,
            "RELEASE" => Self::MayCommit,
            // `ROLLBACK TO` keeps the transaction open.
            "ROLLBACK" if !words.any(|word| word.eq_ignore_ascii_case("to")) => Self::Rollback,
            _ => Self::None,
        }
    }
}

/// A successful response.
#[derive(Debug)]
pub(crate) enum Output {
    Rows(Vec<SqlRows>),
    Chunk(Bytes),
}

/// One request of the client, through all attempts to send it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    control: Control,
    /// Whether a transaction was open before it.
    in_transaction: bool,
}

impl Call {
    fn may_commit(self) -> bool {
        match self.control {
            Control::Commit | Control::MayCommit => true,
            Control::Begin | Control::Rollback => false,
            Control::None => !self.in_transaction,
        }
    }
}

/// What the driver does next.
#[derive(Debug)]
pub(crate) enum Step {
    /// Send the request. If the last session is over, wait for [`RETRY`] and begin another.
    Send(Call),
    Return(Result<Output, DatabaseError>),
}

#[derive(Debug, Default)]
pub(crate) struct Tracker {
    state: State,
}

impl Tracker {
    /// Returns whether the client has begun a transaction, and has not ended it.
    pub(crate) fn in_transaction(&self) -> bool {
        self.state != State::Autocommit
    }

    /// Returns whether a statement would commit a change now. It may err both ways, so it serves
    /// only to aim faults.
    pub(crate) fn would_commit(&self, sql: &str) -> bool {
        let call = Call {
            control: Control::of(sql),
            in_transaction: self.in_transaction(),
        };
        let first = sql.split_whitespace().next().unwrap_or_default();
        let is_query = ["SELECT", "PRAGMA"]
            .iter()
            .any(|word| first.eq_ignore_ascii_case(word));
        call.may_commit() && !is_query
    }

    pub(crate) fn begin(&mut self, control: Control) -> Step {
        if let State::RolledBack(reason) = &self.state {
            // A new session has no transaction, so it would commit the rest of the lost one
            // statement by statement.
            if control != Control::Begin {
                return self.rolled_back(reason.clone(), control);
            }
            self.state = State::Autocommit;
        }
        Step::Send(Call {
            control,
            in_transaction: self.in_transaction(),
        })
    }

    /// Call this right before each attempt. A caller that gives up closes the session without a
    /// word, so the transaction counts as lost until a reply says otherwise.
    pub(crate) fn sending(&mut self, call: Call) {
        if call.in_transaction {
            self.lose_transaction("one of its statements did not finish", call.control);
        }
    }

    /// Takes the reply to an attempt. `waited` is the time since [`Self::begin`].
    pub(crate) fn replied(&mut self, call: Call, reply: Reply, waited: Duration) -> Step {
        match reply {
            Reply::Ran(ran) => {
                if ran.in_transaction {
                    self.state = State::InTransaction;
                } else if call.in_transaction && ran.result.is_err() {
                    // Some errors make SQLite roll back by itself, and a guest cannot ask which.
                    self.lose_transaction("one of its statements failed", call.control);
                } else {
                    self.state = State::Autocommit;
                }
                Step::Return(ran.result.map(Output::Rows))
            }
            Reply::Chunk(bytes) => {
                // Another session would begin another copy.
                self.state = State::InTransaction;
                Step::Return(Ok(Output::Chunk(bytes)))
            }
            Reply::Refused(error) => {
                if call.in_transaction {
                    self.state = State::InTransaction;
                }
                Step::Return(Err(error))
            }
            Reply::Done => Step::Return(Err(unexpected_reply())),
            // The commit may have reached a majority just before the writer was lost. The next
            // writer then has it, and would apply it twice.
            Reply::Lost(reason) if call.may_commit() => {
                Step::Return(Err(DatabaseError::OutcomeUnknown(reason)))
            }
            // The request did not run, or what it did has ended with its session.
            Reply::Ended(reason) | Reply::Lost(reason) => {
                if call.in_transaction {
                    self.rolled_back(reason, call.control)
                } else if waited + RETRY >= OPEN_TIMEOUT {
                    Step::Return(Err(DatabaseError::Unavailable(reason)))
                } else {
                    Step::Send(call)
                }
            }
        }
    }

    /// Answers a statement of a transaction that has been rolled back.
    fn rolled_back(&mut self, reason: String, control: Control) -> Step {
        self.lose_transaction(&reason, control);
        Step::Return(match control {
            Control::Rollback => Ok(Output::Rows(Vec::new())),
            _ => Err(DatabaseError::RolledBack(reason)),
        })
    }

    fn lose_transaction(&mut self, reason: &str, control: Control) {
        self.state = match control {
            // The client expects no transaction after these, whatever their outcome.
            Control::Commit | Control::Rollback => State::Autocommit,
            _ => State::RolledBack(reason.to_owned()),
        };
    }
}

pub(crate) fn unexpected_reply() -> DatabaseError {
    DatabaseError::OutcomeUnknown("the database's node sent an unexpected reply".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_statement_that_can_commit_is_taken_for_one_that_cannot() {
        for (sql, control) in [
            (" begin immediate", Control::Begin),
            ("COMMIT;", Control::Commit),
            ("end transaction", Control::Commit),
            ("RELEASE outer", Control::MayCommit),
            ("/* done */ COMMIT", Control::MayCommit),
            ("; COMMIT", Control::MayCommit),
            ("ROLLBACK", Control::Rollback),
            ("ROLLBACK TRANSACTION TO inner", Control::None),
            ("UPDATE t SET word = 'commit'", Control::None),
        ] {
            assert_eq!(Control::of(sql), control, "{sql}");
        }
    }
}
