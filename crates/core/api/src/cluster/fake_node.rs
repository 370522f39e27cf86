//! Fake nodes: Nodes without a machine, whose pods exist only as data.
//!
//! The annotation follows the convention of kwok,
//! <https://kwok.sigs.k8s.io/docs/user/kwok-manage-nodes-and-pods/>.

use serde_json::Value;

use crate::typed::Node;
use crate::{Fields, Object};

/// The annotation that marks a Node as fake. [`FakeState`] lists its values.
pub const ANNOTATION: &str = "kwok.x-k8s.io/node";

/// The state of a fake node. A fake node never runs workloads or receives traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FakeState {
    /// A member sends heartbeats for the node, so it stays Ready.
    Running,
    /// A test has stopped the node's heartbeats. The node appears Ready until its grace period
    /// ends.
    Failed,
}

impl FakeState {
    /// The state of a stored Node, or `None` if the node is real.
    pub fn of(node: &Object) -> Option<Self> {
        const MARK: Fields = Fields::Only(&[(
            "metadata",
            Fields::Only(&[("annotations", Fields::Only(&[(ANNOTATION, Fields::All)]))]),
        )]);
        Self::of_json(&node.fields(MARK))
    }

    /// The state of a Node in JSON, or `None` if the node is real.
    pub fn of_json(node: &Value) -> Option<Self> {
        let value = Node(node).metadata().annotations().get(ANNOTATION)?;
        [Self::Running, Self::Failed]
            .into_iter()
            .find(|state| state.annotation_value() == value)
    }

    /// The value of [`ANNOTATION`] that puts a Node into this state.
    pub fn annotation_value(self) -> &'static str {
        match self {
            Self::Running => "fake",
            Self::Failed => "failed",
        }
    }
}

/// Whether a stored Node is fake, in either state.
pub fn is_fake(node: &Object) -> bool {
    FakeState::of(node).is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failed_fake_node_is_still_fake_and_any_other_value_means_a_real_node() {
        for (value, expected) in [
            (json!("fake"), Some(FakeState::Running)),
            (json!("failed"), Some(FakeState::Failed)),
            (json!("false"), None),
            (json!(""), None),
            (Value::Null, None),
        ] {
            let node = json!({"metadata": {"annotations": {ANNOTATION: value}}});
            assert_eq!(FakeState::of_json(&node), expected, "{node}");
        }
    }
}
