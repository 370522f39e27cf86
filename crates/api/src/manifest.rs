//! The additions to Kubernetes' API for the requests that apply a whole manifest. A request without
//! these parameters sees none of them.

use crate::{Cause, Request, Status};

/// With `true`, a dry run creates an object although its namespace does not exist yet.
pub const ASSUME_NAMESPACE: &str = "assumeNamespace";
/// With `true`, a server-side apply has
/// [`ApplyOptions::replaces_kubectl`](crate::apply::ApplyOptions::replaces_kubectl).
pub const REPLACE_KUBECTL: &str = "replaceKubectl";
/// With `true`, a refusal names its [`Stage`] in a cause.
pub const REPORT_STAGE: &str = "reportStage";

/// The step of a request that refused it, where Kubernetes' code and reason do not tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The authorizer. Its 403 looks like that of admission.
    Authorization,
    /// The check of an applied configuration against the schema. Its 500 looks like a failure of
    /// the server.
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

    /// Adds this stage to a refusal if the request has [`REPORT_STAGE`]. `field` is the path of the
    /// refused field, or empty.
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

    /// The stage of a marked refusal. Only the last cause counts, because a webhook may write the
    /// others.
    pub fn of(status: &Status) -> Option<Self> {
        let cause = status.details.as_ref()?.causes.last()?;
        [Self::Authorization, Self::Schema, Self::Admission]
            .into_iter()
            .find(|stage| stage.reason() == cause.reason)
    }
}
