//! Why the API server refused an object.
//!
//! The answer rests on codes, reasons and causes, never on messages.

use coracle_api::manifest::Stage;
use coracle_api::{Cause, Status, StatusDetails};

use super::report::one_line;

/// What stands in the way of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// Only the user can cure it: a malformed object, a kind that cannot exist, a field of another
    /// manager.
    Mistake,
    /// The object does not fit the schema of its kind.
    Schema,
    /// The object fails validation, after its defaults and mutations.
    Invalid,
    /// The caller lacks a permission.
    Permission,
    /// A webhook, a policy or one of Kubernetes' plugins refuses the object, or a webhook does not
    /// answer.
    Admission,
    /// The cluster does not serve the kind, but a CRD or an APIService could add it.
    Unserved,
    /// The state of the cluster: a missing namespace, a newer version of the object, a conversion
    /// webhook or an aggregated server that is down.
    State,
    /// The API server cannot take requests now, and a write may or may not have happened.
    Unavailable,
}

/// A failed request for one object.
pub(super) struct Refusal {
    pub(super) obstacle: Obstacle,
    pub(super) status: Status,
}

impl Obstacle {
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
            // The other objects that a write can miss are those that admission reads, such as the
            // role of a binding.
            403 | 404 => Self::Admission,
            409 if !is_field_conflict => Self::State,
            422 => Self::Invalid,
            401 | 429 | 503 | 504 => Self::Unavailable,
            500.. => Self::State,
            _ => Self::Mistake,
        }
    }

    /// Whether the same request may succeed after other objects have changed.
    pub(super) fn is_worth_a_retry(self) -> bool {
        !matches!(self, Self::Mistake | Self::Unavailable)
    }
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        Self {
            obstacle: Obstacle::of(&status),
            status,
        }
    }
}

impl Refusal {
    /// The answer of an aggregated server. If it is down, the cluster still takes the objects that
    /// would repair it.
    pub(super) fn of_aggregated(status: Status) -> Self {
        match Obstacle::of(&status) {
            Obstacle::Unavailable => Self {
                obstacle: Obstacle::State,
                status,
            },
            obstacle => Self { obstacle, status },
        }
    }

    /// Keeps only what the object's line shows.
    pub(super) fn shorten(&mut self) {
        self.status.message = one_line(&self.status.message);
        self.status.details = None;
    }
}

/// A 400 about one field.
pub(super) fn mistake(field: &str, message: String) -> Status {
    let causes = vec![Cause {
        field: field.into(),
        ..Cause::default()
    }];
    Status::bad_request(message).with_details(StatusDetails {
        causes,
        ..StatusDetails::default()
    })
}
