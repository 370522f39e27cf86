//! Query parameters that extend Kubernetes' API for requests that apply a whole manifest. Requests
//! without these parameters are unaffected.

use crate::{Cause, Request, Status};

/// If `true`, a dry run can create an object whose namespace does not exist yet.
pub const ASSUME_NAMESPACE: &str = "assumeNamespace";
/// If `true`, a server-side apply sets
/// [`ApplyOptions::replaces_kubectl`](crate::apply::ApplyOptions::replaces_kubectl).
pub const REPLACE_KUBECTL: &str = "replaceKubectl";
/// If `true`, a rejection reports its [`Stage`] in a cause.
pub const REPORT_STAGE: &str = "reportStage";

/// The stage that rejected a request, for cases where Kubernetes' code and reason are ambiguous.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The authorizer, whose 403 looks the same as one from admission.
    Authorization,
    /// The schema check of an applied configuration, whose 500 looks like a server failure.
    Schema,
    /// An admission webhook or policy, which chooses its own code and reason.
    Admission,
}

impl Stage {
    fn reason(self) -> &'static str {
        match self {
            Self::Authorization => "RefusedByAuthorization",
            Self::Schema => "RefusedBySchema",
            Self::Admission => "RefusedByAdmission",
        }
    }

    /// Adds this stage to a rejection if the request sets [`REPORT_STAGE`]. `field` is the path of
    /// the rejected field, or empty.
    pub fn mark(self, request: &Request, mut status: Status, field: &str) -> Status {
        if request.param(REPORT_STAGE) == Some("true") {
            let cause = Cause {
                reason: self.reason().into(),
                message: String::new(),
                field: field.into(),
            };
            status.details.get_or_insert_default().causes.push(cause);
        }
        status
    }

    /// Returns the stage of a marked rejection. Only the last cause counts, because a webhook may
    /// have written the others.
    pub fn of(status: &Status) -> Option<Self> {
        let cause = status.details.as_ref()?.causes.last()?;
        [Self::Authorization, Self::Schema, Self::Admission]
            .into_iter()
            .find(|stage| stage.reason() == cause.reason)
    }
}
