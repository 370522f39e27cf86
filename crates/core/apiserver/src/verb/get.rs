//! GET of one object.

use std::sync::Arc;

use coracle_api::{Object, Revision, Status};

use crate::context::Context;
use crate::request::options::parse_revision;
use crate::step::Step;
use crate::{derived, error};

/// Responds with the object. A `resourceVersion` asks for a state that is at least that recent.
pub(crate) fn get(context: &mut Context<'_>) -> Result<Step, Status> {
    let revision = parse_revision(context.request.param("resourceVersion").unwrap_or_default())?;
    if let Some(step) = at_least(context, revision.unwrap_or_default())? {
        return Ok(step);
    }
    let synthetic = context.heartbeats.lease(context.view, &context.key());
    let synthetic = synthetic.or_else(|| {
        derived::objects(context, context.view)
            .into_iter()
            .find(|entry| *entry.key() == context.key())
    });
    // A stored object takes precedence over a derived one.
    let object = current(context).or_else(|status| synthetic.ok_or(status))?;
    Ok(Step::Respond(context.presenter().object(200, &object)))
}

/// Returns the object named in the path, in the version of the request, or 404.
pub(crate) fn current(context: &mut Context<'_>) -> Result<Arc<Object>, Status> {
    let mut object = Arc::clone(existing(context)?);
    context.present(std::slice::from_mut(&mut object))?;
    Ok(object)
}

/// Returns the object named in the path, as it is stored, or 404.
pub(crate) fn existing<'a>(context: &Context<'a>) -> Result<&'a Arc<Object>, Status> {
    let key = context.key();
    context
        .view
        .object(&key)
        .ok_or_else(|| Status::not_found(&context.resource.published(), &key.name))
}

/// Returns a step that waits for `revision` if the view is older. Fails with 504 if the request has
/// already waited.
pub(crate) fn at_least(context: &Context<'_>, revision: Revision) -> Result<Option<Step>, Status> {
    if revision <= context.view.revision() {
        Ok(None)
    } else if context.waited {
        Err(error::too_large(revision.0, context.view.revision().0))
    } else {
        Ok(Some(Step::WaitFor(revision)))
    }
}
