//! Refuses annotations under `coracle.dev/` that this version would ignore.

use coracle_api::Status;
use coracle_kind_rules::validation::annotations::check_names;
use serde_json::Value;

use crate::admission::MEMBERS;
use crate::context::Context;
use crate::error;

/// The prefixes of the cluster's own users. Controllers copy annotations from templates that an
/// earlier version has accepted, and a newer member or node may know more names.
const OWN_USERS: [&str; 3] = ["system:controller:", "system:node:", MEMBERS];

/// Checks the names of the annotations that a write adds.
///
/// # Errors
///
/// Returns 422, with the nearest known name for each unknown one.
pub(super) fn admit(
    context: &Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let user = &context.request.user.name;
    if OWN_USERS.iter().any(|prefix| user.starts_with(prefix)) {
        return Ok(());
    }
    let causes = check_names(object, old);
    if causes.is_empty() {
        return Ok(());
    }
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    Err(error::invalid(context.resource, name, causes))
}
