//! Object creation, by a POST to a collection or by a PUT or apply of a missing object.

use std::sync::Arc;

use coracle_api::{Object, ObjectKey, Revision, Status};
use coracle_kind_rules::plugins::Plugin;
use coracle_kind_rules::validation::meta;
use coracle_store::{DeferredOp, Precondition, Transaction};
use serde_json::{Map, Value};

use crate::admission::Operation;
use crate::context::Context;
use crate::decode;
use crate::proposal::{Finish, Proposal, put};
use crate::request::options::WriteOptions;
use crate::response::Shape;
use crate::step::Step;
use crate::{admission, error, managed_fields, store_quota};

/// The maximum length of a generated name's prefix, so that the name is still a valid label with
/// its five-character suffix.
const GENERATE_NAME_BASE_MAX: usize = 58;
/// The length of a generated name's random suffix.
const GENERATE_NAME_SUFFIX: usize = 5;

/// Creates the object in the body.
pub(crate) fn create(context: &mut Context<'_>) -> Result<Step, Status> {
    let options = WriteOptions::parse(context.request, "CreateOptions", false)?;
    let value = decode::object(context, options.validation)?;
    check_namespace(context, &value)?;
    propose(context, value, &options, managed_fields::Change::Update)
}

/// Checks that the body's namespace is absent or equals that of the path. A cluster-scoped object
/// always passes, because the server drops its namespace.
pub(crate) fn check_namespace(context: &Context<'_>, value: &Value) -> Result<(), Status> {
    let stated = value["metadata"]["namespace"].as_str().unwrap_or_default();
    if !context.resource.namespaced || stated.is_empty() || stated == context.path.namespace {
        return Ok(());
    }
    Err(Status::bad_request(
        "the namespace of the provided object does not match the namespace sent on the request",
    ))
}

/// Checks that the body's name equals the name in the path.
pub(crate) fn check_name(context: &Context<'_>, value: &Value) -> Result<(), Status> {
    let name = value["metadata"]["name"].as_str().unwrap_or_default();
    let url = &context.path.name;
    if name == url {
        return Ok(());
    }
    Err(Status::bad_request(if name.is_empty() {
        format!(
            "the name of the object ({url} based on URL) was undeterminable: name must be provided"
        )
    } else {
        format!("the name of the object ({name}) does not match the name on the URL ({url})")
    }))
}

/// Creates the object for a PUT or apply that found none. As in Kubernetes, a uid in the body is a
/// precondition, but a `resourceVersion` is not.
pub(crate) fn instead_of_update(
    context: &mut Context<'_>,
    mut value: Value,
    options: &WriteOptions,
    change: managed_fields::Change,
) -> Result<Step, Status> {
    let metadata = metadata_of(&mut value);
    if let Some(uid) = metadata
        .get("uid")
        .and_then(Value::as_str)
        .filter(|uid| !uid.is_empty())
    {
        return Err(error::uid_mismatch(&context.key(), uid, ""));
    }
    metadata.remove("resourceVersion");
    propose(context, value, options, change)
}

/// Proposes a new object; `change` says how its fields are recorded as managed.
pub(crate) fn propose(
    context: &mut Context<'_>,
    mut value: Value,
    options: &WriteOptions,
    change: managed_fields::Change,
) -> Result<Step, Status> {
    crate::limits::admit(context, &value, None)?;
    // A whole manifest is validated by a dry run before anything is written, so the namespace that
    // it creates does not exist yet. Such a request asks to skip the namespace check.
    let assumes_namespace = options.dry_run
        && context
            .request
            .param(coracle_api::manifest::ASSUME_NAMESPACE)
            == Some("true");
    let namespace_key = if assumes_namespace {
        None
    } else {
        check_namespace_exists(context, &value)?
    };
    // A new object must not state a `resourceVersion`. Look for one now, because `fill_metadata`
    // removes the field, but report it only after validation.
    let stated_version = specifies_version(&value);
    let mut generated_name = fill_metadata(context, &mut value);
    change.default(context.strategy, &mut value);
    if !assumes_namespace && waits_for_account(context, &value) {
        return Ok(Step::WaitFor(Revision(context.view.revision().0 + 1)));
    }
    managed_fields::track(context, &mut value, None, options, change)?;
    if admission::mutates(context, Operation::Create) {
        generated_name = mutate(context, &mut value, generated_name)?;
        // A mutation may have grown the object past its limits.
        crate::limits::admit(context, &value, None)?;
    }
    let strategy = context.strategy;
    strategy.prepare_create(&mut context.for_strategy(), &mut value)?;
    let name = value["metadata"]["name"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    let mut causes = meta::check_new(
        &value,
        scope(context),
        strategy.name_rule,
        strategy.finalizers,
    );
    causes.extend(strategy.validate(&value, None, ""));
    if !causes.is_empty() {
        return Err(error::invalid(context.resource, &name, causes));
    }
    context.warnings.extend(strategy.warnings(&value, None, ""));
    admission::builtin::validate(context, &value, None)?;
    admission::validate(context, &value, None)?;
    if stated_version {
        return Err(Status::failure(
            500,
            None,
            "resourceVersion should not be set on objects to be created",
        ));
    }
    let key = context.key_of(&name);
    // A collision of a generated name is left to the store, whose rejection triggers a retry with a
    // new name.
    if context.view.object(&key).is_some() && !generated_name {
        return Err(Status::already_exists(&context.resource.published(), &name));
    }
    // The store checks the namespace and the CRD again, since either may start terminating before
    // this write is applied.
    let mut deferred_ops: Vec<DeferredOp> = namespace_key
        .map(DeferredOp::NotTerminating)
        .into_iter()
        .collect();
    deferred_ops.extend(
        context
            .custom
            .map(|custom| custom.admit_creation(&name))
            .transpose()?,
    );
    deferred_ops.extend(admission::builtin::deferred_ops(context, &value, None)?);
    let preconditions = vec![Precondition::Absent(key.clone())];
    let transaction = Transaction {
        preconditions,
        deferred_ops,
        ..put(strategy, &key, value)?
    };
    if options.dry_run {
        let object = dry_run_result(context, &key, &transaction)?;
        return Ok(Step::Respond(context.presenter().uncreated(&object)));
    }
    let finish = Finish::Written {
        code: 201,
        shape: Shape::Object,
    };
    Ok(Step::Propose(Box::new(Proposal {
        transaction,
        key,
        finish,
        generated_name,
    })))
}

/// Whether a pod must wait for the `default` ServiceAccount. A client's pod can arrive in a new
/// namespace before the controller has created that account. Kubernetes waits in this case too.
///
/// Controllers do not wait, because they retry anyway, and their waiting requests could delay the
/// one that creates the account.
fn waits_for_account(context: &Context<'_>, value: &Value) -> bool {
    context.resource.group_resource == coracle_api::resources::PODS
        && context.options.components.runs(Plugin::ServiceAccount)
        && !context.waited
        && !context.request.user.name.starts_with("system:controller:")
        && coracle_kind_rules::builtin::lacks_default_account(context.view, value)
}

/// Runs mutating admission, which must see the object without its generated name and server-set
/// metadata. Returns whether the name is generated.
fn mutate(
    context: &mut Context<'_>,
    value: &mut Value,
    generated_name: bool,
) -> Result<bool, Status> {
    for field in ["uid", "creationTimestamp", "generation"]
        .into_iter()
        .chain(generated_name.then_some("name"))
    {
        metadata_of(value).remove(field);
    }
    admission::mutate(context, value, None)?;
    // A mutation must not move the object away from the namespace or name that was authorized.
    check_namespace(context, value)?;
    if !context.path.name.is_empty() {
        check_name(context, value)?;
    }
    let generated_name = fill_metadata(context, value);
    context.strategy.default(value);
    Ok(generated_name)
}

/// Returns the object that a transaction would store, including the addresses and ports that it
/// would be allocated.
pub(crate) fn dry_run_result(
    context: &Context<'_>,
    key: &ObjectKey,
    transaction: &Transaction,
) -> Result<Arc<Object>, Status> {
    store_quota::admit(context, key, transaction)?;
    let applied = context
        .view
        .try_apply(transaction)
        .map_err(|refused| error::refused(context.resource, key, refused))?;
    let object = applied.objects.into_iter().next().flatten();
    object.ok_or_else(|| Status::internal("the write left no object"))
}

/// Whether an object specifies a `resourceVersion`. `0` counts as unspecified.
pub(crate) fn specifies_version(value: &Value) -> bool {
    value["metadata"]["resourceVersion"]
        .as_str()
        .is_some_and(|version| !matches!(version, "" | "0"))
}

/// A stored object's value with its kind, `apiVersion` and `resourceVersion`.
pub(crate) fn value_of(context: &Context<'_>, object: &Arc<Object>) -> Value {
    object.value(Some(&context.resource.gvk))
}

/// Checks that the namespace exists and is not terminating, like Kubernetes' `NamespaceLifecycle`
/// plugin. Returns its key.
fn check_namespace_exists(
    context: &Context<'_>,
    value: &Value,
) -> Result<Option<ObjectKey>, Status> {
    if !context.resource.namespaced || !context.options.components.runs(Plugin::NamespaceLifecycle)
    {
        return Ok(None);
    }
    let namespace = &context.path.namespace;
    let key = ObjectKey::new(coracle_api::resources::NAMESPACES, "", namespace);
    let Some(object) = context.view.object(&key) else {
        return Err(Status::not_found(&key.resource, namespace));
    };
    if object.metadata().deletion_timestamp.is_some() {
        let name = value["metadata"]["name"].as_str().unwrap_or_default();
        return Err(error::namespace_terminating(
            &context.resource.group_resource,
            name,
            namespace,
        ));
    }
    Ok(Some(key))
}

/// Sets the server-owned metadata and generates a name if needed. Returns whether the name was
/// generated.
fn fill_metadata(context: &mut Context<'_>, value: &mut Value) -> bool {
    let now = context.now.wall.rfc3339();
    let uid = context.rng.uuid();
    let metadata = metadata_of(value);
    for field in [
        "selfLink",
        "generation",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "resourceVersion",
    ] {
        metadata.remove(field);
    }
    metadata.insert("uid".into(), uid.into());
    metadata.insert("creationTimestamp".into(), now.into());
    if context.resource.namespaced {
        metadata.insert("namespace".into(), context.path.namespace.clone().into());
    } else {
        metadata.remove("namespace");
    }
    if context.strategy.has_generation() {
        metadata.insert("generation".into(), 1.into());
    }
    let named = metadata
        .get("name")
        .and_then(Value::as_str)
        .is_some_and(|name| !name.is_empty());
    let base = metadata
        .get("generateName")
        .and_then(Value::as_str)
        .unwrap_or_default();
    if named || base.is_empty() {
        return false;
    }
    let base: String = base.chars().take(GENERATE_NAME_BASE_MAX).collect();
    metadata.insert(
        "name".into(),
        format!("{base}{}", context.rng.name_suffix(GENERATE_NAME_SUFFIX)).into(),
    );
    true
}

/// Returns an object's metadata, creating it if it is missing.
pub(crate) fn metadata_of(value: &mut Value) -> &mut Map<String, Value> {
    if !value["metadata"].is_object() {
        value["metadata"] = Value::Object(Map::new());
    }
    value["metadata"]
        .as_object_mut()
        .expect("it was made an object")
}

fn scope(context: &Context<'_>) -> meta::Scope {
    if context.resource.namespaced {
        meta::Scope::Namespaced
    } else {
        meta::Scope::Cluster
    }
}
