//! Turns registry failures into one-line messages.

use coracle_outbound::{ConnectError, HandshakeError, HttpError, Response};
use http::StatusCode;
use serde::Deserialize;

/// The maximum number of bytes read from an error response.
const PAGE_BYTES_MAX: usize = 64 << 10;

/// Who reads a failure's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    /// Anyone who may read the pod and its Events.
    Tenant,
    /// The user of this machine.
    Administrator,
}

/// An error response, as defined by the OCI distribution specification.
#[derive(Debug, Default, Deserialize)]
struct Page {
    errors: Vec<PageError>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PageError {
    code: String,
    message: String,
}

/// The reason why a request to a registry failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Failure {
    /// Access was denied. Other credentials may work.
    #[error("{0}")]
    Denied(String),
    /// The registry does not have the requested content.
    #[error("{0}")]
    Missing(String),
    /// The registry was unreachable, disconnected or sent an invalid response. Another source may
    /// work.
    #[error("{0}")]
    Broken(String),
    /// The registry limits requests, or is at a restricted address. Asking again would be wrong.
    #[error("{0}")]
    OffLimits(String),
}

impl Failure {
    pub(super) fn reason(self) -> String {
        let (Self::Denied(reason)
        | Self::Missing(reason)
        | Self::Broken(reason)
        | Self::OffLimits(reason)) = self;
        reason
    }

    /// Converts an error response into a failure. If the server has a restricted address, its
    /// message goes to the member's log and is hidden from tenants.
    pub(super) async fn of_response(response: Response, audience: Audience) -> Self {
        let status = response.status;
        let is_hidden = response.is_restricted && audience == Audience::Tenant;
        let host = response.url.origin().ascii_serialization();
        // The body only adds detail, so tolerate one that is unreadable or not JSON.
        let body = response.bytes(PAGE_BYTES_MAX).await.unwrap_or_default();
        let page: Page = serde_json::from_slice(&body).unwrap_or_default();
        let mut detail = if page.errors.is_empty() {
            brief(&String::from_utf8_lossy(&body))
        } else {
            brief(
                &page
                    .errors
                    .iter()
                    .map(|error| error.message.as_str())
                    .collect::<Vec<_>>()
                    .join("; "),
            )
        };
        if is_hidden {
            tracing::info!(host, %status, text = detail, "a local registry refused a request");
            detail = format!("{status}; the member's log has the local server's own words");
        }
        match (
            status,
            page.errors.first().map_or("", |error| error.code.as_str()),
        ) {
            (StatusCode::UNAUTHORIZED, _) => {
                Self::Denied("unauthorized: authentication required".into())
            }
            (_, "UNAUTHORIZED") => Self::Denied(format!("unauthorized: {detail}")),
            // Registries report a forbidden repository as unknown.
            (_, "NAME_UNKNOWN") => Self::Denied(format!("name unknown: {detail}")),
            (StatusCode::TOO_MANY_REQUESTS, _) | (_, "TOOMANYREQUESTS") => {
                Self::OffLimits(format!("toomanyrequests: {detail}"))
            }
            (StatusCode::FORBIDDEN, _) | (_, "DENIED") => Self::Denied(format!("denied: {detail}")),
            (StatusCode::NOT_FOUND, _) | (_, "MANIFEST_UNKNOWN" | "BLOB_UNKNOWN" | "NOT_FOUND") => {
                Self::Missing(detail)
            }
            _ if is_hidden => Self::Broken(format!("the registry answered {detail}")),
            _ => Self::Broken(format!(
                "the registry answered {}: {detail}",
                status.as_u16()
            )),
        }
    }
}

/// Appends a hint about the setting that would fix the error, if there is one.
impl From<HttpError> for Failure {
    fn from(error: HttpError) -> Self {
        let advice = match &error {
            HttpError::Connect(ConnectError::Restricted(_)) => {
                let advice = "a registry that the file of --registries lists may lead there";
                return Self::OffLimits(format!("{error}; {advice}"));
            }
            HttpError::Handshake(
                _,
                HandshakeError::UnknownAuthority | HandshakeError::MarkedAsCa,
            ) => "; `ca_file` in the file of --registries adds a trusted certificate",
            HttpError::Handshake(_, HandshakeError::NotTls) => {
                "; an http:// endpoint in the file of --registries turns TLS off"
            }
            _ => "",
        };
        Self::Broken(format!("{error}{advice}"))
    }
}

/// The maximum number of characters quoted from a registry's message.
const TEXT_MAX: usize = 256;

/// Shortens a registry's message to one line without control characters.
fn brief(text: &str) -> String {
    let line: String = text
        .trim()
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .take(TEXT_MAX)
        .collect();
    if line.is_empty() {
        "no reason was given".to_owned()
    } else {
        line
    }
}

/// Formats an error and its causes on one line.
pub(super) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in coracle_base::causes(error) {
        let cause_text = cause.to_string();
        // Some errors already include their cause in their message.
        if !text.ends_with(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
    }
    text
}
