//! `coracle keys`: manages the cluster's signing keys and its data encryption key.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args as ClapArgs, Subcommand};
use coracle_routes::table::ReplaceKeys;
use coracle_routes::types::Member;

use crate::args::ClusterSelector;
use crate::connection::{self, Connection};
use crate::directories::print_kept_key;
use crate::kubeconfig::{self, Context, Entry};
use crate::members;
use crate::terminal::{self, note, print_line};

/// How many times to check whether the members and this machine's contexts have the new keys.
const POLLS_MAX: u32 = 50;
const INTERVAL: Duration = Duration::from_millis(100);
/// Advice for updating a kubeconfig that no member rewrites.
const COPY: &str = "`coracle kubeconfig --print` on a member prints a new one";

#[derive(Debug, ClapArgs)]
pub(crate) struct Keys {
    #[command(subcommand)]
    pub(crate) command: KeysCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Replace the CAs, the ServiceAccount signing key and all tokens of the running cluster
    ///
    /// Run this after removing a lost machine. All user certificates and tokens become invalid
    /// immediately. Pods keep running and get new tokens, and each member rewrites its own
    /// kubeconfig.
    Replace {
        /// Do not ask for confirmation
        #[arg(short = 'y', long, help_heading = None::<&str>)]
        yes: bool,
        #[command(flatten)]
        selector: ClusterSelector,
    },
    /// Encrypt the data of a stopped cluster with a new key
    Rotate {
        /// The cluster's data directory
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
}

pub(crate) async fn run(command: KeysCommand) -> Result<()> {
    match command {
        KeysCommand::Replace { yes, selector } => replace(&selector, yes).await,
        KeysCommand::Rotate { data_dir } => {
            let directory = data_dir.map_or_else(connection::default_data_dir, Ok)?;
            rotate(&directory)
        }
    }
}

fn rotate(directory: &Path) -> Result<()> {
    let old = coracle_disk::shared_key_file(directory)?;
    coracle::rotate_keys(directory)?;
    print_line(&format!(
        "The data in {} is encrypted with a new key.",
        directory.display()
    ));
    if let Some(new) = coracle_disk::shared_key_file(directory)? {
        print_line(&format!("Keep a copy of {}.", new.display()));
    }
    print_kept_key(old.as_deref());
    Ok(())
}

async fn replace(selector: &ClusterSelector, yes: bool) -> Result<()> {
    let old = connection::entry(selector).await?;
    let connection = Connection::to(&old)?;
    if !yes
        && std::io::stdin().is_terminal()
        && !terminal::confirm("Invalidate all tokens and all user certificates?")
    {
        bail!("nothing was done");
    }
    let credentials = connection.call(ReplaceKeys, &(), &()).await?;
    let new = Entry {
        server: connection.server().to_owned(),
        ca_certificate: credentials.ca_certificate,
        token: credentials.token,
        servers: Vec::new(),
    };
    print_line("Replaced the CAs, the ServiceAccount signing key and all tokens.");
    // The keys are already replaced, so a kubeconfig error must not fail the command.
    if let Err(error) = update_contexts(selector, &old, &new).await {
        note(&format!(
            "The kubeconfig has the old token ({error:#}); {COPY}."
        ));
    }
    // Someone with stolen keys can add a machine right up to the replacement, so only a list read
    // afterwards is complete.
    let members = until_saved(&Connection::to(&new)?).await?;
    let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    if names.len() > 1 {
        print_line(&format!(
            "These members receive the new keys: {}.",
            names.join(", ")
        ));
        print_line("If one of them is lost or unknown, remove it and run this command again.");
    }
    for Member { name, .. } in members.iter().filter(|member| !member.has_keys) {
        print_line(&format!(
            "{name} gets the new keys when it next reaches the cluster. Until then it accepts the old ones."
        ));
    }
    print_line(&format!(
        "Each member rewrites its own kubeconfig. For a copy elsewhere, {COPY}."
    ));
    print_line(
        "Run `coracle user add` again for each user, and save a new backup: an earlier one restores the old keys.",
    );
    print_line("Backups get a new key too. `coracle snapshot save` prints its path; keep a copy.");
    print_line(
        "A backup schedule needs a passphrase again: coracle settings --backup-passphrase-file FILE",
    );
    Ok(())
}

/// Updates the contexts that still have the old credentials.
async fn update_contexts(selector: &ClusterSelector, old: &Entry, new: &Entry) -> Result<()> {
    let files = kubeconfig::Files::select(selector.kubeconfig.as_deref())?;
    let stale = || -> Result<Vec<Context>> {
        let is_old = |context: &Context| {
            context.entry.ca_certificate == old.ca_certificate && context.entry.token == old.token
        };
        Ok(kubeconfig::contexts(&files)?
            .into_iter()
            .filter(is_old)
            .collect())
    };
    // A running member writes its own token into its context, so give it time to do that first.
    for _ in 0..POLLS_MAX {
        if stale()?
            .iter()
            .all(|context| context.local_entry().is_none())
        {
            break;
        }
        tokio::time::sleep(INTERVAL).await;
    }
    for Context { name, entry, .. } in stale()? {
        let entry = Entry {
            ca_certificate: new.ca_certificate.clone(),
            token: new.token.clone(),
            ..entry
        };
        kubeconfig::update(&files, &name, &entry)?;
    }
    Ok(())
}

/// Waits until the running members have saved the keys. Returns all full members.
async fn until_saved(connection: &Connection) -> Result<Vec<Member>> {
    let mut all = Vec::new();
    for _ in 0..POLLS_MAX {
        all = members::read(connection).await?;
        all.retain(Member::is_full);
        if all
            .iter()
            .all(|member| member.has_keys || !member.is_running())
        {
            break;
        }
        tokio::time::sleep(INTERVAL).await;
    }
    Ok(all)
}
