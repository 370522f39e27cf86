//! Object updates, by PUT, PATCH, apply or a subresource.

use std::sync::Arc;

use coracle_api::{Object, Status, apply};
use coracle_kind_rules::validation::field::invalid_cause;
use coracle_kind_rules::validation::meta;
use coracle_store::{Transaction, Write};
use serde_json::Value;

use crate::context::Context;
use crate::custom::Custom;
use crate::decode;
use crate::proposal::{Finish, Proposal, put, removal};
use crate::request::options::WriteOptions;
use crate::response::Shape;
use crate::step::Step;
use crate::verb::create::{self, check_name, check_namespace, metadata_of, value_of};
use crate::{admission, error, managed_fields};

/// The fields that a client cannot change. The server copies them from the stored object.
const SERVER_FIELDS: [&str; 4] = [
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "generation",
];

/// Replaces the object named in the path, or its `subresource`.
pub(crate) fn update(context: &mut Context<'_>) -> Result<Step, Status> {
    let options = WriteOptions::parse(context.request, "UpdateOptions", false)?;
    let value = decode::object(context, options.validation)?;
    check_namespace(context, &value)?;
    check_name(context, &value)?;
    let key = context.key();
    let Some(old) = &context.object(&key)? else {
        if context.resource.create_on_update && context.path.subresource.is_empty() {
            return create::instead_of_update(
                context,
                value,
                &options,
                managed_fields::Change::Update,
            );
        }
        return Err(Status::not_found(&context.resource.published(), &key.name));
    };
    propose(
        context,
        value,
        old,
        &options,
        managed_fields::Change::Update,
        Shape::Object,
    )
}

/// Proposes a change of `old` to `value`; both are whole objects. An unchanged object causes no
/// write.
pub(crate) fn propose(
    context: &mut Context<'_>,
    value: Value,
    old: &Arc<Object>,
    options: &WriteOptions,
    change: managed_fields::Change,
    shape: Shape,
) -> Result<Step, Status> {
    let before = value_of(context, old);
    propose_from(context, value, old, before, options, change, shape)
}

/// Like `propose`, for a caller that has already decoded `old` in its stored form.
pub(crate) fn propose_from(
    context: &mut Context<'_>,
    mut value: Value,
    old: &Arc<Object>,
    before: Value,
    options: &WriteOptions,
    change: managed_fields::Change,
    shape: Shape,
) -> Result<Step, Status> {
    inherit_server_fields(context, &mut value, &before, old)?;
    crate::limits::admit(context, &value, Some(&before))?;
    let strategy = context.strategy;
    change.default(strategy, &mut value);
    managed_fields::track(context, &mut value, Some(&before), options, change)?;
    // A write to `/scale` has already been admitted as a Scale.
    if shape == Shape::Object && admission::mutate(context, &mut value, Some(&before))? {
        // A mutation is no more trusted than the client, so the same checks run again.
        check_namespace(context, &value)?;
        check_name(context, &value)?;
        inherit_server_fields(context, &mut value, &before, old)?;
        crate::limits::admit(context, &value, Some(&before))?;
    }
    strategy.prepare_update(&mut context.for_strategy(), &mut value, &before)?;
    raise_generation(context, &mut value, &before);
    let mut causes = meta::check_update(&value, &before, strategy.finalizers);
    let subresource = &context.path.subresource;
    causes.extend(strategy.validate(&value, Some(&before), subresource));
    if !causes.is_empty() && context.custom.is_none() {
        // Ignore errors that the stored object already has, so that an object stored under older
        // rules can still be updated and deleted. Custom resources don't need this, because their
        // schema validation already skips unchanged values.
        let stored = strategy.validate(&before, Some(&before), subresource);
        // A list of causes that has reached its limit may be truncated, and the old errors may have
        // crowded out a new one. In that case, none of them is ignored.
        if causes.len() < coracle_kind_rules::validation::field::CAUSES_MAX {
            causes.retain(|cause| !stored.contains(cause));
        }
    }
    if !causes.is_empty() {
        return Err(error::invalid(context.resource, &context.path.name, causes));
    }
    context
        .warnings
        .extend(strategy.warnings(&value, Some(&before), subresource));
    admission::builtin::validate(context, &value, Some(&before))?;
    if shape == Shape::Object {
        admission::validate(context, &value, Some(&before))?;
    }
    apply::keep_times_if_unchanged(&before, &mut value);
    let key = old.key().clone();
    // Removing the last finalizer of a terminating object deletes it.
    if removes(&value) {
        if options.dry_run {
            return Ok(Step::Respond(shown(context, &value, shape)));
        }
        return Ok(Step::Propose(Proposal::of_change(
            old,
            removal(&key),
            Finish::Removed(Box::new(value)),
        )));
    }
    let deferred_ops = admission::builtin::deferred_ops(context, &value, Some(&before))?;
    let transaction = Transaction {
        deferred_ops,
        ..put(strategy, &key, value)?
    };
    if options.dry_run {
        let object = create::dry_run_result(context, &key, &transaction)?;
        let mut value = value_of(context, &object);
        metadata_of(&mut value).insert("resourceVersion".into(), old.revision().to_string().into());
        return Ok(Step::Respond(shown(context, &value, shape)));
    }
    // A no-op update must still be written if it migrates a custom object to the current storage
    // version and schema.
    let is_as_stored = || {
        context
            .view
            .object(&key)
            .is_some_and(|stored| Arc::ptr_eq(stored, old))
            && context.custom.is_none_or(Custom::is_storage)
    };
    if transaction.deferred_ops.is_empty() && unchanged(&transaction, old) && is_as_stored() {
        return Ok(Step::Respond(context.presenter().shaped(200, old, shape)));
    }
    Ok(Step::Propose(Proposal::of_change(
        old,
        transaction,
        Finish::Written { code: 200, shape },
    )))
}

/// Checks the revision and uid in the body, and restores the fields that a client cannot change.
/// Every update passes through here.
///
/// A patch or apply inherits the stored revision, unless it removes the revision or sets it to `0`.
fn inherit_server_fields(
    context: &Context<'_>,
    value: &mut Value,
    before: &Value,
    old: &Arc<Object>,
) -> Result<(), Status> {
    let key = old.key();
    let have = old
        .metadata()
        .uid
        .as_ref()
        .map_or_default(|uid| uid.as_str().to_owned());
    let specifies_version = create::specifies_version(value);
    let metadata = metadata_of(value);
    let text = |name: &str| {
        metadata
            .get(name)
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    if !text("uid").is_empty() && text("uid") != have {
        return Err(error::uid_mismatch(key, text("uid"), &have));
    }
    if !specifies_version && !context.strategy.unconditional_update {
        let cause = invalid_cause(
            "metadata.resourceVersion",
            &0.into(),
            "must be specified for an update",
        );
        let resource = context.resource.published();
        return Err(Status::invalid(
            &resource.group,
            &resource.resource,
            &key.name,
            vec![cause],
        ));
    }
    if specifies_version && text("resourceVersion") != old.revision().to_string() {
        return Err(Status::modified(&context.resource.published(), &key.name));
    }
    metadata.remove("selfLink");
    metadata.insert("uid".into(), have.into());
    metadata.insert("name".into(), key.name.to_string().into());
    metadata.insert("resourceVersion".into(), old.revision().to_string().into());
    if context.resource.namespaced {
        metadata.insert("namespace".into(), key.namespace.to_string().into());
    } else {
        metadata.remove("namespace");
    }
    for field in SERVER_FIELDS {
        match before["metadata"].get(field) {
            Some(retained) => metadata.insert(field.into(), retained.clone()),
            None => metadata.remove(field),
        };
    }
    Ok(())
}

fn raise_generation(context: &Context<'_>, value: &mut Value, before: &Value) {
    let Some(generation) = before["metadata"]["generation"]
        .as_i64()
        .filter(|generation| *generation > 0)
    else {
        return;
    };
    if context.path.subresource != "status" && context.strategy.generation_changed(value, before) {
        metadata_of(value).insert("generation".into(), (generation + 1).into());
    }
}

/// Whether a terminating object can be removed, because it has no finalizers and no grace period
/// left.
///
/// A Namespace is also held by its `spec.finalizers`.
fn removes(value: &Value) -> bool {
    let metadata = &value["metadata"];
    let held = |list: &Value| list.as_array().is_some_and(|list| !list.is_empty());
    metadata["deletionTimestamp"].is_string()
        && metadata["deletionGracePeriodSeconds"].as_i64().unwrap_or(0) == 0
        && !held(&metadata["finalizers"])
        && !(value["kind"] == "Namespace"
            && value["apiVersion"] == "v1"
            && held(&value["spec"]["finalizers"]))
}

fn unchanged(transaction: &Transaction, old: &Arc<Object>) -> bool {
    match transaction.writes.as_slice() {
        [
            Write::Put {
                body, attributes, ..
            },
        ] => {
            body == old.body()
                && attributes
                    .iter()
                    .all(|(name, value)| old.attribute(name) == value)
        }
        _ => false,
    }
}

fn shown(context: &Context<'_>, value: &Value, shape: Shape) -> coracle_api::Response {
    match shape {
        Shape::Object => context.presenter().unstored(200, value),
        Shape::Scale => context.presenter().value(
            200,
            &crate::response::scale::scale_of(value, context.custom),
        ),
    }
}
