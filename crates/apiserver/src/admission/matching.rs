//! Which requests a webhook, a policy or a binding is for: rules, selectors and `matchPolicy`.
//!
//! Source: <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/#matching-requests-rules>.

use coracle_api::json::{items, text};
use coracle_api::resources::NAMESPACES;
use coracle_api::{LabelSelector, Metadata, ObjectKey, Resource, Status};
use serde_json::Value;

use super::{Attributes, Operation};
use crate::context::Context;

/// `RuleWithOperations`, with the `resourceNames` that policies add.
#[derive(Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    names: Vec<String>,
    scope: String,
}

fn allows(patterns: &[String], word: &str) -> bool {
    patterns.iter().any(|pattern| pattern == "*" || pattern == word)
}

impl Rule {
    fn list(value: &Value, field: &str) -> Vec<Self> {
        let read = |rule: &Value| {
            let texts = |field| items(rule, field).iter().filter_map(Value::as_str).map(str::to_owned).collect();
            Self {
                operations: texts("operations"),
                groups: texts("apiGroups"),
                versions: texts("apiVersions"),
                resources: texts("resources"),
                names: texts("resourceNames"),
                scope: text(rule, "scope").to_owned(),
            }
        };
        items(value, field).iter().map(read).collect()
    }

    /// Whether the rule covers the request in everything but group and version.
    fn covers(&self, context: &Context<'_>, attributes: &Attributes) -> bool {
        let path = context.path;
        let names_resource = |pattern: &String| {
            let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
            (resource == "*" || resource == path.resource) && (subresource == "*" || subresource == path.subresource)
        };
        let other_scope = if context.resource.namespaced { "Cluster" } else { "Namespaced" };
        self.scope != other_scope
            && allows(&self.operations, attributes.operation.as_str())
            && self.resources.iter().any(names_resource)
            && (self.names.is_empty() || self.names.contains(&attributes.name))
    }

    fn names_version(&self, resource: &Resource) -> bool {
        let of = &resource.gvk.group_version;
        allows(&self.groups, &of.group) && allows(&self.versions, &of.version)
    }
}

/// The rules and selectors of a webhook, or a `MatchResources`.
#[derive(Debug)]
pub(crate) struct Matcher {
    /// `None` covers every resource.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    /// `matchPolicy: Equivalent`.
    equivalent: bool,
    namespaces: LabelSelector,
    objects: LabelSelector,
}

impl Matcher {
    /// Reads a webhook. Without rules it matches nothing.
    pub(crate) fn of_webhook(webhook: &Value) -> Self {
        Self { rules: Some(Rule::list(webhook, "rules")), ..Self::of_match_resources(webhook) }
    }

    /// Reads a policy's `matchConstraints` or a binding's `matchResources`. Without rules, or null, it matches everything.
    pub(crate) fn of_match_resources(value: &Value) -> Self {
        let selector = |field: &str| match &value[field] {
            Value::Null => LabelSelector::everything(),
            // Validation refuses a selector that cannot be read.
            selector => LabelSelector::from_value(selector).unwrap_or_else(|_| LabelSelector::everything()),
        };
        Self {
            rules: Some(Rule::list(value, "resourceRules")).filter(|rules| !rules.is_empty()),
            excluded: Rule::list(value, "excludeResourceRules"),
            equivalent: value["matchPolicy"] != "Exact",
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
        }
    }

    /// The version of the resource in which the request matches; `None` where it does not match.
    ///
    /// # Errors
    ///
    /// 404 where the namespace selector needs a Namespace that does not exist.
    pub(crate) fn matches<'a>(
        &self,
        context: &Context<'a>,
        attributes: &Attributes,
    ) -> Result<Option<&'a Resource>, Status> {
        let matched = match &self.rules {
            Some(rules) => self.version(rules, context, attributes),
            None => Some(context.resource),
        };
        let is_selected = matched.is_some()
            && self.version(&self.excluded, context, attributes).is_none()
            && self.selects_object(attributes)
            && self.selects_namespace(context, attributes)?;
        Ok(matched.filter(|_| is_selected))
    }

    fn version<'a>(&self, rules: &[Rule], context: &Context<'a>, attributes: &Attributes) -> Option<&'a Resource> {
        let (asked, subresource) = (context.resource, &context.path.subresource);
        let covering = || rules.iter().filter(|rule| rule.covers(context, attributes));
        if covering().any(|rule| rule.names_version(asked)) {
            return Some(asked);
        }
        let is_equivalent = |other: &&Resource| {
            other.group_resource == asked.group_resource
                && (subresource.is_empty() || other.subresource(subresource).is_some())
        };
        let equivalents = || context.registry.equivalents(&context.resource.group_resource).filter(is_equivalent);
        covering().filter(|_| self.equivalent).find_map(|rule| equivalents().find(|other| rule.names_version(other)))
    }

    /// Either object may match, so that a client cannot leave a selection unseen.
    fn selects_object(&self, attributes: &Attributes) -> bool {
        let selects =
            |object: &Value| object["metadata"].is_object() && self.objects.matches(&Metadata::of(object).labels);
        self.objects.is_everything() || selects(&attributes.object) || selects(&attributes.old_object)
    }

    fn selects_namespace(&self, context: &Context<'_>, attributes: &Attributes) -> Result<bool, Status> {
        let is_namespace = context.is_core("namespaces");
        if self.namespaces.is_everything() || !(context.resource.namespaced || is_namespace) {
            return Ok(true);
        }
        if is_namespace && context.path.subresource.is_empty() && attributes.operation != Operation::Delete {
            return Ok(self.namespaces.matches(&Metadata::of(&attributes.object).labels));
        }
        let namespace = context.view.object(&ObjectKey::new(NAMESPACES, "", &attributes.namespace));
        let namespace = namespace.ok_or_else(|| Status::not_found(&NAMESPACES, &attributes.namespace))?;
        Ok(self.namespaces.matches(&namespace.metadata().labels))
    }
}
