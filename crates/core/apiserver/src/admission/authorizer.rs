//! The CEL variable `authorizer`, which is available in match conditions and policies.

use coracle_api::UserInfo;
use coracle_cel::{Check, Decision};
use coracle_kind_rules::authorize::{Attributes, ResourceAttributes};

use crate::context::Context;

impl coracle_cel::Authorizer for Context<'_> {
    fn check(&self, check: &Check<'_>) -> Decision {
        let account = check.service_account.map(|(namespace, name)| UserInfo {
            name: format!("system:serviceaccount:{namespace}:{name}"),
            groups: vec![
                "system:serviceaccounts".into(),
                format!("system:serviceaccounts:{namespace}"),
            ],
            ..UserInfo::default()
        });
        let Check {
            verb,
            path,
            group,
            resource,
            subresource,
            namespace,
            name,
            ..
        } = *check;
        let fields = coracle_api::FieldSelector::parse(check.field_selector).unwrap_or_default();
        let node_name = fields.exact("spec.nodeName").unwrap_or_default();
        let attributes = if path.is_empty() {
            Attributes::Resource(ResourceAttributes {
                verb,
                group,
                resource,
                subresource,
                namespace,
                name,
                node_name,
            })
        } else {
            Attributes::Path { verb, path }
        };
        let decision = self
            .options
            .access(self.view)
            .decide(account.as_ref().unwrap_or(&self.request.user), &attributes);
        Decision {
            allowed: decision.allowed,
            reason: decision.reason,
        }
    }
}
