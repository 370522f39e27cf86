//! Subresources: parts of an object, and actions on it.

pub(crate) mod binding;
pub(crate) mod eviction;
mod log;
pub(crate) mod scale;
mod token;
mod tunnel;

use coracle_api::{Resource, Status};

pub use self::log::container as choose_container;
use crate::context::Context;
use crate::error;
use crate::request::Verb;
use crate::step::Step;
use crate::verb::{get, patch, update};

/// Whether a resource has a subresource.
pub(crate) fn exists(resource: &Resource, name: &str) -> bool {
    resource.subresource(name).is_some()
}

/// Whether a subresource has a verb.
pub(crate) fn has_verb(resource: &Resource, name: &str, verb: Verb) -> bool {
    match resource.subresource(name) {
        Some(found) => verb == Verb::Options || found.verbs.iter().any(|one| one == verb.as_str()),
        None => true,
    }
}

/// Whether a subresource responds with a byte stream rather than an object.
pub(crate) fn is_stream(name: &str) -> bool {
    matches!(name, "log" | "exec" | "attach" | "portforward" | "proxy")
}

/// Runs a verb on a subresource.
pub(crate) fn run(context: &mut Context<'_>, verb: Verb) -> Result<Step, Status> {
    let subresource = context.path.subresource.as_str();
    match (subresource, verb) {
        ("status" | "ephemeralcontainers" | "resize" | "approval", Verb::Get) => get::get(context),
        ("status" | "finalize" | "ephemeralcontainers" | "resize" | "approval", Verb::Update) => {
            update::update(context)
        }
        ("status" | "ephemeralcontainers" | "resize" | "approval", Verb::Patch) => {
            patch::patch(context)
        }
        ("scale", Verb::Get) => scale::get(context),
        ("scale", Verb::Update) => scale::update(context),
        ("scale", Verb::Patch) => scale::patch(context),
        ("binding", Verb::Create) => binding::bind(context),
        ("eviction", Verb::Create) => eviction::evict(context),
        ("log", Verb::Get) => log::log(context),
        ("portforward", _) => tunnel::port_forward(context),
        ("proxy", _) => tunnel::proxy(context),
        ("exec" | "attach", _) => tunnel::session(context),
        ("token", Verb::Create) => token::create(context),
        _ => Err(error::not_implemented(&format!(
            "subresource {subresource:?} of {}",
            context.resource.group_resource
        ))),
    }
}
