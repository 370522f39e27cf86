//! Kubernetes' built-in validating admission plugins. The same list runs for creates and updates.
//!
//! The plugins that mutate a new object are part of its kind's strategy (`Strategy::admit`).

mod external_ips;
mod limit_ranger;
mod pod_security;
mod quota;
mod resize;

use coracle_api::Status;
use coracle_store::DeferredOp;
use serde_json::Value;

use crate::context::Context;

/// A plugin receives the new object and, for an update, the old one. Each plugin decides which
/// resources it applies to.
type Plugin = fn(&mut Context<'_>, &Value, Option<&Value>) -> Result<(), Status>;

/// The plugins in Kubernetes' order. The client receives the first rejection.
const PLUGINS: &[Plugin] = &[
    limit_ranger::admit,
    resize::admit,
    pod_security::admit,
    external_ips::admit,
];

/// Runs every plugin over a new object, or over the update of `old`.
pub(crate) fn validate(
    context: &mut Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    PLUGINS
        .iter()
        .try_for_each(|admit| admit(context, object, old))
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
    deferred_ops.extend(quota::charges(context, object, old)?);
    Ok(deferred_ops)
}
