//! `coracle run --job`: runs a program once. Standard output gets only the program's own.

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use coracle_api::json::set;
use coracle_api::typed::{AnyObject, ContainerState, ContainerStatus, ObjectList, Pod};
use coracle_api::well_known::AWAITS_READER_LABEL;
use coracle_routes::OUTPUT_BYTES_HEADER;
use http::Method;
use serde_json::Value;

use crate::connection::{Connection, JSON, RETRY, Watch};
use crate::failure::WithExitCode;
use crate::image::{self, ImageScope};
use crate::object::{Object, collection, selection};
use crate::program::images::{self, Program};
use crate::program::workload::{CLAIM, Workload, wait};
use crate::terminal::{interrupted, note, write, write_stderr};

/// Runs the Job, and deletes it however it ends.
pub(super) async fn run(
    connection: &Connection,
    workload: &Workload<'_>,
    image: &str,
    program: Option<&Program>,
) -> Result<()> {
    let namespace = workload.namespace;
    let scope = &workload.scope;
    let existing = workload.existing(connection).await?;
    workload.check_claims(&existing)?;
    let mut objects = workload.job_objects(image, &existing);
    workload.check_is_ours(&objects, &existing)?;
    objects.retain(|object| AnyObject(object).kind() != CLAIM || existing.find(object).is_null());
    if let Some(program) = program {
        program.import(connection, scope, image).await?;
        if let Some(warning) = image::missing_imports(connection, scope, image).await {
            note(&warning);
        }
    }
    let name = match create(connection, namespace, &workload.name, objects).await {
        Ok(name) => name,
        Err(error) => {
            if program.is_some() {
                images::undo_import(connection, scope, image).await;
            }
            return Err(error);
        }
    };
    let imported = program.map(|program| Imported {
        program,
        scope,
        repository: workload.repository(),
    });
    finish(connection, namespace, &name, imported).await
}

/// A program that was imported for one run.
pub(super) struct Imported<'a> {
    program: &'a Program,
    scope: &'a ImageScope,
    repository: String,
}

/// Prints the log of a Job, deletes it, and fails with its exit code unless that is 0.
pub(super) async fn finish(
    connection: &Connection,
    namespace: &str,
    name: &str,
    imported: Option<Imported<'_>>,
) -> Result<()> {
    let selector = format!("batch.kubernetes.io/job-name={name}");
    let pods = selection("Pod", namespace, &selector)?;
    let job = Object::new("Job", namespace, name)?;
    // A hangup must not delete the Job, because listening for it would override `nohup`.
    let outcome = tokio::select! {
        outcome = follow(connection, namespace, &job, &pods, imported.as_ref()) => outcome,
        () = interrupted() => Err(anyhow!("{job} was interrupted")),
    };

    // By default, a Job's pods would stay.
    let deletion = format!("{}?propagationPolicy=Background", job.path());
    let deleted = connection
        .json(Method::DELETE, &deletion, JSON, &Value::Null)
        .await;
    if let Err(error) = deleted {
        note(&format!("Cannot delete {job}: {error}"));
    } else if let Some(imported) = imported {
        images::remove_after_deletion(connection, imported.scope, &imported.repository, &[pods])
            .await;
    }
    match outcome? {
        0 => Ok(()),
        code => Err(anyhow!("it exited with code {code}").context(WithExitCode {
            code: u8::try_from(code).unwrap_or(u8::MAX),
            message: "the program failed",
        })),
    }
}

/// Creates the objects, and returns the Job's name. Each run has its own, so that runs can overlap.
pub(super) async fn create(
    connection: &Connection,
    namespace: &str,
    prefix: &str,
    objects: Vec<Value>,
) -> Result<String> {
    let mut created = Value::Null;
    for mut object in objects {
        let kind = AnyObject(&object).kind();
        let path = collection(kind, namespace)?;
        if kind == "Job" {
            set(&mut object["metadata"], "name", Value::Null);
            object["metadata"]["generateName"] = format!("{prefix}-").into();
            object["spec"]["template"]["metadata"]["labels"][AWAITS_READER_LABEL] = "true".into();
        }
        created = connection.json(Method::POST, &path, JSON, &object).await?;
    }
    let name = AnyObject(&created).metadata().name();
    ensure!(!name.is_empty(), "the server returned no Job");
    Ok(name.to_owned())
}

/// Prints the log of the Job's pod, and returns its exit code. `pods` is the path that lists it.
async fn follow(
    connection: &Connection,
    namespace: &str,
    job: &Object,
    pods: &str,
    imported: Option<&Imported<'_>>,
) -> Result<i64> {
    let mut watch = connection.watch(pods);
    watch.changed().await?;
    tokio::select! {
        started = until_started(connection, &mut watch, imported) => started?,
        verdict = wait(connection, job) => {
            // The Job may have ended before the watch shows its start.
            let list = connection.get(pods).await?;
            if !has_started(ObjectList(&list).items()) {
                verdict?.with_context(|| format!("{job} did not finish"))?;
                bail!("the pod of {job} is gone");
            }
            until_started(connection, &mut watch, imported).await?;
        }
    }
    let name = Pod(&watch.objects()[0]).metadata().name();
    let pod = Object::new("Pod", namespace, name)?;
    // Losing the output is no reason to stop the program, so a failure waits for its exit. A running
    // program may take as long as it likes.
    let copied = copy_output(connection, &pod).await;
    while !state_of(watch.objects()).terminated().exists() {
        let status = Pod(watch.objects().first().unwrap_or(&Value::Null)).status();
        ensure!(
            matches!(status.phase(), "Pending" | "Running"),
            "{job} did not finish, because its pod has ended or is gone. {}",
            status.message()
        );
        watch.changed().await?;
    }
    let exit = state_of(watch.objects()).terminated();
    if !matches!(exit.reason(), "" | "Completed" | "Error") {
        note(&format!("The program was terminated: {}.", exit.reason()));
    }
    // Such a program has no output that could say why.
    if exit.reason() == "StartError" {
        note(exit.message());
    }
    match check_is_complete(connection, &pod, copied).await {
        Ok(()) => {}
        Err(error) if exit.exit_code() == 0 => {
            return Err(error.context("the program succeeded, but its output is incomplete"));
        }
        Err(error) => note(&format!("The program's output is incomplete: {error:#}")),
    }
    Ok(exit.exit_code())
}

/// Returns the state of the program, given the pods of its Job.
fn state_of(pods: &[Value]) -> ContainerState<'_> {
    let pod = Pod(pods.first().unwrap_or(&Value::Null));
    let status = pod.status().container_statuses().next();
    status.unwrap_or(ContainerStatus(&Value::Null)).state()
}

fn has_started(pods: &[Value]) -> bool {
    state_of(pods).running().exists() || state_of(pods).terminated().exists()
}

async fn until_started(
    connection: &Connection,
    watch: &mut Watch,
    imported: Option<&Imported<'_>>,
) -> Result<()> {
    while !has_started(watch.objects()) {
        // Another run that ends just as this one starts can mistake its image for an unused one.
        if state_of(watch.objects()).waiting().reason() == "ErrImageNeverPull"
            && let Some(Imported { program, scope, .. }) = imported
            && let Some(container) = Pod(&watch.objects()[0]).spec().containers().next()
        {
            images::import_if_missing(connection, scope, container.image(), program).await?;
        }
        // That can happen again without a change of the pod.
        tokio::time::timeout(RETRY, watch.changed())
            .await
            .unwrap_or(Ok(()))?;
    }
    Ok(())
}

/// How much of a program's output has been passed on.
enum Copied {
    Bytes(u64),
    /// A reader such as `head` does not want the rest.
    Enough,
}

/// Follows both streams of a pod's log to their end.
async fn copy_output(connection: &Connection, pod: &Object) -> Result<Copied> {
    let (stdout, stderr) = tokio::join!(
        copy_stream(connection, pod, "Stdout", write),
        // A closed standard error must not end the count, which also covers standard output.
        copy_stream(connection, pod, "Stderr", |bytes| {
            write_stderr(bytes);
            true
        }),
    );
    Ok(match (stdout?, stderr?) {
        (Copied::Bytes(stdout), Copied::Bytes(stderr)) => Copied::Bytes(stdout + stderr),
        _ => Copied::Enough,
    })
}

async fn copy_stream(
    connection: &Connection,
    pod: &Object,
    stream: &str,
    write: fn(&[u8]) -> bool,
) -> Result<Copied> {
    let mut received: u64 = 0;
    let mut has_reader = true;
    let print = |bytes: &[u8]| {
        received += bytes.len() as u64;
        has_reader = write(bytes);
        has_reader
    };
    let path = format!("{}/log?follow=true&stream={stream}", pod.path());
    connection.stream(&path, print).await?;
    if has_reader {
        return Ok(Copied::Bytes(received));
    }
    Ok(Copied::Enough)
}

/// Compares what has arrived with the node's count, because a log does not mark the lines that it
/// skips. The count is final only after the program's exit.
async fn check_is_complete(
    connection: &Connection,
    pod: &Object,
    copied: Result<Copied>,
) -> Result<()> {
    let Copied::Bytes(received) = copied? else {
        return Ok(());
    };
    let path = format!("{}/log?tailLines=0", pod.path());
    let response = connection.submit(coracle_client::get(&path)?).await?;
    let written = response
        .headers()
        .get(OUTPUT_BYTES_HEADER)
        .and_then(|value| value.to_str().ok()?.parse::<u64>().ok())
        .context("the node does not report how much the program has written")?;
    let missing = written
        .checked_sub(received)
        .context("the node has lost count of what the program has written")?;
    ensure!(
        missing == 0,
        "{missing} bytes are missing; the node could not keep them until they were read, so write such results to a --volume"
    );
    Ok(())
}
