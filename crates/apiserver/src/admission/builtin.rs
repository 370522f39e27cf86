//! Kubernetes' own admission plugins that judge a valid object. Creations and updates pass the same
//! list.
//!
//! The plugins that change a new object are part of its kind's rules (`Strategy::admit`).

mod external_ips;
mod limit_ranger;
mod pod_security;
mod quota;
mod resize;

use coracle_api::Status;
use coracle_store::DeferredOp;
use serde_json::Value;

use crate::context::Context;

/// A plugin gets the new object, and the old one for an update. It picks its own resources.
type Plugin = fn(&mut Context<'_>, &Value, Option<&Value>) -> Result<(), Status>;

/// The plugins in Kubernetes' order. The client gets the first refusal.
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

/// The work that a write leaves to the store: the allocations of its kind, and the charges of
/// ResourceQuotas.
///
/// As in Kubernetes, quotas come after all other admission, so that a refused object uses up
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
