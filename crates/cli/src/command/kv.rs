//! `coracle kv`: the replicated key-value store of the guests.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use coracle::api::codec::percent;
use http::Method;
use serde_json::Value;

use crate::args::{Output, Which};
use crate::connection::{
    answer, {self},
};
use crate::terminal::{data, note, say, table, write};

/// How much of a file is read. The server refuses far less, and names its bound.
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
        /// Print the answer as JSON or YAML
        #[arg(short, long, value_name = "FORMAT")]
        output: Option<Output>,
        #[command(flatten)]
        owner: Owner,
    },
    /// Print the value of a key, byte for byte
    Get(Key),
    /// Write the value of a key
    Set {
        #[command(flatten)]
        key: Key,
        /// The value
        #[arg(
            required_unless_present = "file",
            conflicts_with = "file",
            allow_negative_numbers = true
        )]
        value: Option<String>,
        /// Read the value from a file, or with - from the standard input
        #[arg(short, long)]
        file: Option<PathBuf>,
    },
    /// Delete a key
    Delete(Key),
    /// Delete all keys of a bucket
    Clear {
        /// NAME or SCOPE:NAME, as `coracle kv list` shows it
        bucket: String,
        #[command(flatten)]
        owner: Owner,
    },
}

#[derive(Debug, Args)]
struct Key {
    /// NAME or SCOPE:NAME, as `coracle kv list` shows it
    bucket: String,
    /// The key
    #[arg(value_name = "KEY")]
    name: String,
    #[command(flatten)]
    owner: Owner,
}

#[derive(Debug, Args)]
struct Owner {
    /// The ServiceAccount that has the bucket; `default` if absent
    #[arg(long, value_name = "NAME")]
    service_account: Option<String>,
    /// The namespace
    #[arg(short, long, default_value = "default")]
    namespace: String,
    #[command(flatten)]
    which: Which,
}

pub(crate) async fn run(kv: Kv) -> Result<()> {
    match kv.command {
        Command::List {
            bucket: None,
            output,
            owner,
        } => {
            let mut list: Value =
                serde_json::from_slice(&owner.send(Method::GET, "", Vec::new()).await?)?;
            let items = list["items"]
                .as_array_mut()
                .context("the server's answer is not a list")?;
            items.retain(|item| {
                owner
                    .service_account
                    .as_ref()
                    .is_none_or(|name| item["serviceAccount"] == **name)
            });
            match output {
                Some(output) => data(output, &[list]),
                None if items.is_empty() => {
                    note(&format!("No keys found in namespace {}.", owner.namespace));
                }
                None => {
                    let text = |value: &Value| {
                        value
                            .as_str()
                            .map_or_else(|| value.to_string(), str::to_owned)
                    };
                    let row = |item: &Value| {
                        ["serviceAccount", "bucket", "keys", "bytes"].map(|name| text(&item[name]))
                    };
                    let titles = ["SERVICEACCOUNT", "BUCKET", "KEYS", "BYTES"].map(str::to_owned);
                    table(
                        &std::iter::once(titles)
                            .chain(items.iter().map(row))
                            .collect::<Vec<_>>(),
                    );
                }
            }
        }
        Command::List {
            bucket: Some(bucket),
            output,
            owner,
        } => {
            let list = owner.keys(Method::GET, &bucket).await?;
            let keys = list["keys"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            match output {
                Some(output) => data(output, std::slice::from_ref(&list)),
                // A guest chose the keys, and its control characters must not reach a terminal.
                None => keys.for_each(|key| {
                    say(&if key.contains(char::is_control) {
                        format!("{key:?}")
                    } else {
                        key.to_owned()
                    });
                }),
            }
        }
        Command::Get(key) => _ = write(&key.send(Method::GET, Vec::new()).await?),
        Command::Set { key, value, file } => {
            let value = file.map_or_else(
                || Ok(value.unwrap_or_default().into_bytes()),
                |file| read(&file),
            )?;
            key.send(Method::PUT, value).await?;
        }
        Command::Delete(key) => _ = key.send(Method::DELETE, Vec::new()).await?,
        Command::Clear { bucket, owner } => {
            say(&format!(
                "Keys deleted: {}",
                owner.keys(Method::DELETE, &bucket).await?["deleted"]
            ));
        }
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

fn encode(text: &str) -> String {
    percent::encode(text, "-._:")
}

impl Key {
    async fn send(&self, method: Method, value: Vec<u8>) -> Result<Vec<u8>> {
        let path = format!(
            "{}/value?key={}",
            self.owner.bucket(&self.bucket),
            encode(&self.name)
        );
        self.owner.send(method, &path, value).await
    }
}

impl Owner {
    fn bucket(&self, bucket: &str) -> String {
        format!(
            "/{}/{}",
            encode(self.service_account.as_deref().unwrap_or("default")),
            encode(bucket)
        )
    }

    async fn keys(&self, method: Method, bucket: &str) -> Result<Value> {
        Ok(serde_json::from_slice(
            &self
                .send(method, &format!("{}/keys", self.bucket(bucket)), Vec::new())
                .await?,
        )?)
    }

    async fn send(&self, method: Method, below: &str, body: Vec<u8>) -> Result<Vec<u8>> {
        let path = format!(
            "/coracle/v1/namespaces/{}/keyvalues{below}",
            encode(&self.namespace)
        );
        let connection = connection::connect(&self.which).await?;
        let (code, body) = connection
            .send(method, &path, Some("application/octet-stream"), body)
            .await?;
        answer(code, &body).map(|_| body)
    }
}
