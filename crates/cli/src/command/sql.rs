//! `coracle sql`: runs statements and migrations in a SQLite database, or imports or exports it.

use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{ArgGroup, Args};
use coracle_os::input;
use coracle_routes::table::{ExportDatabase, ImportDatabase, MigrateDatabase, RunSql};
use coracle_routes::types::Blob;
use coracle_routes::types::{DatabaseParameters, MigrationRequest, SqlRequest, SqlResults};
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::args::{ClusterSelector, NamespaceOption, Output};
use crate::connection::{self, Connection, Upload};
use crate::failure::advised;
use crate::migrations;
use crate::object::Object;
use crate::output::Destination;
use crate::terminal::{confirm, print_documents, print_line, table};

/// What SQLite appends to the name of a database for its WAL and its journal.
const LOG_SUFFIXES: [&str; 2] = ["-wal", "-journal"];

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("action").required(true))]
pub(crate) struct Sql {
    /// NAME or KIND/NAME of a workload, a pod, or the database's claim
    object: String,
    /// The statements to run, separated by semicolons
    #[arg(group = "action")]
    statements: Option<String>,
    /// Run the statements in a file, or from stdin with -
    #[arg(short, long, group = "action")]
    file: Option<PathBuf>,
    /// Apply the .sql files of a directory that the database lacks, in the order of their versions
    #[arg(long, group = "action", value_name = "DIRECTORY")]
    migrations: Option<PathBuf>,
    /// Create the claim sqlite.ACCOUNT.SCOPE.LABEL for the migrations, if its workload has not yet
    #[arg(long, conflicts_with_all = ["statements", "file", "export", "import"])]
    create: bool,
    /// Migrate without first keeping a copy of the database
    #[arg(long, conflicts_with_all = ["statements", "file", "export", "import"])]
    force: bool,
    /// Write a consistent copy of the database to a new file, or to stdout with -
    #[arg(long, group = "action", value_name = "FILE")]
    export: Option<PathBuf>,
    /// Replace the whole database with a SQLite file
    #[arg(long, group = "action", value_name = "FILE")]
    import: Option<PathBuf>,
    /// Do not ask for confirmation before an import replaces existing tables
    #[arg(short, long, conflicts_with_all = ["statements", "file", "migrations", "export"])]
    yes: bool,
    /// The label that the workload opens. Defaults to `default`
    #[arg(short, long, value_name = "LABEL")]
    database: Option<String>,
    /// Print the result as JSON or YAML
    #[arg(short, long, value_name = "FORMAT", conflicts_with_all = ["export", "import"])]
    output: Option<Output>,
    #[command(flatten)]
    namespace: NamespaceOption,
    #[command(flatten)]
    selector: ClusterSelector,
}

pub(crate) async fn run(sql: Sql) -> Result<()> {
    let connection = connection::connect(&sql.selector).await?;
    let namespace = sql.namespace.on(&connection);
    let object = Object::named(&connection, namespace, &sql.object).await?;
    let target = DatabaseParameters {
        namespace: namespace.into(),
        resource: object.kind.to_lowercase(),
        name: object.name,
        database: sql.database,
    };
    if let Some(file) = &sql.export {
        return export(&connection, &target, file).await;
    }
    if let Some(file) = &sql.import {
        let imported = import(&connection, &target, file, sql.yes).await;
        return imported.with_context(|| format!("cannot import {}", file.display()));
    }
    if let Some(directory) = &sql.migrations {
        let request = MigrationRequest {
            migrations: migrations::read(directory)?,
            create: sql.create,
            force: sql.force,
        };
        return migrate(&connection, &target, &request, sql.output).await;
    }
    let text = match &sql.file {
        Some(file) => read(file)?,
        None => sql.statements.unwrap_or_default(),
    };
    let request = SqlRequest { sql: text };
    let results = connection.call(RunSql, &target, &request).await?;
    match sql.output {
        Some(output) => print_documents(output, &[json!(results)]),
        None => print_results(&results)?,
    }
    Ok(())
}

async fn export(connection: &Connection, target: &DatabaseParameters, file: &Path) -> Result<()> {
    let destination = Destination::new_file(file)?;
    for suffix in LOG_SUFFIXES {
        let mut log = file.as_os_str().to_owned();
        log.push(suffix);
        if Path::new(&log).exists() {
            bail!(
                "{} already exists, and SQLite would apply it to the export",
                log.display()
            );
        }
    }
    let mut output = destination.begin_binary()?;
    let mut bytes = 0;
    connection
        .download(ExportDatabase, target, &(), |chunk| {
            bytes += chunk.len();
            output.append(chunk)
        })
        .await?;
    output.finish()?;
    destination.report(&format!("Exported {bytes} bytes to {destination}."));
    Ok(())
}

async fn import(
    connection: &Connection,
    target: &DatabaseParameters,
    file: &Path,
    yes: bool,
) -> Result<()> {
    let upload = Upload::new(File::open(file)?)?;
    check_is_self_contained(file)?;
    if !yes {
        let confirmed = confirm_replacement(connection, target).await;
        confirmed.map_err(|error| advised(error, "pass --yes to import without this check"))?;
    }
    let bytes = upload.length;
    connection.upload(ImportDatabase, target, upload).await?;
    print_line(&format!("Imported {bytes} bytes from {}.", file.display()));
    print_line(
        "If the database had tables, `coracle volume list` shows their files as replaced, until the volume retention ends.",
    );
    Ok(())
}

/// Asks before an import replaces tables, which the cluster keeps only for some time.
async fn confirm_replacement(connection: &Connection, target: &DatabaseParameters) -> Result<()> {
    let request = SqlRequest {
        sql: "SELECT 1 FROM sqlite_schema LIMIT 1".to_owned(),
    };
    let schema = connection.call(RunSql, target, &request).await?;
    let is_empty = schema.results.iter().all(|result| result.rows.is_empty());
    ensure!(
        is_empty || confirm("The database has tables. Replace them?"),
        "that would replace the database's tables, which --export can save first"
    );
    Ok(())
}

/// Fails if a database has a WAL or a journal in use. Its file alone may then lack the latest
/// commits or have half a transaction, and still look sound.
fn check_is_self_contained(file: &Path) -> Result<()> {
    for suffix in LOG_SUFFIXES {
        let mut path = file.canonicalize()?.into_os_string();
        path.push(suffix);
        // One that is not in use is missing, is empty, or has a header of zeros.
        let mut first = [0];
        match File::open(&path).and_then(|mut log| log.read(&mut first)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
            _ if first == [0] => {}
            _ => bail!(
                "a part of the database is in {}; import a copy from `sqlite3 {} '.backup copy.db'`",
                path.display(),
                file.display()
            ),
        }
    }
    Ok(())
}

async fn migrate(
    connection: &Connection,
    target: &DatabaseParameters,
    request: &MigrationRequest,
    output: Option<Output>,
) -> Result<()> {
    let response = connection.call(MigrateDatabase, target, request).await?;
    if let Some(output) = output {
        print_documents(output, &[json!(response)]);
    } else if response.applied.is_empty() {
        print_line("The database already has every migration.");
    } else {
        for name in &response.applied {
            print_line(&format!("Applied {name}"));
        }
    }
    Ok(())
}

fn read(file: &Path) -> Result<String> {
    let text = if file == Path::new("-") {
        input::read_stream(std::io::stdin(), input::TEXT_BYTES_MAX)
            .and_then(|bytes| input::decode(&bytes))
    } else {
        input::read_text(file)
    };
    text.with_context(|| format!("cannot read {}", file.display()))
}

fn print_results(response: &SqlResults) -> Result<()> {
    if response.results.is_empty() {
        print_line(&format!(
            "Rows changed by the last INSERT, UPDATE or DELETE: {}",
            response.changes
        ));
    }
    for (index, result) in response.results.iter().enumerate() {
        if index > 0 {
            print_line("");
        }
        let mut rows = vec![result.columns.clone()];
        for row in &result.rows {
            rows.push(row.values()?.iter().map(cell).collect());
        }
        table(&rows);
    }
    Ok(())
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::String(text) => text.clone(),
        other => match Blob::deserialize(other) {
            Ok(Blob { blob }) => format!("x'{blob}'"),
            Err(_) => other.to_string(),
        },
    }
}
