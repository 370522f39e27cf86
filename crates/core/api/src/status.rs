//! `metav1.Status`, which reports an error or a success without an object.
//!
//! Messages and reasons follow `k8s.io/apimachinery/pkg/api/errors`. Clients check the reason, and
//! people read the message.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::GroupResource;

/// The machine-readable reason why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Reason {
    /// 409: the name is taken.
    AlreadyExists,
    /// 400: the request cannot be understood.
    BadRequest,
    /// 409: the object has changed since the client read it.
    Conflict,
    /// 410: the revision is no longer kept.
    Expired,
    /// 403: the user lacks permission, or admission rejected the request.
    Forbidden,
    /// 410: the object is permanently unavailable.
    Gone,
    /// 500: something in the server went wrong.
    InternalError,
    /// 422: a field is not valid.
    Invalid,
    /// 405: the resource does not support the method.
    MethodNotAllowed,
    /// 406: the server has no representation that the client accepts.
    NotAcceptable,
    /// 404: there is no such object.
    NotFound,
    /// 413: the body is too large.
    RequestEntityTooLarge,
    /// 503: the server cannot handle the request right now.
    ServiceUnavailable,
    /// 500: the server timed out, and the request may be retried.
    ServerTimeout,
    /// 504: the request timed out.
    Timeout,
    /// 429: too many requests.
    TooManyRequests,
    /// 401: authentication failed.
    Unauthorized,
    /// 415: the body's media type is not supported.
    UnsupportedMediaType,
}

/// One cause of a failure, usually an invalid field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// A machine-readable reason, such as `FieldValueRequired` or `FieldManagerConflict`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The description of the problem.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The path of the field, such as `spec.containers[0].name`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub field: String,
}

/// The object that a status refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StatusDetails {
    /// The object's name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The object's API group.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// The object's resource, or its kind if the reason is `Invalid`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// The object's UID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// All causes of the failure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<Cause>,
    /// How many seconds to wait before retrying.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub retry_after_seconds: i32,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde calls it with a reference"
)]
fn is_zero(number: &i32) -> bool {
    *number == 0
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde calls it with a reference"
)]
fn is_no_code(code: &u16) -> bool {
    *code == 0
}

/// Formats errors like Go's `Aggregate`: a single error as is, and several in brackets.
pub fn aggregate(errors: &[String]) -> String {
    if let [one] = errors {
        one.clone()
    } else {
        format!("[{}]", errors.join(", "))
    }
}

impl Cause {
    /// Formats causes as Kubernetes does: a single cause as is, and several in brackets, without
    /// duplicates.
    pub fn join(causes: &[Self]) -> String {
        let mut each: Vec<String> = Vec::with_capacity(causes.len());
        let mut seen = std::collections::BTreeSet::new();
        for Self { field, message, .. } in causes {
            let text = if field.is_empty() {
                message.clone()
            } else {
                format!("{field}: {message}")
            };
            if seen.insert(text.clone()) {
                each.push(text);
            }
        }
        aggregate(&each)
    }
}

/// The body of a response that does not return an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// `Success` or `Failure`.
    #[doc(hidden)]
    pub status: String,
    /// A human-readable description.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The machine-readable reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// The object that the status refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub details: Option<StatusDetails>,
    /// The HTTP status code, or zero for a bare success.
    #[serde(default, skip_serializing_if = "is_no_code")]
    pub code: u16,
}

#[doc(hidden)]
impl Status {
    /// Creates a failure. The reason is optional because some of Kubernetes' errors have none.
    pub fn failure(code: u16, reason: Option<Reason>, message: impl Into<String>) -> Self {
        Self {
            status: "Failure".into(),
            message: message.into(),
            reason,
            details: None,
            code,
        }
    }

    /// Creates a success without an object. The response to a deletion has the code 0.
    pub fn success(code: u16) -> Self {
        Self {
            status: "Success".into(),
            ..Self::failure(code, None, "")
        }
    }

    /// Attaches details to the status.
    #[must_use]
    pub fn with_details(mut self, details: StatusDetails) -> Self {
        self.details = Some(details);
        self
    }

    /// 404: `<resource> "<name>" not found`.
    pub fn not_found(resource: &GroupResource, name: &str) -> Self {
        Self::failure(
            404,
            Some(Reason::NotFound),
            format!("{resource} {name:?} not found"),
        )
        .about(resource, name)
    }

    /// 404 for an unknown path.
    pub fn unknown_path() -> Self {
        Self::failure(
            404,
            Some(Reason::NotFound),
            "the server could not find the requested resource",
        )
        .with_details(StatusDetails::default())
    }

    /// 409: `<resource> "<name>" already exists`.
    pub fn already_exists(resource: &GroupResource, name: &str) -> Self {
        Self::failure(
            409,
            Some(Reason::AlreadyExists),
            format!("{resource} {name:?} already exists"),
        )
        .about(resource, name)
    }

    /// 409: `Operation cannot be fulfilled on <resource> "<name>": <why>`.
    pub fn conflict(resource: &GroupResource, name: &str, reason: impl fmt::Display) -> Self {
        let message = format!("Operation cannot be fulfilled on {resource} {name:?}: {reason}");
        Self::failure(409, Some(Reason::Conflict), message).about(resource, name)
    }

    /// 409 for a stale `resourceVersion`.
    pub fn modified(resource: &GroupResource, name: &str) -> Self {
        let message = "the object has been modified; please apply your changes to the latest version and try again";
        Self::conflict(resource, name, message)
    }

    /// 403: `<resource> "<name>" is forbidden: <why>`.
    pub fn forbidden(resource: &GroupResource, name: &str, message: impl fmt::Display) -> Self {
        let subject = if name.is_empty() {
            resource.to_string()
        } else {
            format!("{resource} {name:?}")
        };
        Self::failure(
            403,
            Some(Reason::Forbidden),
            format!("{subject} is forbidden: {message}"),
        )
        .about(resource, name)
    }

    /// 400 with a free-form message.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::failure(400, Some(Reason::BadRequest), message)
    }

    /// 500: `Internal error occurred: <why>`.
    pub fn internal(reason: impl fmt::Display) -> Self {
        let message = format!("Internal error occurred: {reason}");
        let cause = Cause {
            message: reason.to_string(),
            ..Cause::default()
        };
        Self::failure(500, Some(Reason::InternalError), message).with_details(StatusDetails {
            causes: vec![cause],
            ..StatusDetails::default()
        })
    }

    /// 405 for a method that the resource does not support.
    pub fn method_not_allowed() -> Self {
        let message = "the server does not allow this method on the requested resource";
        Self::failure(405, Some(Reason::MethodNotAllowed), message)
            .with_details(StatusDetails::default())
    }

    /// 422: `<Kind>[.group] "<name>" is invalid: <causes>`, with every cause in the details.
    ///
    /// `kind` and `group` identify the object's type. Each cause's message follows its field, as in
    /// Kubernetes' field errors.
    pub fn invalid(group: &str, kind: &str, name: &str, causes: Vec<Cause>) -> Self {
        let subject = if group.is_empty() {
            kind.to_owned()
        } else {
            format!("{kind}.{group}")
        };
        let joined = Cause::join(&causes);
        let details = StatusDetails {
            name: name.to_owned(),
            group: group.to_owned(),
            kind: kind.to_owned(),
            causes,
            ..StatusDetails::default()
        };
        Self::failure(
            422,
            Some(Reason::Invalid),
            format!("{subject} {name:?} is invalid: {joined}"),
        )
        .with_details(details)
    }

    /// Whether this is a failure with the given reason.
    pub fn is(&self, reason: Reason) -> bool {
        self.reason == Some(reason)
    }

    fn about(self, resource: &GroupResource, name: &str) -> Self {
        self.with_details(StatusDetails {
            name: name.to_owned(),
            group: resource.group.to_string(),
            kind: resource.resource.to_string(),
            ..StatusDetails::default()
        })
    }

    /// Serializes the status as a client sees it, with `kind`, `apiVersion` and an empty
    /// `metadata`.
    pub fn to_json(&self) -> Vec<u8> {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Wire<'a> {
            kind: &'static str,
            api_version: &'static str,
            metadata: serde_json::Map<String, serde_json::Value>,
            #[serde(flatten)]
            status: &'a Status,
        }
        let wire = Wire {
            kind: "Status",
            api_version: "v1",
            metadata: serde_json::Map::new(),
            status: self,
        };
        serde_json::to_vec(&wire).expect("writing to memory cannot fail")
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Status {}
