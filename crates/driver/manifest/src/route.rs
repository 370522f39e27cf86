//! `POST /coracle/v1/apply` and its siblings `delete` and `wait`, which take a whole manifest and
//! return one line per object.

use axum::body::Body;
use coracle_api::{Response, Status};
use futures_util::{StreamExt as _, future, stream};
use serde::Serialize;
use tokio::sync::mpsc;

use super::Manifest;
use super::caller::Caller;
use super::options::ApplyOptions;
use super::report::{Report, Update};
use super::run::{Run, Verb};

/// The media type of a response that has one [`Update`] in each line.
pub const UPDATES: &str = "application/x-ndjson";
/// The number of updates that wait for the client. Further ones are left out, but never the report.
const UPDATES_MAX: usize = 1024;

/// Parses the options in a query.
pub fn options(query: Vec<(String, String)>) -> Result<ApplyOptions, Status> {
    ApplyOptions::from_query(query).map_err(|error| Status::bad_request(error.to_string()))
}

/// Parses a request body. The error is the report to respond with.
pub fn read(body: &[u8]) -> Result<Manifest, Report> {
    Manifest::parse(body).map_err(|error| {
        // `curl -d` removes the line breaks of a file, and without the `@`, curl sends its name.
        let is_joined = !body.contains(&b'\n') && !body.starts_with(b"{");
        let advice = if is_joined {
            "; the body is one line, so with curl use --data-binary @FILE"
        } else {
            ""
        };
        Report {
            location: error.location().cloned(),
            ..bad_request(format!("{error}{advice}"))
        }
    })
}

/// Estimates the memory that a manifest uses in addition to its source text, in bytes.
pub fn size(manifest: &Manifest) -> usize {
    manifest
        .entries
        .iter()
        .map(|entry| size_of_val(entry) + entry.json.len())
        .sum()
}

pub async fn run(
    caller: &Caller,
    verb: Verb,
    options: &ApplyOptions,
    manifest: &Manifest,
    progress: Option<&(dyn Fn(Update) + Sync)>,
) -> Report {
    Run {
        caller,
        verb,
        options,
        keeps_objects: false,
        progress,
    }
    .report(manifest)
    .await
    .unwrap_or_else(|error| bad_request(error.to_string()))
}

/// Like [`run`], but returns a body with the progress and then the report, unless the run ends
/// without any progress. Reading the body continues the run, whose first writes are done by then.
pub async fn stream(
    caller: Caller,
    verb: Verb,
    options: ApplyOptions,
    manifest: Manifest,
) -> Result<Body, Report> {
    let (sender, mut receiver) = mpsc::channel(UPDATES_MAX);
    let running = stream::once(async move {
        let progress = |update| drop(sender.try_send(update));
        let report = run(&caller, verb, &options, &manifest, Some(&progress)).await;
        // The client's end of the queue is read together with this future.
        let _ = sender.send(Update::Report(Box::new(report))).await;
    });
    let running = running.filter_map(|()| future::ready(None));
    let queued = stream::poll_fn(move |context| receiver.poll_recv(context));
    let mut updates = stream::select(running, queued).boxed();
    let first = match updates.next().await {
        Some(Update::Report(report)) => return Err(*report),
        first => stream::iter(first),
    };
    let line = |update| Ok::<_, !>(to_json(&update) + "\n");
    Ok(Body::from_stream(first.chain(updates).map(line)))
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("a report has only strings as keys")
}

fn bad_request(message: String) -> Report {
    Report::new(400, message)
}

/// Renders a report as plain text, unless the client asks for JSON.
pub fn respond(report: &Report, accept: Option<&str>) -> Response {
    if accept.is_some_and(|accept| accept.contains("application/json") || accept.contains(UPDATES))
    {
        return Response::json(report.code, to_json(report));
    }
    let error = (report.code != 200).then(|| format!("error: {}", report.message));
    Response::text(
        report.code,
        report
            .lines()
            .chain(error)
            .map(|line| line + "\n")
            .collect::<String>(),
    )
}
