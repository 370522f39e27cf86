//! Maintains `status.observedGeneration` and `status.typeChecking` of ValidatingAdmissionPolicies.
//!
//! The controller clears the outdated type check, and the API server fills in the new one during
//! that write. A large policy would take too long to compile on the control loop's thread.

use coracle_api::ObjectKey;
use coracle_api::resources::VALIDATING_ADMISSION_POLICIES;
use serde_json::json;

use crate::object::{patch, read};
use crate::{Context, Controller, Outcome, Watch};

/// Requests one type check per generation of a policy.
#[derive(Debug, Default)]
pub(crate) struct PolicyStatusController;

impl Controller for PolicyStatusController {
    fn name(&self) -> &'static str {
        "validatingadmissionpolicy-status-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::own(VALIDATING_ADMISSION_POLICIES)]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let Some((object, policy)) = read(context.view, key) else {
            return Outcome::default();
        };
        let generation = policy["metadata"]["generation"].as_i64();
        if generation <= policy["status"]["observedGeneration"].as_i64() {
            return Outcome::default();
        }
        vec![patch(
            &object,
            Some("status"),
            json!({"status": {"observedGeneration": generation, "typeChecking": null}}),
        )]
        .into()
    }
}
