//! User-configured admission control: policies and webhooks, mutating first and then validating.
//!
//! A verb calls [`mutate`] after defaulting and [`validate`] after the kind's own validation. A
//! request that no rule can match costs an index lookup and copies nothing. Reviews skip admission
//! because the server never stores them.

pub(crate) mod attributes;
mod authorizer;
pub(crate) mod builtin;
mod connect;
pub(crate) mod policies;
mod reinvocation;
pub(crate) mod webhooks;

use coracle_api::manifest::Stage;
use coracle_api::{GroupResource, Status, resources};
use coracle_kind_rules::plugins::Plugin;
use coracle_store::{Derived, View};
use serde_json::Value;

pub(crate) use self::attributes::Attributes;
pub(crate) use self::connect::connect;
pub(crate) use self::reinvocation::Reinvocation;
use crate::context::Context;
pub(crate) use crate::matching::Operation;
use crate::matching::index::{AdmissionIndex, Index, Sources};
use crate::request::SERVER;

/// The API group of the kinds that configure admission.
const GROUP: &str = "admissionregistration.k8s.io";
/// The prefix of the user names under which members write join tokens and remove each other.
const MEMBERS: &str = "system:coracle:";
/// The key prefix of the audit annotations that record webhook patches.
pub(crate) const PATCH_ANNOTATION: &str = "patch.webhook.admission.k8s.io";

/// A step of the mutating chain. It changes the object with [`Attributes::replace`].
type Mutator = fn(&mut Context<'_>, &mut Attributes, &mut Reinvocation) -> Result<(), Status>;
/// A step of the validating chain.
type Validator = fn(&mut Context<'_>, &Attributes) -> Result<(), Status>;

/// The mutating chain, policies before webhooks. A step runs only if its resource has objects.
const MUTATORS: &[(GroupResource, Mutator)] = &[
    (
        resources::MUTATING_ADMISSION_POLICY_BINDINGS,
        policies::mutate,
    ),
    (resources::MUTATING_WEBHOOK_CONFIGURATIONS, webhooks::mutate),
];

/// The validating chain, policies before webhooks. A step runs only if its resource has objects.
const VALIDATORS: &[(GroupResource, Validator)] = &[
    (
        resources::VALIDATING_ADMISSION_POLICY_BINDINGS,
        policies::validate,
    ),
    (
        resources::VALIDATING_WEBHOOK_CONFIGURATIONS,
        webhooks::validate,
    ),
];

const MUTATING_SOURCES: Sources = [
    &resources::MUTATING_ADMISSION_POLICIES,
    &resources::MUTATING_ADMISSION_POLICY_BINDINGS,
    &resources::MUTATING_WEBHOOK_CONFIGURATIONS,
];
const VALIDATING_SOURCES: Sources = [
    &resources::VALIDATING_ADMISSION_POLICIES,
    &resources::VALIDATING_ADMISSION_POLICY_BINDINGS,
    &resources::VALIDATING_WEBHOOK_CONFIGURATIONS,
];

/// The admission plugin that runs each step of the chains.
const PLUGINS: &[(GroupResource, Plugin)] = &[
    (
        resources::MUTATING_ADMISSION_POLICY_BINDINGS,
        Plugin::MutatingAdmissionPolicy,
    ),
    (
        resources::MUTATING_WEBHOOK_CONFIGURATIONS,
        Plugin::MutatingAdmissionWebhook,
    ),
    (
        resources::VALIDATING_ADMISSION_POLICY_BINDINGS,
        Plugin::ValidatingAdmissionPolicy,
    ),
    (
        resources::VALIDATING_WEBHOOK_CONFIGURATIONS,
        Plugin::ValidatingAdmissionWebhook,
    ),
];

/// Whether a step is configured and may see the request. Policies apply to webhook configurations,
/// but webhooks do not.
fn is_configured(context: &Context<'_>, resource: &GroupResource) -> bool {
    let components = context.options.components;
    context.view.count(resource, None) > 0
        && PLUGINS
            .iter()
            .any(|(step, plugin)| step == resource && components.runs(*plugin))
        && !(context.path.group == GROUP && is_webhook_configuration(&resource.resource))
}

fn is_webhook_configuration(plural: &str) -> bool {
    plural.ends_with("webhookconfigurations")
}

/// Whether the request bypasses both chains. This ensures that an administrator can always repair
/// or delete a broken configuration, and that bootstrapping and members never depend on a pod.
fn is_exempt(context: &Context<'_>) -> bool {
    let user = &context.request.user;
    // The name alone grants no exemption: the user must also be in `system:masters`. Requests for
    // policies and bindings are exempt too, or a broken policy could prevent its own repair.
    let is_own = (user.name == SERVER || user.name.starts_with(MEMBERS)) && user.is_master();
    is_own || (context.path.group == GROUP && !is_webhook_configuration(&context.path.resource))
}

/// Whether any step may change the objects of this request.
pub(crate) fn mutates(context: &Context<'_>, operation: Operation) -> bool {
    may_match(
        context,
        &context.options.admission.mutating,
        MUTATING_SOURCES,
        operation,
    )
}

/// Whether any step may reject this request after validation.
fn validates(context: &Context<'_>, operation: Operation) -> bool {
    may_match(
        context,
        &context.options.admission.validating,
        VALIDATING_SOURCES,
        operation,
    )
}

/// Whether any step of either chain may see this request.
pub(crate) fn may_see(context: &Context<'_>, operation: Operation) -> bool {
    mutates(context, operation) || validates(context, operation)
}

/// Whether any step of either chain may see some request for a resource.
pub(crate) fn may_see_resource(
    indexes: &AdmissionIndex,
    view: &View,
    resource: &GroupResource,
) -> bool {
    let names = |index: &Derived<Index, 3>, sources| {
        let index = index.of(view, sources, || Index::of(view, sources));
        index.entries(&resource.resource).next().is_some()
    };
    names(&indexes.mutating, MUTATING_SOURCES) || names(&indexes.validating, VALIDATING_SOURCES)
}

fn may_match(
    context: &Context<'_>,
    index: &Derived<Index, 3>,
    sources: Sources,
    operation: Operation,
) -> bool {
    let [_, bindings, webhooks] = sources;
    let view = context.view;
    // The cheap checks come first, so that a cluster without webhooks or bindings never builds the
    // index.
    (is_configured(context, bindings) || is_configured(context, webhooks))
        && !is_exempt(context)
        && index
            .of(view, sources, || Index::of(view, sources))
            .may_match(context.target(), operation)
}

/// Runs the mutating chain over a new object, or over the update of `old`. Returns whether the
/// object changed.
///
/// Both values are in the form that the verbs work with: the resource's own objects as stored,
/// other bodies as sent.
pub(crate) fn mutate(
    context: &mut Context<'_>,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<bool, Status> {
    if !mutates(context, Operation::of_write(old)) {
        return Ok(false);
    }
    let mut attributes = Attributes::of_write(context, object, old);
    run_mutators(context, &mut attributes)?;
    let mutated = attributes.into_object(context);
    let changed = mutated != *object;
    *object = mutated;
    Ok(changed)
}

/// Runs the validating chain over a new object, or over the update of `old`.
pub(crate) fn validate(
    context: &mut Context<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    if !validates(context, Operation::of_write(old)) {
        return Ok(());
    }
    let attributes = Attributes::of_write(context, object, old);
    run_validators(context, &attributes)
}

/// Runs both chains over the deletion of an object.
pub(crate) fn delete(
    context: &mut Context<'_>,
    old: &Value,
    options: &crate::request::options::DeleteOptions,
) -> Result<(), Status> {
    if !may_see(context, Operation::Delete) {
        return Ok(());
    }
    let mut attributes = Attributes::of_deletion(context, old, options);
    run_mutators(context, &mut attributes)?;
    run_validators(context, &attributes)
}

/// Runs every mutating step, and runs the chain a second time if a step changed the object.
fn run_mutators(context: &mut Context<'_>, attributes: &mut Attributes) -> Result<(), Status> {
    let mut reinvocation = Reinvocation::default();
    loop {
        // Kubernetes' built-in plugins run first, because sidecar injectors look for the
        // ServiceAccount token volume.
        if attributes.operation == Operation::Create && context.path.subresource.is_empty() {
            let strategy = context.strategy;
            let before = attributes.object.clone();
            strategy.admit(&mut context.for_strategy(), &mut attributes.object)?;
            if attributes.object != before {
                strategy.default(&mut attributes.object);
                // In the first round, no policy or webhook has seen the object yet, so none has to
                // run again because of this change.
                if reinvocation.round() > 0 {
                    reinvocation.changed();
                }
            }
        }
        for (resource, mutator) in MUTATORS {
            if is_configured(context, resource) {
                mutator(context, attributes, &mut reinvocation)
                    .map_err(|status| Stage::Admission.mark(context.request, status, ""))?;
            }
        }
        if !reinvocation.next_round() {
            return Ok(());
        }
    }
}

fn run_validators(context: &mut Context<'_>, attributes: &Attributes) -> Result<(), Status> {
    for (resource, validator) in VALIDATORS {
        if is_configured(context, resource) {
            validator(context, attributes)
                .map_err(|status| Stage::Admission.mark(context.request, status, ""))?;
        }
    }
    Ok(())
}

/// The total size of a response's warnings, in bytes, after which admission adds no more.
/// Kubernetes allows 4,096 characters.
const WARNINGS_BYTES_MAX: usize = 4096;
/// The number of audit annotations on a request after which admission adds no more.
const ANNOTATIONS_MAX: usize = 256;
/// The maximum length of an audit annotation's value, in bytes.
const ANNOTATION_BYTES_MAX: usize = 32 << 10;

/// Adds a warning to the response unless it is a duplicate, truncating it to the remaining space.
pub(crate) fn warn(context: &mut Context<'_>, text: &str) {
    let remaining =
        WARNINGS_BYTES_MAX.saturating_sub(context.warnings.iter().map(String::len).sum());
    let is_new = !context.warnings.iter().any(|known| known == text);
    let text = &text[..text.floor_char_boundary(remaining)];
    if is_new && !text.is_empty() && context.warnings.len() < crate::response::WARNINGS_MAX {
        context.warnings.push(text.to_owned());
    }
}

/// Adds an annotation to the audit event. The key must be a qualified name. If it is already set,
/// the first value wins.
pub(crate) fn annotate(context: &mut Context<'_>, key: String, value: &str) {
    let is_new = context.annotations.len() < ANNOTATIONS_MAX
        && !context.annotations.iter().any(|(known, _)| *known == key);
    if is_new && coracle_api::selector::check_label_key(&key).is_ok() {
        context.annotations.push((
            key.into(),
            value[..value.floor_char_boundary(ANNOTATION_BYTES_MAX)].to_owned(),
        ));
    }
}
