//! `POST /coracle/v1/apply` and `POST /coracle/v1/delete`, which take a whole manifest and return
//! one line per object.

use coracle_api::{Response, Status};

use super::Manifest;
use super::caller::Caller;
use super::options::ApplyOptions;
use super::report::Report;
use super::run::{Run, Verb};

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
) -> Report {
    Run {
        caller,
        verb,
        options,
        keeps_objects: false,
    }
    .report(manifest)
    .await
    .unwrap_or_else(|error| bad_request(error.to_string()))
}

fn bad_request(message: String) -> Report {
    Report::new(400, message)
}

/// Renders a report as plain text, unless the client asks for JSON.
pub fn respond(report: &Report, accept: Option<&str>) -> Response {
    if accept.is_some_and(|accept| accept.contains("application/json")) {
        return Response::json(report.code, serde_json::json!(report).to_string());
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
