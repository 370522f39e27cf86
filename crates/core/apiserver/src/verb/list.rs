//! GET of a collection: selectors, pagination, and the revision to read at.

mod token;

use std::sync::Arc;

use coracle_api::{Object, ObjectKey, Response, Revision, Status};
use coracle_store::View;

use self::token::Token;
use crate::context::Context;
use crate::error;
use crate::request::options::{ListOptions, Match};
use crate::response::ListMeta;
use crate::step::Step;
use crate::verb::get::at_least;

/// Responds with a page of the collection.
pub(crate) fn list(context: &mut Context<'_>) -> Result<Step, Status> {
    let options = ListOptions::parse(context.request, context.resource, context.strategy, false)?;
    if let Some(revision) = options.revision
        && let Some(step) = at_least(context, revision)?
    {
        return Ok(step);
    }
    let page = match read(context, &options) {
        Ok(page) => page,
        Err(response) => return Ok(Step::Respond(response)),
    };
    Ok(Step::List(page.meta, page.objects))
}

/// One page of a list.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) meta: ListMeta,
    /// The objects, in key order.
    pub(crate) objects: Vec<Arc<Object>>,
}

/// Reads a page. The error is a full response rather than a `Status`, because the error for an
/// expired token carries a new token.
pub(crate) fn read(context: &mut Context<'_>, options: &ListOptions) -> Result<Page, Response> {
    let namespace = Some(context.path.namespace.as_str()).filter(|namespace| !namespace.is_empty());
    let token = Token::decode(&options.continue_token, namespace)?;
    let earlier = view_of(context, options, token.as_ref())?;
    let view = earlier.as_ref().unwrap_or(context.view);
    let after = token
        .as_ref()
        .map(|token| (token.namespace.as_str(), token.name.as_str()));
    let limit = if options.limit == 0 {
        usize::MAX
    } else {
        options.limit
    };
    let mut objects: Vec<Arc<Object>> = Vec::new();
    let mut more = false;
    let mut synthetic =
        context
            .heartbeats
            .leases(view, &context.resource.group_resource, namespace);
    synthetic.extend(crate::derived::objects(context, view));
    let mut presented: Vec<Arc<Object>>;
    let mut found = candidates(context, options, view, namespace, after);
    // A field selector sees a custom object as the client does: converted, and with the current
    // defaults.
    if context.custom.is_some()
        && options
            .fields
            .requirements
            .iter()
            .any(|one| !one.field.starts_with("metadata."))
    {
        presented = found
            .filter(|object| options.labels.matches(&object.metadata().labels))
            .cloned()
            .collect();
        context.present(&mut presented)?;
        found = Box::new(presented.iter());
    }
    // Derived objects are merged in key order, because a continue token relies on that order.
    if !synthetic.is_empty() {
        let behind =
            |key: &ObjectKey| after.is_none_or(|after| (&*key.namespace, &*key.name) > after);
        let mut all: Vec<_> = found
            .chain(synthetic.iter().filter(|object| behind(object.key())))
            .collect();
        all.sort_by(|a, b| a.key().cmp(b.key()));
        found = Box::new(all.into_iter());
    }
    for object in found {
        if !options.matches(object) {
            continue;
        }
        // The limit is checked only once another match is found, so that the last page has no
        // continue token.
        if objects.len() == limit {
            more = true;
            break;
        }
        objects.push(object.clone());
    }
    context.present(&mut objects)?;
    let mut meta = ListMeta {
        revision: view.revision(),
        ..ListMeta::default()
    };
    if more && let Some(last) = objects.last() {
        let last_namespace = &*last.key().namespace;
        let last_name = &*last.key().name;
        meta.continue_token = Token::encode(view.revision(), namespace, last_namespace, last_name);
        // As in Kubernetes, there is no count when a selector is used: it would mean filtering all
        // the remaining objects.
        if !options.selects() {
            let resource = &context.resource.group_resource;
            let last = (last_namespace, last_name);
            let synthetic = synthetic
                .iter()
                .filter(|lease| (&*lease.key().namespace, &*lease.key().name) > last);
            let stored = view.list_after(resource, namespace, last_namespace, last_name);
            meta.remaining = stored.count() + synthetic.count();
        }
    }
    Ok(Page { meta, objects })
}

/// Returns the earlier view that the request asks for, or `None` for the current one.
fn view_of(
    context: &Context<'_>,
    options: &ListOptions,
    token: Option<&Token>,
) -> Result<Option<View>, Response> {
    let revision = match (token, options.revision) {
        (Some(token), _) => token.revision,
        (None, Some(revision)) if exact(options) => Some(revision),
        _ => None,
    };
    let Some(revision) = revision.filter(|revision| *revision != context.view.revision()) else {
        return Ok(None);
    };
    if revision > context.view.revision() {
        // The server never issues a token for a future revision, so this one is forged.
        return Err(error::too_large(revision.0, context.view.revision().0).into());
    }
    match context.view.at(revision) {
        Ok(view) => Ok(Some(view)),
        Err(_) if token.is_some() => Err(token::expired(&options.continue_token)),
        Err(expired) => Err(error::expired(&expired).into()),
    }
}

/// Whether to read at exactly the given revision. A paginated request does so by default, as it did
/// before `resourceVersionMatch` existed.
fn exact(options: &ListOptions) -> bool {
    let stated = options
        .revision
        .is_some_and(|revision| revision != Revision(0));
    stated
        && (options.revision_match == Some(Match::Exact)
            || (options.revision_match.is_none() && options.limit > 0))
}

/// Returns the objects that may match, in key order. It looks them up by name or by an indexed
/// field if it can, and otherwise lists all of them.
fn candidates<'a>(
    context: &Context<'_>,
    options: &ListOptions,
    view: &'a View,
    namespace: Option<&str>,
    after: Option<(&str, &str)>,
) -> Box<dyn Iterator<Item = &'a Arc<Object>> + 'a> {
    let resource = &context.resource.group_resource;
    let behind = |object: &Arc<Object>| {
        after.is_none_or(|after| (&*object.key().namespace, &*object.key().name) > after)
    };
    let inside = |object: &Arc<Object>| {
        namespace.is_none_or(|namespace| &*object.key().namespace == namespace)
    };
    // A name identifies a single object only if the namespace is known too, or if the resource has
    // no namespaces.
    if let Some(name) = options.fields.exact("metadata.name")
        && (namespace.is_some() || !context.resource.namespaced)
    {
        return Box::new(
            view.object(&context.key_of(name))
                .filter(|object| behind(object))
                .into_iter(),
        );
    }
    for requirement in options
        .fields
        .requirements
        .iter()
        .filter(|requirement| !requirement.negated)
    {
        if let Some(found) = view.by_attribute(resource, &requirement.field, &requirement.value) {
            let mut found: Vec<&Arc<Object>> = found
                .filter(|object| inside(object) && behind(object))
                .collect();
            found.sort_by(|a, b| a.key().cmp(b.key()));
            return Box::new(found.into_iter());
        }
    }
    match after {
        Some((after_namespace, after_name)) => {
            view.list_after(resource, namespace, after_namespace, after_name)
        }
        None => view.list(resource, namespace),
    }
}
