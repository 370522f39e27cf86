//! `coracle snapshot restore --namespace`: brings one application back into the running cluster.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use coracle::cli::backup::Backup;
use coracle::cli::restore::{CancellationToken, NamespaceRestore, Session, check_is_complete};
use coracle::cli::shell_word;
use coracle::{BackupKey, Reason, RestoredNamespace};
use coracle_routes::table::GetUndo;
use coracle_routes::types::UndoParameters;
use coracle_why::pluralize;

use crate::args::{ClusterSelector, Existing};
use crate::connection::Connection;
use crate::output::Destination;
use crate::terminal::{interrupted, note, one_line, outlive_terminal, print_line};

pub(super) async fn restore(
    connection: &Connection,
    selector: &ClusterSelector,
    file: &Path,
    key: &BackupKey,
    name: &str,
    existing: Option<Existing>,
) -> Result<()> {
    let choice = match existing {
        None => coracle::Existing::Refuse,
        Some(Existing::Keep) => coracle::Existing::Keep,
        Some(Existing::Replace) => coracle::Existing::Replace,
    };
    let backup = Backup::open(file, key)?;
    let mut restore = match NamespaceRestore::prepare(connection, backup, name, choice).await {
        Err(error) if error.status().is_some_and(|it| it.is(Reason::Conflict)) => bail!(
            "{error}\nPass `--existing keep` to restore only what is missing, or `--existing replace`."
        ),
        prepared => prepared?,
    };
    let conflicts = restore.conflicts().iter().map(String::as_str);
    let conflicts = conflicts.collect::<Vec<_>>().join("\n  ");
    if !conflicts.is_empty() {
        if existing == Some(Existing::Replace) {
            print_line(&format!("Replacing these:\n  {conflicts}"));
        } else {
            print_line(&format!("These stay as they are:\n  {conflicts}"));
        }
    }

    outlive_terminal();
    let canceled = CancellationToken::new();
    let interrupted_twice = async {
        interrupted().await;
        note("Canceling the restore.");
        canceled.cancel();
        interrupted().await;
    };
    let report = tokio::select! {
        report = restore.run(&canceled) => report?,
        () = interrupted_twice => bail!("the cluster goes on without this command; see `coracle status`"),
    };
    let finishing = async {
        if let Some(undo) = &report.undo {
            match fetch_undo(connection, name, undo).await {
                Ok(()) if restore.is_repeated() => {
                    print_line(&format!(
                        "Saved what the unfinished restore had left as {undo}."
                    ));
                }
                Ok(()) => print_line(&format!(
                    "Saved the earlier state. To undo the changes: \
                     coracle snapshot restore {undo} -n {name} --existing replace{}",
                    options_of(selector)
                )),
                Err(error) => note(&format!(
                    "warning: only the member has the earlier state, as replaced-namespaces/{undo} in its data directory: {error:#}"
                )),
            }
        }
        print_remarks(&report, name, selector);
        check_is_complete(name, &report)?;
        anyhow::Ok(restore.until_serving().await?)
    };
    tokio::select! {
        finished = finishing => finished?,
        () = interrupted() => bail!("the namespace {name} is restored, but may not answer yet"),
    }
    print_line(&format!(
        "The namespace {name} is restored from the backup of {}: {}, {}, {} and {}.",
        coracle_why::time::rfc3339(report.saved_at),
        pluralize(report.objects, "object"),
        pluralize(report.images, "image"),
        pluralize(report.keys, "key"),
        pluralize(report.claims, "claim"),
    ));
    Ok(())
}

pub(super) async fn cancel(connection: &Connection, namespace: &str) -> Result<()> {
    let running = Session::running(connection, namespace).await?;
    let (restore, _) =
        running.with_context(|| format!("no restore runs in the namespace {namespace}"))?;
    restore.cancel().await?;
    print_line(&format!(
        "The restore is canceled, and the namespace {namespace} is as it was."
    ));
    Ok(())
}

fn print_remarks(report: &RestoredNamespace, namespace: &str, selector: &ClusterSelector) {
    for warning in &report.warnings {
        note(&format!("warning: {warning}"));
    }
    for finished in &report.finished {
        print_line(&format!(
            "Skipped {finished}, which had finished and would run again."
        ));
    }
    if !report.newer.is_empty() {
        let newer = report.newer.join("\n  ");
        print_line(&format!(
            "These are newer than the backup, and stay:\n  {newer}"
        ));
    }
    for data in &report.left_out {
        print_line(&format!("The backup leaves out {data}."));
    }
    if !report.newer_files.is_empty() {
        print_line("The nodes keep these files, which may be newer than the backup:");
    }
    let options = options_of(selector);
    for files in &report.newer_files {
        // A worker may have sent any text, and this line is meant to be pasted into a shell.
        let [claim, id] =
            [&files.claim, &files.id].map(|word| shell_word(Path::new(&*one_line(word))));
        print_line(&format!("  {}", files.description));
        print_line(&format!(
            "    To use them instead: coracle volume restore {claim} -n {namespace} --kept {id}{options}"
        ));
    }
}

/// Copies the member's backup of what a restore has replaced into the current directory, where it
/// does not expire.
async fn fetch_undo(connection: &Connection, namespace: &str, name: &str) -> Result<()> {
    let wanted = UndoParameters {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    };
    let file = Path::new(name).file_name().context("it has no name")?;
    let destination = Destination::new_file(Path::new(file))?;
    let room = super::room_at(connection, destination).await?;
    let mut output = destination.begin_binary()?;
    let download = connection.download(GetUndo, &wanted, &(), |chunk| {
        room.check(chunk.len())
            .with_context(|| destination.failure())?;
        output.append(chunk)
    });
    download.await?;
    output.finish()
}

/// Returns the options with which a suggested command reaches the same cluster, each after a space.
fn options_of(selector: &ClusterSelector) -> String {
    let options = [
        ("--data-dir", &selector.data_dir),
        ("--kubeconfig", &selector.kubeconfig),
    ];
    let given = options
        .into_iter()
        .filter_map(|(name, path)| Some(format!(" {name} {}", shell_word(path.as_deref()?))));
    given.collect()
}
