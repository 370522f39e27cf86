//! Records Events about the node.

use coracle_api::events::{EventRecord, EventType};
use coracle_api::resources::NODES;
use coracle_api::typed::READY;
use coracle_api::{ObjectKey, Uid};

use super::NodeReport;
use crate::Output;
use crate::context::Context;

impl NodeReport {
    pub(super) fn report_transitions(&self, ready: bool, context: &mut Context<'_>) {
        let name = context.shared.config.name.clone();
        let mut emit = |reason: &'static str| {
            event(
                context,
                reason,
                format!("Node {name} status is now: {reason}"),
            );
        };
        let was = |kind: &str| self.observed.get(kind).map(|(status, _)| status.as_str());
        for (.., [.., reason]) in self
            .pressures()
            .filter(|(kind, status, _)| was(kind) != Some(status))
        {
            emit(reason);
        }
        match (was(READY) == Some("True"), ready) {
            (false, true) => emit("NodeReady"),
            (true, false) => emit("NodeNotReady"),
            _ => {}
        }
    }
}

/// Records a warning Event about the node.
pub(crate) fn warn(context: &mut Context<'_>, reason: &'static str, message: String) {
    record(context, EventType::Warning, reason, message);
}

pub(super) fn event(context: &mut Context<'_>, reason: &'static str, message: String) {
    record(context, EventType::Normal, reason, message);
}

pub(super) fn record(
    context: &mut Context<'_>,
    event_type: EventType,
    reason: &'static str,
    message: String,
) {
    let name = context.shared.config.name.as_str();
    context.out.push(Output::Event(EventRecord {
        // Like the kubelet, use the node's name as the UID.
        regarding: ObjectKey::new(NODES, "", name),
        uid: Some(Uid::from(name)),
        field_path: None,
        event_type,
        reason,
        message,
    }));
}
