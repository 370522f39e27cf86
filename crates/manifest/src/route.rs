//! `POST /coracle/v1/apply` and `POST /coracle/v1/delete`: a whole manifest in, a line for each
//! object out.

use coracle_api::{Reason, Response, Status};
use http::request::Parts;

use super::Manifest;
use super::caller::Caller;
use super::options::ApplyOptions;
use super::report::Report;
use super::run::{Run, Verb};

/// The bytes of a request's manifest.
pub const MANIFEST_BYTES_MAX: usize = 8 << 20;

impl Verb {
    pub fn path(self) -> &'static str {
        match self {
            Self::Apply => "/coracle/v1/apply",
            Self::Delete => "/coracle/v1/delete",
        }
    }

    pub fn of_path(path: &str) -> Option<Self> {
        [Self::Apply, Self::Delete]
            .into_iter()
            .find(|verb| verb.path() == path)
    }
}

/// Checks the head of a request, before its body is read.
pub fn options(parts: &Parts, query: Vec<(String, String)>) -> Result<ApplyOptions, Status> {
    if parts.method != http::Method::POST {
        return Err(Status::method_not_allowed());
    }
    // Any web page can make a browser post a form, with the user's certificate or to
    // `kubectl proxy`. These types need the server's consent.
    let media = parts
        .headers
        .get(http::header::CONTENT_TYPE)
        .map_or(&[][..], http::HeaderValue::as_bytes);
    if parts.headers.contains_key(http::header::ORIGIN)
        && !(media.starts_with(b"application/yaml") || media.starts_with(b"application/json"))
    {
        let message = "a browser must send a manifest as application/yaml or application/json";
        return Err(Status::failure(
            415,
            Some(Reason::UnsupportedMediaType),
            message,
        ));
    }
    ApplyOptions::from_query(query).map_err(Status::bad_request)
}

/// Reads a body. The error is the answer.
pub fn read(body: &[u8]) -> Result<Manifest, Report> {
    Manifest::parse(body).map_err(|error| {
        // `curl -d` removes the line breaks of a file.
        let is_joined = !body.contains(&b'\n') && !body.starts_with(b"{");
        let advice = if is_joined {
            "; the body is one line, so with curl use --data-binary instead of -d"
        } else {
            ""
        };
        Report {
            location: error.location().cloned(),
            ..bad_request(format!("{error}{advice}"))
        }
    })
}

/// The bytes that a manifest holds beside its text.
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
    .unwrap_or_else(bad_request)
}

fn bad_request(message: String) -> Report {
    Report::new(400, message)
}

/// Lines for people, unless the client asks for JSON.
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
