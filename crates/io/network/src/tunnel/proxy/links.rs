//! Rewrites the links of an HTML page, so that a browser that follows them stays behind the API
//! server's proxy.

use std::sync::LazyLock;

use axum::body::Body;
use coracle_api::Status;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderName, Response, StatusCode, header};
use regex::bytes::Regex;

use super::unreachable;

/// The size limit of a page, before and after rewriting. A larger page passes through unchanged.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// The attributes whose value is one URL.
const URL_ATTRIBUTES: [&str; 9] = [
    "action",
    "background",
    "cite",
    "data",
    "formaction",
    "href",
    "manifest",
    "poster",
    "src",
];

/// Matches a comment, a script or a start tag, and captures the attributes. Each alternative also
/// matches at the end of the page, which keeps the search linear.
static TAG: LazyLock<Regex> = LazyLock::new(|| {
    let attributes = r#"((?:[^>"']|"[^"]*"?|'[^']*'?)*)"#;
    let pattern = format!(
        r"(?is-u)<!--.*?(?:-->|\z)|<script\b{attributes}.*?(?:</script|\z)|<[a-z]{attributes}"
    );
    Regex::new(&pattern).expect("the pattern is valid")
});
/// An attribute; the groups are its name and its value.
static ATTRIBUTE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"(?-u)([^\s="']+)\s*=\s*(?:"([^"]*)"?|'([^']*)'?|(\S*))"#)
        .expect("the pattern is valid")
});

/// Keeps the target from compressing a page that a browser asks for.
pub(super) fn request_uncompressed_pages(headers: &mut HeaderMap) {
    if names_html(headers, header::ACCEPT) {
        headers.remove(header::ACCEPT_ENCODING);
    }
}

fn names_html(headers: &HeaderMap, name: HeaderName) -> bool {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.contains("text/html"))
}

/// Rewrites a response that is a whole, uncompressed page. `moved` gives the new form of a link, if
/// it has one.
pub(super) async fn rewrite(
    response: Response<Body>,
    moved: impl Fn(&str) -> Option<String>,
) -> Result<Response<Body>, Status> {
    let headers = response.headers();
    let is_plain = !headers.contains_key(header::CONTENT_ENCODING)
        && response.status() != StatusCode::PARTIAL_CONTENT;
    if !is_plain || !names_html(headers, header::CONTENT_TYPE) {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let mut chunks = body.into_data_stream();
    let mut page = Vec::new();
    while let Some(chunk) = chunks.next().await {
        page.extend_from_slice(&chunk.map_err(|error| unreachable(&error.to_string()))?);
        if page.len() > PAGE_BYTES_MAX {
            return Ok(Response::from_parts(
                head,
                Body::from_stream(stream::iter([Ok(page.into())]).chain(chunks)),
            ));
        }
    }
    if let Some(changed) = rewritten(&page, moved).filter(|changed| *changed != page) {
        head.headers.remove(header::CONTENT_LENGTH);
        page = changed;
    }
    Ok(Response::from_parts(head, page.into()))
}

/// The page with its new links; `None` if it would be too large.
fn rewritten(page: &[u8], moved: impl Fn(&str) -> Option<String>) -> Option<Vec<u8>> {
    let mut changed = Vec::new();
    let mut copied = 0;
    for tag in TAG
        .captures_iter(page)
        .filter_map(|tag| tag.get(1).or_else(|| tag.get(2)))
    {
        for attribute in ATTRIBUTE.captures_iter(tag.as_bytes()) {
            let is_url = URL_ATTRIBUTES
                .iter()
                .any(|name| attribute[1].eq_ignore_ascii_case(name.as_bytes()));
            let Some(value) = attribute.iter().skip(2).flatten().next().filter(|_| is_url) else {
                continue;
            };
            let Some(link) = str::from_utf8(value.as_bytes()).ok().and_then(&moved) else {
                continue;
            };
            changed.extend_from_slice(&page[copied..tag.start() + value.start()]);
            changed.extend_from_slice(link.as_bytes());
            copied = tag.start() + value.end();
            if changed.len() + page.len() - copied > PAGE_BYTES_MAX {
                return None;
            }
        }
    }
    changed.extend_from_slice(&page[copied..]);
    Some(changed)
}
