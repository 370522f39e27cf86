//! Applies the policy and the limit on virtual tables to a session's statements.

use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::Connection;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};

use super::INSTRUCTIONS_PER_CHECK;
use super::failure::Failure;
use crate::engine::brief::Shape;
use crate::engine::pace::Pace;
use crate::engine::policy::{self, Refusal, Verdict};
use crate::protocol::Settings;

/// The maximum number of virtual tables. One can keep another open, and SQLite closes such a chain
/// by recursion, without an allocation that could fail.
pub(in crate::engine) const VIRTUAL_TABLES_MAX: usize = 256;

/// Whether the current statement creates a virtual table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum NewVirtualTable {
    #[default]
    Unknown,
    Yes,
    /// It runs without a count, so it must not create one if SQLite compiles it again.
    No,
}

/// What the session shares with the callbacks of its connection.
#[derive(Debug, Default)]
pub(super) struct Supervision {
    /// Whether the session is running a statement of its own, to which the policy does not apply.
    pub(super) is_trusted: bool,
    pub(super) refuses_transactions: bool,
    pub(super) new_virtual_table: NewVirtualTable,
    pub(super) refusal: Option<Refusal>,
    pub(super) settings: Settings,
    pub(super) may_leave_state: bool,
    pub(super) shape: Shape,
}

impl Supervision {
    fn authorize(&mut self, context: &AuthContext<'_>) -> Authorization {
        self.may_leave_state |= !self.is_trusted && policy::may_leave_state(context);
        self.shape = self.shape.with(context);
        let action = &context.action;
        let verdict = match action {
            _ if self.is_trusted => Verdict::Allow,
            AuthAction::Transaction { .. } if self.refuses_transactions => {
                Verdict::Refuse(Refusal::Transaction)
            }
            AuthAction::CreateVtable { .. } if self.new_virtual_table == NewVirtualTable::No => {
                Verdict::Refuse(Refusal::SchemaChanged)
            }
            AuthAction::CreateVtable { .. } => {
                self.new_virtual_table = NewVirtualTable::Yes;
                Verdict::Allow
            }
            _ => policy::decide(action),
        };
        match verdict {
            Verdict::Allow => Authorization::Allow,
            Verdict::Setting { name, value } => {
                self.settings.insert(name.to_owned(), value.to_owned());
                Authorization::Allow
            }
            Verdict::Ignore => Authorization::Ignore,
            Verdict::Refuse(refusal) => {
                self.refusal = Some(refusal);
                Authorization::Deny
            }
        }
    }
}

/// Applies the policy and the pace to a connection's statements.
pub(super) fn supervise(
    connection: &mut Connection,
    supervision: &Arc<Mutex<Supervision>>,
    pace: &Arc<Pace>,
) -> rusqlite::Result<()> {
    let shared = Arc::clone(supervision);
    let authorize = move |context: AuthContext<'_>| shared.lock().authorize(&context);
    connection.authorizer(Some(authorize))?;
    connection.progress_handler(INSTRUCTIONS_PER_CHECK, Some(pace.handler()))
}

/// Fails if the statement that was just compiled would create one virtual table too many.
pub(super) fn limit_virtual_tables(
    connection: &Connection,
    supervision: &Mutex<Supervision>,
) -> Result<(), Failure> {
    if supervision.lock().new_virtual_table != NewVirtualTable::Yes {
        supervision.lock().new_virtual_table = NewVirtualTable::No;
        return Ok(());
    }
    if count_virtual_tables(connection)? >= VIRTUAL_TABLES_MAX {
        return Err(Failure::VirtualTables);
    }
    Ok(())
}

pub(in crate::engine) fn count_virtual_tables(connection: &Connection) -> rusqlite::Result<usize> {
    let mut statement = connection.prepare("PRAGMA table_list")?;
    let mut tables = statement.query([])?;
    let mut count = 0;
    while let Some(table) = tables.next()? {
        let kind: String = table.get("type")?;
        count += usize::from(kind == "virtual");
    }
    Ok(count)
}
