//! Ordered migrations. The database records the ones that it has, so each runs once.

use coracle_runtime::{DatabaseConnection as _, DatabaseError, DatabaseFuture, SqlValue};
use futures_util::future::BoxFuture;
use sha2::{Digest as _, Sha256};

use crate::gateway::Connection;

/// The byte order mark.
const MARK: char = '\u{feff}';
const CREATE: &str = "CREATE TABLE IF NOT EXISTS coracle_migrations (
    position INTEGER PRIMARY KEY,
    name TEXT NOT NULL,
    sha256 TEXT NOT NULL,
    applied_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP
)";
const FIND: &str = "SELECT name, sha256 FROM coracle_migrations WHERE position = ?";
const ANY_TABLE: &str = "SELECT 1 FROM sqlite_schema LIMIT 1";
const HISTORY: &str = "SELECT 1 FROM sqlite_schema WHERE name = 'coracle_migrations'";
const RECORD: &str = "INSERT INTO coracle_migrations (position, name, sha256) VALUES (?, ?, ?)";
const VIOLATIONS: &str = "SELECT \"table\" FROM pragma_foreign_key_check LIMIT 1";
/// Finds a table in which another tool records the migrations that it has applied.
const OTHER_HISTORY: &str = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name IN (
    '__drizzle_migrations', '_sqlx_migrations', '_yoyo_migration', 'atlas_schema_revisions',
    'd1_migrations', 'flyway_schema_history', 'goose_db_version', 'gorp_migrations',
    'refinery_schema_history', 'schema_migrations', 'schemaversion'
)";

/// A script that changes a database once.
#[derive(Clone, Debug)]
pub struct Migration {
    pub name: String,
    pub sql: String,
}

/// Why a migration was not applied. The ones before it were.
#[derive(Debug, thiserror::Error)]
#[error("migration {name}: {cause}{}", mention(.applied))]
pub struct MigrationError {
    name: String,
    cause: Cause,
    /// The migrations that the same call has applied.
    applied: Vec<String>,
}

fn mention(applied: &[String]) -> String {
    if applied.is_empty() {
        return String::new();
    }
    format!(" (applied before it: {})", applied.join(", "))
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error("the database has applied {0} in its place; add new migrations only at the end")]
    Reordered(String),
    #[error("it has changed since it was applied; add a new migration instead")]
    Changed,
    #[error("it would leave rows in {0} that violate a foreign key")]
    ForeignKey(String),
    #[error(
        "another tool may have applied it, because the database has the table {0}; remove the migrations that it lists from the directory, and rename the table"
    )]
    OtherHistory(String),
}

impl MigrationError {
    /// Returns the database's own error, if that is the cause.
    pub fn database_error(&self) -> Option<&DatabaseError> {
        match &self.cause {
            Cause::Database(error) => Some(error),
            _ => None,
        }
    }
}

/// Applies the migrations that the database lacks, each in a transaction. Returns their names.
///
/// # Errors
///
/// Fails at the first migration that fails, or that differs from what the database has recorded.
pub fn migrate(
    mut connection: Connection,
    migrations: Vec<Migration>,
) -> BoxFuture<'static, Result<Vec<String>, MigrationError>> {
    Box::pin(async move {
        let mut applied = Vec::new();
        for (position, migration) in (1..).zip(migrations) {
            let name = migration.name.clone();
            match apply(&mut connection, position, migration).await {
                Ok(true) => applied.push(name),
                Ok(false) => {}
                // Dropping the connection rolls back.
                Err(cause) => {
                    return Err(MigrationError {
                        name,
                        cause,
                        applied,
                    });
                }
            }
        }
        Ok(applied)
    })
}

/// Returns whether the database has tables, and fewer migrations than `count`.
///
/// # Errors
///
/// Fails if the database cannot be read.
pub fn migration_risks_data(connection: &mut Connection, count: usize) -> DatabaseFuture<'_, bool> {
    Box::pin(async move {
        let tables = connection.execute(ANY_TABLE.into(), Vec::new()).await?;
        if count == 0 || tables.rows.is_empty() {
            return Ok(false);
        }
        let history = connection.execute(HISTORY.into(), Vec::new()).await?;
        if history.rows.is_empty() {
            return Ok(true);
        }
        let last = vec![SqlValue::Integer(count as i64)];
        Ok(connection.execute(FIND.into(), last).await?.rows.is_empty())
    })
}

/// Returns `false` if the database already has the migration.
async fn apply(
    connection: &mut Connection,
    position: i64,
    migration: Migration,
) -> Result<bool, Cause> {
    let position = SqlValue::Integer(position);
    let name = SqlValue::Text(migration.name.into());
    let plain = migration.sql.trim_start_matches(MARK).replace("\r\n", "\n");
    let digest = digest_of(&plain);
    // SQLite changes most things about a table by copying and dropping it. With foreign keys on,
    // the drop would delete the rows that refer to it.
    for sql in ["PRAGMA foreign_keys = OFF", "BEGIN IMMEDIATE", CREATE] {
        connection.execute(sql.into(), Vec::new()).await?;
    }
    let found = connection
        .execute(FIND.into(), vec![position.clone()])
        .await?;
    if let Some([known_name, known_digest]) = found.rows.first().map(|row| &**row) {
        if *known_name != name {
            return Err(Cause::Reordered(quoted(known_name)));
        }
        if *known_digest != digest && !is_of_other_form(known_digest, &plain, &migration.sql) {
            return Err(Cause::Changed);
        }
        connection.execute("ROLLBACK".into(), Vec::new()).await?;
        return Ok(false);
    }
    // A database that was brought along would otherwise get all of its migrations a second time.
    if position == SqlValue::Integer(1) {
        let tables = connection.execute(OTHER_HISTORY.into(), Vec::new()).await?;
        if let Some(table) = tables.rows.first().and_then(|row| row.first()) {
            return Err(Cause::OtherHistory(quoted(table)));
        }
    }
    connection.script(migration.sql).await?;
    let violations = connection.execute(VIOLATIONS.into(), Vec::new()).await?;
    if let Some(table) = violations.rows.first().and_then(|row| row.first()) {
        return Err(Cause::ForeignKey(quoted(table)));
    }
    connection
        .execute(RECORD.into(), vec![position, name, digest])
        .await?;
    connection.execute("COMMIT".into(), Vec::new()).await?;
    Ok(true)
}

fn digest_of(text: &str) -> SqlValue {
    SqlValue::Text(hex::encode(Sha256::digest(text)).into())
}

/// Whether a digest is that of the same text with other line ends or with a byte order mark, which
/// Git and editors change. The first release recorded the digest of the text as it was `given`.
fn is_of_other_form(known: &SqlValue, plain: &str, given: &str) -> bool {
    let forms = [plain, &plain.replace('\n', "\r\n"), given];
    let matches = |form: &str| *known == digest_of(form);
    forms
        .iter()
        .any(|form| matches(form) || matches(&format!("{MARK}{form}")))
}

fn quoted(value: &SqlValue) -> String {
    match value {
        SqlValue::Text(text) => format!("{text:?}"),
        other => format!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_that_was_recorded_with_a_mark_or_other_line_ends_still_matches() {
        for recorded in ["a;\r\nb;\r\n", "\u{feff}a;\nb;\n", "\u{feff}a;\r\nb;\n"] {
            assert!(is_of_other_form(
                &digest_of(recorded),
                "a;\nb;\n",
                "a;\r\nb;\n"
            ));
        }
        assert!(!is_of_other_form(&digest_of("a;\n"), "b;\n", "b;\n"));
    }
}
