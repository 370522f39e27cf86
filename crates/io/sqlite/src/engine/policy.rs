//! What a client's statements may do. SQLite asks while it compiles a statement.

use rusqlite::ffi;
use rusqlite::hooks::{AuthAction, AuthContext};

/// The maximum length of a setting's value, in bytes. The longest valid one is a number.
const SETTING_BYTES_MAX: usize = 32;

/// The pragmas that change only their own connection.
const SETTINGS: &[&str] = &[
    "analysis_limit",
    "automatic_index",
    "cache_size",
    "cache_spill",
    "case_sensitive_like",
    "cell_size_check",
    "foreign_keys",
    "ignore_check_constraints",
    "legacy_alter_table",
    "query_only",
    "recursive_triggers",
    "reverse_unordered_selects",
    "secure_delete",
    "trusted_schema",
];

/// The other pragmas that may have any argument.
const ALLOWED: &[&str] = &[
    "application_id",
    "auto_vacuum",
    "defer_foreign_keys",
    "encoding",
    "foreign_key_check",
    "foreign_key_list",
    "incremental_vacuum",
    "index_info",
    "index_list",
    "index_xinfo",
    "integrity_check",
    "optimize",
    "quick_check",
    "table_info",
    "table_list",
    "table_xinfo",
    "user_version",
    "wal_checkpoint",
];

/// The pragmas that tune how SQLite uses a local disk. Applications set them routinely, and no
/// result depends on them, so they succeed without an effect.
const TUNING: &[&str] = &[
    "busy_timeout",
    "checkpoint_fullfsync",
    "fullfsync",
    "journal_size_limit",
    "mmap_size",
    "page_size",
    "synchronous",
    "temp_store",
    "threads",
    "wal_autocheckpoint",
];

/// The decision about one action of a statement.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict<'a> {
    Allow,
    /// Allow it, and repeat it if the client has to reconnect.
    Setting {
        name: &'static str,
        value: &'a str,
    },
    /// Let the statement succeed without doing anything.
    Ignore,
    Refuse(Refusal),
}

/// Why a statement may not run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("ATTACH and VACUUM INTO are not allowed, because they reach other files")]
    OtherFile,
    #[error("extensions are not allowed")]
    Extension,
    #[error("the journal mode is always WAL")]
    JournalMode,
    #[error("PRAGMA {0} cannot be set")]
    Pragma(String),
    #[error("a migration runs in a transaction, so it cannot have BEGIN, COMMIT or ROLLBACK")]
    Transaction,
    #[error("another connection has changed the schema; try again")]
    SchemaChanged,
}

pub(super) fn decide<'a>(action: &AuthAction<'a>) -> Verdict<'a> {
    match *action {
        // The empty name is a new temporary database. `VACUUM` attaches one.
        AuthAction::Attach { filename: "" } => Verdict::Allow,
        // The action is unknown to rusqlite if the name is an expression.
        AuthAction::Attach { .. }
        | AuthAction::Unknown {
            code: ffi::SQLITE_ATTACH,
            ..
        } => Verdict::Refuse(Refusal::OtherFile),
        AuthAction::Function {
            function_name: "load_extension" | "fts3_tokenizer",
        } => Verdict::Refuse(Refusal::Extension),
        AuthAction::Pragma {
            pragma_name,
            pragma_value: Some(value),
        } => decide_pragma(&pragma_name.to_ascii_lowercase(), value),
        _ => Verdict::Allow,
    }
}

/// Returns whether an action may leave something in its connection that outlasts the transaction.
pub(super) fn may_leave_state(context: &AuthContext<'_>) -> bool {
    match context.action {
        AuthAction::Select
        | AuthAction::Recursive
        | AuthAction::Read { .. }
        | AuthAction::Function { .. }
        | AuthAction::Insert { .. }
        | AuthAction::Update { .. }
        | AuthAction::Delete { .. }
        | AuthAction::Transaction { .. }
        | AuthAction::Savepoint { .. } => false,
        // Many applications run these with `IF NOT EXISTS` on every connection.
        AuthAction::CreateTable { .. } | AuthAction::CreateIndex { .. } => {
            context.database_name != Some("main")
        }
        _ => true,
    }
}

fn decide_pragma<'a>(name: &str, value: &'a str) -> Verdict<'a> {
    if let Some(&name) = SETTINGS.iter().find(|setting| **setting == name)
        && value.len() <= SETTING_BYTES_MAX
    {
        return Verdict::Setting { name, value };
    }
    match name {
        "journal_mode" if value.eq_ignore_ascii_case("wal") => Verdict::Allow,
        "journal_mode" => Verdict::Refuse(Refusal::JournalMode),
        "locking_mode" if value.eq_ignore_ascii_case("normal") => Verdict::Allow,
        _ if ALLOWED.contains(&name) => Verdict::Allow,
        _ if TUNING.contains(&name) => Verdict::Ignore,
        _ => Verdict::Refuse(Refusal::Pragma(name.to_owned())),
    }
}
