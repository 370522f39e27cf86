//! `coracle kv`: accesses the guests' replicated key-value store.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Subcommand};
use coracle_routes::table::{ClearBucket, DeleteValue, GetValue, ListBuckets, ListKeys, SetValue};
use coracle_routes::types::{BucketParameters, KeyParameters, NamespaceParameters};
use serde_json::json;

use crate::args::{ClusterSelector, NamespaceOption, Output};
use crate::connection::{self, Connection};
use crate::terminal::{confirm, note, one_line, print_documents, print_line, table, write};

/// The maximum number of bytes read from a file. The server's limit is much lower, and its error
/// message states it.
const READ_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Args)]
pub(crate) struct Kv {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the buckets of a namespace, or the keys of a bucket
    List {
        /// NAME or SCOPE:NAME
        bucket: Option<String>,
        /// Print the result as JSON or YAML
        #[arg(short, long, value_name = "FORMAT")]
        output: Option<Output>,
        #[command(flatten)]
        owner: Owner,
    },
    /// Print the value of a key, byte for byte
    Get(Key),
    /// Set the value of a key
    Set {
        #[command(flatten)]
        key: Key,
        /// The value
        #[arg(
            required_unless_present = "file",
            conflicts_with = "file",
            allow_negative_numbers = true,
            help_heading = None
        )]
        value: Option<String>,
        /// Read the value from a file, or from stdin with -
        #[arg(short, long, help_heading = None)]
        file: Option<PathBuf>,
    },
    /// Delete a key
    Delete(Key),
    /// Delete all keys in a bucket
    Clear {
        /// NAME or SCOPE:NAME, as shown by `coracle kv list`
        bucket: String,
        /// Do not ask for confirmation
        #[arg(short = 'y', long, help_heading = None)]
        yes: bool,
        #[command(flatten)]
        owner: Owner,
    },
}

#[derive(Debug, Args)]
struct Key {
    /// NAME or SCOPE:NAME, as shown by `coracle kv list`
    bucket: String,
    /// The key
    #[arg(value_name = "KEY")]
    name: String,
    #[command(flatten)]
    owner: Owner,
}

#[derive(Debug, Args)]
struct Owner {
    /// The ServiceAccount that owns the bucket, in --namespace. Defaults to `default`
    #[arg(long, value_name = "NAME")]
    service_account: Option<String>,
    #[command(flatten)]
    namespace: NamespaceOption,
    #[command(flatten)]
    selector: ClusterSelector,
}

pub(crate) async fn run(kv: Kv) -> Result<()> {
    match kv.command {
        Command::List {
            bucket: None,
            output,
            owner,
        } => list_buckets(&owner, output).await?,
        Command::List {
            bucket: Some(bucket),
            output,
            owner,
        } => list_keys(&owner, &bucket, output).await?,
        Command::Get(key) => {
            let connection = key.owner.connect().await?;
            let parameters = key.parameters(&connection);
            write(&connection.call(GetValue, &parameters, &()).await?);
        }
        Command::Set { key, value, file } => {
            let value = file.map_or_else(
                || Ok(value.unwrap_or_default().into_bytes()),
                |file| read(&file),
            )?;
            let connection = key.owner.connect().await?;
            let parameters = key.parameters(&connection);
            match connection.call(SetValue, &parameters, &value.into()).await {
                Err(error) if connection::refusal_code(&error) == Some(413) => {
                    return Err(
                        error.context("the value has more bytes than the store takes for one key")
                    );
                }
                set => drop(set?),
            }
        }
        Command::Delete(key) => {
            let connection = key.owner.connect().await?;
            let parameters = key.parameters(&connection);
            // The route accepts a missing key, but here that is probably a typo. A user who may
            // delete keys need not be allowed to read them.
            if let Err(error) = connection.call(GetValue, &parameters, &()).await
                && connection::refusal_code(&error) == Some(404)
            {
                return Err(error);
            }
            connection.call(DeleteValue, &parameters, &()).await?;
        }
        Command::Clear { bucket, yes, owner } => {
            let connection = owner.connect().await?;
            let namespace = owner.namespace.on(&connection);
            let keys = format!("all keys of {bucket} in namespace {namespace}");
            if !yes && !confirm(&format!("Destroy {keys} for good?")) {
                bail!("nothing was done; pass --yes to destroy {keys} without confirmation");
            }
            let cleared = connection
                .call(ClearBucket, &owner.bucket(&connection, &bucket), &())
                .await?;
            print_line(&format!("Keys deleted: {}", cleared.deleted));
        }
    }
    Ok(())
}

async fn list_buckets(owner: &Owner, output: Option<Output>) -> Result<()> {
    let connection = owner.connect().await?;
    let namespace = owner.namespace.on(&connection);
    let parameters = NamespaceParameters {
        namespace: namespace.into(),
    };
    let mut list = connection.call(ListBuckets, &parameters, &()).await?;
    if let Some(name) = &owner.service_account {
        list.items.retain(|item| item.service_account == *name);
    }
    if let Some(output) = output {
        print_documents(output, &[json!(list)]);
    } else if list.items.is_empty() {
        note(&format!("No keys found in namespace {namespace}."));
    } else {
        let mut rows = vec![["SERVICEACCOUNT", "BUCKET", "KEYS", "BYTES"].map(str::to_owned)];
        for item in list.items {
            rows.push([
                item.service_account,
                item.bucket,
                item.keys.to_string(),
                item.bytes.to_string(),
            ]);
        }
        table(&rows);
    }
    Ok(())
}

async fn list_keys(owner: &Owner, bucket: &str, output: Option<Output>) -> Result<()> {
    let connection = owner.connect().await?;
    let list = connection
        .call(ListKeys, &owner.bucket(&connection, bucket), &())
        .await?;
    if let Some(output) = output {
        print_documents(output, &[json!(list)]);
        return Ok(());
    }
    for key in list.keys {
        print_line(&one_line(&key));
    }
    Ok(())
}

fn read(file: &Path) -> Result<Vec<u8>> {
    let mut value = Vec::new();
    let read = if file == Path::new("-") {
        std::io::stdin()
            .take(READ_BYTES_MAX)
            .read_to_end(&mut value)
    } else {
        std::fs::File::open(file).and_then(|file| file.take(READ_BYTES_MAX).read_to_end(&mut value))
    };
    read.with_context(|| format!("cannot read {}", file.display()))?;
    Ok(value)
}

impl Key {
    fn parameters(&self, connection: &Connection) -> KeyParameters {
        let bucket = self.owner.bucket(connection, &self.bucket);
        KeyParameters {
            namespace: bucket.namespace,
            service_account: bucket.service_account,
            bucket: bucket.bucket,
            key: Some(self.name.clone()),
        }
    }
}

impl Owner {
    fn bucket(&self, connection: &Connection, bucket: &str) -> BucketParameters {
        BucketParameters {
            namespace: self.namespace.on(connection).into(),
            service_account: self.service_account.as_deref().unwrap_or("default").into(),
            bucket: bucket.to_owned(),
        }
    }

    async fn connect(&self) -> Result<Connection> {
        connection::connect(&self.selector).await
    }
}
