//! Admission of `externalIPs`: a writer of Services can take the traffic of any address by naming it there (CVE-2020-8554). A setting
//! of the cluster refuses new ones.
//!
//! Source of the rule and its text: Kubernetes' admission plugin `DenyServiceExternalIPs`.

use coracle_api::Status;
use coracle_api::settings::{ClusterSettings, SettingsObject};
use serde_json::Value;

use crate::context::Context;
use crate::kinds::value::items;

/// Judges a write of a valid object.
///
/// # Errors
///
/// 403 for a Service that names an external address which it did not name before, where the cluster denies these.
pub(crate) fn admit(context: &Context<'_>, object: &Value, old: Option<&Value>) -> Result<(), Status> {
    if !context.is_core("services") || !context.path.subresource.is_empty() {
        return Ok(());
    }
    let before = old.map_or(&[][..], |old| items(&old["spec"], "externalIPs"));
    if items(&object["spec"], "externalIPs").iter().all(|address| before.contains(address)) {
        return Ok(());
    }
    let settings = context.view.typed::<SettingsObject>(&ClusterSettings::key());
    if !settings.is_some_and(|object| object.spec.deny_service_external_ips) {
        return Ok(());
    }
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let why = "Use of external IPs is denied by admission control";
    Err(Status::forbidden(&context.resource.group_resource, name, why))
}
