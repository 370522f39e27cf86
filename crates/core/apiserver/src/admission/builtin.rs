//! Kubernetes' built-in validating admission plugins. The same list runs for creates and updates.
//!
//! The plugins that mutate a new object are part of its kind's strategy (`Strategy::admit`).

mod annotation_names;
mod external_ips;
mod limit_ranger;
mod namespace_images;
mod owner_references;
mod pod_security;
mod quota;
mod resize;

use coracle_api::Status;
use coracle_kind_rules::plugins::Plugin;
use coracle_store::DeferredOp;
use serde_json::Value;

use crate::context::Context;

/// A plugin receives the new object and, for an update, the old one. Each plugin decides which
/// resources it applies to.
type Admit = fn(&mut Context<'_>, &Value, Option<&Value>) -> Result<(), Status>;

/// The plugins in Kubernetes' order. The client receives the first rejection.
const PLUGINS: &[(Plugin, Admit)] = &[
    (Plugin::LimitRanger, limit_ranger::admit),
    (Plugin::PodResizeValidator, resize::admit),
    (Plugin::PodSecurity, pod_security::admit),
    (
        Plugin::OwnerReferencesPermissionEnforcement,
        owner_references::admit,
    ),
];

/// Runs every plugin that is on over a new object, or over the update of `old`.
pub(crate) fn validate(
    context: &mut Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    for (plugin, admit) in PLUGINS {
        if context.options.components.runs(*plugin) {
            admit(context, object, old)?;
        }
    }
    // These rules are Coracle's own, so no set of plugins turns them off.
    annotation_names::admit(context, object, old)?;
    namespace_images::admit(context, object)?;
    external_ips::admit(context, object, old)
}

/// Returns the operations that a write defers to the store: its kind's allocations and its
/// ResourceQuota charges.
///
/// As in Kubernetes, quotas come after all other admission, so that a rejected object consumes
/// nothing.
pub(crate) fn deferred_ops(
    context: &mut Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<Vec<DeferredOp>, Status> {
    let strategy = context.strategy;
    let mut deferred_ops = strategy.deferred_ops(&mut context.for_strategy(), object, old);
    if context.options.components.runs(Plugin::ResourceQuota) {
        deferred_ops.extend(quota::charges(context, object, old)?);
    }
    Ok(deferred_ops)
}
