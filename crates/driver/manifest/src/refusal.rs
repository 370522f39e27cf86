//! Classifies why the API server rejected an object.
//!
//! The classification relies on codes, reasons and causes, never on message text.

use coracle_api::codec::decode::{InvalidField, find_invalid_field};
use coracle_api::manifest::Stage;
use coracle_api::schema::Shape;
use coracle_api::{Cause, Registry, Status, StatusDetails};

use super::Entry;
use super::report::one_line;

/// The reason why an object was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// An error that only the user can fix, such as a malformed object, a kind that cannot exist,
    /// or a field owned by another manager.
    InvalidManifest,
    /// The object does not fit the schema of its kind.
    Schema,
    /// The object fails validation after defaulting and mutation.
    Invalid,
    /// The caller lacks a permission.
    Permission,
    /// A webhook, policy or admission plugin rejected the object, or a webhook did not respond.
    Admission,
    /// The cluster does not serve the kind, but a CRD or an APIService could add it.
    Unserved,
    /// The cluster's current state is in the way, such as a missing namespace, a newer version of
    /// the object, or a conversion webhook or aggregated server that is down.
    State,
    /// The API server cannot take requests now, and a write may or may not have happened.
    Unavailable,
}

/// A failed request for one object.
pub(super) struct Refusal {
    pub(super) failure_kind: FailureKind,
    pub(super) status: Status,
}

impl FailureKind {
    fn of(status: &Status) -> Self {
        match Stage::of(status) {
            Some(Stage::Authorization) => return Self::Permission,
            Some(Stage::Schema) => return Self::Schema,
            Some(Stage::Admission) => return Self::Admission,
            None => {}
        }
        let details = status.details.as_ref();
        let mut causes = details.into_iter().flat_map(|details| &details.causes);
        let is_field_conflict = causes.any(|cause| cause.reason == "FieldManagerConflict");
        match status.code {
            404 if details.is_some_and(|details| details.kind == "namespaces") => Self::State,
            // Any other missing object is one that admission reads, such as the role of a binding.
            403 | 404 => Self::Admission,
            409 if !is_field_conflict => Self::State,
            422 => Self::Invalid,
            401 | 429 | 503 | 504 => Self::Unavailable,
            500.. => Self::State,
            _ => Self::InvalidManifest,
        }
    }

    /// Whether the same request may succeed after other objects have changed.
    pub(super) fn is_retryable(self) -> bool {
        !matches!(self, Self::InvalidManifest | Self::Unavailable)
    }
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        Self {
            failure_kind: FailureKind::of(&status),
            status,
        }
    }
}

impl Refusal {
    /// Classifies an error from an aggregated server. If that server is down, the cluster still
    /// accepts the objects that would repair it.
    pub(super) fn of_aggregated(status: Status) -> Self {
        match FailureKind::of(&status) {
            FailureKind::Unavailable => Self {
                failure_kind: FailureKind::State,
                status,
            },
            failure_kind => Self {
                failure_kind,
                status,
            },
        }
    }

    /// Drops everything that the object's report line does not show.
    pub(super) fn shorten(&mut self) {
        self.status.message = one_line(&self.status.message);
        self.status.details = None;
    }
}

/// Rewords the rejection of a value that cannot be decoded. The API server has to use Kubernetes'
/// messages, which name Go types and often no field. The value is left out, as it may be secret.
pub(super) fn name_invalid_value(
    entry: &Entry,
    registry: &Registry,
    status: &Status,
) -> Option<Status> {
    let is_undecodable = match Stage::of(status) {
        Some(stage) => stage == Stage::Schema,
        None => status.code == 400,
    };
    if !is_undecodable {
        return None;
    }
    let resource = registry.by_gvk(&entry.version.group, &entry.version.version, &entry.kind)?;
    // A custom kind has a schema of its own, and its errors name their fields.
    if registry.crd(&resource.group_resource).is_some() {
        return None;
    }
    let InvalidField { path, expected } =
        find_invalid_field(registry.schema(), resource.type_id, &entry.value().ok()?)?;
    let expected = match expected {
        Shape::Quantity => "a quantity, such as 512Mi, 1G, 2 or 250m",
        Shape::Bytes if entry.kind == "Secret" => "base64; stringData takes plain text",
        Shape::Bytes => "base64",
        Shape::Time => "a time, such as 2030-01-31T12:00:00Z",
        Shape::MicroTime => "a time, such as 2030-01-31T12:00:00.000000Z",
        Shape::Duration => "a duration, such as 90s",
        Shape::String => "a string; put a number or a Boolean in quotes",
        Shape::Integer { bits } => &format!("a {bits}-bit integer, without quotes"),
        Shape::IntOrString => "a 32-bit integer or a string",
        Shape::Number => "a number, without quotes",
        Shape::Boolean => "true or false, without quotes",
        Shape::List(_) => "a list",
        Shape::Map(_) | Shape::Object(_) | Shape::ObjectOr(_) => "a mapping",
        Shape::Any => return None,
    };
    let mut status = status.clone();
    status.message = format!("{path} must be {expected}");
    // The first cause gives the location, and the last one the stage.
    let cause = Cause {
        field: path,
        ..Cause::default()
    };
    status
        .details
        .get_or_insert_default()
        .causes
        .insert(0, cause);
    Some(status)
}

/// A 400 about one field.
pub(super) fn invalid_field(field: &str, message: String) -> Status {
    let causes = vec![Cause {
        field: field.into(),
        ..Cause::default()
    }];
    Status::bad_request(message).with_details(StatusDetails {
        causes,
        ..StatusDetails::default()
    })
}
