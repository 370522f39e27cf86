//! Which statements may run on their caller's thread. A handoff to another costs several times as
//! much as they do, but the caller cannot be canceled meanwhile.
//!
//! A query is interrupted if it takes longer after all, and starts again on an SQL thread. That
//! would roll back the transaction of a write, so only an insert of one row qualifies. Neither may
//! call a function, because a few calls can take longer than any number of other instructions.

use std::time::Duration;

use rusqlite::hooks::{AuthAction, AuthContext};

/// How long a query may run on its caller's thread. It is a guest's time slice.
pub(super) const BRIEF_TIME_MAX: Duration = Duration::from_millis(1);
/// The largest request that runs there, in bytes.
pub(super) const BRIEF_BYTES_MAX: usize = 64 << 10;

/// Judges by the first word, before the statement is compiled. An insert outside a transaction waits
/// for its commit anyway.
pub(crate) fn may_be_brief(sql: &str, in_transaction: bool) -> bool {
    begins_with(sql, "SELECT") || (in_transaction && begins_with(sql, "INSERT"))
}

/// Returns whether a script is certainly a single query.
pub(super) fn is_one_query(script: &str) -> bool {
    let is_filler = |c: char| c.is_ascii_whitespace() || matches!(c, ';' | '\0');
    begins_with(script, "SELECT") && !script.trim_end_matches(is_filler).contains(';')
}

pub(super) fn begins_with(sql: &str, words: &str) -> bool {
    let start = sql.trim_ascii_start().get(..words.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(words))
}

/// What SQLite has found in a statement while it compiled it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Shape {
    #[default]
    Unknown,
    Query,
    OneRow,
    Other,
}

impl Shape {
    pub(super) fn with(self, context: &AuthContext<'_>) -> Self {
        match (self, &context.action) {
            (Self::Unknown | Self::Query, AuthAction::Select | AuthAction::Recursive) => {
                Self::Query
            }
            // A further one comes from a trigger.
            (Self::Unknown, AuthAction::Insert { .. }) => Self::OneRow,
            (_, AuthAction::Read { .. }) => self,
            _ => Self::Other,
        }
    }
}
