//! The fast path for a patch that changes only a pod's status, the most frequent write in a
//! cluster.
//!
//! It decodes the status and copies the spec and metadata as text. It never builds a response
//! itself: all rejections and warnings come from the general path.

use coracle_api::apply::{UpdateOptions, track_status};
use coracle_api::codec::decode::decode_owned;
use coracle_api::{Object, patch as patches};
use coracle_kind_rules::builtin::status_check_reads_spec;
use coracle_kind_rules::validation::meta::is_valid_manager;
use serde_json::{Map, Value};

use super::{Kind, body};
use crate::admission;
use crate::admission::Operation;
use crate::context::Context;
use crate::proposal::{Finish, Proposal, check_storable, put_body};
use crate::request::options::WriteOptions;
use crate::response::Shape;

/// Returns the same proposal as the general path would, or `None` to fall back to that path.
pub(super) fn propose(
    context: &mut Context<'_>,
    kind: Kind,
    old: &Object,
    options: &WriteOptions,
) -> Option<Box<Proposal>> {
    if !applies(context, old, options) {
        return None;
    }
    let patch = body(context.request)
        .ok()
        .filter(|patch| changes_only_status(patch, old))?;
    let schema = context.registry.schema();
    let type_id = context.resource.type_id;
    let rules = context.strategy;
    let mut pod = old.outline();
    let mut before = with_status(pod.value("status"))?;
    let patched = match kind {
        Kind::Strategic => patches::strategic_merge(schema, type_id, &before, &patch).ok()?,
        Kind::Merge => patches::merge_patch(&before, &patch).ok()?,
        Kind::Json | Kind::Apply => return None,
    };
    let mut value = with_status(decode_owned(schema, type_id, patched)?["status"].take())?;

    let update = UpdateOptions {
        manager: &options.manager,
        api_version: "v1",
        subresource: "status",
        time: context.now.wall,
        status_subresource: true,
    };
    let mut metadata = pod.child("metadata");
    let record = track_status(
        schema,
        type_id,
        metadata.text("managedFields")?,
        &before,
        &value,
        &update,
    )?;
    metadata.set_text("managedFields", record);
    let metadata = metadata.into_text();

    rules
        .prepare_update(&mut context.for_strategy(), &mut value, &before)
        .ok()?;
    if status_check_reads_spec(&before) {
        before["spec"] = pod.value("spec");
    }
    // The general path responds to a no-op and reports validation errors.
    if value["status"] == before["status"]
        || !rules.validate(&value, Some(&before), "status").is_empty()
    {
        return None;
    }
    check_storable(&value).ok()?;

    let mut attributes = old.attributes().clone();
    attributes.extend(rules.attributes_under(&value, "status."));
    pod.set_text("metadata", metadata);
    pod.set("status", &value["status"]);
    let transaction = put_body(old.key(), pod.into_text().into(), attributes).ok()?;
    Some(Proposal::of_change(
        old,
        transaction,
        Finish::Written {
            code: 200,
            shape: Shape::Object,
        },
    ))
}

/// Whether the fast path applies, because no step of the request needs the whole pod.
fn applies(context: &Context<'_>, old: &Object, options: &WriteOptions) -> bool {
    context.is_core("pods")
        && context.path.subresource == "status"
        && !options.dry_run
        && is_valid_manager(&options.manager)
        && old.metadata().deletion_timestamp.is_none()
        && !admission::may_see(context, Operation::Update)
}

/// Whether a patch changes only the status. It may also hold the pod's uid, which nodes send as a
/// precondition.
fn changes_only_status(patch: &Value, old: &Object) -> bool {
    let (Some(fields), Some(uid)) = (patch.as_object(), &old.metadata().uid) else {
        return false;
    };
    fields
        .iter()
        .all(|(name, value)| match (name.as_str(), value) {
            ("status", _) => true,
            ("metadata", Value::Object(metadata)) => {
                metadata.len() == 1 && value["uid"] == uid.as_str()
            }
            _ => false,
        })
}

fn with_status(status: Value) -> Option<Value> {
    status
        .is_object()
        .then(|| Value::Object(Map::from_iter([("status".to_owned(), status)])))
}
