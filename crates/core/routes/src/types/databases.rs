//! The SQLite databases of components.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

/// Names a database by its workload or by its claim.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseParameters {
    /// The namespace of the object.
    pub namespace: String,
    /// `pvc`, `pod`, or the resource of a workload, such as `deployment`.
    pub resource: String,
    /// The name of the object.
    pub name: String,
    /// The label that the workload opens. It defaults to `default`. A claim has none.
    pub database: Option<String>,
}

/// Statements to run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SqlRequest {
    /// The statements, separated by semicolons.
    pub sql: String,
}

/// What statements returned.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SqlResults {
    /// The result of each statement that has columns.
    pub results: Vec<SqlResult>,
    /// The number of rows that the last `INSERT`, `UPDATE` or `DELETE` changed.
    pub changes: u64,
}

/// The rows of one statement.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SqlResult {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The rows. A value is null, a number, a string, or an object whose `blob` has hexadecimal
    /// digits. An infinite number is the string `inf` or `-inf`.
    pub rows: Vec<SqlRow>,
}

/// An array of values. It is kept as JSON text, which takes a fraction of their memory.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SqlRow(Box<RawValue>);

impl SqlRow {
    /// Encodes a row.
    pub fn new(values: &[Value]) -> Self {
        Self(to_raw_value(values).expect("values are JSON"))
    }

    /// Decodes the row.
    ///
    /// # Errors
    ///
    /// Fails if the server has sent something other than an array.
    pub fn values(&self) -> serde_json::Result<Vec<Value>> {
        serde_json::from_str(self.0.get())
    }
}

/// A value of a row that is a BLOB.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Blob {
    /// The bytes, as hexadecimal digits.
    pub blob: String,
}

/// All migrations of a database.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MigrationRequest {
    /// The migrations in order, including those that the database already has.
    pub migrations: Vec<MigrationScript>,
    /// Whether to create a missing claim whose name is `sqlite.ACCOUNT.SCOPE.LABEL` or
    /// `sqlite.ACCOUNT.LABEL`, so that a first release can migrate before its workload exists.
    #[serde(default)]
    pub create: bool,
    /// Whether to migrate without first keeping a copy of the database.
    #[serde(default)]
    pub force: bool,
}

/// One migration.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MigrationScript {
    /// The name under which the database records it.
    pub name: String,
    /// The statements, without `BEGIN` and `COMMIT`.
    pub sql: String,
}

/// The migrations that a request applied.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AppliedMigrations {
    /// Their names, in order.
    pub applied: Vec<String>,
}
